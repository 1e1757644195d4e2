//! Redlock: a store over several stores, of which a majority decides. And a ring, which spreads keys over stores.
//!
//! ```text
//!                    ┌──▶ a   granted, fence f
//!   Acquire(f) ──────┼──▶ b   granted, fence f      a majority granted it under one fence: the lock is held
//!                    └──▶ c   (no answer)           the background asks c until it has the hold as well
//! ```
//!
//! * **The fence is a ballot number.** The client proposes a fence: its clock, or one more than the latest that it has seen. A
//!   node grants the lock under that fence only if it is later than the node's last one. A majority for one fence makes it the
//!   lock's. Two majorities share a node, which grants the later fence after the earlier one.
//! * **One common queue.** All clients prefer the same node for a lock, its *home*, and wait in the queue there. A request that is
//!   granted at its home asks the others. So waiters do not compete. The order is the home's, the decision the majority's.
//! * **Late operations do no harm.** After a failed attempt, the client releases the request at each node until the node confirms it.
//! * **Only a majority vouches for a lease.** A node that still has one that has ended cannot bring it back.
//! * **A node that lost its data has no vote** for the longest ttl, because somebody may hold a lock that it forgot.
//!
//! A ring is a quorum of one node for each key: the node that the key prefers. While the members change, a key that moves needs
//! both its old and its new node, as any quorum does.
//!
//! | | |
//! | --- | --- |
//! | `locks/` | acquiring, renewing, releasing and reading locks |
//! | `members/` | which nodes are members, how they change, and the options that all clients share |
//! | `node.rs`, `replica.rs` | one node and its health, and the replicas of the nodes |
//! | `voters.rs` | which nodes decide about a lock; pure functions |

use std::cmp::Reverse;
use std::fmt;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, PoisonError, RwLock, Weak};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::join_all;

use self::locks::background::Background;
use self::locks::requests::Requests;
use self::members::View;
use self::members::options::PlaceOf;
use self::members::stored::is_reserved;
use self::node::{Node, Opener, Trust};
use self::replica::Replicas;
use self::voters::{Group, Voters, preference, votes_needed, weighted};
use crate::base::env::{Env, Executor};
use crate::base::error::{Cause, Error, ErrorKind, Result};
use crate::base::health::NodeHealth;
use crate::base::key::Key;
use crate::base::sync::{Mutex, MutexGuard};
use crate::record::{Notification, Op, Permits, Reply, RequestId};
use crate::store::shared::notifications::Watches;
use crate::store::shared::{Capabilities, HoldListener, Hub, Load, NoteStore, Properties, Snapshot, Store, Watch};

mod builder;
pub(super) mod driver;
mod locks;
mod members;
mod node;
mod notes;
mod replica;
#[cfg(feature = "redis")]
mod url;
pub(crate) mod voters;

pub use self::builder::QuorumBuilder;
pub use self::locks::read::NodeStatus;
pub use self::members::change::{ChangeStep, Members};

/// The default of the option `node_timeout`.
const NODE_TIMEOUT: Duration = Duration::from_millis(250);

/// A store over several stores, of which a majority decides (Redlock), or that share the keys (a ring). Clones share it.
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
/// `redlock://[user[:password]@]host[:port],host[:port],…[/database][?option=value&…]`, where the options are those of `redis://`
/// and the ones below; `redlocks://…` for TLS; or `redlock:?node=URL&node=URL` with percent-encoded URLs, for nodes of any kind,
/// such as nodes behind Sentinels. The same with `ring` and `rings`.
///
/// | option | meaning | default |
/// | --- | --- | --- |
/// | `votes` | how many nodes of a quorum must agree, from a majority to all | a majority |
/// | `weights` | the shares of a ring's nodes, such as `1,1,2` | all 1 |
/// | `read` | `replica`: `info` and `list` ask the nodes' replicas, which may lag | `master` |
/// | `node_timeout` | how long the client waits for the answer of one node, unless it needs a node that has answered late | `250ms` |
/// | `members_ttl` | how long a client uses the members that it has read | `10s` |
/// | `retention` | how long the nodes remember the last fence of a free lock | `60s` |
/// | `longest_ttl` | the longest ttl that any client may ask for. A node that lost its data has no vote for as long | `60s` |
///
/// The nodes store the last three, and a client with other values is refused. [`set_options`](Self::set_options) changes them.
///
/// # Guarantees of a quorum
///
/// There is at most one holder, as long as the clocks of client and nodes run at rates that differ by less than a hundredth, and
/// no node loses data without a restart that shows it. Fences rise strictly, whatever the clocks do, as long as a majority of the
/// nodes keeps its data and remembers the lock's last fence: for `retention` after the last use. After that the
/// clients' clocks decide, and must not differ by more.
///
/// The user of a node needs the rights to `INFO` and `CONFIG GET`, besides those of [`Redis`](crate::store::Redis). Without them
/// a client counts from its own connection how long a server has been running, and the node has no vote before `longest_ttl`.
///
/// A semaphore of `k` permits over `n` nodes needs `⌊n·k/(k+1)⌋ + 1` of them: four of five for two permits, all five from four
/// permits on. Waiters are served in the order of one node's queue while that node is up. This order is not guaranteed.
///
/// # Guarantees of a ring
///
/// A key has the guarantees of its store. A store that is down stops its keys. The others go on while a majority of the stores
/// answers, because the members are read from a majority.
///
/// Keys are spread by rendezvous hashing. If a store is added to `n` others, `1/(n + 1)` of the keys move, all to the new one.
#[derive(Clone)]
pub struct Quorum(Arc<Inner>);

struct Inner {
    /// All nodes that were ever a member. They keep their numbers.
    nodes: RwLock<Vec<Arc<Node>>>,
    /// The members, as far as this client knows.
    view: RwLock<Arc<View>>,
    /// Held while the members are read, so that they are read once for all.
    reading: tokio::sync::Mutex<()>,
    opener: Option<Opener>,
    place_of: Option<PlaceOf>,
    replicas: Replicas,
    /// How many nodes have to grant and renew a lock at least. Zero: as many as the lock needs.
    votes: usize,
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
    /// The number of rounds of voting.
    rounds: AtomicU64,
    env: Env,
    /// The thread, if all nodes can use it.
    executor: Executor,
}

impl Quorum {
    /// A quorum: a majority of the nodes decides about each lock.
    pub fn builder() -> QuorumBuilder {
        QuorumBuilder::new(false)
    }

    /// A ring: each key has one of the nodes.
    pub fn ring() -> QuorumBuilder {
        QuorumBuilder::new(true)
    }

    /// The names of the nodes that decide about a key. In a ring it is one, or two while the key moves.
    pub fn nodes_of(&self, key: &Key) -> Vec<String> {
        let nodes = self.0.voters(&self.0.view(), key, Permits::ALL).nodes();
        nodes.into_iter().map(|node| self.0.node(node).name.to_string()).collect()
    }

    /// How many nodes have to agree on a mutex: one in a ring.
    pub fn votes(&self) -> usize {
        let members = self.0.view().groups[0].len();
        if self.0.is_ring { 1 } else { self.0.votes.clamp(members / 2 + 1, members) }
    }

    /// How many rounds of voting this client took part in.
    #[cfg(feature = "internals")]
    pub fn rounds(&self) -> u64 {
        self.0.rounds.load(std::sync::atomic::Ordering::Relaxed)
    }
}

impl Inner {
    fn node(&self, node: usize) -> Arc<Node> {
        self.nodes.read().unwrap_or_else(PoisonError::into_inner)[node].clone()
    }

    /// One more than the highest number of a node.
    fn node_count(&self) -> usize {
        self.nodes.read().unwrap_or_else(PoisonError::into_inner).len()
    }

    fn view(&self) -> Arc<View> {
        self.view.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn requests(&self) -> MutexGuard<'_, Requests> {
        self.requests.lock()
    }

    /// The clock, for fences and epochs. A double holds it exactly, until the year 2112.
    fn now(&self) -> u64 {
        self.env.wall().min(1 << 52)
    }

    /// The time that the nodes agree on: the median of their clocks. Of two in the middle, the one nearer to this machine's clock.
    /// So one wrong clock does not count, even if only one other node has answered.
    fn agreed_clock(&self, times: impl Iterator<Item = u64>) -> u64 {
        let (mut times, own): (Vec<u64>, _) = (times.collect(), self.env.wall());
        times.sort_unstable();
        let middle = times.iter().skip(times.len().saturating_sub(1) / 2).take(2 - times.len() % 2);
        middle.copied().min_by_key(|time| time.abs_diff(own)).unwrap_or(own)
    }

    /// Asks one node, and waits for its answer no longer than [its limit](Self::limit_at).
    async fn query<T, F: Future<Output = Result<T>>>(
        &self,
        node: usize,
        query: impl FnOnce(Arc<dyn Store>) -> F,
    ) -> Result<T> {
        self.node(node).query(&self.env, self.limit_at(node, || Permits::ALL), query).await
    }

    /// How long a node may take: `node_timeout`, unless it has answered late, and the quick nodes are too few for a lock with so
    /// many `permits`.
    fn limit_at(&self, node: usize, permits: impl Fn() -> u32) -> Duration {
        let (usual, now) = (self.node_timeout, self.env.now());
        let limit = self.node(node).health.limit(usual, now);
        let votes = |members: usize| {
            if self.is_ring { members } else { votes_needed(members, permits()).max(self.votes.min(members)) }
        };
        let is_quick = |node| self.node(node).is_well() && self.node(node).health.slowest(now) <= usual;
        if limit == usual || self.view().voters(votes).agree(is_quick) { usual } else { limit }
    }

    /// How far an answer is to be trusted that a node gave at `now`. `retention` is the one of the lock.
    fn trust(&self, node: usize, now: u64, retention: Duration) -> Trust {
        self.node(node).trust(now, self.longest_ttl, retention)
    }

    /// The error of a node whose answer does not count.
    fn has_no_vote(&self, node: usize) -> Error {
        let ttl = self.longest_ttl;
        self.node(node).objection(format!("has no vote until {ttl:?} after it was started or lost its data"))
    }

    /// The nodes that decide about a request for that lock.
    fn voters(&self, view: &View, key: &Key, limit: u32) -> Voters {
        // A majority decides about the members of a ring, too.
        if !self.is_ring || is_reserved(key) {
            return view.voters(|members| votes_needed(members, limit));
        }
        let first = |members: &Vec<usize>| {
            let members = self.by_preference(view, key, members.clone()).into_iter().take(1).collect();
            Group { members, votes: 1 }
        };
        Voters(view.groups.iter().map(first).collect())
    }

    /// The same with the option `votes`. It only concerns what this client is granted: others may need no more than a majority.
    fn granting(&self, view: &View, key: &Key, limit: u32) -> Voters {
        let mut voters = self.voters(view, key, limit);
        // A majority can replace a dead member.
        if !is_reserved(key) {
            voters.0.iter_mut().for_each(|group| group.votes = group.votes.max(self.votes.min(group.members.len())));
        }
        voters
    }

    /// Asks nodes that failed a moment ago again, if the others are too few. A holder cannot wait until they have rested.
    fn insist(&self, voters: &Voters) {
        if !voters.agree(|node| self.node(node).is_well()) {
            voters.nodes().into_iter().for_each(|node| self.node(node).end_rest());
        }
    }

    /// Whose answers are enough to know all keys.
    fn voters_for_all_keys(&self) -> Voters {
        if self.is_ring { self.view().voters(|members| members) } else { self.view().majority() }
    }

    /// Nodes in the order in which the key prefers them: the same for all clients.
    fn by_preference(&self, view: &View, key: &Key, mut nodes: Vec<usize>) -> Vec<usize> {
        let weights = &view.membership.weights;
        nodes.sort_by_cached_key(|node| {
            let name = &*self.node(*node).name;
            let plain = preference(key.as_str(), name);
            Reverse(if weights.is_empty() { plain } else { weighted(plain, weights.get(name).copied().unwrap_or(1)) })
        });
        nodes
    }

    /// The stores of the nodes that decide about a key, as far as they were reached.
    fn stores_of(&self, key: &Key) -> Vec<Arc<dyn Store>> {
        self.opened(self.voters(&self.view(), key, Permits::ALL).nodes())
    }

    fn opened(&self, nodes: Vec<usize>) -> Vec<Arc<dyn Store>> {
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
        let has_hung_up = || self.0.view().nodes().into_iter().any(|node| self.0.node(node).has_hung_up(sent));
        reply.map_err(|error| if error.is_transient() && has_hung_up() { error.because(Cause::HungUp) } else { error })
    }

    fn watch(&self, key: &Key, id: RequestId) -> Watch {
        let (view, watches) = (self.0.view(), Arc::new(Watches::default()));
        for node in self.0.voters(&view, key, Permits::ALL).nodes() {
            self.0.node(node).store().into_iter().for_each(|store| watches.add(node, || store.watch(key, id)));
        }
        let mut requests = self.0.requests();
        let request = requests.entry(id, self.0.env.now(), Duration::ZERO);
        request.watchers.retain(|watcher| watcher.strong_count() > 0);
        request.watchers.push(Arc::downgrade(&watches));
        Watch::at_all(watches, request.notified.clone())
    }

    async fn hand_over(&self, _key: &Key, id: RequestId) {
        self.0.hand_over(id).await;
    }

    async fn flush(&self) {
        if self.0.listeners.is_done() {
            for node in 0..self.0.node_count() {
                self.0.node(node).straggler.give_up();
            }
        }
        self.0.flush().await;
    }

    fn listen(&self, holders: Weak<dyn HoldListener>) -> bool {
        self.0.listeners.listen(holders.clone());
        // A former member gets the listener too, because it may become a member again and is not opened a second time.
        let listens = |node: &usize| self.0.node(*node).store().is_some_and(|store| store.listen(holders.clone()));
        let notifying: Vec<usize> = (0..self.0.node_count()).filter(listens).collect();
        self.0.view().nodes().iter().any(|member| notifying.contains(member))
    }

    async fn notify(&self, key: &Key, notification: Notification) {
        // One of the nodes knows the inbox.
        let notify = async |store: Arc<dyn Store>| {
            self.0.env.timeout(self.0.node_timeout, store.notify(key, notification.clone())).await;
        };
        join_all(self.0.stores_of(key).into_iter().map(notify)).await;
    }

    async fn read(&self, key: &Key) -> Result<Snapshot> {
        // The members may have changed. If they cannot be read, the known ones are asked.
        let _ = self.0.fresh_view().await;
        self.0.read(key).await
    }

    async fn read_many(&self, keys: &[Key]) -> Vec<Result<Snapshot>> {
        let _ = self.0.fresh_view().await;
        self.0.read_many(keys).await
    }

    fn note_store(&self) -> Option<&dyn NoteStore> {
        self.0.opened(self.0.view().nodes()).iter().all(|store| store.note_store().is_some()).then_some(self)
    }

    async fn scan(&self) -> Result<Vec<Key>> {
        let _ = self.0.fresh_view().await;
        self.0.scan().await
    }

    async fn ping(&self) -> Result<()> {
        self.0.ping().await
    }

    fn node_of(&self, key: &Key) -> usize {
        if !self.0.is_ring {
            return 0;
        }
        // To a breaker, node 0 is the whole store.
        self.0.voters(&self.0.view(), key, Permits::ALL).nodes().first().map_or(0, |node| node + 1)
    }

    fn nodes(&self) -> Vec<NodeHealth> {
        let requests = self.0.requests();
        let nodes = self.0.view().nodes().into_iter();
        nodes.map(|node| self.0.node(node).health(requests.holds_at(node))).collect()
    }

    fn properties(&self) -> Option<Properties> {
        let driver = if self.0.is_ring { driver::RING } else { driver::REDLOCK };
        let load = Load { answer_within: self.0.node_timeout, ..driver.properties.load };
        Some(Properties { load, executor: self.0.executor, ..driver.properties })
    }

    fn capabilities(&self) -> Capabilities {
        let all: Vec<Capabilities> =
            self.0.opened(self.0.view().nodes()).iter().map(|store| store.capabilities()).collect();
        Capabilities {
            queue: false,
            notifications: all.iter().all(|one| one.notifications),
            durable: all.iter().all(|one| one.durable),
            stale_reads: self.0.replicas.are_used() || all.iter().any(|one| one.stale_reads),
            members: self.0.view().membership.epoch,
            ..Capabilities::new(if self.0.is_ring { "ring" } else { "redlock" })
        }
    }
}

fn unavailable(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::Unavailable, message)
}
