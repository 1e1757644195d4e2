//! Keeps the panics of a program's work from ending the [background task](super::started) that runs it.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, ready};

use super::work::{WorkError, with_causes};

type WorkFuture = BoxFuture<'static, Result<(), WorkError>>;

/// Work that never panics. It is boxed, so that the loop around it is compiled once, and not for each closure of a
/// program.
pub(crate) type BoxedWork<A> = Box<dyn FnMut(A) -> WorkFuture + Send>;

/// Wraps `work` in a closure that calls a fresh clone of it each time, and turns its panics into errors.
pub(crate) fn catch_panics<A, W, F, E>(work: W) -> BoxedWork<A>
where
    A: Send + 'static,
    W: FnOnce(A) -> F + Clone + Send + 'static,
    F: Future<Output = Result<(), E>> + Send,
    E: Into<WorkError>,
{
    Box::new(move |argument| {
        // The `Clone` of a captured value is the program's code, so it may panic too.
        let work = match catch_unwind(AssertUnwindSafe(|| work.clone())) {
            Ok(clone) => clone,
            Err(panic) => return ready(Err(panic_as_error(panic.as_ref()))).boxed(),
        };
        // `WorkCall` catches the panics of this future. The error's `Display` may panic too, so we format the error
        // inside the future.
        let future = Box::pin(async move { work(argument).await.map_err(to_formatted_error) });
        WorkCall { future }.into_future_without_panics()
    })
}

/// An error that only has the message of this one and of its sources.
fn to_formatted_error(error: impl Into<WorkError>) -> WorkError {
    let error: WorkError = error.into();
    WorkError::from(with_causes(error.as_ref()))
}

fn panic_as_error(panic: &(dyn Any + Send)) -> WorkError {
    WorkError::from(panicked("the work", panic))
}

/// One call of the work. It is dropped halfway if the lock is lost or the grace ends, and its destructors may panic
/// then.
struct WorkCall {
    future: WorkFuture,
}

impl WorkCall {
    /// A future that runs the call, and returns its panic as an error.
    fn into_future_without_panics(mut self) -> WorkFuture {
        Box::pin(async move {
            match AssertUnwindSafe(&mut self.future).catch_unwind().await {
                Ok(result) => result,
                Err(panic) => Err(panic_as_error(panic.as_ref())),
            }
        })
    }
}

impl Drop for WorkCall {
    fn drop(&mut self) {
        let future = std::mem::replace(&mut self.future, std::future::pending().boxed());
        // The panic hook has printed the message, and the caller reports why it dropped the work.
        let _ = catch_unwind(AssertUnwindSafe(|| drop(future)));
    }
}

/// The message for a panic: `the work panicked: index out of bounds`.
pub(crate) fn panicked(subject: &str, panic: &(dyn Any + Send)) -> String {
    if let Some(message) = panic.downcast_ref::<String>() {
        format!("{subject} panicked: {message}")
    } else if let Some(message) = panic.downcast_ref::<&str>() {
        format!("{subject} panicked: {message}")
    } else {
        format!("{subject} panicked")
    }
}
