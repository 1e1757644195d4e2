//! The mutex used throughout tenure. Code that loom checks uses the one in [`modelled`] instead.

use std::fmt;
pub use std::sync::MutexGuard;
use std::sync::PoisonError;

// The loom models are built without any store.
#[cfg(any(feature = "redis", all(test, loom)))]
pub(crate) mod lendable;
pub(crate) mod modelled;

/// The standard library's mutex, without poisoning.
///
/// A panic in one task must not stop all the others from renewing and releasing their locks.
#[derive(Default)]
pub struct Mutex<T>(std::sync::Mutex<T>);

impl<T> Mutex<T> {
    /// Creates an unlocked mutex.
    pub const fn new(value: T) -> Self {
        Self(std::sync::Mutex::new(value))
    }

    /// Blocks until the mutex is free.
    pub fn lock(&self) -> MutexGuard<'_, T> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Consumes the mutex, returning its value.
    pub fn into_inner(self) -> T {
        self.0.into_inner().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<T: fmt::Debug> fmt::Debug for Mutex<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
