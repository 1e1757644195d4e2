//! Fences that are drawn instead of voted on, for readers and permits that others keep outbidding.
//!
//! A vote makes a fence unique, because a node takes it only if it is later than its last one. A renewal has no such check. So
//! every sixteenth fence is set aside: no reader or permit gets it by a vote. The members share these fences out in turn, and each
//! counts its own in a record beside the lock.

use std::time::Duration;

use super::votes::Ballot;
use crate::record::{Acquire, Op, Outcome, Reply, RequestId, micros};
use crate::store::builtin::quorum::Inner;
use crate::store::builtin::quorum::members::stored::{counter_key, entry};
use crate::store::builtin::quorum::node::Trust;

const EVERY: u64 = 16;

impl Ballot<'_> {
    /// Whether other requests can be granted beside this one, and outbid it at some of the nodes.
    pub(super) fn may_draw(&self) -> bool {
        !self.op.permits.is_exclusive() && self.nodes.len() > 1
    }

    /// Whether another request may draw that fence.
    pub(super) fn is_set_aside(&self, fence: u64) -> bool {
        self.may_draw() && fence % EVERY == EVERY - 1
    }
}

impl Inner {
    /// A fence of at least `least` that no other request gets; `None` if the request's home gives none.
    pub(super) async fn draw(&self, ballot: &Ballot<'_>, least: u64) -> Option<u64> {
        let members = self.by_preference(&self.view(), ballot.key, ballot.voters.0[0].members.clone());
        let home = self.home(members.clone())?;
        let (place, period) = (members.iter().position(|node| *node == home)? as u64, EVERY * members.len() as u64);
        // The fence of this entry is the count. It outlasts every request that has not seen the drawn fence.
        let count = Op::Acquire(Acquire {
            ttl: Duration::from_millis(1),
            retention: self.longest_ttl,
            fence: least.div_ceil(period),
            ..entry(RequestId::new(self.env.bits()), &())
        });
        let reply = self.apply_at(home, &counter_key(ballot.key, members.len()), &count).await.ok()?;
        let Reply { outcome: Outcome::Held { fence: count, .. }, now } = reply else { return None };
        let fence = count.checked_mul(period)? + place * EVERY + (EVERY - 1);
        // A store that answers with its clock instead would put the lock's fences centuries ahead.
        let is_near = fence <= least + micros(Duration::from_secs(3600));
        (is_near && self.trust(home, now, Duration::ZERO) > Trust::None).then_some(fence)
    }
}
