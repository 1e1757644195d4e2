//! Logs the alerts of all jobs, and runs `--on-failure` for them. A job's future only hands them over, so a slow hook delays no slot.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use tenure::job::internals::{Plan, RETRIES};
use tokio::sync::{Notify, Semaphore, watch};

use super::crontab::Job;
use super::log::Log;
use super::process;
use crate::shared::clock;
use crate::shared::hook::FailedAttempt;
use crate::shared::store::Choice;

/// How many jobs report at once. After an outage, all lines of a file may have missed slots.
const PARALLEL: usize = 8;
/// For so long after a job has ended here, we wait for the store to name its last alerts.
const LAST_ALERTS: Duration = Duration::from_secs(3);

enum Duty {
    /// The alerts in a job's history, for as long as somebody sends the job's latest line.
    History(Rc<Plan>, watch::Receiver<Rc<Job>>),
    /// A cause that the store cannot record. It is reported without the store, so each machine does it.
    Own(Rc<Job>, FailedAttempt),
}

pub(super) struct Alerts<'a> {
    store: &'a Choice,
    log: &'a Log,
    waiting: RefCell<Vec<Duty>>,
    pub(super) added: Notify,
    room: Semaphore,
    /// The number of hooks that run.
    running: Cell<usize>,
    /// The jobs for which the store fails, each with its hook.
    in_outage: RefCell<BTreeMap<String, Option<String>>>,
    is_stopping: watch::Sender<bool>,
}

impl<'a> Alerts<'a> {
    pub(super) fn new(store: &'a Choice, log: &'a Log) -> Self {
        let (waiting, added, running, in_outage, is_stopping) = Default::default();
        Self { store, log, waiting, added, room: Semaphore::new(PARALLEL), running, in_outage, is_stopping }
    }

    /// Reports the alerts in the job's history until the result is dropped. Send each new version of the line to it.
    pub(super) fn follow(&self, plan: Rc<Plan>, job: Rc<Job>) -> watch::Sender<Rc<Job>> {
        let (sender, line) = watch::channel(job);
        self.add(Duty::History(plan, line));
        sender
    }

    /// Reports why this machine cannot schedule the job.
    pub(super) fn raise(&self, job: Rc<Job>, cause: String) {
        let failed = FailedAttempt { slot: clock::wall(), attempt: 0, attempts: job.options.attempts, cause };
        self.unrecorded(job, failed);
    }

    /// Reports a failure that is in no history.
    pub(super) fn unrecorded(&self, job: Rc<Job>, failed: FailedAttempt) {
        self.add(Duty::Own(job, failed));
    }

    /// Reports an outage, unless another job has done so with the same hook.
    pub(super) fn outage(&self, job: Rc<Job>, error: &str) {
        let mut jobs = self.in_outage.borrow_mut();
        let is_reported = jobs.values().any(|hook| *hook == job.options.on_failure);
        jobs.insert(job.name.clone(), job.options.on_failure.clone());
        if !is_reported {
            self.raise(job, format!("cannot run, because the store fails: {error}"));
        }
    }

    /// Ends the outage for that job.
    pub(super) fn recovered(&self, name: &str) {
        self.in_outage.borrow_mut().remove(name);
    }

    /// From now on, nothing waits to try a hook again.
    pub(super) fn stop(&self) {
        self.is_stopping.send_replace(true);
        if self.running.get() > 0 {
            self.log.say("stopping", None, "stopping: waiting for the commands of --on-failure");
        }
    }

    /// A future for each duty that was added since the last call.
    pub(super) fn take(&self) -> impl Iterator<Item = impl Future<Output = ()>> {
        self.waiting.take().into_iter().map(move |duty| async move {
            match duty {
                Duty::History(plan, line) => self.report_history(&plan, line).await,
                Duty::Own(job, failed) => self.report_own(&job, failed).await,
            }
        })
    }

    fn add(&self, duty: Duty) {
        self.waiting.borrow_mut().push(duty);
        self.added.notify_one();
    }

    async fn report_history(&self, plan: &Plan, mut line: watch::Receiver<Rc<Job>>) {
        let (alerts, latest) = (plan.alerts(), line.clone());
        let mut ended = async |grace| {
            while line.changed().await.is_ok() {}
            clock::sleep(grace).await;
        };
        loop {
            tokio::select! {
                biased;
                () = alerts.until_due() => {}
                () = ended(Duration::ZERO) => return,
            }
            loop {
                let (_room, next) = tokio::select! {
                    next = async { (self.room.acquire().await, alerts.next().await) } => next,
                    () = ended(LAST_ALERTS) => return,
                };
                let (Ok(Some(alert)), job) = (next, latest.borrow().clone()) else { break };
                if let Some(message) = &alert.message {
                    let message = format!("{} {message}", clock::timestamp(clock::wall()));
                    self.log.say(if alert.attempt == 0 { "overdue" } else { "interrupted" }, Some(&job.name), &message);
                }
                alerts.settle(&alert, self.run_hook(&job, &(&alert).into()).await).await;
            }
        }
    }

    async fn report_own(&self, job: &Job, failed: FailedAttempt) {
        let (mut pauses, mut is_stopping) = (RETRIES.into_iter(), self.is_stopping.subscribe());
        let try_once = async || {
            let _room = self.room.acquire().await;
            self.run_hook(job, &failed).await
        };
        while !try_once().await
            && let Some(pause) = pauses.next()
            && clock::timeout(pause, is_stopping.wait_for(|is_stopping| *is_stopping)).await.is_none()
        {}
    }

    /// Returns whether it has succeeded.
    async fn run_hook(&self, job: &Job, failed: &FailedAttempt) -> bool {
        self.running.set(self.running.get() + 1);
        let ended = process::hook(job, failed, self.store, self.log).await;
        self.running.set(self.running.get() - 1);
        let Err(cause) = ended else { return true };
        let name = &job.name;
        self.log.say("hook-failed", Some(name), &format!("the command of --on-failure for {name} failed: {cause}"));
        false
    }
}
