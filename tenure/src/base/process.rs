//! Notices `fork`. The child has copies of the parent's clients, but none of its threads, and it shares the parent's
//! sockets. So it must not use those copies, and it needs threads of its own.

use std::sync::OnceLock;

use super::error::{Error, ErrorKind, Result};
use super::system::ForkDetector;

/// The process that has created this value.
#[derive(Clone, Debug, Default)]
pub(crate) struct Process(ForkDetector);

impl Process {
    /// Whether the caller is in a child of that process. This only reads an atomic.
    #[inline]
    pub(crate) fn is_inherited(&self) -> bool {
        self.0.has_forked()
    }

    /// # Errors
    ///
    /// [`ErrorKind::Unsupported`] in a child of that process.
    #[inline]
    pub(crate) fn check(&self) -> Result<()> {
        if self.is_inherited() { Err(inherited()) } else { Ok(()) }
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
pub(crate) struct PerProcess<T>(OnceLock<Box<(Process, T, Self)>>);

impl<T: Default> PerProcess<T> {
    pub(crate) const fn new() -> Self {
        Self(OnceLock::new())
    }

    /// The values of this process's ancestors, as they were at each fork.
    #[cfg(all(feature = "sqlite", unix))]
    pub(crate) fn inherited(&self) -> impl Iterator<Item = &T> {
        let all = std::iter::successors(self.0.get(), |one| one.2.0.get());
        all.filter(|one| one.0.is_inherited()).map(|one| &one.1)
    }

    pub(crate) fn get(&self) -> &T {
        let (process, value, of_children) =
            &**self.0.get_or_init(|| (Process::default(), T::default(), Self::new()).into());
        if process.is_inherited() { of_children.get() } else { value }
    }
}
