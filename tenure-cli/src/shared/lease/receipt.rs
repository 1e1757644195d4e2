//! A receipt for a released lease. A released lease and a lost one are both gone from the store, but only the loss is
//! an error.
//!
//! The receipt is a tombstone under a key of its own. So it expires on every store, and the lock's own key stays free
//! for other libraries.

use std::time::Duration;

use tenure::internals::{Cause, because};
use tenure::record::{Acquire, Op, Outcome, Permits, Refusal, Release, RequestId};
use tenure::{Client, Error, ErrorKind, Key, LockInfo, Result, Ticket};

use super::SLOW_REPLY;
use crate::shared::clock;
use crate::shared::store::op_timeout;

const PREFIX: &str = "released:";
/// How long a receipt lasts.
const KEPT: Duration = Duration::from_secs(24 * 3600);
/// The request whose tombstone is the receipt.
const ID: RequestId = RequestId::new(1);

pub(crate) async fn leave(client: &Client, ticket: &Ticket) -> Result<()> {
    let release = Release { id: ID, tombstone: KEPT, fence: 0 };
    apply(client, ticket, Op::Release(release)).await?;
    Ok(())
}

/// Whether there is a receipt for the ticket's lease.
///
/// It tries to acquire the receipt's key with the request id [`ID`]. The store refuses that id if it has the tombstone.
/// We cannot simply read the key, because a store of several nodes (a quorum) leaves tombstones out of what it reads.
pub(crate) async fn exists(client: &Client, ticket: &Ticket) -> Result<bool> {
    // This request asks for as little as it can: a short hold, no entry in the queue, and no owner.
    let request = Acquire {
        id: ID,
        permits: Permits::EXCLUSIVE,
        ttl: Duration::from_secs(1),
        queue_ttl: Duration::ZERO,
        owner: None,
        // The store ignores this limit, because the request has no owner.
        owner_limit: 1,
        // The store need not remember the fence once the hold has expired.
        retention: Duration::ZERO,
        meta: Default::default(),
        // Zero lets the store choose the fence.
        fence: 0,
    };

    // If the request is granted, we let it expire. A release could leave a tombstone on a quorum, which would look like
    // a receipt.
    let outcome = apply(client, ticket, Op::Acquire(request)).await?;
    Ok(outcome == Outcome::Refused(Refusal::AlreadyReleased))
}

/// Whether this is no user's lock, but the request of [`exists`], which holds the record for a second if there is no
/// receipt.
pub(crate) fn is_probe(lock: &LockInfo) -> bool {
    lock.name.starts_with(PREFIX) && lock.holders.iter().any(|holder| holder.id == ID)
}

/// Applies `op` to the record of the ticket's receipt.
async fn apply(client: &Client, ticket: &Ticket, op: Op) -> Result<Outcome> {
    // The fence and the owner identify the lease. The key takes at most 32 characters of the owner.
    let key = Key::new(format!("{PREFIX}{}:{:.32}", ticket.fence(), ticket.owner()))?;
    let limit = op_timeout::given_or(SLOW_REPLY);
    let Some(reply) = clock::timeout(limit, client.store().apply(&key, &op)).await else {
        return Err(because(Error::new(ErrorKind::NoReply, "the store does not answer"), Cause::Silent));
    };
    Ok(reply?.outcome)
}
