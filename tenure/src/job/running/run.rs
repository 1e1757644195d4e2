//! What a program's work sees of its attempt, and what [`Job::run_once`](crate::job::Job::run_once) returns.

use std::future::pending;
use std::sync::{Arc, Weak};
use std::time::SystemTime;

use tenure_fence::Fence;
use tokio::sync::watch;

use super::attempt::Attempt;
use super::decide::Skip;
use super::ending::Shutdown;
use super::listener::StopOrder;
use crate::base::error::{Error, ErrorKind, Result};
use crate::client::commit::Transaction;
use crate::client::guard::Guard;
use crate::leader::work::WorkError;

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
    pub(super) fn new(
        attempt: &Attempt,
        guard: &Arc<Guard>,
        stop: watch::Receiver<Option<StopOrder>>,
        shutdown: Shutdown,
    ) -> Self {
        // The work only gets a weak reference, so it can't keep the lock held after it ends.
        let weak_guard = Arc::downgrade(guard);
        Self {
            slot: attempt.slot(),
            attempt: attempt.number(),
            fence: guard.fence(),
            guard: weak_guard,
            stop,
            shutdown,
        }
    }

    /// Returns the time this run was scheduled for.
    ///
    /// The time is the same on every machine and for every attempt, so you can use it to identify the run's output. For
    /// a [triggered](crate::job::Job::trigger) run, this is the time it started, unless it's a
    /// [rerun](crate::job::Job::rerun).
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
