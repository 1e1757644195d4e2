//! Runs a program's closure as the [work](Work) of an attempt.
//!
//! Only [`serve`] is compiled for each closure. The rest of the job is a separate future in the same task, which sends it
//! a [`Call`] for each attempt.

use std::any::Any;
use std::future::pending;
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender};
use tokio::sync::oneshot;
use tokio::task::yield_now;

use super::attempt::{AfterFailure, Attempt, AttemptEnd, Recorded};
use super::end::EndedBy;
use super::ending::{Listening, Shutdown};
use super::listener::StopOrder;
use super::run::{Outcome, Run};
use super::sequence::{SLOW_RECORDING, Work, Worked};
use crate::base::duration::text;
use crate::base::env::Env;
use crate::base::error::{Error, Result};
use crate::base::loss::Loss;
use crate::base::one_line::OneLine;
use crate::client::guard::Guard;
use crate::job::stored::run_record::cause_of_break;
use crate::leader::panics::panicked;
use crate::leader::work::{WorkError, with_causes};

/// Users filter their logs by this name, so it doesn't follow the module path.
const LOG_TARGET: &str = "tenure::job::run";
/// How long a shutdown waits for the store to record the result of the last run.
const RECORD_AFTER_SHUTDOWN: Duration = Duration::from_secs(5);

/// A request to run the closure once.
pub(super) struct Call {
    run: Run,
    guard: Arc<Guard>,
    listening: Listening,
    reply: oneshot::Sender<(WorkEnd, Listening)>,
}

/// Runs the closure for each call, until it returns, the lock is lost or the grace period of a stop is over.
pub(super) async fn serve<F>(mut calls: UnboundedReceiver<Call>, mut closure: impl FnMut(Run) -> F) -> !
where
    F: Future<Output = Result<(), WorkError>>,
{
    while let Some(Call { run, guard, mut listening, reply }) = calls.recv().await {
        let work_until_stopped = async {
            let result = tokio::select! {
                biased;
                result = closure(run) => Some(result),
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
        let _ = reply.send((end, listening));
    }
    pending().await
}

/// One attempt of a program.
pub(super) struct ClosureWork<'a> {
    pub(super) calls: &'a UnboundedSender<Call>,
    pub(super) guard: &'a Arc<Guard>,
    pub(super) env: &'a Env,
    pub(super) shutdown: &'a Shutdown,
    /// The guard enforces this. It's only needed here to explain a lost lock.
    pub(super) max_hold: Option<Duration>,
    /// Set once the closure has run.
    pub(super) end: Option<WorkEnd>,
}

impl Work for ClosureWork<'_> {
    type Error = Error;

    async fn until_cancelled(&mut self) -> Error {
        pending().await
    }

    async fn run(&mut self, attempt: &mut Attempt) -> Worked {
        if let Some(earlier) = attempt.interrupted() {
            tracing::warn!(
                target: LOG_TARGET, lock = self.guard.name(), attempt = earlier.attempt, host = earlier.host,
                "the job was interrupted"
            );
        }

        let listener = attempt.stop_listener();
        let listener = if attempt.plan.follows_schedule() { listener.with_shared_poll() } else { listener };
        let listening = Listening::start(&attempt.plan.client, listener);
        let run = Run::new(attempt, self.guard, listening.order.clone(), self.shutdown.clone());
        // tokio doesn't let other workers steal the task that we woke last, such as the one that reports a slow attempt. It
        // has to run before the work can block this worker.
        yield_now().await;

        let (reply, replied) = oneshot::channel();
        let _ = self.calls.send(Call { run, guard: self.guard.clone(), listening, reply });
        let (end, listening) = replied.await.expect("the closure is served for as long as the job runs");
        listening.finish().await;

        let error = end.cause(self.guard, self.max_hold, self.shutdown);
        let by = end.ended_by();
        self.end = Some(end);
        Worked { end: AttemptEnd { error, by, ..AttemptEnd::default() }, ..Worked::default() }
    }

    async fn until_given_up(&mut self, end: &AttemptEnd) -> String {
        // The process may be killed before the store is back, and the error would then be lost.
        if let Some(error) = &end.error {
            tracing::warn!(
                target: LOG_TARGET, lock = self.guard.name(), error = %OneLine(error),
                "still trying to record the job's failure, because the store is slow or down"
            );
        }
        let was_requested_early = self.shutdown.is_requested();
        self.shutdown.until_requested().await;
        let already_waited = if was_requested_early { SLOW_RECORDING } else { Duration::ZERO };
        self.env.sleep(RECORD_AFTER_SHUTDOWN - already_waited).await;
        "the store did not answer before the shutdown".to_owned()
    }

    fn report(&mut self, attempt: &Attempt, end: &AttemptEnd, recorded: &Result<Recorded, String>) {
        let lock = self.guard.name();
        if let Some(error) = &end.error {
            tracing::warn!(
                target: LOG_TARGET, lock, attempt = attempt.number(), error = %OneLine(error),
                "the job failed, and {}", what_follows(attempt)
            );
        }
        if let Err(error) = recorded {
            tracing::warn!(
                target: LOG_TARGET, lock, error = %OneLine(error),
                "the job's result was not recorded, so it counts as interrupted"
            );
        }
    }
}

fn what_follows(failed: &Attempt) -> String {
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

pub(super) enum WorkEnd {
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

    /// Resumes the work's panic, if it had one.
    pub(super) fn into_outcome(self) -> Result<Outcome> {
        match self {
            Self::Succeeded => Ok(Outcome::Succeeded),
            Self::Failed(error) => Ok(Outcome::Failed(error)),
            Self::Stopped(cause) | Self::Cancelled(cause) => Ok(Outcome::Failed(WorkError::from(cause))),
            Self::LockLost(error) => Err(error),
            Self::Panicked(panic) => resume_unwind(panic),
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
