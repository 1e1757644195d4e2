//! The members of a quorum. The nodes themselves list them, not the URL.
//!
//! Clients that name different nodes could each find a majority of their own, and both would hold the lock. So each node
//! stores the members: as a lock record with a reserved name, in which each [`Membership`] is a holder and its epoch is the
//! fence. A node takes only an epoch that is later than its last one.
//!
//! ```text
//!   epoch 0         epoch 8k                             epoch 8k + 4
//!   a b c    ──▶    (a b c) and (b c d)          ──▶     b c d
//!                   a majority of each must agree
//! ```
//!
//! A client reads the members from a majority of them and uses them for no longer than the option `members_ttl`. Then it
//! reads again, and follows the latest epoch that it finds. So a client that missed a change catches up, and a client that
//! cannot read the members stops.
//!
//! `change.rs` changes the members, and `options.rs` has the options that all clients share. `stored.rs` says how the
//! nodes store both, and `legacy.rs` reads the members of the first release.

use std::sync::{Arc, PoisonError};
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all, try_join};
use tokio::sync::oneshot;
use tracing::Level;

use self::stored::{Membership, is_reserved, lasts, members_key, options_key, remove};
use super::node::{Node, Trust, no_opener};
use super::voters::{Group, Voters, votes_needed};
use super::{Inner, Quorum, unavailable};
use crate::base::env::{self, Moment};
use crate::base::error::{Error, ErrorKind, Result, invalid};
use crate::base::key::Key;
use crate::record::{Acquire, Entry, Micros, Op, Permits, micros};
use crate::store::shared::{Snapshot, Store};

pub(super) mod change;
mod legacy;
pub(super) mod options;
pub(super) mod stored;

/// How soon a client reads the members again while too few nodes have a vote, or while the members change.
pub(super) const READ_AGAIN: Duration = Duration::from_millis(250);

/// The members that this client uses, and what it learned when it last read them.
#[derive(Clone, Debug)]
pub(super) struct View {
    pub(super) membership: Membership,
    /// The same groups, by the numbers of the nodes.
    pub(super) groups: Vec<Vec<usize>>,
    pub(super) read_at: Option<Moment>,
    /// No node knows any members.
    pub(super) is_new: bool,
    /// The nodes that have no vote.
    pub(super) without_vote: Vec<usize>,
    /// The nodes whose clocks are ahead of the others by more than the retention.
    pub(super) ahead: Vec<usize>,
    /// Why this client takes no new locks, if a node votes for other members.
    pub(super) conflict: Option<Error>,
    /// Whether the nodes have the options of this client.
    pub(super) options: Agreement,
}

/// Whether the nodes have the options of this client.
#[derive(Clone, Debug)]
pub(super) enum Agreement {
    /// Too few nodes have them, and none has others.
    NotStored,
    Same,
    Refused(Error),
}

impl Agreement {
    pub(super) fn check(&self) -> Result<()> {
        if let Self::Refused(error) = self { Err(error.clone()) } else { Ok(()) }
    }
}

impl View {
    pub(super) fn new(membership: Membership, groups: Vec<Vec<usize>>) -> Self {
        Self {
            membership,
            groups,
            read_at: None,
            is_new: false,
            without_vote: Vec::new(),
            ahead: Vec::new(),
            conflict: None,
            options: Agreement::NotStored,
        }
    }

    /// Whether a change of members is under way.
    pub(super) fn is_changing(&self) -> bool {
        self.groups.len() > 1
    }

    fn have_votes(&self, voters: &Voters) -> bool {
        voters.agree(|node| !self.without_vote.contains(&node))
    }

    /// Voters of whom `votes` of each group's size have to agree.
    pub(super) fn voters(&self, votes: impl Fn(usize) -> usize) -> Voters {
        let group = |members: &Vec<usize>| Group { members: members.clone(), votes: votes(members.len()) };
        Voters(self.groups.iter().map(group).collect())
    }

    pub(super) fn majority(&self) -> Voters {
        self.voters(|members| votes_needed(members, Permits::ALL))
    }

    /// Every member, once.
    pub(super) fn nodes(&self) -> Vec<usize> {
        self.majority().nodes()
    }
}

impl Quorum {
    /// Lets a new quorum grant locks at once, instead of after [`longest_ttl`](super::QuorumBuilder::longest_ttl).
    ///
    /// A node that has no data is new, or it lost its data and somebody may hold a lock that it forgot. Nobody can tell the two
    /// apart, so such a node has no vote for `longest_ttl`. Call this once, after the servers were started for the first time.
    /// Do not call it after a restart that lost data. It does nothing where all nodes have a vote.
    ///
    /// # Errors
    ///
    /// [`Unavailable`](crate::ErrorKind::Unavailable) where a node does not answer, [`Invalid`](crate::ErrorKind::Invalid) where
    /// a node has locks or belongs to another quorum, or the quorum has other options.
    ///
    /// # Cancel safety
    ///
    /// When the future is dropped, some of the nodes may have a vote already. Call it again.
    pub async fn init(&self) -> Result<()> {
        let inner = &self.0;
        let view = inner.read_members(Duration::ZERO).await?;
        if let Some(conflict) = &view.conflict {
            return Err(conflict.clone());
        }
        let all = view.voters(|members| members);
        view.options.check()?;
        if !view.is_new && view.have_votes(&all) {
            return inner.store_options(&view).await;
        }
        for (node, names) in inner.scan_all(&all).await? {
            if let Some(name) = names.iter().find(|name| !is_reserved(name)) {
                let node = &inner.node(node).name;
                return Err(invalid(format!(
                    "{node} has locks, such as {name:?}. Only a quorum that nobody has used can be initialised"
                )));
            }
        }
        let view = inner.register(true).await?;
        match view.have_votes(&all) {
            true => inner.store_options(&view).await,
            false => Err(inner.cannot_vote()),
        }
    }
}

impl Inner {
    /// The nodes that decide about a request for that lock. The members are read again if they are old.
    pub(super) async fn voters_now(self: &Arc<Self>, key: &Key, limit: u32) -> Result<Voters> {
        let mut view = self.fresh_view().await?;
        view.options.check()?;
        if view.is_new {
            view = self.register(false).await?;
        }
        let mut voters = self.granting(&view, key, limit);
        if !view.have_votes(&voters) {
            view = self.read_members(READ_AGAIN).await?;
            voters = self.granting(&view, key, limit);
        }
        match &view.conflict {
            // The lock on changes must be available, because a change solves the conflict.
            Some(conflict) if !is_reserved(key) => Err(conflict.clone()),
            _ if view.have_votes(&voters) => self.store_options(&view).await.map(|()| voters),
            // Nothing was sent to the nodes, so `init` finds them unused.
            _ => Err(unavailable(format!(
                "this quorum cannot grant locks yet: a node that is new or lost its data has no vote for {:?}. If nobody has \
                 used this quorum yet, run `tenure quorum init`",
                self.longest_ttl
            ))),
        }
    }

    /// The error if a node that is certainly new has no vote.
    pub(super) fn cannot_vote(&self) -> Error {
        unavailable(format!(
            "the nodes do not say how long they have been running, so they have no vote for {:?}. Allow their user +info and \
             +config|get",
            self.longest_ttl
        ))
    }

    /// The members, read no longer ago than `members_ttl`.
    pub(super) async fn fresh_view(self: &Arc<Self>) -> Result<Arc<View>> {
        let view = self.view();
        let age = view.read_at.map(|read_at| self.env.now() - read_at);
        if age.is_none_or(|age| age >= self.members_ttl) {
            return self.read_members(self.members_ttl).await;
        }
        // The members are read again in the background, so that no request waits for them. Former members may be stopped as
        // soon as a change has ended, so a client must notice that soon.
        let due = if view.is_changing() { READ_AGAIN.min(self.members_ttl / 2) } else { self.members_ttl / 2 };
        if age >= Some(due) && self.reading.try_lock().is_ok() {
            let inner = self.clone();
            self.executor.spawn(async move { _ = inner.read_members_now(due).await });
        }
        Ok(view)
    }

    /// Reads the members, unless somebody began to do so less than `age` ago, or after this call. So on a slow network the callers
    /// that wait together share one reading.
    ///
    /// This takes a task of its own. Renewals may wait for the reading, so a blocked caller must not hold it up. And if the caller
    /// has less time than a dead node takes, the node must count as failed all the same.
    pub(super) async fn read_members(self: &Arc<Self>, age: Duration) -> Result<Arc<View>> {
        let (inner, (result_to, result)) = (self.clone(), oneshot::channel());
        self.executor.spawn(async move { _ = result_to.send(inner.read_members_now(age).await) });
        result.await.unwrap_or_else(|_| Err(unavailable("the async runtime has ended")))
    }

    fn read_members_now(self: &Arc<Self>, age: Duration) -> BoxFuture<'_, Result<Arc<View>>> {
        Box::pin(async move {
            let called = self.env.now();
            let _reading = self.reading.lock().await;
            let mut view = self.view();
            if view.read_at.is_some_and(|read_at| self.env.now() - read_at < age || read_at > called) {
                return Ok(view);
            }
            let read = |store: Arc<dyn Store>| async move {
                let records = try_join(store.read(&members_key()), store.read(&options_key())).await?;
                // The marker tells each client later when the node lost its data. A client that may only read leaves it to others.
                store
                    .mark(false)
                    .await
                    .or_else(|error| if error.kind() == ErrorKind::Denied { Ok(()) } else { Err(error) })?;
                Ok(records)
            };
            let ask = |node| async move {
                let limit = || self.limit_at(node, || Permits::ALL);
                self.node(node).query_to_the_end(&self.env, limit, |store| Box::pin(read(store))).await
            };
            loop {
                let asked_at = self.env.now();
                let (records, enough) = self.gather_any(&view.majority(), ask).await;
                let (snapshots, options): (Vec<_>, Vec<_>) =
                    records.into_iter().map(|(node, (members, options))| ((node, members), (node, options))).unzip();
                let entries = snapshots.iter().flat_map(|(_, snapshot)| &snapshot.record.holders);
                let latest = entries.filter_map(Membership::read).max_by_key(|known| known.epoch);
                let is_new = latest.is_none();
                if let Some(later) = latest.filter(|latest| latest.epoch > view.membership.epoch) {
                    // The members that it names have to be asked, too. The former ones may be gone.
                    view = Arc::new(self.resolve(later)?);
                    continue;
                }
                enough?;
                if !self.would_know(&view, &snapshots) {
                    return Err(unavailable(
                        "too few members have kept their memory since this client last read the members, so they may have forgotten \
                     a change. Start the nodes that are away, or restart the client with the present members in its URL",
                    ));
                }
                if !is_new {
                    self.spread(&view.membership, &snapshots).await;
                }
                let options = self.learn_options(&view, &options).await;
                return self
                    .learn(View { read_at: Some(asked_at), is_new, options, ..View::clone(&view) }, &snapshots)
                    .await;
            }
        })
    }

    /// Writes the members to nodes that were away or forgot them, and to those that would soon forget them.
    async fn spread(&self, membership: &Membership, snapshots: &[(usize, Snapshot)]) {
        let mut writes = Vec::new();
        for (node, Snapshot { record, now }) in snapshots {
            // The first release gave its entries other ids.
            let is_same = |entry: &&Entry| {
                entry.id == membership.id() || Membership::read(entry).is_some_and(|known| known == *membership)
            };
            let known = record.holders.iter().find(is_same);
            if known.is_none_or(|entry| !lasts(entry, *now)) {
                let op =
                    Op::Acquire(Acquire { id: known.map_or(membership.id(), |entry| entry.id), ..membership.entry() });
                writes.push(async move { self.apply_at(*node, &members_key(), &op).await });
            }
        }
        join_all(writes).await;
    }

    /// Whether these nodes would know of a change since the members were last read: a majority has forgotten nothing since
    /// then, or all members have answered.
    fn would_know(&self, view: &View, snapshots: &[(usize, Snapshot)]) -> bool {
        let Some(read_at) = view.read_at else { return true };
        let age = self.env.now() - read_at;
        let answer = |node: usize| snapshots.iter().find(|(other, _)| *other == node).map(|(_, snapshot)| snapshot.now);
        // Their clocks may run faster by a hundredth.
        let has_kept = |node, now| self.node(node).trust(now, age + age / 100, Duration::ZERO) > Trust::None;
        view.majority().agree(|node| answer(node).is_some_and(|now| has_kept(node, now)))
            || view.nodes().into_iter().all(|node| answer(node).is_some())
    }

    /// Uses those members from now on, unless this client knows later ones.
    pub(super) fn follow(&self, view: View) -> Arc<View> {
        let mut present = self.view.write().unwrap_or_else(PoisonError::into_inner);
        if view.membership.epoch >= present.membership.epoch {
            if view.membership.epoch > present.membership.epoch {
                let members = view.membership.to_string();
                env::log(Level::INFO, move || tracing::info!(%members, "the members have changed"));
            }
            *present = Arc::new(view);
        }
        present.clone()
    }

    /// Finds the nodes of a membership. A member that is new to this client gets the next number.
    pub(super) fn resolve(&self, membership: Membership) -> Result<View> {
        let mut nodes = self.nodes.write().unwrap_or_else(PoisonError::into_inner);
        let mut number = |name: &String| {
            if let Some(number) = nodes.iter().position(|node| *node.name == **name) {
                return Ok(number);
            }
            let opener = self.opener.clone().ok_or_else(|| no_opener(name))?;
            nodes.push(Arc::new(Node::new(name, None, Some(opener), self.listeners.clone(), self.executor)));
            Ok(nodes.len() - 1)
        };
        let groups = membership.groups.iter().map(|group| group.iter().map(&mut number).collect());
        let groups = groups.collect::<Result<_>>()?;
        Ok(View::new(membership, groups))
    }

    // -- a quorum that is new, and nodes that lost their data ---------------------------------------------------------

    /// Writes the members of a new quorum to each of them. All have to take them: a node that did not could be the only one
    /// that another client names. In a ring a majority is enough, because one dead store must not stop the others.
    async fn register(&self, is_new: bool) -> Result<Arc<View>> {
        let _reading = self.reading.lock().await;
        let view = self.view();
        if !view.is_new && !is_new {
            return Ok(view);
        }
        let (key, entry) = (&members_key(), &Op::Acquire(view.membership.entry()));
        let all = if self.is_ring && !is_new { view.majority() } else { view.voters(|members| members) };
        let incomplete = |error: Error| {
            let message = format!(
                "a quorum that is new, or whose nodes lost their data, grants locks once all nodes have answered: {error}. If a \
                 node is gone for good, remove it from the URL of every client, then run `tenure quorum add` with a new one"
            );
            Error::with_source(error.kind(), message, error)
        };
        // No node takes the members before all have answered: otherwise a client that names fewer nodes would be refused.
        self.ask_all(&all, |store| async move { store.mark(is_new).await }).await.map_err(incomplete)?;
        let write = |store: Arc<dyn Store>| async move {
            store.apply(key, entry).await?;
            store.read(key).await
        };
        let snapshots = self.ask_all(&all, write).await.map_err(incomplete)?;
        self.learn(View { is_new: false, ..View::clone(&view) }, &snapshots).await
    }

    /// Uses those members from now on, which the nodes have told.
    async fn learn(&self, mut view: View, snapshots: &[(usize, Snapshot)]) -> Result<Arc<View>> {
        view.conflict = self.compare(&view, snapshots).await?;
        let has_no_vote = |(node, now): &(usize, Micros)| self.trust(*node, *now, Duration::ZERO) == Trust::None;
        let times = snapshots.iter().map(|(node, snapshot)| (*node, snapshot.now));
        view.without_vote = times.clone().filter(has_no_vote).map(|(node, _)| node).collect();
        // The nodes answered within `node_timeout` of each other.
        let latest = self.agreed_clock(times.clone().map(|(_, now)| now)) + micros(self.retention + self.node_timeout);
        view.ahead = times.filter(|(_, now)| *now > latest).map(|(node, _)| node).collect();
        Ok(self.follow(view))
    }

    /// Compares the members that the nodes know with those of this client. It fails if no majority knows the same ones.
    ///
    /// A node that lost its data takes the members of the first client that comes, also of one with a wrong URL. While the node
    /// has no vote, it has granted nothing to such clients, and this client writes its members over theirs. Once the node has
    /// a vote, this client takes no new locks, and keeps those that it holds.
    async fn compare(&self, view: &View, snapshots: &[(usize, Snapshot)]) -> Result<Option<Error>> {
        let ours = &view.membership;
        let known = snapshots.iter().flat_map(|(node, snapshot)| {
            let memberships = snapshot.record.holders.iter().filter_map(Membership::read);
            memberships.filter(|known| known.epoch == ours.epoch).map(|known| (*node, snapshot.now, known))
        });
        let (same, others): (Vec<_>, Vec<_>) = known.partition(|(.., known)| known.is_like(ours));
        let is_known = view.majority().agree(|node| same.iter().any(|(other, ..)| *other == node));
        let mut conflict = None;
        for (node, now, other) in others {
            let name = &self.node(node).name;
            if !is_known {
                return Err(invalid(format!(
                    "this client names the nodes {ours}, but {name} belongs to the quorum {other}. Name {other}, or change the \
                     members with `tenure quorum`"
                )));
            }
            if self.may_take_back(node, now, ours, &other) {
                // The new entry has the id of the old one, which has to go first.
                for op in [Op::Release(remove(ours.id())), Op::Acquire(ours.entry())] {
                    let _ = self.apply_at(node, &members_key(), &op).await;
                }
            } else {
                conflict = Some(invalid(format!(
                    "{name} lost its data and now belongs to the quorum {other}, which may have granted locks. Stop the clients \
                     that name {other}, then run `tenure quorum remove {name}`"
                )));
            }
        }
        Ok(conflict)
    }

    /// Whether the node has no vote for as long as anybody may use the other members that it knows, and those cannot decide
    /// without it.
    fn may_take_back(&self, node: usize, now: Micros, ours: &Membership, other: &Membership) -> bool {
        let then = now + micros(self.members_ttl + self.node_timeout);
        let is_ours = |name: &&String| ours.groups.iter().flatten().any(|our| our == *name);
        let can_decide = |group: &Vec<String>| {
            let others = group.len() - group.iter().filter(is_ours).count();
            others >= votes_needed(group.len(), Permits::ALL)
        };
        self.trust(node, then, Duration::ZERO) == Trust::None && !other.groups.iter().all(can_decide)
    }
}
