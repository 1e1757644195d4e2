//! The future of one job: it waits for the job's slots, makes one attempt at a time, and follows the edits of the job's line.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::future::pending;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::rc::Rc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;
use nix::sys::signal::Signal;
use tenure::job::internals::{Notice, Plan, Schedule, Scheduler, Slot, longest_outage};
use tenure::job::{GapReason, JobInfo};
use tenure::{Client, ErrorKind};
use tokio::sync::{SemaphorePermit, watch};

use super::alerts::Alerts;
use super::crontab::Job;
use super::log::Log;
use super::outage::{Outage, PROBE_INTERVAL};
use super::process::{self, Ended, Order};
use super::room::Room;
use crate::shared::attempt::Began;
use crate::shared::exit::{STORE, USAGE};
use crate::shared::hook::FailedAttempt;
use crate::shared::locking::waiting::refuse_own_name;
use crate::shared::store::Choice;
use crate::shared::supervisor::Ending;
use crate::shared::{clock, identity};

/// The pause after an error that a person has to correct. The other jobs go on.
const AFTER_ERROR: Duration = Duration::from_secs(60);
/// After a failed run, the store has this long to say whether it still knows the job.
const LOOKUP_LIMIT: Duration = Duration::from_secs(2);

/// The latest line of a job; `None` if the job is to end.
pub(super) type Wanted = Option<Rc<Job>>;

/// A run that was under way when its line was edited or removed. It goes on until it ends.
type UnfinishedRun<'a> = LocalBoxFuture<'a, ()>;

/// Runs the jobs, and has the things that all of them use.
pub(super) struct Runner<'a> {
    client: Client,
    store: &'a Choice,
    pub(super) log: &'a Log,
    pub(super) alerts: Alerts<'a>,
    room: Room<'a>,
    /// The names of the jobs that have a run on this machine.
    running: RefCell<BTreeSet<String>>,
    /// Each run passes each new value on to its command.
    signals: watch::Sender<Option<Signal>>,
    outage: Outage<'a>,
}

impl<'a> Runner<'a> {
    pub(super) fn new(client: Client, store: &'a Choice, log: &'a Log, parallel: u16) -> Self {
        Self {
            client,
            store,
            log,
            alerts: Alerts::new(store, log),
            room: Room::new(log, parallel),
            running: RefCell::default(),
            signals: watch::Sender::new(None),
            outage: Outage::new(log),
        }
    }

    /// Runs one job until it is no longer wanted, and its last run has ended.
    pub(super) async fn run_job(&self, mut wanted: watch::Receiver<Wanted>) {
        let mut reported_error = None;
        let mut unfinished: Option<UnfinishedRun<'_>> = None;
        loop {
            let line = wanted.borrow_and_update().clone();
            let Some(job) = line else {
                let Some(last_run) = unfinished.take() else { return };
                last_run.await;
                // A reload may have brought the line back meanwhile.
                continue;
            };

            // The new schedule begins at once, beside the run of the earlier line. It starts no run before that one has ended.
            let mut earlier_run = unfinished.take();
            let earlier_has_ended = watch::Sender::new(earlier_run.is_none());
            let run_schedule = async {
                let ended =
                    self.run_schedule(&job, &mut wanted, &mut reported_error, earlier_has_ended.subscribe()).await;
                self.alerts.recovered(&job.name);
                match ended {
                    Ok(run) => run,
                    Err(error) => {
                        self.report_error(&job, &wanted, &error, &mut reported_error);
                        // An edit may correct the error, so it ends the pause.
                        clock::timeout(AFTER_ERROR, wanted.changed()).await;
                        None
                    }
                }
            };
            let finish_earlier_run = async {
                if let Some(run) = &mut earlier_run {
                    run.await;
                }
                earlier_run = None;
                earlier_has_ended.send_replace(true);
                pending().await
            };
            let new_run = tokio::select! {
                run = run_schedule => run,
                never = finish_earlier_run => never,
            };
            unfinished = new_run.or(earlier_run);
        }
    }

    /// Logs why the job cannot be scheduled, and raises an alert, unless the same cause was `reported` last.
    fn report_error(
        &self,
        job: &Rc<Job>,
        wanted: &watch::Receiver<Wanted>,
        error: &tenure::Error,
        reported: &mut Option<String>,
    ) {
        let cause = format!("cannot run, and is tried again each minute: {error}");
        if reported.as_ref() == Some(&cause) {
            return;
        }
        *reported = Some(cause.clone());
        self.log.say("error", Some(&job.name), &format!("{} {cause}", job.name));
        let latest_line = wanted.borrow().clone().unwrap_or(job.clone());
        self.alerts.raise(latest_line, cause);
    }

    /// Runs the job's slots until its line is removed or gets another [`Timing`], and returns the run that is under way then.
    ///
    /// That run goes on, but only the new schedule has slots that can be missed. Each run clears the `reported_error`.
    async fn run_schedule(
        &self,
        first_line: &Rc<Job>,
        wanted: &mut watch::Receiver<Wanted>,
        reported_error: &mut Option<String>,
        mut earlier_has_ended: watch::Receiver<bool>,
    ) -> tenure::Result<Option<UnfinishedRun<'_>>> {
        let timing = Timing::of(first_line);
        let (zone, schedule) = tokio::select! {
            biased;
            _ = wanted.wait_for(|line| timing.unchanged(line).is_none()) => return Ok(None),
            prepared = self.prepare(first_line) => prepared?,
        };
        self.alerts.recovered(&first_line.name);
        let plan = Rc::new(first_line.plan(&self.client, schedule)?);
        let mut scheduler = Scheduler::new(&plan);
        let line_for_alerts = self.alerts.follow(plan.clone(), first_line.clone());
        let report = |notice| self.report_notice(&line_for_alerts.borrow(), notice);

        // `Scheduler::watch` never ends. It records the slots that are missed while we can start no run.
        tokio::select! {
            biased;
            _ = earlier_has_ended.wait_for(|has_ended| *has_ended) => {}
            () = pass_edits_on(wanted, &timing, &line_for_alerts) => return Ok(None),
            never = scheduler.watch(Duration::ZERO, GapReason::Busy, report) => match never {},
        }
        loop {
            let Some(job) = timing.unchanged(&wanted.borrow_and_update()) else { return Ok(None) };
            line_for_alerts.send_replace(job.clone());
            scheduler.describe(&job.file, job.line as u32, &job.label);
            let (slot, permit) = tokio::select! {
                biased;
                _ = wanted.changed() => continue,
                due = self.due_with_room(&job.name, &mut scheduler, report) => due?,
            };

            let order = Order { job, zone: zone.clone(), slot: slot.time(), is_triggered: slot.is_triggered };
            let mut run = self.attempt(order, permit).boxed_local();
            let outcome = tokio::select! {
                biased;
                outcome = &mut run => Some(outcome),
                () = pass_edits_on(wanted, &timing, &line_for_alerts) => None,
                never = scheduler.watch(slot.until_next(), GapReason::Busy, report) => match never {},
            };
            *reported_error = None;
            let Some(outcome) = outcome else {
                // The timing has changed during the run.
                return Ok(Some(finish_run(run, plan.clone(), line_for_alerts).boxed_local()));
            };
            match outcome {
                Outcome::Skipped => scheduler.busy(&slot),
                Outcome::Succeeded => scheduler.ended(&slot),
                Outcome::Failed => scheduler.failed(&slot),
                Outcome::NotStarted { reason, detail } => scheduler.not_started(&slot, reason, &detail, report),
            }
        }
    }

    /// Returns the job's zone and schedule. Fails if the tenure that has started us holds the job's lock.
    async fn prepare(&self, job: &Rc<Job>) -> tenure::Result<(String, Schedule)> {
        let (zone, schedule) = self.choose_zone(job).await;
        if let Err(failure) = refuse_own_name(&self.client, &job.name).await {
            return Err(tenure::Error::new(ErrorKind::Invalid, failure.message));
        }
        Ok((zone, schedule))
    }

    /// The zone of a job, and its schedule in that zone.
    ///
    /// If each machine used its own zone, a daily job would run once for each zone. So the stored zone comes before the machine's.
    async fn choose_zone(&self, job: &Rc<Job>) -> (String, Schedule) {
        let stored_zone = if job.is_machine_zone { self.stored_zone(job).await } else { None };
        if let Some(zone) = stored_zone
            && let Ok(schedule) = Schedule::cron(&job.when, Some(&zone))
            && schedule.to_string() != job.schedule.to_string()
        {
            let name = &job.name;
            let ours = &job.zone;
            let message = format!(
                "{name} runs in {zone}, as the store says, and not in this machine's zone, {ours}. To choose a zone, set CRON_TZ"
            );
            self.log.say("other-zone", Some(name), &message);
            return (zone, schedule);
        }
        (job.zone.clone(), job.schedule.clone())
    }

    /// The zone in the job's stored schedule, which is a text such as `30 2 * * * in Europe/Berlin`.
    async fn stored_zone(&self, job: &Rc<Job>) -> Option<String> {
        let alert_at = clock::now() + longest_outage(&job.schedule, clock::wall());
        let alert_if_long = |error: &str| {
            if clock::now() >= alert_at {
                self.alerts.outage(job.clone(), error);
            }
        };
        let stored = self.read_stored(job, alert_if_long).await?;
        let (_fields, zone) = stored.schedule.rsplit_once(" in ")?;
        Some(zone.to_owned())
    }

    /// Warns of each removed job that is paused. An edit changes the default name of a line, and the pause stays with the old name.
    pub(super) async fn warn_of_pauses(&self, removed: Vec<Rc<Job>>) {
        for job in removed {
            let name = &job.name;
            let raise_no_alert = |_error: &str| ();
            let stored = self.read_stored(&job, raise_no_alert).await;
            if stored.is_some_and(|stored| stored.paused.is_some()) {
                let message = format!(
                    "{name} is paused, but if you have edited its line, that line is a new job and runs. To keep the pause, \
                     write `# tenure: {name}` above the line and reload, or pause the new job"
                );
                self.log.say("pause-left-behind", Some(name), &message);
            }
        }
    }

    /// Reads the job from the store. It waits through an outage, and calls `while_down` with the error again and again.
    ///
    /// Returns `None` if the store does not have the job, and after any other error. The scheduler reports those errors.
    async fn read_stored(&self, job: &Rc<Job>, while_down: impl Fn(&str)) -> Option<JobInfo> {
        loop {
            let error = match self.client.job(job.name.as_str()).info().await {
                Ok(stored) => return stored,
                Err(error) => error,
            };
            if error.is_transient() {
                self.outage.begin(&job.name, &error);
            } else if error.kind() != ErrorKind::Overloaded {
                return None;
            }
            clock::sleep(PROBE_INTERVAL).await;
            // During an outage, `probe_outage` asks the store for all jobs together.
            while self.outage.is_under_way() {
                while_down(&error.to_string());
                clock::sleep(PROBE_INTERVAL).await;
            }
        }
    }

    /// Waits until a slot is due and --parallel allows one more run.
    async fn due_with_room<'p>(
        &self,
        name: &str,
        scheduler: &mut Scheduler<'p>,
        report: impl Fn(Notice),
    ) -> tenure::Result<(Slot<'p>, SemaphorePermit<'_>)> {
        loop {
            let mut slot = scheduler.due_and_free(&report).await?;
            if let Some(permit) = self.room.try_acquire() {
                return Ok((slot, permit));
            }
            let permit = tokio::select! {
                permit = self.room.acquire(name) => permit,
                // This records the slots that are missed while we wait.
                never = scheduler.watch(Duration::ZERO, GapReason::NoRoom, &report) => match never {},
            };
            // The slot that we have waited for may be too late now, while a later one is not.
            slot.catch_up(clock::wall())?;
            // Another machine has often taken the slot meanwhile, and a request costs less than a process.
            let retry_for = Duration::ZERO;
            let ignore_warning = |_warning: String| ();
            match slot.check(retry_for, ignore_warning).await {
                Ok(None) => return Ok((slot, permit)),
                // There is a reason to skip the slot, or the store has failed.
                Ok(Some(_)) | Err(_) => scheduler.ended(&slot),
            }
        }
    }

    /// Starts a `tenure run` for the slot, and waits for its end. The permit of --parallel is held for so long.
    async fn attempt(&self, order: Order, _permit: SemaphorePermit<'_>) -> Outcome {
        let name = &order.job.name;
        self.running.borrow_mut().insert(name.clone());
        let ended = process::run(&order, self.store, self.log, self.signals.subscribe()).await;
        self.running.borrow_mut().remove(name);

        let Ended { status, began, error } = match ended {
            Ok(ended) => ended,
            Err(cause) => {
                self.log.say("error", Some(name), &format!("cannot start {name}: {cause}"));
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
                let has_refused_our_slot = status.code() == Some(i32::from(USAGE));
                if has_refused_our_slot {
                    // The run is a new process, so it may have computed the slots with newer zone data than ours.
                    reload_zones();
                }
                let has_store_failed = status.code() == Some(i32::from(STORE));
                let reason = if has_store_failed { GapReason::StoreFailed } else { GapReason::CannotStart };
                let cause = error.unwrap_or_else(|| format!("its process has ended ({})", Ending::from(status)));
                Outcome::not_started(reason, &cause)
            }
        }
    }

    /// `tenure run` reports its own failures, but it cannot report that it was killed.
    fn log_if_killed(&self, name: &str, status: ExitStatus) {
        let Some(number) = status.signal() else { return };
        let Ok(signal) = Signal::try_from(number) else { return };
        // If one of these signals has killed the command, `tenure run` reports that, and then dies of the same signal.
        let is_reported = [Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP].contains(&signal);
        if !is_reported {
            self.log.say("error", Some(name), &format!("the `tenure run` of {name} was killed by {signal}"));
        }
    }

    /// Alerts come from the job's history. But there is none if the job was forgotten during the run, or the store has lost it.
    async fn alert_if_unrecorded(&self, job: &Rc<Job>, began: Began, status: ExitStatus) {
        let answer = clock::timeout(LOOKUP_LIMIT, self.client.job(job.name.as_str()).info()).await;
        let Some(Ok(stored)) = answer else { return };
        if stored.is_none() {
            let Began { slot, attempt, attempts, .. } = began;
            let cause = Ending::from(status).to_string();
            self.alerts.unrecorded(job.clone(), FailedAttempt { slot, attempt, attempts, cause });
        }
    }

    /// Passes a notice of the job's scheduler on to the log or to the alerts.
    fn report_notice(&self, job: &Rc<Job>, notice: Notice) {
        let name = &job.name;
        match notice {
            Notice::Outage(error) => self.alerts.outage(job.clone(), &error),
            Notice::Recovered => self.alerts.recovered(name),
            Notice::OtherSchedule(message) => self.log.say("other-schedule", Some(name), &message),
            Notice::Waits(error) if error.is_transient() => self.outage.begin(name, &error),
            Notice::Waits(error) => self.log.say("waiting", Some(name), &format!("{name} waits: {error}")),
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
        for name in self.running.borrow().iter() {
            self.log.say("signal-sent", Some(name), &format!("{name} still runs, so it gets {signal}"));
        }
        self.signals.send_replace(Some(signal));
    }
}

/// The parts of a line on which its scheduler depends. If a reload changes one of them, the job needs a new scheduler.
#[derive(PartialEq)]
struct Timing {
    schedule: String,
    is_machine_zone: bool,
    attempts: u32,
    late: Option<Duration>,
    has_hook: bool,
}

impl Timing {
    fn of(job: &Job) -> Self {
        Self {
            schedule: job.schedule.to_string(),
            is_machine_zone: job.is_machine_zone,
            attempts: job.options.attempts,
            late: job.options.late,
            has_hook: job.options.on_failure.is_some(),
        }
    }

    /// The job of `line`, unless the line was removed or has another timing.
    fn unchanged(&self, line: &Wanted) -> Option<Rc<Job>> {
        line.clone().filter(|job| Self::of(job) == *self)
    }
}

/// The result of starting a `tenure run` for a slot.
enum Outcome {
    /// The run has made no attempt and had no error, as when another machine was faster.
    Skipped,
    Succeeded,
    Failed,
    /// This machine could make no attempt.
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

/// Sends each edit of the line to the alerts, and returns when the line is removed or gets another timing.
///
/// So the alerts get a corrected hook at once, also while a run hangs.
async fn pass_edits_on(
    wanted: &mut watch::Receiver<Wanted>,
    timing: &Timing,
    line_for_alerts: &watch::Sender<Rc<Job>>,
) {
    loop {
        let Some(job) = timing.unchanged(&wanted.borrow_and_update()) else { return };
        line_for_alerts.send_replace(job);
        let Ok(()) = wanted.changed().await else { return };
    }
}

/// Waits for a run whose scheduler has ended.
async fn finish_run(run: LocalBoxFuture<'_, Outcome>, plan: Rc<Plan>, line_for_alerts: watch::Sender<Rc<Job>>) {
    if let Outcome::Failed = run.await {
        plan.alerts().look_again();
    }
    // The alerts of this plan end with the sender. So it lives until here, and a failure of this run is still reported.
    drop(line_for_alerts);
}

/// Reads the zone data again. Otherwise the schedules see an update of it only after five minutes.
pub(super) fn reload_zones() {
    jiff::tz::db().reset();
}
