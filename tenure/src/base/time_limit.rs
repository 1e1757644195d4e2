//! The timer for one answer of a node. It tells a slow node from a dead one: both miss a time limit, but only a slow
//! one answers afterwards.
//!
//! An attempt of a client, a question to a node of a quorum and an attempt to connect all use this timer.
//! `docs/design/time-limits.md` lists their limits.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::task::JoinHandle;

use crate::base::env::{Env, Executor, Moment};
use crate::base::error::{Error, Result};
use crate::base::health::{Health, LONGEST_ANSWER};
use crate::base::sync::Mutex;

/// If a timer fires this late, the process was frozen, for example by a suspend or by `SIGSTOP`.
const LATENESS_OF_FREEZE: Duration = Duration::from_millis(100);
/// After a freeze, timers fire before sockets are read. An answer that has arrived meanwhile gets this time, also for
/// further round trips.
const EXTRA_TIME_AFTER_FREEZE: Duration = Duration::from_millis(250);

tokio::task_local! {
    /// Tells a store how much time its caller allows for the present operation. No argument can say that, because the
    /// user may have put a wrapper between the client and the store.
    static LIMIT_OF_CALLER: Option<Duration>;
}

/// The time that the caller allowed when it began the present operation; `None` if it has no timer.
pub(crate) fn limit_of_caller() -> Option<Duration> {
    LIMIT_OF_CALLER.try_with(|limit| *limit).unwrap_or(None)
}

/// Whether the caller limits the time of the present operation. A store then adds no limit of its own for the answer.
#[cfg(feature = "redis")]
pub(crate) fn caller_has_timer() -> bool {
    limit_of_caller().is_some()
}

/// Tells the store that the caller limits the time of `work`, so that the store adds no limit of its own.
pub(crate) fn under_timer_of_caller<F: Future>(work: F) -> impl Future<Output = F::Output> {
    LIMIT_OF_CALLER.scope(Some(Duration::MAX), work)
}

/// Leaves the time limits of `work` to the store. A listing needs that, because only the store sees each of its many
/// answers.
pub(crate) fn under_limits_of_store<F: Future>(work: F) -> impl Future<Output = F::Output> {
    LIMIT_OF_CALLER.scope(None, work)
}

/// Lets `work` stay under the timer of the present operation, if that has one, although another task runs it.
#[cfg(feature = "redis")]
pub(crate) fn under_same_timer<F: Future>(work: F) -> impl Future<Output = F::Output> {
    LIMIT_OF_CALLER.scope(limit_of_caller(), work)
}

pub(crate) enum Timed<T> {
    /// The operation has ended before its limit, with a success or an error.
    InTime(Result<T>),
    /// The limit has passed, and an answer that still comes is *late*. The operation goes on while this future is
    /// polled, and ends when it is dropped.
    Overdue(BoxFuture<'static, Result<T>>),
}

/// Waits for `answer`, and records in `health` how long the answer takes, even if it is late.
///
/// `compute_due_at` returns the moment at which the answer is due. At that moment, `compute_due_at` is called again. If
/// it then returns a later moment, the wait continues.
pub(crate) fn wait<'a, T: Send + 'static>(
    env: &'a Env,
    health: Option<&'a Arc<Health>>,
    compute_due_at: impl Fn() -> Moment + 'a,
    answer: impl Future<Output = Result<T>> + Send + 'static,
) -> impl Future<Output = Timed<T>> + 'a {
    let sent = env.now();
    let mut due_at = compute_due_at();
    let answer = LIMIT_OF_CALLER.scope(Some(due_at - sent), answer);
    // The operation is boxed outside of the async block, so that the caller's future stays small.
    let mut answer: BoxFuture<'static, Result<T>> = Box::pin(answer);

    async move {
        let mut now = sent;
        loop {
            let mut answered = env.timeout(due_at - now, &mut answer).await;
            now = env.now();

            let was_frozen = now >= due_at + LATENESS_OF_FREEZE;
            if answered.is_none() && was_frozen {
                // The answer may have arrived during the freeze, and just not be read yet.
                answered = env.timeout(EXTRA_TIME_AFTER_FREEZE, &mut answer).await;
                now = env.now();
            }

            // The wait counts only up to the limit. Any time beyond it passed in this process, and says nothing about
            // the node.
            let waited = now.min(due_at) - sent;
            if let Some(result) = answered {
                record_answer_time(health, &result, waited, now);
                return Timed::InTime(result);
            }

            // The limit may have grown during the wait.
            due_at = compute_due_at();
            if due_at <= now {
                let late = await_late_answer(env.clone(), health.cloned(), waited, now, answer);
                return Timed::Overdue(Box::pin(late));
            }
        }
    }
}

/// Goes on waiting for an answer that became overdue at `overdue_at`, after a wait of `waited`. It records the whole
/// time in `health`.
async fn await_late_answer<T>(
    env: Env,
    health: Option<Arc<Health>>,
    waited: Duration,
    overdue_at: Moment,
    answer: BoxFuture<'static, Result<T>>,
) -> Result<T> {
    let result = answer.await;
    let now = env.now();
    let took = waited + (now - overdue_at);
    record_answer_time(health.as_ref(), &result, took, now);
    result
}

/// Tells `health` how long an answer took. A transient error is no answer of the node.
fn record_answer_time<T>(health: Option<&Arc<Health>>, result: &Result<T>, took: Duration, now: Moment) {
    if result.as_ref().is_err_and(Error::is_transient) {
        return;
    }
    if let Some(health) = health {
        health.record_answer_time(took, now);
    }
}

/// Waits for an overdue answer that nobody needs any more, so that the next limit can allow for a slow node. One answer
/// at a time is enough for that.
#[derive(Debug, Default)]
pub(crate) struct LateAnswerWaiter(Mutex<Option<JoinHandle<()>>>);

impl LateAnswerWaiter {
    /// Spawns a task that waits for `answer`, for [`LONGEST_ANSWER`] at most. If the task for an earlier answer is
    /// still running, it drops `answer` instead.
    pub(crate) fn wait_in_background(&self, env: &Env, executor: Executor, answer: BoxFuture<'static, ()>) {
        let mut task = self.0.lock();
        let is_idle = task.as_ref().is_none_or(JoinHandle::is_finished);
        if is_idle {
            let env = env.clone();
            *task = executor.spawn(async move {
                env.timeout(LONGEST_ANSWER, answer).await;
            });
        }
    }

    /// Stops waiting, so that the connection of the answer can close.
    pub(crate) fn give_up(&self) {
        if let Some(task) = self.0.lock().take() {
            task.abort();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Waits with a limit of 2 s for an answer that `takes` so long, while the process is `frozen` for a time. Returns
    /// the slowest answer that the node's health then knows.
    async fn slowest_after(takes: Duration, frozen: Duration) -> Duration {
        let env = Env::steady(1);
        let health = Arc::new(Health::default());
        let due = env.now() + 2 * SECOND;
        let answer = crate::base::env::spawn({
            let env = env.clone();
            async move { env.sleep(takes).await }
        });
        let answer = async { Ok(answer.unwrap().await.is_ok()) };
        let mut waiting = Box::pin(wait(&env, Some(&health), || due, answer));
        assert!(futures_util::poll!(&mut waiting).is_pending());
        tokio::time::advance(frozen).await;
        if let Timed::Overdue(late) = waiting.await {
            late.await.unwrap();
        }
        health.slowest_recent_answer(env.now())
    }

    #[tokio::test(start_paused = true)]
    async fn a_late_answer_counts_as_slowness_and_a_freeze_does_not() {
        assert_eq!(slowest_after(SECOND, Duration::ZERO).await, SECOND);
        assert_eq!(slowest_after(8 * SECOND, Duration::ZERO).await, 8 * SECOND);
        assert!(slowest_after(SECOND, 20 * SECOND).await <= 3 * SECOND);
    }

    #[tokio::test(start_paused = true)]
    async fn an_answer_that_is_read_just_after_a_freeze_is_in_time() {
        for (frozen, is_in_time) in [(2 * SECOND, false), (5 * SECOND, true)] {
            let env = Env::steady(1);
            let due = env.now() + 2 * SECOND;
            let clock = env.clone();
            let answer = async move {
                clock.sleep(frozen + SECOND / 100).await;
                Ok(())
            };
            let mut waiting = Box::pin(wait(&env, None, || due, answer));
            assert!(futures_util::poll!(&mut waiting).is_pending());
            tokio::time::advance(frozen).await;
            assert_eq!(matches!(waiting.await, Timed::InTime(_)), is_in_time, "{frozen:?}");
        }
    }
}
