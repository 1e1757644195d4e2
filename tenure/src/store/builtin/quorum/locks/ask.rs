//! Asking nodes. Answers that come after the decision count as well: the background releases what nobody wants any
//! more, and has the nodes take in a hold that they lack.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::{BoxFuture, join};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use super::requests::{State, longest};
use crate::base::backoff::Backoff;
use crate::base::env::Executor;
use crate::base::error::Result;
use crate::base::key::Key;
use crate::record::{Op, Outcome, Release, Reply, RequestId};
use crate::store::builtin::quorum::Inner;
use crate::store::shared::{Snapshot, Store};

/// The pauses before a node that failed is asked again to take a hold in: the first and the longest.
const COMPLETE_AGAIN: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(8));

/// The answer of one node to one operation.
pub(super) type Answer = (usize, Result<Reply>);

/// Operations under way, at one node each. Dropping it cancels none of them.
pub(super) struct Pending {
    answers: FuturesUnordered<BoxFuture<'static, Answer>>,
    executor: Executor,
}

impl Pending {
    /// The next answer; `None` when all nodes have answered.
    pub(crate) async fn next(&mut self) -> Option<Answer> {
        self.answers.next().await
    }

    /// All answers.
    pub(crate) async fn collect(mut self) -> Vec<Answer> {
        let mut answers = Vec::new();
        while let Some(answer) = self.next().await {
            answers.push(answer);
        }
        answers
    }

    /// Whether all nodes have answered.
    pub(crate) fn is_empty(&self) -> bool {
        self.answers.is_empty()
    }

    /// Adds the operations of `other`.
    pub(crate) fn add(&mut self, mut other: Self) {
        self.answers.extend(std::mem::take(&mut other.answers));
    }
}

impl Drop for Pending {
    fn drop(&mut self) {
        let mut answers = std::mem::take(&mut self.answers);
        if !answers.is_empty() {
            self.executor.spawn(async move { while answers.next().await.is_some() {} });
        }
    }
}

impl Inner {
    /// Sends each node its operation.
    pub(super) fn send(self: &Arc<Self>, key: &Key, ops: impl IntoIterator<Item = (usize, Op)>) -> Pending {
        let ask = |(node, op): (usize, Op)| {
            let (inner, key, under_way) = (self.clone(), key.clone(), self.background.begin());
            let answer = async move {
                let _under_way = under_way;
                (node, inner.ask(node, &key, &op).await)
            };
            self.executor.bind(answer).boxed()
        };
        Pending { answers: ops.into_iter().map(ask).collect(), executor: self.executor }
    }

    /// Sends each node its release. A node's answer only counts when the request's earlier attempts are released there, too.
    pub(super) fn send_releases(self: &Arc<Self>, key: &Key, ops: Vec<(usize, Op)>) -> Pending {
        let ask = |(node, op): (usize, Op)| {
            let (inner, key, under_way) = (self.clone(), key.clone(), self.background.begin());
            let answer = async move {
                let _under_way = under_way;
                let (reply, earlier) =
                    join(inner.ask(node, &key, &op), inner.release_earlier_attempts(node, op.id())).await;
                (node, reply.and_then(|reply| earlier.map(|()| reply)))
            };
            self.executor.bind(answer).boxed()
        };
        Pending { answers: ops.into_iter().map(ask).collect(), executor: self.executor }
    }

    /// Carries out an operation at one node.
    pub(crate) async fn apply_at(&self, node: usize, key: &Key, op: &Op) -> Result<Reply> {
        self.query(node, |store| async move { store.apply(key, op).await }).await
    }

    /// Reads a record at one node.
    pub(crate) async fn record_at(&self, node: usize, key: &Key) -> Result<Snapshot> {
        self.query(node, |store| async move { store.read(key).await }).await
    }

    /// Carries out an operation for a request of this process at one node, and notes what the answer says about it.
    pub(crate) async fn ask(self: &Arc<Self>, node: usize, key: &Key, op: &Op) -> Result<Reply> {
        let apply = |store: Arc<dyn Store>| {
            self.watch_at(node, &*store, key, op.id());
            let (key, op) = (key.clone(), op.clone());
            async move { store.apply(&key, &op).await }.boxed()
        };
        let limit = || self.limit_at(node, || self.limit_of(op.id()));
        let reply = self.node(node).query_to_the_end(&self.env, limit, apply).await;
        let is_wanted = match self.requests().get(op.id()) {
            // An answer to an earlier attempt says nothing about this one.
            Some(request) if request.id_at(node) == op.id() => {
                request.answered(node, op, &reply);
                !request.is_over
            }
            _ => false,
        };
        let release = match (op, &reply) {
            (Op::Acquire(_), Ok(Reply { outcome: Outcome::Held { .. } | Outcome::Busy { .. }, .. })) if !is_wanted => {
                Release { id: op.id(), tombstone: Duration::ZERO, fence: 0 }
            }
            (Op::Acquire(acquire), Err(error)) if !is_wanted && error.is_ambiguous() => {
                Release { id: op.id(), tombstone: longest(acquire), fence: 0 }
            }
            // The client repeats a release that too few nodes have answered. Each attempt must not start a further task.
            (Op::Release(_), Err(_)) if self.background.repeats(node, key, op) => return reply,
            (Op::Release(release), Err(error)) if error.is_transient() => release.clone(),
            _ => return reply,
        };
        self.release_later(key, vec![(node, release)]);
        reply
    }

    /// Has those who watch a request watch it at that node too. The node may have been reached, or become a member,
    /// since they began.
    fn watch_at(&self, node: usize, store: &dyn Store, key: &Key, id: RequestId) {
        let watchers = self.requests().get(id).map(|request| request.watchers.clone()).unwrap_or_default();
        watchers.iter().filter_map(Weak::upgrade).for_each(|watches| watches.add(node, || store.watch(key, id)));
    }

    /// Notes that a majority holds the lock. The other nodes take it in in the background: under its fence, and for as
    /// long. Those that fail are asked again until the lock is renewed, released or lost.
    pub(super) fn held(
        self: &Arc<Self>,
        key: &Key,
        id: RequestId,
        reply: &Reply,
        nodes: Vec<usize>,
        mut pending: Pending,
    ) {
        let (until, (asked_once, completing)) = (self.env.now() + left(reply), oneshot::channel());
        if let (Some(request), Outcome::Held { fence, .. }) = (self.requests().get(id), reply.outcome) {
            (request.fence, request.held_until, request.home, request.lost_rounds) = (fence, until, None, 0);
            request.completing = Some(completing);
        }
        let (inner, key) = (self.clone(), key.clone());
        self.executor.spawn(async move {
            // The caller gets its grant first. If it releases the lock at once, no further node is asked.
            tokio::task::yield_now().await;
            while pending.next().await.is_some() {}
            let mut asked_once = Some(asked_once);
            let mut backoff = COMPLETE_AGAIN;
            loop {
                let is_first = asked_once.is_some();
                let (lacking, is_lease): (Vec<usize>, bool) = match inner.requests().get(id) {
                    Some(request) if !request.is_over && request.held_until == until && inner.env.now() < until => {
                        // Nothing else extends the entry of a lease in a node's queue.
                        let is_queued =
                            |node: usize| is_first && request.is_lease && request.state(node) == State::Waiter;
                        let lacking = nodes.iter().copied().filter(|node| request.lacks(*node) || is_queued(*node));
                        (lacking.collect(), request.is_lease)
                    }
                    _ => return,
                };
                if lacking.is_empty() {
                    return;
                }
                // Another process may have released a lease meanwhile.
                let ttl = match is_lease && !is_first {
                    true => inner.vouch_to(&key, id, &lacking).await,
                    false => Some(until - inner.env.now()),
                };
                let ops = match (inner.requests().get(id), ttl) {
                    (Some(request), Some(ttl)) if !request.is_over => request.complete(lacking, ttl),
                    _ => Vec::new(),
                };
                inner.send(&key, ops).collect().await;
                asked_once = None;
                let pause = if is_first { Duration::ZERO } else { backoff.next_delay() };
                inner.env.sleep(inner.env.jitter(pause)).await;
            }
        });
    }

    /// Ends the attempts of a request at all nodes but `home`, and releases in the background what they have of it.
    pub(super) fn give_up(self: &Arc<Self>, key: &Key, id: RequestId, home: Option<usize>) -> Option<JoinHandle<()>> {
        let mut releases = Vec::new();
        if let Some(request) = self.requests().get(id) {
            request.home = home;
            let others = request.nodes().into_iter().filter(|node| Some(*node) != home);
            releases.extend(others.filter_map(|node| Some((node, request.give_up(node)?))));
        }
        self.release_later(key, releases)
    }

    /// The same, and waits for the nodes' first answers, but no longer than one answer may take.
    pub(super) async fn give_up_now(self: &Arc<Self>, key: &Key, id: RequestId) {
        if let Some(released) = self.give_up(key, id, None) {
            let _ = self.env.timeout(self.node_timeout, released).await;
        }
    }
}

/// How long the lock is held from now.
pub(super) fn left(reply: &Reply) -> Duration {
    match reply.outcome {
        Outcome::Held { until, .. } => Duration::from_micros(until.saturating_sub(reply.now)),
        _ => Duration::ZERO,
    }
}
