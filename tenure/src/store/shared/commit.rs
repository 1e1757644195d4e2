//! Fenced commits: a store that holds data besides locks can check a lock and write data in one atomic step.
//!
//! ```text
//!              ┌── commit ───▶ committed        everything was written
//!   undecided ─┤          └──▶ rolled back      a check failed, nothing was written
//!              └── resolve ──▶ rolled back      a tombstone refuses a commit that arrives later
//! ```
//!
//! The store keeps the decision for some time and never changes it. So a request whose reply was lost can be sent
//! again.

use std::fmt;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;

use crate::base::error::{ErrorKind, Result};
use crate::base::key::Key;
use crate::record::{RequestId, Txid};

/// A store that can carry out fenced commits; see [`Store::commit_store`](crate::store::Store::commit_store).
///
/// # Cancel safety
///
/// For both methods: when the future is dropped, the store may have decided, or may still decide. Ask again.
#[async_trait]
pub trait CommitStore: Send + Sync {
    /// Carries out all steps together, if every hold is still valid and every expected value is there. Otherwise it
    /// writes nothing.
    async fn commit(&self, commit: &Commit) -> Result<Verdict>;

    /// Rolls the transaction back, unless it is already decided.
    async fn resolve(&self, txid: &Txid) -> Result<Verdict>;
}

/// A transaction to carry out.
#[derive(Clone, Debug, PartialEq)]
pub struct Commit {
    /// Its name.
    pub txid: Txid,
    /// The holds that have to be valid, at least one.
    pub holds: Vec<CommitHold>,
    /// The expected values, which are checked first, and the writes, in order.
    pub steps: Vec<CommitStep>,
    /// How long the store keeps the outcome.
    pub retention: Duration,
}

/// A hold that has to be valid for a commit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommitHold {
    /// The lock's name.
    pub lock: Key,
    /// The request that was granted.
    pub id: RequestId,
    /// Its newest fence. When the hold was passed on within a process, the store learns the new fence from here.
    pub fence: u64,
}

/// One step of a transaction.
#[derive(Clone, PartialEq, Eq)]
pub enum CommitStep {
    /// A command that writes.
    Write {
        /// The command's name in Redis. Either it cannot fail, or its failure can be predicted.
        command: &'static str,
        /// The key.
        key: Bytes,
        /// The words that follow the key in the command.
        args: Vec<Bytes>,
    },
    /// A value that has to be there before the transaction writes anything.
    Expect {
        /// The key.
        key: Bytes,
        /// The string that has to be there; `None`: the key must not exist.
        value: Option<Bytes>,
    },
}

impl CommitStep {
    /// The key that it checks or writes.
    pub fn key(&self) -> &Bytes {
        match self {
            Self::Write { key, .. } | Self::Expect { key, .. } => key,
        }
    }
}

/// Omits the values: they belong to the user.
impl fmt::Debug for CommitStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Write { command, key, .. } => write!(f, "{command} {:?}", KeyForMessage(key)),
            Self::Expect { key, .. } => write!(f, "EXPECT {:?}", KeyForMessage(key)),
        }
    }
}

/// The type of collection that a command changes, as `TYPE` returns it; `None` for other commands.
pub(crate) fn collection_type_of(command: &str) -> Option<&'static str> {
    match command {
        "HSET" | "HDEL" => Some("hash"),
        "LPUSH" | "RPUSH" => Some("list"),
        "SADD" | "SREM" => Some("set"),
        "ZADD" => Some("zset"),
        _ => None,
    }
}

/// A store's decision on a transaction. After any other than `Committed`, nothing was written, and nothing ever will
/// be.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// It was carried out, now or before.
    Committed,
    /// A lock was no longer held: it expired, was released or broken, or granted to somebody else since.
    NotHeld {
        /// The lock.
        lock: Key,
    },
    /// A key did not have the expected value.
    Unexpected {
        /// The key.
        key: Bytes,
    },
    /// A key has another type than the command works on.
    WrongType {
        /// The key.
        key: Bytes,
    },
    /// The value to add to is not a whole number, or the sum would not fit into 64 bits.
    NotANumber {
        /// The key.
        key: Bytes,
    },
    /// The store does not allow this user to run a command.
    Denied {
        /// The command's name.
        command: String,
        /// Its key.
        key: Bytes,
    },
    /// It was resolved before it was committed.
    Resolved,
    /// The time for its commit is over, and the store has forgotten the outcome, if there was one.
    TooLate,
}

impl Verdict {
    /// Why nothing was written. `None` if the transaction was committed.
    pub(crate) fn why_not_committed(&self) -> Option<NotCommitted> {
        let about_key = |key, problem| format!("the key {:?} {problem}", KeyForMessage(key));
        match self {
            Self::Committed => None,
            Self::NotHeld { lock } => {
                let message = format!("the lock {lock:?} was no longer held");
                Some(NotCommitted { error_kind: ErrorKind::Lost, metric_label: "lost", message })
            }
            Self::Unexpected { key } => {
                let message = about_key(key, "does not have the expected value");
                Some(NotCommitted { error_kind: ErrorKind::RolledBack, metric_label: "unexpected", message })
            }
            Self::WrongType { key } => {
                let message = about_key(key, "has another type than the command works on");
                Some(NotCommitted { error_kind: ErrorKind::Invalid, metric_label: "refused", message })
            }
            Self::NotANumber { key } => {
                let message = about_key(key, "has no whole number, or the sum does not fit into 64 bits");
                Some(NotCommitted { error_kind: ErrorKind::Invalid, metric_label: "refused", message })
            }
            Self::Denied { command, key } => {
                let message =
                    format!("the store does not allow this user to run {command} on {:?}", KeyForMessage(key));
                Some(NotCommitted { error_kind: ErrorKind::Denied, metric_label: "refused", message })
            }
            // `resolve` rolls back a transaction that is not decided yet.
            Self::Resolved => {
                let message = "it was resolved before it was committed".to_owned();
                Some(NotCommitted { error_kind: ErrorKind::RolledBack, metric_label: "resolved", message })
            }
            // No earlier attempt has committed either: if one got no reply, `verdict_if_known` turns `TooLate` into an
            // error before this is called.
            Self::TooLate => {
                // This is about the user's call of `commit`. Nothing was written.
                let message = "it was committed too late: see outcome_retention".to_owned();
                Some(NotCommitted { error_kind: ErrorKind::RolledBack, metric_label: "late", message })
            }
        }
    }
}

/// Why the store has not committed a transaction.
pub(crate) struct NotCommitted {
    pub(crate) error_kind: ErrorKind,
    /// The value of the metrics' label `outcome`.
    pub(crate) metric_label: &'static str,
    pub(crate) message: String,
}

/// The beginning of a key, as text.
pub(crate) struct KeyForMessage<'a>(pub(crate) &'a [u8]);

impl fmt::Debug for KeyForMessage<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const MOST_BYTES: usize = 80;
        let Self(key) = self;
        let shown_bytes = key.len().min(MOST_BYTES);
        let start = String::from_utf8_lossy(&key[..shown_bytes]);
        let ellipsis = if key.len() > MOST_BYTES { "…" } else { "" };
        write!(f, "\"{}{ellipsis}\"", start.escape_debug())
    }
}
