//! Methods of the types in the root of the crate.

use std::sync::Arc;
use std::time::Duration;

use super::in_root::HoldInfo;
use super::old;
use crate::client::info::Meta;
use crate::{
    Client, ClientBuilder, Event, EventKind, Events, Guard, Key, LockBuilder, Result, Transaction, Txid, Wait,
};

impl Client {
    old! {
        "use `lock`" pub fn mutex(&self, name: impl Into<Arc<str>>) -> LockBuilder {
            self.lock(name)
        }
    }
}

/// The old setters that both builders have.
macro_rules! options {
    () => {
        old! {
            "use `queue_ttl`" pub fn patience(self, queue_ttl: Duration) -> Self {
                self.queue_ttl(queue_ttl)
            }

            "use `local_queue`" pub fn local_hand_off(self, on: bool) -> Self {
                self.local_queue(on)
            }

            "use `retry`" pub fn backoff<I>(self, delays: impl Fn() -> I + Send + Sync + 'static) -> Self
            where
                I: Iterator<Item = Duration> + Send + 'static,
            {
                self.retry(delays)
            }

            "it has no effect: fences rise without it, and a quorum has `retention`"
            pub fn fence_memory(self, _memory: Duration) -> Self {
                self
            }
        }
    };
}

impl ClientBuilder {
    options!();
}

impl LockBuilder {
    options!();
}

impl Guard {
    old! {
        "use `owner`, `fence`, `held_for`, `remaining` and `expires_at`" pub fn info(&self) -> HoldInfo {
            let no_purpose = None;
            let Meta { host, pid, .. } = Meta::of_this_process(no_purpose);
            // `HoldInfo` always names an owner. For a lock without one, it names this process.
            let owner = match self.owner() {
                Some(owner) => owner.to_owned(),
                None => format!("{host}:{pid}"),
            };
            HoldInfo {
                owner,
                fence: self.fence(),
                held_for: self.held_for(),
                remaining: self.remaining(),
                deadline: self.expires_at(),
            }
        }
    }
}

impl Wait<Transaction> {
    old! {
        "await it directly" pub async fn begin(self) -> Result<Transaction> {
            self.await
        }

        "use `Transaction::outcome_retention`" pub fn outcome_memory(self, memory: Duration) -> Self {
            Self::new(async move |timeout: Option<Duration>| {
                let transaction = with_timeout(self, timeout).await?;
                Ok(transaction.outcome_retention(memory))
            })
        }
    }
}

/// Limits the wait if there is a timeout. Otherwise the wait keeps the limit that it has.
pub(super) fn with_timeout<T>(wait: Wait<T>, timeout: Option<Duration>) -> Wait<T> {
    match timeout {
        Some(timeout) => wait.timeout(timeout),
        None => wait,
    }
}

impl Txid {
    old! {
        "set the fields" pub fn new(lock: Key, until: u64, bits: u128) -> Self {
            Self { lock, until, bits }
        }

        "use the field" pub fn lock(&self) -> &Key {
            &self.lock
        }

        "use the field" pub fn until(&self) -> u64 {
            self.until
        }

        "use the field" pub fn bits(&self) -> u128 {
            self.bits
        }
    }
}

impl Events {
    old! {
        "use `recv` and `skipped`" pub async fn recv_counting(&mut self, skipped: &mut u64) -> Option<Event> {
            let before = self.skipped();
            let event = self.recv().await;
            *skipped += self.skipped() - before;
            event
        }
    }
}

impl EventKind {
    old! {
        "match on the kind" pub fn name(&self) -> &'static str {
            match self {
                Self::Waiting { .. } => "waiting",
                Self::Unavailable { .. } => "unavailable",
                Self::Acquired { .. } => "acquired",
                Self::NotAcquired { .. } | Self::Cancelled { .. } => "not_acquired",
                Self::Renewed { .. } => "renewed",
                Self::Suspect { .. } => "suspect",
                Self::Lost { .. } => "lost",
                Self::Degraded { .. } => "degraded",
                Self::PassedOn { .. } => "handed_on",
                Self::Released { .. } => "released",
                Self::Committed { .. } => "committed",
                Self::RolledBack { .. } => "rolled_back",
                Self::CommitUnknown { .. } => "commit_unknown",
                // These states of a transaction had names of their own. All other states are "transaction_decided".
                Self::Transaction { state: "unknown", .. } => "transaction_unknown",
                Self::Transaction { state: "unreadable", .. } => "record_unreadable",
                Self::Transaction { state: "step_failed", .. } => "saga_step_failed",
                Self::Transaction { state: "compensated", .. } => "saga_compensated",
                Self::Transaction { state: "stuck", .. } => "saga_stuck",
                Self::Transaction { .. } => "transaction_decided",
                Self::NodeDown { .. } => "node_down",
                Self::NodeUp => "node_up",
                Self::MembersChanged { .. } => "members_changed",
            }
        }
    }
}
