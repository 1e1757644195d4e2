//! A job's future. It turns each version of the job's line into an order for the library's schedule loop.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tenure::internals::job::{CatchUp, Order, Place, Plan, follow, merge_job};
use tenure::{Client, ErrorKind};
use tokio::sync::{Mutex, watch};

use super::alerts::{Alerts, Topic};
use super::crontab::{Job, Namesake};
use super::launcher::{Current, JobLauncher, Runs};
use super::log::Log;
use super::outage::{Outage, PROBE_INTERVAL};
use super::zone;
use crate::shared::clock;
use crate::shared::locking::waiting::fail_if_outer_tenure_holds;

/// How long a job pauses after an error that needs an operator. Other jobs keep running.
const ERROR_BACKOFF: Duration = Duration::from_secs(60);

/// A job's latest line, or `None` if the job should stop.
pub(super) type LatestLine = Option<Rc<Job>>;

/// Runs the jobs, and holds their shared state.
pub(super) struct Runner<'a> {
    pub(super) client: Client,
    pub(super) log: &'a Log,
    pub(super) alerts: &'a Alerts<'a>,
    pub(super) runs: Runs<'a>,
    pub(super) outage: Outage<'a>,
    /// Lookouts read the store one at a time, because a burst of reads would open more connections.
    pub(super) lookout_turn: Mutex<()>,
    catch_up: CatchUp,
}

impl<'a> Runner<'a> {
    pub(super) fn new(client: Client, log: &'a Log, alerts: &'a Alerts<'a>, runs: Runs<'a>) -> Self {
        Self {
            client,
            log,
            alerts,
            runs,
            outage: Outage::new(log),
            lookout_turn: Mutex::new(()),
            catch_up: CatchUp::default(),
        }
    }

    /// Runs one job until its line is removed and its last run has ended.
    pub(super) async fn run_job(&self, name: &str, mut latest_line: watch::Receiver<LatestLine>) {
        let place = self.catch_up.join(name);
        // A reload may bring the line back during the last run.
        while latest_line.borrow().is_some() {
            let (orders, receiver) = watch::channel(None);
            let Self { client, log, alerts, runs, outage, .. } = self;
            let launcher = JobLauncher {
                client,
                log,
                alerts,
                runs,
                outage,
                orders: RefCell::new(Some(orders)),
                current: RefCell::new(None),
            };
            // A daemon's schedule never fails.
            let ((), _) = tokio::join!(biased; self.give_orders(&mut latest_line, &launcher, &place), follow(receiver, &launcher));
            self.alerts.withdraw_job(name);
        }
    }

    /// Passes each version of the line on, until it's removed.
    async fn give_orders(
        &self,
        latest_line: &mut watch::Receiver<LatestLine>,
        launcher: &JobLauncher<'_>,
        place: &Arc<Place>,
    ) {
        // The last error logged, so that we don't repeat it every minute.
        let mut reported_error = None;
        while let Some(job) = { latest_line.borrow_and_update().clone() } {
            // The line may never get as far as an order.
            self.alerts.update_hook(&job);
            let timing = Timing::of(&job);
            let prepared = tokio::select! {
                biased;
                _ = latest_line.wait_for(|line| timing.job_if_unchanged(line).is_none()) => continue,
                prepared = self.prepare(&job) => prepared,
            };
            let (plan, zone) = match prepared {
                Ok(prepared) => prepared,
                Err(error) => {
                    if reported_error.replace(error.to_string()) != reported_error {
                        let latest = latest_line.borrow().clone().unwrap_or(job);
                        self.alerts.raise_error(&latest, Topic::Setup, &error);
                    }
                    // An edit may correct the error, so it ends the pause.
                    clock::timeout(ERROR_BACKOFF, latest_line.changed()).await;
                    continue;
                }
            };
            reported_error = None;
            self.alerts.withdraw(&job.name, Topic::Setup);

            // Other edits take effect at once, so that a fixed hook works even while a run hangs.
            let line = self.alerts.follow_history(plan.clone(), job);
            launcher.current.replace(Some(Current { plan: plan.clone(), zone, line }));
            while let Some(job) = { timing.job_if_unchanged(&latest_line.borrow_and_update()) } {
                let order = Order::new(plan.clone()).with_source(&job.file, job.line as u32, &job.label, job.line_hash);
                launcher.obey(job, order.with_place(place.clone()));
                let _ = latest_line.changed().await;
            }
            launcher.suspend();
        }
        launcher.orders.take();
    }

    /// Returns the job's plan and time zone. This waits out an outage.
    ///
    /// Fails if `tenure cron` is itself running under the job's lock, as in `tenure run NAME -- tenure cron`, because
    /// the job could never acquire it.
    async fn prepare(&self, job: &Rc<Job>) -> tenure::Result<(Arc<Plan>, String)> {
        if let Some(namesake) = &job.namesake {
            self.succeed(job, namesake).await;
        }
        let (zone, schedule) = zone::choose(job, &self.client, &self.outage, self.alerts, self.log).await;
        if let Err(failure) = fail_if_outer_tenure_holds(&self.client, &job.name).await {
            return Err(tenure::Error::new(ErrorKind::Invalid, failure.message));
        }
        Ok((Arc::new(job.plan(&self.client, schedule)?), zone))
    }

    /// Waits for this machine's last run under its other host name, which holds a different lock.
    async fn succeed(&self, job: &Job, namesake: &Namesake) {
        self.runs.until_ended(namesake.name()).await;
        let Namesake::Former(former) = namesake else { return };
        while let Err(error) = merge_job(&self.client, former, &job.name).await {
            if !error.is_transient() {
                let message = format!("{} cannot take over from {former}: {error}", job.name);
                return self.log.job_event("error", &job.name, &message);
            }
            clock::sleep(PROBE_INTERVAL).await;
        }
    }

    /// Warns about each removed job that was paused.
    ///
    /// A default name depends on the line, so an edit replaces the job with a new one that isn't paused.
    pub(super) async fn warn_of_pauses(&self, removed: Vec<Rc<Job>>) {
        for job in removed {
            let name = &job.name;
            let raise_no_alert = |_error: &str| ();
            let stored = self.outage.read_job_afterwards(&self.client, name, raise_no_alert).await;
            if stored.is_some_and(|stored| stored.paused.is_some()) {
                let message = format!(
                    "{name} is paused, but if you have edited its line, that line is a new job and runs. To keep the pause, \
                     write `# tenure: {name}` above the line and reload, or pause the new job"
                );
                self.log.job_event("pause-left-behind", name, &message);
            }
        }
    }
}

/// The parts of a line that its plan depends on. If a reload changes any of them, the job needs a new plan.
#[derive(PartialEq)]
struct Timing {
    schedule: String,
    is_machine_zone: bool,
    attempts: u32,
    attempt_delay: Option<Duration>,
    late: Option<Duration>,
    after: Vec<String>,
    spread: Option<Duration>,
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
            after: job.predecessors(),
            spread: job.options.spread,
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
