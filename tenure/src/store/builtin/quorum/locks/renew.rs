//! Renewing a lock that a majority holds. For a lease, `lease.rs` first finds out whether a majority still does.
//!
//! A hold is *certain* if this process knows that it has not expired, and nobody else can release it. One node that has such a hold
//! is enough to restore it at the others. For any other hold, a majority has to vouch.

use std::sync::Arc;
use std::time::Duration;

use super::ask::{Pending, SLOW};
use super::lease::Vouched;
use super::votes::{Grant, Vote, common_grant, common_time_left, waiter_or_none};
use crate::base::backoff::Backoff;
use crate::base::env::Moment;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::Key;
use crate::record::{Op, Outcome, Renew, Reply, RequestId, micros};
use crate::store::builtin::quorum::Inner;
use crate::store::builtin::quorum::node::{Trust, with_reasons};
use crate::store::builtin::quorum::voters::Voters;

/// How often a renewal sends copies to the nodes that lack a certain hold. The client repeats such a renewal if it fails.
const ATTEMPTS_IF_CERTAIN: u32 = 4;
/// The same for a lease, or another hold that is not certain.
const ATTEMPTS_IF_UNCERTAIN: u32 = 7;
/// The pauses between those attempts.
const PAUSE: Backoff = Backoff::new(Duration::from_millis(4), Duration::MAX);

/// One renewal, and the answers of the nodes so far.
struct Renewal<'a> {
    key: &'a Key,
    op: &'a Renew,
    voters: Voters,
    /// Whether the hold was certain when the renewal began.
    is_certain: bool,
    sent: Moment,
    /// The fence that a majority has granted, if this process knows it.
    granted_fence: Option<u64>,
    /// By the number of the node.
    votes: Vec<Vote>,
    errors: Vec<Error>,
}

impl Renewal<'_> {
    /// The common grant of the nodes that hold the lock under its fence, if they are enough.
    fn agreed_grant(&self) -> Option<Grant> {
        let Some(own_fence) = self.own_fence() else {
            // This process does not know the fence, so the nodes have to agree on one.
            return self.votes.iter().filter_map(Vote::fence).find_map(|candidate| {
                let counts = |fence, trust: Trust| trust.has_vote() && fence == candidate;
                common_grant(&self.voters, &self.votes, candidate, counts)
            });
        };
        // A later fence counts too. A node has one if it had granted the lock to others before it got its copy of the hold.
        let counts = |fence, trust: Trust| trust.has_vote() && fence >= own_fence;
        common_grant(&self.voters, &self.votes, own_fence, counts)
    }

    /// The fence of the hold, if this process knows it. The client may name a later fence than the granted one, after it has passed
    /// the lock on locally. That becomes the hold's fence once enough nodes have taken it over.
    fn own_fence(&self) -> Option<u64> {
        let named_fence = self.op.fence;
        let is_later = named_fence > self.granted_fence.unwrap_or(0);
        let is_taken_over = || self.voters.agree(|node| self.votes[node].fence() == Some(named_fence));
        if is_later && is_taken_over() { Some(named_fence) } else { self.granted_fence }
    }

    /// The nodes that answered that they lack the hold, and that may accept a copy.
    fn lacking_nodes(&self) -> Vec<usize> {
        let may_accept_copy = |node: &usize| match self.votes[*node] {
            Vote::No(Reply { outcome: Outcome::Refused(_), .. }) => false,
            Vote::No(_) => true,
            Vote::Pending | Vote::Yes { .. } | Vote::Failed => false,
        };
        self.voters.nodes().into_iter().filter(may_accept_copy).collect()
    }

    /// The reply that the hold has ended, if so many nodes lack it that the others are too few.
    fn reply_if_ended(&self) -> Option<Reply> {
        let may_hold = |node: usize| match self.votes[node] {
            // A copy that waits in the node's queue may still be granted.
            vote @ Vote::No(_) => self.granted_fence.is_some() && vote.is_queued(),
            Vote::Pending | Vote::Yes { .. } | Vote::Failed => true,
        };
        if self.voters.agree(may_hold) {
            return None;
        }
        let refusal = self.votes.iter().find_map(Vote::refusal)?;
        Some(Reply { outcome: Outcome::NotHeld { was: waiter_or_none(&self.votes) }, ..refusal })
    }
}

impl Inner {
    pub(crate) async fn renew(self: &Arc<Self>, key: &Key, op: &Renew) -> Result<Reply> {
        self.check_ttl(op.ttl)?;
        // The members may have to be read first, which needs a majority.
        self.end_rests_if_needed(&self.view().majority());
        let mut view = self.fresh_view().await?;
        self.store_options(&view).await?;
        let is_certain = self.is_certain(op.id);
        if !is_certain {
            match self.vouch(key, op.id, op.fence).await? {
                Vouched::Lasts(members) => view = members,
                Vouched::Ended(reply) => return Ok(reply),
            }
        }

        let permits = self.requests.lock().permits_of(op.id);
        let voters = self.voters_for_grant(&view, key, permits);
        let sent = self.env.now();
        self.end_rests_if_needed(&voters);
        let (ops, granted_fence) = self.prepare_renewal(op, &voters);
        let mut pending = self.send(key, ops);
        let votes = vec![Vote::Pending; self.node_count()];
        let mut renewal = Renewal { key, op, voters, is_certain, sent, granted_fence, votes, errors: Vec::new() };

        let mut grant = self.await_renewal(&mut renewal, &mut pending).await;
        if grant.is_none() {
            // While the members change, only the old ones can vouch for a hold.
            let vouchers = self.voters(&view, key, permits).before_change();
            grant = self.restore(&mut renewal, &vouchers).await;
        }
        match grant {
            Some(grant) => Ok(self.end_with_grant(&renewal, grant, pending).await),
            None => self.end_without_grant(renewal).await,
        }
    }

    /// Whether this process knows that the hold has not expired, and that no ticket lets others release it.
    fn is_certain(&self, id: RequestId) -> bool {
        self.requests.lock().get(id).is_some_and(|request| !request.is_lease && request.held_until > self.env.now())
    }

    /// Returns the renewal for each voter, and the granted fence if this process knows it.
    fn prepare_renewal(&self, op: &Renew, voters: &Voters) -> (Vec<(usize, Op)>, Option<u64>) {
        let mut requests = self.requests.lock();
        let request = requests.entry(op.id, self.env.now(), op.ttl);
        // A copy that a node gets later may last as long as this renewal.
        if let Some(acquire) = &mut request.acquire {
            acquire.ttl = acquire.ttl.max(op.ttl);
        }
        let renewal_at = |node: usize| (node, Op::Renew(Renew { id: request.id_at(node), ..op.clone() }));
        let ops = voters.nodes().into_iter().map(renewal_at).collect();
        let granted_fence = if request.is_granted() { Some(request.fence) } else { None };
        (ops, granted_fence)
    }

    /// Counts the answers until enough nodes have renewed the hold, or all have answered.
    async fn await_renewal(&self, renewal: &mut Renewal<'_>, pending: &mut Pending) -> Option<Grant> {
        let mut grant: Option<Grant> = None;
        loop {
            let answer = match grant {
                None => pending.next().await,
                // The nodes hold the lock for longer than this renewal asks for. Further answers may show a still longer time, so
                // they get a moment.
                Some(grant) if grant.time_left() > renewal.op.ttl => {
                    self.env.timeout(SLOW, pending.next()).await.flatten()
                }
                Some(grant) => return Some(grant),
            };
            let Some((node, reply)) = answer else { return grant };
            renewal.votes[node] = self.vote_on_renewal(node, &reply);
            if let Err(error) = reply {
                renewal.errors.push(error);
            }
            grant = renewal.agreed_grant();
        }
    }

    fn vote_on_renewal(&self, node: usize, reply: &Result<Reply>) -> Vote {
        // A renewal proposes no new fence, so the node need not remember earlier ones.
        let retention = Duration::ZERO;
        Vote::of(reply, |now| self.node(node).trust(now, self.longest_ttl, retention))
    }

    /// Copies the hold to the nodes that lack it, after too few have renewed it. Returns the grant once enough nodes have it.
    ///
    /// A copy must not bring back a hold that has ended. So unless the hold is certain, a copy lasts only for as long as enough of
    /// the `vouchers` hold the lock.
    async fn restore(self: &Arc<Self>, renewal: &mut Renewal<'_>, vouchers: &Voters) -> Option<Grant> {
        let op = renewal.op;
        let vouched_for = common_time_left(vouchers, &renewal.votes, |_, trust| trust.has_vote()).unwrap_or(0);
        let vouched_until = renewal.sent + Duration::from_micros(vouched_for);
        let attempts = if renewal.is_certain { ATTEMPTS_IF_CERTAIN } else { ATTEMPTS_IF_UNCERTAIN };
        for attempt in 0..attempts {
            let Some(longest_left) = renewal.votes.iter().filter_map(Vote::left).max() else {
                // No node has the hold.
                break;
            };
            let lacking = renewal.lacking_nodes();
            if lacking.is_empty() {
                break;
            }
            if attempt > 0 {
                self.env.sleep(PAUSE.after(attempt).failed(&self.env)).await;
            }
            // The deadline of a hold that was certain may have passed by now.
            let ttl = if self.is_certain(op.id) {
                op.ttl.max(Duration::from_micros(longest_left))
            } else {
                vouched_until - self.env.now()
            };
            if ttl.is_zero() {
                break;
            }
            let copies = match self.requests.lock().get(op.id) {
                Some(request) => request.copy_to(lacking, ttl),
                None => Vec::new(),
            };
            for (node, reply) in self.send(renewal.key, copies).all_answers().await {
                renewal.votes[node] = self.vote_on_renewal(node, &reply);
            }
            if let Some(grant) = renewal.agreed_grant() {
                return Some(grant);
            }
        }
        None
    }

    /// Records a renewal that enough nodes have granted, and returns the reply for the caller.
    async fn end_with_grant(self: &Arc<Self>, renewal: &Renewal<'_>, grant: Grant, pending: Pending) -> Reply {
        let id = renewal.op.id;
        if renewal.is_certain {
            self.record_hold(renewal.key, id, grant, renewal.voters.nodes(), pending);
        } else {
            // A lease may have ended at the first node while the last one answered, and a copy must not bring it back. So the
            // time for the copies counts from when the renewal was sent.
            let elapsed = micros(self.env.now() - renewal.sent);
            let shortened = Grant { left: grant.left.saturating_sub(elapsed), ..grant };
            self.record_hold(renewal.key, id, shortened, renewal.voters.nodes(), pending);
            self.await_first_copies(id).await;
        }
        grant.to_reply()
    }

    /// Ends a renewal that too few nodes have granted. It replies that the hold has ended if that is known, and fails otherwise.
    async fn end_without_grant(self: &Arc<Self>, mut renewal: Renewal<'_>) -> Result<Reply> {
        let Renewal { key, op, .. } = renewal;
        if renewal.is_certain {
            if let Some(reply) = renewal.reply_if_ended() {
                // What the nodes still have of the hold is released.
                self.requests.lock().mark_over(op.id);
                self.give_up(key, op.id);
                return Ok(reply);
            }
        } else {
            // Other processes may be moving a lease between the nodes, so these votes do not prove that it has ended.
            let vouched = self.vouch(key, op.id, op.fence).await?;
            if let Vouched::Ended(reply) = vouched {
                return Ok(reply);
            }
        }
        for (node, vote) in renewal.votes.iter().enumerate() {
            if let Some(objection) = self.why_not_counted(node, vote, renewal.granted_fence) {
                renewal.errors.push(objection);
            }
        }
        let what = "too few nodes of the quorum could renew the lock";
        Err(with_reasons(what, &renewal.errors).with_kind(ErrorKind::NoReply))
    }

    /// Why the answer of a node to a renewal does not count; `None` if it counts, or the node gave none.
    fn why_not_counted(&self, node: usize, vote: &Vote, granted_fence: Option<u64>) -> Option<Error> {
        match vote {
            Vote::Yes { trust: Trust::NoVote, .. } => Some(self.no_vote_error(node)),
            Vote::Yes { grant, .. } => {
                let counts = granted_fence.is_some_and(|granted_fence| grant.fence >= granted_fence);
                if counts {
                    None
                } else {
                    Some(self.node(node).objection(format!("holds it under fence {}", grant.fence)))
                }
            }
            Vote::No(_) => Some(self.node(node).objection("does not hold it")),
            Vote::Pending | Vote::Failed => None,
        }
    }
}
