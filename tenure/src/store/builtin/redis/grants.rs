//! The two conditions that the store adds to its servers' grants: the server must be fit for locks, and must not have
//! just restarted.
//!
//! Both reach the caller in the result of the request, so a wrapper around the store can't lose them.

use std::time::Duration;

use super::Redis;
use super::topologies::Servers;
use super::topologies::server::ServerConnection;
use crate::base::env::Moment;
use crate::base::error::{Cause, Result};
use crate::base::key::Key;
use crate::record::{Acquire, Op};
use crate::store::shared::reserved::is_reserved;

/// Whether an unfit server must not get this operation. Holders may still renew and release, and a quorum must still be
/// able to store its members, if only to replace that node.
pub(super) fn needs_fit_server(key: &Key, op: &Op) -> bool {
    matches!(op, Op::Acquire(_)) && !is_reserved(key)
}

/// How much longer a grant that `master` just made must be held back.
pub(super) fn held_back_for(master: &ServerConnection, request: &Acquire) -> Option<Duration> {
    // Only a quorum or a ring sets a retention. They ignore a restarted node for much longer anyway.
    if request.retention.is_zero() { master.held_back_for() } else { None }
}

impl Redis {
    /// Since when the notification of a grant has been as good as a reply, if it is now.
    pub(crate) fn trusted_since(&self) -> Option<Moment> {
        match &self.0.servers {
            Servers::One { master, .. } if self.0.replicas.is_none() => master.trusted_since(),
            // A cluster node also forwards the notifications of all other nodes.
            Servers::One { .. } | Servers::Cluster(_) => None,
        }
    }

    /// Fails if the master of this lock is unfit, or can't be reached.
    pub(super) async fn check_master_is_fit(&self, key: &Key) -> Result<()> {
        let servers = &self.0.servers;
        let Some(master) = servers.master_of(&self.0.keys, key) else { return Ok(()) };
        let refusal = master.refusal().await.inspect_err(|_| servers.look_for_new_master())?;

        let cause = if self.0.was_fit_at_open { Cause::BecameUnfit } else { Cause::Unfit };
        refusal.map_or(Ok(()), |error| Err(error.with_cause(cause)))
    }
}
