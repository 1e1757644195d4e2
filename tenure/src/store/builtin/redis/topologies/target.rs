//! Which server a connection leads to, and how it notices that another server has taken over.

use std::sync::Arc;

use super::belonging::KnownCluster;
use super::sentinel::Sentinels;
use crate::base::error::Result;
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
    /// The address of the server to connect to now, if the Sentinels name it.
    pub(super) async fn address(&self) -> Result<Option<Address>> {
        match self {
            Self::Server | Self::Node(_) => Ok(None),
            Self::Master(sentinels) => sentinels.master().await.map(Some),
            Self::Replica(sentinels) => sentinels.reader().await.map(Some),
        }
    }

    /// Checks that a master considers itself one. During a failover the Sentinels may know of it earlier or later.
    pub(super) fn check_role(&self, config: &Config, address: &Address, identity: &Identity) -> Result<()> {
        if matches!(self, Self::Replica(_)) || !identity.is_replica {
            return Ok(());
        }
        let message =
            format!("the Sentinels name {address} as master, but it is a replica. A failover is under way: try again");
        Err(errors::unavailable(config, &message))
    }

    /// Lets a cluster read its map again. The Sentinels are asked anyway.
    pub(super) fn may_have_moved(&self) {
        if let Self::Node(cluster) = self {
            cluster.node_is_silent();
        }
    }

    /// Completes when the Sentinels no longer name this server.
    pub(super) async fn moved(&self, from: &Address) {
        match self {
            Self::Server | Self::Node(_) => std::future::pending().await,
            Self::Master(sentinels) => sentinels.master_moved(from).await,
            Self::Replica(sentinels) => sentinels.reader_moved(from).await,
        }
    }
}
