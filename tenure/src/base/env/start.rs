//! Work that begins in its caller, and then needs no further poll of the caller.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::task::{Context, Poll, Wake, Waker};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::sync::oneshot;

use super::Trace;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::process::PerProcess;

/// The result of work in a task. Dropping it ends the task. If the work panics, so does this future.
pub(crate) struct Started<T>(oneshot::Receiver<std::thread::Result<Result<T>>>);

impl<T> Future for Started<T> {
    type Output = Result<T>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<T>> {
        self.0.poll_unpin(context).map(|result| match result {
            Ok(result) => result.unwrap_or_else(|panic| resume_unwind(panic)),
            Err(_) => Err(Error::new(ErrorKind::NoReply, "the runtime of a task of tenure has ended. Try again")),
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
    (task, Started(result))
}

/// With more operations under way than this, tenure's thread is awake anyway. An operation then costs less if it stays there.
const FEW: usize = 8;
/// After so many steps at most, the connections and the renewal task get their turn. A step in a crowd can take a millisecond.
const STEPS: usize = 32;

/// Runs `work` on tenure's `thread`, or else in the caller's runtime. Unless the thread is busy, the caller takes the first step.
/// So a request is sent before this returns, and the thread only wakes up for the reply.
pub(crate) fn start_on<T: Send + 'static>(thread: Option<Handle>, work: BoxFuture<'static, Result<T>>) -> Started<T> {
    let (task, result) = with_result(work);
    match thread {
        Some(runtime) => Operation::start(&runtime, Trace::carry(task).boxed()),
        None => super::start(task),
    }
    result
}

/// A task that costs less than one of tokio, and whose first step any thread can take.
struct Operation {
    state: Mutex<State>,
    woken: UnboundedSender<Arc<Self>>,
}

struct State {
    /// `None` during a step, and after the last one.
    task: Option<BoxFuture<'static, ()>>,
    /// The thread has wanted to take a step while the caller took the first one.
    was_woken: bool,
}

impl Operation {
    fn start(runtime: &Handle, task: BoxFuture<'static, ()>) {
        static WOKEN: PerProcess<OnceLock<UnboundedSender<Arc<Operation>>>> = PerProcess::new();
        let woken = WOKEN.get().get_or_init(|| {
            let (sender, mut woken) = unbounded_channel::<Arc<Self>>();
            runtime.spawn(async move {
                let mut ready = Vec::new();
                while woken.recv_many(&mut ready, STEPS).await > 0 {
                    ready.drain(..).for_each(|operation| _ = catch_unwind(AssertUnwindSafe(|| operation.step())));
                    if !woken.is_empty() {
                        tokio::task::yield_now().await;
                    }
                }
            });
            sender
        });
        let operation =
            Arc::new(Self { state: Mutex::new(State { task: Some(task), was_woken: false }), woken: woken.clone() });
        if woken.strong_count() > FEW {
            return operation.wake();
        }
        // Its timers belong to the thread.
        let _entered = runtime.enter();
        operation.step();
    }

    fn step(self: Arc<Self>) {
        let mut state = self.state();
        state.was_woken = state.task.is_none();
        let Some(mut task) = state.task.take() else { return };
        drop(state);
        let waker = Waker::from(self.clone());
        if tokio::task::unconstrained(&mut task).poll_unpin(&mut Context::from_waker(&waker)).is_pending() {
            let mut state = self.state();
            state.task = Some(task);
            state.was_woken.then(|| waker.wake());
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Wake for Operation {
    fn wake(self: Arc<Self>) {
        let _ = self.woken.send(self.clone());
    }
}
