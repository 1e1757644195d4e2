//! Replicas of the nodes, which answer `info` and `list`. Votes, members and notes never depend on them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;

use super::Inner;
use crate::base::env::Moment;
use crate::base::error::Result;
use crate::base::sync::{Mutex, MutexGuard};
use crate::store::shared::Store;

/// Opens a replica of the node with that name, if it has one.
pub(super) type Finder = Arc<dyn Fn(String) -> BoxFuture<'static, Option<Arc<dyn Store>>> + Send + Sync>;

/// After this time the client looks for a node's replica again: it may have stopped following the node, or have come.
const LOOK_AGAIN: Duration = Duration::from_secs(30);

pub(super) struct Replicas {
    find: Option<Finder>,
    /// By the number of the node.
    found: Mutex<BTreeMap<usize, Found>>,
}

struct Found {
    at: Moment,
    store: Option<Arc<dyn Store>>,
}

impl Replicas {
    pub(super) fn new(find: Option<Finder>) -> Self {
        Self { find, found: Mutex::default() }
    }

    pub(super) fn are_used(&self) -> bool {
        self.find.is_some()
    }

    fn found(&self) -> MutexGuard<'_, BTreeMap<usize, Found>> {
        self.found.lock()
    }
}

impl Inner {
    /// Asks the node's replica, or the node if it has none or that fails.
    pub(super) async fn inspect<T, F: Future<Output = Result<T>>>(
        &self,
        node: usize,
        limit: Duration,
        query: impl Fn(Arc<dyn Store>) -> F,
    ) -> Result<T> {
        if let Some(replica) = self.replica(node).await {
            if let Some(Ok(answer)) = self.env.timeout(limit, query(replica)).await {
                return Ok(answer);
            }
            self.replicas.found().insert(node, Found { at: self.env.now(), store: None });
        }
        self.node(node).query(&self.env, limit, query).await
    }

    async fn replica(&self, node: usize) -> Option<Arc<dyn Store>> {
        let (find, at) = (self.replicas.find.as_ref()?, self.env.now());
        if let Some(found) = self.replicas.found().get(&node).filter(|found| at - found.at < LOOK_AGAIN) {
            return found.store.clone();
        }
        // Others ask the node meanwhile.
        self.replicas.found().insert(node, Found { at, store: None });
        let store = self.env.timeout(2 * self.node_timeout, find(self.node(node).name.to_string())).await.flatten();
        self.replicas.found().insert(node, Found { at, store: store.clone() });
        store
    }
}
