//! Starts a `tenure run` for each slot that the library's schedule loop finds due, and passes on its notices.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::future::pending;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use nix::sys::signal::Signal;
use tenure::Client;
use tenure::internals::job::{Launch, Launcher, Mode, Notice, Order, Plan, Slot};
use tenure::job::{AlertReason, GapReason};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{SemaphorePermit, watch};

use super::alerts::{Alerts, Topic};
use super::crontab::Job;
use super::log::Log;
use super::outage::Outage;
use super::parallel_limit::ParallelLimit;
use super::process::{self, Assignment, Ended};
use super::zone;
use crate::shared::attempt::{Began, FAILURE_RECORDED};
use crate::shared::exit::{STORE, USAGE};
use crate::shared::hook::HookEvent;
use crate::shared::store::StoreChoice;
use crate::shared::supervisor::Ending;
use crate::shared::{clock, identity};

/// The timeout for checking whether the store still has the job after a failed run.
const LOOKUP_LIMIT: Duration = Duration::from_secs(2);

/// The runs of all jobs on this machine.
pub(super) struct Runs<'a> {
    store: &'a StoreChoice,
    log: &'a Log,
    parallel_limit: ParallelLimit<'a>,
    /// The names of the jobs that have a run.
    running: watch::Sender<BTreeSet<String>>,
    /// Those whose run has started an attempt. Every machine starts a run for a due slot, but only one gets that far.
    pub(super) attempting: watch::Sender<BTreeSet<String>>,
    /// Every run forwards each new value to its command.
    signals: watch::Sender<Option<Signal>>,
}

impl<'a> Runs<'a> {
    pub(super) fn new(store: &'a StoreChoice, log: &'a Log, parallel: u16) -> Self {
        Self {
            store,
            log,
            parallel_limit: ParallelLimit::new(log, parallel),
            running: watch::Sender::default(),
            attempting: watch::Sender::default(),
            signals: watch::Sender::new(None),
        }
    }

    async fn run(&self, assignment: &Assignment) -> std::io::Result<Ended> {
        let name = &assignment.job.name;
        self.running.send_if_modified(|running| running.insert(name.clone()));
        let on_attempt = || {
            self.attempting.send_if_modified(|attempting| attempting.insert(name.clone()));
        };
        let ended = process::run(assignment, self.store, self.log, self.signals.subscribe(), on_attempt).await;
        self.attempting.send_if_modified(|attempting| attempting.remove(name));
        self.running.send_if_modified(|running| running.remove(name));
        ended
    }

    pub(super) async fn until_ended(&self, name: &str) {
        let _ = self.running.subscribe().wait_for(|running| !running.contains(name)).await;
    }

    pub(super) fn count(&self) -> usize {
        self.running.borrow().len()
    }

    pub(super) fn signal(&self, signal: Signal) {
        // The command may already have exited while its run is still waiting for the store.
        for name in self.running.borrow().iter() {
            self.log.job_event("signal-sent", name, &format!("{name} gets {signal}, unless its command has ended"));
        }
        self.signals.send_replace(Some(signal));
    }
}

/// The launcher of one job.
pub(super) struct JobLauncher<'a> {
    pub(super) client: &'a Client,
    pub(super) log: &'a Log,
    pub(super) alerts: &'a Alerts<'a>,
    pub(super) runs: &'a Runs<'a>,
    pub(super) outage: &'a Outage<'a>,
    /// `None` once the line is removed.
    pub(super) orders: RefCell<Option<watch::Sender<Option<Order>>>>,
    /// Set before the first order. It outlasts the line, so that the last run's failure is still reported.
    pub(super) current: RefCell<Option<Current>>,
}

/// What the latest order was made from.
pub(super) struct Current {
    pub(super) plan: Arc<Plan>,
    pub(super) zone: String,
    /// The plan's alerts use the latest line's hooks, and end when this is dropped.
    pub(super) line: watch::Sender<Rc<Job>>,
}

impl JobLauncher<'_> {
    pub(super) fn obey(&self, job: Rc<Job>, order: Order) {
        self.alerts.update_hook(&job);
        self.with_current(|current| current.line.send_replace(job));
        self.change_order(|latest| *latest = Some(order));
    }

    pub(super) fn suspend(&self) {
        self.change_order(|latest| *latest = None);
    }

    fn change_order(&self, change: impl FnOnce(&mut Option<Order>)) {
        if let Some(orders) = &*self.orders.borrow() {
            orders.send_modify(change);
        }
    }

    fn with_current<T>(&self, read: impl FnOnce(&Current) -> T) -> T {
        read(self.current.borrow().as_ref().expect("the schedule only starts with an order"))
    }

    fn job(&self) -> Rc<Job> {
        self.with_current(|current| current.line.borrow().clone())
    }

    /// Reads the job whenever any run signals that it has failed, although its processes keep it from exiting.
    async fn notice_early_failures(&self, name: &str) -> ! {
        if let Ok(mut failures) = signal(SignalKind::from_raw(FAILURE_RECORDED as i32)) {
            while failures.recv().await.is_some() {
                self.with_current(|current| current.plan.alerts().look_again());
                // If the job was forgotten, the run can't record its failure until the scheduler has stored it again.
                if let Ok(None) = self.client.job(name).info().await {
                    self.change_order(|_same| ());
                }
            }
        }
        pending().await
    }

    async fn outcome_of(&self, job: &Rc<Job>, Ended { status, began, error }: Ended) -> Launch {
        self.log_if_killed(&job.name, status);
        match began {
            Some(_) if status.success() => Launch::Succeeded,
            Some(began) => {
                self.alert_if_unrecorded(job, began, status).await;
                Launch::Failed
            }
            None if status.success() => Launch::Overtaken,
            None => {
                // A run exits with a usage error if the time that we passed isn't one of the schedule's slots.
                let has_refused_our_slot = status.code() == Some(i32::from(USAGE));
                if has_refused_our_slot {
                    // The run is a new process, so it may have computed the slots with newer time zone data than ours.
                    zone::reload_data();
                }

                let has_store_failed = status.code() == Some(i32::from(STORE));
                let reason = if has_store_failed { GapReason::StoreFailed } else { GapReason::CannotStart };
                let cause = error.unwrap_or_else(|| format!("its process has ended ({})", Ending::from(status)));
                not_started(reason, &cause)
            }
        }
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
    /// Alerts normally come from the job's history, but that's gone if someone ran `tenure jobs forget` during the run.
    async fn alert_if_unrecorded(&self, job: &Rc<Job>, began: Began, status: ExitStatus) {
        let answer = clock::timeout(LOOKUP_LIMIT, self.client.job(job.name.as_str()).info()).await;
        let Some(Ok(stored)) = answer else { return };
        if stored.is_none() {
            let Began { slot, attempt, attempts, .. } = began;
            let cause = Ending::from(status).to_string();
            self.alerts.raise_unrecorded(job.clone(), HookEvent::own_failure(slot, attempt, attempts, cause));
        }
    }
}

impl<'a> Launcher for JobLauncher<'a> {
    const MODE: Mode = Mode::Daemon;
    type Turn = SemaphorePermit<'a>;

    async fn wait_for_turn(&self, _slot: &Slot) -> tenure::Result<Self::Turn> {
        Ok(self.runs.parallel_limit.acquire(&self.job().name).await)
    }

    async fn launch(&self, slot: Slot, _permit: Self::Turn) -> Launch {
        let job = self.job();
        let zone = self.with_current(|current| current.zone.clone());
        let assignment = Assignment { job: job.clone(), zone, slot };
        self.with_current(|current| current.plan.alerts().expect_attempt(Duration::ZERO));
        let ended = tokio::select! {
            biased;
            // This listens before the run starts, so that we cannot miss its signal.
            never = self.notice_early_failures(&job.name) => never,
            ended = self.runs.run(&assignment) => ended,
        };

        match ended {
            Ok(ended) => self.outcome_of(&job, ended).await,
            Err(cause) => {
                self.log.job_event("error", &job.name, &format!("cannot start {}: {cause}", job.name));
                not_started(GapReason::CannotStart, &cause.to_string())
            }
        }
    }

    fn notify(&self, notice: Notice) {
        let job = &self.job();
        let name = &job.name;
        match notice {
            Notice::Outage(error) => self.alerts.raise_outage(job, Topic::Outage, &error),
            Notice::Recovered => self.alerts.withdraw(name, Topic::Outage),
            Notice::Stuck(error) => self.alerts.raise_error(job, Topic::Stuck, &error),
            Notice::Unstuck => self.alerts.withdraw(name, Topic::Stuck),
            Notice::Conflict { other_job, slot, cause } => {
                // Both jobs of a line may report it.
                let key = format!("tenure:conflict:{}", other_job.as_ref().map_or(name, |other| other.min(name)));
                self.log.job_event("conflict", name, &cause);
                self.alerts.open(job, Topic::Conflict(other_job), key, AlertReason::Conflict, &cause);
                let event = HookEvent::of_daemon(AlertReason::Conflict, slot, job.options.attempts, cause);
                self.alerts.raise_unrecorded(job.clone(), event);
            }
            Notice::ConflictEnded { other_job } => self.alerts.withdraw(name, Topic::Conflict(other_job)),
            Notice::OtherSchedule(message) => self.log.job_event("other-schedule", name, &message),
            Notice::Vanished(message) => self.log.job_event("vanished", name, &message),
            Notice::MayRepeat(message) => self.log.job_event("may-repeat", name, &message),
            Notice::OtherApp(message) => self.log.job_event("other-app", name, &message),
            Notice::SameLine(message) => self.log.job_event("same-line", name, &message),
            // An outage is logged only once for all jobs.
            Notice::Waits(error) if error.is_transient() => self.outage.begin(name, &error),
            Notice::Waits(error) => self.log.job_event("waiting", name, &format!("{name} is waiting: {error}")),
        }
    }
}

fn not_started(reason: GapReason, cause: &str) -> Launch {
    Launch::NotStarted { reason, detail: format!("{cause}, on {:?}", identity::host()) }
}
