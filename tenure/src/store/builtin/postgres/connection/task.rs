//! The future that reads and writes a connection. A task runs it, and any thread can take a step of it.

use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::task::{Context, Poll, Waker};

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, MaybeDone, maybe_done, poll_fn};
use tokio::task::{JoinHandle, unconstrained};

use crate::base::env::spawn;

/// The task owns the connection, so the connection closes when the task is aborted.
#[derive(Clone)]
pub(super) struct Driver(Weak<Mutex<Shared>>);

struct Shared {
    future: MaybeDone<BoxFuture<'static, ()>>,
    /// Wakes the task.
    waker: Waker,
}

impl Driver {
    pub(crate) fn spawn(future: impl Future<Output = ()> + Send + 'static) -> (Self, Option<JoinHandle<()>>) {
        let shared = Arc::new(Mutex::new(Shared { future: maybe_done(future.boxed()), waker: Waker::noop().clone() }));
        let driver = Self(Arc::downgrade(&shared));
        let task = poll_fn(move |context| {
            let mut shared = shared.lock().unwrap_or_else(PoisonError::into_inner);
            shared.waker.clone_from(context.waker());
            shared.future.poll_unpin(context)
        });
        (driver, spawn(task))
    }

    /// Writes the waiting requests to the socket now, on this thread.
    pub(super) fn step(&self) {
        let Some(shared) = self.0.upgrade() else { return };
        let Shared { future, waker } = &mut *shared.lock().unwrap_or_else(PoisonError::into_inner);
        // The calling task may have used up its budget for input and output.
        if pin!(unconstrained(future)).poll(&mut Context::from_waker(waker)) == Poll::Ready(()) {
            waker.wake_by_ref();
        }
    }
}
