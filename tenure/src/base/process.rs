//! Fork detection. A forked child inherits the parent's clients and shares its sockets, but has none of its threads.
//! The child must therefore not use those clients, and needs threads of its own.

use std::sync::OnceLock;

use super::error::{Error, ErrorKind, Result};
use super::system::ForkDetector;

/// Identifies the process that created this value.
#[derive(Clone, Debug, Default)]
pub struct Process(ForkDetector);

impl Process {
    /// Returns the calling process.
    pub fn current() -> Self {
        Self::default()
    }

    /// Returns `true` if called in a forked child of that process. This only reads an atomic.
    #[inline]
    pub fn has_forked(&self) -> bool {
        self.0.has_forked()
    }

    /// Returns [`ErrorKind::Unsupported`] if called in a forked child of that process.
    #[inline]
    pub(crate) fn check_not_forked(&self) -> Result<()> {
        if self.has_forked() { Err(inherited()) } else { Ok(()) }
    }
}

#[cold]
fn inherited() -> Error {
    let message = "this client or its store was opened before a fork, so its connections and locks belong to the \
                   parent process. Open a new store and client in this process";
    Error::new(ErrorKind::Unsupported, message)
}

/// A separate value for each process. As a static, it never drops the parent's value in a forked child.
///
/// This avoids a mutex, which one of the parent's threads could be holding at the time of the fork.
#[derive(Debug, Default)]
pub struct PerProcess<T>(OnceLock<Box<Generation<T>>>);

#[derive(Debug)]
struct Generation<T> {
    process: Process,
    value: T,
    /// Always empty in `process` itself. A forked child stores its own value in its copy of this field.
    of_child: PerProcess<T>,
}

impl<T: Default> PerProcess<T> {
    /// Creates it without a value in any process.
    pub const fn new() -> Self {
        Self(OnceLock::new())
    }

    /// Returns the values inherited from this process's ancestors, as they were at each fork.
    #[cfg(all(feature = "sqlite", unix))]
    pub(crate) fn inherited(&self) -> impl Iterator<Item = &T> {
        let generations = std::iter::successors(self.0.get(), |parent| parent.of_child.0.get());
        generations.filter(|generation| generation.process.has_forked()).map(|generation| &generation.value)
    }

    /// Returns this process's value, creating it on first use.
    pub fn get(&self) -> &T {
        let create =
            || Box::new(Generation { process: Process::current(), value: T::default(), of_child: Self::new() });
        let generation = self.0.get_or_init(create);
        if generation.process.has_forked() { generation.of_child.get() } else { &generation.value }
    }
}

/// Like `LazyLock`, but each process computes its own value. With a shared one, a child that was forked during the
/// computation would wait forever for a thread that it doesn't have.
#[cfg_attr(not(feature = "redis"), allow(dead_code, unreachable_pub, reason = "only Redis and TLS use it"))]
#[derive(Debug)]
pub struct LazyPerProcess<T> {
    value: PerProcess<OnceLock<T>>,
    compute: fn() -> T,
}

impl<T> LazyPerProcess<T> {
    #[cfg_attr(not(feature = "redis"), allow(dead_code, reason = "only Redis and TLS use it"))]
    pub(crate) const fn new(compute: fn() -> T) -> Self {
        Self { value: PerProcess::new(), compute }
    }
}

impl<T> std::ops::Deref for LazyPerProcess<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.value.get().get_or_init(self.compute)
    }
}
