//! Renewing and releasing a lock that a majority holds. For a lease, `lease.rs` first finds out whether a majority still does.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join;

use super::acquire::SLOW;
use super::ask::left;
use super::lease::{Survey, Verdict};
use super::requests::{State, longest};
use super::votes::{Vote, common_reply};
use crate::base::backoff::Backoff;
use crate::base::env::Moment;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::Key;
use crate::record::{Op, Outcome, Permits, Release, Renew, Reply, RequestId, Role, micros};
use crate::store::builtin::quorum::Inner;
use crate::store::builtin::quorum::members::READ_AGAIN;
use crate::store::builtin::quorum::node::{Trust, with_reasons};
use crate::store::builtin::quorum::voters::Voters;

/// How often a renewal asks the nodes that lack the hold to take it in: that of a guard, which the client repeats, and that of a lease.
const ATTEMPTS: (u32, u32) = (4, 7);
/// The pauses between those attempts.
const PAUSE: Backoff = Backoff::new(Duration::from_millis(4), Duration::MAX);

impl Inner {
    pub(crate) async fn renew(self: &Arc<Self>, key: &Key, op: &Renew) -> Result<Reply> {
        self.check_ttl(op.ttl)?;
        self.insist(&self.view().majority());
        let mut view = self.fresh_view().await?;
        self.store_options(&view).await?;
        let is_certain = self.is_certain(op.id);
        if !is_certain {
            view = match self.vouch(key, op.id, op.fence).await? {
                Ok(view) => view,
                Err(ended) => return Ok(ended),
            };
        }
        let limit = self.limit_of(op.id);
        let (voters, sent) = (self.granting(&view, key, limit), self.env.now());
        self.insist(&voters);
        let (ops, granted): (Vec<(usize, Op)>, u64) = {
            let mut requests = self.requests();
            let request = requests.entry(op.id, self.env.now(), op.ttl);
            // A node that takes the hold in later does so for as long.
            if let Some(acquire) = &mut request.acquire {
                acquire.ttl = acquire.ttl.max(op.ttl);
            }
            let renewal = |node: usize| (node, Op::Renew(Renew { id: request.id_at(node), ..op.clone() }));
            (voters.nodes().into_iter().map(renewal).collect(), request.fence)
        };
        let mut pending = self.send(key, ops);
        let mut votes = vec![Vote::Pending; self.node_count()];
        let (mut errors, mut renewed) = (Vec::new(), None);
        // Where the nodes hold the lock for longer than this renewal asks for, further answers may say so.
        while renewed.is_none_or(|reply| left(&reply) > op.ttl) {
            let answer = match renewed {
                Some(_) => self.env.timeout(SLOW, pending.next()).await.flatten(),
                None => pending.next().await,
            };
            let Some((node, reply)) = answer else { break };
            votes[node] = Vote::of(&reply, |now| self.trust(node, now, Duration::ZERO));
            errors.extend(reply.err());
            renewed = majority_hold(&voters, &votes, granted, op.fence);
        }
        // Too few nodes hold the lock, unless those that lack it take it in. They must not bring back a hold that has ended.
        let vouched =
            common_reply(&self.voters(&view, key, limit).before_change(), &votes, 0, |_, trust| trust > Trust::None);
        let vouched_until = sent + vouched.as_ref().map_or(Duration::ZERO, left);
        for attempt in 0..if is_certain { ATTEMPTS.0 } else { ATTEMPTS.1 } {
            let may_take =
                |node: &usize| matches!(votes[*node], Vote::No(reply) if !matches!(reply.outcome, Outcome::Refused(_)));
            let lacking: Vec<usize> = voters.nodes().into_iter().filter(may_take).collect();
            let Some(longest) = votes.iter().filter_map(Vote::left).max() else { break };
            if renewed.is_some() || lacking.is_empty() {
                break;
            }
            if attempt > 0 {
                self.env.sleep(PAUSE.after(attempt).failed(&self.env)).await;
            }
            let ttl = match self.is_certain(op.id) {
                true => op.ttl.max(Duration::from_micros(longest)),
                false => vouched_until - self.env.now(),
            };
            if ttl.is_zero() {
                break;
            }
            let ops = self.requests().get(op.id).map(|request| request.complete(lacking, ttl));
            for (node, reply) in self.send(key, ops.unwrap_or_default()).collect().await {
                votes[node] = Vote::of(&reply, |now| self.trust(node, now, Duration::ZERO));
            }
            renewed = majority_hold(&voters, &votes, granted, op.fence);
        }
        if let Some(reply) = renewed {
            // The lease may have ended at the first node while the last one answered. A copy must not bring it back.
            let age = if is_certain { 0 } else { micros(self.env.now() - sent) };
            self.held(key, op.id, &Reply { now: reply.now + age, ..reply }, voters.nodes(), pending);
            if !is_certain {
                self.completed(op.id).await;
            }
            return Ok(reply);
        }
        if !is_certain && let Err(ended) = self.vouch(key, op.id, op.fence).await? {
            return Ok(ended);
        }
        let may_hold = |node: usize| !matches!(votes[node], Vote::No(_)) || (granted > 0 && votes[node].is_queued());
        let no = votes.iter().find_map(|vote| if let Vote::No(reply) = vote { Some(*reply) } else { None });
        if let Some(reply) = no.filter(|_| is_certain && !voters.agree(may_hold)) {
            // What the nodes still have of it is released.
            self.requests().get(op.id).into_iter().for_each(|request| request.is_over = true);
            self.give_up(key, op.id, None);
            return Ok(Reply { outcome: Outcome::NotHeld { was: waiter_or_none(&votes) }, ..reply });
        }
        errors.extend(votes.iter().enumerate().filter_map(|(node, vote)| self.why_not(node, vote, granted)));
        Err(with_reasons("too few nodes of the quorum could renew the lock", &errors).with_kind(ErrorKind::NoReply))
    }

    pub(crate) async fn release(self: &Arc<Self>, key: &Key, op: &Release) -> Result<Reply> {
        let (is_holder, is_lease, is_known) = match self.requests().get(op.id) {
            Some(request) if request.is_unsent => {
                request.is_over = true;
                return Ok(Reply { outcome: Outcome::NotHeld { was: Role::None }, now: 0 });
            }
            Some(request) => (op.fence > 0 || request.fence > 0, request.is_lease, !request.nodes().is_empty()),
            None => (op.fence > 0, true, false),
        };
        if is_known && !is_lease {
            return Ok(self.release_at_all(key, op, is_holder, None).await?.0);
        }
        if is_lease {
            // Another process may have noticed a change before this one, and given the lease to new members.
            let _ = self.read_members(READ_AGAIN).await;
        }
        let mut survey = self.survey(key, op.id).await?;
        let earlier = survey.seen.iter().flat_map(|(node, seen)| {
            let release = |id| (*node, Op::Release(Release { id, ..op.clone() }));
            seen.entries.iter().rev().skip(1).map(|entry| entry.id).map(release).collect::<Vec<_>>()
        });
        let earlier = self.send(key, earlier.collect::<Vec<_>>()).collect();
        let (reply, votes) = join(earlier, self.release_at_all(key, op, is_holder, Some(&survey))).await.1?;
        survey.update(&votes);
        if is_lease && survey.verdict() == Verdict::Unknown {
            let what = "the lock is released, but too few nodes of the quorum can say whether it was held until now";
            return Err(with_reasons(what, &self.doubts(&survey)).with_kind(ErrorKind::NoReply));
        }
        Ok(Reply { outcome: Outcome::NotHeld { was: survey.role() }, ..reply })
    }

    /// Releases a request at all nodes that may have it. Returns the reply, and the answer of each node.
    async fn release_at_all(
        self: &Arc<Self>,
        key: &Key,
        op: &Release,
        is_holder: bool,
        survey: Option<&Survey>,
    ) -> Result<(Reply, Vec<Vote>)> {
        let voters = self.voters(&self.view(), key, self.limit_of(op.id));
        if is_holder {
            self.insist(&voters);
        }
        let (ops, was_held, unanswered) = {
            let (mut requests, now) = (self.requests(), self.env.now());
            let request = requests.entry(op.id, now, self.longest_ttl.max(op.tombstone));
            request.is_over = true;
            let mut nodes = request.nodes();
            // Another process may have made it. Then this one does not know all nodes that have it.
            if survey.is_some() || request.held_until == Moment::default() || !op.tombstone.is_zero() {
                nodes.extend(voters.nodes());
                nodes.sort_unstable();
                nodes.dedup();
            }
            let longest = request.acquire.as_ref().map_or(self.longest_ttl, longest);
            let left = survey.map_or(Duration::ZERO, Survey::longest);
            let release = |node: usize| {
                // Another process may be asking the node to take a lease in: for long if the node lacks it, and otherwise only
                // if its renewal meets this release.
                let late = match request.state(node) {
                    _ if request.may_arrive(node) => longest.max(left),
                    State::Holder => left.min(4 * self.node_timeout),
                    _ => left,
                };
                let (tombstone, fence) = (op.tombstone.max(late), op.fence.max(request.fence));
                (node, Op::Release(Release { id: request.id_at(node), tombstone, fence }))
            };
            let unanswered: Vec<usize> =
                nodes.iter().copied().filter(|node| request.state(*node) == State::Asked).collect();
            (nodes.into_iter().map(release).collect::<Vec<_>>(), request.held_until > now, unanswered)
        };
        let asked: Vec<usize> = ops.iter().map(|(node, _)| *node).collect();
        let mut pending = self.send_releases(key, ops);
        let mut votes = vec![Vote::Pending; self.node_count()];
        let (mut last, mut errors) = (None, Vec::new());
        let is_free =
            |votes: &[Vote]| voters.agree(|node| matches!(votes[node], Vote::No(_)) || !asked.contains(&node));
        let can_be_granted = |votes: &[Vote]| {
            voters.agree(|node| match votes[node] {
                // The release may have overtaken the request, which then takes the lock at this node for a moment.
                vote @ Vote::No(_) => !(unanswered.contains(&node) && vote.was() == Some(Role::None)),
                // A node that is down may lack the lock, but cannot grant it to the next request.
                _ => !asked.contains(&node) && self.node(node).is_well(),
            })
        };
        loop {
            // The next request should find the lock free at every node, but nobody waits for a slow one.
            let answer = match last.is_some() && can_be_granted(&votes) {
                true => self.env.timeout(SLOW, pending.next()).await.flatten(),
                false => pending.next().await,
            };
            let Some((node, reply)) = answer else { break };
            votes[node] = Vote::of(&reply, |_| Trust::Full);
            match reply {
                Ok(reply) => last = Some(reply),
                Err(error) => errors.push(error),
            }
        }
        let Some(reply) = last.filter(|_| is_free(&votes) || errors.is_empty()) else {
            let what = "too few nodes of the quorum answered to a release";
            return Err(with_reasons(what, &errors).with_kind(ErrorKind::NoReply));
        };
        self.requests().remove(op.id);
        let was_holder = |node: usize| match votes[node] {
            // It did not answer, but this process knows whether it had the lock.
            Vote::Failed | Vote::Pending => was_held && asked.contains(&node),
            vote => vote.was() == Some(Role::Holder),
        };
        let was = if voters.before_change().agree(was_holder) { Role::Holder } else { waiter_or_none(&votes) };
        Ok((Reply { outcome: Outcome::NotHeld { was }, ..reply }, votes))
    }

    /// Why the answer of a node to a renewal does not count, if it gave one.
    fn why_not(&self, node: usize, vote: &Vote, granted: u64) -> Option<Error> {
        match vote {
            Vote::Yes { trust: Trust::None, .. } => Some(self.has_no_vote(node)),
            Vote::Yes { fence, .. } if granted == 0 || *fence < granted => {
                Some(self.node(node).objection(format!("holds it under fence {fence}")))
            }
            Vote::No(_) => Some(self.node(node).objection("does not hold it")),
            _ => None,
        }
    }

    /// Whether this process knows that the hold has not expired, and that no ticket lets others release it.
    fn is_certain(&self, id: RequestId) -> bool {
        self.requests().get(id).is_some_and(|request| !request.is_lease && request.held_until > self.env.now())
    }

    /// The number of permits that a request's lock has, as far as this process knows.
    pub(super) fn limit_of(&self, id: RequestId) -> u32 {
        self.requests()
            .get(id)
            .and_then(|request| Some(request.acquire.as_ref()?.permits.limit()))
            .unwrap_or(Permits::ALL)
    }
}

/// The common answer of the nodes that hold the lock under its fence, if they are enough.
///
/// A node also counts if its fence is later than the one that was granted, as it is where the node took the hold in later and
/// had granted other locks before. If the granted fence is not known here, the nodes have to agree on one. `latest` is the
/// fence that the client has now: it is the hold's own if enough nodes took it over.
fn majority_hold(voters: &Voters, votes: &[Vote], granted: u64, latest: u64) -> Option<Reply> {
    let took_over = |node: usize| votes[node].fence() == Some(latest);
    let granted = if latest > granted && voters.agree(took_over) { latest } else { granted };
    let counts = |own: u64, fence: u64| fence == own || (granted > 0 && fence > own);
    let mut fences = votes.iter().filter_map(Vote::fence).map(|fence| if granted > 0 { granted } else { fence });
    fences.find_map(|own| common_reply(voters, votes, own, |fence, trust| trust > Trust::None && counts(own, fence)))
}

fn waiter_or_none(votes: &[Vote]) -> Role {
    if votes.iter().any(|vote| vote.was() == Some(Role::Waiter)) { Role::Waiter } else { Role::None }
}
