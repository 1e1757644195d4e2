//! A [`Lazy`] store whose callers continue in a fixed order.
//!
//! They wait on tokio's `watch`, which wakes tasks in a random order, so a seed would not repeat. A `Notify` wakes them just before it.

use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;
use tenure::record::{Op, Reply, RequestId};
use tenure::store::{Capabilities, HoldListener, Lazy, Properties, Snapshot, Store, Watch};
use tenure::{Error, ErrorKind, Key, Result};
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::store::SimulatedStore;

#[derive(Debug)]
pub(crate) struct OrderedLazy {
    lazy: Lazy,
    attempt_ends: Arc<Notify>,
}

impl OrderedLazy {
    /// It takes one round trip to open.
    pub(crate) fn new(store: SimulatedStore, limit: Duration) -> Self {
        let open = move |store: SimulatedStore, attempt_ends: Arc<Notify>| async move {
            let connected = timeout(limit, store.network.send(&store, Arc::new([]))).await;
            attempt_ends.notify_waiters();
            connected.map_err(|_| Error::new(ErrorKind::Unavailable, "the store does not accept the connection"))??;
            Ok(store)
        };
        let attempt_ends = Arc::new(Notify::new());
        let for_attempts = attempt_ends.clone();
        Self { lazy: Lazy::with("memory", move || open(store.clone(), for_attempts.clone())), attempt_ends }
    }

    async fn in_order<T>(&self, call: impl Future<Output = T>) -> T {
        let mut call = pin!(call);
        tokio::select! {
            biased;
            result = &mut call => result,
            () = self.attempt_ends.notified() => call.await,
        }
    }
}

#[async_trait]
impl Store for OrderedLazy {
    async fn apply(&self, key: &Key, op: &Op) -> Result<Reply> {
        self.in_order(self.lazy.apply(key, op)).await
    }

    async fn apply_many(&self, ops: &[(Key, Op)]) -> Vec<Result<Reply>> {
        self.in_order(self.lazy.apply_many(ops)).await
    }

    async fn read(&self, key: &Key) -> Result<Snapshot> {
        self.in_order(self.lazy.read(key)).await
    }

    async fn scan(&self) -> Result<Vec<Key>> {
        self.in_order(self.lazy.scan()).await
    }

    async fn ping(&self) -> Result<()> {
        self.in_order(self.lazy.ping()).await
    }

    fn watch(&self, key: &Key, id: RequestId) -> Watch {
        self.lazy.watch(key, id)
    }

    fn listen(&self, listener: Weak<dyn HoldListener>) -> bool {
        self.lazy.listen(listener)
    }

    fn capabilities(&self) -> Capabilities {
        self.lazy.capabilities()
    }

    fn properties(&self) -> Option<Properties> {
        self.lazy.properties()
    }
}
