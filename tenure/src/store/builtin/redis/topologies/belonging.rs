//! Checks each new connection to a node of a cluster. A separate server at the node's address would grant the same locks.
//!
//! A node belongs to the cluster if its map has a node in common with the client's last map. Otherwise the cluster may have been
//! created again. So the client accepts the node if most addresses of the URL agree with it, and none contradicts it.

use std::collections::BTreeSet;
use std::sync::OnceLock;

use futures_util::future::join_all;
use redis::Value;

use crate::base::env::Env;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::sync::{Mutex, MutexGuard};
use crate::store::builtin::redis::connection::dial;
use crate::store::builtin::redis::connection::socket::Socket;
use crate::store::builtin::redis::errors;
use crate::store::builtin::redis::url::Config;

/// What a client knows about its cluster.
pub(crate) struct KnownCluster {
    env: Env,
    /// The nodes in the URL.
    seeds: Vec<Config>,
    /// The ids in the last map. `None` before the first map.
    ids: Mutex<Option<BTreeSet<String>>>,
    /// Reads the map again. It is set when the first map has been read.
    pub(super) refresh: OnceLock<Box<dyn Fn() + Send + Sync>>,
}

impl KnownCluster {
    pub(super) fn new(env: Env, seeds: Vec<Config>) -> Self {
        Self { env, seeds, ids: Mutex::default(), refresh: OnceLock::new() }
    }

    /// Reads the map again, because a replica may have replaced a master that is silent.
    pub(super) fn node_is_silent(&self) {
        if let Some(refresh) = self.refresh.get() {
            refresh();
        }
    }

    pub(super) fn ids(&self) -> MutexGuard<'_, Option<BTreeSet<String>>> {
        self.ids.lock()
    }

    /// Checks the node behind a new connection.
    pub(super) async fn check(&self, node: &Config, socket: &Socket) -> Result<()> {
        // A proxy may leave the ids out of its map, and the servers in that map need not know of a cluster.
        if self.ids().as_ref().is_some_and(BTreeSet::is_empty) {
            return Ok(());
        }
        let theirs = ids_at(node, socket).await;
        let Some(ours) = self.ids().clone() else { return theirs.map(drop) };
        let found = match theirs {
            Err(error) if error.kind() == ErrorKind::Unsupported => "is no longer in cluster mode",
            Err(error) => return Err(error),
            Ok(theirs) if ours.is_empty() || !theirs.is_disjoint(&ours) || self.url_leads_to(&theirs).await => {
                return Ok(());
            }
            Ok(_) => "belongs to a separate cluster",
        };
        // Waiting helps, because a replica may take over its slots.
        let message = format!(
            "Redis at {} is not used: it {found}, and would grant the same locks. Stop it, or add it to the cluster again",
            node.server
        );
        Err(Error::new(ErrorKind::Unavailable, message))
    }

    async fn url_leads_to(&self, ids: &BTreeSet<String>) -> bool {
        let ask = async |seed| {
            let (socket, _) = dial::connect(seed, &self.env, Box::new(|_| {})).await?;
            ids_at(seed, &socket).await
        };
        let maps: Vec<_> = join_all(self.seeds.iter().map(ask)).await.into_iter().flatten().collect();
        2 * maps.len() > self.seeds.len() && maps.iter().all(|map| !map.is_disjoint(ids))
    }
}

/// The ids in a node's map. A node without slots is refused, because somebody may yet make it a part of another cluster.
async fn ids_at(node: &Config, socket: &Socket) -> Result<BTreeSet<String>> {
    let answers = socket.send(&[redis::cmd("CLUSTER").arg("SLOTS").take()]).await;
    let slots = answers.map_err(|error| errors::unreachable(node, error))?.pop().unwrap_or_default();
    let slots = errors::check(&node.server, || "reading the cluster's map".into(), slots)?;
    if slots.as_sequence().is_none_or(<[Value]>::is_empty) {
        return Err(without_slots(&node.server));
    }
    Ok(node_ids(&slots))
}

pub(super) fn without_slots(server: &str) -> Error {
    let message = format!("Redis at {server} belongs to a cluster without slots. Run redis-cli --cluster check");
    Error::new(ErrorKind::Unavailable, message)
}

/// The ids of all masters and replicas in the answer to `CLUSTER SLOTS`.
pub(super) fn node_ids(answer: &Value) -> BTreeSet<String> {
    let nodes = answer.as_sequence().into_iter().flatten().filter_map(|range| range.as_sequence()?.get(2..)).flatten();
    nodes.filter_map(|node| redis::from_redis_value_ref(node.as_sequence()?.get(2)?).ok()).collect()
}
