//! Stores: where the lock records are, behind one trait. It uses `base/`, `record/` and `telemetry/`.
//!
//! | | |
//! | --- | --- |
//! | [`Memory`], [`Sqlite`], [`Postgres`], [`Etcd`], [`Redis`] | stores |
//! | [`Quorum`] | one store over several: a majority decides (Redlock), or they share the keys (a ring) |
//! | [`Breaker`] | a circuit breaker around a store |
//! | [`Lazy`] | a store that opens when it is first needed |
//! | `scheme.rs`, `url.rs`, `net/` | what the stores share: URLs, connecting, TLS, passwords |
//! | `commit.rs` | commits that check a lock in the store, for stores that hold data as well |
//! | `client_store.rs` | a store as one client uses it: with time limits, and measured |
//!
//! # Writing a store
//!
//! Implement [`Store`]. It has five methods that are needed, and [`Record::apply`] has the rule that grants locks:
//!
//! ```text
//!   apply(key, op):  load the record ──▶ record.apply(op, now, inbox) ──▶ store it, in one atomic step
//! ```
//!
//! `examples/own_store.rs` keeps its records in a file. The feature `conformance` has a test for each promise of a store.

use std::fmt::Debug;
use std::sync::{Arc, Weak};

use async_trait::async_trait;
use futures_util::future::join_all;

use self::scheme::{Kind, Scheme};
use crate::base::error::{Result, invalid};
use crate::base::health::NodeHealth;
use crate::base::key::Key;
#[doc(hidden)]
#[allow(unused_imports, unreachable_pub)]
pub use crate::deprecated::in_store::*;
use crate::record::Micros;
#[doc(inline)]
pub use crate::record::{Notification, NotificationKind, Op, Record, Reply, RequestId};

mod breaker;
pub(crate) mod client_store;
pub(crate) mod commit;
#[cfg(feature = "etcd")]
pub(crate) mod etcd;
mod lazy;
mod memory;
#[cfg(any(feature = "redis", feature = "postgres", feature = "etcd"))]
pub(crate) mod net;
mod note;
mod notification;
#[cfg(feature = "postgres")]
pub(crate) mod postgres;
pub(crate) mod quorum;
#[cfg(feature = "redis")]
pub(crate) mod redis;
pub(crate) mod scheme;
#[cfg(feature = "sqlite")]
pub(crate) mod sqlite;
pub(crate) mod url;

#[cfg(feature = "redis")]
pub(crate) use self::redis::inspect;
#[cfg(feature = "redis")]
pub use self::redis::{Redis, RedisBuilder, RedisConnection};
pub use breaker::{Breaker, BreakerBuilder, BreakerState};
pub(crate) use client_store::ClientStore;
/// For the stores of this project.
#[doc(hidden)]
pub use commit::{Commit, CommitHold, CommitStep, CommitStore, Verdict};
#[cfg(feature = "etcd")]
pub use etcd::{Etcd, EtcdBuilder};
pub use lazy::Lazy;
pub use memory::Memory;
#[cfg(any(feature = "redis", feature = "postgres", feature = "etcd"))]
pub use net::password::Password;
pub use note::{Note, NoteStore};
pub use notification::{HoldListener, Hub, Wakeup, Watch};
#[cfg(feature = "postgres")]
pub use postgres::{Postgres, PostgresBuilder, PostgresClient, PostgresError, PostgresTransaction};
#[cfg(feature = "redis")]
pub(crate) use quorum::quorum_nodes;
pub use quorum::{ChangeStep, Members, NodeStatus, Quorum, QuorumBuilder};
#[cfg(feature = "sqlite")]
pub use sqlite::Sqlite;

/// Where the lock records are.
///
/// # Contract
///
/// * [`apply`](Self::apply) is atomic. The store decides what has expired, by its own clock or its own timers. No clock of a client
///   has a say in that.
/// * An error of kind [`NoReply`](crate::ErrorKind::NoReply) says that an operation may have been carried out, or may be
///   carried out later. Any other error says that it never will be. A store never sends an operation twice.
/// * A store sets no time limit beyond what its transport needs. The client sets one, by dropping the future.
/// * Each record expires at [`Record::expires`].
///
/// Methods with a body here are optional. But a store that wraps another one has to pass all methods on: the lint
/// `clippy::missing_trait_methods` finds those that it forgot.
///
/// # Cancel safety
///
/// When the future of a method is dropped, each operation is carried out as a whole, then or later, or never. The caller
/// learns which by sending it again. Operations of others are not affected.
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

    /// What the store can do.
    fn capabilities(&self) -> Capabilities;

    /// Carries out several operations, in one round trip for each node if the store can. They are not atomic together. The
    /// replies have the order of the operations.
    async fn apply_many(&self, ops: &[(Key, Op)]) -> Vec<Result<Reply>> {
        join_all(ops.iter().map(|(key, op)| self.apply(key, op))).await
    }

    /// Reads several records, in few round trips if the store can. The results have the order of the keys. A listing reads a few
    /// hundred locks at a time.
    async fn read_many(&self, keys: &[Key]) -> Vec<Result<Snapshot>> {
        let mut snapshots = Vec::with_capacity(keys.len());
        for keys in keys.chunks(64) {
            snapshots.extend(join_all(keys.iter().map(|key| self.read(key))).await);
        }
        snapshots
    }

    /// Whether the store answers.
    async fn ping(&self) -> Result<()> {
        self.scan().await.map(drop)
    }

    /// Tells the listener from now on when somebody wants a lock that this process holds, or takes it away, as long as the
    /// listener lives. Returns whether the store has such notifications. They are best effort.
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

    /// Writes a marker among the store's data if there is none, so that [`Capabilities::kept_since`] shows whether data was
    /// lost. A quorum calls this on its nodes. `is_new` says that the store has never granted a lock.
    async fn mark(&self, _is_new: bool) -> Result<()> {
        Ok(())
    }

    /// Learns that a hold of this process becomes a lease: other processes may now renew and release it, and this one may end at
    /// any moment. A quorum waits a moment here, until all its nodes have the hold.
    async fn hand_over(&self, _key: &Key, _id: RequestId) {}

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

/// What a store can do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Capabilities {
    /// The store's kind, as in the scheme of its URL.
    pub kind: &'static str,
    /// Requests can wait in a queue in the store, and are granted in its order.
    pub queue: bool,
    /// Fences rise strictly with each grant.
    pub fence: bool,
    /// The store notifies waiters of their grants. Without notifications the client asks again every 5 to 100 ms.
    pub notifications: bool,
    /// Programs without tenure can take the same locks. They ask again and again, and nobody notifies of them.
    pub polled: bool,
    /// How much later than asked for something may expire, in microseconds. etcd counts whole seconds.
    pub expiry_delay: Micros,
    /// What the store has acknowledged survives its crash.
    pub durable: bool,
    /// `read` and `scan` may ask a replica that lags behind.
    pub stale_reads: bool,
    /// Since when the store has certainly kept all its data, by its own clock. Zero: always. `u64::MAX`: nobody knows. Read after
    /// a reply, it is not earlier than what is true for that reply: a quorum relies on that.
    pub kept_since: Micros,
    /// For stores over several others: a number that rises whenever the members change. Else zero.
    pub members: u64,
}

impl Capabilities {
    /// A store with a queue, rising fences and notifications, that keeps its data in memory.
    pub const fn new(kind: &'static str) -> Self {
        Self {
            kind,
            queue: true,
            fence: true,
            notifications: true,
            polled: false,
            expiry_delay: 0,
            durable: false,
            stale_reads: false,
            kept_since: 0,
            members: 0,
        }
    }
}

/// Opens the store at `url`.
///
/// | store | URL |
/// | --- | --- |
/// | this process | `memory:` |
/// | the processes of one machine | `sqlite:path` |
/// | Postgres | `postgres://user:password@host[:port]/database` |
/// | etcd | `etcd://[user:password@]host[:port],host,…`, `etcds://…` |
/// | Redis, Valkey | `redis://[user[:password]@]host[:port][/db]`, `rediss://…`, `redis+unix:///path` |
/// | Redis behind Sentinels | `redis-sentinel://[user[:password]@]sentinel[:port],sentinel,…/master[/db]`, `rediss-sentinel://…` |
/// | Redis Cluster | `redis-cluster://[user[:password]@]node[:port],node,…`, `rediss-cluster://…` |
/// | several Redis, of which a majority decides (Redlock) | `redlock://[user[:password]@]host[:port],host,…[/db]`, `redlocks://…`, `redlock:?node=URL&node=URL&…` |
/// | keys spread over several stores | `ring://…`, `rings://…`, `ring:?node=URL&…` |
///
/// The added `s` means TLS. `valkey` may stand for `redis`, and `unix` for `redis+unix`. [`Lazy`] takes the same URLs, and works
/// while the store is down.
///
/// # Errors
///
/// [`Invalid`](crate::ErrorKind::Invalid) for any other URL, else the errors of the store.
///
/// # Cancel safety
///
/// Nothing is left behind.
pub async fn open(url: &str) -> Result<Arc<dyn Store>> {
    match Scheme::of(url)?.kind {
        #[cfg(feature = "sqlite")]
        Kind::Sqlite => Ok(Arc::new(Sqlite::connect(url).await?)),
        #[cfg(feature = "postgres")]
        Kind::Postgres => Ok(Arc::new(Postgres::connect(url).await?)),
        #[cfg(feature = "etcd")]
        Kind::Etcd => Ok(Arc::new(Etcd::connect(url).await?)),
        #[cfg(feature = "redis")]
        Kind::Redis | Kind::RedisSocket | Kind::Sentinel | Kind::Cluster => Ok(Arc::new(Redis::connect(url).await?)),
        #[cfg(feature = "redis")]
        Kind::Redlock | Kind::Ring => Ok(Arc::new(Box::pin(Quorum::connect(url)).await?)),
        Kind::Memory => check(url).map(|_| Arc::new(Memory::new()) as _),
        #[allow(unreachable_patterns, reason = "it depends on the features")]
        _ => Err(Scheme::of(url)?.not_built()),
    }
}

/// Checks a URL, and opens nothing.
pub(crate) fn check(url: &str) -> Result<Kind> {
    let scheme = Scheme::of(url)?;
    match scheme.kind {
        Kind::Memory if url == "memory:" => {}
        Kind::Memory => return Err(invalid("the memory store has no options. Use `memory:`")),
        #[cfg(feature = "sqlite")]
        Kind::Sqlite => _ = sqlite::sqlite_options(url)?,
        #[cfg(feature = "postgres")]
        Kind::Postgres => _ = postgres::location(url)?,
        #[cfg(feature = "etcd")]
        Kind::Etcd => _ = etcd::url::parse(url)?,
        #[cfg(feature = "redis")]
        Kind::Redis | Kind::RedisSocket | Kind::Sentinel | Kind::Cluster => _ = inspect::find(url)?,
        #[cfg(feature = "redis")]
        Kind::Redlock | Kind::Ring => quorum_nodes(url)?.0.iter().try_for_each(|(_, url)| check(url).map(drop))?,
        #[allow(unreachable_patterns, reason = "it depends on the features")]
        _ => return Err(scheme.not_built()),
    }
    Ok(scheme.kind)
}
