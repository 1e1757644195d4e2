//! The fencing token.

use std::fmt;
use std::num::TryFromIntError;

use serde::{Deserialize, Serialize};

/// A fencing token: a number that increases each time a lock is granted.
///
/// Send the token with every access to the protected resource, and have the resource reject any token older than the
/// newest one it has seen. That way, a holder that was paused until after its lock expired can't do any harm.
///
/// If a write depends on a read, check the token on the read too. If you only check writes, an older holder can write
/// between a newer holder's read and write, and the newer holder then overwrites that update.
///
/// # In SQL
///
/// Store tokens in a `BIGINT` column. With the `tokio-postgres`, `sqlx` or `rusqlite` feature, you can bind
/// a `Fence` as a parameter and read it from a row. For any other client, and for sqlx's `query!` macros, convert it:
///
/// ```
/// # use tenure_fence::Fence;
/// let stored = i64::try_from(Fence::new(7))?;
/// assert_eq!(Fence::try_from(stored)?, Fence::new(7));
/// # Ok::<_, std::num::TryFromIntError>(())
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Fence(u64);

impl Fence {
    /// The absence of a token.
    ///
    /// It compares as older than every other token, so a resource that has seen any token rejects it.
    pub const NONE: Self = Self(0);

    /// Creates a token from its number.
    pub const fn new(number: u64) -> Self {
        Self(number)
    }

    /// Returns the token as a number.
    ///
    /// Tokens issued by a store are below 2^53, so they fit in a `BIGINT` column or a JavaScript number.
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

/// Fails above `i64::MAX`. No store issues such a token.
impl TryFrom<Fence> for i64 {
    type Error = TryFromIntError;

    fn try_from(fence: Fence) -> Result<Self, TryFromIntError> {
        Self::try_from(fence.get())
    }
}

/// Fails for a negative number.
impl TryFrom<i64> for Fence {
    type Error = TryFromIntError;

    fn try_from(number: i64) -> Result<Self, TryFromIntError> {
        u64::try_from(number).map(Self)
    }
}

impl fmt::Display for Fence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}
