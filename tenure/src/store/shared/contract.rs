//! The `Store` trait and the types that its methods return.

use std::any::Any;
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

/// A backend that stores lock records.
///
/// # Writing a store
///
/// Implement this trait using `async-trait`, and pass your store to [`Client::new`](crate::Client::new). Your store
/// keeps one record per lock and leaves it to [`Record::apply`] to decide who gets the lock. The easiest way to start
/// is to copy `examples/own_store.rs`, which is a complete store in one file.
///
/// ```text
/// apply(key, op), in one atomic step:
///     lock the record, even if it doesn't exist yet
///     now = max(the server's clock, latest), and store it as the new latest
///     record = Record::from_bytes(what is stored), or Record::default() if nothing is
///     if the bytes can't be decoded, change nothing and return Corrupt
///     (reply, notifications) = record.apply(op, now, inbox)
///     store record.to_bytes(), which may be deleted after record.expires
/// then send the notifications, and return the reply
/// ```
///
/// A new record takes its fencing token from `now`, so `now` must never fall, even after the record has been deleted.
/// `latest` ensures that if the clock steps back. Keep one such value for the whole store, or one per bucket of names,
/// and never delete it. Locking its row also locks the bucket's missing records. Whatever deletes expired records must
/// compute `now` in the same way and store it as `latest` too, which a server's own key expiry can't do. The price is
/// that after a step back, nothing expires until the clock has caught up.
///
/// You can skip the write if the record is unchanged. In a store without [notifications](Capabilities::notifications),
/// waiters change it on every poll, but only to extend their place in the queue. Such a store can skip that write while
/// the stored entry has most of its `queue_ttl` left, as long as the operation grants nothing.
///
/// The *inbox* is the address at which this process receives notifications, in whatever format you choose. Send a
/// notification as its `Display` text, and read it back with [`Notification::parse`]. If other processes have no way to
/// notify this one, leave the inbox empty and turn off [`Capabilities::notifications`] so that waiters poll instead.
///
/// You don't have to override the provided methods, although jobs need [`note_store`](Self::note_store). A store that
/// wraps another store must forward every method; the `clippy::missing_trait_methods` lint catches any that you miss.
/// Unless you're wrapping a built-in store, pass [`Capabilities::new`] a kind that no built-in store uses.
///
/// By default, the client renews your store's locks on the application's runtime. If your store never blocks and
/// doesn't depend on that runtime, return `Properties::new().own_thread(true)` from [`properties`](Self::properties) so
/// that locks survive a blocked runtime. See [`Properties`] for other settings, such as the polling interval.
///
/// # Contract
///
/// * **[`apply`](Self::apply) is atomic.** Have the server serialize operations if it can, because a plain
///   compare-and-swap loop starves the slowest client.
/// * **The store decides what has expired**, using its own clock or timers and never a client's clock. Use the same
///   clock for all clients, in microseconds since the Unix epoch. It must not jump forward.
/// * **The time never falls** from one operation on a lock to the next. Read it after you have locked the record:
///   otherwise a delayed insert can issue an old fencing token for a lock that was used and cleaned up in the meantime.
/// * **Each record expires at [`Record::expires`].**
/// * **Never send an operation twice**, and disable your driver's automatic retries. The client retries idempotent
///   operations itself.
/// * **Expect concurrent duplicates of an operation.** When a request or a renewal is overdue, the client sends it
///   again and uses whichever reply arrives first.
/// * **Don't add timeouts** beyond what your transport needs. The client enforces its own by dropping the future.
/// * **Return [`NoReply`](crate::ErrorKind::NoReply) if an operation may have been applied**, or may still be. That
///   includes a connection that breaks after the write was sent. Any other error, even
///   [`Unavailable`](crate::ErrorKind::Unavailable), promises that the operation will never take effect.
/// * **Don't modify a record that you can't decode.** Return [`Corrupt`](crate::ErrorKind::Corrupt), or
///   [`Foreign`](crate::ErrorKind::Foreign) if the value belongs to another program.
/// * **Send notifications after the write.** They're allowed to be lost or late. Call [`Hub::wake_all`] every time you
///   establish the connection that receives them.
/// * **Don't rely on task-locals.** A request or a release runs in the `tracing` span of the task that awaits it, but
///   often on a different task.
///
/// The `conformance` Cargo feature provides tests for most of these rules. Its `conformance` module explains how to run
/// them, which ones need you to inject a fault, and which rules no test covers.
///
/// # Cancel safety
///
/// If a method's future is dropped, each of its operations is either applied in full, immediately or later, or not
/// applied at all. The caller can find out which by sending the operation again. Other callers' operations aren't
/// affected.
#[async_trait]
pub trait Store: Any + Debug + Send + Sync {
    /// Applies one operation to a lock and returns the reply.
    async fn apply(&self, key: &Key, op: &Op) -> Result<Reply>;

    /// Returns a lock's current record, with expired entries left out.
    ///
    /// If the lock has no record, the snapshot contains the default one.
    async fn read(&self, key: &Key) -> Result<Snapshot>;

    /// Returns the names of all locks that have a record, in sorted order.
    ///
    /// Some of these locks may be free.
    async fn scan(&self) -> Result<Vec<Key>>;

    /// Subscribes to the notifications for a request.
    ///
    /// This is cheap and sends nothing to the server. Stores deliver notifications through a [`Hub`].
    fn watch(&self, key: &Key, id: RequestId) -> Watch;

    /// Returns the features and guarantees that this store provides.
    fn capabilities(&self) -> Capabilities;

    /// Returns the settings that tell the client how to use this store.
    ///
    /// If this returns `None`, the client uses the properties of the built-in store with the same
    /// [`kind`](Capabilities::kind), or [`Properties::new`] if there is no such store.
    ///
    /// A wrapper should forward this method. If it returns the properties of a store that was opened from a URL, the
    /// client calls the wrapper on tenure's own thread, where it must not block. Locks are then renewed even while the
    /// application's runtime is blocked. With `None`, the client renews locks on the caller's runtime and follows that
    /// runtime's clock.
    fn properties(&self) -> Option<Properties> {
        None
    }

    /// Applies several operations and returns their replies in the same order.
    ///
    /// A store should use one round trip per node if it can. The batch as a whole is not atomic.
    async fn apply_many(&self, ops: &[(Key, Op)]) -> Vec<Result<Reply>> {
        join_all(ops.iter().map(|(key, op)| self.apply(key, op))).await
    }

    /// Reads several records and returns them in the same order as `keys`.
    ///
    /// A store should use as few round trips as it can. When the client lists locks, it reads a few hundred at a time.
    async fn read_many(&self, keys: &[Key]) -> Vec<Result<Snapshot>> {
        const READS_AT_ONCE: usize = 64;
        let mut snapshots = Vec::with_capacity(keys.len());
        for chunk in keys.chunks(READS_AT_ONCE) {
            let reads = chunk.iter().map(|key| self.read(key));
            snapshots.extend(join_all(reads).await);
        }
        snapshots
    }

    /// Returns the time that a [`read`](Self::read) of this lock would report.
    #[doc(hidden)]
    async fn now(&self, key: &Key) -> Result<Micros> {
        Ok(self.read(key).await?.now)
    }

    /// Checks that the store is responding.
    async fn ping(&self) -> Result<()> {
        self.scan().await.map(drop)
    }

    /// Registers a listener to be told when a lock held by this process is requested or broken by someone else.
    ///
    /// Returns `true` if the store supports these notifications, which are best effort. The listener stays registered
    /// until it is dropped.
    ///
    /// The default implementation registers the listener with the [`Hub`] behind [`watch`](Self::watch), and returns
    /// `false`.
    fn listen(&self, listener: Weak<dyn HoldListener>) -> bool {
        // Holders must hear that their server has restarted, even behind a wrapper that only forwards the required
        // methods.
        let any_key = Key::new("tenure").expect("it is a valid name");
        if let Some(hub) = self.watch(&any_key, RequestId::new(0)).hub() {
            hub.listen(listener);
        }
        false
    }

    /// Sends a best-effort notification to the process that made a request.
    async fn notify(&self, _key: &Key, _notice: Notification) {}

    /// Returns the index of the node that stores a lock's record, if the store shards its locks across nodes.
    ///
    /// The client renews each node's locks separately, so one unresponsive node doesn't delay the others.
    fn node_of(&self, _key: &Key) -> usize {
        0
    }

    /// Returns the health of each node, if the store has several.
    fn nodes(&self) -> Vec<NodeHealth> {
        Vec::new()
    }

    /// Writes a marker alongside the store's data, unless one already exists.
    ///
    /// The marker lets [`Capabilities::kept_since`] reveal data loss. A quorum calls this method on its nodes. `is_new`
    /// means that the store has never granted a lock.
    async fn mark(&self, _is_new: bool) -> Result<()> {
        Ok(())
    }

    /// Called when one of this process's holds becomes a lease.
    ///
    /// From then on, other processes may renew and release the hold, and this process may exit at any time. A quorum
    /// waits briefly here until all of its nodes have the hold.
    async fn hand_over(&self, _key: &Key, _id: RequestId) {}

    /// Finishes any background work, because the process may be about to exit.
    ///
    /// A client calls this when it closes. It must return promptly even if a server is down, and the store must remain
    /// usable afterwards, because other clients may share it. If no other client does, the built-in stores also close
    /// their connections, and reconnect on next use.
    async fn flush(&self) {}

    /// Returns the store's [`NoteStore`], if it has one.
    ///
    /// Jobs need notes. Locks and leader election work without them.
    fn note_store(&self) -> Option<&dyn NoteStore> {
        None
    }

    /// Returns the store's [`CommitStore`], if it can check a lock and write application data in one atomic step.
    #[doc(hidden)]
    fn commit_store(&self) -> Option<&dyn CommitStore> {
        None
    }
}

/// A lock's record at the time it was read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Snapshot {
    /// The lock's record.
    pub record: Record,
    /// The time of the read, according to the store's clock.
    pub now: Micros,
}

/// The features and guarantees that a store provides.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Capabilities {
    /// The kind of store, as it appears in the URL scheme.
    pub kind: &'static str,
    /// Whether requests can wait in a queue in the store and are granted in queue order.
    pub queue: bool,
    /// Whether fencing tokens strictly increase with each grant.
    pub fence: bool,
    /// Whether the store notifies waiters when they're granted the lock. If not, the client [polls](Properties::poll).
    pub notifications: bool,
    /// Whether programs that don't use tenure can take the same locks. Such programs poll the store and don't send
    /// notifications.
    pub polled: bool,
    /// How much later than requested an entry may expire, in microseconds. For example, etcd works in whole seconds.
    pub expiry_delay: Micros,
    /// Whether acknowledged operations survive a crash of the store.
    pub durable: bool,
    /// Whether `read` and `scan` may be served by a lagging replica.
    pub stale_reads: bool,
    /// The time since which the store is known not to have lost any data, according to its own clock.
    ///
    /// Zero means that it has never lost data, and `u64::MAX` means unknown. When this is read after a reply, it must
    /// not be earlier than the true value for that reply. A quorum relies on this.
    pub kept_since: Micros,
    /// The server process that the store last reached, if a restart or a failover can lose acknowledged writes.
    ///
    /// Schedulers restore their jobs when this changes. Call [`Hub::wake_all`] after it has.
    pub incarnation: Option<Incarnation>,
    /// For a store made up of other stores, a number that increases with every membership change. Otherwise zero.
    pub members: u64,
}

impl Capabilities {
    /// Returns the capabilities of a non-durable store that has a queue, increasing fencing tokens and notifications.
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
            incarnation: None,
            members: 0,
        }
    }
}

/// One life of a server process, from its start until it exits or is replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Incarnation {
    /// A number that differs from that of the previous process.
    pub id: u64,
    /// When the process started, according to its own clock, if it's known to keep no log of its writes.
    pub started_without_log: Option<Micros>,
}

impl Incarnation {
    /// Returns the incarnation with the given ID.
    pub const fn new(id: u64) -> Self {
        Self { id, started_without_log: None }
    }

    /// Combines the incarnations of two servers into one that changes whenever either of them does.
    pub(crate) fn and(self, other: Self) -> Self {
        let started_without_log = self.started_without_log.max(other.started_without_log);
        Self { id: self.id.wrapping_add(other.id), started_without_log }
    }
}
