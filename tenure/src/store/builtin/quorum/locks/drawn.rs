//! Fences that are drawn instead of voted on, for readers and permits that others keep outbidding.
//!
//! A vote makes a fence unique, because a node takes it only if it is later than its last one. A renewal has no such
//! check. So the last fence of each *block* of sixteen is set aside: no reader or permit gets it by a vote. The blocks
//! belong to the members in turn, and each member counts its own in a record beside the lock. With three members, the
//! blocks repeat in *periods* of 48:
//!
//! ```text
//!   period 0                period 1
//!   15      31      47      63      79      95
//!   a       b       c       a       b       c
//! ```
//!
//! A request draws its fence at the lock's home.

use std::time::Duration;

use super::votes::Ballot;
use crate::record::{Acquire, Op, Outcome, RequestId, micros};
use crate::store::builtin::quorum::Inner;
use crate::store::builtin::quorum::members::stored::{counter_key, shared_hold_without_value};

/// The last fence of each block of this size is set aside.
const BLOCK: u64 = 16;

/// How much later than asked for a drawn fence may be.
const MOST_AHEAD: Duration = Duration::from_secs(3600);

impl Ballot<'_> {
    /// Whether other requests can be granted beside this one, and outbid it at some of the nodes.
    pub(super) fn may_draw(&self) -> bool {
        !self.op.permits.is_exclusive() && self.nodes.len() > 1
    }

    /// Whether another request may draw that fence.
    pub(super) fn is_set_aside_for_drawing(&self, fence: u64) -> bool {
        self.may_draw() && fence % BLOCK == BLOCK - 1
    }
}

impl Inner {
    /// A fence of at least `least` that no other request gets; `None` if the request's home gives none.
    pub(super) async fn draw_fence(&self, ballot: &Ballot<'_>, least: u64) -> Option<u64> {
        // All clients sort the members in the same way, so they agree on whose block is whose. While the members
        // change, the blocks still belong to the old members.
        let members = self.by_preference(&self.view(), ballot.key, ballot.voters.old_members().to_vec());
        let home = self.choose_home(members.clone())?;
        let block_of_home = members.iter().position(|node| *node == home)? as u64;
        let period_length = BLOCK * members.len() as u64;

        let random_id = RequestId::new(self.env.random_bits());
        // The home's counter is a lock record whose fence is the number of a period. Each grant has a higher fence than
        // the last, so it gives a period that nobody had before.
        let take_period = Op::Acquire(Acquire {
            // Only the fence of the grant matters, so the hold may expire at once.
            ttl: Duration::from_millis(1),
            // Another request may not know our fence, and ask for the same period. If the home had forgotten the
            // counter by then, both would draw the same fence. So the counter must outlast the other request, whose
            // hold lasts up to `longest_ttl`.
            retention: self.longest_ttl,
            fence: least.div_ceil(period_length),
            ..shared_hold_without_value(random_id)
        });
        let reply = self.apply_at(home, &counter_key(ballot.key, members.len()), &take_period).await.ok()?;
        let Outcome::Held { fence: period, .. } = reply.outcome else { return None };

        let block_start = period.checked_mul(period_length)? + block_of_home * BLOCK;
        let fence = block_start + (BLOCK - 1);
        // Fences are times in microseconds. The home's store may ignore the period that we ask for, and answer with the
        // time on its clock. We have multiplied the answer by `period_length`, so `fence` would then be centuries
        // ahead. We do not use such a fence.
        let is_near = fence <= least + micros(MOST_AHEAD);
        // A home that lost its data lately has no vote, and may have forgotten its counter.
        if is_near && self.has_vote_at(home, reply.now) { Some(fence) } else { None }
    }
}
