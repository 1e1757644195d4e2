//! Work that begins in its caller, and then needs no further poll of the caller.

use std::panic::{AssertUnwindSafe, resume_unwind};
use std::pin::Pin;
use std::sync::OnceLock;
use std::task::{Context, Poll, ready};
use std::thread;

use async_task::{FallibleTask, Runnable};
use futures_util::FutureExt;
use tokio::runtime::Handle;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::sync::oneshot;
use tokio::task::coop::{cooperative, unconstrained};
use tokio::task::yield_now;

use super::Trace;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::process::PerProcess;

/// The result of work in a task. Dropping it ends the task. If the work panics, so does this future.
pub(crate) enum Started<T> {
    InRuntime(oneshot::Receiver<thread::Result<Result<T>>>),
    /// Unlike a task of tokio, this one can take its first step on any thread.
    OnThread(FallibleTask<thread::Result<Result<T>>>),
}

impl<T> Future for Started<T> {
    type Output = Result<T>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<T>> {
        let result = match &mut *self {
            Self::InRuntime(result) => ready!(result.poll_unpin(context)).ok(),
            // A caller whose operations all fail at once must still let other tasks run.
            Self::OnThread(task) => ready!(cooperative(task).poll_unpin(context)),
        };
        Poll::Ready(match result {
            Some(result) => result.unwrap_or_else(|panic| resume_unwind(panic)),
            None => Err(Error::new(ErrorKind::NoReply, "the runtime of a task of tenure has ended. Try again")),
        })
    }
}

/// Splits `work` into a task, and a future for its result.
pub(crate) fn with_result<T>(work: impl Future<Output = Result<T>>) -> (impl Future<Output = ()>, Started<T>) {
    let (mut done, result) = oneshot::channel();
    let task = async move {
        tokio::select! {
            biased;
            () = done.closed() => {}
            result = AssertUnwindSafe(work).catch_unwind() => drop(done.send(result)),
        }
    };
    (task, Started::InRuntime(result))
}

/// With more operations under way than this, tenure's thread is awake anyway. An operation then costs less if it stays there.
const FEW: usize = 8;
/// After so many steps at most, the connections and the renewal task get their turn. A step in a crowd can take a millisecond.
const STEPS: usize = 32;

/// Runs `work` on tenure's `thread`, or else in the caller's runtime. Unless the thread is busy, the caller takes the first step.
/// So a request is sent before this returns, and the thread only wakes up for the reply. The work stays in the caller's span.
pub(crate) fn start_on<T: Send + 'static>(
    thread: Option<Handle>,
    work: impl Future<Output = Result<T>> + Send + 'static,
) -> Started<T> {
    let Some(runtime) = thread else {
        let (task, result) = with_result(Trace::carry_with_span(work).boxed());
        super::start(task);
        return result;
    };
    let (queue, work) = (queue(&runtime), AssertUnwindSafe(Trace::carry_with_span(work)).catch_unwind());
    let is_busy = queue.strong_count() > FEW;
    let (step, task) = async_task::spawn(unconstrained(work), move |step| _ = queue.send(step));
    if is_busy {
        step.schedule();
    } else {
        // Its timers belong to the thread.
        let _entered = runtime.enter();
        step.run();
    }
    Started::OnThread(task.fallible())
}

/// The queue of the steps that tenure's thread is to take. Each operation has one sender.
fn queue(runtime: &Handle) -> UnboundedSender<Runnable> {
    static QUEUE: PerProcess<OnceLock<UnboundedSender<Runnable>>> = PerProcess::new();
    let start = || {
        let ((sender, mut queue), mut steps) = (unbounded_channel::<Runnable>(), Vec::new());
        runtime.spawn(async move {
            while queue.recv_many(&mut steps, STEPS).await > 0 {
                steps.drain(..).for_each(|step| _ = step.run());
                if !queue.is_empty() {
                    yield_now().await;
                }
            }
        });
        sender
    };
    QUEUE.get().get_or_init(start).clone()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::env::Executor;

    #[tokio::test]
    async fn work_that_ends_at_once_lets_other_tasks_run() {
        let other = tokio::spawn(async {});
        for _ in 0..1_000 {
            start_on(Executor::Thread.runtime(), async { Ok(()) }).await.unwrap();
        }
        assert!(other.is_finished());
    }

    #[tokio::test]
    async fn a_panic_in_the_drop_of_cancelled_work_harms_no_other_work() {
        struct Panics;
        impl Drop for Panics {
            fn drop(&mut self) {
                panic!("planned");
            }
        }
        let value = Panics;
        drop(start_on(Executor::Thread.runtime(), std::future::pending().map(|()| Ok(value))));
        assert_eq!(start_on(Executor::Thread.runtime(), yield_now().map(|()| Ok(7))).await.unwrap(), 7);
    }
}
