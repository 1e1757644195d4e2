//! What this process knows of each request: its state and its id at each node.
//!
//! A request has an id of its own for each attempt at a node; its first bytes count the attempts. After a release was sent to
//! a node, the next attempt there has a new id. So a release that arrives late ends nothing newer.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::oneshot;

use crate::base::env::Moment;
use crate::base::error::{Error, Result};
use crate::base::sync::modelled::atomic::{AtomicU64, Ordering};
use crate::record::{Acquire, Op, Outcome, Release, Reply, RequestId, Role};
use crate::store::shared::notifications::Watches;

/// The state of a request at one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum State {
    /// The node has nothing of it.
    #[default]
    Absent,
    /// An operation is under way, and its answer will be heard.
    Asked,
    /// An operation failed or may have been overtaken, so the node may have it or not.
    Unknown,
    Holder,
    Waiter,
}

#[derive(Clone, Copy, Debug, Default)]
struct Attempt {
    number: u32,
    state: State,
    /// An operation got no answer, so it may arrive after later ones.
    may_arrive: bool,
}

#[derive(Debug)]
pub(crate) struct Request {
    id: RequestId,
    /// What it asks for; `None` before this process has asked or read it.
    pub(super) acquire: Option<Acquire>,
    /// The fence that a majority granted; zero before.
    pub(crate) fence: u64,
    /// Until when a majority holds it; zero if this process has not heard of that.
    pub(super) held_until: Moment,
    /// The node in whose queue it waits.
    pub(super) home: Option<usize>,
    /// How many rounds it has lost.
    pub(super) lost_rounds: u32,
    /// The request has deferred to a holder that only its home knew. Its next attempt votes even if the home is still busy.
    pub(super) has_deferred: bool,
    /// The fence of a grant that a node notified; zero: none.
    pub(crate) notified: Arc<AtomicU64>,
    /// Those who watch it.
    pub(crate) watchers: Vec<Weak<Watches>>,
    /// Other processes may renew and release it; see `lease.rs`.
    pub(super) is_lease: bool,
    /// Ends when the nodes that lacked it at its last grant or renewal have been asked once.
    pub(super) completing: Option<oneshot::Receiver<()>>,
    attempts: Vec<Attempt>,
    turn: Arc<tokio::sync::Mutex<()>>,
    /// It was released or has ended: what nodes still have of it is to be released.
    pub(super) is_over: bool,
    /// This process made it, and has not sent it to any node yet.
    pub(super) is_unsent: bool,
    /// When it has expired everywhere, and this entry can go.
    keep_until: Moment,
}

impl Request {
    fn new(id: RequestId) -> Self {
        Self {
            id,
            acquire: None,
            fence: 0,
            held_until: Moment(0),
            home: None,
            lost_rounds: 0,
            has_deferred: false,
            notified: Arc::default(),
            watchers: Vec::new(),
            is_lease: false,
            completing: None,
            attempts: Vec::new(),
            turn: Arc::default(),
            is_over: false,
            is_unsent: false,
            keep_until: Moment(0),
        }
    }

    /// Notes that this process asks for the lock. Until the grant, another task may go on with the request under its own terms.
    ///
    /// A client repeats a call that is overdue. The calls take turns by the returned mutex, or one could give up the other's votes.
    pub(super) fn begin(&mut self, op: &Acquire) -> Arc<tokio::sync::Mutex<()>> {
        self.is_over = false;
        self.is_unsent |= self.acquire.is_none() && self.attempts.is_empty();
        if self.fence == 0 {
            self.acquire = Some(op.clone());
        }
        self.turn.clone()
    }

    /// Its present id at that node.
    pub(super) fn id_at(&self, node: usize) -> RequestId {
        self.id.attempt(self.attempts.get(node).map_or(0, |attempt| attempt.number))
    }

    /// Whether an earlier attempt was made at that node.
    pub(super) fn has_given_up_at(&self, node: usize) -> bool {
        self.id_at(node) != self.id
    }

    pub(super) fn state(&self, node: usize) -> State {
        self.attempts.get(node).map(|attempt| attempt.state).unwrap_or_default()
    }

    /// The operation that asks that node for the lock. From now on the node may have the request.
    pub(super) fn acquire_at(&mut self, node: usize, op: &Acquire) -> Op {
        let attempt = self.attempt(node);
        if attempt.state == State::Absent {
            attempt.state = State::Asked;
        }
        Op::Acquire(Acquire { id: self.id_at(node), ..op.clone() })
    }

    /// The operations that have those nodes take in a hold that a majority has granted. Where somebody else is trying to get the
    /// lock, that request leaves soon, and this one is queued meanwhile.
    pub(super) fn complete(&mut self, nodes: Vec<usize>, ttl: Duration) -> Vec<(usize, Op)> {
        let Some(acquire) = self.acquire.clone() else { return Vec::new() };
        let acquire = Acquire { fence: self.fence, ttl, queue_ttl: ttl, ..acquire };
        nodes.into_iter().map(|node| (node, self.acquire_at(node, &acquire))).collect()
    }

    /// Notes what the answer of that node says about the present attempt.
    pub(crate) fn answered(&mut self, node: usize, op: &Op, reply: &Result<Reply>) {
        let attempt = self.attempt(node);
        attempt.state = match reply.as_ref().map(|reply| reply.outcome) {
            Ok(Outcome::Held { .. }) => State::Holder,
            Ok(Outcome::Busy { .. }) if is_queued_by(op) => State::Waiter,
            Ok(Outcome::NotHeld { was: Role::Waiter }) if matches!(op, Op::Renew(_)) => State::Waiter,
            // This operation may have overtaken an earlier one that asks for the lock. So the node still needs a release.
            Ok(_) if matches!(op, Op::Renew(_)) && attempt.state != State::Absent => State::Unknown,
            Ok(_) if matches!(op, Op::Acquire(_)) && attempt.may_arrive => State::Unknown,
            Ok(_) => State::Absent,
            // It was certainly not carried out.
            Err(error) if attempt.state == State::Asked && !error.is_ambiguous() => State::Absent,
            Err(_) => State::Unknown,
        };
        attempt.may_arrive |= reply.as_ref().is_err_and(Error::is_ambiguous);
    }

    /// Whether that node neither holds the lock for the request nor has it in its queue, as far as this process knows.
    pub(crate) fn lacks(&self, node: usize) -> bool {
        !matches!(self.state(node), State::Holder | State::Waiter)
    }

    /// Whether an operation that got no answer may still arrive at that node.
    pub(super) fn may_arrive(&self, node: usize) -> bool {
        self.attempts.get(node).is_some_and(|attempt| attempt.may_arrive)
    }

    /// Ends the attempt at that node, if there is one. Returns the release that undoes it, unless the answer is still to come:
    /// then it will be undone.
    pub(super) fn give_up(&mut self, node: usize) -> Option<Release> {
        let (id, state) = (self.id_at(node), self.state(node));
        if state == State::Absent {
            return None;
        }
        let longest = self.acquire.as_ref().map_or(Duration::ZERO, longest);
        let attempt = self.attempt(node);
        let tombstone = if attempt.may_arrive { longest } else { Duration::ZERO };
        *attempt = Attempt { number: attempt.number + 1, ..Attempt::default() };
        (state != State::Asked).then_some(Release { id, tombstone, fence: 0 })
    }

    /// Takes over the attempt that another process made at that node, unless this process has a later one there.
    pub(super) fn take_over(&mut self, node: usize, id: RequestId, state: State) {
        let number = id.attempts_after(self.id);
        let own = self.attempt(node);
        // The node may still show an attempt that was given up. Nobody would release the later one if this process forgot it.
        if number < own.number && own.state != State::Absent {
            return;
        }
        *own = Attempt { number, state, may_arrive: own.may_arrive && number == own.number };
    }

    /// Notes that the node's record does not have it.
    pub(super) fn mark_absent(&mut self, node: usize) {
        if matches!(self.state(node), State::Holder | State::Waiter) {
            self.attempt(node).state = State::Absent;
        }
    }

    /// The nodes that have it or may have it.
    pub(crate) fn nodes(&self) -> Vec<usize> {
        (0..self.attempts.len()).filter(|node| self.state(*node) != State::Absent).collect()
    }

    /// The fence of a grant that a node notified, once.
    pub(super) fn take_notified(&self) -> Option<u64> {
        Some(self.notified.swap(0, Ordering::AcqRel)).filter(|fence| *fence > 0)
    }

    fn attempt(&mut self, node: usize) -> &mut Attempt {
        if self.attempts.len() <= node {
            self.attempts.resize(node + 1, Attempt::default());
        }
        &mut self.attempts[node]
    }
}

#[derive(Debug, Default)]
pub(crate) struct Requests {
    /// By the id without the number of its attempt.
    by_id: HashMap<RequestId, Request>,
    /// At this size expired requests are removed. It is twice the size after the last time.
    purge_at: usize,
}

impl Requests {
    /// The request with that id, which is added if it is new, and kept for `ttl` at least.
    pub(crate) fn entry(&mut self, id: RequestId, now: Moment, ttl: Duration) -> &mut Request {
        if self.by_id.len() >= self.purge_at {
            // A request that somebody watches will be asked for.
            self.by_id.retain(|_, request| request.keep_until > now || Arc::strong_count(&request.notified) > 1);
            self.purge_at = 2 * self.by_id.len() + 64;
        }
        let request = self.by_id.entry(id.without_attempt()).or_insert_with(|| Request::new(id));
        request.keep_until = request.keep_until.max(now + ttl);
        request
    }

    pub(crate) fn get(&mut self, id: RequestId) -> Option<&mut Request> {
        self.by_id.get_mut(&id.without_attempt())
    }

    pub(crate) fn remove(&mut self, id: RequestId) {
        self.by_id.remove(&id.without_attempt());
    }

    /// How many locks of this process that node holds.
    pub(crate) fn holds_at(&self, node: usize) -> usize {
        let is_held =
            |request: &&Request| request.fence > 0 && !request.is_over && request.state(node) == State::Holder;
        self.by_id.values().filter(is_held).count()
    }
}

/// Whether the operation leaves a waiter in the queue where the lock is busy.
fn is_queued_by(op: &Op) -> bool {
    matches!(op, Op::Acquire(acquire) if !acquire.queue_ttl.is_zero())
}

/// How long a node may have something of a request that arrives late.
pub(super) fn longest(acquire: &Acquire) -> Duration {
    acquire.ttl.max(acquire.queue_ttl)
}
