//! A wrapper around any store, which changes how operations reach it.

use std::fmt::Debug;
use std::sync::{Arc, Weak};

use async_trait::async_trait;
use tenure::store::{
    Capabilities, HoldListener, Notification, Op, Properties, Reply, RequestId, Snapshot, Store, Watch,
};
use tenure::{Key, NodeHealth, Result};

#[async_trait]
pub(crate) trait Intercept: Debug + Send + Sync + 'static {
    async fn apply(&self, store: &dyn Store, key: &Key, op: &Op) -> Result<Reply>;
}

/// The operations of a batch are intercepted one by one.
#[derive(Debug)]
pub(crate) struct Wrapper<T> {
    pub(crate) store: Arc<dyn Store>,
    pub(crate) intercept: T,
}

#[async_trait]
impl<T: Intercept> Store for Wrapper<T> {
    async fn apply(&self, key: &Key, op: &Op) -> Result<Reply> {
        self.intercept.apply(&*self.store, key, op).await
    }

    async fn read(&self, key: &Key) -> Result<Snapshot> {
        self.store.read(key).await
    }

    async fn scan(&self) -> Result<Vec<Key>> {
        self.store.scan().await
    }

    fn watch(&self, key: &Key, id: RequestId) -> Watch {
        self.store.watch(key, id)
    }

    fn capabilities(&self) -> Capabilities {
        self.store.capabilities()
    }

    fn properties(&self) -> Option<Properties> {
        self.store.properties()
    }

    fn listen(&self, listener: Weak<dyn HoldListener>) -> bool {
        self.store.listen(listener)
    }

    async fn notify(&self, key: &Key, notification: Notification) {
        self.store.notify(key, notification).await;
    }

    fn node_of(&self, key: &Key) -> usize {
        self.store.node_of(key)
    }

    fn nodes(&self) -> Vec<NodeHealth> {
        self.store.nodes()
    }

    async fn hand_over(&self, key: &Key, id: RequestId) {
        self.store.hand_over(key, id).await;
    }

    async fn flush(&self) {
        self.store.flush().await;
    }
}
