//! Notices `fork`. The child has copies of the parent's clients, but none of its threads, and it shares the parent's
//! sockets. So it must not use those copies, and it needs threads of its own.

use std::sync::OnceLock;

use super::error::{Error, ErrorKind, Result};
use super::system::ForkDetector;

/// The process that has created this value.
#[derive(Clone, Debug, Default)]
pub(crate) struct Process(ForkDetector);

impl Process {
    pub(crate) fn current() -> Self {
        Self::default()
    }

    /// Whether the caller is in a child of that process. This only reads an atomic.
    #[inline]
    pub(crate) fn has_forked(&self) -> bool {
        self.0.has_forked()
    }

    /// Checks that the caller is in that process, and not in the child of a fork.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Unsupported`] in a child of that process.
    #[inline]
    pub(crate) fn check_not_forked(&self) -> Result<()> {
        if self.has_forked() { Err(inherited()) } else { Ok(()) }
    }
}

#[cold]
fn inherited() -> Error {
    let message = "this client or its store was opened before a fork, so its connections and locks belong to the parent \
                   process. Open the store and a client again in this process";
    Error::new(ErrorKind::Unsupported, message)
}

/// A static of which each process has its own value. The parent's value is never dropped in a child.
///
/// It has no mutex, because a thread of the parent might have had it locked at the moment of the fork.
pub(crate) struct PerProcess<T>(OnceLock<Box<Generation<T>>>);

/// The value of one process.
struct Generation<T> {
    process: Process,
    value: T,
    /// It stays empty in that process. The child of a fork keeps its own value in its copy of this field.
    of_child: PerProcess<T>,
}

impl<T: Default> PerProcess<T> {
    pub(crate) const fn new() -> Self {
        Self(OnceLock::new())
    }

    /// The values of this process's ancestors, as they were at each fork.
    #[cfg(all(feature = "sqlite", unix))]
    pub(crate) fn inherited(&self) -> impl Iterator<Item = &T> {
        let generations = std::iter::successors(self.0.get(), |parent| parent.of_child.0.get());
        generations.filter(|generation| generation.process.has_forked()).map(|generation| &generation.value)
    }

    /// The value of this process. The first call in each process creates it.
    pub(crate) fn get(&self) -> &T {
        let create =
            || Box::new(Generation { process: Process::current(), value: T::default(), of_child: Self::new() });
        let generation = self.0.get_or_init(create);
        if generation.process.has_forked() { generation.of_child.get() } else { &generation.value }
    }
}
