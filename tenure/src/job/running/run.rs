//! Runs a program's work as one attempt at a slot.

use std::any::Any;
use std::future::pending;
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime};

use futures_util::FutureExt;
use tenure_fence::Fence;
use tokio::sync::watch;
use tokio::task::yield_now;

use super::attempt::{AfterFailure, Attempt, AttemptEnd, EndedBy, Recorded};
use super::ending::{Listening, Shutdown};
use super::listener::StopOrder;
use super::next::Skip;
use super::slot::{NotBegun, Slot};
use crate::base::duration::text;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::loss::Loss;
use crate::base::one_line::OneLine;
use crate::client::commit::Transaction;
use crate::client::guard::Guard;
use crate::job::stored::state::cause_of_break;
use crate::leader::panics::panicked;
use crate::leader::work::{WorkError, with_causes};

/// Users filter their logs by this name, so it doesn't follow the module path.
const LOG_TARGET: &str = "tenure::job::run";

/// How long an attempt may take to delete the output that earlier attempts have stored.
const DELETE_LOGS_LIMIT: Duration = Duration::from_secs(2);
/// How long a shutdown waits for the store to record the result of the last run.
const RECORD_AFTER_SHUTDOWN: Duration = Duration::from_secs(5);
/// A failure is logged once it's recorded. If that takes longer than this, its cause is also logged in advance.
const SLOW_RECORDING: Duration = Duration::from_secs(2);

/// The result of [`make_attempt`].
pub(in crate::job) enum Turn {
    Over(Outcome),
    /// No attempt may start for this long.
    Delayed(Duration),
}

/// Makes the slot's next attempt, records its end, and releases the lock.
///
/// The guard enforces `max_hold`. It's only needed here to explain a lost lock.
pub(super) async fn make_attempt<F>(
    slot: &Slot<'_>,
    guard: Guard,
    max_hold: Option<Duration>,
    work: impl FnOnce(Run) -> F,
    shutdown: &Shutdown,
) -> Result<Turn>
where
    F: Future<Output = Result<(), WorkError>>,
{
    let mut attempt = match slot.begin(&guard).await? {
        Ok(attempt) => attempt,
        Err(why) => {
            let _ = guard.release().await;
            return Ok(match why {
                NotBegun::Skipped(skipped) => Turn::Over(Outcome::Skipped(skipped.skip)),
                NotBegun::Delayed(remaining) => Turn::Delayed(remaining),
            });
        }
    };
    if let Some(earlier) = attempt.interrupted() {
        tracing::warn!(
            target: LOG_TARGET, lock = guard.name(), attempt = earlier.attempt, host = earlier.host,
            "the job was interrupted"
        );
    }

    // The work only gets a weak reference, so it can't keep the lock held after it ends.
    let guard = Arc::new(guard);
    let env = slot.plan.env();
    let listener = attempt.stop_listener();
    let listener = if slot.plan.follows_schedule() { listener.with_shared_poll() } else { listener };
    let mut listening = Listening::start(&slot.plan.client, listener);
    let run = Run {
        slot: attempt.slot(),
        attempt: attempt.number(),
        fence: guard.fence(),
        guard: Arc::downgrade(&guard),
        stop: listening.order.clone(),
        shutdown: shutdown.clone(),
    };
    // tokio doesn't let other workers steal the task that we woke last, such as the one that reports a slow attempt. It
    // has to run before the work can block this worker.
    yield_now().await;
    let work_until_stopped = async {
        let result = tokio::select! {
            biased;
            result = work(run) => Some(result),
            () = listening.until_grace_is_over() => None,
        };
        WorkEnd::of(result, listening.order.borrow().as_ref())
    };
    // The outer result comes from `catch_unwind`, and the inner one from `protect`.
    let end = match AssertUnwindSafe(guard.protect(work_until_stopped)).catch_unwind().await {
        Ok(Ok(end)) => end,
        Ok(Err(loss)) => WorkEnd::LockLost(loss),
        Err(panic) => WorkEnd::Panicked(panic),
    };
    listening.finish().await;

    let error = end.cause(&guard, max_hold, shutdown);
    let attempt_end = AttemptEnd { error: error.as_deref(), by: end.ended_by(), ..AttemptEnd::default() };
    let report_slow_store = async {
        env.sleep(SLOW_RECORDING).await;
        // The process may be killed before the store is back, and the error would then be lost.
        if let Some(error) = &error {
            tracing::warn!(
                target: LOG_TARGET, lock = guard.name(), error = %OneLine(error),
                "still trying to record the job's failure, because the store is slow or down"
            );
        }
        pending().await
    };
    let give_up_recording = async {
        shutdown.until_requested().await;
        env.sleep(RECORD_AFTER_SHUTDOWN).await;
    };
    let recorded = tokio::select! {
        biased;
        recorded = attempt.record_end(attempt_end) => recorded.map_err(|error| error.to_string()),
        () = give_up_recording => Err("the store did not answer before the shutdown".to_owned()),
        never = report_slow_store => never,
    };
    if let Some(error) = &error {
        tracing::warn!(
            target: LOG_TARGET, lock = guard.name(), attempt = attempt.number(), error = %OneLine(error),
            "the job failed, and {}", what_follows(&attempt)
        );
    }
    match recorded {
        Ok(Recorded::Fully | Recorded::WithoutHistory(_)) => {
            // The CLI may have run this job before. If this fails, the next attempt tries again.
            if let Some(writer) = attempt.log_writer() {
                let delete_logs = Box::pin(writer.finish(None, error.is_none()));
                env.timeout(DELETE_LOGS_LIMIT, delete_logs).await;
            }
        }
        Ok(Recorded::JobIsGone) => {}
        Err(error) => tracing::warn!(
            target: LOG_TARGET, lock = guard.name(), error = %OneLine(error),
            "the job's result was not recorded, so it counts as interrupted"
        ),
    }

    // `into_inner` fails if another thread is using the guard through a `Run` right now. Dropping the guard then
    // releases the lock in the background. The release also continues in the background if the store fails.
    if let Some(guard) = Arc::into_inner(guard) {
        let _ = guard.release().await;
    }

    match end {
        WorkEnd::Succeeded => Ok(Turn::Over(Outcome::Succeeded)),
        WorkEnd::Failed(error) => Ok(Turn::Over(Outcome::Failed(error))),
        WorkEnd::Stopped(cause) | WorkEnd::Cancelled(cause) => Ok(Turn::Over(Outcome::Failed(WorkError::from(cause)))),
        WorkEnd::LockLost(error) => Err(error),
        WorkEnd::Panicked(panic) => resume_unwind(panic),
    }
}

fn what_follows(failed: &Attempt<'_>) -> String {
    match failed.after_failure() {
        AfterFailure::NextAttempt(Duration::ZERO) => "its next attempt can start immediately".to_owned(),
        AfterFailure::NextAttempt(delay) => {
            let whole_milliseconds = Duration::from_millis(delay.as_millis() as u64);
            format!("its next attempt can start in {} at the earliest", text(whole_milliseconds))
        }
        AfterFailure::NoAttemptsLeft => "has no attempts left".to_owned(),
        AfterFailure::NoTimeLeft if failed.delay_outlasts_slot() => {
            "its `attempt_delay` leaves no time for another attempt".to_owned()
        }
        AfterFailure::NoTimeLeft => "its slot has no time for another attempt".to_owned(),
    }
}

enum WorkEnd {
    Succeeded,
    Failed(WorkError),
    /// The work returned after an operator's stop. This is the cause to record.
    Stopped(String),
    /// The work was dropped at the end of a stop's grace period. This is the cause to record.
    Cancelled(String),
    /// The work was dropped, because the lock was lost.
    LockLost(Error),
    Panicked(Box<dyn Any + Send>),
}

impl WorkEnd {
    /// `result` is `None` if the work was cancelled at the end of a stop's grace period.
    fn of(result: Option<Result<(), WorkError>>, stop: Option<&StopOrder>) -> Self {
        // Work that returns early looks the same as work that is done, so a stopped attempt never counts as a success.
        match (result, stop) {
            (Some(Ok(())), None) => Self::Succeeded,
            (Some(Err(error)), None) => Self::Failed(error),
            (Some(Ok(())), Some(stop)) => Self::Stopped(stop.cause("the work returned")),
            (Some(Err(error)), Some(stop)) => Self::Stopped(stop.cause(&with_causes(error.as_ref()))),
            (None, stop) => {
                Self::Cancelled(stop.expect("only a stop cancels the work").cause("the work was cancelled"))
            }
        }
    }

    fn ended_by(&self) -> EndedBy {
        match self {
            Self::Stopped(_) => EndedBy::Stop,
            Self::Cancelled(_) => EndedBy::Cancellation,
            Self::LockLost(_) => EndedBy::LostLock,
            Self::Succeeded | Self::Failed(_) | Self::Panicked(_) => EndedBy::Other,
        }
    }

    /// Describes why the attempt failed, or returns `None` if it succeeded.
    fn cause(&self, guard: &Guard, max_hold: Option<Duration>, shutdown: &Shutdown) -> Option<String> {
        match self {
            Self::Succeeded => None,
            Self::Failed(error) if shutdown.has_begun() => {
                Some(format!("{}; its process was shutting down", with_causes(error.as_ref())))
            }
            Self::Failed(error) => Some(with_causes(error.as_ref())),
            Self::Stopped(cause) | Self::Cancelled(cause) => Some(cause.clone()),
            Self::LockLost(error) => Some(cause_of_loss(error, guard, max_hold)),
            Self::Panicked(panic) => Some(panicked("the work", panic.as_ref())),
        }
    }
}

/// Describes why the lock was lost: it was broken, the run exceeded `max_hold`, or whatever the error says.
fn cause_of_loss(error: &Error, guard: &Guard, max_hold: Option<Duration>) -> String {
    let broken_by = guard.broken_by();
    // The lock is already lost, so this future is ready immediately.
    let loss = guard.lost().now_or_never();
    if let Some(by) = broken_by {
        return cause_of_break(&by);
    }
    if let Some(Loss::MaxHold) = loss
        && let Some(limit) = max_hold
    {
        return format!("ended by max_hold after {}", text(limit));
    }
    error.to_string()
}

/// A handle to the current attempt, which is passed to the job's closure.
///
/// It's cheap to clone.
#[derive(Clone, Debug)]
pub struct Run {
    slot: SystemTime,
    attempt: u32,
    fence: Fence,
    guard: Weak<Guard>,
    stop: watch::Receiver<Option<StopOrder>>,
    shutdown: Shutdown,
}

impl Run {
    /// Returns the time this run was scheduled for.
    ///
    /// The time is the same on every machine and for every attempt, so you can use it to identify the run's output. For
    /// a [triggered](crate::job::Job::trigger) run, this is the time it started.
    pub fn slot(&self) -> SystemTime {
        self.slot
    }

    /// Returns the scheduled time as a UTC timestamp, such as `2026-03-29T00:30:00Z`.
    ///
    /// Combined with the job's name, this can serve as an idempotency key. It includes fractional seconds only if the
    /// slot doesn't fall on a whole second. The CLI passes the same string in `TENURE_SLOT`.
    pub fn slot_id(&self) -> String {
        jiff::Timestamp::try_from(self.slot).unwrap_or(jiff::Timestamp::MAX).to_string()
    }

    /// Returns the attempt number, starting at 1.
    pub fn attempt(&self) -> u32 {
        self.attempt
    }

    /// Returns the fencing token of the job's lock.
    ///
    /// Send it with every access to the resources that the job modifies.
    pub fn fence(&self) -> Fence {
        self.fence
    }

    /// Returns `true` if the job's lock is known to still be held.
    ///
    /// Losing the lock doesn't cancel work on other threads or tasks, so such work has to call this before each step.
    /// This method doesn't contact the store.
    pub fn is_held(&self) -> bool {
        self.guard.upgrade().is_some_and(|guard| guard.is_held())
    }

    /// Verifies the run's lock inside your Postgres transaction, like [`Guard::verify`].
    ///
    /// Once this succeeds, the next attempt can't start until the transaction ends, so **a transaction that stays open blocks
    /// the job** on every machine.
    ///
    /// If the work is cancelled during its `COMMIT`, the attempt counts as failed even though the transaction may have
    /// been written. Make the work idempotent, for example with [`slot_id`](Self::slot_id).
    ///
    /// # Errors
    ///
    /// See [`Guard::verify`]. Also returns [`ErrorKind::Lost`] once the run has ended.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the transaction may or may not have been verified.
    #[cfg(feature = "postgres")]
    pub async fn verify(&self, transaction: &mut impl crate::store::PostgresTransaction) -> Result<()> {
        // The guard must be dropped before the `.await`, or a hung statement would keep the lock renewed.
        let verification = self.guard()?.start_verification(transaction)?;
        verification.await
    }

    /// Begins a Redis transaction that only commits while the run holds its lock, like [`Guard::begin_transaction`].
    ///
    /// If the work is cancelled during the commit, the attempt counts as failed even though it may have been written.
    ///
    /// # Errors
    ///
    /// See [`Guard::begin_transaction`]. Also returns [`ErrorKind::Lost`] once the run has
    /// ended.
    pub fn begin_transaction(&self) -> Result<Transaction> {
        self.guard()?.begin_transaction()
    }

    fn guard(&self) -> Result<Arc<Guard>> {
        let ended = || Error::new(ErrorKind::Lost, "the run has ended, and no longer holds its lock");
        self.guard.upgrade().ok_or_else(ended)
    }

    /// Returns `true` if an operator has asked to [stop](crate::job::Job::stop_run) this attempt.
    ///
    /// Poll this from code that can't await, such as in `spawn_blocking` or `block_in_place`. It works even while the
    /// job's own task is blocked, although a store that runs on your runtime, such as one built from your own
    /// connection, needs that runtime to keep running. This method doesn't contact the store.
    pub fn is_stopping(&self) -> bool {
        self.stop.borrow().is_some()
    }

    /// Waits until an operator asks to [stop](crate::job::Job::stop_run) this attempt.
    ///
    /// Clean up and return when this completes. The lock is still held, but the work is cancelled at the end of the
    /// grace period. Whatever it returns, the attempt is recorded as stopped. If the attempt ends in any other way, this
    /// future never completes. To notice that your own process is exiting, use [`shutting_down`](Self::shutting_down).
    ///
    /// ```no_run
    /// # async fn import_batch(batch: u32) -> Result<(), tenure::WorkError> { Ok(()) }
    /// # fn example(job: tenure::job::Job) -> tenure::Result<()> {
    /// job.start(async move |run| {
    ///     for batch in 0..1000 {
    ///         tokio::select! {
    ///             () = run.stopping() => break,
    ///             imported = import_batch(batch) => imported?,
    ///         }
    ///     }
    ///     Ok::<_, tenure::WorkError>(())
    /// })?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn stopping(&self) {
        let has_ended = self.stop.clone().wait_for(Option::is_some).await.is_err();
        if has_ended {
            pending::<()>().await;
        }
    }

    /// Returns `true` if this process is [shutting down](Self::shutting_down) the job.
    ///
    /// Poll this from code that can't await. It works even while the job's own task is blocked, except with
    /// [`Job::run_until`](crate::job::Job::run_until), whose `shutdown` future is polled by that task.
    pub fn is_shutting_down(&self) -> bool {
        self.shutdown.has_begun()
    }

    /// Waits until this process shuts down the job, through [`Started::stop`](crate::job::Started::stop),
    /// [`Client::close`](crate::Client::close) or the `shutdown` future of [`Job::run_until`](crate::job::Job::run_until).
    ///
    /// This lets a long run return before the platform kills the process. Unlike an operator's [stop](Self::stopping), a
    /// shutdown never cancels the work, and what the work returns counts as usual. **Return an error if you leave work
    /// undone**, because `Ok` marks the slot as succeeded. The history then names the shutdown next to your error, and
    /// another machine takes over if the slot has [attempts](crate::job::Job::attempts) left.
    ///
    /// ```no_run
    /// # async fn import() -> Result<(), tenure::WorkError> { Ok(()) }
    /// # fn example(job: tenure::job::Job) -> tenure::Result<()> {
    /// job.attempts(3).start(async move |run| {
    ///     tokio::select! {
    ///         imported = import() => imported,
    ///         () = run.shutting_down() => Err("the import is incomplete".into()),
    ///     }
    /// })?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn shutting_down(&self) {
        self.shutdown.until_begun().await;
    }
}

/// The outcome of [`Job::run_once`](crate::job::Job::run_once).
#[derive(Debug)]
#[non_exhaustive]
#[must_use = "the work may have failed"]
pub enum Outcome {
    /// This call ran the work, and it succeeded.
    Succeeded,
    /// This call ran the work, and it returned this error or was [stopped](crate::job::Job::stop_run).
    Failed(WorkError),
    /// This call didn't run the work.
    Skipped(Skip),
}
