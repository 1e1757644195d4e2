//! Logs every job's alerts and runs `--on-failure` and `--on-change`. A job's future only hands alerts over, so a slow
//! hook never delays a slot.
//!
//! Most alerts come from the job's history in the store, and only one machine reports each of them. An outage, an error
//! or a conflict is an *incident* that every daemon reports itself, under a key that starts with `tenure:`.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tenure::ErrorKind;
use tenure::internals::Env;
use tenure::internals::job::{Delivery, Incident, Incidents, Plan, RETRIES, Recipient};
use tenure::job::{Alert, AlertEvent, AlertReason};
use tokio::sync::{Notify, Semaphore, watch};

use super::crontab::Job;
use super::log::Log;
use super::outage_marker::OutageMarker;
use super::process;
use crate::shared::clock;
use crate::shared::hook::HookEvent;
use crate::shared::store::StoreChoice;

/// How many jobs may report concurrently. After an outage, every line in the file may have missed slots.
const PARALLEL: usize = 8;
/// How long to wait for the store to return a job's last alerts once the job has ended on this machine.
const FINAL_ALERTS_TIMEOUT: Duration = Duration::from_secs(3);
/// Jobs that find data missing within this time of each other have seen the same restart.
const DATA_LOSS_WINDOW: Duration = Duration::from_secs(60);

/// Something to report that doesn't have a future yet.
enum Duty {
    /// The alerts in a job's history. `line` receives the job's latest line, and the duty ends when its sender is
    /// dropped.
    History { plan: Arc<Plan>, line: watch::Receiver<Rc<Job>> },
    /// A failure that the store can't record. Each machine reports it on its own.
    Unrecorded { job: Rc<Job>, event: HookEvent },
}

/// What a job has to say about an incident. It can withdraw each topic separately.
#[derive(Debug)]
pub(super) enum Topic {
    /// It hasn't got as far as its schedule.
    Setup,
    Outage,
    Stuck,
    /// With this other job, or else with another application.
    Conflict(Option<String>),
    SameHost,
    Withheld,
}

/// A line's `--on-change`. Lines with the same command share their incidents.
#[derive(Clone)]
pub(super) struct ChangeHook(Rc<Job>);

impl PartialEq for ChangeHook {
    fn eq(&self, other: &Self) -> bool {
        self.0.options.on_change == other.0.options.on_change
    }
}

pub(super) struct Alerts<'a> {
    store: &'a StoreChoice,
    log: &'a Log,
    new_duties: RefCell<Vec<Duty>>,
    /// Notified when there are `new_duties`.
    added: Notify,
    /// How many duties and incident reports haven't ended yet.
    unfinished: watch::Sender<usize>,
    pub(super) incidents: Incidents<ChangeHook>,
    report_permits: Semaphore,
    running_hooks: Cell<usize>,
    /// The witnesses of a store outage, with their `--on-failure` hooks.
    in_outage: RefCell<BTreeMap<String, Option<String>>>,
    /// For each hook, the job that last ran it for lost data, and when.
    data_loss_reports: RefCell<BTreeMap<Option<String>, (String, Instant)>>,
    is_stopping: watch::Sender<bool>,
}

impl<'a> Alerts<'a> {
    pub(super) fn new(store: &'a StoreChoice, log: &'a Log) -> Self {
        Self {
            store,
            log,
            new_duties: RefCell::default(),
            added: Notify::new(),
            unfinished: watch::Sender::new(0),
            incidents: Incidents::new(Env::system()).only_heard_if(|ChangeHook(job)| job.options.on_change.is_some()),
            report_permits: Semaphore::new(PARALLEL),
            running_hooks: Cell::new(0),
            in_outage: RefCell::default(),
            data_loss_reports: RefCell::default(),
            is_stopping: watch::Sender::new(false),
        }
    }

    /// Reports the alerts in the job's history until the result is dropped. Send each new version of the line to it.
    pub(super) fn follow_history(&self, plan: Arc<Plan>, job: Rc<Job>) -> watch::Sender<Rc<Job>> {
        let (sender, line) = watch::channel(job);
        self.add(Duty::History { plan, line });
        sender
    }

    /// Runs `--on-failure` for something that isn't in the job's history.
    pub(super) fn raise_unrecorded(&self, job: Rc<Job>, event: HookEvent) {
        self.add(Duty::Unrecorded { job, event });
    }

    /// Reports that this machine can't run the job, to both hooks.
    pub(super) fn raise(&self, job: &Rc<Job>, topic: Topic, reason: AlertReason, cause: String) {
        let key = if reason == AlertReason::Outage { store_key(job) } else { format!("tenure:error:{}", job.name) };
        self.open(job, topic, key, reason, &cause);
        self.raise_unrecorded(job.clone(), HookEvent::of_daemon(reason, clock::wall(), job.options.attempts, cause));
    }

    /// Reports an error that needs an operator.
    pub(super) fn raise_error(&self, job: &Rc<Job>, topic: Topic, error: &tenure::Error) {
        let cause = format!("cannot run, and is tried again each minute: {error}");
        self.log.job_event("error", &job.name, &format!("{} {cause}", job.name));
        // Any other error of a scheduler, such as a wrong password, hits every job alike.
        let is_about_job =
            matches!(topic, Topic::Setup) || matches!(error.kind(), ErrorKind::Corrupt | ErrorKind::Foreign);
        self.raise(job, topic, if is_about_job { AlertReason::Error } else { AlertReason::Outage }, cause);
    }

    /// Reports an outage, once for each hook however many jobs share it.
    pub(super) fn raise_outage(&self, job: &Rc<Job>, topic: Topic, error: &str) {
        let cause = format!("cannot run, because the store fails: {error}");
        let mut witnesses = self.in_outage.borrow_mut();
        let is_reported = witnesses.values().any(|hook| *hook == job.options.on_failure);
        witnesses.insert(witness(&job.name, &topic), job.options.on_failure.clone());
        if is_reported {
            self.open(job, topic, store_key(job), AlertReason::Outage, &cause);
        } else {
            self.raise(job, topic, AlertReason::Outage, cause);
        }
    }

    /// Opens an incident until the job withdraws the `topic`. That includes a job without `--on-change`, because a
    /// reload may add one.
    pub(super) fn open(&self, job: &Rc<Job>, topic: Topic, key: String, reason: AlertReason, cause: &str) {
        let incident = Incident { key, app: job.app.clone(), reason, cause: cause.to_owned() };
        self.incidents.open(incident, ChangeHook(job.clone()), &witness(&job.name, &topic));
    }

    /// Resolves the outage that an earlier process may have reported for the job.
    pub(super) fn resolve_inherited_outage(&self, job: &Rc<Job>) {
        if job.options.on_change.is_some() {
            let incident = Incident {
                key: store_key(job),
                app: job.app.clone(),
                reason: AlertReason::Outage,
                cause: String::new(),
            };
            self.incidents.resolve_inherited(incident, ChangeHook(job.clone()), &witness(&job.name, &Topic::Outage));
        }
    }

    pub(super) fn withdraw(&self, name: &str, topic: Topic) {
        let withdrawn = witness(name, &topic);
        self.withdraw_where(|witness| witness == withdrawn);
    }

    /// Withdraws the topic for all jobs.
    pub(super) fn withdraw_topic(&self, topic: Topic) {
        let suffix = witness("", &topic);
        self.withdraw_where(|witness| witness.ends_with(&suffix));
    }

    /// Call this when the job has ended on this machine. A shutdown resolves nothing, so our successor takes over.
    pub(super) fn withdraw_job(&self, name: &str) {
        if !*self.is_stopping.borrow() {
            self.withdraw_where(|witness| is_witness_of(name, witness));
        }
    }

    /// Call this with each new version of a line, whose `--on-change` takes over the job's open incidents.
    pub(super) fn update_hook(&self, job: &Rc<Job>) {
        if job.options.on_change.is_some() {
            self.incidents.move_to_hook(&ChangeHook(job.clone()), |witness| is_witness_of(&job.name, witness));
        }
    }

    fn withdraw_where(&self, is_gone: impl Fn(&str) -> bool) {
        self.in_outage.borrow_mut().retain(|witness, _| !is_gone(witness));
        self.incidents.withdraw(is_gone);
    }

    /// Stops retrying failed hooks.
    pub(super) fn stop(&self) {
        self.is_stopping.send_replace(true);
        if self.running_hooks.get() > 0 {
            self.log.event("stopping", "stopping: waiting for the commands of --on-failure and --on-change");
        }
    }

    /// Does all the reporting. Poll this for as long as the daemon runs.
    pub(super) async fn serve(&self) -> ! {
        tokio::select! {
            never = self.do_duties() => never,
            never = self.report_incidents() => never,
        }
    }

    /// Waits until every job's alerts have ended, and each hook has had its first try.
    pub(super) async fn until_finished(&self) {
        let _ = self.unfinished.subscribe().wait_for(|count| *count == 0 && !self.incidents.has_news()).await;
    }

    fn add(&self, duty: Duty) {
        self.unfinished.send_modify(|count| *count += 1);
        self.new_duties.borrow_mut().push(duty);
        self.added.notify_one();
    }

    async fn do_duties(&self) -> ! {
        let mut duties = FuturesUnordered::new();
        loop {
            duties.extend(self.new_duties.take().into_iter().map(|duty| self.do_duty(duty)));
            tokio::select! {
                Some(()) = duties.next() => self.unfinished.send_modify(|count| *count -= 1),
                () = self.added.notified() => {}
            }
        }
    }

    async fn do_duty(&self, duty: Duty) {
        match duty {
            Duty::History { plan, line } => self.report_history(&plan, line).await,
            Duty::Unrecorded { job, event } => self.report_unrecorded(&job, event).await,
        }
    }

    async fn report_incidents(&self) -> ! {
        loop {
            self.incidents.until_due().await;
            self.unfinished.send_modify(|count| *count += 1);
            self.incidents.report_next(async |change, ChangeHook(job)| self.report_change(job, change).await).await;
            self.unfinished.send_modify(|count| *count -= 1);
        }
    }

    /// Runs the job's `--on-change` for an incident that isn't its own, and returns whether that succeeded.
    pub(super) async fn report_change(&self, job: &Job, change: &Alert) -> bool {
        let is_outage = change.job == store_key(job);
        if is_outage && change.event == AlertEvent::Failing {
            let _ = outage_marker(job).create();
        }
        let has_succeeded = self.run_hook(job, &change.job, &HookEvent::from(change)).await;
        if is_outage && change.event == AlertEvent::Recovered && has_succeeded {
            let _ = outage_marker(job).remove();
        }
        has_succeeded
    }

    async fn report_history(&self, plan: &Plan, line: watch::Receiver<Rc<Job>>) {
        let recipient = JobHook { alerts: self, line };
        loop {
            tokio::select! {
                biased;
                // Either the history has a new alert, or a failed hook is due for a retry.
                () = plan.alerts().until_due() => {}
                () = recipient.until_job_ends() => return,
            }
            if plan.alerts().deliver(&recipient).await == Delivery::GivenUp {
                return;
            }
        }
    }

    fn log_alert(&self, job: &Job, alert: &Alert) {
        // A failed attempt has no message, because the machine that ran it has already logged it.
        let Some(message) = &alert.message else { return };
        let event = if alert.event == AlertEvent::Missed { "overdue" } else { alert.event.as_str() };
        self.log.job_event(event, &job.name, &format!("{} {message}", clock::timestamp(clock::wall())));
    }

    /// Returns `false` if another job with the same hook has just reported lost data, so that one restart pages once.
    fn claim_data_loss(&self, job: &Job) -> bool {
        let mut reports = self.data_loss_reports.borrow_mut();
        let hook = &job.options.on_failure;
        let now = clock::now();
        let is_reported = reports.get(hook).is_some_and(|(name, at)| *name != job.name && now - *at < DATA_LOSS_WINDOW);
        if !is_reported {
            reports.insert(hook.clone(), (job.name.clone(), now));
        }
        !is_reported
    }

    /// Retries the hook until it succeeds, `RETRIES` is exhausted or the daemon stops.
    async fn report_unrecorded(&self, job: &Job, event: HookEvent) {
        let mut pauses = RETRIES.into_iter();
        let mut is_stopping = self.is_stopping.subscribe();
        loop {
            let permit = self.report_permits.acquire().await;
            let has_succeeded = self.run_hook(job, &job.name, &event).await;
            drop(permit);
            if has_succeeded {
                return;
            }

            let Some(pause) = pauses.next() else { return };
            tokio::select! {
                biased;
                _ = is_stopping.wait_for(|is_stopping| *is_stopping) => return,
                () = clock::sleep(pause) => {}
            }
        }
    }

    /// Returns whether the hook succeeded.
    async fn run_hook(&self, job: &Job, name: &str, event: &HookEvent) -> bool {
        self.running_hooks.set(self.running_hooks.get() + 1);
        let ended = process::hook(job, name, event, self.store, self.log).await;
        self.running_hooks.set(self.running_hooks.get() - 1);

        let Err(cause) = ended else { return true };
        let option = event.option();
        self.log.job_event("hook-failed", name, &format!("the command of {option} for {name} failed: {cause}"));
        false
    }
}

/// Identifies a job's part in an incident.
fn witness(name: &str, topic: &Topic) -> String {
    match topic {
        Topic::Conflict(Some(other_job)) => format!("{name}\nConflict with {other_job}"),
        _ => format!("{name}\n{topic:?}"),
    }
}

fn is_witness_of(name: &str, witness: &str) -> bool {
    witness.rsplit_once('\n').is_some_and(|(job, _topic)| job == name)
}

pub(super) fn outage_marker(job: &Job) -> OutageMarker {
    OutageMarker::of(&store_key(job), job.options.on_change.as_deref())
}

/// The key of an outage. It names the application, or else the crontab.
fn store_key(job: &Job) -> String {
    let file = Path::new(&job.file).file_name().unwrap_or_default().to_string_lossy();
    format!("tenure:store:{}", job.app.as_deref().unwrap_or(&file))
}

/// Reports one job's alerts with the hook of its latest line.
struct JobHook<'a> {
    alerts: &'a Alerts<'a>,
    line: watch::Receiver<Rc<Job>>,
}

impl JobHook<'_> {
    async fn until_job_ends(&self) {
        let mut line = self.line.clone();
        while line.changed().await.is_ok() {}
    }
}

impl Recipient for JobHook<'_> {
    async fn report(&self, alert: &Alert) -> bool {
        let job = self.line.borrow().clone();
        self.alerts.log_alert(&job, alert);
        if alert.event == AlertEvent::DataLoss && !self.alerts.claim_data_loss(&job) {
            return true;
        }
        self.alerts.run_hook(&job, &job.name, &HookEvent::from(alert)).await
    }

    async fn give_up(&self) {
        self.until_job_ends().await;
        clock::sleep(FINAL_ALERTS_TIMEOUT).await;
    }

    fn permits(&self) -> Option<&Semaphore> {
        Some(&self.alerts.report_permits)
    }
}
