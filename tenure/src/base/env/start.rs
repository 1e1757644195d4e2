//! Work that starts inline in the caller, and then makes progress without the caller polling it.
//!
//! A *step* is a single poll of such work.

use std::panic::{AssertUnwindSafe, resume_unwind};
use std::pin::Pin;
use std::sync::OnceLock;
use std::task::{Context, Poll, ready};
use std::thread;

use async_task::{FallibleTask, Runnable};
use futures_util::FutureExt;
use tokio::runtime::Handle;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::oneshot;
use tokio::task::coop::{cooperative, unconstrained};
use tokio::task::yield_now;

use super::Trace;
use super::loan::{Direct, NextStep};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::process::PerProcess;

type ResultOrPanic<T> = thread::Result<Result<T>>;

/// A handle to the result of some work. Dropping it cancels the work. If the work panics, so does this future.
pub(crate) enum Started<T> {
    InRuntime(oneshot::Receiver<ResultOrPanic<T>>),
    OnThread(OnThread<T>),
}

pub(crate) struct OnThread<T> {
    /// `None` unless the caller runs the steps. It's dropped first, so that tenure's thread drops cancelled work.
    direct: Option<Direct>,
    runtime: &'static Handle,
    /// Unlike a tokio task, this can be polled on any thread.
    task: FallibleTask<ResultOrPanic<T>>,
}

impl<T> OnThread<T> {
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Option<ResultOrPanic<T>>> {
        if let Some(direct) = &self.direct
            && !self.task.is_finished()
        {
            match direct.next_step(context.waker()) {
                NextStep::Ready(step) => {
                    direct.in_loan(|| run_inline(step, self.runtime));
                    // Polling the unfinished task would make its last step wake the caller that is running it.
                    if !self.task.is_finished() {
                        return Poll::Pending;
                    }
                }
                NextStep::NotYet => return Poll::Pending,
                NextStep::TakenBack => {}
            }
        }
        self.direct = None;
        // Without `cooperative`, a caller whose operations all complete immediately would starve other tasks.
        cooperative(&mut self.task).poll_unpin(context)
    }
}

impl<T> Future for Started<T> {
    type Output = Result<T>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<T>> {
        let finished = match &mut *self {
            Self::InRuntime(receiver) => ready!(receiver.poll_unpin(context)).ok(),
            Self::OnThread(work) => ready!(work.poll(context)),
        };
        let Some(result_or_panic) = finished else {
            let message = "the runtime that was running this operation has shut down. Try again";
            return Poll::Ready(Err(Error::new(ErrorKind::NoReply, message)));
        };

        match result_or_panic {
            Ok(result) => Poll::Ready(result),
            Err(panic) => resume_unwind(panic),
        }
    }
}

/// Splits `work` into a future that does the work, which the caller must spawn, and a handle to its result.
pub(crate) fn split_into_task_and_result<T>(
    work: impl Future<Output = Result<T>>,
) -> (impl Future<Output = ()>, Started<T>) {
    let (mut sender, receiver) = oneshot::channel();
    let task = async move {
        tokio::select! {
            biased;
            () = sender.closed() => {}
            result_or_panic = AssertUnwindSafe(work).catch_unwind() => {
                let _ = sender.send(result_or_panic);
            }
        }
    };
    (task, Started::InRuntime(receiver))
}

/// With more operations than this in flight, tenure's thread is awake anyway, so it's cheaper to run all of an
/// operation's steps there, including the first.
const FEW_OPERATIONS: usize = 8;
/// The maximum number of steps to run before yielding to the connections and the renewal task. A step on a lock with
/// many waiters can take a millisecond.
const MAX_BATCH: usize = 32;

/// Starts work in the caller's span, and returns a future for its result. `make_work` builds the work in place inside
/// its task, to avoid copying a large future. A panic in `make_work` can abort the process.
///
/// The work runs on `thread_runtime`, the runtime on tenure's thread, or on the caller's runtime if that is `None`.
///
/// Unless tenure's thread is busy, the first step runs inline. That way the program's thread sends the request, and
/// tenure's thread only wakes up for the reply. With `direct`, the caller runs [all steps](super::loan).
pub(super) fn start_on<T, F>(
    thread_runtime: Option<&'static Handle>,
    direct: Option<Direct>,
    make_work: impl FnOnce() -> F,
) -> Started<T>
where
    T: Send + 'static,
    F: Future<Output = Result<T>> + Send + 'static,
{
    let trace = Trace::of_current_span();
    let Some(runtime) = thread_runtime else {
        let (task, result) = split_into_task_and_result(trace.for_task(make_work()).boxed());
        super::poll_once_and_spawn(task);
        return result;
    };

    let queue = new_queue_sender(runtime);
    // Each operation in flight keeps one sender, in its `queue_step`.
    let is_thread_busy = queue.strong_count() > FEW_OPERATIONS;
    let direct_entry = direct.as_ref().map(Direct::entry);
    let queue_step = move |step| {
        let step_for_thread = match &direct_entry {
            Some(entry) => entry.offer(step),
            None => Some(step),
        };
        if let Some(step) = step_for_thread {
            let _ = queue.send(step);
        }
    };

    // The work isn't a tokio task, so it must not yield just because the task polling it is out of coop budget.
    let make_task = |_: &()| unconstrained(AssertUnwindSafe(trace.for_task(make_work())).catch_unwind());
    let (first_step, task) = async_task::Builder::new().spawn(make_task, queue_step);
    match &direct {
        Some(direct) => direct.in_loan(|| run_inline(first_step, runtime)),
        None if is_thread_busy => first_step.schedule(),
        None => run_inline(first_step, runtime),
    }
    Started::OnThread(OnThread { direct, runtime, task: task.fallible() })
}

fn run_inline(step: Runnable, thread_runtime: &Handle) {
    // Any timers that the step creates must belong to the runtime on tenure's thread.
    let _entered = thread_runtime.enter();
    step.run();
}

/// Returns a new sender for the run queue on tenure's thread. The first call spawns the task that drains it.
fn new_queue_sender(runtime: &Handle) -> UnboundedSender<Runnable> {
    static QUEUE: PerProcess<OnceLock<UnboundedSender<Runnable>>> = PerProcess::new();
    let start = || {
        let (sender, receiver) = unbounded_channel();
        runtime.spawn(take_steps(receiver).boxed());
        sender
    };
    QUEUE.get().get_or_init(start).clone()
}

/// Runs queued steps, yielding to the thread's other tasks between batches.
async fn take_steps(mut queue: UnboundedReceiver<Runnable>) {
    let mut steps = Vec::new();
    let mut budget = MAX_BATCH;
    loop {
        let received = queue.recv_many(&mut steps, budget).await;
        if received == 0 {
            return;
        }

        for step in steps.drain(..) {
            step.run();
        }

        // Steps that arrived in the meantime join the same batch, so that their commands can share a write.
        budget -= received;
        if queue.is_empty() {
            budget = MAX_BATCH;
        } else if budget == 0 {
            // The next `recv_many` would return immediately, so yield explicitly.
            yield_now().await;
            budget = MAX_BATCH;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::env::Executor;
    #[cfg(target_os = "linux")]
    use crate::base::env::{Lender, Lending};

    #[tokio::test]
    async fn work_that_ends_at_once_lets_other_tasks_run() {
        let other = tokio::spawn(async {});
        for _ in 0..1_000 {
            Executor::OwnThread.start(|| async { Ok(()) }).await.unwrap();
        }
        assert!(other.is_finished());
    }

    #[tokio::test]
    async fn steps_that_never_end_let_other_tasks_run_after_one_row() {
        let (queue, receiver) = unbounded_channel();
        let (count_step, steps) = unbounded_channel();
        let endless = std::future::poll_fn(move |context| {
            count_step.send(()).unwrap();
            context.waker().wake_by_ref();
            Poll::<()>::Pending
        });
        let (first_step, _task) = async_task::spawn(endless, move |step| drop(queue.send(step)));
        first_step.schedule();

        let mut taking = Box::pin(take_steps(receiver));
        for row in 1..=2 {
            assert!(futures_util::poll!(&mut taking).is_pending());
            assert_eq!(steps.len(), row * MAX_BATCH);
        }
    }

    #[tokio::test]
    #[cfg(target_os = "linux")]
    async fn no_step_of_a_direct_operation_calls_the_log_itself() {
        let (log_thread, mut threads) = unbounded_channel();
        let log = move || {
            let log_thread = log_thread.clone();
            let send_name = move || log_thread.send(thread::current().name().map(str::to_owned)).unwrap();
            crate::base::env::log(tracing::Level::WARN, send_name);
        };
        let (proceed, may_proceed) = oneshot::channel();
        let direct = std::sync::Arc::new(Lender::new(Lending::Always)).note_operation();
        assert!(direct.is_some());
        let work = Executor::OwnThread.start_with(direct, || async move {
            log();
            may_proceed.await.unwrap();
            log();
            Ok(())
        });

        proceed.send(()).unwrap();
        work.await.unwrap();
        for _ in 0..2 {
            assert_eq!(threads.recv().await.unwrap().as_deref(), Some("tenure-log"));
        }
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
        let panics_when_dropped = std::future::pending().map(|()| Ok(value));
        drop(Executor::OwnThread.start(|| panics_when_dropped));

        let needs_the_thread = yield_now().map(|()| Ok(7));
        assert_eq!(Executor::OwnThread.start(|| needs_the_thread).await.unwrap(), 7);
    }
}
