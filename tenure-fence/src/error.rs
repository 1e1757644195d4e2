//! The error of a check.

use std::error::Error as StdError;
use std::fmt;

/// What to do about a fence that was not accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The fence is older than one that was accepted, or it is [`Fence::NONE`](crate::Fence::NONE). The hold is over:
    /// its holder has to take the lock again.
    Stale,
    /// The database could not check the fence now. Roll back, and run the whole transaction again.
    Retry,
    /// The check cannot work as it was called or set up. The message says what to change.
    Invalid,
}

/// A fence was not accepted. Nothing may be written under it.
#[derive(Debug)]
pub struct Error {
    kind: ErrorKind,
    message: String,
    source: Option<Box<dyn StdError + Send + Sync>>,
}

/// The result of a check.
pub type Result<T, E = Error> = std::result::Result<T, E>;

impl Error {
    pub(crate) fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into(), source: None }
    }

    #[cfg(any(feature = "rusqlite", feature = "tokio-postgres", feature = "sqlx", feature = "sqlx-09"))]
    pub(crate) fn with_source(
        kind: ErrorKind,
        message: impl Into<String>,
        source: impl StdError + Send + Sync + 'static,
    ) -> Self {
        Self { kind, message: message.into(), source: Some(Box::new(source)) }
    }

    /// What to do about it.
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
