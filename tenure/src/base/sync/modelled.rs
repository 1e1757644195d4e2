//! Mutexes, atomics and notifications for code that loom checks. With `--cfg loom` they are those of
//! [loom](https://docs.rs/loom), which runs a test once for each order in which its threads may run and see each
//! other's writes.
//!
//! `cargo xtask ci loom` runs these tests on the real code. Channels of tokio are one step to loom. An `Arc` is always
//! the one of the standard library, because nothing here depends on its count.

#[cfg(loom)]
pub(crate) use loom::sync::{MutexGuard, atomic};
#[cfg(not(loom))]
pub(crate) use {
    super::{Mutex, MutexGuard},
    futures_util::task::AtomicWaker,
    std::sync::atomic,
    tokio::sync::Notify,
};

/// The same as [`super::Mutex`].
#[cfg(loom)]
#[derive(Debug, Default)]
pub(crate) struct Mutex<T>(loom::sync::Mutex<T>);

#[cfg(loom)]
impl<T> Mutex<T> {
    pub(crate) fn new(value: T) -> Self {
        Self(loom::sync::Mutex::new(value))
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
        self.0.lock().expect("a panic ends the model")
    }
}

/// The same as the `AtomicWaker` of `futures_util`. To loom, each call is one step.
#[cfg(loom)]
#[derive(Debug, Default)]
pub(crate) struct AtomicWaker(Mutex<Option<std::task::Waker>>);

#[cfg(loom)]
impl AtomicWaker {
    /// Replaces the waker.
    pub(crate) fn register(&self, waker: &std::task::Waker) {
        *self.0.lock() = Some(waker.clone());
    }

    /// Wakes the last registered waker, once.
    pub(crate) fn wake(&self) {
        let waker = self.0.lock().take();
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

/// The same as tokio's `Notify`. Loom cannot see its ordering guarantee, so an atomic provides it.
#[cfg(loom)]
#[derive(Debug, Default)]
pub(crate) struct Notify {
    inner: tokio::sync::Notify,
    order: atomic::AtomicUsize,
}

#[cfg(loom)]
impl Notify {
    pub(crate) fn new() -> Self {
        Self::default()
    }

    pub(crate) fn notified(&self) -> tokio::sync::futures::Notified<'_> {
        // Adding zero changes nothing, but it lets loom order this call with those of `notify_one` and
        // `notify_waiters`.
        self.order.fetch_add(0, atomic::Ordering::SeqCst);
        self.inner.notified()
    }

    pub(crate) fn notify_one(&self) {
        self.order.fetch_add(1, atomic::Ordering::SeqCst);
        self.inner.notify_one();
    }

    pub(crate) fn notify_waiters(&self) {
        self.order.fetch_add(1, atomic::Ordering::SeqCst);
        self.inner.notify_waiters();
    }
}

/// Checks every order with at most three preemptions. Nearly every bug shows with fewer.
#[cfg(all(test, loom))]
pub(crate) fn model(check: impl Fn() + Send + Sync + 'static) {
    let mut builder = loom::model::Builder::new();
    builder.preemption_bound = Some(3);
    builder.check(check);
}
