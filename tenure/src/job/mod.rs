//! Jobs: every machine has the schedule, and one of them runs each *slot*, which is a scheduled time.
//!
//! Begin at [`Client::job`] and [`Client::jobs`]. The lock of the job's name keeps runs from overlapping, and a
//! [note](crate::store::Note) beside it says which slot has begun. It is a layer above the client.

#[cfg(feature = "calendar")]
mod calendar;
mod clock;
mod info;
mod schedule;
mod scheduler;
mod slot;
mod state;

use std::future::pending;
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime};

use futures_util::FutureExt;
use futures_util::future::FusedFuture;
use tenure_fence::Fence;

pub use self::info::{JobInfo, RunInfo, RunResult};
use self::schedule::Schedule;
use self::scheduler::{Scheduler, warn};
pub use self::slot::Skip;
use self::slot::{Plan, Slot};
#[cfg(doc)]
use crate::base::error::ErrorKind;
use crate::base::error::{Result, invalid};
use crate::base::key::Key;
use crate::client::client::Client;
use crate::client::guard::Guard;
use crate::client::info::time;
use crate::client::lock::Lock;
pub use crate::leader::work::WorkError;
use crate::leader::work::exclusive;

/// For the command, which holds the lock and runs the work itself. Any version may change it.
#[cfg(feature = "internals")]
pub mod internals {
    pub use super::schedule::Schedule;
    pub use super::slot::{Attempt, Plan, Slot};
}

impl Client {
    /// The job of that name. Give it a schedule, and run it on every machine.
    ///
    /// ```no_run
    /// # async fn example(client: tenure::Client) -> tenure::Result<()> {
    /// let job = client.job("cleanup").every(std::time::Duration::from_secs(900));
    /// job.run(|run| async move {
    ///     println!("cleaning up for {:?} with fence {}", run.slot(), run.fence());
    ///     Ok(())
    /// }).await
    /// # }
    /// ```
    pub fn job(&self, name: impl Into<Arc<str>>) -> Job {
        Job {
            client: self.clone(),
            name: name.into(),
            when: None,
            zone: None,
            attempts: 1,
            late: None,
            ttl: self.options.ttl,
            max_hold: self.options.max_hold,
            timeout: None,
        }
    }

    /// All jobs that a machine has run or scheduled, sorted by name.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Unsupported`] if the store has no notes. Another kind if it does not answer.
    ///
    /// # Cancel safety
    ///
    /// It only reads.
    pub async fn jobs(&self) -> Result<Vec<JobInfo>> {
        JobInfo::list(self).await
    }
}

/// A job and its options.
///
/// Of the client's options it uses `ttl`, `max_hold`, `queue_ttl`, `op_timeout` and `purpose`. It ignores the others, and the
/// owner: with an owner or a fallback, runs could overlap.
#[derive(Clone, Debug)]
#[must_use = "nothing runs before `run` or `run_once`"]
pub struct Job {
    client: Client,
    name: Arc<str>,
    when: Option<When>,
    zone: Option<String>,
    attempts: u32,
    late: Option<Duration>,
    ttl: Duration,
    max_hold: Option<Duration>,
    timeout: Option<Duration>,
}

#[derive(Clone, Debug)]
enum When {
    Every(Duration),
    #[cfg(feature = "calendar")]
    Cron(String),
}

impl Job {
    /// One slot in each period of 10 ms to 366 days, counted from 1970 in UTC. Whole days need a [`time_zone`](Self::time_zone),
    /// and begin at its midnight.
    pub fn every(mut self, period: Duration) -> Self {
        self.when = Some(When::Every(period));
        self
    }

    /// The slots of a cron expression with five fields, such as `30 1 * * *`. It needs a [`time_zone`](Self::time_zone).
    ///
    /// When daylight saving time skips a fixed time, its slot is right after the gap. When it repeats one, only the first is a
    /// slot. An expression with `*` or a step in its minute or hour has slots in both hours.
    #[cfg(feature = "calendar")]
    pub fn cron(mut self, expression: impl Into<String>) -> Self {
        self.when = Some(When::Cron(expression.into()));
        self
    }

    /// The time zone of days and cron expressions, such as `Europe/Berlin`. All but `UTC` need the feature `calendar`.
    pub fn time_zone(mut self, name: impl Into<String>) -> Self {
        self.zone = Some(name.into());
        self
    }

    /// How often a slot may be started, on all machines together: 1 by default, which is at most once, and up to 1,000.
    ///
    /// With more, the slot is started again after a failure or a crash. The crash may have come after the work was done, so the
    /// work must be safe to repeat.
    pub fn attempts(mut self, attempts: u32) -> Self {
        self.attempts = attempts;
        self
    }

    /// Starts no attempt later than this after its slot. By default the latest slot is run, however old it is.
    pub fn late(mut self, limit: Duration) -> Self {
        self.late = Some(limit);
        self
    }

    /// How long others wait after a crash during a run: the client's [`ttl`](crate::ClientBuilder::ttl) by default.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = ttl;
        self
    }

    /// Stops a run after this time, which then has failed: the client's [`max_hold`](crate::ClientBuilder::max_hold) by default.
    pub fn max_hold(mut self, limit: Duration) -> Self {
        self.max_hold = Some(limit);
        self
    }

    /// How long [`run_once`](Self::run_once) waits for the store and for the lock: one period by default.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout);
        self
    }

    /// Keeps the schedule for ever, also through outages, and runs `work` for each slot that this machine gets. The work is dropped
    /// if the lock is lost. Failures are recorded, and logged by `tracing`.
    ///
    /// A new job, or one whose schedule has changed, begins with the next slot. Otherwise the latest slot is caught up if it was
    /// missed.
    ///
    /// # Errors
    ///
    /// Those that waiting cannot help with, such as [`ErrorKind::Invalid`], [`ErrorKind::Unsupported`] and [`ErrorKind::Closed`].
    /// [`ErrorKind::Denied`] at once if the store has never accepted this client, and otherwise after a minute: a new password may
    /// be on its way.
    ///
    /// # Panics
    ///
    /// If the work panics. That is recorded as a failure first.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future drops the work, whose attempt is then [interrupted](RunResult::Interrupted).
    pub async fn run<F>(&self, work: impl FnMut(Run) -> F) -> Result<()>
    where
        F: Future<Output = Result<(), WorkError>>,
    {
        self.run_until(pending::<()>(), work).await
    }

    /// The same until `shutdown` completes. A run that has begun is finished first. If the store is down then, it gets 5 s to take
    /// the result.
    ///
    /// # Errors
    ///
    /// As [`run`](Self::run).
    ///
    /// # Cancel safety
    ///
    /// As [`run`](Self::run).
    pub async fn run_until<F>(&self, shutdown: impl Future, mut work: impl FnMut(Run) -> F) -> Result<()>
    where
        F: Future<Output = Result<(), WorkError>>,
    {
        let (plan, lock) = self.build()?;
        let (mut scheduler, mut shutdown) = (Scheduler::new(&plan, lock), pin!(shutdown.map(drop).fuse()));
        let closing = &self.client.client.closing;
        let _schedule = closing.wait_for(self.client.options.op_timeout);
        while !shutdown.is_terminated() {
            let (slot, guard) = tokio::select! {
                biased;
                () = &mut shutdown => break,
                due = scheduler.next() => due?,
            };
            let _run = closing.wait_for(self.ttl);
            let give_up = shutdown.as_mut().then(|()| plan.env().sleep(LAST_RECORD));
            match attempt(&slot, guard, &mut work, give_up).await {
                Ok(Outcome::Succeeded | Outcome::Skipped(_)) => scheduler.finished(&slot),
                Err(error) if !scheduler.may_pass(&error) => return Err(error),
                Ok(Outcome::Failed(_)) | Err(_) => scheduler.failed(&slot),
            }
        }
        Ok(())
    }

    /// Tries the current slot once, for programs with a scheduler of their own. This machine's clock chooses the slot, so call it
    /// at the scheduled time or later, never before.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Lost`] if the lock was lost, so that the work was dropped. [`ErrorKind::Timeout`] if the lock was busy until the
    /// [`timeout`](Self::timeout). [`ErrorKind::Mismatch`] if this machine's clock and the store's are more than 5 minutes apart.
    /// Another kind for an invalid option, and if the store fails.
    ///
    /// # Cancel safety
    ///
    /// As [`run`](Self::run).
    pub async fn run_once<F>(&self, work: impl FnOnce(Run) -> F) -> Result<Outcome>
    where
        F: Future<Output = Result<(), WorkError>>,
    {
        let (plan, lock) = self.build()?;
        let (env, now) = (plan.env(), time(plan.env().wall()));
        let patience = self.timeout.unwrap_or(plan.schedule.period_at(now)?);
        let slot = plan.slot(now, now, patience).await?;
        let give_up = env.now() + patience;
        if let Some(skip) = slot.check(patience, warn).await? {
            return Ok(Outcome::Skipped(skip));
        }
        // A free lock is taken even if no time is left.
        let guard = match lock.try_lock().await {
            Ok(Some(guard)) => guard,
            _ => lock.lock().timeout(give_up - env.now()).await?,
        };
        let _run = self.client.client.closing.wait_for(self.ttl);
        attempt(&slot, guard, work, pending()).await
    }

    /// The job's state; `None` if the store does not know the job. It needs no schedule.
    ///
    /// # Errors
    ///
    /// As [`Client::jobs`].
    ///
    /// # Cancel safety
    ///
    /// It only reads.
    pub async fn info(&self) -> Result<Option<JobInfo>> {
        Ok(JobInfo::read_all(&self.client, vec![Key::new(self.name.clone())?]).await?.pop())
    }

    /// Deletes the job's state, so that a job that was retired is no longer overdue. The current slot can then run again.
    ///
    /// # Errors
    ///
    /// As [`Client::jobs`]. A quorum needs all of its nodes, and deletes nothing while one is down.
    ///
    /// # Cancel safety
    ///
    /// The state may have been deleted.
    pub async fn forget(&self) -> Result<()> {
        let (client, key) = (&self.client, Key::new(self.name.clone())?);
        client.client.store.measured(state::notes(client)?.remove(&key), client.options.op_timeout).await
    }

    fn build(&self) -> Result<(Plan, Lock)> {
        let Self { client, name, zone, .. } = self;
        let lock = exclusive(client, name, self.ttl, self.max_hold).build()?;
        let schedule = match &self.when {
            Some(When::Every(period)) => Schedule::every(*period, zone.as_deref())?,
            #[cfg(feature = "calendar")]
            Some(When::Cron(expression)) => Schedule::cron(expression, zone.as_deref())?,
            None => return Err(invalid(format!("the job {name:?} has no schedule: call `every` or `cron`"))),
        };
        Ok((Plan::new(client, name, schedule, self.attempts, self.late)?, lock))
    }
}

/// How long a shutdown waits for the store to take the result of the last run.
const LAST_RECORD: Duration = Duration::from_secs(5);

/// Makes the slot's next attempt, records its end unless `give_up` completes first, and releases the lock.
async fn attempt<F>(
    slot: &Slot<'_>,
    guard: Guard,
    work: impl FnOnce(Run) -> F,
    give_up: impl Future<Output = ()>,
) -> Result<Outcome>
where
    F: Future<Output = Result<(), WorkError>>,
{
    let attempt = match slot.begin(&guard).await? {
        Ok(attempt) => attempt,
        Err(skip) => {
            let _ = guard.release().await;
            return Ok(Outcome::Skipped(skip));
        }
    };
    let guard = Arc::new(guard);
    let run = Run { slot: slot.time(), attempt: attempt.number(), fence: guard.fence(), guard: Arc::downgrade(&guard) };
    let end = AssertUnwindSafe(guard.protect(async { work(run).await })).catch_unwind().await;
    let error = match &end {
        Ok(Ok(result)) => result.as_ref().err().map(ToString::to_string),
        Ok(Err(lost)) => Some(lost.to_string()),
        Err(_) => Some("the work panicked".to_owned()),
    };
    if let Some(error) = &error {
        tracing::warn!(lock = guard.name(), attempt = attempt.number(), %error, "the job failed");
    }
    let recorded = tokio::select! {
        biased;
        recorded = attempt.end(error, None) => recorded.map_err(|error| error.to_string()),
        () = give_up => Err("the store did not answer before the shutdown".to_owned()),
    };
    if let Err(error) = recorded {
        tracing::warn!(lock = guard.name(), %error, "the job's result was not recorded, so it counts as interrupted");
    }
    // If another thread is just looking at the guard, or the store fails, the release goes on in the background.
    if let Some(guard) = Arc::into_inner(guard) {
        let _ = guard.release().await;
    }
    Ok(end.unwrap_or_else(|panic| resume_unwind(panic))?.map_or_else(Outcome::Failed, |()| Outcome::Succeeded))
}

/// One attempt at a slot, as the work gets it. It is cheap to clone.
#[derive(Clone, Debug)]
pub struct Run {
    slot: SystemTime,
    attempt: u32,
    fence: Fence,
    guard: Weak<Guard>,
}

impl Run {
    /// The scheduled time. It is the same on all machines and for all attempts, so it can name the result.
    pub fn slot(&self) -> SystemTime {
        self.slot
    }

    /// The number of this attempt, from 1.
    pub fn attempt(&self) -> u32 {
        self.attempt
    }

    /// The fence of the job's lock. Send it with every access to what the job changes.
    pub fn fence(&self) -> Fence {
        self.fence
    }

    /// Whether the job's lock is certainly still held. Work on other threads or tasks is not dropped, so it has to check this
    /// before each step. Does not ask the store.
    pub fn is_held(&self) -> bool {
        self.guard.upgrade().is_some_and(|guard| guard.is_held())
    }
}

/// What [`Job::run_once`] did.
#[derive(Debug)]
#[non_exhaustive]
#[must_use = "the work may have failed"]
pub enum Outcome {
    /// The work ran here, and succeeded.
    Succeeded,
    /// The work ran here, and returned this error.
    Failed(WorkError),
    /// The work did not run here.
    Skipped(Skip),
}
