//! A wait for a lock, a lease or several locks, before it begins.

use std::fmt;
use std::future::{Future, IntoFuture};
use std::time::Duration;

use futures_util::future::BoxFuture;

use crate::base::error::Result;

/// A wait for a [`Guard`](crate::Guard), a [`Lease`](crate::Lease) or [`Guards`](crate::Guards). It begins when it is
/// awaited.
#[must_use = "nothing is requested before it is awaited"]
pub struct Wait<T> {
    begin: Box<Begin<T>>,
    timeout: Option<Duration>,
}

/// Begins the wait. The argument is its timeout.
type Begin<T> = dyn FnOnce(Option<Duration>) -> BoxFuture<'static, Result<T>> + Send;

impl<T> Wait<T> {
    pub(crate) fn new<F>(begin: impl FnOnce(Option<Duration>) -> F + Send + 'static) -> Self
    where
        F: Future<Output = Result<T>> + Send + 'static,
    {
        Self { begin: Box::new(|timeout| Box::pin(begin(timeout))), timeout: None }
    }

    /// Gives up after that time, with [`Unavailable`](crate::ErrorKind::Unavailable) if the store was failing in the
    /// end. Otherwise the error is [`Timeout`](crate::ErrorKind::Timeout): the lock was busy, or the time was too short
    /// for the store's answer. For no wait at all, use [`try_lock`](crate::Lock::try_lock).
    ///
    /// * If the store's last answer to this wait was that the lock is busy, and the next request has only gone unanswered for less
    ///   than a second, the error is `Timeout`. So a brief stall starts no [fallback](crate::LockBuilder::fallback).
    /// * Otherwise an answer that takes three times as long as usual counts as an outage. So does a first connection
    ///   of [`Lazy`](crate::store::Lazy) that outlasts a timeout of 150 ms or more.
    /// * A task that waits behind others of its client does not ask the store. It reports what they have heard, which
    ///   may be from before its call.
    /// * [Retries](crate::LockBuilder::retry) can end the wait sooner. The error then says so.
    ///
    /// By default there is no timeout. The wait then also lasts through an outage of the store.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout);
        self
    }
}

impl<T> IntoFuture for Wait<T> {
    type Output = Result<T>;
    type IntoFuture = BoxFuture<'static, Result<T>>;

    fn into_future(self) -> Self::IntoFuture {
        (self.begin)(self.timeout)
    }
}

impl<T> fmt::Debug for Wait<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Wait").field("timeout", &self.timeout).finish_non_exhaustive()
    }
}
