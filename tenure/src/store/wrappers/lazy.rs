//! A store that opens when it is first needed, so that a program can start while its store is down.
//!
//! Until the store is open, waiters and holders register with the lazy store's own [`Hub`], which later receives the
//! store's notifications.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::BoxFuture;
use tokio::sync::watch;

use crate::base::env::Env;
use crate::base::error::{Cause, Error, ErrorKind, Result};
use crate::base::health::NodeHealth;
use crate::base::key::Key;
use crate::base::sync::Mutex;
use crate::record::{Micros, Notification, Op, Reply, RequestId, Txid};
use crate::store::shared::{
    Capabilities, Commit, CommitStore, HoldListener, Hub, Note, NoteStore, Properties, Snapshot, Store, Verdict, Watch,
};

/// A store that connects on first use.
///
/// Until it has connected, every operation tries to open the store, and fails as it would in any other outage if it
/// can't.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> tenure::Result<()> {
/// let client = tenure::Client::new(tenure::store::Lazy::new("memory:")?); // only checks the URL
/// let guard = client.lock("invoice-42").await?; // connects
/// # guard.release().await
/// # }
/// ```
#[derive(Clone)]
pub struct Lazy(Arc<Inner>);

type Opened = Result<Arc<dyn Store>>;

struct Inner {
    kind: &'static str,
    /// The properties that apply until the store is open.
    properties: Properties,
    open: Box<dyn Fn() -> BoxFuture<'static, Opened> + Send + Sync>,
    store: OnceLock<Arc<dyn Store>>,
    /// For watches and listeners that are registered before the store is open.
    hub: Hub,
    before_open: Mutex<BeforeOpen>,
}

#[derive(Default)]
struct BeforeOpen {
    /// The latest attempt to open, which all operations share.
    attempt: Option<watch::Receiver<Opening>>,
    /// The requests that are watched through the hub, with their locks.
    watched: BTreeMap<RequestId, Key>,
}

enum Opening {
    UnderWay,
    Succeeded,
    Failed(Error),
}

impl Opening {
    fn has_ended(&self) -> bool {
        !matches!(self, Self::UnderWay)
    }
}

/// A hung attempt must not block the next one.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);

impl Lazy {
    /// Creates a store that calls `open` on first use, and reports `kind` and `properties` until then.
    ///
    /// The public constructors are in `builtin/`, because only that module knows each store's properties.
    pub(in crate::store) fn of(
        kind: &'static str,
        properties: Properties,
        open: impl Fn() -> BoxFuture<'static, Opened> + Send + Sync + 'static,
    ) -> Self {
        Self(Arc::new(Inner {
            kind,
            properties,
            open: Box::new(open),
            store: OnceLock::new(),
            hub: Hub::new(),
            before_open: Mutex::default(),
        }))
    }

    pub(in crate::store) fn opened_store(&self) -> Option<&dyn Store> {
        self.0.store.get().map(Arc::as_ref)
    }

    /// Returns the store, first waiting for an attempt to open it if necessary.
    async fn store(&self) -> Result<&dyn Store> {
        if self.0.store.get().is_none() {
            let mut attempt = self.join_or_start_attempt();
            // `wait_for` only fails if the task ended without a result, which the `match` below reports.
            if let Ok(opening) = attempt.wait_for(Opening::has_ended).await
                && let Opening::Failed(error) = &*opening
            {
                return Err(error.clone());
            }
        }

        match self.0.store.get() {
            Some(store) => Ok(store.as_ref()),
            None => Err(Error::new(ErrorKind::Unavailable, "the task that opened the store has ended. Try again")),
        }
    }

    /// Subscribes to the current attempt to open the store, spawning a new one if there's none or it has failed. It
    /// runs in its own task because opening may take longer than any one operation is willing to wait.
    fn join_or_start_attempt(&self) -> watch::Receiver<Opening> {
        let mut before_open = self.0.before_open.lock();
        if let Some(attempt) = &before_open.attempt
            && is_worth_waiting_for(attempt)
        {
            return attempt.clone();
        }

        let lazy = self.clone();
        let (sender, attempt) = watch::channel(Opening::UnderWay);
        self.0.properties.executor.spawn(async move {
            let opening = match lazy.open().await {
                Ok(()) => Opening::Succeeded,
                Err(error) => Opening::Failed(error),
            };
            let _ = sender.send(opening);
        });

        // `watched` must not keep growing during an outage.
        before_open.watched.retain(|id, _| self.0.hub.is_waiting(*id));
        before_open.attempt = Some(attempt.clone());
        attempt
    }

    /// Opens the store, hooks up the existing watches and listeners, and then sets `self.0.store`.
    async fn open(&self) -> Result<()> {
        let Some(opened) = Env::system().timeout(OPEN_TIMEOUT, (self.0.open)()).await else {
            let message = format!("the store did not open within {OPEN_TIMEOUT:?}");
            return Err(Error::new(ErrorKind::Unavailable, message).with_cause(Cause::Silent));
        };
        let store = match opened {
            Ok(store) => store,
            // An ambiguous error would tell callers that their operations may have been applied, but none was sent.
            Err(error) if error.is_ambiguous() => return Err(error.with_kind(ErrorKind::Unavailable)),
            Err(error) => return Err(error),
        };

        store.listen(self.0.hub.as_hold_listener());

        // Hold the mutex until the store is set, so that no request is missed: `Lazy::watch` either adds it before this
        // loop, or finds the store open.
        let mut before_open = self.0.before_open.lock();
        for (id, key) in std::mem::take(&mut before_open.watched) {
            let watch = store.watch(&key, id);
            self.0.properties.executor.spawn(forward_notifications(watch, id, self.0.hub.clone()));
        }
        let _ = self.0.store.set(store);
        Ok(())
    }

    async fn notes(&self) -> Result<&dyn NoteStore> {
        self.store().await?.note_store().ok_or_else(|| self.lacks("notes, which jobs need"))
    }

    async fn commits(&self) -> Result<&dyn CommitStore> {
        self.store().await?.commit_store().ok_or_else(|| self.lacks("commits"))
    }

    fn lacks(&self, what: &str) -> Error {
        Error::new(
            ErrorKind::Unsupported,
            format!("the {} store does not support {what}. Use another store", self.0.kind),
        )
    }
}

/// Whether an attempt to open has succeeded, or still may.
fn is_worth_waiting_for(attempt: &watch::Receiver<Opening>) -> bool {
    match *attempt.borrow() {
        // `has_changed` fails if the attempt's task has ended without a result.
        Opening::UnderWay => attempt.has_changed().is_ok(),
        Opening::Succeeded => true,
        Opening::Failed(_) => false,
    }
}

/// Forwards the store's notifications to a waiter that started watching before the store was open, for as long as it
/// keeps waiting.
async fn forward_notifications(mut watch: Watch, id: RequestId, hub: Hub) {
    /// How often to check whether the waiter is gone.
    const CHECK_EVERY: Duration = Duration::from_secs(1);
    while hub.is_waiting(id) {
        let notification = Env::system().timeout(CHECK_EVERY, watch.next()).await;
        if notification.is_some() {
            hub.wake(id);
        }
    }
}

impl fmt::Debug for Lazy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lazy").field("kind", &self.0.kind).field("store", &self.0.store.get()).finish_non_exhaustive()
    }
}

#[async_trait]
#[warn(clippy::missing_trait_methods)]
impl Store for Lazy {
    async fn apply(&self, key: &Key, op: &Op) -> Result<Reply> {
        self.store().await?.apply(key, op).await
    }

    async fn read(&self, key: &Key) -> Result<Snapshot> {
        self.store().await?.read(key).await
    }

    async fn now(&self, key: &Key) -> Result<Micros> {
        self.store().await?.now(key).await
    }

    async fn scan(&self) -> Result<Vec<Key>> {
        self.store().await?.scan().await
    }

    fn watch(&self, key: &Key, id: RequestId) -> Watch {
        // Lock first, so that the store can't open between the check and the insert.
        let mut before_open = self.0.before_open.lock();
        let Some(store) = self.0.store.get() else {
            before_open.watched.insert(id, key.clone());
            return self.0.hub.watch(id);
        };
        drop(before_open);
        store.watch(key, id)
    }

    fn capabilities(&self) -> Capabilities {
        if let Some(store) = self.0.store.get() {
            return store.capabilities();
        }

        // We don't know yet how long the store has kept its data.
        let kept_since = u64::MAX;
        Capabilities { queue: self.0.properties.has_queue, kept_since, ..Capabilities::new(self.0.kind) }
    }

    fn properties(&self) -> Option<Properties> {
        match self.0.store.get() {
            Some(store) => store.properties(),
            None => Some(self.0.properties),
        }
    }

    async fn apply_many(&self, ops: &[(Key, Op)]) -> Vec<Result<Reply>> {
        match self.store().await {
            Ok(store) => store.apply_many(ops).await,
            Err(error) => vec![Err(error); ops.len()],
        }
    }

    async fn read_many(&self, keys: &[Key]) -> Vec<Result<Snapshot>> {
        match self.store().await {
            Ok(store) => store.read_many(keys).await,
            Err(error) => vec![Err(error); keys.len()],
        }
    }

    async fn ping(&self) -> Result<()> {
        self.store().await?.ping().await
    }

    fn listen(&self, listener: Weak<dyn HoldListener>) -> bool {
        let Some(store) = self.0.store.get() else {
            self.0.hub.listen(listener);
            // We don't know yet whether the store has notifications, so the client must not rely on them.
            return false;
        };
        store.listen(listener)
    }

    async fn notify(&self, key: &Key, notification: Notification) {
        if let Ok(store) = self.store().await {
            store.notify(key, notification).await;
        }
    }

    async fn hand_over(&self, key: &Key, id: RequestId) {
        if let Some(store) = self.0.store.get() {
            store.hand_over(key, id).await;
        }
    }

    async fn flush(&self) {
        if let Some(store) = self.0.store.get() {
            store.flush().await;
        }
    }

    fn node_of(&self, key: &Key) -> usize {
        self.0.store.get().map_or(0, |store| store.node_of(key))
    }

    fn nodes(&self) -> Vec<NodeHealth> {
        self.0.store.get().map(|store| store.nodes()).unwrap_or_default()
    }

    async fn mark(&self, is_new: bool) -> Result<()> {
        self.store().await?.mark(is_new).await
    }

    fn note_store(&self) -> Option<&dyn NoteStore> {
        match self.0.store.get() {
            Some(store) => store.note_store(),
            None => Some(self),
        }
    }

    fn commit_store(&self) -> Option<&dyn CommitStore> {
        match self.0.store.get() {
            Some(store) => store.commit_store(),
            None => Some(self),
        }
    }
}

#[async_trait]
impl NoteStore for Lazy {
    async fn get(&self, key: &Key) -> Result<Option<Note>> {
        self.notes().await?.get(key).await
    }

    async fn peek(&self, key: &Key) -> Result<Option<Note>> {
        self.notes().await?.peek(key).await
    }

    async fn peek_batch(&self, keys: &[Key]) -> Result<BTreeMap<Key, Option<Note>>> {
        self.notes().await?.peek_batch(keys).await
    }

    async fn poll(&self, key: &Key) -> Result<Option<Note>> {
        self.notes().await?.poll(key).await
    }

    async fn raise(&self, key: &Key, note: &Note) -> Result<Note> {
        self.notes().await?.raise(key, note).await
    }

    async fn list(&self) -> Result<Vec<Key>> {
        self.notes().await?.list().await
    }

    async fn remove(&self, key: &Key) -> Result<()> {
        self.notes().await?.remove(key).await
    }

    async fn check_server(&self, key: &Key) -> Result<()> {
        self.notes().await?.check_server(key).await
    }
}

#[async_trait]
impl CommitStore for Lazy {
    async fn commit(&self, commit: &Commit) -> Result<Verdict> {
        self.commits().await?.commit(commit).await
    }

    async fn resolve(&self, txid: &Txid) -> Result<Verdict> {
        self.commits().await?.resolve(txid).await
    }
}
