//! Acquiring a lock: the request queues at one node, its *home*, and is granted by a vote among all of them.
//!
//! Each round asks the nodes for the lock under one fencing token (`round.rs`). A request that loses a round releases
//! what it got. If it's waiting, it stays in its home's queue, and votes again once it's granted there. Concurrent
//! `try_lock` calls can split the vote, so the one that won the home keeps it for a few more rounds.
//!
//! Readers and permits are granted concurrently, so a high-latency request could be outbid in every round. After two
//! rounds, it instead *renews* what the nodes granted it under a later token that it draws (`drawn.rs`), which a node
//! always accepts.
//!
//! The client *calls* `acquire` repeatedly for a waiting request, and each call may take several rounds.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::future::join_all;

use super::requests::{State, longest_stay_of};
use super::round::{Bid, DEFERRAL};
use super::votes::{Ballot, Decision, is_remembered};
use crate::base::backoff::Backoff;
use crate::base::error::{Error, Result, invalid};
use crate::base::key::Key;
use crate::base::time_limit::limit_of_caller;
use crate::record::{Acquire, Inbox, Micros, Op, Outcome, Permits, Refusal, Reply, micros};
use crate::store::builtin::quorum::node::error_with_reasons;
use crate::store::builtin::quorum::{Inner, unavailable};

/// How many rounds one call may take.
const ROUNDS: u32 = 4;
/// A reader or permit draws its fencing token after being outbid this many times.
const OUTBID_BEFORE_DRAWING: u32 = 2;
/// After losing this many rounds, a request gives up its entry at its home too.
const MAX_LOST_ROUNDS_AT_HOME: u32 = 12;
/// The pause between two rounds of one call.
const SHORTEST_PAUSE: Duration = Duration::from_millis(4);
/// The backoff before the next call, when no node can say how much longer the lock will be held.
const PAUSE: Backoff = Backoff::new(SHORTEST_PAUSE, Duration::from_millis(250));
/// A proposal that lets the node choose the fencing token.
const ANY_FENCE: u64 = 0;

/// The progress made by a request's earlier calls.
struct Progress {
    /// The node where the request is queued.
    home: Option<usize>,
    /// The fencing token from the home's grant notification, if one has arrived.
    notified_fence: Option<u64>,
    /// The fencing token that a majority granted, or zero.
    granted_fence: u64,
    /// Whether the last call deferred to a holder that only the home knew about.
    has_deferred: bool,
}

/// The next step for a request that was queued at its home.
enum AtHome {
    /// The home granted the lock, so the other nodes vote on its fencing token.
    Granted { fence: u64 },
    /// The request has already deferred to a holder that only the home knows about, and now votes anyway.
    DeferredEnough,
    /// The request has left the queue, and starts over.
    Left,
    /// There is no vote. The caller gets this reply.
    NotGranted(Reply),
}

/// The next step for a request that the nodes refused in a round.
enum AfterRefusal {
    Return(Reply),
    VoteAgain,
}

/// Whether a request that lost a round keeps its entry at its home.
#[derive(Clone, Copy, PartialEq, Eq)]
enum HomeEntry {
    Keep,
    GiveUp,
}

struct Loss {
    kept_at_home: Kept,
    /// How many rounds the request has lost, including in earlier calls.
    lost_rounds: u32,
}

/// What a request still has at its home after a lost round.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kept {
    Nothing,
    EntryInQueue,
    Grant,
    /// An earlier call won, and its hold stays on every node.
    EarlierHold,
}

impl Inner {
    /// Makes one call for a request. If it's already queued at its home, checks there first. The nodes then vote,
    /// unless the request has to keep waiting.
    pub(crate) async fn acquire(self: &Arc<Self>, key: &Key, op: &Acquire) -> Result<Reply> {
        self.check_ttl(op.ttl)?;
        // Hitting the caller's timeout would turn a busy lock into an error. A round and the release may each take this
        // long again, and the client may have spent a third of the timeout waiting for its own releases.
        let last_round_at = self.env.now() + limit_of_caller().map_or(self.node_timeout, |limit| limit / 5);
        // The nodes must remember the last fencing token for the quorum's retention, whatever the caller asks for.
        let op = &Acquire { retention: self.retention, ..op.clone() };

        // Remember the request for as long as a node may keep it, plus time for the replies.
        let keep_for = longest_stay_of(op) + 2 * self.node_timeout;
        let call_mutex = self.record_call_and_get_mutex(op, keep_for);
        // Serialize calls for the same request, or one could give up another's votes.
        let _call_guard = call_mutex.lock().await;

        let voters = self.checked_voters(key, op.permits.limit()).await?;
        let nodes = self.by_preference(&self.view(), key, voters.nodes());
        let Some(progress) = self.mark_sent_and_take_progress(op, keep_for) else {
            // The request was released in the meantime. No node has reported its time, so `now` is 0.
            return Ok(Reply { outcome: Outcome::Refused(Refusal::AlreadyReleased), now: 0 });
        };

        let remembered_for = self.retention - self.lead_of_clocks(&nodes);
        let mut ballot = Ballot { key, op, voters, nodes, home: None, remembered_for, last_round_at };
        // The request may already have a fencing token from an earlier grant or the caller. Zero means none.
        let own_fence = progress.granted_fence.max(op.fence);
        let mut fence = if own_fence > 0 { own_fence } else { self.new_fence(&ballot) };
        if let Some(home) = progress.home {
            match self.return_to_home(&ballot, home, &progress).await? {
                AtHome::Granted { fence: fence_at_home } => {
                    ballot.home = Some(home);
                    fence = fence_at_home;
                }
                AtHome::DeferredEnough => ballot.home = Some(home),
                AtHome::Left => {}
                AtHome::NotGranted(reply) => return Ok(reply),
            }
        }
        if ballot.home.is_none() {
            ballot.home = self.best_home(&ballot);
        }

        self.vote(&ballot, fence, own_fence).await
    }

    /// A node that lost its data votes again after `longest_ttl`, so no hold may last longer.
    pub(super) fn check_ttl(&self, ttl: Duration) -> Result<()> {
        if ttl <= self.longest_ttl {
            return Ok(());
        }
        Err(invalid(format!(
            "a ttl of {ttl:?} is longer than this quorum allows. Use at most {:?}, or set a higher longest_ttl on \
             every client and with `tenure quorum set-options`",
            self.longest_ttl
        )))
    }

    /// Records a call, and remembers the request for `keep_for`. Returns the mutex that serializes its calls.
    fn record_call_and_get_mutex(&self, op: &Acquire, keep_for: Duration) -> Arc<tokio::sync::Mutex<()>> {
        let mut requests = self.requests.lock();
        let request = requests.get_or_add(op.id, self.env.now(), keep_for);
        request.record_call(op);
        request.call_mutex.clone()
    }

    /// Marks the request as sent and returns its progress, or `None` if it has been released. Clears the notified
    /// fencing token and the deferral, which only apply to one call.
    fn mark_sent_and_take_progress(&self, op: &Acquire, keep_for: Duration) -> Option<Progress> {
        let mut requests = self.requests.lock();
        let request = requests.get_or_add(op.id, self.env.now(), keep_for);
        if request.is_over {
            return None;
        }

        request.is_unsent = false;
        // After a grant, this operation copies the hold to the nodes that lack it.
        if request.acquire.is_none() {
            request.acquire = Some(op.clone());
        }

        Some(Progress {
            home: request.home,
            notified_fence: request.take_notified_fence(),
            granted_fence: request.fence,
            has_deferred: std::mem::take(&mut request.has_deferred),
        })
    }

    /// Returns the first proposal for a request without a fencing token. A lone node picks its own, as it has nobody to
    /// agree with.
    fn new_fence(&self, ballot: &Ballot<'_>) -> u64 {
        if ballot.nodes.len() == 1 { ANY_FENCE } else { self.fence_clock() }
    }

    /// Determines the next step for a request that an earlier call queued at `home`.
    async fn return_to_home(self: &Arc<Self>, ballot: &Ballot<'_>, home: usize, progress: &Progress) -> Result<AtHome> {
        // Leave the queue if the request no longer wants to wait, or if its home is no longer a member, since nobody
        // else queues there.
        let stays_queued = ballot.may_wait() && ballot.nodes.contains(&home);
        if !stays_queued {
            self.give_up_and_wait(ballot.key, ballot.op.id).await;
            return Ok(AtHome::Left);
        }

        if let Some(fence) = progress.notified_fence {
            return Ok(AtHome::Granted { fence });
        }
        if progress.has_deferred {
            return Ok(AtHome::DeferredEnough);
        }

        let mut reply = match self.ask_home(ballot, home).await {
            Ok(reply) => reply,
            // The home is the only node, so there's no other queue to move to, and the request keeps its entry.
            Err(error) if ballot.nodes.len() == 1 => return Err(error),
            Err(_) => {
                self.give_up(ballot.key, ballot.op.id);
                return Ok(AtHome::Left);
            }
        };
        if let Outcome::Held { fence, .. } = reply.outcome {
            return Ok(AtHome::Granted { fence });
        }

        let is_first_waiter = matches!(reply.outcome, Outcome::Busy { ahead: 0, .. });
        if is_first_waiter && self.would_win_without_home(ballot, home).await {
            // The home's holder has no majority: it's either still collecting votes, or left over from a hold that has
            // ended. Give it `DEFERRAL` to finish, and vote on our next call.
            self.requests.lock().mark_deferred(ballot.op.id);
            reply.outcome = Outcome::Busy { ahead: 0, retry_in: DEFERRAL };
        }
        Ok(AtHome::NotGranted(reply))
    }

    /// Refreshes the request's entry at its home, or learns that it was granted there.
    async fn ask_home(self: &Arc<Self>, ballot: &Ballot<'_>, home: usize) -> Result<Reply> {
        let id = match self.requests.lock().get(ballot.op.id) {
            Some(request) => request.id_at(home),
            None => ballot.op.id,
        };
        self.apply_and_record(home, ballot.key, &Op::Acquire(Acquire { id, ..ballot.op.clone() })).await
    }

    /// Whether enough nodes would grant the request without the home, which may be the only one left with a stale hold.
    async fn would_win_without_home(&self, ballot: &Ballot<'_>, home: usize) -> bool {
        let others = ballot.nodes.iter().copied().filter(|node| *node != home && self.node(*node).is_well());
        let answers = join_all(others.map(|node| async move { (node, self.would_grant(ballot, node).await) })).await;
        ballot.voters.agree(|node| answers.iter().any(|(other, would_grant)| *other == node && *would_grant))
    }

    /// Dry-runs the request on a copy of the node's record.
    async fn would_grant(&self, ballot: &Ballot<'_>, node: usize) -> bool {
        let Ok(mut snapshot) = self.read_record_at(node, ballot.key).await else { return false };
        let (reply, _) = snapshot.record.apply(&Op::Acquire(ballot.op.clone()), snapshot.now, &Inbox::default());
        matches!(reply.outcome, Outcome::Held { .. })
    }

    /// Runs voting rounds until the request is granted or refused. `fence` is the first round's proposal, and
    /// `own_fence` is the fencing token that the request had before this call, or zero.
    async fn vote(self: &Arc<Self>, ballot: &Ballot<'_>, mut fence: u64, own_fence: u64) -> Result<Reply> {
        // A node that has already granted the request always accepts a drawn token. Any other node may reply with a
        // later one, which costs a round, but only once per node, because it has then granted the request.
        let max_rounds = if ballot.may_draw() { ROUNDS + ballot.nodes.len() as u32 } else { ROUNDS };
        let mut round = 0;
        let mut times_outbid = 0;
        let mut busy_reply_of_try = None;
        let errors = loop {
            round += 1;
            self.rounds.fetch_add(1, Relaxed);

            // Fencing tokens are wall-clock timestamps, so `now` is a valid proposal.
            let now = self.fence_clock();
            if self.is_too_old(ballot, fence, now) {
                // The nodes may have forgotten later tokens, and would then accept this stale one.
                fence = now;
            }

            let should_draw = ballot.may_draw() && times_outbid >= OUTBID_BEFORE_DRAWING;
            let drawn_fence = if should_draw { self.draw_fence(ballot, fence).await } else { None };
            let bid = match drawn_fence {
                Some(_) => Bid::Drawn,
                None if round == 1 => Bid::First,
                None => Bid::Later,
            };
            fence = drawn_fence.unwrap_or_else(|| avoid_fences_for_drawing(ballot, fence, own_fence));

            let (decision, mut errors) = self.run_round(ballot, fence, bid).await;
            // Don't report busy if the request can never win: a fit node may just have voted for another loser.
            if matches!(decision, Decision::Refused(_) | Decision::TooFew)
                && errors.iter().any(Error::is_unfit_server)
                && let Err(error) = Box::pin(self.check_enough_nodes_are_fit(ballot.key, &ballot.voters, &errors)).await
            {
                self.count_loss_and_release(ballot, HomeEntry::GiveUp).await;
                return Err(error);
            }

            match decision {
                Decision::Granted(grant) => return Ok(grant.to_reply()),
                Decision::Refused(refusal) if self.may_be_split_try(ballot, &refusal, round) => {
                    busy_reply_of_try = Some(refusal);
                    self.count_loss_and_release(ballot, HomeEntry::Keep).await;
                    // Let the rivals release their votes. The nodes will still remember their fencing tokens.
                    self.env.sleep(self.env.jitter(SHORTEST_PAUSE * round)).await;
                    if !ballot.has_owner() {
                        fence = fence.max(self.fence_clock());
                    }
                }
                Decision::Refused(refusal) => match self.after_refusal(ballot, refusal, round).await {
                    AfterRefusal::Return(reply) => return Ok(reply),
                    AfterRefusal::VoteAgain => {}
                },
                Decision::Outbid { latest_fence } if round < max_rounds => {
                    times_outbid += 1;
                    // The next proposal must beat every token that the nodes returned. They may have granted even later
                    // ones since, so keep up with the clock too.
                    fence = now.max(latest_fence + 1);
                }
                // The nodes work, and rivals keep changing their tokens. An outage could run the caller's fallback.
                Decision::Outbid { .. } if ballot.may_wait() => {
                    let loss = self.count_loss_and_release(ballot, HomeEntry::GiveUp).await;
                    let retry_in = self.pause_before_next_call(&loss);
                    return Ok(Reply { outcome: Outcome::Busy { ahead: 0, retry_in }, now });
                }
                Decision::Outbid { .. } => {
                    errors.push(unavailable(format!("the nodes granted it with different fences {max_rounds} times")));
                    break errors;
                }
                Decision::TooFew => break errors,
            }
        };

        self.count_loss_and_release(ballot, HomeEntry::GiveUp).await;
        let what = if ballot.op.permits.limit() == Permits::RESIZABLE && !self.is_ring {
            "too few nodes of the quorum could vote, and a rate limit or resizable semaphore needs all of them"
        } else {
            "too few nodes of the quorum could vote"
        };
        // The extra rounds of a `try_lock` must not turn a busy lock into an outage.
        busy_reply_of_try.ok_or_else(|| error_with_reasons(what, &errors))
    }

    /// Whether a refused `try_lock` should vote again because it won its home, so its rivals may all have given up.
    /// There could also be a holder that the home missed, so only a few rounds are allowed.
    fn may_be_split_try(&self, ballot: &Ballot<'_>, refusal: &Reply, round: u32) -> bool {
        let is_busy_try = !ballot.may_wait() && matches!(refusal.outcome, Outcome::Busy { .. });
        let has_time = round < ROUNDS && self.env.now() + SHORTEST_PAUSE * round < ballot.last_round_at;
        let has_won = |home: usize| {
            let mut requests = self.requests.lock();
            requests
                .get(ballot.op.id)
                .is_some_and(|request| !request.is_granted() && request.state(home) == State::Holder)
        };
        is_busy_try && has_time && ballot.home.is_some_and(has_won)
    }

    /// Returns how far these nodes' clocks are ahead of ours, which makes their fencing tokens look newer than they
    /// are. Ignores leads of a full retention or more, because no request could keep its token then.
    fn lead_of_clocks(&self, nodes: &[usize]) -> Duration {
        let leads = nodes.iter().map(|node| self.node(*node).clock_lead());
        leads.filter(|lead| *lead < self.retention).max().unwrap_or_default()
    }

    /// Whether the nodes may have forgotten later fencing tokens by the time this proposal reaches them.
    fn is_too_old(&self, ballot: &Ballot<'_>, fence: u64, now: Micros) -> bool {
        let arrives_by = now + micros(self.node_timeout);
        fence != ANY_FENCE && !is_remembered(fence, ballot.remembered_for, arrives_by)
    }

    /// Releases what a refused request got, and decides whether to vote again. `round` counts this call's rounds.
    async fn after_refusal(self: &Arc<Self>, ballot: &Ballot<'_>, refusal: Reply, round: u32) -> AfterRefusal {
        // The caller only retries if it's waiting for a busy lock.
        let ahead = match refusal.outcome {
            Outcome::Busy { ahead, .. } if ballot.may_wait() => ahead,
            _ => {
                self.count_loss_and_release(ballot, HomeEntry::GiveUp).await;
                return AfterRefusal::Return(refusal);
            }
        };

        let loss = self.count_loss_and_release(ballot, HomeEntry::Keep).await;
        // A request that is queued at its home gets a notification when it is granted there.
        if loss.kept_at_home == Kept::EntryInQueue {
            return AfterRefusal::Return(refusal);
        }

        // The request isn't in any queue, so it won't be notified, and the caller has to retry after a delay.
        let retry_in = self.pause_before_next_call(&loss);
        if matches!(loss.kept_at_home, Kept::Nothing | Kept::EarlierHold) {
            return AfterRefusal::Return(Reply { outcome: Outcome::Busy { ahead, retry_in }, ..refusal });
        }

        // That leaves `Kept::Grant`: nobody is ahead of the request at its home, but other nodes refused it. Either the
        // previous holder hasn't released the lock there yet, or a rival with a different home got their votes.
        let busy = Reply { outcome: Outcome::Busy { ahead: 0, retry_in }, ..refusal };
        // Rivals with different homes deny each other a majority, so all requests for a lock prefer the same one. We
        // may have picked another while that node was down. If it's back, give up our grant so that the next call goes
        // there. Also give up after too many lost rounds.
        if self.has_better_home(ballot) || loss.lost_rounds >= MAX_LOST_ROUNDS_AT_HOME {
            self.give_up(ballot.key, ballot.op.id);
            return AfterRefusal::Return(busy);
        }

        if round >= ROUNDS {
            return AfterRefusal::Return(busy);
        }
        if round > 1 {
            self.env.sleep(self.env.jitter(SHORTEST_PAUSE)).await;
        }
        AfterRefusal::VoteAgain
    }

    fn pause_before_next_call(&self, loss: &Loss) -> Duration {
        self.env.jitter(PAUSE.after_failures(loss.lost_rounds).next_delay())
    }

    /// Counts a lost round and releases the request on the nodes. `HomeEntry::Keep` spares its grant or queue entry at
    /// the home.
    async fn count_loss_and_release(self: &Arc<Self>, ballot: &Ballot<'_>, home_entry: HomeEntry) -> Loss {
        let mut loss = Loss { kept_at_home: Kept::Nothing, lost_rounds: 0 };
        if let Some(request) = self.requests.lock().get(ballot.op.id) {
            let earlier_call_has_won = request.held_until > self.env.now() && !request.is_over;
            if earlier_call_has_won {
                // The client may be using that hold, so nothing is released.
                return Loss { kept_at_home: Kept::EarlierHold, lost_rounds: 0 };
            }

            request.lost_rounds += 1;
            loss.lost_rounds = request.lost_rounds;
            if home_entry == HomeEntry::Keep
                && let Some(home) = ballot.home
            {
                loss.kept_at_home = match request.state(home) {
                    State::Holder => Kept::Grant,
                    State::Waiter => Kept::EntryInQueue,
                    State::Absent | State::Asked | State::Unknown => Kept::Nothing,
                };
            }
        }

        if loss.kept_at_home == Kept::Nothing {
            // The caller might never retry, so wait for the releases to avoid leaving anything behind.
            self.give_up_and_wait(ballot.key, ballot.op.id).await;
        } else {
            self.give_up_except_at(ballot.key, ballot.op.id, ballot.home);
        }
        loss
    }

    /// Whether the request's home is healthy, but a new request would pick a different one.
    fn has_better_home(&self, ballot: &Ballot<'_>) -> bool {
        let is_home_well = ballot.home.is_some_and(|home| self.node(home).is_well());
        is_home_well && self.best_home(ballot) != ballot.home
    }

    fn best_home(&self, ballot: &Ballot<'_>) -> Option<usize> {
        // During a membership change, prefer the old members, because earlier waiters are queued there.
        let (old, new) = ballot.nodes.iter().partition(|node| ballot.voters.old_members().contains(node));
        self.choose_home(old).or_else(|| self.choose_home(new))
    }

    /// Picks the node that clients queue at: the first candidate that is healthy and can vote. The candidates must be
    /// in order of preference, so that clients that see the same nodes up agree. Failed nodes are retried by requests
    /// that don't need to wait for them.
    pub(crate) fn choose_home(&self, candidates: Vec<usize>) -> Option<usize> {
        let now = self.env.wall();
        let view = self.view();
        // A home derives a waiter's fencing token from its own clock. If that's far ahead, tokens would go backwards
        // once the nodes have forgotten this one, so such nodes come last.
        let has_clock_ahead = |node: &usize| view.with_clock_ahead.contains(node);
        let usable = candidates.into_iter().filter(|node| self.node(*node).is_well() && self.has_vote_at(*node, now));
        usable.min_by_key(has_clock_ahead)
    }
}

/// Adjusts a new proposal to skip the fencing tokens reserved for drawing. `own_fence`, the token that the request had
/// before this call, isn't a new proposal and must stay as it is.
fn avoid_fences_for_drawing(ballot: &Ballot<'_>, fence: u64, own_fence: u64) -> u64 {
    let is_new_proposal = fence != own_fence;
    // Consecutive tokens are never both reserved.
    if is_new_proposal && ballot.is_set_aside_for_drawing(fence) { fence + 1 } else { fence }
}
