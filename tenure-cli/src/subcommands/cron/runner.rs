//! A job's future, which waits for slots, makes one attempt at a time, and applies edits to the job's line.

use std::collections::BTreeSet;
use std::future::pending;
use std::os::unix::process::ExitStatusExt;
use std::pin::pin;
use std::process::ExitStatus;
use std::rc::Rc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;
use nix::sys::signal::Signal;
use tenure::job::internals::{Notice, Plan, Schedule, Scheduler, Slot, longest_outage};
use tenure::job::{GapReason, JobInfo};
use tenure::{Client, ErrorKind};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{Mutex, SemaphorePermit, watch};

use super::alerts::Alerts;
use super::crontab::Job;
use super::log::Log;
use super::outage::{Outage, PROBE_INTERVAL};
use super::parallel_limit::ParallelLimit;
use super::process::{self, Ended, Order};
use crate::shared::attempt::{Began, FAILURE_RECORDED};
use crate::shared::exit::{STORE, USAGE};
use crate::shared::hook::Incident;
use crate::shared::locking::waiting::fail_if_outer_tenure_holds;
use crate::shared::store::StoreChoice;
use crate::shared::supervisor::Ending;
use crate::shared::{clock, identity};

/// How long a job pauses after an error that needs an operator. Other jobs keep running.
const ERROR_BACKOFF: Duration = Duration::from_secs(60);
/// The timeout for checking whether the store still has the job after a failed run.
const LOOKUP_LIMIT: Duration = Duration::from_secs(2);

/// A job's latest line, or `None` if the job should stop.
pub(super) type LatestLine = Option<Rc<Job>>;

/// A run that was in progress when its line was edited or removed. It runs to completion.
type UnfinishedRun<'a> = LocalBoxFuture<'a, ()>;

/// Runs the jobs, and holds their shared state.
pub(super) struct Runner<'a> {
    pub(super) client: Client,
    store: &'a StoreChoice,
    pub(super) log: &'a Log,
    pub(super) alerts: Alerts<'a>,
    parallel_limit: ParallelLimit<'a>,
    /// The names of the jobs that have a run on this machine.
    running: watch::Sender<BTreeSet<String>>,
    /// Those whose run has started an attempt. Every machine starts a run for a due slot, but only one gets that far.
    pub(super) attempting: watch::Sender<BTreeSet<String>>,
    /// Every run forwards each new value to its command.
    signals: watch::Sender<Option<Signal>>,
    outage: Outage<'a>,
    /// Lookouts read the store one at a time, because a burst of reads would open more connections.
    pub(super) lookout_turn: Mutex<()>,
}

impl<'a> Runner<'a> {
    pub(super) fn new(client: Client, store: &'a StoreChoice, log: &'a Log, parallel: u16) -> Self {
        Self {
            client,
            store,
            log,
            alerts: Alerts::new(store, log),
            parallel_limit: ParallelLimit::new(log, parallel),
            running: watch::Sender::default(),
            attempting: watch::Sender::default(),
            signals: watch::Sender::new(None),
            outage: Outage::new(log),
            lookout_turn: Mutex::new(()),
        }
    }

    /// Runs one job until its line is removed and its last run has ended.
    ///
    /// Each iteration runs one schedule, until it fails or a reload changes the job's [`Timing`] or removes its line. A
    /// run that's in progress during such a reload carries over to the next iteration.
    pub(super) async fn run_job(&self, mut latest_line: watch::Receiver<LatestLine>) {
        // The last error logged, so that we don't repeat it every minute.
        let mut reported_error = None;
        let mut unfinished_run: Option<UnfinishedRun<'_>> = None;
        loop {
            let line = latest_line.borrow_and_update().clone();
            let Some(job) = line else {
                // The line was removed, or we are stopping.
                let Some(last_run) = unfinished_run.take() else { return };
                last_run.await;
                // A reload may have brought the line back meanwhile.
                continue;
            };

            // The schedule runs concurrently with an earlier line's unfinished run, but starts nothing until that ends.
            let mut earlier_run = unfinished_run.take();
            let earlier_run_has_ended = watch::Sender::new(earlier_run.is_none());
            let schedule_then_pause = async {
                let ended = self
                    .run_schedule(&job, &mut latest_line, &mut reported_error, earlier_run_has_ended.subscribe())
                    .await;
                // A schedule that ends during an outage never reports the recovery, which would suppress the next
                // alert.
                self.alerts.forget_outage(&job.name);
                match ended {
                    Ok(run_under_way) => run_under_way,
                    Err(error) => {
                        self.report_error(&job, &latest_line, &error, &mut reported_error);
                        // An edit may correct the error, so it ends the pause.
                        clock::timeout(ERROR_BACKOFF, latest_line.changed()).await;
                        None
                    }
                }
            };
            let finish_earlier_run = async {
                if let Some(run) = &mut earlier_run {
                    run.await;
                }
                earlier_run = None;
                earlier_run_has_ended.send_replace(true);
                // Only the schedule may end the `select!` below.
                pending().await
            };

            let run_left_by_schedule = tokio::select! {
                run_under_way = schedule_then_pause => run_under_way,
                never = finish_earlier_run => never,
            };
            // The schedule only starts a run after `earlier_run` has ended. So at most one run is unfinished here.
            unfinished_run = run_left_by_schedule.or(earlier_run);
        }
    }

    /// Logs why the job can't be scheduled and raises an alert, unless the same cause was already `reported`.
    fn report_error(
        &self,
        job: &Rc<Job>,
        latest_line: &watch::Receiver<LatestLine>,
        error: &tenure::Error,
        reported: &mut Option<String>,
    ) {
        let cause = format!("cannot run, and is tried again each minute: {error}");
        if reported.as_ref() == Some(&cause) {
            return;
        }

        *reported = Some(cause.clone());
        self.log.job_event("error", &job.name, &format!("{} {cause}", job.name));
        let line_for_alert = latest_line.borrow().clone().unwrap_or(job.clone());
        self.alerts.raise(line_for_alert, cause);
    }

    /// Starts a run for each due slot, one at a time, until the job's line is removed or its [`Timing`] changes.
    ///
    /// Returns the run in progress at that point, if any, which the caller must drive to completion. The schedule
    /// starts with `first_line`, and gets edits from `latest_line`. `reported_error` is the last error that the caller
    /// logged.
    async fn run_schedule(
        &self,
        first_line: &Rc<Job>,
        latest_line: &mut watch::Receiver<LatestLine>,
        reported_error: &mut Option<String>,
        mut earlier_run_has_ended: watch::Receiver<bool>,
    ) -> tenure::Result<Option<UnfinishedRun<'_>>> {
        let timing = Timing::of(first_line);
        let (zone, schedule) = tokio::select! {
            biased;
            _ = latest_line.wait_for(|line| timing.job_if_unchanged(line).is_none()) => return Ok(None),
            prepared = self.choose_zone_and_check_lock(first_line) => prepared?,
        };
        // The wait for the store is over, so the next outage needs a new alert.
        self.alerts.forget_outage(&first_line.name);

        let plan = Rc::new(first_line.plan(&self.client, schedule)?);
        let mut scheduler = Scheduler::new(&plan);
        // The job raises alerts until this sender is dropped. Edits are sent through it, so alerts use the latest hook.
        let alerts_line_sender = self.alerts.follow_history(plan.clone(), first_line.clone());
        let report = |notice| self.report_notice(&alerts_line_sender.borrow(), notice);

        let no_delay = Duration::ZERO;
        let record_missed_slots = scheduler.watch(no_delay, GapReason::Busy, report);
        tokio::select! {
            biased;
            _ = earlier_run_has_ended.wait_for(|has_ended| *has_ended) => {}
            () = forward_edits_until_timing_changes(latest_line, &timing, &alerts_line_sender) => return Ok(None),
            never = record_missed_slots => never,
        }

        loop {
            let Some(job) = timing.job_if_unchanged(&latest_line.borrow_and_update()) else { return Ok(None) };
            alerts_line_sender.send_replace(job.clone());
            // `tenure jobs` shows this.
            scheduler.describe(&job.file, job.line as u32, &job.label);

            let (slot, permit) = tokio::select! {
                biased;
                _ = latest_line.changed() => continue,
                due = self.wait_for_slot_and_permit(&job.name, &mut scheduler, report) => due?,
            };

            let name = job.name.clone();
            let order = Order {
                job,
                zone: zone.clone(),
                slot: slot.time(),
                is_triggered: slot.is_triggered,
                waited_for: slot.waited_for,
            };
            plan.alerts().expect_attempt(Duration::ZERO);
            let mut run = with_early_alerts(self.run_attempt(order, permit), plan.clone()).boxed_local();
            let record_missed_slots = async {
                // Slots can only be missed once the run overlaps the next one. But if the job was forgotten, the run
                // can't record its failure until we've stored the job again.
                tokio::select! {
                    never = scheduler.watch(slot.until_next(), GapReason::Busy, report) => never,
                    () = self.until_forgotten_run_fails(&name) => {}
                }
                scheduler.watch(no_delay, GapReason::Busy, report).await
            };
            let outcome = tokio::select! {
                biased;
                outcome = &mut run => Some(outcome),
                () = forward_edits_until_timing_changes(latest_line, &timing, &alerts_line_sender) => None,
                never = record_missed_slots => never,
            };

            // The job got as far as a run, so any earlier error is resolved and should be logged again if it recurs.
            *reported_error = None;
            let Some(outcome) = outcome else {
                // The line was removed or its timing changed during the run.
                return Ok(Some(finish_run(run, plan.clone(), alerts_line_sender).boxed_local()));
            };

            // The outcome decides how long the scheduler pauses.
            match outcome {
                Outcome::Skipped => scheduler.busy(&slot),
                Outcome::Succeeded => {
                    scheduler.ended(&slot);
                    plan.alerts().look_for_change();
                }
                // `failed` may set a longer pause, so that another machine gets the next attempt.
                Outcome::Failed => scheduler.failed(&slot),
                Outcome::NotStarted { reason, detail } => scheduler.not_started(&slot, reason, &detail, report),
            }
        }
    }

    /// Returns the job's time zone, and its schedule in that zone.
    ///
    /// Fails if `tenure cron` is itself running under the job's lock, as in `tenure run NAME -- tenure cron`, because
    /// the job could never acquire it.
    async fn choose_zone_and_check_lock(&self, job: &Rc<Job>) -> tenure::Result<(String, Schedule)> {
        let (zone, schedule) = self.choose_zone(job).await;
        if let Err(failure) = fail_if_outer_tenure_holds(&self.client, &job.name).await {
            return Err(tenure::Error::new(ErrorKind::Invalid, failure.message));
        }
        Ok((zone, schedule))
    }

    /// Returns the time zone of a job, and its schedule in that zone.
    ///
    /// Without a zone in the crontab, a job uses the machine's. But if every machine used its own, a daily job would
    /// run once per zone, so we prefer a zone that another machine has already stored.
    async fn choose_zone(&self, job: &Rc<Job>) -> (String, Schedule) {
        let stored_zone = if job.is_machine_zone { self.stored_zone(job).await } else { None };
        if let Some(zone) = stored_zone
            && let Ok(schedule) = Schedule::cron(&job.when, Some(&zone))
            && schedule.to_string() != job.schedule.to_string()
        {
            let name = &job.name;
            let ours = &job.zone;
            let message = format!(
                "{name} runs in {zone}, as recorded in the store, and not in this machine's zone, {ours}. To choose a \
                 zone, set CRON_TZ"
            );
            self.log.job_event("other-zone", name, &message);
            return (zone, schedule);
        }
        (job.zone.clone(), job.schedule.clone())
    }

    /// Reads the zone from the job's stored schedule, such as `30 2 * * * in Europe/Berlin`.
    ///
    /// Waits out a store outage, and raises an alert if it's a long one.
    async fn stored_zone(&self, job: &Rc<Job>) -> Option<String> {
        let started_at = clock::now();
        let tolerated_outage = longest_outage(&job.schedule, clock::wall());
        let alert_at = started_at + tolerated_outage;
        let alert_if_long = |error: &str| {
            if clock::now() >= alert_at {
                self.alerts.raise_outage(job.clone(), error);
            }
        };

        let stored = self.read_job_after_any_outage(job, alert_if_long).await?;
        let (_fields, zone) = stored.schedule.rsplit_once(" in ")?;
        Some(zone.to_owned())
    }

    /// Warns about each removed job that was paused.
    ///
    /// A default name depends on the line, so an edit replaces the job with a new one that isn't paused.
    pub(super) async fn warn_of_pauses(&self, removed: Vec<Rc<Job>>) {
        for job in removed {
            let name = &job.name;
            let raise_no_alert = |_error: &str| ();
            let stored = self.read_job_after_any_outage(&job, raise_no_alert).await;
            if stored.is_some_and(|stored| stored.paused.is_some()) {
                let message = format!(
                    "{name} is paused, but if you have edited its line, that line is a new job and runs. To keep the pause, \
                     write `# tenure: {name}` above the line and reload, or pause the new job"
                );
                self.log.job_event("pause-left-behind", name, &message);
            }
        }
    }

    /// Reads the job from the store, waiting out any outage and calling `while_down` repeatedly in the meantime.
    ///
    /// Returns `None` if the job isn't in the store, or after a permanent error, which the scheduler reports.
    async fn read_job_after_any_outage(&self, job: &Rc<Job>, while_down: impl Fn(&str)) -> Option<JobInfo> {
        loop {
            let answer = self.client.job(job.name.as_str()).info().await;
            let error = match answer {
                Ok(stored) => return stored,
                Err(error) if error.is_transient() => {
                    self.outage.begin(&job.name, &error);
                    error
                }
                // An overloaded store isn't down, but we still retry.
                Err(error) if error.kind() == ErrorKind::Overloaded => error,
                Err(_) => return None,
            };

            clock::sleep(PROBE_INTERVAL).await;
            // Send no requests during an outage: `probe_outage` polls the store on behalf of all jobs.
            while self.outage.is_under_way() {
                while_down(&error.to_string());
                clock::sleep(PROBE_INTERVAL).await;
            }
        }
    }

    /// Waits until a slot is due and --parallel allows one more run.
    async fn wait_for_slot_and_permit<'p>(
        &self,
        name: &str,
        scheduler: &mut Scheduler<'p>,
        report: impl Fn(Notice),
    ) -> tenure::Result<(Slot<'p>, SemaphorePermit<'_>)> {
        loop {
            let mut slot = scheduler.due_and_free(&report).await?;
            if let Some(permit) = self.parallel_limit.try_acquire() {
                return Ok((slot, permit));
            }

            let no_delay = Duration::ZERO;
            let record_missed_slots = scheduler.watch(no_delay, GapReason::NoRoom, &report);
            let permit = tokio::select! {
                permit = self.parallel_limit.acquire(name) => permit,
                never = record_missed_slots => never,
            };

            // A later slot may have become due during the wait.
            slot.catch_up(clock::wall())?;
            // Another machine has often run the slot by now, and asking the store is cheaper than starting a run.
            let no_retries = Duration::ZERO;
            let ignore_warning = |_warning: Notice| ();
            match slot.check(no_retries, ignore_warning).await {
                Ok(None) => return Ok((slot, permit)),
                Ok(Some(_)) | Err(_) => {
                    // Either the slot should be skipped, or the store failed.
                    scheduler.pause_after_try(&slot);
                    drop(permit);
                }
            }
        }
    }

    /// Starts a run, holding the --parallel permit until it ends.
    async fn run_attempt(&self, order: Order, _permit: SemaphorePermit<'_>) -> Outcome {
        let name = &order.job.name;
        self.running.send_if_modified(|running| running.insert(name.clone()));
        let on_attempt = || {
            self.attempting.send_if_modified(|attempting| attempting.insert(name.clone()));
        };
        let ended = process::run(&order, self.store, self.log, self.signals.subscribe(), on_attempt).await;
        self.attempting.send_if_modified(|attempting| attempting.remove(name));
        self.running.send_if_modified(|running| running.remove(name));

        let Ended { status, began, error } = match ended {
            Ok(ended) => ended,
            Err(cause) => {
                self.log.job_event("error", name, &format!("cannot start {name}: {cause}"));
                return Outcome::not_started(GapReason::CannotStart, &cause.to_string());
            }
        };
        self.log_if_killed(name, status);

        match began {
            Some(_) if status.success() => Outcome::Succeeded,
            Some(began) => {
                self.alert_if_unrecorded(&order.job, began, status).await;
                Outcome::Failed
            }
            None if status.success() => Outcome::Skipped,
            None => {
                // A run exits with a usage error if the time that we passed isn't one of the schedule's slots.
                let has_refused_our_slot = status.code() == Some(i32::from(USAGE));
                if has_refused_our_slot {
                    // The run is a new process, so it may have computed the slots with newer time zone data than ours.
                    reload_zones();
                }

                let has_store_failed = status.code() == Some(i32::from(STORE));
                let reason = if has_store_failed { GapReason::StoreFailed } else { GapReason::CannotStart };
                let cause = error.unwrap_or_else(|| format!("its process has ended ({})", Ending::from(status)));
                Outcome::not_started(reason, &cause)
            }
        }
    }

    /// Waits until some run reports an early failure, and the store no longer has the job `name`.
    async fn until_forgotten_run_fails(&self, name: &str) {
        let Ok(mut failures) = signal(SignalKind::from_raw(FAILURE_RECORDED as i32)) else { return pending().await };
        while failures.recv().await.is_some() {
            if let Ok(None) = self.client.job(name).info().await {
                return;
            }
        }
        pending().await
    }

    /// `tenure run` reports its own failures, but can't report being killed.
    fn log_if_killed(&self, name: &str, status: ExitStatus) {
        let Some(number) = status.signal() else { return };
        let Ok(signal) = Signal::try_from(number) else { return };
        // If one of these killed the command, `tenure run` reports it and then re-raises the signal.
        let is_reported = [Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP].contains(&signal);
        if !is_reported {
            self.log.job_event("error", name, &format!("the `tenure run` of {name} was killed by {signal}"));
        }
    }

    /// Raises an alert for a failed attempt if the store no longer has the job.
    ///
    /// Alerts normally come from the job's history, but that's gone if someone ran `tenure jobs forget` during the run,
    /// or the store lost its data.
    async fn alert_if_unrecorded(&self, job: &Rc<Job>, began: Began, status: ExitStatus) {
        let answer = clock::timeout(LOOKUP_LIMIT, self.client.job(job.name.as_str()).info()).await;
        let Some(Ok(stored)) = answer else { return };
        if stored.is_none() {
            let Began { slot, attempt, attempts, .. } = began;
            let cause = Ending::from(status).to_string();
            self.alerts.raise_unrecorded(job.clone(), Incident::own_failure(slot, attempt, attempts, cause));
        }
    }

    fn report_notice(&self, job: &Rc<Job>, notice: Notice) {
        let name = &job.name;
        match notice {
            Notice::Outage(error) => self.alerts.raise_outage(job.clone(), &error),
            Notice::Recovered => self.alerts.forget_outage(name),
            Notice::OtherSchedule(message) => self.log.job_event("other-schedule", name, &message),
            Notice::Vanished(message) => self.log.job_event("vanished", name, &message),
            Notice::MayRepeat(message) => self.log.job_event("may-repeat", name, &message),
            Notice::OtherApp(message) => self.log.job_event("other-app", name, &message),
            Notice::Conflict { slot, cause } => self.alerts.raise_conflict(job.clone(), slot, cause),
            // An outage is logged only once for all jobs.
            Notice::Waits(error) if error.is_transient() => self.outage.begin(name, &error),
            Notice::Waits(error) => self.log.job_event("waiting", name, &format!("{name} is waiting: {error}")),
        }
    }

    /// See [`Outage::probe`].
    pub(super) async fn probe_outage(&self) {
        self.outage.probe(&self.client).await;
    }

    pub(super) fn count_runs(&self) -> usize {
        self.running.borrow().len()
    }

    pub(super) fn signal_runs(&self, signal: Signal) {
        // The command may already have exited while its run is still waiting for the store.
        for name in self.running.borrow().iter() {
            self.log.job_event("signal-sent", name, &format!("{name} gets {signal}, unless its command has ended"));
        }
        self.signals.send_replace(Some(signal));
    }
}

/// The parts of a line that its scheduler depends on. If a reload changes any of them, the job needs a new scheduler.
#[derive(PartialEq)]
struct Timing {
    schedule: String,
    is_machine_zone: bool,
    attempts: u32,
    attempt_delay: Option<Duration>,
    late: Option<Duration>,
    warn_after: Option<Duration>,
    has_hook: bool,
    has_change_hook: bool,
    app: Option<String>,
}

impl Timing {
    fn of(job: &Job) -> Self {
        Self {
            schedule: job.schedule.to_string(),
            is_machine_zone: job.is_machine_zone,
            attempts: job.options.attempts,
            attempt_delay: job.options.attempt_delay,
            late: job.options.late,
            warn_after: job.options.warn_after,
            has_hook: job.options.on_failure.is_some(),
            has_change_hook: job.options.on_change.is_some(),
            app: job.app.clone(),
        }
    }

    /// The job in `line`, unless the line was removed or its timing changed.
    fn job_if_unchanged(&self, line: &LatestLine) -> Option<Rc<Job>> {
        line.clone().filter(|job| Self::of(job) == *self)
    }
}

/// The result of starting a `tenure run` for a slot.
enum Outcome {
    /// The run exited cleanly without making an attempt, as when another machine was faster.
    Skipped,
    Succeeded,
    Failed,
    /// This machine couldn't make an attempt.
    NotStarted {
        reason: GapReason,
        detail: String,
    },
}

impl Outcome {
    fn not_started(reason: GapReason, cause: &str) -> Self {
        Self::NotStarted { reason, detail: format!("{cause}, on {:?}", identity::host()) }
    }
}

/// Forwards each edit to the alerts, so that a fixed hook takes effect immediately, even while a run hangs.
async fn forward_edits_until_timing_changes(
    latest_line: &mut watch::Receiver<LatestLine>,
    timing: &Timing,
    alerts_line_sender: &watch::Sender<Rc<Job>>,
) {
    loop {
        let Some(job) = timing.job_if_unchanged(&latest_line.borrow_and_update()) else { return };
        alerts_line_sender.send_replace(job);
        let Ok(()) = latest_line.changed().await else { return };
    }
}

/// Awaits `run`, checking the job's alerts whenever any run signals that it has recorded a failure.
async fn with_early_alerts(run: impl Future<Output = Outcome>, plan: Rc<Plan>) -> Outcome {
    // We listen before the run starts, so that we cannot miss its signal.
    let Ok(mut recorded) = signal(SignalKind::from_raw(FAILURE_RECORDED as i32)) else { return run.await };
    let mut run = pin!(run);
    loop {
        tokio::select! {
            outcome = &mut run => return outcome,
            Some(()) = recorded.recv() => plan.alerts().look_again(),
        }
    }
}

/// Waits for a run whose scheduler has ended.
async fn finish_run(run: LocalBoxFuture<'_, Outcome>, plan: Rc<Plan>, alerts_line_sender: watch::Sender<Rc<Job>>) {
    match run.await {
        Outcome::Failed => plan.alerts().look_again(),
        Outcome::Succeeded => plan.alerts().look_for_change(),
        Outcome::Skipped | Outcome::NotStarted { .. } => {}
    }
    // The plan's alerts stop when the sender is dropped, so keep it until now to report this run's failure.
    drop(alerts_line_sender);
}

/// Without this, schedules take up to five minutes to see updated time zone data.
pub(super) fn reload_zones() {
    jiff::tz::db().reset();
}
