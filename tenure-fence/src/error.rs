//! The error type for fencing token checks.

use std::error::Error as StdError;
use std::fmt;

/// The reason a fencing token wasn't accepted, which tells you what to do next.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The token is older than one that has already been accepted, or it is [`Fence::NONE`](crate::Fence::NONE). The
    /// holder no longer has the lock and must acquire it again.
    Stale,
    /// The database can't check the token right now. Roll back and retry the whole transaction.
    Retry,
    /// The check was called or set up incorrectly. The message says what to change.
    Invalid,
}

/// The error returned when a fencing token isn't accepted.
///
/// After this error, you must not write anything under that token.
#[derive(Debug)]
pub struct Error {
    kind: ErrorKind,
    message: String,
    source: Option<Box<dyn StdError + Send + Sync>>,
}

/// The result of checking a fencing token.
pub type Result<T, E = Error> = std::result::Result<T, E>;

impl Error {
    pub(crate) fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into(), source: None }
    }

    #[cfg(any(feature = "rusqlite", feature = "tokio-postgres", feature = "sqlx"))]
    pub(crate) fn with_source(
        kind: ErrorKind,
        message: impl Into<String>,
        source: impl StdError + Send + Sync + 'static,
    ) -> Self {
        Self { kind, message: message.into(), source: Some(Box::new(source)) }
    }

    /// Returns the kind of error, which tells you what to do next.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl StdError for Error {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        self.source.as_deref().map(|source| source as &(dyn StdError + 'static))
    }
}
