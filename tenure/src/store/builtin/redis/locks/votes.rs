//! The quorum operations that can be batched on a node, and their short replies. The commands are in
//! `connection/vote.rs`.

use std::sync::Arc;

use super::lock_script::{millis, request_text};
use crate::record::{Micros, Op, Outcome, Permits, Reply, Role};
use crate::store::builtin::redis::connection::part::Part;
use crate::store::builtin::redis::connection::vote::{Proposal, Vote};
use crate::store::builtin::redis::keys::LockKeys;

/// Lua numbers are floats, so the script can only divide tokens below this exactly. It's reached in the year 2112.
const FENCE_LIMIT: u64 = 1 << 52;

/// Whether the operation requests a vote for an exclusive lock with no owner, or returns a vote.
pub fn is_vote(op: &Op) -> bool {
    let is_proposed = |fence| (1..FENCE_LIMIT).contains(&fence);
    match op {
        Op::Acquire(acquire) => {
            let is_plain_mutex = acquire.permits == Permits::EXCLUSIVE && acquire.owner.is_none();
            is_plain_mutex && is_proposed(acquire.fence) && !acquire.retention.is_zero()
        }
        Op::Release(release) => is_proposed(release.fence) && release.tombstone.is_zero(),
        Op::Renew(_) => false,
    }
}

/// The part for an operation that [`is_vote`].
pub(crate) fn part(keys: LockKeys, op: &Op, inbox: &Arc<str>) -> Part {
    let id = request_text(op.id());
    match op {
        Op::Acquire(acquire) => Part::Proposal(Proposal {
            vote: Vote { keys, id, fence: acquire.fence },
            inbox: inbox.clone(),
            ttl_millis: millis(acquire.ttl),
            queue_ttl_millis: millis(acquire.queue_ttl),
            retention_millis: millis(acquire.retention),
            meta: acquire.meta.clone(),
        }),
        Op::Release(release) => Part::Return(Vote { keys, id, fence: release.fence }),
        Op::Renew(_) => unreachable!("a renewal is not a vote"),
    }
}

/// The reply to an operation that [`is_vote`], if a fast path applied it at server time `now`.
pub fn short_reply(op: &Op, now: Micros) -> Reply {
    let outcome = match op {
        Op::Acquire(acquire) => {
            Outcome::Held { fence: acquire.fence, until: now + millis(acquire.ttl) * 1_000, waiting: 0 }
        }
        Op::Release(_) => Outcome::NotHeld { was: Role::Holder },
        Op::Renew(_) => unreachable!("a renewal is not a vote"),
    };
    Reply { outcome, now }
}

/// The commands for these operations on their locks. All must ask for votes, or all must return them.
pub fn commands(ops: &[(&str, &Op)], clock: &str, inbox: &str) -> Vec<redis::Cmd> {
    use crate::store::builtin::redis::connection::vote;

    let mut proposals = Vec::new();
    let mut returns = Vec::new();
    for (lock, op) in ops {
        let keys = LockKeys { lock: (*lock).to_owned(), clock: clock.into(), slot: 0, hash: 0 };
        match part(keys, op, &inbox.into()) {
            Part::Proposal(proposal) => proposals.push(proposal),
            Part::Return(vote) => returns.push(vote),
            Part::Take(_) | Part::Call(_) => unreachable!("the part of a vote"),
        }
    }

    let mut commands = Vec::new();
    match (&proposals[..], &returns[..]) {
        (_, []) => vote::write_proposals(&proposals, &mut commands),
        ([], _) => vote::write_returns(&returns, &mut commands),
        _ => unreachable!("the two kinds share no call"),
    }
    commands
}
