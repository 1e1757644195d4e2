//! A request as the store knows it: one id, from the first operation to the grant.
//!
//! ```text
//!   ┌─────┐  ask   ┌──────┐  busy, or failed  ┌─────────┐
//!   │ due │ ─────▶ │ sent │ ────────────────▶ │ resting │
//!   └─────┘        └──────┘                   └─────────┘
//!      ▲               └── granted, or refused ──▶ over │
//!      └─────────── a notification, or its time ────────┘
//! ```
//!
//! Only a reply of the store makes a hold. A notification may be late or false, so it only ends the rest.
//!
//! All operations have the same id. So when a reply is lost, the next one finds out what happened. If a task gives up,
//! the next one of its process inherits the request, in any state. A request that is dropped is released in the
//! background.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tenure_fence::Fence;
use tokio::runtime;

use crate::acquire::own_releases::apply_behind;
use crate::acquire::request::Request;
use crate::base::backoff::Backoff;
use crate::base::env::{self, Moment, NEVER, Trace};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::margin::certain_until;
use crate::hold::holds::Holds;
use crate::hold::holds::releasing::{self, PendingRelease};
use crate::hold::state::{ClockReading, Granted};
use crate::record::{Outcome, Release, Reply, RequestId};
use crate::store::{Lane, Watch};

/// A waiter with so many ahead of it asks rarely.
const FAR_BACK: u32 = 16;

pub(crate) struct StoreRequest {
    holds: Arc<Holds>,
    pub(crate) request: Arc<Request>,
    id: RequestId,
    state: State,
    begun: Moment,
    /// When the last operation was sent.
    pub(crate) sent: Moment,
    /// How many waiters are ahead of it, if it is in the store's queue.
    ahead: Option<u32>,
    /// An operation got no reply, so the store may have carried it out, or may still do so.
    is_ambiguous: bool,
    /// A notification ended its last rest.
    pub(crate) was_notified: bool,
    backoff: Backoff,
    notifications: Option<Watch>,
    /// The span that its release follows from.
    span: Trace,
}

enum State {
    Due,
    Sent {
        reply: BoxFuture<'static, (Moment, Result<Reply>)>,
        queue_ttl: Duration,
        /// The timers in `reply` work only while this runtime does.
        runtime: Option<runtime::Id>,
    },
    Resting {
        until: Moment,
    },
    Over,
}

/// What the store does with a request if the lock is busy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IfBusy {
    Queue,
    Leave,
}

/// What the store answered.
pub(crate) enum Answer {
    Granted(Granted),
    Busy {
        ahead: u32,
    },
    /// The store failed. Asking again may help.
    Failed(Error),
    /// The task's own timeout came first, and the store is not to blame.
    TimedOut,
}

impl StoreRequest {
    pub(crate) fn new(holds: Arc<Holds>, request: Arc<Request>, now: Moment, span: Trace) -> Self {
        Self {
            id: RequestId::new(holds.store.env.bits()),
            holds,
            request,
            state: State::Due,
            begun: now,
            sent: now,
            ahead: None,
            is_ambiguous: false,
            was_notified: false,
            backoff: Backoff::default(),
            notifications: None,
            span,
        }
    }

    /// Asks the store, unless an operation is under way already, and waits for the answer until `give_up_at`.
    ///
    /// # Errors
    ///
    /// Those after which asking again cannot help.
    ///
    /// # Cancel safety
    ///
    /// An operation that was sent stays under way.
    pub(crate) async fn ask(&mut self, if_busy: IfBusy, give_up_at: Moment) -> Result<Answer> {
        let env = self.holds.store.env.clone();
        tokio::select! {
            biased;
            answer = self.send_and_receive(if_busy) => return answer,
            () = env.sleep_until(give_up_at), if give_up_at < NEVER => {}
        }
        let overdue = self.is_sent().then(|| self.holds.store.overdue(self.sent));
        Ok(overdue.flatten().map_or(Answer::TimedOut, Answer::Failed))
    }

    async fn send_and_receive(&mut self, if_busy: IfBusy) -> Result<Answer> {
        loop {
            if let State::Sent { reply, queue_ttl, .. } = &mut self.state {
                let (queue_ttl, (sent, reply)) = (*queue_ttl, reply.await);
                self.sent = sent;
                return self.answer(queue_ttl, reply);
            }
            let (store, request) = (self.holds.store.clone(), self.request.clone());
            let lane = if self.is_queued() { Lane::Waiters } else { Lane::Requests };
            let admitted = store.admit(lane, request.key(), 1, request.terms.op_timeout).await;
            self.sent = admitted.at;
            let mut queue_ttl = Duration::ZERO;
            if if_busy == IfBusy::Queue {
                // It listens before it asks, because a grant may be notified before the reply arrives.
                self.notifications.get_or_insert_with(|| store.inner.watch(request.key(), self.id));
                queue_ttl = self.queue_ttl();
            }
            let op = request.op(self.id, queue_ttl);
            // A new request must not overtake this client's releases of the lock. A queued one has its position
            // already.
            let releases = if self.is_queued() { None } else { self.holds.first_attempts.answered(request.key()) };
            let reply: BoxFuture<'_, _> = match releases {
                None => Box::pin(async move {
                    let reply = store.apply(request.key(), &op, request.terms.op_timeout).await;
                    (admitted.at, store.end(admitted, reply))
                }),
                Some(releases) => Box::pin(async move {
                    let (mut sent, waits) = (admitted.at, if_busy == IfBusy::Queue);
                    let reply = apply_behind(releases, &store, &request, &op, waits, &mut sent).await;
                    (sent, store.end(admitted, reply))
                }),
            };
            self.state = State::Sent { reply, queue_ttl, runtime: env::runtime_id() };
        }
    }

    /// Waits until it is time to ask again, at the latest until `latest`.
    ///
    /// # Cancel safety
    ///
    /// No notification is lost.
    pub(crate) async fn rest(&mut self, latest: Moment) {
        if let (State::Resting { until }, Some(notifications)) = (&self.state, &mut self.notifications) {
            self.was_notified = tokio::select! {
                biased;
                _ = notifications.next() => true,
                () = self.holds.store.env.sleep_until(latest.min(*until)) => false,
            };
        }
        if self.rests_until().is_some() {
            self.state = State::Due;
        }
    }

    pub(crate) fn rests_until(&self) -> Option<Moment> {
        if let State::Resting { until } = self.state { Some(until) } else { None }
    }

    fn is_sent(&self) -> bool {
        matches!(self.state, State::Sent { .. })
    }

    /// Whether the store has put it into the queue.
    pub(crate) fn is_queued(&self) -> bool {
        self.ahead.is_some()
    }

    /// Whether the store may have an entry for it, so that another task can inherit it.
    pub(crate) fn is_open(&self) -> bool {
        !matches!(self.state, State::Over) && (self.ahead.is_some() || self.may_reach_store())
    }

    /// Another task inherits it.
    pub(crate) fn adopt(&mut self, request: Arc<Request>, span: Trace) {
        (self.request, self.span) = (request, span);
        if matches!(self.state, State::Sent { runtime, .. } if runtime != env::runtime_id()) {
            (self.state, self.is_ambiguous) = (State::Due, true);
        }
    }

    fn answer(&mut self, queue_ttl: Duration, reply: Result<Reply>) -> Result<Answer> {
        let (now, key) = (self.holds.store.env.now(), self.request.key());
        self.state = State::Over;
        let reply = match reply {
            Err(error) if error.is_transient() => return Ok(self.failed(error, now)),
            reply => reply?,
        };
        match reply.outcome {
            Outcome::Held { fence, waiting, .. } => {
                // The time counts from when the request was sent: the store cannot have granted it earlier.
                let deadline = certain_until(self.sent, self.request.terms.ttl_after(Duration::ZERO));
                if deadline <= now {
                    // As if there had been no reply: what the store may still have is released.
                    let message = format!("the store took longer than the ttl to grant the lock {key:?}");
                    return Ok(self.failed(Error::new(ErrorKind::NoReply, message), now));
                }
                // From here on the hold has to release it.
                self.ahead = None;
                let (id, ambiguous) = (self.id, std::mem::take(&mut self.is_ambiguous));
                let (fence, store_clock, is_wanted) = (Fence::new(fence), ClockReading::of(&reply, now), waiting > 0);
                Ok(Answer::Granted(Granted { id, fence, now, deadline, ambiguous, store_clock, is_wanted }))
            }
            Outcome::Busy { ahead, retry_in } => {
                self.backoff = Backoff::default();
                (self.ahead, self.state) = match queue_ttl {
                    Duration::ZERO => (None, State::Due),
                    _ => (Some(ahead), State::Resting { until: now + self.pause(queue_ttl, ahead, retry_in) }),
                };
                Ok(Answer::Busy { ahead })
            }
            Outcome::Refused(refusal) => {
                self.ahead = None;
                Err(self.request.refused(refusal))
            }
            Outcome::NotHeld { .. } => {
                let message = format!("the store answered a request for the lock {key:?} as if it were a release");
                Err(Error::new(ErrorKind::Corrupt, message))
            }
        }
    }

    fn failed(&mut self, error: Error, now: Moment) -> Answer {
        self.is_ambiguous |= error.is_ambiguous();
        self.state = State::Resting { until: now + self.backoff.failed(&self.holds.store.env) };
        Answer::Failed(error)
    }

    /// How long its entry in the store's queue is to last. Far back in a slow queue it lasts longer, so that the waiter
    /// can ask rarely. But if the waiter dies, others may have to wait for that time.
    ///
    /// It never lasts longer than the ttl, because a grant lasts as long as the entry would have, and nothing shortens
    /// a hold.
    fn queue_ttl(&self) -> Duration {
        let Request { queue_ttl, terms, .. } = &*self.request;
        let wanted = match self.ahead {
            Some(FAR_BACK..) => (*queue_ttl + (self.sent - self.begun)).min(4 * *queue_ttl),
            _ => *queue_ttl,
        };
        wanted.min(terms.ttl)
    }

    /// The pause before a queued request is sent again. The first waiter also asks when the holder's ttl ends, because
    /// a holder that has died causes no notification.
    fn pause(&self, queue_ttl: Duration, ahead: u32, retry_in: Duration) -> Duration {
        let refresh = queue_ttl.min(self.request.queue_ttl) / 3;
        let (shortest, longest) = self.holds.store.properties.waiting.poll;
        let poll = ((self.sent - self.begun) / 8).clamp(shortest, longest);
        match (self.holds.store.inner.capabilities().notifications, ahead) {
            (false, _) => refresh.min(poll * (1 + ahead / FAR_BACK)),
            (true, 0) => refresh.min(retry_in + Duration::from_millis(1)),
            (true, ..FAR_BACK) => refresh,
            (true, _) => queue_ttl - 2 * refresh,
        }
    }

    /// Whether an operation is under way, or got no reply.
    fn may_reach_store(&self) -> bool {
        self.is_ambiguous || self.is_sent()
    }
}

impl Drop for StoreRequest {
    fn drop(&mut self) {
        let may_reach_store = self.may_reach_store();
        if self.ahead.is_none() && !may_reach_store {
            return;
        }
        // Drop the pending operation before the release is sent, so that the store sees them in that order.
        self.state = State::Over;
        self.notifications = None;
        let Request { terms, queue_ttl, .. } = &*self.request;
        let (now, longest) = (self.holds.store.env.now(), terms.ttl.max(*queue_ttl));
        let tombstone = if may_reach_store { longest } else { Duration::ZERO };
        releasing::release(
            &self.holds,
            PendingRelease {
                terms: terms.clone(),
                op: Release { id: self.id, tombstone, fence: 0 },
                expires: now + if may_reach_store { longest } else { self.queue_ttl() },
                retry_until: now + longest + terms.op_timeout,
                held: None,
                after: self.span.clone(),
                backoff: Backoff::default(),
                first_attempt: None,
            },
        );
    }
}

impl fmt::Debug for StoreRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoreRequest").field("ahead", &self.ahead).finish_non_exhaustive()
    }
}
