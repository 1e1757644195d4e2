//! What happens to the locks of a client, and how a program reads these events. `listeners.rs` delivers them.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use tenure_fence::Fence;
use tokio::sync::broadcast::{self, error::RecvError};
use tracing::Level;

use crate::base::env;
use crate::base::error::ErrorKind;
use crate::base::key::Key;
use crate::base::loss::{BrokenBy, Loss};
use crate::base::one_line::OneLine;
use crate::record::Txid;

/// Something that happened to a lock of this client, or to a node of its store.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Event {
    /// The name of the lock. For [`EventKind::NodeDown`] and [`EventKind::NodeUp`] it is the name of the node, as in
    /// [`NodeHealth::node`](crate::NodeHealth::node), and for [`EventKind::MembersChanged`] the kind of the store.
    pub name: Key,
    /// What happened.
    pub kind: EventKind,
    /// A field in [`EventKind::Lost`] would break the patterns of programs.
    pub(super) broken_by: BrokenBy,
}

/// What happened.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum EventKind {
    /// The lock was busy, and the request was queued.
    Waiting {
        /// At most this many requests are ahead of it.
        ahead: u32,
    },
    /// The store has failed for 10 s. The wait for the lock goes on. This is reported once for each outage.
    Unavailable {
        /// How long the store has failed.
        lasted: Duration,
        /// The last error.
        error: String,
    },
    /// The lock was granted.
    Acquired {
        /// The fence of this grant.
        fence: Fence,
        /// The time since the call.
        waited: Duration,
        /// A notification told the waiter of its grant.
        notified: bool,
    },
    /// An attempt ended without the lock.
    NotAcquired {
        /// The time since the call.
        waited: Duration,
        /// The kind of the error that the caller got; `None` if `try_lock` found the lock busy.
        error: Option<ErrorKind>,
    },
    /// The future of an attempt was dropped.
    Cancelled {
        /// The time since the call.
        waited: Duration,
    },
    /// The hold was renewed.
    Renewed {
        /// The time for which it is certain now.
        remaining: Duration,
    },
    /// A renewal failed. The lock is still held, and the renewal is tried again.
    Suspect {
        /// The time for which the lock is still certainly held.
        remaining: Duration,
        /// Why the renewal failed.
        error: String,
    },
    /// The lock was lost while it was held. The work that it protects has to stop. If only the release of a guard finds
    /// the loss, this comes in place of [`Released`](Self::Released). A proxy that sends a release to the store twice makes
    /// it look like such a loss. The event's text says who broke the lock, if the client knows that.
    Lost {
        /// The fence of the lost grant.
        fence: Fence,
        /// How it was lost.
        loss: Loss,
        /// The time since the grant.
        held: Duration,
    },
    /// The store failed, and the [fallback](crate::ClientBuilder::fallback) handler allowed to go on with another lock
    /// or without any. Two processes may be at work now.
    Degraded {
        /// Whether another lock is held instead.
        locked: bool,
        /// The store's error.
        error: String,
    },
    /// The lock was passed to the next task of this process without asking the store.
    PassedOn {
        /// The time since the grant.
        held: Duration,
        /// The fence of the next task.
        fence: Fence,
    },
    /// The lock was released, and no loss is known.
    Released {
        /// The time since the grant.
        held: Duration,
        /// Whether the store confirmed that it still had the lock for us. For a guard, `false` proves no loss: the
        /// release was repeated, was answered after the hold's deadline, or was given up.
        was_ours: bool,
    },
    /// A fenced commit under this lock, the first of its locks, was carried out.
    Committed {
        /// The name of the commit.
        txid: Txid,
        /// The time since the call.
        took: Duration,
    },
    /// A fenced commit wrote nothing, and never will.
    RolledBack {
        /// The name of the commit.
        txid: Txid,
        /// The time since the call.
        took: Duration,
        /// Why, in one word: the label `outcome` of the metric `rolled_back_total`.
        cause: &'static str,
        /// Why, in a sentence.
        message: String,
    },
    /// A fenced commit got no reply, or its future was dropped. Either everything was written or nothing.
    CommitUnknown {
        /// The name of the commit, for [`Client::resolve`](crate::Client::resolve).
        txid: Txid,
        /// The time since the call.
        took: Duration,
        /// Why, in one word: the label `outcome` of the metric `commits_unknown_total`.
        cause: &'static str,
    },
    /// Something happened to a two-phase transaction or a saga of `tenure-transactions` under this lock.
    Transaction {
        /// The transaction's id, or the saga's name and id: `order/42`.
        id: String,
        /// `committed`, `rolled_back` or `unknown`; of a saga `step_failed`, `compensated` or `stuck`; `unreadable` if
        /// its journal record cannot be read. The states `unknown`, `stuck` and `unreadable` are logged as warnings.
        state: &'static str,
        /// The details, in a sentence.
        message: String,
    },
    /// The store failed three times in a row, and the event has the store's kind as its name. Or one node of a quorum or
    /// a ring did, and the event has the name of that node. **A quorum may then still work.** Each of its nodes is
    /// reported once a minute at most, and only while the client is used.
    NodeDown {
        /// The last error.
        error: String,
    },
    /// A node that was down answers again.
    NodeUp,
    /// The store has other members than before. This is reported twice for a change: when the old and the new members
    /// begin to decide together, and when the new ones decide alone.
    MembersChanged {
        /// The present members, as in [`NodeHealth::node`](crate::NodeHealth::node).
        members: Vec<String>,
    },
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = &self.name;
        match &self.kind {
            EventKind::Waiting { ahead } => write!(f, "{name}: waiting, {ahead} ahead"),
            EventKind::Unavailable { lasted, error } => {
                write!(f, "{name}: still waiting; the store has failed for {lasted:?}: {error}")
            }
            EventKind::Acquired { fence, waited, .. } => {
                write!(f, "{name}: acquired with fence {fence} after {waited:?}")
            }
            EventKind::NotAcquired { waited, error: None } => write!(f, "{name}: not acquired after {waited:?}: busy"),
            EventKind::NotAcquired { waited, error: Some(error) } => {
                write!(f, "{name}: not acquired after {waited:?}: {error:?}")
            }
            EventKind::Cancelled { waited } => write!(f, "{name}: cancelled after {waited:?}"),
            EventKind::Renewed { remaining } => write!(f, "{name}: renewed, held for at least {remaining:?}"),
            EventKind::Suspect { remaining, error } => {
                write!(f, "{name}: a renewal failed, held for at least {remaining:?}: {error}")
            }
            EventKind::Lost { fence, loss, .. } => {
                write!(f, "{name}: lost with fence {fence}: {loss}{}", self.broken_by)
            }
            EventKind::Degraded { locked: true, error } => write!(f, "{name}: another lock is held instead: {error}"),
            EventKind::Degraded { locked: false, error } => write!(f, "{name}: going on without a lock: {error}"),
            EventKind::PassedOn { held, fence } => write!(f, "{name}: passed on with fence {fence} after {held:?}"),
            EventKind::Released { held, was_ours: true } => write!(f, "{name}: released after {held:?}"),
            EventKind::Released { held, was_ours: false } => {
                write!(f, "{name}: released after {held:?}, but the store did not confirm that we still held it")
            }
            EventKind::Committed { txid, took } => write!(f, "{name}: {txid} committed after {took:?}"),
            EventKind::RolledBack { txid, took, message, .. } => {
                write!(f, "{name}: {txid} rolled back after {took:?}: {message}")
            }
            EventKind::CommitUnknown { txid, took, .. } => {
                write!(f, "{name}: after {took:?} it is unknown whether {txid} was committed")
            }
            EventKind::Transaction { id, message, .. } => write!(f, "{name}: transaction {id}: {message}"),
            EventKind::NodeDown { error } => write!(f, "node {name} is down: {error}"),
            EventKind::NodeUp => write!(f, "node {name} is up again"),
            EventKind::MembersChanged { members } => write!(f, "the members of {name} are now {}", members.join(", ")),
        }
    }
}

impl Event {
    /// The name of the lock, unless the event is about the store.
    pub(super) fn lock(&self) -> Option<&str> {
        match self.kind {
            EventKind::NodeDown { .. } | EventKind::NodeUp | EventKind::MembersChanged { .. } => None,
            _ => Some(self.name.as_str()),
        }
    }

    /// Writes the event to the log: as a warning if somebody may have to act, and otherwise at the level `DEBUG`.
    pub(super) fn log(&self) {
        let is_warning = matches!(
            self.kind,
            EventKind::Lost { .. }
                | EventKind::Suspect { .. }
                | EventKind::Degraded { .. }
                | EventKind::Unavailable { .. }
                | EventKind::NodeDown { .. }
                | EventKind::CommitUnknown { .. }
                | EventKind::Transaction { state: "unknown" | "unreadable" | "stuck", .. }
        );

        // `env::log` may write the line later and on another thread, so its closure needs a copy.
        let event = self.clone();
        if is_warning {
            env::log(Level::WARN, move || tracing::warn!(target: "tenure", lock = event.lock(), "{}", OneLine(&event)));
        } else {
            env::log(Level::DEBUG, move || tracing::debug!(target: "tenure", "{}", OneLine(event)));
        }
    }
}

/// The events of a client, from the call of [`Client::events`](crate::Client::events) on.
#[derive(Debug)]
pub struct Events {
    receiver: broadcast::Receiver<Event>,
    skipped: u64,
}

impl Events {
    pub(super) fn new(receiver: broadcast::Receiver<Event>) -> Self {
        Self { receiver, skipped: 0 }
    }

    /// The next event; `None` when the client and all its guards are gone. A reader that falls more than 1,024 events
    /// behind skips the oldest.
    ///
    /// # Cancel safety
    ///
    /// No event is lost when the future is dropped.
    pub async fn recv(&mut self) -> Option<Event> {
        loop {
            match self.receiver.recv().await {
                Ok(event) => return Some(event),
                Err(RecvError::Lagged(skipped)) => self.skipped += skipped,
                Err(RecvError::Closed) => return None,
            }
        }
    }

    /// The number of events that this reader has skipped so far.
    pub fn skipped(&self) -> u64 {
        self.skipped
    }
}

/// The user's [`on_event`](crate::ClientBuilder::on_event).
pub(crate) type Callback = Arc<dyn Fn(&Event) + Send + Sync>;
