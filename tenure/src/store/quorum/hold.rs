//! Renewing and releasing a lock that a majority holds.

use std::sync::Arc;
use std::time::Duration;

use super::Inner;
use super::acquire::SLOW;
use super::ask::{admit, left};
use super::node::{Trust, with_reasons};
use super::requests::{State, longest};
use super::voters::Voters;
use super::votes::{Vote, common_reply};
use crate::base::env::Moment;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::Key;
use crate::record::{Acquire, Op, Outcome, Permits, Release, Renew, Reply, RequestId, Role};

/// How often a renewal asks the nodes that lost the hold to take it in again, and the first pause between two attempts.
const ATTEMPTS: u32 = 4;
const PAUSE: Duration = Duration::from_millis(4);

impl Inner {
    pub(super) async fn renew(self: &Arc<Self>, key: &Key, op: &Renew) -> Result<Reply> {
        self.check_ttl(op.ttl)?;
        self.insist(&self.view().majority());
        let view = self.fresh_view().await?;
        self.store_options(&view).await?;
        let (acquire, granted) = self.known(key, op.id, op.ttl, op.fence).await?;
        let voters = self.granting(&view, key, limit_of(&acquire));
        self.insist(&voters);
        let ops: Vec<(usize, Op)> = {
            let mut requests = self.requests();
            let request = requests.entry(op.id, self.env.now(), op.ttl);
            // A node that takes the hold in later does so for as long.
            if let Some(acquire) = &mut request.acquire {
                acquire.ttl = acquire.ttl.max(op.ttl);
            }
            let renewal = |node: usize| (node, Op::Renew(Renew { id: request.id_at(node), ..op.clone() }));
            voters.nodes().into_iter().map(renewal).collect()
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
            errors.extend(reply.err().map(|error| error.to_string()));
            renewed = majority_hold(&voters, &votes, granted, op.fence);
        }
        // No majority holds the lock any more, unless the nodes that lost it take it in again.
        for attempt in 0..ATTEMPTS {
            let may_take =
                |node: &usize| matches!(votes[*node], Vote::No(reply) if !matches!(reply.outcome, Outcome::Refused(_)));
            let lacking: Vec<usize> = voters.nodes().into_iter().filter(may_take).collect();
            let is_held = votes.iter().any(|vote| matches!(vote, Vote::Yes { .. }));
            if renewed.is_some() || !is_held || lacking.is_empty() {
                break;
            }
            if attempt > 0 {
                self.env.sleep(self.env.jitter(PAUSE * 2_u32.pow(attempt))).await;
            }
            let longest = votes.iter().filter_map(Vote::left).max().unwrap_or(0);
            let ttl = op.ttl.max(Duration::from_micros(longest));
            let ops = self.requests().get(op.id).map(|request| request.complete(lacking, ttl));
            for (node, reply) in self.send(key, ops.unwrap_or_default()).collect().await {
                votes[node] = Vote::of(&reply, |now| self.trust(node, now, Duration::ZERO));
            }
            renewed = majority_hold(&voters, &votes, granted, op.fence);
        }
        if let Some(reply) = renewed {
            self.held(key, op.id, &reply, voters.nodes(), pending);
            return Ok(reply);
        }
        let may_hold = |node: usize| !matches!(votes[node], Vote::No(_)) || (granted > 0 && votes[node].is_queued());
        let no = votes.iter().find_map(|vote| if let Vote::No(reply) = vote { Some(*reply) } else { None });
        if let Some(reply) = no.filter(|_| !voters.agree(may_hold)) {
            // What the nodes still have of it is released.
            self.requests().get(op.id).into_iter().for_each(|request| request.is_over = true);
            self.give_up(key, op.id, None);
            return Ok(Reply { outcome: Outcome::NotHeld { was: waiter_or_none(&votes) }, ..reply });
        }
        errors.extend(votes.iter().enumerate().filter_map(|(node, vote)| self.why_not(node, vote, granted)));
        let message = with_reasons("too few nodes of the quorum could renew the lock", &errors);
        Err(Error::new(ErrorKind::NoReply, message))
    }

    pub(super) async fn release(self: &Arc<Self>, key: &Key, op: &Release) -> Result<Reply> {
        let is_holder = match self.requests().get(op.id) {
            Some(request) if request.is_unsent => {
                request.is_over = true;
                return Ok(Reply { outcome: Outcome::NotHeld { was: Role::None }, now: 0 });
            }
            request => op.fence > 0 || request.is_some_and(|request| request.fence > 0),
        };
        let _admission = if is_holder { None } else { admit(&self.preferred(key).leaving).await };
        let (acquire, granted) = self.known(key, op.id, self.longest_ttl, op.fence).await?;
        let voters = self.voters(&self.view(), key, limit_of(&acquire));
        if is_holder {
            self.insist(&voters);
        }
        let (ops, was_held) = {
            let (mut requests, now) = (self.requests(), self.env.now());
            let request = requests.entry(op.id, now, self.longest_ttl.max(op.tombstone));
            request.is_over = true;
            let mut nodes = request.nodes();
            // Another process may have made it. Then this one does not know all nodes that have it.
            if request.held_until == Moment::default() || !op.tombstone.is_zero() {
                nodes.extend(voters.nodes());
                nodes.sort_unstable();
                nodes.dedup();
            }
            let longest = acquire.as_ref().map_or(self.longest_ttl, longest);
            let release = |node: usize| {
                let tombstone = if request.may_arrive(node) { op.tombstone.max(longest) } else { op.tombstone };
                (node, Op::Release(Release { id: request.id_at(node), tombstone, fence: op.fence.max(granted) }))
            };
            (nodes.into_iter().map(release).collect::<Vec<_>>(), request.held_until > now)
        };
        let asked: Vec<usize> = ops.iter().map(|(node, _)| *node).collect();
        let mut pending = self.send(key, ops);
        let mut votes = vec![Vote::Pending; self.node_count()];
        let (mut last, mut errors) = (None, Vec::new());
        let is_free =
            |votes: &[Vote]| voters.agree(|node| matches!(votes[node], Vote::No(_)) || !asked.contains(&node));
        loop {
            // The next request should find the lock free at every node, but nobody waits for a slow one.
            let answer = match last.is_some() && is_free(&votes) {
                true => self.env.timeout(SLOW, pending.next()).await.flatten(),
                false => pending.next().await,
            };
            let Some((node, reply)) = answer else { break };
            votes[node] = Vote::of(&reply, |_| Trust::Full);
            match reply {
                Ok(reply) => last = Some(reply),
                Err(error) => errors.push(error.to_string()),
            }
        }
        let Some(reply) = last.filter(|_| is_free(&votes) || errors.is_empty()) else {
            let message = with_reasons("too few nodes of the quorum answered to a release", &errors);
            return Err(Error::new(ErrorKind::NoReply, message));
        };
        self.requests().remove(op.id);
        let was_holder = |node: usize| match votes[node] {
            // It did not answer, but this process knows whether it had the lock.
            Vote::Failed | Vote::Pending => was_held && asked.contains(&node),
            vote => vote.was() == Some(Role::Holder),
        };
        let was = if voters.agree(was_holder) { Role::Holder } else { waiter_or_none(&votes) };
        Ok(Reply { outcome: Outcome::NotHeld { was }, ..reply })
    }

    /// Why the answer of a node to a renewal does not count, if it gave one.
    fn why_not(&self, node: usize, vote: &Vote, granted: u64) -> Option<String> {
        let name = &self.node(node).name;
        match vote {
            Vote::Yes { trust: Trust::None, .. } => Some(self.has_no_vote(node)),
            Vote::Yes { fence, .. } if granted == 0 || *fence < granted => {
                Some(format!("{name}: holds it under fence {fence}"))
            }
            Vote::No(_) => Some(format!("{name}: does not hold it")),
            _ => None,
        }
    }

    /// What a request asked for, and the fence that it was granted. If another process made it, the nodes tell. `fence` is
    /// the one that the caller has: a node that took the hold in later may have a later fence.
    async fn known(
        self: &Arc<Self>,
        key: &Key,
        id: RequestId,
        ttl: Duration,
        fence: u64,
    ) -> Result<(Option<Acquire>, u64)> {
        let now = self.env.now();
        if let Some(request) = self.requests().get(id).filter(|request| !request.nodes().is_empty()) {
            return Ok((request.acquire.clone(), request.fence));
        }
        let found = self.find(key, id).await?;
        let mut requests = self.requests();
        let request = requests.entry(id, now, ttl);
        if found.iter().any(|(_, entry, _)| entry.fence == fence) {
            request.fence = request.fence.max(fence);
        }
        for (node, entry, record) in found {
            request.take_over(node, entry.id, if entry.fence > 0 { State::Holder } else { State::Waiter });
            let Ok(permits) = Permits::new(entry.permits, record.limit) else { continue };
            request.acquire.get_or_insert(Acquire {
                id,
                permits,
                ttl,
                queue_ttl: Duration::ZERO,
                owner: entry.owner,
                // It was granted before.
                owner_limit: u32::MAX,
                retention: Duration::from_micros(record.retention),
                meta: entry.meta,
                fence: 0,
            });
        }
        Ok((request.acquire.clone(), request.fence))
    }
}

fn limit_of(acquire: &Option<Acquire>) -> u32 {
    acquire.as_ref().map_or(Permits::ALL, |acquire| acquire.permits.limit())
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
