//! The trait that each store implements, and what its methods return.

use std::fmt::Debug;
use std::sync::Weak;

use async_trait::async_trait;
use futures_util::future::join_all;

use super::commit::CommitStore;
use super::notes::NoteStore;
#[cfg(doc)]
use super::notifications::Hub;
use super::notifications::{HoldListener, Watch};
use super::properties::Properties;
use crate::base::error::Result;
use crate::base::health::NodeHealth;
use crate::base::key::Key;
use crate::record::{Micros, Notification, Op, Record, Reply, RequestId};

/// Where the lock records are.
///
/// # Contract
///
/// * [`apply`](Self::apply) is atomic. The store decides what has expired, by its own clock or its own timers. No clock
///   of a client has a say in that.
/// * An error of kind [`NoReply`](crate::ErrorKind::NoReply) says that an operation may have been carried out, or may
///   be carried out later. Any other error says that it never will be. A store never sends an operation twice.
/// * A store sets no time limit beyond what its transport needs. The client sets one, by dropping the future.
/// * Each record expires at [`Record::expires`].
///
/// Methods with a body here are optional. But a store that wraps another one has to pass all methods on: the lint
/// `clippy::missing_trait_methods` finds those that it forgot.
///
/// # Cancel safety
///
/// When the future of a method is dropped, each operation is carried out as a whole, then or later, or never. The
/// caller learns which by sending it again. Operations of others are not affected.
#[async_trait]
pub trait Store: Debug + Send + Sync + 'static {
    /// Carries out one operation.
    async fn apply(&self, key: &Key, op: &Op) -> Result<Reply>;

    /// Reads a lock's record as it is now, without what has expired. Without a record it is the default one.
    async fn read(&self, key: &Key) -> Result<Snapshot>;

    /// The names of all locks that have a record, sorted. Some of them may be free.
    async fn scan(&self) -> Result<Vec<Key>>;

    /// Watches for notifications to a request. It sends nothing and is cheap. A store delivers them through a [`Hub`].
    fn watch(&self, key: &Key, id: RequestId) -> Watch;

    /// The store's capabilities.
    fn capabilities(&self) -> Capabilities;

    /// How the client is to treat the store. A wrapper passes them on. With `None`, they are those of the built-in
    /// store of the same [`kind`](Capabilities::kind), or else [`Properties::new`].
    ///
    /// With those of a store that was opened by its URL, the client calls the wrapper on tenure's own thread, where it
    /// must not block. Then locks are renewed also while the program blocks its runtime. With `None`, the client renews
    /// them in the runtime of its caller, and follows that runtime's clock.
    fn properties(&self) -> Option<Properties> {
        None
    }

    /// Carries out several operations, in one round trip for each node if the store can. They are not atomic together.
    /// The replies have the order of the operations.
    async fn apply_many(&self, ops: &[(Key, Op)]) -> Vec<Result<Reply>> {
        join_all(ops.iter().map(|(key, op)| self.apply(key, op))).await
    }

    /// Reads several records, in few round trips if the store can. The results have the order of the keys. A listing
    /// reads a few hundred locks at a time.
    async fn read_many(&self, keys: &[Key]) -> Vec<Result<Snapshot>> {
        const READS_AT_ONCE: usize = 64;
        let mut snapshots = Vec::with_capacity(keys.len());
        for chunk in keys.chunks(READS_AT_ONCE) {
            let reads = chunk.iter().map(|key| self.read(key));
            snapshots.extend(join_all(reads).await);
        }
        snapshots
    }

    /// Whether the store answers.
    async fn ping(&self) -> Result<()> {
        self.scan().await.map(drop)
    }

    /// Tells the listener from now on when somebody wants a lock that this process holds, or takes it away, as long as
    /// the listener lives. Returns whether the store has such notifications. They are best effort.
    fn listen(&self, _listener: Weak<dyn HoldListener>) -> bool {
        false
    }

    /// Sends a notification about a request to its process. Best effort.
    async fn notify(&self, _key: &Key, _notice: Notification) {}

    /// The number of the node that has the lock's record, for stores that spread locks over several nodes. The client
    /// renews the locks of each node separately, so that a node that hangs delays no others.
    fn node_of(&self, _key: &Key) -> usize {
        0
    }

    /// The health of each node, for stores with several nodes.
    fn nodes(&self) -> Vec<NodeHealth> {
        Vec::new()
    }

    /// Writes a marker among the store's data if there is none, so that [`Capabilities::kept_since`] shows whether data
    /// was lost. A quorum calls this on its nodes. `is_new` says that the store has never granted a lock.
    async fn mark(&self, _is_new: bool) -> Result<()> {
        Ok(())
    }

    /// Learns that a hold of this process becomes a lease: other processes may now renew and release it, and this one
    /// may end at any moment. A quorum waits a moment here, until all its nodes have the hold.
    async fn hand_over(&self, _key: &Key, _id: RequestId) {}

    /// Finishes what the store does in the background, because the process may end now. A client calls this when it
    /// closes. It has to return soon, also if a server is down, and the store has to work afterwards, because other
    /// clients may share it. If none does, the built-in stores also close their connections, and open them again when
    /// they are used.
    async fn flush(&self) {}

    /// The store's notes, which jobs need. Locks and leaders work without them.
    fn note_store(&self) -> Option<&dyn NoteStore> {
        None
    }

    /// The store's commits, if it holds data besides locks, and can check a lock in the same step in which it writes.
    #[doc(hidden)]
    fn commit_store(&self) -> Option<&dyn CommitStore> {
        None
    }
}

/// A lock's record, as it was read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Snapshot {
    /// The record.
    pub record: Record,
    /// The store's clock at that moment.
    pub now: Micros,
}

/// The features and guarantees that a store has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Capabilities {
    /// The store's kind, as in the scheme of its URL.
    pub kind: &'static str,
    /// Requests can wait in a queue in the store, and are granted in its order.
    pub queue: bool,
    /// Fences rise strictly with each grant.
    pub fence: bool,
    /// The store notifies waiters of their grants. Without notifications the client [polls](Properties::poll).
    pub notifications: bool,
    /// Programs without tenure can take the same locks. They poll the store, and send no notifications.
    pub polled: bool,
    /// How much later than asked for something may expire, in microseconds. etcd counts whole seconds.
    pub expiry_delay: Micros,
    /// An operation that the store has acknowledged survives a crash of the store.
    pub durable: bool,
    /// `read` and `scan` may ask a replica that lags behind.
    pub stale_reads: bool,
    /// Since when the store has certainly kept all its data, by its own clock. Zero: always. `u64::MAX`: nobody knows.
    /// Read after a reply, it is not earlier than what is true for that reply: a quorum relies on that.
    pub kept_since: Micros,
    /// For stores over several others: a number that rises whenever the members change. Else zero.
    pub members: u64,
}

impl Capabilities {
    /// A store with a queue, rising fences and notifications, that keeps its data in memory.
    pub const fn new(kind: &'static str) -> Self {
        const SINCE_ALWAYS: Micros = 0;
        Self {
            kind,
            queue: true,
            fence: true,
            notifications: true,
            polled: false,
            expiry_delay: 0,
            durable: false,
            stale_reads: false,
            kept_since: SINCE_ALWAYS,
            members: 0,
        }
    }
}
