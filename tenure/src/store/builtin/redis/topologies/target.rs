//! Which server a connection leads to, and how it notices that another server has taken over.

use std::sync::Arc;

use super::belonging::KnownCluster;
use super::sentinel::{Named, Sentinels};
use crate::base::error::Result;
use crate::store::builtin::redis::connection::data_loss::ServerRun;
use crate::store::builtin::redis::connection::role::Identity;
use crate::store::builtin::redis::errors;
use crate::store::builtin::redis::url::{Address, Config};

/// The server to connect to.
pub(crate) enum Target {
    /// The one in the configuration.
    Server,
    /// The one in the configuration, if it belongs to that cluster.
    Node(Arc<KnownCluster>),
    /// The master that the Sentinels agree on.
    Master(Arc<Sentinels>),
    /// A replica that the Sentinels know, or the master if no replica is fit.
    Replica(Arc<Sentinels>),
}

impl Target {
    /// The server that the Sentinels name now. `None` if the target has no Sentinels.
    pub(super) async fn named_by_sentinels(&self) -> Result<Option<Named>> {
        match self {
            Self::Server | Self::Node(_) => Ok(None),
            Self::Master(sentinels) => sentinels.master().await.map(Some),
            Self::Replica(sentinels) => sentinels.reader().await.map(Some),
        }
    }

    /// Checks that the master's address has led to the server that the Sentinels mean.
    pub(super) async fn check_run_id(&self, named: &Named, run: &ServerRun) -> Result<()> {
        if let Self::Master(sentinels) = self { sentinels.check_run_id(named, run).await } else { Ok(()) }
    }

    /// Checks that the Sentinels' master considers itself a master. During a failover, the server and the Sentinels
    /// learn of the change at different times.
    pub(super) fn check_role(&self, config: &Config, address: &Address, identity: &Identity) -> Result<()> {
        let may_be_replica = matches!(self, Self::Replica(_));
        if may_be_replica || !identity.is_replica() {
            return Ok(());
        }

        let message = format!(
            "the Sentinels report {address} as the master, but it is a replica. A failover is in progress: try again"
        );
        Err(errors::unavailable(config, &message))
    }

    /// Refreshes a cluster's map. Sentinels need no such hint, because every connection attempt queries them.
    pub(super) fn refresh_cluster_map(&self) {
        if let Self::Node(cluster) = self {
            cluster.node_is_silent();
        }
    }

    /// Completes when the Sentinels no longer name this server.
    pub(super) async fn until_moved(&self, from: &Address, run_id: &str) {
        match self {
            Self::Server | Self::Node(_) => std::future::pending().await,
            Self::Master(sentinels) => sentinels.until_master_moved(from, run_id).await,
            Self::Replica(sentinels) => sentinels.until_reader_moved(from).await,
        }
    }
}
