//! The jobs of a running `tenure cron`. Each has one future, which waits for its slots and makes one attempt at a time.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::process::ExitStatusExt;
use std::rc::Rc;
use std::time::{Duration, Instant};

use futures_util::future::{LocalBoxFuture, OptionFuture};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use nix::sys::signal::Signal;
use tenure::job::internals::{Notice, Schedule, Scheduler, Slot, longest_outage};
use tenure::job::{GapReason, JobInfo};
use tenure::{Client, ErrorKind};
use tokio::sync::{Notify, Semaphore, SemaphorePermit, watch};

use super::alerts::Alerts;
use super::crontab::Job;
use super::log::Log;
use super::process::{self, Ended, Order};
use crate::shared::attempt::Began;
use crate::shared::exit::{STORE, USAGE};
use crate::shared::hook::FailedAttempt;
use crate::shared::locking::waiting::refuse_own_name;
use crate::shared::store::Choice;
use crate::shared::supervisor::Ending;
use crate::shared::{clock, identity};

/// The pause after an error that a person has to correct. The other jobs go on.
const AFTER_ERROR: Duration = Duration::from_secs(60);
/// If a job waits this long because of --parallel, we print a message.
const LONG_WAIT: Duration = Duration::from_secs(10);
/// The least time between two such messages, of all jobs together.
const REPORT_WAITS: Duration = Duration::from_secs(60);
/// How often we ask a store that is down.
const PROBE: Duration = Duration::from_secs(1);

/// The latest line of a job; `None` if the job is to end.
type Wanted = Option<Rc<Job>>;

pub(super) struct Jobs<'a> {
    shared: &'a Shared<'a>,
    /// A name stays here until its future has ended, so a job that is removed and added again has only one.
    lines: BTreeMap<String, watch::Sender<Wanted>>,
    /// Each future returns the name of its job.
    futures: FuturesUnordered<LocalBoxFuture<'a, String>>,
    /// Each looks for pauses among the jobs that a reload has removed.
    pause_checks: FuturesUnordered<LocalBoxFuture<'a, ()>>,
    hooks: FuturesUnordered<LocalBoxFuture<'a, ()>>,
}

impl<'a> Jobs<'a> {
    pub(super) fn new(shared: &'a Shared<'a>) -> Self {
        let (lines, futures, pause_checks, hooks) = Default::default();
        Self { shared, lines, futures, pause_checks, hooks }
    }

    /// Goes on with these jobs. A run that has begun is not disturbed.
    pub(super) fn replace(&mut self, jobs: Vec<Rc<Job>>) {
        let mut jobs: BTreeMap<String, _> = jobs.into_iter().map(|job| (job.name.clone(), job)).collect();
        let mut removed = Vec::new();
        reload_zones();
        for (name, line) in &self.lines {
            let new = jobs.remove(name);
            if let (None, Some(old)) = (&new, &*line.borrow()) {
                let message = format!(
                    "{name} has left the file. When no machine has it, run `tenure jobs forget {name}`. Otherwise it becomes \
                     overdue, and catches up its latest slot if its line returns"
                );
                self.shared.log.say("removed", Some(name), &message);
                removed.push(old.clone());
            }
            line.send_replace(new);
        }
        self.pause_checks.push(self.shared.warn_of_pauses(removed).boxed_local());
        for (name, job) in jobs {
            let (line, wanted) = watch::channel(Some(job));
            self.lines.insert(name.clone(), line);
            self.futures.push(self.shared.keep(wanted).map(|()| name).boxed_local());
        }
    }

    /// Starts no further run, and returns the number of those that have begun.
    pub(super) fn stop(&mut self) -> usize {
        self.pause_checks.clear();
        self.shared.alerts.stop();
        self.lines.values().for_each(|line| drop(line.send_replace(None)));
        self.shared.running.borrow().len()
    }

    /// Sends a signal to all runs.
    pub(super) fn signal(&self, signal: Signal) {
        for name in self.shared.running.borrow().iter() {
            self.shared.log.say("signal-sent", Some(name), &format!("{name} still runs, so it gets {signal}"));
        }
        self.shared.signals.send_replace(Some(signal));
    }

    /// Drives the jobs until none is left. Nothing is lost if the future is dropped.
    pub(super) async fn keep(&mut self) {
        loop {
            self.hooks.extend(self.shared.alerts.take().map(FutureExt::boxed_local));
            if self.futures.is_empty() && self.pause_checks.is_empty() && self.hooks.is_empty() {
                return;
            }
            tokio::select! {
                Some(name) = self.futures.next() => drop(self.lines.remove(&name)),
                Some(()) = self.pause_checks.next() => {}
                Some(()) = self.hooks.next() => {}
                () = self.shared.alerts.added.notified() => {}
                () = self.shared.end_of_outage() => {}
            }
        }
    }
}

/// The things that all jobs use.
pub(super) struct Shared<'a> {
    client: Client,
    store: &'a Choice,
    log: &'a Log,
    alerts: Alerts<'a>,
    /// One permit for each run that --parallel allows.
    room: Semaphore,
    reported_wait: Cell<Option<Instant>>,
    running: RefCell<BTreeSet<String>>,
    signals: watch::Sender<Option<Signal>>,
    /// During an outage, the job that has reported it. The others keep silent.
    outage: RefCell<Option<String>>,
    outage_began: Notify,
}

impl<'a> Shared<'a> {
    pub(super) fn new(client: Client, store: &'a Choice, log: &'a Log, parallel: u16) -> Self {
        let (reported_wait, running, signals, outage, outage_began) = Default::default();
        Self {
            client,
            store,
            log,
            alerts: Alerts::new(store, log),
            room: Semaphore::new(parallel.into()),
            reported_wait,
            running,
            signals,
            outage,
            outage_began,
        }
    }

    /// Keeps one job until it is no longer wanted.
    async fn keep(&self, mut wanted: watch::Receiver<Wanted>) {
        let (mut reported, mut run) = (None, None);
        loop {
            let Some(job) = wanted.borrow_and_update().clone() else {
                let Some(run) = run.take() else { return };
                run.await;
                continue;
            };
            let mut earlier = run.take();
            let earlier_has_ended = watch::Sender::new(earlier.is_none());
            let schedule = async {
                let ended = self.keep_schedule(&job, &mut wanted, &mut reported, earlier_has_ended.subscribe()).await;
                self.alerts.recovered(&job.name);
                let error = match ended {
                    Ok(run) => return run,
                    Err(error) => error,
                };
                let cause = format!("cannot run, and is tried again each minute: {error}");
                if reported.replace(cause.clone()).as_ref() != Some(&cause) {
                    self.log.say("error", Some(&job.name), &format!("{} {cause}", job.name));
                    self.alerts.raise(wanted.borrow().clone().unwrap_or(job.clone()), cause);
                }
                clock::timeout(AFTER_ERROR, wanted.changed()).await;
                None
            };
            let finish_earlier = async {
                OptionFuture::from(earlier.as_mut()).await;
                earlier = None;
                earlier_has_ended.send_replace(true);
                std::future::pending().await
            };
            let unfinished = tokio::select! {
                unfinished = schedule => unfinished,
                never = finish_earlier => never,
            };
            run = unfinished.or(earlier);
        }
    }

    /// Runs the job's slots until its line changes in a way that needs another scheduler, and returns the run that is under way then.
    /// That run goes on, but only the new schedule has slots that can be missed. A run clears the error that was `reported`.
    async fn keep_schedule(
        &self,
        first: &Rc<Job>,
        wanted: &mut watch::Receiver<Wanted>,
        reported: &mut Option<String>,
        mut earlier_has_ended: watch::Receiver<bool>,
    ) -> tenure::Result<Option<LocalBoxFuture<'_, ()>>> {
        let timing = |Job { schedule, is_machine_zone, options, .. }: &Job| {
            (schedule.to_string(), *is_machine_zone, options.attempts, options.late, options.on_failure.is_some())
        };
        let has_changed = |job: &Wanted| job.as_deref().map(timing) != Some(timing(first));
        let (zone, schedule) = tokio::select! {
            biased;
            _ = wanted.wait_for(has_changed) => return Ok(None),
            chosen = async { (self.choose_zone(first).await, refuse_own_name(&self.client, &first.name).await) } => {
                chosen.1.map(|()| chosen.0).map_err(|failure| tenure::Error::new(ErrorKind::Invalid, failure.message))?
            }
        };
        self.alerts.recovered(&first.name);
        let plan = Rc::new(first.plan(&self.client, schedule)?);
        let (mut scheduler, latest) = (Scheduler::new(&plan), self.alerts.follow(plan.clone(), first.clone()));
        // Alerts get a corrected hook at once, also while a run hangs.
        let has_changed =
            |line: &Wanted| has_changed(line) || line.clone().map(|job| latest.send_replace(job)).is_none();
        let report = |notice| self.report(&latest.borrow(), notice);
        tokio::select! {
            biased;
            _ = earlier_has_ended.wait_for(|has_ended| *has_ended) => {}
            _ = wanted.wait_for(has_changed) => return Ok(None),
            never = scheduler.watch(Duration::ZERO, GapReason::Busy, report) => match never {},
        }
        loop {
            let line = wanted.borrow_and_update().clone();
            let Some(job) = line.as_ref().filter(|_| !has_changed(&line)) else { return Ok(None) };
            scheduler.describe(&job.file, job.line as u32, &job.label);
            let (slot, room) = tokio::select! {
                biased;
                _ = wanted.changed() => continue,
                due = self.due_with_room(&job.name, &mut scheduler, report) => due?,
            };
            let order =
                Order { job: job.clone(), zone: zone.clone(), slot: slot.time(), is_triggered: slot.is_triggered };
            let mut run = self.attempt(order, room).boxed_local();
            let ended = tokio::select! {
                biased;
                ended = &mut run => Some(ended),
                _ = wanted.wait_for(has_changed) => None,
                never = scheduler.watch(slot.until_next(), GapReason::Busy, report) => match never {},
            };
            *reported = None;
            match ended {
                Some(Ok(Ended { began: None, .. })) => scheduler.busy(&slot),
                Some(Ok(Ended { status, .. })) if status.success() => scheduler.ended(&slot),
                Some(Ok(_)) => scheduler.failed(&slot),
                Some(Err((reason, detail))) => scheduler.not_started(&slot, reason, &detail, report),
                None => {
                    let plan = plan.clone();
                    return Ok(Some(Box::pin(async move {
                        if run.await.is_ok_and(|ended| !ended.status.success()) {
                            plan.alerts().look_again();
                        }
                        drop(latest);
                    })));
                }
            }
        }
    }

    /// The zone of a job, and its schedule in that zone.
    ///
    /// If each machine used its own zone, a daily job would run once for each zone. So the stored zone comes before the machine's.
    async fn choose_zone(&self, job: &Rc<Job>) -> (String, Schedule) {
        let stored = if job.is_machine_zone { self.stored_zone(job).await } else { None };
        if let Some(zone) = stored
            && let Ok(schedule) = Schedule::cron(&job.when, Some(&zone))
            && schedule.to_string() != job.schedule.to_string()
        {
            let (name, ours) = (&job.name, &job.zone);
            let message = format!(
                "{name} runs in {zone}, as the store says, and not in this machine's zone, {ours}. To choose a zone, set CRON_TZ"
            );
            self.log.say("other-zone", Some(name), &message);
            return (zone, schedule);
        }
        (job.zone.clone(), job.schedule.clone())
    }

    async fn stored_zone(&self, job: &Rc<Job>) -> Option<String> {
        let long_at = clock::now() + longest_outage(&job.schedule, clock::wall());
        let while_down = |error: &str| _ = (clock::now() >= long_at).then(|| self.alerts.outage(job.clone(), error));
        Some(self.stored(job, while_down).await?.schedule.rsplit_once(" in ")?.1.to_owned())
    }

    /// An edit changes the default name of a line, and the pause stays with the old name.
    async fn warn_of_pauses(&self, removed: Vec<Rc<Job>>) {
        for job in removed {
            let name = &job.name;
            if self.stored(&job, |_| ()).await.is_some_and(|job| job.paused.is_some()) {
                let message = format!(
                    "{name} is paused, but if you have edited its line, that line is a new job and runs. To keep the pause, \
                     write `# tenure: {name}` above the line and reload, or pause the new job"
                );
                self.log.say("pause-left-behind", Some(name), &message);
            }
        }
    }

    /// Waits through an outage. Other errors are left to the scheduler, which reports them.
    async fn stored(&self, job: &Rc<Job>, while_down: impl Fn(&str)) -> Option<JobInfo> {
        loop {
            let error = match self.client.job(&*job.name).info().await {
                Err(error) if error.is_transient() || error.kind() == ErrorKind::Overloaded => error,
                info => return info.ok()?,
            };
            if error.is_transient() {
                self.report(job, Notice::Waits(error.clone()));
            }
            clock::sleep(PROBE).await;
            while self.outage.borrow().is_some() {
                while_down(&error.to_string());
                clock::sleep(PROBE).await;
            }
        }
    }

    /// Waits until a slot is due and --parallel allows one more run.
    async fn due_with_room<'p>(
        &self,
        name: &str,
        scheduler: &mut Scheduler<'p>,
        report: impl Fn(Notice),
    ) -> tenure::Result<(Slot<'p>, Option<SemaphorePermit<'_>>)> {
        loop {
            let mut slot = scheduler.due_and_free(&report).await?;
            if let Ok(room) = self.room.try_acquire() {
                return Ok((slot, Some(room)));
            }
            let room = tokio::select! {
                room = self.wait_for_room(name) => room,
                never = scheduler.watch(Duration::ZERO, GapReason::NoRoom, &report) => match never {},
            };
            // The slot that we have waited for may be too late now, while a later one is not.
            slot.catch_up(clock::wall())?;
            // Another machine has often taken the slot meanwhile, and a request costs less than a process.
            match slot.check(Duration::ZERO, drop).await {
                Ok(None) => return Ok((slot, room)),
                _ => scheduler.ended(&slot),
            }
        }
    }

    async fn wait_for_room(&self, name: &str) -> Option<SemaphorePermit<'_>> {
        // The same future goes on after the message, so that it keeps its place in the queue.
        let mut permit = std::pin::pin!(self.room.acquire().map(Result::ok));
        if let Some(permit) = clock::timeout(LONG_WAIT, &mut permit).await {
            return permit;
        }
        if self.reported_wait.get().is_none_or(|time| clock::now() - time >= REPORT_WAITS) {
            self.reported_wait.set(Some(clock::now()));
            let message =
                format!("{name} is due, but waits for other jobs here. To run more at once, raise --parallel");
            self.log.say("waiting", Some(name), &message);
        }
        permit.await
    }

    /// The error says why this machine could make no attempt.
    async fn attempt(&self, order: Order, _room: Option<SemaphorePermit<'_>>) -> Result<Ended, (GapReason, String)> {
        let name = &order.job.name;
        self.running.borrow_mut().insert(name.clone());
        let end = process::run(&order, self.store, self.log, self.signals.subscribe()).await;
        self.running.borrow_mut().remove(name);
        // `tenure run` reports its own failures. If one of these three signals kills it, the signal has killed its command first.
        let is_unreported = |signal: &Signal| ![Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP].contains(signal);
        let error = |message: String| self.log.say("error", Some(name), &message);
        let end = end.inspect_err(|cause| error(format!("cannot start {name}: {cause}")));
        let end = end.map_err(|cause| (GapReason::CannotStart, format!("{cause}, on {:?}", identity::host())))?;
        if let Some(signal) = end.status.signal().and_then(|signal| Signal::try_from(signal).ok()).filter(is_unreported)
        {
            error(format!("the `tenure run` of {name} was killed by {signal}"));
        }
        // The run has refused our slot, so it may have read newer zone data.
        if end.began.is_none() && end.status.code() == Some(USAGE.into()) {
            reload_zones();
        }
        // The job was forgotten during the run, or the store has lost it.
        if let Some(Began { slot, attempt, attempts, .. }) = end.began.filter(|_| !end.status.success())
            && let Some(Ok(None)) = clock::timeout(2 * PROBE, self.client.job(&**name).info()).await
        {
            let cause = Ending::from(end.status).to_string();
            self.alerts.unrecorded(order.job.clone(), FailedAttempt { slot, attempt, attempts, cause });
        }
        if end.began.is_some() || end.status.success() {
            return Ok(end);
        }
        let reason =
            if end.status.code() == Some(STORE.into()) { GapReason::StoreFailed } else { GapReason::CannotStart };
        let cause = end.error.unwrap_or_else(|| format!("its process has ended ({})", Ending::from(end.status)));
        Err((reason, format!("{cause}, on {:?}", identity::host())))
    }

    fn report(&self, job: &Rc<Job>, notice: Notice) {
        let name = &job.name;
        match notice {
            Notice::Outage(error) => self.alerts.outage(job.clone(), &error),
            Notice::Recovered => self.alerts.recovered(name),
            Notice::OtherSchedule(message) => self.log.say("other-schedule", Some(name), &message),
            Notice::Waits(error) if !error.is_transient() => {
                self.log.say("waiting", Some(name), &format!("{name} waits: {error}"));
            }
            Notice::Waits(_) if self.outage.borrow().is_some() => {}
            Notice::Waits(error) => {
                self.log.say("store-down", None, &format!("waiting for the store: {error}"));
                self.outage.replace(Some(name.to_owned()));
                self.outage_began.notify_one();
            }
        }
    }

    /// Waits for an outage, and reports its end.
    async fn end_of_outage(&self) {
        let Some(name) = self.outage.borrow().clone() else { return self.outage_began.notified().await };
        clock::sleep(PROBE).await;
        if !self.client.job(name).info().await.is_err_and(|error| error.is_transient()) {
            self.outage.take();
            self.log.say("store-up", None, "the store answers again");
        }
    }
}

/// Otherwise the schedules see an update of the zone data only after five minutes.
fn reload_zones() {
    jiff::tz::db().reset();
}
