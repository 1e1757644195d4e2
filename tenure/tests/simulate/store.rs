//! The store, or a node of a quorum, as a process sees it. Requests go through the [`Network`].

use std::fmt;
use std::sync::{Arc, Weak};

use async_trait::async_trait;
use tenure::record::{Op, Reply, RequestId};
use tenure::store::{Capabilities, HoldListener, Snapshot, Store, Watch};
use tenure::{Key, Result};

use crate::network::Network;

#[derive(Clone)]
pub(crate) struct SimulatedStore {
    pub(crate) network: Network,
    pub(crate) process: usize,
    pub(crate) node: usize,
}

impl fmt::Debug for SimulatedStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SimulatedStore {{ process: {}, node: {} }}", self.process, self.node)
    }
}

impl SimulatedStore {
    /// Like a real store whose clock can be set back, this one remembers the last fence of a free lock.
    fn remembered(&self, key: &Key, op: &Op) -> (Key, Op) {
        let mut op = op.clone();
        if let Op::Acquire(acquire) = &mut op {
            acquire.retention = acquire.retention.max(self.network.retention());
        }
        (key.clone(), op)
    }
}

#[async_trait]
impl Store for SimulatedStore {
    async fn apply(&self, key: &Key, op: &Op) -> Result<Reply> {
        let replies = self.network.send(self, Arc::new([self.remembered(key, op)])).await?;
        Ok(replies[0])
    }

    async fn apply_many(&self, ops: &[(Key, Op)]) -> Vec<Result<Reply>> {
        let ops: Vec<_> = ops.iter().map(|(key, op)| self.remembered(key, op)).collect();
        match self.network.send(self, ops.as_slice().into()).await {
            Ok(replies) => replies.into_iter().map(Ok).collect(),
            Err(error) => ops.iter().map(|_| Err(error.clone())).collect(),
        }
    }

    fn watch(&self, key: &Key, id: RequestId) -> Watch {
        self.network.watch(self, key, id)
    }

    fn listen(&self, listener: Weak<dyn HoldListener>) -> bool {
        self.network.listen(self, listener);
        true
    }

    async fn read(&self, key: &Key) -> Result<Snapshot> {
        self.network.memory(self.node).read(key).await
    }

    async fn scan(&self) -> Result<Vec<Key>> {
        self.network.memory(self.node).scan().await
    }

    async fn ping(&self) -> Result<()> {
        Ok(())
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities { kept_since: self.network.kept_since(self.node), ..self.network.memory(self.node).capabilities() }
    }
}

pub(crate) fn name_of_lock(lock: usize) -> String {
    lock.to_string()
}

/// `None` for the locks of a late caller, which the history does not have.
pub(crate) fn number_of(key: &Key) -> Option<usize> {
    key.as_str().parse().ok()
}

pub(crate) fn name_of(op: &Op) -> String {
    let id = op.id().to_string();
    // The last of these digits count the attempts at a node of a quorum.
    let id = &id[..8];
    match op {
        Op::Acquire(acquire) => {
            format!("Acquire {id} for {:?}, queued for {:?}, fence {}", acquire.ttl, acquire.queue_ttl, acquire.fence)
        }
        Op::Renew(renew) => format!("Renew {id} for {:?}", renew.ttl),
        Op::Release(release) => format!("Release {id}, tombstone for {:?}", release.tombstone),
    }
}
