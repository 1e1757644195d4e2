//! Counting the answers of the nodes, and deciding a round of voting. Nothing here sends or waits.
//!
//! In a *round*, the client proposes a fence to the nodes. A node that has seen a later fence grants the lock under a
//! fence of its own choice. If the nodes then differ, the request is *outbid*.

use std::time::Duration;

use crate::base::env::Moment;
use crate::base::error::Result;
use crate::base::key::Key;
use crate::record::{Acquire, Micros, Outcome, Refusal, Reply, Role, micros};
use crate::store::builtin::quorum::node::Trust;
use crate::store::builtin::quorum::voters::{Group, Voters};

/// Replaces the refusal of a node that has perhaps not heard of a release yet. The caller then asks again soon.
pub(super) const BUSY_FOR_A_MOMENT: Outcome = Outcome::Busy { ahead: 0, retry_in: Duration::from_millis(4) };

/// One request, and the nodes that decide about it.
pub(super) struct Ballot<'a> {
    pub(crate) key: &'a Key,
    pub(crate) op: &'a Acquire,
    pub(crate) voters: Voters,
    /// All voters, in the order in which the key prefers them.
    pub(crate) nodes: Vec<usize>,
    /// The node in whose queue all clients wait.
    pub(super) home: Option<usize>,
    /// Until a fence is so old by our clock, the nodes remember all later ones.
    pub(super) remembered_for: Duration,
    /// A try that was refused begins no further round after this time.
    pub(super) last_round_at: Moment,
}

impl Ballot<'_> {
    /// Whether the request wants to be queued if the lock is busy.
    pub(super) fn may_wait(&self) -> bool {
        !self.op.queue_ttl.is_zero()
    }

    /// Whether the request has an owner, who may hold the lock already.
    pub(super) fn has_owner(&self) -> bool {
        self.op.owner.is_some()
    }
}

/// The answer of one node, or of enough nodes together, that the request holds the lock.
#[derive(Clone, Copy, Debug)]
pub(super) struct Grant {
    pub(super) fence: u64,
    /// For how long the lock is held, counted from the answer.
    pub(super) left: Micros,
    /// The node's clock when it answered.
    pub(super) answered_at: Micros,
    /// How many requests are queued.
    pub(super) waiting: u32,
}

impl Grant {
    pub(super) fn time_left(self) -> Duration {
        Duration::from_micros(self.left)
    }

    pub(super) fn to_reply(self) -> Reply {
        let outcome = Outcome::Held { fence: self.fence, until: self.answered_at + self.left, waiting: self.waiting };
        Reply { outcome, now: self.answered_at }
    }
}

/// The answer of one node to an operation.
#[derive(Clone, Copy, Debug)]
pub(super) enum Vote {
    /// The node was not asked, or has not answered yet.
    Pending,
    /// The node holds the lock for the request.
    Yes { grant: Grant, trust: Trust },
    /// The node answered anything else.
    No(Reply),
    /// The node gave no answer.
    Failed,
}

impl Vote {
    /// `trust_at` says how far the node is to be trusted if it answered at that time.
    pub(crate) fn of(reply: &Result<Reply>, trust_at: impl FnOnce(Micros) -> Trust) -> Self {
        let Ok(reply) = reply else { return Self::Failed };
        let Outcome::Held { fence, until, waiting } = reply.outcome else { return Self::No(*reply) };
        let grant = Grant { fence, left: until.saturating_sub(reply.now), answered_at: reply.now, waiting };
        Self::Yes { grant, trust: trust_at(reply.now) }
    }

    /// The answer of a node to a release.
    pub(super) fn of_release(reply: &Result<Reply>) -> Self {
        // The trust in a node only matters for a grant, and no node answers a release with a grant.
        let unused_trust = Trust::Full;
        Self::of(reply, |_| unused_trust)
    }

    /// For the answer to a release: whether the node has said that it no longer holds the lock for the request.
    pub(super) fn confirms_release(&self) -> bool {
        matches!(self, Self::No(_))
    }

    /// The fence under which the node holds the lock for the request.
    pub(crate) fn fence(&self) -> Option<u64> {
        match self {
            Self::Yes { grant, .. } => Some(grant.fence),
            _ => None,
        }
    }

    /// How long the node will hold the lock for the request.
    pub(super) fn left(&self) -> Option<Micros> {
        match self {
            Self::Yes { grant, .. } => Some(grant.left),
            _ => None,
        }
    }

    /// The node's grant, if there is one and `is_counted` accepts its fence and the trust in the node.
    fn grant_if(&self, is_counted: impl Fn(u64, Trust) -> bool) -> Option<Grant> {
        match *self {
            Self::Yes { grant, trust } if is_counted(grant.fence, trust) => Some(grant),
            _ => None,
        }
    }

    /// The node's reply, if it answered and does not hold the lock for the request.
    pub(super) fn refusal(&self) -> Option<Reply> {
        match self {
            Self::No(reply) => Some(*reply),
            _ => None,
        }
    }

    pub(super) fn is_pending(&self) -> bool {
        matches!(self, Self::Pending)
    }

    pub(super) fn is_busy(&self) -> bool {
        matches!(self, Self::No(Reply { outcome: Outcome::Busy { .. }, .. }))
    }

    /// Whether others were queued at the node before the request.
    fn has_waiters(&self) -> bool {
        let Self::No(reply) = self else { return false };
        match reply.outcome {
            Outcome::Busy { ahead, .. } => ahead > 0,
            Outcome::Refused(Refusal::Full) => true,
            _ => false,
        }
    }

    /// The role that the request had at the node, if the node answered `NotHeld`.
    pub(crate) fn former_role(&self) -> Option<Role> {
        match self {
            Self::No(Reply { outcome: Outcome::NotHeld { was }, .. }) => Some(*was),
            _ => None,
        }
    }

    pub(super) fn is_queued(&self) -> bool {
        self.is_busy() || self.former_role() == Some(Role::Waiter)
    }
}

/// The result of a round.
pub(super) enum Decision {
    /// Enough nodes hold the lock under one fence.
    Granted(Grant),
    /// Enough nodes hold the lock, but not under one fence.
    Outbid { latest_fence: u64 },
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
    /// Whether the round has lasted so long that the nodes which have not answered count as slow.
    pub(super) is_slow: bool,
    /// Whether enough nodes have said that they know no later fence than the one that the votes agree on.
    pub(super) is_fence_confirmed: bool,
    /// Whether this is the first round of a request that is willing to wait.
    pub(super) may_defer: bool,
}

impl Round<'_> {
    /// The decision, if the answers so far allow one.
    pub(super) fn decide(&self) -> Option<Decision> {
        // Nobody overtakes the waiters at the home, so its answer is needed, unless it is slow.
        if self.is_home_pending() && !self.is_slow {
            return None;
        }

        let has_waiters_at_home = self.home_vote().is_some_and(|vote| vote.has_waiters());
        // Waiters at the home always go first. The home may also have a holder that other nodes do not know. We defer
        // to that holder in our first round, but not later. The home may have missed the holder's release, and then we
        // would wait for a lock that is free.
        let others_go_first = has_waiters_at_home || self.defers_to_holder_at_home();
        // A node with `Trust::KnowsHolds` may have forgotten the lock's last fence. Its vote only counts once other
        // nodes have confirmed that they know no later fence.
        let least_trust = if self.is_fence_confirmed { Trust::KnowsHolds } else { Trust::Full };
        if !others_go_first && let Some(grant) = self.agreed_grant(least_trust) {
            return Some(Decision::Granted(grant));
        }

        if self.is_split_between_fences() {
            return Some(self.decide_without_agreement());
        }

        let has_lost = others_go_first || !self.may_get_enough_grants();
        if has_lost && !self.needs_answer_of_home() {
            return Some(self.decide_without_agreement());
        }
        None
    }

    /// Whether enough nodes hold the lock, but further answers cannot make them agree on a fence.
    fn is_split_between_fences(&self) -> bool {
        let mut granted_fences = self.votes.iter().filter_map(Vote::fence);
        let may_agree = self.may_agree_on(self.fence) || granted_fences.any(|fence| self.may_agree_on(fence));
        self.is_held_under_any_fence() && !may_agree
    }

    /// Whether enough nodes have granted the lock under that fence, or may still do so.
    fn may_agree_on(&self, fence: u64) -> bool {
        // A request stops counting on slow nodes, because another round with a later fence costs less than waiting for
        // them. A request with an owner does wait: its owner may hold the lock already, and then has to keep its fence.
        let waits_for_pending_nodes = self.ballot.has_owner() || !self.is_slow;
        self.ballot.voters.agree(|node| match self.votes[node] {
            Vote::Pending => waits_for_pending_nodes,
            Vote::Yes { grant, trust } => trust.has_vote() && grant.fence == fence,
            Vote::No(_) | Vote::Failed => false,
        })
    }

    /// Whether enough nodes have granted the lock under any fences, or may still do so.
    fn may_get_enough_grants(&self) -> bool {
        self.ballot.voters.agree(|node| match self.votes[node] {
            Vote::Pending => true,
            Vote::Yes { trust, .. } => trust.has_vote(),
            Vote::No(_) | Vote::Failed => false,
        })
    }

    /// Whether a request that has lost should still wait for its home to answer. Waiters and requests with an owner do.
    ///
    /// The home keeps the queue, so it is the slowest node if many clients wait. Without its answer, a waiter would not
    /// know that it is queued, and would have to poll.
    fn needs_answer_of_home(&self) -> bool {
        let is_busy_elsewhere = self.votes.iter().any(Vote::is_busy);
        let may_be_queued = self.is_home_pending() && is_busy_elsewhere;
        may_be_queued && (self.ballot.may_wait() || self.ballot.has_owner())
    }

    /// Whether the request lets a holder go first whom only the home knows. That is usually the last waiter, who is
    /// about to vote.
    pub(super) fn defers_to_holder_at_home(&self) -> bool {
        let is_held_at_home = self.home_vote().is_some_and(|vote| vote.is_busy() && !vote.has_waiters());
        let is_granted_elsewhere = self.votes.iter().any(|vote| vote.fence().is_some());
        self.may_defer && is_held_at_home && is_granted_elsewhere
    }

    /// The common grant, if enough nodes of at least that trust hold the lock under one fence.
    pub(crate) fn agreed_grant(&self, least_trust: Trust) -> Option<Grant> {
        let mut candidates = self.ballot.nodes.iter().filter_map(|node| self.votes[*node].fence());
        candidates.find_map(|candidate| {
            let is_counted = |fence, trust| fence == candidate && trust >= least_trust;
            common_grant(&self.ballot.voters, &self.votes, candidate, is_counted)
        })
    }

    /// The decision if the nodes do not agree on a fence: the request is outbid, it is refused, or too few nodes have
    /// answered.
    pub(super) fn decide_without_agreement(&self) -> Decision {
        // Waiters at any node go first. An exclusive request also gives way to a holder at any node. A shared request
        // does not: it is normal that the nodes give shared requests different fences, so it just proposes a later
        // fence.
        let is_exclusive = self.ballot.op.permits.is_exclusive();
        let has_rival_to_go_first = |vote: &Vote| vote.has_waiters() || (is_exclusive && vote.is_busy());
        let others_go_first = self.votes.iter().any(has_rival_to_go_first);
        if self.is_held_under_any_fence() && !others_go_first {
            let latest_fence = self.votes.iter().filter_map(Vote::fence).max().unwrap_or_default();
            return Decision::Outbid { latest_fence };
        }

        match self.common_refusal() {
            Some(reply) => Decision::Refused(reply),
            None => Decision::TooFew,
        }
    }

    /// The reply for a request that has lost; `None` if no node has said no.
    fn common_refusal(&self) -> Option<Reply> {
        let enough_nodes_allow_owner = self.enough_nodes_allow_owner();
        let refusal_of = |node: usize| {
            let mut reply = self.votes[node].refusal()?;
            // If only a few nodes say that the owner is at its limit, they have perhaps missed the release of the
            // owner's last hold. Such a refusal does not last.
            if enough_nodes_allow_owner && is_at_owner_limit(&reply) {
                reply.outcome = BUSY_FOR_A_MOMENT;
            }
            Some(reply)
        };
        let refusals = || self.ballot.nodes.iter().filter_map(|node| refusal_of(*node));

        let any_refusal = refusals().next()?;
        let lasting_refusal = refusals().find(|reply| matches!(reply.outcome, Outcome::Refused(_)));
        let refusal_of_home = self.ballot.home.and_then(refusal_of);
        // A refusal that waiting cannot change counts most, and then the reply of the home.
        let mut reply = lasting_refusal.or(refusal_of_home).unwrap_or(any_refusal);

        // The nodes name different times to wait. We may get the lock as soon as it is free at one more node, so we
        // take the shortest.
        if let Outcome::Busy { retry_in, .. } = &mut reply.outcome {
            for other in refusals() {
                if let Outcome::Busy { retry_in: other_retry_in, .. } = other.outcome {
                    *retry_in = other_retry_in.min(*retry_in);
                }
            }
        }
        Some(reply)
    }

    /// Whether enough nodes are left without those that say that the owner has too many requests.
    fn enough_nodes_allow_owner(&self) -> bool {
        let refuses_owner = |node: usize| self.votes[node].refusal().is_some_and(|reply| is_at_owner_limit(&reply));
        self.ballot.voters.agree(|node| !refuses_owner(node))
    }

    /// The fence for the nodes that are asked later in this round: that of the owner if it is known, and else the
    /// proposed one.
    pub(super) fn fence_for_others(&self) -> u64 {
        self.owner_fence().unwrap_or(self.fence)
    }

    /// The fence under which the request's owner holds the lock already, if a node has answered with one.
    ///
    /// A node only answers with an earlier fence than the proposed one if the owner holds the lock there. So any
    /// earlier fence is the owner's. If the nodes differ, the most frequent fence counts, and among equally frequent
    /// ones the latest.
    ///
    /// Proposing the owner's fence to the other nodes is safe. A node that holds the lock for the owner has granted the
    /// lock to no rival meanwhile. Any other node accepts the fence only if that node knows no later fence. But nodes
    /// forget fences after the `retention`. So we ignore an owner's fence that is older than that (see
    /// [`is_remembered`]).
    fn owner_fence(&self) -> Option<u64> {
        if !self.ballot.has_owner() {
            return None;
        }

        // The proposed fence comes from a clock, so it stands for the present time.
        let now = self.fence;
        let is_candidate = |fence: &u64| {
            let is_earlier_than_proposed = *fence < self.fence;
            is_earlier_than_proposed && is_remembered(*fence, self.ballot.remembered_for, now)
        };
        let candidates = || self.votes.iter().filter_map(Vote::fence).filter(is_candidate);
        let frequency = |fence: u64| candidates().filter(|other| *other == fence).count();
        candidates().max_by_key(|fence| (frequency(*fence), *fence))
    }

    /// Whether the round has to ask the remaining nodes now, besides those that it asked first.
    pub(super) fn needs_others(&self) -> bool {
        if self.ballot.has_owner() {
            return self.owner_needs_others();
        }

        let disagrees = |vote: &Vote| match vote {
            Vote::Pending => false,
            Vote::Yes { grant, trust } => grant.fence != self.fence || *trust != Trust::Full,
            Vote::No(_) | Vote::Failed => true,
        };
        self.is_slow || self.votes.iter().any(disagrees)
    }

    /// Whether a request with an owner has to ask the remaining nodes now.
    ///
    /// The owner may hold the lock already, so a slow node that knows the owner's fence is worth waiting for. We stop
    /// waiting once we know that fence, or once the remaining nodes would know it as surely as the slow ones.
    fn owner_needs_others(&self) -> bool {
        if self.owner_fence().is_some() {
            return true;
        }

        // If the owner has a hold, at least `votes_needed` nodes know its fence. We count the nodes that may be among
        // them. If that count is no higher than `votes_needed`, every counted node must know the fence. Then we need
        // not wait for a slow node, because the remaining nodes can tell us the fence. If the owner has no hold, there
        // is no fence to wait for.
        let few_may_know_fence = |group: &Group| {
            let votes_needed = group.votes;
            // A node that has granted the proposed fence has no earlier hold of the owner.
            let nodes_that_may_know = group.count(|node| self.votes[node].fence() != Some(self.fence));
            nodes_that_may_know <= votes_needed
        };
        self.is_slow && self.ballot.voters.groups().iter().all(few_may_know_fence)
    }

    fn home_vote(&self) -> Option<Vote> {
        self.ballot.home.map(|home| self.votes[home])
    }

    pub(super) fn is_home_pending(&self) -> bool {
        self.home_vote().is_some_and(|vote| vote.is_pending())
    }

    fn is_held_under_any_fence(&self) -> bool {
        self.ballot.voters.agree(|node| matches!(self.votes[node], Vote::Yes { trust, .. } if trust.has_vote()))
    }
}

pub(super) fn is_at_owner_limit(reply: &Reply) -> bool {
    reply.outcome == Outcome::Refused(Refusal::OwnerLimit)
}

/// Whether the nodes still remember at `now` the fences that were granted after this one. Only then would they refuse
/// this one if it is outdated. A fence is about the time of its grant.
pub(super) fn is_remembered(fence: u64, remembered_for: Duration, now: Micros) -> bool {
    fence.saturating_add(micros(remembered_for)) >= now
}

/// For how long enough nodes hold the lock; `None` if too few hold it. `is_counted` gets the fence of a node's grant
/// and the trust in the node, and says whether that vote counts.
pub(super) fn common_time_left(
    voters: &Voters,
    votes: &[Vote],
    is_counted: impl Fn(u64, Trust) -> bool,
) -> Option<Micros> {
    let left_at = |node: usize| votes[node].grant_if(&is_counted).map(|grant| grant.left);
    // The times differ, because a node that got the hold later keeps it for longer.
    voters.agreed_value(left_at)
}

/// The grant under `fence` that the nodes give together, if enough of their votes count. `is_counted` is as for
/// [`common_time_left`].
pub(super) fn common_grant(
    voters: &Voters,
    votes: &[Vote],
    fence: u64,
    is_counted: impl Fn(u64, Trust) -> bool,
) -> Option<Grant> {
    // This is also the check for enough votes: if too few count, there is no common time, and so no grant.
    let left = common_time_left(voters, votes, &is_counted)?;

    let grants = || votes.iter().filter_map(|vote| vote.grant_if(&is_counted));
    // The time left counts from the answer, so the clock of any one node will do.
    let answered_at = grants().next()?.answered_at;
    // Waiters are queued at one node, so the largest number counts.
    let waiting = grants().map(|grant| grant.waiting).max()?;
    Some(Grant { fence, left, answered_at, waiting })
}

/// The role of a request that did not hold the lock: it was a waiter if any node had it in its queue.
pub(super) fn waiter_or_none(votes: &[Vote]) -> Role {
    if votes.iter().any(|vote| vote.former_role() == Some(Role::Waiter)) { Role::Waiter } else { Role::None }
}
