//! Work that begins in its caller, and then needs no further poll of the caller.

use std::panic::{AssertUnwindSafe, resume_unwind};
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, Wake};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use super::Trace;
use crate::base::error::{Error, ErrorKind, Result};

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

/// Takes the first step of `work` now, and the others on tenure's `thread`, or else in the caller's runtime. So a request is sent
/// before this returns, and the thread only wakes up for the reply.
pub(crate) fn start_on<T: Send + 'static>(thread: Option<Handle>, work: BoxFuture<'static, Result<T>>) -> Started<T> {
    let (task, result) = with_result(work);
    let Some(runtime) = thread else {
        super::start(task);
        return result;
    };
    let (mut task, dormant) = (Trace::carry(task).boxed(), Arc::new(Dormant { runtime, state: Mutex::default() }));
    // Its timers belong to the thread, and it does not wait for the caller's next turn.
    let (_entered, waker) = (dormant.runtime.enter(), dormant.clone().into());
    if tokio::task::unconstrained(&mut task).poll_unpin(&mut Context::from_waker(&waker)).is_pending() {
        dormant.change(|state| state.task = Some(task));
    }
    result
}

/// A task that is spawned when it is woken for the first time.
struct Dormant {
    runtime: Handle,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    task: Option<BoxFuture<'static, ()>>,
    is_woken: bool,
}

impl Dormant {
    fn change(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        change(&mut state);
        if state.is_woken
            && let Some(task) = state.task.take()
        {
            drop(state);
            self.runtime.spawn(task);
        }
    }
}

impl Wake for Dormant {
    fn wake(self: Arc<Self>) {
        self.change(|state| state.is_woken = true);
    }
}
