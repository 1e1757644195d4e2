//! Copying a hold to the nodes that lack it, in the background.
//!
//! A grant or renewal returns as soon as enough nodes agree. If only a bare majority had the hold, one clock jump could
//! admit a second holder, so the other nodes get a *copy*: an acquisition with the same fencing token and expiry.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;

use super::ask::Pending;
use super::requests::{Request, State};
use super::votes::Grant;
use crate::base::backoff::Backoff;
use crate::base::env::Moment;
use crate::base::key::Key;
use crate::record::RequestId;
use crate::store::builtin::quorum::Inner;

/// The backoff before resending a copy to a node that failed.
const COPY_AGAIN: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(8));

/// A hold after one grant or renewal.
struct Hold {
    key: Key,
    id: RequestId,
    until: Moment,
    /// All nodes that should have it.
    nodes: Vec<usize>,
}

impl Hold {
    /// Whether the request still has this very hold. A renewal moves `held_until` and spawns its own copy task. After a
    /// release, a new request may reuse the ID, and must not get our copies.
    fn is_current(&self, request: &Request) -> bool {
        !request.is_over && request.held_until == self.until
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum CopyAttempt {
    First,
    Later,
}

/// The copies that one attempt has to make.
struct Missing {
    nodes: Vec<usize>,
    is_lease: bool,
}

impl Inner {
    /// Records that a majority holds the lock, and spawns a task to copy the hold to the rest of `nodes`. `pending` is
    /// the grant's or renewal's unanswered operations.
    pub(super) fn record_and_copy_hold(
        self: &Arc<Self>,
        key: &Key,
        id: RequestId,
        grant: Grant,
        nodes: Vec<usize>,
        mut pending: Pending,
    ) {
        let until = self.env.now() + grant.time_left();
        // Nothing is ever sent. The task drops the sender after its first attempt to make the copies.
        let (first_copies_sender, first_copies_receiver) = oneshot::channel();
        if let Some(request) = self.requests.lock().get(id) {
            request.fence = grant.fence;
            request.held_until = until;
            request.home = None;
            request.lost_rounds = 0;
            request.first_copies_receiver = Some(first_copies_receiver);
        }

        let inner = self.clone();
        let hold = Hold { key: key.clone(), id, until, nodes };
        self.executor.spawn(async move {
            // Let the caller get its grant first. If it releases the lock right away, no copies are needed.
            tokio::task::yield_now().await;
            // The remaining replies are recorded as they arrive, and show which nodes already have the hold.
            while pending.next().await.is_some() {}
            inner.copy_until_done(&hold, first_copies_sender).await;
        });
    }

    /// Sends copies until every node has the hold, or it's renewed, released or lost. Drops `first_copies_sender` once
    /// each node has been asked, to wake any caller waiting for that.
    async fn copy_until_done(self: &Arc<Self>, hold: &Hold, first_copies_sender: oneshot::Sender<()>) {
        let Some(missing) = self.missing_copies(hold, CopyAttempt::First) else { return };
        self.send_copies(hold, missing.nodes, hold.until - self.env.now()).await;
        drop(first_copies_sender);

        let mut backoff = COPY_AGAIN;
        let mut pause = Duration::ZERO;
        loop {
            self.env.sleep(self.env.jitter(pause)).await;
            let Some(missing) = self.missing_copies(hold, CopyAttempt::Later) else { return };
            let ttl = if missing.is_lease {
                // Another process may have released the lease meanwhile, and a copy must not bring it back.
                self.ttl_for_copies(&hold.key, hold.id, &missing.nodes).await
            } else {
                Some(hold.until - self.env.now())
            };
            if let Some(ttl) = ttl {
                self.send_copies(hold, missing.nodes, ttl).await;
            }
            pause = backoff.next_delay();
        }
    }

    /// Returns `None` if every node has the hold, or it has been renewed or released, or has expired.
    fn missing_copies(&self, hold: &Hold, attempt: CopyAttempt) -> Option<Missing> {
        let mut requests = self.requests.lock();
        let request = requests.get(hold.id)?;
        if !hold.is_current(request) || self.env.now() >= hold.until {
            return None;
        }

        let needs_copy = |node: &usize| match request.state(*node) {
            State::Holder => false,
            // The node has another holder, so an earlier copy is queued there until it expires. That's fine for an
            // ordinary hold, whose next renewal sends a new copy. A lease may never be renewed again, so the first
            // attempt sends a new copy now to extend its time in the queue.
            State::Waiter => request.is_lease && attempt == CopyAttempt::First,
            State::Absent | State::Asked | State::Unknown => true,
        };
        let nodes: Vec<usize> = hold.nodes.iter().copied().filter(needs_copy).collect();
        if nodes.is_empty() { None } else { Some(Missing { nodes, is_lease: request.is_lease }) }
    }

    async fn send_copies(self: &Arc<Self>, hold: &Hold, nodes: Vec<usize>, ttl: Duration) {
        let ops = match self.requests.lock().get(hold.id) {
            Some(request) if hold.is_current(request) => request.begin_copies_at(nodes, ttl),
            _ => return,
        };
        self.send(&hold.key, ops).all_answers().await;
    }
}
