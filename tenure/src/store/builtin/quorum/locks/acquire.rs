//! Acquiring a lock: the request is queued at one node, its *home*, and granted by a vote of all.
//!
//! Each round asks the nodes for the lock under one fence. At first it asks only as many as are enough if all agree, and the
//! others as soon as one of them does not agree or is slow. A request that loses a round releases what it got. If it waits,
//! it stays in the queue of its home, and votes again when it is granted there.
//!
//! Readers and permits are granted side by side, so others may outbid a distant request in every round. After two rounds it
//! therefore *renews* what the nodes have granted it, under a later fence that it draws (`drawn.rs`). A node always takes that.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::future::join_all;

use super::ask::Answer;
use super::requests::State;
use super::votes::{BUSY_FOR_A_MOMENT, Ballot, Decision, Round, Vote, is_at_owner_limit, is_remembered};
use crate::base::backoff::Backoff;
use crate::base::error::{Error, Result, invalid};
use crate::base::key::Key;
use crate::record::{Acquire, Inbox, Op, Outcome, Refusal, Renew, Reply, micros};
use crate::store::builtin::quorum::node::{Trust, with_reasons};
use crate::store::builtin::quorum::{Inner, unavailable};

/// How many rounds one call may take.
const ROUNDS: u32 = 4;
/// After so many lost rounds a request gives up its entry at its home as well.
const ROUNDS_WITH_HOME: u32 = 12;
/// After this time a node that has not answered is slow.
pub(super) const SLOW: Duration = Duration::from_millis(5);
/// The pauses before the next call where no node can say how long the others hold the lock: the first and the longest.
const PAUSE: Backoff = Backoff::new(Duration::from_millis(4), Duration::from_millis(250));

/// For so long a request lets a holder go first whom only the home knows. After that it assumes that the home missed a release.
const DEFERRAL: Duration = Duration::from_millis(100);

/// Where the fence of a round comes from.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Bid {
    First,
    Later,
    Drawn,
}

impl Inner {
    pub(crate) async fn acquire(self: &Arc<Self>, key: &Key, op: &Acquire) -> Result<Reply> {
        self.check_ttl(op.ttl)?;
        // The nodes have to remember the last fence.
        let op = &Acquire { retention: self.retention, ..op.clone() };
        let ttl = op.ttl.max(op.queue_ttl) + 2 * self.node_timeout;
        let turn = self.requests().entry(op.id, self.env.now(), ttl).begin(op);
        let _turn = turn.lock().await;
        let voters = self.voters_now(key, op.permits.limit()).await?;
        let nodes = self.by_preference(&self.view(), key, voters.nodes());
        let (notified, home, granted, has_deferred) = {
            let mut requests = self.requests();
            let request = requests.entry(op.id, self.env.now(), ttl);
            if request.is_over {
                return Ok(Reply { outcome: Outcome::Refused(Refusal::AlreadyReleased), now: 0 });
            }
            request.is_unsent = false;
            request.acquire.get_or_insert_with(|| op.clone());
            (request.take_notified(), request.home, request.fence, std::mem::take(&mut request.has_deferred))
        };
        let mut ballot = Ballot { key, op, voters, nodes, home: None };
        let mut fence = match granted.max(op.fence) {
            // One node alone chooses the fence itself.
            0 if ballot.nodes.len() == 1 => 0,
            0 => self.now(),
            fence => fence,
        };
        match home {
            // A home that is no longer a member is of no use: nobody else waits there.
            Some(home) if !op.queue_ttl.is_zero() && ballot.nodes.contains(&home) => match notified {
                Some(notified) => (ballot.home, fence) = (Some(home), notified),
                None if has_deferred => ballot.home = Some(home),
                None => match self.ask_home(&ballot, home).await {
                    Ok(Reply { outcome: Outcome::Held { fence: granted, .. }, .. }) => {
                        (ballot.home, fence) = (Some(home), granted);
                    }
                    Ok(reply @ Reply { outcome: Outcome::Busy { ahead: 0, .. }, .. })
                        if self.is_free_without(&ballot, home).await =>
                    {
                        self.requests().get(op.id).into_iter().for_each(|request| request.has_deferred = true);
                        return Ok(Reply { outcome: Outcome::Busy { ahead: 0, retry_in: DEFERRAL }, ..reply });
                    }
                    Ok(reply) => return Ok(reply),
                    // There is no other queue to go to, so it keeps its entry.
                    Err(error) if ballot.nodes.len() == 1 => return Err(error),
                    Err(_) => _ = self.give_up(key, op.id, None),
                },
            },
            Some(_) => self.give_up_now(key, op.id).await,
            None => {}
        }
        ballot.home = ballot.home.or_else(|| self.best_home(&ballot));
        self.vote(&ballot, fence, granted.max(op.fence)).await
    }

    /// A node that lost its data votes again after `longest_ttl`, so no hold may last longer.
    pub(super) fn check_ttl(&self, ttl: Duration) -> Result<()> {
        if ttl <= self.longest_ttl {
            return Ok(());
        }
        Err(invalid(format!(
            "a ttl of {ttl:?} is longer than this quorum allows. Use at most {:?}, or set a higher longest_ttl at every client and \
             with `tenure quorum set-options`",
            self.longest_ttl
        )))
    }

    /// Votes until the request is granted or refused. `own` is the fence that it has already, or zero.
    async fn vote(self: &Arc<Self>, ballot: &Ballot<'_>, mut fence: u64, own: u64) -> Result<Reply> {
        let (mut round, mut outbid) = (0, 0);
        // Each node can outbid a renewal once.
        let rounds = if ballot.may_draw() { ROUNDS + ballot.nodes.len() as u32 } else { ROUNDS };
        loop {
            round += 1;
            self.rounds.fetch_add(1, Relaxed);
            let now = self.now();
            if fence > 0 && !is_remembered(fence, ballot.op.retention, now + micros(self.node_timeout)) {
                fence = now;
            }
            let drawn = if ballot.may_draw() && outbid >= 2 { self.draw(ballot, fence).await } else { None };
            fence = drawn.unwrap_or(fence + u64::from(fence != own && ballot.is_set_aside(fence)));
            let bid = match drawn {
                Some(_) => Bid::Drawn,
                None if round == 1 => Bid::First,
                None => Bid::Later,
            };
            let (decision, mut errors) = self.round(ballot, fence, bid).await;
            let refused = match decision {
                Decision::Granted(reply) => return Ok(reply),
                Decision::Outbid(latest) if round < rounds => {
                    outbid += 1;
                    // A node tells the fence of this request, and may have granted later ones since.
                    fence = now.max(latest + 1);
                    continue;
                }
                Decision::Outbid(_) => {
                    errors.push(unavailable(format!("the nodes granted it under different fences {rounds} times")));
                    None
                }
                Decision::TooFew => None,
                Decision::Refused(reply) => Some(reply),
            };
            // Only a caller that learns that the lock is busy comes back for its entry in the queue.
            let waits = !ballot.op.queue_ttl.is_zero()
                && refused.is_some_and(|reply| matches!(reply.outcome, Outcome::Busy { .. }));
            let (at_home, lost_rounds) = self.lose(ballot, waits).await;
            let reply = refused.ok_or_else(|| with_reasons("too few nodes of the quorum could vote", &errors))?;
            let Outcome::Busy { ahead, .. } = reply.outcome else { return Ok(reply) };
            if !waits || at_home == Some(State::Waiter) {
                return Ok(reply);
            }
            let pause = PAUSE.after(lost_rounds).failed(&self.env);
            // Nobody is ahead of a request that its home has granted.
            let ahead = if at_home.is_some() { 0 } else { ahead };
            let busy = Reply { outcome: Outcome::Busy { ahead, retry_in: pause }, ..reply };
            if at_home.is_none() {
                return Ok(busy);
            }
            // It is granted at its home. The holder before it is about to release the other nodes, or it has another home.
            // The fronts of two queues keep each other out, so a request moves to a better home as soon as that answers again.
            let is_stray =
                ballot.home.is_some_and(|home| self.node(home).is_well()) && self.best_home(ballot) != ballot.home;
            if is_stray || lost_rounds >= ROUNDS_WITH_HOME {
                self.give_up(ballot.key, ballot.op.id, None);
                return Ok(busy);
            }
            if round >= ROUNDS {
                return Ok(busy);
            }
            if round > 1 {
                self.env.sleep(self.env.jitter(PAUSE.after(0).next_delay())).await;
            }
        }
    }

    /// Asks the nodes for the lock under that fence until there is a decision. Returns it with the errors of the nodes.
    async fn round(self: &Arc<Self>, ballot: &Ballot<'_>, fence: u64, bid: Bid) -> (Decision, Vec<Error>) {
        let renews = bid == Bid::Drawn;
        let (first, mut others) = self.first_and_others(ballot);
        let mut pending = self.send(ballot.key, self.proposals(ballot, &first, fence, renews));
        let votes = vec![Vote::Pending; self.node_count()];
        let is_new = self.requests().get(ballot.op.id).is_some_and(|request| request.lost_rounds == 0);
        let may_defer = is_new && bid == Bid::First && !ballot.op.queue_ttl.is_zero();
        let mut round = Round { ballot, fence, votes, is_slow: false, is_latest: false, may_defer };
        let (mut errors, mut repeated, slow_at) = (Vec::new(), Vec::new(), self.env.now() + SLOW);
        let mut decision = loop {
            round.is_slow = self.env.now() >= slow_at;
            if let Some(decision) = round.decide() {
                break decision;
            }
            if !others.is_empty() && (pending.is_empty() || round.needs_others()) {
                let fence = round.owner_fence().unwrap_or(fence);
                pending.add(self.send(ballot.key, self.proposals(ballot, &std::mem::take(&mut others), fence, renews)));
                continue;
            }
            let answer = tokio::select! {
                biased;
                answer = pending.next() => answer,
                () = self.env.sleep_until(slow_at), if !round.is_slow => continue,
            };
            // The node may agree on a new connection. Without its vote, a busy minority would refuse a request that does not wait.
            if let Some((node, Err(error))) = &answer
                && error.is_hang_up()
                && ballot.op.queue_ttl.is_zero()
                && !repeated.contains(node)
            {
                repeated.push(*node);
                self.node(*node).end_rest();
                let fence = round.owner_fence().unwrap_or(fence);
                pending.add(self.send(ballot.key, self.proposals(ballot, &[*node], fence, renews)));
                continue;
            }
            if let Some(answer) = answer {
                self.count(&mut round, &answer, &mut errors);
                continue;
            }
            // All have answered. If only votes of nodes with a short memory are missing, the others say whether the fence is
            // the latest.
            let Some((fence, _)) = round.agreed(Trust::Holds).filter(|_| !round.is_latest) else {
                break round.without_agreement();
            };
            match self.latest_fence(&round, fence).await {
                Some(latest) if latest >= fence => break Decision::Outbid(latest),
                Some(_) => round.is_latest = true,
                None => {
                    errors.push(unavailable(
                        "too few nodes remember the lock's last fence, because others restarted lately",
                    ));
                    break Decision::TooFew;
                }
            }
        };
        if let Decision::Refused(Reply { outcome: Outcome::Busy { retry_in, .. }, .. }) = &mut decision
            && round.defers()
        {
            *retry_in = DEFERRAL.min(*retry_in);
            self.requests().get(ballot.op.id).into_iter().for_each(|request| request.has_deferred = true);
        }
        if let Decision::Granted(Reply { outcome: Outcome::Held { fence: agreed, .. }, .. }) = decision {
            // The nodes may have chosen the same fence by themselves.
            let is_owners = bid == Bid::First && ballot.op.owner.is_some() && agreed < fence;
            if agreed != fence && ballot.is_set_aside(agreed) && !is_owners {
                return (Decision::Outbid(agreed.max(fence)), errors);
            }
        }
        if let Decision::Granted(reply) = &decision {
            // The first nodes were enough to be fast. The hold survives further failures once all nodes have it.
            self.held(ballot.key, ballot.op.id, reply, ballot.nodes.clone(), pending);
        }
        (decision, errors)
    }

    fn count(&self, round: &mut Round<'_>, (node, reply): &Answer, errors: &mut Vec<Error>) {
        errors.extend(reply.as_ref().err().cloned());
        let mut vote = Vote::of(reply, |now| self.trust(*node, now, round.ballot.op.retention));
        // The node may be counting an earlier attempt of this very request, whose release is on its way.
        if let Vote::No(reply) = &mut vote
            && is_at_owner_limit(reply)
            && self.requests().get(round.ballot.op.id).is_some_and(|request| request.has_given_up_at(*node))
        {
            reply.outcome = BUSY_FOR_A_MOMENT;
        }
        if let Vote::Yes { trust: Trust::None, .. } = vote {
            errors.push(self.has_no_vote(*node));
        }
        // A node that has lost what it granted does not say whether the lock is busy.
        round.votes[*node] = if vote.was().is_some() { Vote::Failed } else { vote };
    }

    /// The operations that ask those nodes for the lock under that fence. Only the home queues the request.
    fn proposals(&self, ballot: &Ballot<'_>, nodes: &[usize], fence: u64, renews: bool) -> Vec<(usize, Op)> {
        let mut requests = self.requests();
        let request = requests.entry(ballot.op.id, self.env.now(), ballot.op.ttl);
        let proposal = |node: &usize| {
            if renews && request.state(*node) == State::Holder {
                return (*node, Op::Renew(Renew { id: request.id_at(*node), ttl: ballot.op.ttl, fence }));
            }
            let queue_ttl = if Some(*node) == ballot.home { ballot.op.queue_ttl } else { Duration::ZERO };
            (*node, request.acquire_at(*node, &Acquire { queue_ttl, fence, ..ballot.op.clone() }))
        };
        nodes.iter().map(proposal).collect()
    }

    /// Releases what the nodes have of a request that lost a round. If it waits, it keeps its entry at its home. Returns its
    /// state there, and how many rounds it has lost.
    async fn lose(self: &Arc<Self>, ballot: &Ballot<'_>, waits: bool) -> (Option<State>, u32) {
        let (key, id) = (ballot.key, ballot.op.id);
        let (at_home, lost_rounds) = match self.requests().get(id) {
            // An earlier call has won, and the client may use that reply.
            Some(request) if request.held_until > self.env.now() && !request.is_over => return (None, 0),
            Some(request) => {
                request.lost_rounds += 1;
                (ballot.home.map(|home| request.state(home)), request.lost_rounds)
            }
            None => (None, 0),
        };
        let kept = at_home.filter(|state| waits && matches!(state, State::Holder | State::Waiter));
        match kept {
            Some(_) => _ = self.give_up(key, id, ballot.home),
            // A caller that does not wait leaves nothing behind.
            None => self.give_up_now(key, id).await,
        }
        (kept, lost_rounds)
    }

    /// Refreshes the request's entry at its home, or learns that it was granted there.
    async fn ask_home(self: &Arc<Self>, ballot: &Ballot<'_>, home: usize) -> Result<Reply> {
        let id = self.requests().get(ballot.op.id).map_or(ballot.op.id, |request| request.id_at(home));
        self.ask(home, ballot.key, &Op::Acquire(Acquire { id, ..ballot.op.clone() })).await
    }

    /// Whether the other nodes are enough, and would grant the request. The home may have the rest of a hold that has ended.
    async fn is_free_without(&self, ballot: &Ballot<'_>, home: usize) -> bool {
        let others = ballot.nodes.iter().copied().filter(|node| *node != home && self.node(*node).is_well());
        let free = join_all(others.map(|node| async move {
            let mut seen = self.record_at(node, ballot.key).await.ok()?;
            let (reply, _) = seen.record.apply(&Op::Acquire(ballot.op.clone()), seen.now, &Inbox::default());
            matches!(reply.outcome, Outcome::Held { .. }).then_some(node)
        }));
        let free = free.await;
        ballot.voters.agree(|node| free.contains(&Some(node)))
    }

    /// The latest fence that the nodes remember which do not agree on `fence`; `None` if too few remember theirs.
    ///
    /// Where so many have lost their memory that nobody can know, the clock has to do, as for a single store: they have had no
    /// vote for the longest ttl.
    async fn latest_fence(&self, round: &Round<'_>, fence: u64) -> Option<u64> {
        let ballot = round.ballot;
        let agrees = |node: usize| matches!(round.votes[node], Vote::Yes { fence: other, trust: Trust::Full, .. } if other == fence);
        let others = ballot.nodes.iter().copied().filter(|node| !agrees(*node));
        let read = join_all(others.map(|node| async move {
            let snapshot = self.record_at(node, ballot.key).await.ok()?;
            Some((node, self.trust(node, snapshot.now, ballot.op.retention), snapshot.record.fence))
        }));
        let read: Vec<(usize, Trust, u64)> = read.await.into_iter().flatten().collect();
        let remembers = |node: usize, if_silent: bool| {
            let answer = read.iter().find(|(other, ..)| *other == node);
            agrees(node) || answer.map_or(if_silent, |(_, trust, _)| *trust == Trust::Full)
        };
        // Other clients may need fewer votes than this one.
        let voters = self.voters(&self.view(), ballot.key, ballot.op.permits.limit());
        let is_known =
            voters.overlap_with(|node| remembers(node, false)) || !voters.overlap_with(|node| remembers(node, true));
        let fences = read.iter().filter(|(_, trust, _)| *trust == Trust::Full).map(|(.., fence)| *fence);
        is_known.then(|| fences.max().unwrap_or(0))
    }

    /// The nodes to ask first, which are enough if all agree, and the others. The home is among the first, then those that
    /// have not failed lately, in the order in which the key prefers them.
    fn first_and_others(&self, ballot: &Ballot<'_>) -> (Vec<usize>, Vec<usize>) {
        let mut nodes = ballot.nodes.clone();
        nodes.sort_by_cached_key(|node| (ballot.home != Some(*node), !self.node(*node).is_well()));
        let mut first: Vec<usize> = Vec::new();
        for group in &ballot.voters.0 {
            first.extend(nodes.iter().filter(|node| group.members.contains(node)).take(group.votes));
        }
        first.sort_unstable();
        first.dedup();
        let others = nodes.into_iter().filter(|node| !first.contains(node)).collect();
        (first, others)
    }

    fn best_home(&self, ballot: &Ballot<'_>) -> Option<usize> {
        // While the members change, those who came before wait at the old ones.
        let (old, new) = ballot.nodes.iter().partition(|node| ballot.voters.0[0].members.contains(node));
        self.home(old).or_else(|| self.home(new))
    }

    /// The node in whose queue clients wait, of those in order of preference: the same for all clients that see the same nodes
    /// up. A node that failed is tried again by requests that need not wait for it.
    ///
    /// The home gives a waiter the fence of its own clock. So a node whose clock is far ahead comes last: the fences would fall
    /// back once the nodes have forgotten them.
    pub(crate) fn home(&self, mut nodes: Vec<usize>) -> Option<usize> {
        let (now, view) = (self.env.wall(), self.view());
        nodes.sort_by_key(|node| view.ahead.contains(node));
        let serves = |node: &usize| self.node(*node).is_well() && self.trust(*node, now, Duration::ZERO) > Trust::None;
        nodes.into_iter().find(serves)
    }
}
