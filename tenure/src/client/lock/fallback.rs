//! What happens after the store failed an acquisition: the user's fallback handler decides.
//!
//! ```text
//!   error of the store ─▶ handler(name, error) ─▶ Err(error)               the acquisition fails
//!                                             ├─▶ Ok(Fallback::Unlocked)   a guard without a lock
//!                                             └─▶ Ok(Fallback::Lock(other)) a guard of a lock of another client
//! ```

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;

use crate::acquire::held_lock::HeldLock;
use crate::base::env::{Trace, unless_exiting};
use crate::base::error::{Error, ErrorKind, Result};
use crate::client::guard::Guard;
use crate::client::lock::Lock;
use crate::telemetry::event::EventKind;

/// What to do after the store failed an acquisition: the answer of a [fallback](crate::LockBuilder::fallback) handler.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Fallback {
    /// Go on without a lock: nobody is excluded. The guard is degraded, has no fence, and is never lost.
    Unlocked,
    /// Take this lock instead, within what is left of the timeout. After [`Lock::try_lock`], take it only if it is free.
    ///
    /// It excludes only those who take it too. The guard is degraded and has no fence, because fences of two stores
    /// cannot be compared. The lock may have a fallback of its own.
    Lock(Lock),
}

/// The user's handler.
#[derive(Clone)]
pub(crate) struct Handler(pub(crate) Arc<Decide>);

type Decide = dyn Fn(String, Error) -> BoxFuture<'static, Result<Fallback, UserError>> + Send + Sync;

type UserError = Box<dyn std::error::Error + Send + Sync>;

impl fmt::Debug for Handler {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Handler")
    }
}

/// What the handler makes of the error of an acquisition that has that much time left. `None` if the lock to take instead is busy.
pub(crate) fn fall_back<'a>(
    lock: &'a Lock,
    error: &'a Error,
    left: Option<Duration>,
) -> BoxFuture<'a, Result<Option<Guard>>> {
    Box::pin(async move {
        let report = |locked: bool| {
            let (telemetry, terms) = (&lock.client.store.telemetry, &lock.request.terms);
            let event = EventKind::Degraded { locked, error: error.to_string() };
            telemetry.report(&terms.key, terms.permits, &Trace::default(), event);
        };
        let other = match ask(lock, error).await? {
            Fallback::Unlocked => {
                unless_exiting(()).await?;
                report(false);
                return Ok(Some(Guard::new(HeldLock::unlocked(lock.client.clone(), lock.request.terms.clone()))));
            }
            Fallback::Lock(other) => other,
        };
        let guard = match left {
            Some(Duration::ZERO) => other.try_lock().await,
            left => other.acquire(left).await.map(Some),
        };
        let guard = guard.map_err(|second| {
            let message = format!("the lock could not be had ({error}), nor the one to take instead: {second}");
            Error::with_source(second.kind(), message, second)
        })?;
        Ok(guard.map(|guard| {
            report(true);
            guard.into_degraded()
        }))
    })
}

/// Asks the handler, if there is one and the store failed. A busy lock and a refused request are no failures.
async fn ask(lock: &Lock, error: &Error) -> Result<Fallback> {
    let handler = lock.fallback.as_ref().filter(|_| is_failure(error)).ok_or_else(|| error.clone())?;
    handler.0(lock.name().to_owned(), error.clone()).await.map_err(|own| match own.downcast::<Error>() {
        Ok(own) => *own,
        Err(own) => {
            let name = lock.name();
            let message = format!("lock {name:?}: {own} (the fallback handler was asked because of: {error})");
            Error::with_source(error.kind(), message, own)
        }
    })
}

/// Whether the store is the reason, and not what was asked.
fn is_failure(error: &Error) -> bool {
    use ErrorKind::{Corrupt, Denied, Foreign, NoReply, Unavailable, Unsupported};
    matches!(error.kind(), Unavailable | NoReply | Denied | Foreign | Unsupported | Corrupt)
}
