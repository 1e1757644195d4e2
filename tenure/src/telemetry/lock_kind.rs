//! The kinds of locks, as metrics and spans name them.

use crate::record::Permits;

#[derive(Clone, Copy, Debug)]
pub(super) enum LockKind {
    Exclusive,
    Shared,
    Semaphore,
}

impl LockKind {
    /// In the order of the variants, so `kind as usize` is the position of a kind.
    #[cfg(feature = "metrics")]
    pub(super) const ALL: [Self; 3] = [Self::Exclusive, Self::Shared, Self::Semaphore];

    pub(super) fn of(permits: Permits) -> Self {
        // Only a semaphore limits the permits. Of any other lock, a writer takes all permits, and a reader takes one.
        if permits.limit() != Permits::ALL {
            Self::Semaphore
        } else if permits.count() == Permits::ALL {
            Self::Exclusive
        } else {
            Self::Shared
        }
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Exclusive => "exclusive",
            Self::Shared => "shared",
            Self::Semaphore => "semaphore",
        }
    }
}
