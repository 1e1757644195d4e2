//! Two stores built from other stores: a quorum (Redlock), where a majority decides, and a ring, which shards keys.
//!
//! ```text
//!                    ┌──▶ a   granted, fence f
//!   Acquire(f) ──────┼──▶ b   granted, fence f      a majority granted it under one fence: the lock is held
//!                    └──▶ c   (no answer)           the background asks c until it has the hold as well
//! ```
//!
//! * **The fencing token is a ballot number.** The client proposes a token: its own time, or the highest token it has
//!   seen plus one. A node only grants the lock under that token if it is higher than the node's last one, and the
//!   token becomes the lock's once a majority accepts it. Any two majorities share a node, which must have granted the
//!   higher token after the lower one.
//! * **Waiters share one queue.** All clients prefer the same node for a given lock, its *home*, and queue there. A
//!   request only goes to the other nodes once its home has granted it, so waiters don't compete. The home decides the
//!   order, and the majority decides the grant.
//! * **Late operations are harmless.** After a failed attempt, the client keeps releasing the request on each node
//!   until that node confirms.
//! * **Only a majority can vouch for a lease.** A node that still has a lease that has ended can't revive it.
//! * **A node that has lost its data can't vote** for the longest TTL, because someone may still hold a lock that it
//!   has forgotten.
//!
//! A ring treats each key as a quorum of one: the key's preferred node. During a membership change, a key that is
//! moving needs both its old and its new node, just as in any other quorum.
//!
//! | | |
//! | --- | --- |
//! | `locks/` | acquiring, renewing, releasing and reading locks |
//! | `members/` | membership, membership changes, and the options that all clients share |
//! | `notes.rs` | reading and writing notes, and copying them to new members |
//! | `builder.rs`, `url.rs` | building a quorum from stores or from a URL |
//! | `node.rs`, `replica.rs` | a single node and its health; the nodes' replicas |
//! | `unfit.rs` | nodes whose servers are unsafe for locks |
//! | `voters.rs` | pure functions that choose which nodes vote on a lock |

use std::cmp::Reverse;
use std::fmt;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard, Weak};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::join_all;

use self::locks::background::Background;
use self::locks::requests::Requests;
use self::members::View;
use self::members::options::PlaceOf;
use self::node::{Node, Opener};
use self::replica::Replicas;
use self::voters::{Group, PERMITS_OF_MUTEX, Voters, preference, votes_needed, weighted};
use crate::base::env::{Env, Executor};
use crate::base::error::{Cause, Error, ErrorKind, Result};
use crate::base::health::NodeHealth;
use crate::base::key::Key;
use crate::base::sync::Mutex;
use crate::record::{Micros, Notification, Op, Reply, RequestId};
use crate::store::shared::notifications::Watches;
use crate::store::shared::reserved::is_reserved;
use crate::store::shared::{
    Capabilities, HoldListener, Hub, Incarnation, Load, NoteStore, Properties, Snapshot, Store, Watch,
};

mod builder;
pub(super) mod driver;
mod locks;
mod members;
mod node;
mod notes;
mod replica;
mod unfit;
#[cfg(feature = "redis")]
mod url;
pub(crate) mod voters;

pub use self::builder::QuorumBuilder;
pub use self::locks::read::NodeStatus;
pub use self::members::change::{ChangeStep, Members};

/// The default `node_timeout`.
const NODE_TIMEOUT: Duration = Duration::from_millis(250);

/// A store made up of several other stores, which either decide by majority (Redlock) or shard the keys (a ring).
///
/// Clones refer to the same store.
///
/// ```
/// # fn main() -> tenure::Result<()> {
/// # fn redis(_: &str) -> Arc<dyn tenure::store::Store> { Arc::new(tenure::store::Memory::new()) }
/// use std::sync::Arc;
/// use tenure::store::Quorum;
///
/// let quorum = Quorum::builder()
///     .node("a", redis("redis://a"))
///     .node("b", redis("redis://b"))
///     .node("c", redis("redis://c"))
///     .build()?;
/// let client = tenure::Client::new(quorum);
///
/// // Each key has one of the stores.
/// let ring = Quorum::ring().node("a", redis("redis://a")).node("b", redis("redis://b")).build()?;
/// # Ok(())
/// # }
/// ```
///
/// # URLs
///
/// A quorum's URL has the form `redlock://[user[:password]@]host[:port],host[:port],…[/database][?option=value&…]`, or
/// `redlocks://…` for TLS. It accepts the same options as `redis://`, plus those below. For other kinds of node, such
/// as Sentinel-managed ones, use `redlock:?node=URL&node=URL` and percent-encode each URL. For a ring, use the `ring`
/// and `rings` schemes in the same way.
///
/// | Option | Meaning | Default |
/// | --- | --- | --- |
/// | `votes` | How many of a quorum's nodes must agree, from a majority up to all of them | a majority |
/// | `weights` | The relative weights of a ring's nodes, such as `1,1,2` | all 1 |
/// | `read` | `replica` sends `info` and `list` to the nodes' replicas, which may lag | `master` |
/// | `node_timeout` | How long the client waits for one node to respond. It waits longer for a node that has been slow, if it needs that node | `250ms` |
/// | `members_ttl` | How long a client caches the member list | `10s` |
/// | `retention` | How long the nodes remember a free lock's last fencing token | `60s` |
/// | `longest_ttl` | The longest TTL that any client may request. A node that has lost its data can't vote for this long | `60s` |
///
/// The last three are stored on the nodes, and a client with different values is rejected. Use
/// [`set_options`](Self::set_options) to change them.
///
/// # Guarantees of a quorum
///
/// A quorum provides mutual exclusion as long as the clock rates of the client and the nodes differ by less than 1%,
/// and no node loses data without a restart that reveals the loss.
///
/// Fencing tokens strictly increase, regardless of clocks, as long as a majority of the nodes keep their data and
/// remember the lock's last token, which they do for `retention` after the lock was last used. Beyond that, tokens
/// depend on the clients' and nodes' clocks, which must differ by less than `retention` and must not jump.
///
/// On each node, the user needs permission to run `INFO` and `CONFIG GET`, in addition to the permissions listed for
/// [`Redis`](crate::store::Redis). Without them, a client counts a server's uptime from when it connected, so the node
/// can't vote until `longest_ttl` after that.
///
/// A Redis node that [is unsafe for locks](crate::store::Redis#unsafe-servers) has no vote. If that leaves too few votes,
/// requests fail with [`Invalid`](ErrorKind::Invalid).
///
/// A semaphore with `k` permits on `n` nodes needs `⌊n·k/(k+1)⌋ + 1` nodes to agree. With five nodes, that is four of
/// them for two permits, and all five for four or more permits. Waiters are served in the order of one node's queue
/// while that node is up, but this order isn't guaranteed.
///
/// # Guarantees of a ring
///
/// Each key has the guarantees of the store that it lives on. If a store is down, its keys are unavailable. The other
/// keys keep working as long as a majority of the stores respond, because the member list is read from a majority.
///
/// Keys are distributed by rendezvous hashing. When you add a store to `n` existing ones, `1/(n + 1)` of the keys move,
/// all of them to the new store.
#[derive(Clone)]
pub struct Quorum(Arc<Inner>);

struct Inner {
    /// Every node that was ever a member. Other code refers to a node by its index here (its *number*), which is
    /// stable.
    nodes: RwLock<Vec<Arc<Node>>>,
    /// The members, as far as this client knows.
    view: RwLock<Arc<View>>,
    /// Held while fetching a new view, so that other tasks can reuse the result.
    view_update: tokio::sync::Mutex<()>,
    opener: Option<Opener>,
    place_of: Option<PlaceOf>,
    replicas: Replicas,
    /// The `votes` option: the minimum number of nodes that must grant and renew a lock, or zero if unset.
    least_votes: usize,
    /// Whether each key has one node, instead of a majority of them.
    is_ring: bool,
    node_timeout: Duration,
    members_ttl: Duration,
    longest_ttl: Duration,
    retention: Duration,
    requests: Mutex<Requests>,
    background: Background,
    /// The hold listeners, for nodes that are opened later.
    listeners: Hub,
    /// The number of voting rounds so far.
    rounds: AtomicU64,
    env: Env,
    /// Runs the background tasks: on tenure's thread, if the stores of all nodes can run there.
    executor: Executor,
}

impl Quorum {
    /// Returns a builder for a quorum, in which a majority of the nodes decides on each lock.
    pub fn builder() -> QuorumBuilder {
        QuorumBuilder::for_quorum()
    }

    /// Returns a builder for a ring, in which each key lives on one node.
    pub fn ring() -> QuorumBuilder {
        QuorumBuilder::for_ring()
    }

    /// Returns the names of the nodes that are responsible for a key.
    ///
    /// In a ring, this is one node, or two while the key is moving.
    pub fn nodes_of(&self, key: &Key) -> Vec<String> {
        let nodes = self.0.nodes_of(key);
        nodes.into_iter().map(|node| self.0.node(node).name.to_string()).collect()
    }

    /// Returns the number of nodes that must agree to grant a mutex, which is always 1 in a ring.
    pub fn votes(&self) -> usize {
        if self.0.is_ring {
            return 1;
        }

        let members = self.0.view().old_members().len();
        let majority = members / 2 + 1;
        self.0.least_votes.clamp(majority, members)
    }

    /// Returns how many voting rounds this client has run.
    #[cfg(feature = "internals")]
    pub fn rounds(&self) -> u64 {
        self.0.rounds.load(std::sync::atomic::Ordering::Relaxed)
    }
}

impl Inner {
    fn node(&self, node: usize) -> Arc<Node> {
        read_lock(&self.nodes)[node].clone()
    }

    /// One more than the highest node index.
    fn node_count(&self) -> usize {
        read_lock(&self.nodes).len()
    }

    fn view(&self) -> Arc<View> {
        read_lock(&self.view).clone()
    }

    /// The wall clock, for fencing tokens and epochs. It's capped at the year 2112, to fit exactly in a double.
    fn fence_clock(&self) -> Micros {
        self.env.wall().min(1 << 52)
    }

    /// Returns the time that the nodes agree on: the median of `times`, or this machine's time if there are none.
    ///
    /// With an even count, picks the middle value closer to this machine's clock, so that one wrong clock is ignored
    /// even if only two nodes replied.
    fn agreed_clock(&self, times: impl Iterator<Item = Micros>) -> Micros {
        let mut times: Vec<Micros> = times.collect();
        let own_clock = self.env.wall();
        if times.is_empty() {
            return own_clock;
        }

        times.sort_unstable();
        let lower_middle = times[(times.len() - 1) / 2];
        let upper_middle = times[times.len() / 2];
        if lower_middle.abs_diff(own_clock) <= upper_middle.abs_diff(own_clock) { lower_middle } else { upper_middle }
    }

    /// Queries one node, subject to [its time limit](Self::time_limit).
    async fn query<T: Send, F: Future<Output = Result<T>> + Send>(
        &self,
        node: usize,
        query: impl FnOnce(Arc<dyn Store>) -> F + Send,
    ) -> Result<T> {
        self.node(node).query(&self.env, self.time_limit(node), query).await
    }

    /// Returns a node's timeout for an operation on a mutex.
    fn time_limit(&self, node: usize) -> Duration {
        self.time_limit_for_lock(node, || PERMITS_OF_MUTEX)
    }

    /// Returns a node's timeout for an operation on a lock. `permits` returns the lock's permit limit.
    ///
    /// This is `node_timeout`, except that a slow node gets more time if there aren't enough fast ones without it.
    fn time_limit_for_lock(&self, node: usize, permits: impl Fn() -> u32) -> Duration {
        let usual = self.node_timeout;
        let now = self.env.now();
        let extended = self.node(node).health.adaptive_timeout(usual, now);
        if extended == usual {
            return usual;
        }

        let votes_in_group = |group_size: usize| {
            if self.is_ring {
                // In a ring, no node can stand in for another, so every member is needed.
                group_size
            } else {
                let needed_for_lock = votes_needed(group_size, permits());
                self.raise_to_votes_option(needed_for_lock, group_size)
            }
        };
        let voters = self.view().voters(votes_in_group);
        let is_quick =
            |voter| self.node(voter).is_well() && self.node(voter).health.slowest_recent_answer(now) <= usual;
        let quick_nodes_are_enough = voters.agree(is_quick);
        if quick_nodes_are_enough { usual } else { extended }
    }

    /// Returns the larger of `votes` and the `votes` option, which is capped at the group's size.
    fn raise_to_votes_option(&self, votes: usize, members: usize) -> usize {
        let least = self.least_votes.min(members);
        votes.max(least)
    }

    /// Whether the node can vote at `time`, by its own clock, because it has kept its data long enough to know all
    /// holds.
    fn has_vote_at(&self, node: usize, time: Micros) -> bool {
        self.node(node).has_kept_data_for(self.longest_ttl, time)
    }

    fn no_vote_error(&self, node: usize) -> Error {
        let ttl = self.longest_ttl;
        if self.node(node).is_cluster() {
            return self.node(node).objection(format!(
                "a Redis Cluster cannot prove that it has kept its data, so it has no vote for {ttl:?} each time a \
                 client connects. Use single servers as nodes"
            ));
        }
        self.node(node).objection(format!("has no vote until {ttl:?} after it was started or lost its data"))
    }

    /// Returns the nodes that vote on a lock with this permit limit.
    fn voters(&self, view: &View, key: &Key, permits: u32) -> Voters {
        // The quorum's own records need a majority, even in a ring.
        if !self.is_ring || is_reserved(key) {
            return view.voters(|members| votes_needed(members, permits));
        }

        // In a ring, the key's preferred node in each group decides alone.
        let preferred_node_alone = |group: &Vec<usize>| {
            let mut ranked = self.by_preference(view, key, group.clone());
            ranked.truncate(1);
            Group { members: ranked, votes: 1 }
        };
        Voters(view.groups.iter().map(preferred_node_alone).collect())
    }

    /// Returns the nodes that vote on a mutex or a note.
    fn mutex_voters(&self, view: &View, key: &Key) -> Voters {
        self.voters(view, key, PERMITS_OF_MUTEX)
    }

    /// Returns the [voters](Self::voters) that can tell whether a hold is valid. During a membership change, that's
    /// only the old ones, because the new ones don't know about earlier holds.
    fn voters_that_know_all_holds(&self, view: &View, key: &Key, permits: u32) -> Voters {
        self.voters(view, key, permits).only_old_members()
    }

    /// Returns the [voters](Self::voters) that must agree to grant or renew a lock, taking the `votes` option into
    /// account. The option only binds this client, so others may need just a majority.
    fn voters_for_grant(&self, view: &View, key: &Key, permits: u32) -> Voters {
        let Voters(mut groups) = self.voters(view, key, permits);
        // The option only applies to users' locks. A majority must remain enough for the quorum's own records, so that
        // it can replace a dead member.
        if !is_reserved(key) {
            for group in &mut groups {
                group.votes = self.raise_to_votes_option(group.votes, group.members.len());
            }
        }
        Voters(groups)
    }

    /// Whether the nodes that can vote now are enough for a mutex, but not for the lock of this operation.
    fn is_up_for_mutexes_only(&self, key: &Key, op: &Op) -> bool {
        let view = self.view();
        let now = self.env.wall();
        let can_vote = |node: usize| self.node(node).is_well() && self.has_vote_at(node, now);
        let permits = self.requests.lock().permits_of(op.id());
        let has_votes_for = |permits| self.voters_for_grant(&view, key, permits).agree(can_vote);
        has_votes_for(PERMITS_OF_MUTEX) && !has_votes_for(permits)
    }

    /// Returns the nodes whose replies are enough to list every key.
    fn voters_for_all_keys(&self) -> Voters {
        if self.is_ring { self.view().all_members() } else { self.view().majority() }
    }

    /// Returns the indices of a key's voters, according to the current view.
    fn nodes_of(&self, key: &Key) -> Vec<usize> {
        self.mutex_voters(&self.view(), key).nodes()
    }

    /// Ends every voter's backoff if too few are healthy, because a holder can't afford to wait it out.
    fn stop_skipping_failed_nodes_if_needed(&self, voters: &Voters) {
        let enough_are_well = voters.agree(|node| self.node(node).is_well());
        if !enough_are_well {
            for node in voters.nodes() {
                self.node(node).end_rest();
            }
        }
    }

    /// Sorts nodes by the key's preference, most preferred first. All clients get the same order.
    fn by_preference(&self, view: &View, key: &Key, mut nodes: Vec<usize>) -> Vec<usize> {
        let weights = &view.membership.weights;
        let score = |name: &str| {
            let unweighted = preference(key.as_str(), name);
            if weights.is_empty() {
                return unweighted;
            }
            let weight = weights.get(name).copied().unwrap_or(1);
            weighted(unweighted, weight)
        };
        nodes.sort_by_cached_key(|node| Reverse(score(&self.node(*node).name)));
        nodes
    }

    /// Returns the nodes' stores, skipping nodes that were never reached.
    fn opened_stores(&self, nodes: Vec<usize>) -> Vec<Arc<dyn Store>> {
        nodes.into_iter().filter_map(|node| self.node(node).store().cloned()).collect()
    }
}

impl fmt::Debug for Quorum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let nodes: Vec<Arc<Node>> = self.0.view().nodes().into_iter().map(|node| self.0.node(node)).collect();
        f.debug_struct("Quorum").field("is_ring", &self.0.is_ring).field("nodes", &nodes).finish_non_exhaustive()
    }
}

#[async_trait]
impl Store for Quorum {
    async fn apply(&self, key: &Key, op: &Op) -> Result<Reply> {
        let sent = self.0.env.now();
        let reply = match op {
            Op::Acquire(op) => self.0.acquire(key, op).await,
            Op::Renew(op) => self.0.renew(key, op).await,
            Op::Release(op) => self.0.release(key, op).await,
        };

        let reply =
            reply.map_err(|error| if self.0.is_up_for_mutexes_only(key, op) { error.sparing_mutexes() } else { error });

        let a_node_has_hung_up = || self.0.view().nodes().into_iter().any(|node| self.0.node(node).has_hung_up(sent));
        match reply {
            // A node closed its connection during the operation, and a new one may work. `HungUp` makes the caller
            // resend immediately.
            Err(error) if error.is_transient() && a_node_has_hung_up() => Err(error.with_cause(Cause::HungUp)),
            reply => reply,
        }
    }

    fn watch(&self, key: &Key, id: RequestId) -> Watch {
        // Every node carries a broadcast, and there's no vote on it, so one is enough.
        if id.is_broadcast()
            && let Some(store) = self.0.opened_stores(self.0.nodes_of(key)).first()
        {
            return store.watch(key, id);
        }

        let watches_at_nodes = Arc::new(Watches::default());
        for node in self.0.nodes_of(key) {
            if let Some(store) = self.0.node(node).store() {
                watches_at_nodes.add(node, || store.watch(key, id));
            }
        }

        // A request is kept anyway for as long as a task watches it.
        let keep_for = Duration::ZERO;
        let mut requests = self.0.requests.lock();
        let request = requests.get_or_add(id, self.0.env.now(), keep_for);
        request.watches.retain(|earlier| earlier.strong_count() > 0);
        // This lets nodes that are reached later be added to `watches_at_nodes`.
        request.watches.push(Arc::downgrade(&watches_at_nodes));
        Watch::over_several_stores(watches_at_nodes, request.notified_fence.clone())
    }

    async fn hand_over(&self, _key: &Key, id: RequestId) {
        self.0.hand_over(id).await;
    }

    async fn flush(&self) {
        // A client calls `flush` when it closes, but other clients may still use this store.
        let all_clients_are_closed = self.0.listeners.are_all_clients_done();
        if all_clients_are_closed {
            // Nobody needs an overdue reply any more, and waiting for one would keep its connection open.
            for node in 0..self.0.node_count() {
                self.0.node(node).late_answer_waiter.give_up();
            }
        }

        self.0.flush().await;
    }

    /// Registers the listener with every node. Returns `true` if any current member sends notifications.
    fn listen(&self, listener: Weak<dyn HoldListener>) -> bool {
        // For nodes that are opened later.
        self.0.listeners.listen(listener.clone());

        // Include former members, because they may rejoin without being reopened.
        let mut notifying_nodes = Vec::new();
        for node in 0..self.0.node_count() {
            if let Some(store) = self.0.node(node).store() {
                let has_notifications = store.listen(listener.clone());
                if has_notifications {
                    notifying_nodes.push(node);
                }
            }
        }

        self.0.view().nodes().iter().any(|member| notifying_nodes.contains(member))
    }

    async fn notify(&self, key: &Key, notification: Notification) {
        // The notification doesn't say which of the lock's nodes has its inbox, so send it to all of them.
        let notify = async |store: Arc<dyn Store>| {
            self.0.env.timeout(self.0.node_timeout, store.notify(key, notification.clone())).await;
        };
        let stores = self.0.opened_stores(self.0.nodes_of(key));
        join_all(stores.into_iter().map(notify)).await;
    }

    async fn read(&self, key: &Key) -> Result<Snapshot> {
        // The members may have changed. If they can't be read, fall back on the known ones.
        let _ = self.0.fresh_view().await;
        self.0.read(key).await
    }

    async fn read_many(&self, keys: &[Key]) -> Vec<Result<Snapshot>> {
        let _ = self.0.fresh_view().await;
        self.0.read_many(keys).await
    }

    fn note_store(&self) -> Option<&dyn NoteStore> {
        let stores = self.0.opened_stores(self.0.view().nodes());
        let all_have_notes = stores.iter().all(|store| store.note_store().is_some());
        if all_have_notes { Some(self) } else { None }
    }

    async fn scan(&self) -> Result<Vec<Key>> {
        let _ = self.0.fresh_view().await;
        self.0.scan().await
    }

    async fn ping(&self) -> Result<()> {
        self.0.ping().await
    }

    /// Returns the key's node index plus one in a ring, and otherwise 0 for the whole store. A circuit breaker uses
    /// this to tell nodes apart.
    fn node_of(&self, key: &Key) -> usize {
        if !self.0.is_ring {
            return 0;
        }
        match self.0.nodes_of(key).first() {
            Some(node) => node + 1,
            None => 0,
        }
    }

    fn nodes(&self) -> Vec<NodeHealth> {
        let requests = self.0.requests.lock();
        let nodes = self.0.view().nodes().into_iter();
        nodes.map(|node| self.0.node(node).health(requests.holds_at(node), self.0.env.now())).collect()
    }

    fn properties(&self) -> Option<Properties> {
        let driver = if self.0.is_ring { driver::RING } else { driver::REDLOCK };
        let load = Load { answer_within: self.0.node_timeout, ..driver.properties.load };
        Some(Properties { load, executor: self.0.executor, ..driver.properties })
    }

    fn capabilities(&self) -> Capabilities {
        let view = self.0.view();
        let mut ours = Capabilities {
            // Waiters are queued at one node, but their order is not guaranteed.
            queue: false,
            notifications: true,
            durable: true,
            stale_reads: self.0.replicas.are_used(),
            // This is a version that increases with each membership change, not a count.
            members: view.membership.epoch,
            ..Capabilities::new(if self.0.is_ring { "ring" } else { "redlock" })
        };

        // The client calls this after every operation, so avoid allocating.
        for node in view.groups.iter().flatten() {
            if let Some(store) = self.0.node(*node).store() {
                let of_node = store.capabilities();
                ours.notifications &= of_node.notifications;
                ours.durable &= of_node.durable;
                ours.stale_reads |= of_node.stale_reads;
                // Only a ring keeps a note on a single node.
                if self.0.is_ring {
                    ours.incarnation = ours.incarnation.into_iter().chain(of_node.incarnation).reduce(Incarnation::and);
                }
            }
        }
        ours
    }
}

fn read_lock<T>(lock: &RwLock<T>) -> RwLockReadGuard<'_, T> {
    lock.read().unwrap_or_else(PoisonError::into_inner)
}

/// Ignores poisoning.
fn write_lock<T>(lock: &RwLock<T>) -> RwLockWriteGuard<'_, T> {
    lock.write().unwrap_or_else(PoisonError::into_inner)
}

fn unavailable(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::Unavailable, message)
}
