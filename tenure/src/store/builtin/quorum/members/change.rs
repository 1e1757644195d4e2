//! Changing the members while locks are held, by joint consensus.
//!
//! ```text
//!   read the members ──▶ write (old and new) ──▶ wait ──▶ copy the notes ──▶ write (new)
//! ```
//!
//! After the first write a majority of the old members and a majority of the new ones have to agree. The change then waits for
//!
//! 1. `members_ttl`: after that no client uses the old members alone;
//! 2. `longest_ttl`: after that no hold is left that the old members granted alone, and the new ones did not take in;
//! 3. `retention`: after that nobody has to remember the fences of those holds, which the new members never knew.
//!
//! Two changes that begin at once could stop each other. So a client holds a lock of the quorum itself until both groups are
//! written. Safety does not depend on that lock: before a change writes anything, the nodes promise to take no earlier epoch. So
//! they refuse a change that was held up while another one began.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use serde::Serialize;

use super::View;
use super::stored::{Membership, change_key, members_key, remove};
use crate::base::error::{Error, Result, invalid};
use crate::record::{Acquire, Op, Outcome, Permits, Reply, RequestId};
use crate::store::builtin::quorum::node::{Trust, with_reasons};
use crate::store::builtin::quorum::voters::Voters;
use crate::store::builtin::quorum::{Inner, Quorum, unavailable};

/// For how long a client that begins a change may keep others from it.
const BEGINNING: Duration = Duration::from_secs(30);

/// The members of a quorum or a ring.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Members {
    /// Rises with each change; zero before the first one.
    pub epoch: u64,
    /// The names of the members. While a change is under way, the members before it.
    pub members: Vec<String>,
    /// The members after the change that is under way, if there is one.
    pub becoming: Option<Vec<String>>,
}

/// The progress of a change of members or options.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "step", rename_all = "snake_case")]
#[non_exhaustive]
pub enum ChangeStep {
    /// The old and the new members both have to agree from now on.
    Joint {
        /// For how long.
        wait_ms: u64,
    },
    /// The new members are enough.
    Done,
    /// No lock is granted or renewed, until nothing is left of the clients with the options before.
    Paused {
        /// For how long.
        wait_ms: u64,
    },
}

/// A change that has begun: the view with the old and the new members, and the names of the new ones.
type Begun = (View, Vec<String>);

impl Quorum {
    /// Reads the members.
    ///
    /// # Errors
    ///
    /// [`Unavailable`](crate::ErrorKind::Unavailable) where no majority of the known members answers,
    /// [`Invalid`](crate::ErrorKind::Invalid) where this client has other members or options than the quorum.
    ///
    /// # Cancel safety
    ///
    /// Nothing is left behind.
    pub async fn members(&self) -> Result<Members> {
        let view = self.0.read_members(Duration::ZERO).await?;
        view.options.check()?;
        let mut groups = view.membership.groups.iter().cloned();
        let members = groups.next().unwrap_or_default();
        Ok(Members { epoch: view.membership.epoch, members, becoming: groups.next() })
    }

    /// Replaces all members by those named. Locks that are held stay held, and notes are copied. In a ring the members keep
    /// their weights, a member that replaces another one gets its weight, and further ones have the weight 1.
    ///
    /// It takes `members_ttl`, `longest_ttl` and `retention` together, 130 s by default. Meanwhile a majority of the old
    /// and one of the new members have to agree.
    ///
    /// If a change was interrupted, name the members after it to finish it, or those before it to undo it.
    ///
    /// # Errors
    ///
    /// [`Unavailable`](crate::ErrorKind::Unavailable) where another change is under way or was interrupted, where a new member
    /// does not answer, or no majority of the old or new members. [`members`](Self::members) tells which members are in force
    /// then. The same where the locks of a member that leaves would depend on one that is down or has no vote.
    /// [`Invalid`](crate::ErrorKind::Invalid) where a new member has notes of its own. Those of a former member are deleted.
    ///
    /// # Cancel safety
    ///
    /// When the future is dropped, the change may be under way. Locks can be used meanwhile. To end the change, call this again.
    /// That may fail for 30 s.
    pub async fn change_members(&self, names: &[&str], progress: impl Fn(ChangeStep) + Send + Sync) -> Result<()> {
        if names.is_empty() {
            return Err(invalid("the last member cannot be removed: a quorum needs at least one"));
        }
        if names.iter().collect::<BTreeSet<_>>().len() < names.len() {
            return Err(invalid("a member is named twice. It must not vote twice"));
        }
        let inner = &self.0;
        let lock = Acquire {
            id: RequestId::new(inner.env.bits()),
            permits: Permits::EXCLUSIVE,
            ttl: BEGINNING.min(inner.longest_ttl),
            meta: Bytes::new(),
            fence: 0,
            ..inner.view().membership.entry()
        };
        let reply = inner.acquire(&change_key(), &lock).await?;
        if !matches!(reply.outcome, Outcome::Held { .. }) {
            return Err(unavailable("another change of members is under way. Wait until it ends"));
        }
        let begun = inner.begin_change(names).await;
        let _ = inner.release(&change_key(), &remove(lock.id)).await;
        match begun? {
            Some((both, members)) => inner.end_change(&both, members, progress).await,
            None => Ok(()),
        }
    }
}

impl Inner {
    /// Writes the members before and after the change together: from now on both have to agree. Returns both, and those after
    /// it; `None` if there is nothing to change.
    fn begin_change<'a>(self: &'a Arc<Self>, names: &'a [&'a str]) -> BoxFuture<'a, Result<Option<Begun>>> {
        Box::pin(async move {
            let before = self.read_members(Duration::ZERO).await?;
            let members: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
            let groups = match &before.membership.groups[..] {
                [present] if *present == members => return Ok(None),
                [present] => vec![present.clone(), members.clone()],
                both if both.contains(&members) => both.to_vec(),
                _ => {
                    return Err(unavailable(format!(
                        "another change of members is under way or was interrupted: {}. Wait until it ends, or finish or undo it",
                        before.membership
                    )));
                }
            };
            let mut weights = before.membership.weights.clone();
            let only_in = |group: usize| {
                groups[group].iter().filter(|name| !groups[1 - group].contains(name)).collect::<Vec<_>>()
            };
            for (old, new) in only_in(0).into_iter().zip(only_in(1)).filter(|_| before.groups.len() == 1) {
                weights.extend(before.membership.weights.get(old).map(|weight| (new.clone(), *weight)));
            }
            let mut both = self.resolve(Membership::new(0, groups, weights))?;
            if !before.is_changing() {
                self.check_staying(&both).await?;
            }
            for node in both.nodes().into_iter().filter(|node| !before.nodes().contains(node)) {
                self.admit(node).await?;
            }

            // The epoch is fixed before anything is written. If somebody else changes the members later, that change has a later
            // epoch, and the nodes refuse this one.
            let key = &members_key();
            let seen = both.nodes().into_iter().map(|node| self.record_at(node, key));
            let seen = join_all(seen).await.into_iter().flatten().map(|snapshot| snapshot.record.fence);
            // Multiples of eight, with room before each: a node that refuses a write gives it the next fence.
            let next = (seen.fold(before.membership.epoch, u64::max) + 16) & !7;
            both.membership.epoch = next.max(self.now() & !7);
            // An entry with an epoch before that is a promise to take no earlier one, because a node takes only later fences.
            let promise = Acquire {
                id: RequestId::new(self.env.bits()),
                ttl: Duration::from_secs(1),
                meta: Bytes::new(),
                fence: both.membership.epoch - 4,
                ..both.membership.entry()
            };
            self.write(&promise, None, &both, &both.majority()).await?;
            // Another change may have been written before the promise. If so, it can be read now.
            if self.read_members(Duration::ZERO).await?.membership != before.membership {
                return Err(unavailable("somebody else has just changed the members. Look at them, and try again"));
            }
            let written = self.env.now();
            self.write(&both.membership.entry(), Some(&before.membership), &both, &both.majority()).await?;
            self.follow(View { read_at: Some(written), ..both.clone() });
            self.store_options(&both).await?;
            Ok(Some((both, members)))
        })
    }

    /// Waits until nothing depends on the members before the change alone, and writes those after it.
    async fn end_change(
        self: &Arc<Self>,
        both: &View,
        members: Vec<String>,
        progress: impl Fn(ChangeStep) + Send + Sync,
    ) -> Result<()> {
        let wait = self.options(both).drain_time() + self.node_timeout;
        progress(ChangeStep::Joint { wait_ms: wait.as_millis() as u64 });
        self.env.sleep(wait).await;
        let after =
            self.resolve(Membership::new(both.membership.epoch + 4, vec![members], both.membership.weights.clone()))?;
        self.copy_notes(both, &after).await.map_err(|error| {
            let message = format!(
                "the notes of jobs could not be copied to the new members: {error}. Finish or undo the change later"
            );
            Error::with_source(error.kind(), message, error)
        })?;
        let written = self.env.now();
        // Former members get them as well, for the clients that still ask them.
        self.write(&after.membership.entry(), Some(&both.membership), both, &after.majority()).await?;
        self.follow(View { read_at: Some(written), ..after });
        progress(ChangeStep::Done);
        Ok(())
    }

    /// Refuses to take a member away that works while another one stays that does not: holds would come to depend on that one.
    async fn check_staying(&self, both: &View) -> Result<()> {
        let (old, new) = (&both.groups[0], &both.groups[1]);
        if !self.is_ring && new.len() >= old.len() {
            return Ok(());
        }
        let fault = async |node: usize| match self.record_at(node, &members_key()).await {
            Ok(seen) => (self.trust(node, seen.now, Duration::ZERO) == Trust::None).then(|| self.has_no_vote(node)),
            Err(error) => Some(error),
        };
        let faults = join_all(old.iter().copied().map(fault)).await;
        let (staying, leaving): (Vec<_>, Vec<_>) = old.iter().zip(faults).partition(|(node, _)| new.contains(node));
        let faults: Vec<Error> = staying.into_iter().filter_map(|(_, fault)| fault).collect();
        if faults.is_empty() || leaving.iter().all(|(_, fault)| fault.is_some()) {
            return Ok(());
        }
        let what = "the members were not changed, because locks would be lost to a member that does not work. Wait for that one, \
                    or replace it first";
        Err(with_reasons(what, &faults))
    }

    /// Has a new member vote at once. It had no holds before, so it cannot have forgotten one.
    async fn admit(self: &Arc<Self>, node: usize) -> Result<()> {
        self.clear_notes(node).await?;
        self.query(node, |store| async move { store.mark(true).await }).await?;
        match self.trust(node, self.env.wall(), Duration::ZERO) {
            Trust::None => Err(self.cannot_vote()),
            _ => Ok(()),
        }
    }

    /// Writes an entry to the record of the members at those nodes, in place of the membership `before`. Enough nodes have to take
    /// it under its own fence.
    async fn write(
        self: &Arc<Self>,
        entry: &Acquire,
        before: Option<&Membership>,
        nodes: &View,
        enough: &Voters,
    ) -> Result<()> {
        let (key, op) = (&members_key(), &Op::Acquire(entry.clone()));
        let replies = nodes.nodes().into_iter().map(|node| async move { (node, self.apply_at(node, key, op).await) });
        let (mut written, mut outdated, mut errors) = (Vec::new(), Vec::new(), Vec::new());
        for (node, reply) in join_all(replies).await {
            match reply {
                Ok(Reply { outcome: Outcome::Held { fence, .. }, .. }) if fence == entry.fence => written.push(node),
                Ok(_) => {
                    outdated.push((node, remove(entry.id)));
                    errors.push(self.node(node).objection("somebody else changes the members"));
                }
                Err(error) => errors.push(error),
            }
        }
        let is_enough = enough.agree(|node| written.contains(&node));
        if let Some(before) = before.filter(|_| is_enough) {
            outdated.extend(written.into_iter().map(|node| (node, remove(before.id()))));
        }
        self.release_later(key, outdated);
        match is_enough {
            true => Ok(()),
            false => Err(with_reasons("too few nodes took the new members", &errors)),
        }
    }
}
