//! The fencing token.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A fencing token. Each grant of a lock has a higher one than the grant before.
///
/// Send it with every access to the protected resource, and let the resource refuse a fence that is older than the
/// newest it has seen. Then a holder that was paused past the end of its hold cannot do any harm.
///
/// Check reads too, if a write depends on them. If only writes are checked, an older holder can write between a later
/// holder's read and write, and the later write then overwrites that update.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Fence(u64);

impl Fence {
    /// No fence. It is older than every other one, so a resource that has seen any fence refuses it.
    pub const NONE: Self = Self(0);

    /// The fence with this number.
    pub const fn new(number: u64) -> Self {
        Self(number)
    }

    /// The fence as a number. Those of a store are below 2^53, so they fit a `BIGINT` column and a number of
    /// JavaScript.
    ///
    /// ```
    /// let fence = tenure_fence::Fence::new(7);
    /// assert_eq!(fence.get(), 7);
    /// assert_eq!(u64::from(fence), 7);
    /// ```
    pub const fn get(self) -> u64 {
        self.0
    }
}

impl From<Fence> for u64 {
    fn from(fence: Fence) -> Self {
        fence.get()
    }
}

impl fmt::Display for Fence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}
