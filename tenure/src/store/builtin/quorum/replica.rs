//! Replicas of the nodes, which answer `info` and `list`. Votes, members and notes never depend on them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;

use super::Inner;
use crate::base::env::Moment;
use crate::base::error::Result;
use crate::base::sync::Mutex;
use crate::store::shared::Store;

/// Opens a replica of the node with that name, if it has one.
pub(super) type Finder = Arc<dyn Fn(String) -> BoxFuture<'static, Option<Arc<dyn Store>>> + Send + Sync>;

/// After this time the client looks for a node's replica again. The replica may have stopped following the node, or a
/// new one may have started.
const LOOK_AGAIN: Duration = Duration::from_secs(30);

pub(super) struct Replicas {
    find: Option<Finder>,
    /// By the number of the node.
    found: Mutex<BTreeMap<usize, Found>>,
}

/// The result of the last search for a node's replica.
struct Found {
    at: Moment,
    /// `None` if there is no replica to ask.
    store: Option<Arc<dyn Store>>,
}

impl Replicas {
    pub(super) fn new(find: Option<Finder>) -> Self {
        Self { find, found: Mutex::default() }
    }

    pub(super) fn are_used(&self) -> bool {
        self.find.is_some()
    }

    fn remember(&self, node: usize, found: Found) {
        self.found.lock().insert(node, found);
    }
}

impl Inner {
    /// Asks the node's replica. If there is none, or it fails, this asks the node itself.
    pub(super) async fn query_replica_or_node<T: Send, F: Future<Output = Result<T>> + Send>(
        &self,
        node: usize,
        limit: Duration,
        query: impl Fn(Arc<dyn Store>) -> F + Send + Sync,
    ) -> Result<T> {
        if let Some(replica) = self.replica(node).await {
            let result_in_time = self.env.timeout(limit, query(replica)).await;
            if let Some(Ok(answer)) = result_in_time {
                return Ok(answer);
            }
            // The replica has failed or is too slow, so nobody asks it until the next search.
            self.replicas.remember(node, Found { at: self.env.now(), store: None });
        }

        self.node(node).query(&self.env, limit, query).await
    }

    /// The node's replica. This searches for one, and remembers the result, if the last search is too long ago.
    async fn replica(&self, node: usize) -> Option<Arc<dyn Store>> {
        let find = self.replicas.find.as_ref()?;
        let now = self.env.now();
        if let Some(found) = self.replicas.found.lock().get(&node)
            && now - found.at < LOOK_AGAIN
        {
            return found.store.clone();
        }

        // Record "no replica" for the time of the search. Other tasks then ask the node itself, and begin no search of
        // their own.
        self.replicas.remember(node, Found { at: now, store: None });
        let search = find(self.node(node).name.to_string());
        let search_limit = 2 * self.node_timeout;
        let store = self.env.timeout(search_limit, search).await.flatten();
        self.replicas.remember(node, Found { at: now, store: store.clone() });
        store
    }
}
