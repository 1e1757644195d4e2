//! The etcd store, which keeps one key for each holder and waiter of a lock.
//!
//! ```text
//!   tenure/lock/<name>/<request id>      a holder, a waiter or a tombstone, on a lease of its own
//!   tenure/clock/<number>                when one of the locks with that number was changed last
//!   tenure/inbox/<client>/<text>         a notification
//!   tenure/note/<name>                   a note
//! ```
//!
//! Only etcd decides what has expired: a request holds or waits for the lock for as long as its key exists. `locks/`
//! runs the operations over `connection/`. An operation takes several round trips, so it runs entirely on tenure's own
//! thread.

use std::fmt;
use std::sync::{Arc, Weak};

use async_trait::async_trait;
use etcd_client::{Client, Txn};
use futures_util::FutureExt;
use tokio::task::JoinHandle;

pub use self::builder::EtcdBuilder;
use self::connection::Connection;
use self::locks::operation::Operation;
use self::locks::plan::put_into_inbox;
use self::locks::stored::{Keys, Lock, lock_name, results_of_reads};
use crate::base::env::Env;
#[cfg(doc)]
use crate::base::error::ErrorKind;
use crate::base::error::Result;
use crate::base::key::Key;
use crate::base::sync::Mutex;
use crate::record::{Inbox, Micros, Notification, Op, Reply, RequestId};
use crate::store::shared::net::listener::keep_listening;
use crate::store::shared::{Capabilities, HoldListener, Hub, NoteStore, Properties, Snapshot, Store, Watch};

mod builder;
mod connection;
pub(super) mod driver;
mod errors;
#[cfg(feature = "internals")]
pub(crate) mod inspect;
mod locks;
mod notes;
mod url;

/// A store backed by etcd 3.4.20, 3.5.7 or later.
///
/// ```no_run
/// # async fn example() -> tenure::Result<()> {
/// let store = tenure::store::Etcd::connect("etcd://user:password@db1,db2,db3").await?;
/// # Ok(())
/// # }
/// ```
///
/// | Option | Meaning |
/// | --- | --- |
/// | `?prefix=tenure` | The key prefix |
/// | `?password_file=FILE` | A file containing the password, read again for each connection |
/// | `?connect_timeout=5s` | The timeout for connecting to a member, authenticating and getting a response |
/// | `?ca=FILE` | The CAs to trust instead of the system's, when using TLS with `etcds://` |
/// | `?cert=FILE&key=FILE` | The client certificate and its key |
/// | `?server_name=NAME` | The name in the servers' certificates, if it differs from the host |
/// | `#insecure` | Disables certificate verification |
///
/// # Expiry
///
/// etcd measures TTLs in whole seconds, with a minimum of two, so a crashed holder's lock can take up to three seconds
/// longer than its TTL to become free. In addition, every lock's TTL starts over when etcd elects a new leader,
/// including after a restart.
///
/// # Fencing tokens
///
/// Fencing tokens are timestamps that never go backwards. They increase even if the clients' clocks are wrong.
///
/// # Limits
///
/// * A lock can have up to 1,000 holders.
/// * If many readers or permit requests arrive at once, some of them may wait even though the lock could admit them,
///   until the first waiter next contacts the store. That usually takes a third of its `queue_ttl`, but can take up to
///   about three times its `queue_ttl` after a long wait in a long queue.
/// * A release or a `try_lock` reads the lock's entire queue, so they cost more when the queue is long. The reported
///   length of a long queue is an estimate.
/// * `resume` can under-report a lease's remaining time by up to a second. After etcd elects a new leader, `resume` and
///   a short extension report the restarted term, which you can't rely on.
/// * Two simultaneous releases of the same lease may both succeed.
/// * If a proxy retries the release of a lock that was held for less than a second, `release` can wrongly report that
///   the lock was lost.
/// * After a change to any etcd user, one `try_lock` or `release` can fail with `Unavailable`.
/// * In etcd 3.5.28 and 3.6.9, only root can list members and alarms. Other users don't see alarms, and can only
///   connect while more than half of the addresses in the URL respond.
#[derive(Clone)]
pub struct Etcd(Arc<Inner>);

struct Inner {
    connection: Arc<Connection>,
    inbox: Inbox,
    hub: Hub,
    /// The task that forwards notifications from the inbox to the hub.
    delivery: Mutex<Option<JoinHandle<()>>>,
}

/// etcd allows 128 operations per transaction, and reading a lock takes two.
const LOCKS_PER_READ: usize = 64;
/// How long a notification from [`Store::notify`] stays in its inbox.
const NOTIFICATION_TTL: Micros = 10_000_000;
/// A lock can outlive its TTL by three seconds. Up to two come from rounding, because leases last a whole number of
/// seconds, with a minimum of two. The third covers etcd's check for expired leases, which runs twice a second.
const EXPIRY_DELAY: Micros = 3_000_000;
/// The [`Capabilities::kept_since`] value for a store that can't tell when it last lost data, such as in a restore.
const LAST_DATA_LOSS_UNKNOWN: Micros = Micros::MAX;

impl Etcd {
    /// Connects to the etcd cluster at `url`.
    ///
    /// The URL has the form `etcd://[user:password@]host[:port],host,…[?prefix=tenure]`.
    ///
    /// # Errors
    ///
    /// * [`ErrorKind::Invalid`] if the URL is invalid, or lists members of separate clusters.
    /// * [`ErrorKind::Denied`] if authentication fails or the user lacks permissions.
    /// * [`ErrorKind::Unavailable`] if there is no response from a server whose cluster includes more than half of the
    ///   members in the URL.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future leaves nothing behind.
    pub async fn connect(url: impl AsRef<str>) -> Result<Self> {
        Self::builder(url.as_ref()).open().await
    }

    /// Returns a builder for a store that connects to `url`, for settings that a URL can't express.
    pub fn builder(url: impl AsRef<str>) -> EtcdBuilder {
        EtcdBuilder(url::parse(url.as_ref()))
    }

    /// Creates a store that uses your existing etcd client.
    ///
    /// All keys start with `prefix`. Pass `tenure` to share locks with stores whose URL sets no prefix. Your client
    /// chooses which members to use, and stops working when the runtime that created it shuts down.
    ///
    /// **Locks are only renewed and released while your client's runtime is running.** If your application blocks that
    /// runtime for a full TTL, it loses its locks. A store opened from a URL uses tenure's own thread instead.
    pub fn over(client: Client, prefix: impl Into<String>) -> Self {
        Self::new(Connection::over(client, "etcd".to_owned(), prefix.into()))
    }

    fn new(connection: Connection) -> Self {
        let store = Self(Arc::new(Inner {
            connection: Arc::new(connection),
            inbox: Inbox::from(format!("{:032x}", Env::system().random_bits())),
            hub: Hub::new(),
            delivery: Mutex::default(),
        }));
        store.ensure_delivery_task();
        store
    }

    /// Returns the connection, first making sure that notifications are being delivered.
    fn connection(&self) -> &Arc<Connection> {
        self.ensure_delivery_task();
        &self.0.connection
    }

    /// Spawns the delivery task unless it's already running. An earlier one may have been stopped by `flush`, or may
    /// have been on a user's runtime that has since shut down.
    fn ensure_delivery_task(&self) {
        let Inner { connection, inbox, hub, delivery } = &*self.0;
        let mut delivery = delivery.lock();
        let is_running = delivery.as_ref().is_some_and(|task| !task.is_finished());
        if is_running {
            return;
        }

        let inbox_folder = format!("{}/inbox/{inbox}/", connection.prefix);
        let connection_of_task = connection.clone();
        let listen = move |listener| connection_of_task.clone().listen(inbox_folder.clone(), listener);
        *delivery = connection.executor.spawn(keep_listening(Env::system(), hub.clone(), listen));
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        if let Some(task) = self.delivery.lock().take() {
            task.abort();
        }
    }
}

impl fmt::Debug for Etcd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Etcd")
            .field("prefix", &self.0.connection.prefix)
            .field("hub", &self.0.hub)
            .finish_non_exhaustive()
    }
}

#[async_trait]
impl Store for Etcd {
    async fn apply(&self, key: &Key, op: &Op) -> Result<Reply> {
        self.0.connection.process.check_not_forked()?;

        let connection = self.connection().clone();
        let inbox = self.0.inbox.clone();
        let key = key.clone();
        let op = op.clone();
        let work = async move {
            let operation = Operation::new(&connection, &inbox, &key).await?;
            operation.apply(&op).await
        };
        self.0.connection.executor.run(work.boxed()).await
    }

    async fn read(&self, key: &Key) -> Result<Snapshot> {
        self.read_many(std::slice::from_ref(key)).await.swap_remove(0)
    }

    async fn read_many(&self, keys: &[Key]) -> Vec<Result<Snapshot>> {
        let connection = self.connection();
        let mut snapshots = Vec::with_capacity(keys.len());
        for chunk in keys.chunks(LOCKS_PER_READ) {
            let reads = chunk.iter().flat_map(|key| Keys::new(&connection.prefix, key).read_whole()).collect();
            let reply = match connection.read(reads).await {
                Ok(reply) => reply,
                Err(error) => {
                    snapshots.resize(keys.len(), Err(error));
                    break;
                }
            };

            let mut replies = results_of_reads(&reply);
            for _key in chunk {
                let clock = replies.next();
                let requests = replies.next();
                let replies_of_lock = [clock, requests].into_iter().flatten();
                let lock = Lock::new(replies_of_lock, Env::system().wall());
                snapshots.push(lock.map(|lock| Snapshot { record: lock.record, now: lock.now }));
            }
        }
        snapshots
    }

    async fn scan(&self) -> Result<Vec<Key>> {
        self.connection().list("lock", lock_name).await
    }

    async fn ping(&self) -> Result<()> {
        self.connection().ping().await.map(drop)
    }

    /// Stops notifications and closes the connection, but only once all of this store's clients are closed and hold no
    /// locks.
    async fn flush(&self) {
        if self.0.hub.are_all_clients_done() {
            if let Some(task) = self.0.delivery.lock().take() {
                task.abort();
            }
            self.0.connection.disconnect();
        }
    }

    fn note_store(&self) -> Option<&dyn NoteStore> {
        Some(self)
    }

    fn watch(&self, _key: &Key, id: RequestId) -> Watch {
        self.0.hub.watch(id)
    }

    fn listen(&self, holders: Weak<dyn HoldListener>) -> bool {
        self.0.hub.listen(holders);
        true
    }

    async fn notify(&self, _key: &Key, notification: Notification) {
        if notification.inbox.is_empty() {
            return;
        }
        // Notifications are best effort, so errors are ignored.
        let connection = self.connection();
        let Ok(lease) = connection.new_lease(NOTIFICATION_TTL).await else { return };
        let put = put_into_inbox(&connection.prefix, &notification, lease);
        let _ = connection.write(Txn::new().and_then([put])).await;
    }

    fn properties(&self) -> Option<Properties> {
        Some(Properties { executor: self.0.connection.executor, ..driver::DRIVER.properties })
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities {
            expiry_delay: EXPIRY_DELAY,
            durable: true,
            kept_since: LAST_DATA_LOSS_UNKNOWN,
            ..Capabilities::new("etcd")
        }
    }
}
