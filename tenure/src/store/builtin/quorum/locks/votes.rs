//! What the answers of the nodes come to in one round of voting. Nothing here sends or waits.

use std::time::Duration;

use crate::base::error::Result;
use crate::base::key::Key;
use crate::record::{Acquire, Outcome, Refusal, Reply, Role, micros};
use crate::store::builtin::quorum::node::Trust;
use crate::store::builtin::quorum::voters::{Group, Voters};

/// The answer where a node may be refusing a request only because it has not heard of a release yet.
pub(super) const BUSY_FOR_A_MOMENT: Outcome = Outcome::Busy { ahead: 0, retry_in: Duration::from_millis(4) };

/// One request, and the nodes that decide about it.
pub(super) struct Ballot<'a> {
    pub(crate) key: &'a Key,
    pub(crate) op: &'a Acquire,
    pub(crate) voters: Voters,
    /// All voters, those first that the key prefers.
    pub(crate) nodes: Vec<usize>,
    /// The node in whose queue all clients wait.
    pub(super) home: Option<usize>,
}

/// The answer of one node to an acquisition or a renewal.
#[derive(Clone, Copy, Debug)]
pub(super) enum Vote {
    /// There is none yet.
    Pending,
    /// The node holds the lock for the request.
    Yes { fence: u64, trust: Trust, reply: Reply },
    /// The node answered anything else.
    No(Reply),
    /// The node gave no answer.
    Failed,
}

impl Vote {
    /// `trust` says how far a node is to be trusted that answered at that time.
    pub(crate) fn of(reply: &Result<Reply>, trust: impl FnOnce(u64) -> Trust) -> Self {
        match reply {
            Ok(reply) => match reply.outcome {
                Outcome::Held { fence, .. } => Self::Yes { fence, trust: trust(reply.now), reply: *reply },
                _ => Self::No(*reply),
            },
            Err(_) => Self::Failed,
        }
    }

    pub(crate) fn fence(&self) -> Option<u64> {
        match self {
            Self::Yes { fence, .. } => Some(*fence),
            _ => None,
        }
    }

    /// How long the node will hold the lock, in microseconds.
    pub(super) fn left(&self) -> Option<u64> {
        match self {
            Self::Yes { reply: Reply { outcome: Outcome::Held { until, .. }, now }, .. } => {
                Some(until.saturating_sub(*now))
            }
            _ => None,
        }
    }

    pub(super) fn is_busy(&self) -> bool {
        matches!(self, Self::No(Reply { outcome: Outcome::Busy { .. }, .. }))
    }

    /// Whether others were queued at the node before the request.
    fn has_waiters(&self) -> bool {
        matches!(
            self,
            Self::No(Reply { outcome: Outcome::Busy { ahead: 1.., .. } | Outcome::Refused(Refusal::Full), .. })
        )
    }

    /// What the request was, where the node answered that it holds nothing.
    pub(crate) fn was(&self) -> Option<Role> {
        match self {
            Self::No(Reply { outcome: Outcome::NotHeld { was }, .. }) => Some(*was),
            _ => None,
        }
    }

    pub(super) fn is_queued(&self) -> bool {
        self.is_busy() || self.was() == Some(Role::Waiter)
    }
}

/// What a round came to.
pub(super) enum Decision {
    /// Enough nodes hold the lock under one fence.
    Granted(Reply),
    /// Enough nodes hold the lock, but not under one fence. This is the latest.
    Outbid(u64),
    /// The lock cannot be had now. The reply says why.
    Refused(Reply),
    /// Too few nodes answered.
    TooFew,
}

/// The answers in one round, in which all nodes are asked for the lock under one fence.
pub(super) struct Round<'a> {
    pub(super) ballot: &'a Ballot<'a>,
    /// The proposed fence.
    pub(crate) fence: u64,
    /// By the number of the node.
    pub(crate) votes: Vec<Vote>,
    /// Whether those that have not answered yet are slow.
    pub(super) is_slow: bool,
    /// Whether enough nodes have said that they know no later fence.
    pub(super) is_latest: bool,
    /// Whether this is the first round of a request that is willing to wait.
    pub(super) may_defer: bool,
}

impl Round<'_> {
    /// The decision, if the answers so far allow one.
    pub(super) fn decide(&self) -> Option<Decision> {
        let home = self.ballot.home.map(|home| self.votes[home]);
        // Nobody overtakes the waiters at the home, as long as the home answers soon.
        if matches!(home, Some(Vote::Pending)) && !self.is_slow {
            return None;
        }
        // If only somebody holds the lock there, the others decide: the home may have missed the release.
        let others_wait = home.is_some_and(|vote| vote.has_waiters()) || self.defers();
        let least = if self.is_latest { Trust::Holds } else { Trust::Full };
        if let Some((_, reply)) = self.agreed(least).filter(|_| !others_wait) {
            return Some(Decision::Granted(reply));
        }
        let may_hold = |node: usize, under: Option<u64>| match self.votes[node] {
            Vote::Pending => true,
            Vote::Yes { fence, trust, .. } => trust > Trust::None && under.is_none_or(|under| under == fence),
            Vote::No(_) | Vote::Failed => false,
        };
        // A later fence costs less than waiting for a slow node to agree. Not so for an owner that may hold the lock
        // already: it keeps its fence.
        let is_awaited = |node: usize| self.has_owner() || !(self.is_slow && matches!(self.votes[node], Vote::Pending));
        let may_agree = |fence: u64| self.ballot.voters.agree(|node| is_awaited(node) && may_hold(node, Some(fence)));
        let is_outbid = self.is_held_under_any_fence()
            && !may_agree(self.fence)
            && !self.votes.iter().any(|vote| vote.fence().is_some_and(may_agree));
        let is_refused = others_wait || !self.ballot.voters.agree(|node| may_hold(node, None));
        // The home has the queue, and so is the slowest node in a crowd. A waiter that left without its answer would
        // poll.
        let may_queue = matches!(home, Some(Vote::Pending)) && self.votes.iter().any(Vote::is_busy);
        let awaits_home = may_queue && (!self.ballot.op.queue_ttl.is_zero() || self.has_owner());
        (is_outbid || (is_refused && !awaits_home)).then(|| self.without_agreement())
    }

    /// Whether the request lets a holder go first whom only the home knows. That is usually the last waiter, who is
    /// about to vote.
    pub(super) fn defers(&self) -> bool {
        let home = self.ballot.home.map(|home| self.votes[home]);
        let is_held_at_home = home.is_some_and(|vote| vote.is_busy() && !vote.has_waiters());
        self.may_defer && is_held_at_home && self.votes.iter().any(|vote| vote.fence().is_some())
    }

    /// The fence under which enough nodes of at least that trust hold the lock, and their common answer.
    pub(crate) fn agreed(&self, least: Trust) -> Option<(u64, Reply)> {
        let mut fences = self.ballot.nodes.iter().filter_map(|node| self.votes[*node].fence());
        fences.find_map(|fence| {
            let counts = |other, trust| other == fence && trust >= least;
            Some((fence, common_reply(&self.ballot.voters, &self.votes, fence, counts)?))
        })
    }

    /// The decision where the nodes do not agree on a fence.
    pub(super) fn without_agreement(&self) -> Decision {
        // Waiters at the home go first. Readers outbid each other, and a holder that only a minority has must not stop
        // them.
        let goes_first = |vote: &Vote| vote.has_waiters() || (vote.is_busy() && self.ballot.op.permits.is_exclusive());
        if self.is_held_under_any_fence() && !self.votes.iter().any(goes_first) {
            return Decision::Outbid(self.votes.iter().filter_map(Vote::fence).max().unwrap_or_default());
        }
        // A minority may have missed the release of the owner's last hold.
        let allows_owner = |node: usize| !matches!(&self.votes[node], Vote::No(reply) if is_at_owner_limit(reply));
        let is_owner_allowed = self.ballot.voters.agree(allows_owner);
        let reply = |node: usize| match self.votes[node] {
            Vote::No(reply) if is_owner_allowed && is_at_owner_limit(&reply) => {
                Some(Reply { outcome: BUSY_FOR_A_MOMENT, ..reply })
            }
            Vote::No(reply) => Some(reply),
            _ => None,
        };
        let replies = || self.ballot.nodes.iter().filter_map(|node| reply(*node));
        let refused = replies().find(|reply| matches!(reply.outcome, Outcome::Refused(_)));
        let Some(reply) = refused.or_else(|| reply(self.ballot.home?)).or_else(|| replies().next()) else {
            return Decision::TooFew;
        };
        // The lock may be free as soon as one of the nodes has it free.
        let retry_in = replies().filter_map(|reply| match reply.outcome {
            Outcome::Busy { retry_in, .. } => Some(retry_in),
            _ => None,
        });
        Decision::Refused(match reply.outcome {
            Outcome::Busy { ahead, retry_in: own } => {
                Reply { outcome: Outcome::Busy { ahead, retry_in: retry_in.min().unwrap_or(own) }, ..reply }
            }
            _ => reply,
        })
    }

    /// The fence under which the request's owner holds the lock already, if a node told one: the one that most nodes
    /// told, and none that is too old to be safe. A node grants an earlier fence than the proposed one for no other
    /// reason.
    ///
    /// This fence can be proposed to the other nodes. As long as a node has held the lock for the owner, it has granted
    /// it to nobody whom the owner excludes. And a node takes the fence only if it is later than its last one.
    pub(super) fn owner_fence(&self) -> Option<u64> {
        let is_owners = |fence: &u64| {
            self.has_owner() && *fence < self.fence && is_remembered(*fence, self.ballot.op.retention, self.fence)
        };
        let fences = || self.votes.iter().filter_map(Vote::fence).filter(is_owners);
        fences().max_by_key(|fence| (fences().filter(|other| other == fence).count(), *fence))
    }

    /// Whether the nodes that were asked first leave a doubt that the others have to settle: one does not agree, or is
    /// slow.
    ///
    /// If the owner may hold the lock already, a slow node that knows its fence is worth waiting for. The others are
    /// asked once the fence is known, or once so few are left that may know it that they decide nothing.
    pub(super) fn needs_others(&self) -> bool {
        if self.has_owner() {
            let is_new = |group: &Group| {
                let new = group.members.iter().filter(|node| self.votes[**node].fence() == Some(self.fence)).count();
                new + group.votes >= group.members.len()
            };
            return self.owner_fence().is_some() || (self.is_slow && self.ballot.voters.0.iter().all(is_new));
        }
        let agrees = |vote: &Vote| match vote {
            Vote::Yes { fence, trust, .. } => *fence == self.fence && *trust == Trust::Full,
            vote => matches!(vote, Vote::Pending),
        };
        self.is_slow || !self.votes.iter().all(agrees)
    }

    fn has_owner(&self) -> bool {
        self.ballot.op.owner.is_some()
    }

    fn is_held_under_any_fence(&self) -> bool {
        self.ballot.voters.agree(|node| matches!(self.votes[node], Vote::Yes { trust, .. } if trust > Trust::None))
    }
}

pub(super) fn is_at_owner_limit(reply: &Reply) -> bool {
    reply.outcome == Outcome::Refused(Refusal::OwnerLimit)
}

/// Whether nodes still remember the fences that were granted after this one, and so refuse this one.
pub(super) fn is_remembered(fence: u64, retention: Duration, now: u64) -> bool {
    fence.saturating_add(micros(retention)) >= now
}

/// The common answer of the nodes whose votes count, if they are enough. The lock is held for as long as enough of them
/// hold it; a node that took it in later holds it for longer.
pub(super) fn common_reply(
    voters: &Voters,
    votes: &[Vote],
    fence: u64,
    counts: impl Fn(u64, Trust) -> bool,
) -> Option<Reply> {
    let counts = |vote: &&Vote| matches!(**vote, Vote::Yes { fence, trust, .. } if counts(fence, trust));
    let left = voters.agreed_value(|node| Some(&votes[node]).filter(counts).and_then(Vote::left))?;
    let replies = votes.iter().filter(counts).filter_map(|vote| match vote {
        Vote::Yes { reply: Reply { now, outcome: Outcome::Held { waiting, .. } }, .. } => Some((*now, *waiting)),
        _ => None,
    });
    // Waiters are queued at one node.
    let (now, waiting) = replies.reduce(|(now, most), (_, waiting)| (now, most.max(waiting)))?;
    let outcome = Outcome::Held { fence, until: now + left, waiting };
    Some(Reply { outcome, now })
}
