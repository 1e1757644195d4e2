//! The participants of two-phase transactions. Each stages its work, and then commits or drops it, as the coordinator
//! decides.
//!
//! ```text
//!               prepare                        commit
//!   (nothing) ───────────▶ staged, reserved ────────────▶ committed ─┐
//!       │                        │ rollback                          │ forget, and then a newer fence
//!       │ rollback               ▼                                   ▼
//!       └──────────────────▶ rolled back: a tombstone ───────────▶ (nothing)
//! ```

#[cfg(feature = "postgres")]
mod postgres;
#[cfg(feature = "redis")]
mod redis;
#[cfg(feature = "postgres")]
mod sql_work;

use std::fmt::{self, Debug};

use async_trait::async_trait;
use serde::{Deserialize, Serialize};
use tenure::{Error, ErrorKind, Fence, Result};

#[cfg(feature = "postgres")]
pub use self::postgres::PostgresParticipant;
#[cfg(feature = "postgres")]
#[doc(hidden)]
pub use self::postgres::tenants::{PostgresTenants, Tenants};
#[cfg(feature = "redis")]
pub use self::redis::{RedisOp, RedisParticipant, RedisWork};
#[cfg(feature = "postgres")]
pub use self::sql_work::{Param, SqlWork, Statement};
use crate::TransactionId;
use crate::decision::Decision;

/// A database, a folder or a service that takes part in two-phase transactions.
///
/// # Contract
///
/// Each method is one atomic step. It is durable before it is answered, and may be repeated, arrive late, or never
/// arrive. After an error, the step may have been carried out, or may yet be.
///
/// For each lock, a participant stores the newest fence it has seen. **`learn_fence`** is called when a holder begins.
/// From then on nobody with an older fence can prepare, so the holder can rely on what it reads. For each transaction,
/// it stores the staged work, or the outcome. The module `conformance` (feature `conformance`) checks all of this.
///
/// **`prepare`** checks these conditions in this order:
///
/// 1. If the transaction is already staged or committed, it is prepared.
/// 2. If it was rolled back: [`Vote::RolledBack`]. So a prepare that arrives late leaves nothing.
/// 3. If a newer fence was seen for the lock: [`Vote::Stale`].
/// 4. If something is staged for the lock under an older fence: [`Vote::InDoubt`]. The current holder must not build
///    on unfinished work.
/// 5. If the work cannot be done: [`Vote::Unable`].
///
/// Otherwise it stores the fence, stages the work, and **reserves** what the commit needs, so that nothing can prevent
/// the commit. For example, it withdraws the money instead of only checking the balance. It also deletes the outcomes
/// of older transactions under this lock that it [may forget](Self::forget).
///
/// **`commit`** does the staged work. **`rollback`** drops it and returns what was reserved. If nothing is staged, it
/// stores a tombstone, unless the lock has seen a newer fence, which refuses a late prepare anyway.
///
/// # Cancel safety
///
/// For every method: a dropped future is like an error. The step is carried out completely or not at all, and recovery
/// settles the transaction.
#[async_trait]
pub trait Participant: Debug + Send + Sync + 'static {
    /// Its name in the records of transactions. It is unique within a coordinator.
    fn name(&self) -> &str;

    /// Its location for messages and records, without a password. `tenure tx recover` connects to it.
    fn location(&self) -> String;

    /// Stores the fence of a lock's new holder, if it is newer.
    async fn learn_fence(&self, lock: &str, fence: Fence) -> Result<()>;

    /// Stages the work.
    async fn prepare(&self, branch: &Branch, work: &[u8]) -> Result<Vote>;

    /// Does the staged work.
    async fn commit(&self, branch: &Branch) -> Result<Ack>;

    /// Drops the staged work, and refuses a later prepare.
    async fn rollback(&self, branch: &Branch) -> Result<Ack>;

    /// Allows it to delete the outcome of the transaction, once the lock has seen a newer fence. Does nothing to staged
    /// work.
    async fn forget(&self, branch: &Branch) -> Result<()>;

    /// The transactions that it may not forget yet, under this lock or under any. The oldest fence comes first.
    async fn list(&self, lock: Option<&str>) -> Result<Vec<Share>>;

    /// Whether work may be staged under this lock. If so, the coordinator [lists](Self::list) it before a prepare, and
    /// first settles what the same hold left. Implement it if a list takes long.
    async fn may_have_staged(&self, _lock: &str) -> Result<bool> {
        Ok(true)
    }

    /// Where a prepare would work now. The coordinator stores it in the record of each transaction.
    ///
    /// A wrapper must forward this method and [`settle_at`](Self::settle_at), or recovery cannot tell tenants apart.
    async fn site(&self) -> Result<Site> {
        Ok(Site::default())
    }

    /// Commits or rolls back work that was prepared at this site. If the participant may be working somewhere else, it
    /// changes nothing, and fails with [`Mismatch`](ErrorKind::Mismatch).
    async fn settle_at(&self, site: &Site, branch: &Branch, decision: Decision) -> Result<Ack> {
        if let Some(recorded) = &site.schemas
            && !self.site().await?.schemas.is_some_and(|ours| ours.starts_with(recorded))
        {
            let message = format!(
                "the participant {:?} was left alone, because the transaction {} needs the search path {}, and its \
                 `site` reports another or none: run `tenure tx recover`. A wrapper must forward `site` and `settle_at`",
                self.name(),
                branch.id,
                recorded.join(",")
            );
            return Err(Error::new(ErrorKind::Mismatch, message));
        }

        match decision {
            Decision::Commit => self.commit(branch).await,
            Decision::RollBack => self.rollback(branch).await,
        }
    }
}

/// What recovery must know of a participant besides its [location](Participant::location).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Site {
    /// The schemas of its search path. `None` means unknown, and never the default schema.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schemas: Option<Vec<String>>,
    /// The setting `search_path` that has led to the `schemas`. It leads to others if the work changes the role.
    /// Version 0.1.6 writes none, and drops it when it rewrites a record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub search_path: Option<String>,
    /// The name and port of each host, if it has several. The location only names the first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hosts: Vec<(String, u16)>,
}

/// A transaction, as participants know it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Branch {
    /// The transaction.
    pub id: TransactionId,
    /// The lock that protects it.
    pub lock: String,
    /// The fence of the hold.
    pub fence: Fence,
}

/// The answer to a prepare. After any other than `Prepared`, nothing is staged.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Vote {
    /// It can commit, and will when it is told to.
    Prepared,
    /// It refuses, because the lock has a newer holder.
    Stale {
        /// The newest fence.
        newest: Fence,
    },
    /// It refuses, because the transaction was already rolled back.
    RolledBack,
    /// It refuses, because a transaction of an earlier hold is not settled. Recovery settles it.
    InDoubt {
        /// That transaction.
        id: TransactionId,
    },
    /// It cannot do the work, for this reason.
    Unable(String),
}

impl fmt::Display for Vote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Prepared => f.write_str("it is prepared"),
            Self::Stale { newest } => write!(f, "the lock has a newer holder, with fence {newest}"),
            Self::RolledBack => f.write_str("the transaction was already rolled back there"),
            Self::InDoubt { id } => {
                write!(
                    f,
                    "the transaction {id} of an earlier hold was not settled there: recover, and read the data again"
                )
            }
            Self::Unable(reason) => f.write_str(reason),
        }
    }
}

/// The answer to a commit or a rollback.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ack {
    /// It is done, now or before.
    Done,
    /// It did something else before, and cannot follow the decision any more.
    Heuristic(HeuristicAction),
}

/// What a participant did without or against the decision, usually because an operator intervened.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum HeuristicAction {
    /// It committed.
    Commit,
    /// It rolled back.
    RollBack,
    /// It lost the staged work.
    Lose,
}

impl fmt::Display for HeuristicAction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Commit => "committed",
            Self::RollBack => "rolled back",
            Self::Lose => "lost the staged work",
        })
    }
}

/// A participant's part of a transaction. It is *staged* from the prepare until the commit or rollback. Afterwards the
/// participant keeps its outcome until it [may forget](Participant::forget) the transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Share {
    /// The transaction.
    pub branch: Branch,
    /// The state of its work.
    pub state: ShareState,
}

/// The state of a participant's work in a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names say it")]
pub enum ShareState {
    Staged,
    Committed,
    RolledBack,
}

/// Work for one of the participants of this crate: operations for each of the three steps.
///
/// **Reserve instead of checking.** Others may change the data between prepare and commit. So withdraw in `reserve`
/// what the commit needs, and return it in `rollback`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[must_use]
pub struct Work<Op> {
    // The fields have defaults, because the first release omitted the steps without operations when it staged work.
    #[serde(default = "Vec::new")]
    reserve: Vec<Op>,
    #[serde(default = "Vec::new")]
    commit: Vec<Op>,
    #[serde(default = "Vec::new")]
    rollback: Vec<Op>,
}

impl<Op> Work<Op> {
    /// No work.
    pub fn new() -> Self {
        Self { reserve: Vec::new(), commit: Vec::new(), rollback: Vec::new() }
    }

    /// Adds an operation that runs at prepare.
    pub fn reserve(mut self, op: Op) -> Self {
        self.reserve.push(op);
        self
    }

    /// Adds an operation that runs at commit.
    pub fn commit(mut self, op: Op) -> Self {
        self.commit.push(op);
        self
    }

    /// Adds an operation that runs when a prepared transaction is rolled back.
    pub fn rollback(mut self, op: Op) -> Self {
        self.rollback.push(op);
        self
    }
}

impl<Op> Default for Work<Op> {
    fn default() -> Self {
        Self::new()
    }
}

impl<Op: Serialize> From<Work<Op>> for Vec<u8> {
    fn from(work: Work<Op>) -> Self {
        serde_json::to_vec(&work).expect("text and numbers can be written as JSON")
    }
}
