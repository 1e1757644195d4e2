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
//!
//! An operation is repeated when it is overdue, because its connection may be dead. But the store may only be slow, so a
//! late reply counts too. If no reply comes at all, the operations may still arrive, and keep a lock that nobody uses. Then the
//! request is *withdrawn*: it sends only releases, and begins again with a new id when one of them is answered.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{MaybeDone, maybe_done};
use tenure_fence::Fence;

use crate::acquire::exchange::{Exchange, Progress, Replied};
use crate::acquire::request::Request;
use crate::base::backoff::Backoff;
use crate::base::env::{self, Moment, NEVER, Started, Trace};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::margin::certain_until;
use crate::hold::holds::Holds;
use crate::hold::holds::releasing::{self, PendingRelease};
use crate::hold::state::{ClockReading, Granted};
use crate::record::{Op, Outcome, Release, RequestId};
use crate::store::Watch;
use crate::store::attempt::{self, Purpose};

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
    /// When the first operation was sent that got no reply, unless a reply has come since.
    unanswered_since: Option<Moment>,
    is_withdrawn: bool,
    /// The oldest operation whose reply is overdue.
    late: MaybeDone<Started<attempt::Answer<Replied>>>,
    /// A notification ended its last rest.
    pub(crate) was_notified: bool,
    backoff: Backoff,
    notifications: Option<Watch>,
    /// The span that its release follows from.
    span: Trace,
}

enum State {
    Due,
    Sent(Exchange),
    Resting { until: Moment },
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
            unanswered_since: None,
            is_withdrawn: false,
            late: MaybeDone::Gone,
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
        let Some(sent) = self.under_way_since() else { return Ok(Answer::TimedOut) };
        self.sent = sent;
        Ok(attempt::cut_off(&self.holds.store, sent).map_or(Answer::TimedOut, Answer::Failed))
    }

    async fn send_and_receive(&mut self, if_busy: IfBusy) -> Result<Answer> {
        loop {
            let is_overdue = !matches!(self.late, MaybeDone::Gone);
            let result = match (Pin::new(&mut self.late).take_output(), &mut self.state) {
                // Its timeout has counted as the failure.
                (Some(Err(error)), _) if error.is_transient() => continue,
                (Some(late), _) => late,
                (None, State::Sent(exchange)) => {
                    let progress = tokio::select! {
                        biased;
                        () = &mut self.late, if is_overdue => continue,
                        progress = &mut exchange.progress => progress,
                    };
                    self.sent = exchange.sent().unwrap_or(self.sent);
                    self.state = State::Due;
                    match progress {
                        Ok(Progress::Replied(answer)) => Ok(answer),
                        Ok(Progress::Overdue { error, late }) => {
                            if !is_overdue {
                                self.late = maybe_done(late);
                            }
                            Err(error)
                        }
                        Err(error) => Err(error),
                    }
                }
                (None, _) => {
                    self.send(if_busy);
                    continue;
                }
            };
            if !(self.is_withdrawn && result.is_ok()) {
                return self.answer(result);
            }
            // The store has released it, so nothing is left for `drop`.
            self.stop(State::Over);
            (self.ahead, self.is_ambiguous) = (None, false);
            *self = Self::new(self.holds.clone(), self.request.clone(), self.begun, self.span.clone());
        }
    }

    fn send(&mut self, if_busy: IfBusy) {
        let (store, Request { terms, queue_ttl, .. }) = (&self.holds.store, &*self.request);
        self.sent = store.env.now();
        let withdraw_after = terms.latest_answer().max(*queue_ttl).max(2 * terms.op_timeout);
        if !self.is_withdrawn && self.unanswered_since.is_some_and(|since| self.sent - since > withdraw_after) {
            (self.is_withdrawn, self.late) = (true, MaybeDone::Gone);
        }
        if if_busy == IfBusy::Queue {
            // It listens before it asks, because a grant may be notified before the reply arrives.
            self.notifications.get_or_insert_with(|| store.inner.watch(&terms.key, self.id));
        }
        let op = match if_busy {
            _ if self.is_withdrawn => {
                Op::Release(Release { id: self.id, tombstone: terms.ttl.max(*queue_ttl), fence: 0 })
            }
            IfBusy::Leave => self.request.op(self.id, Duration::ZERO),
            IfBusy::Queue => self.request.op(self.id, self.queue_ttl()),
        };
        let purpose = if self.is_queued() { Purpose::QueuedRequest } else { Purpose::Request };
        self.state = State::Sent(Exchange::begin(&self.holds, &self.request, purpose, op));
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
                () = &mut self.late, if !matches!(self.late, MaybeDone::Gone) => false,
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

    fn under_way_since(&self) -> Option<Moment> {
        if let State::Sent(exchange) = &self.state { exchange.sent() } else { None }
    }

    /// Ends the operations that are under way.
    fn stop(&mut self, next: State) {
        self.late = MaybeDone::Gone;
        if let State::Sent(exchange) = std::mem::replace(&mut self.state, next) {
            self.is_ambiguous |= exchange.cancel();
        }
    }

    /// Whether the store has put it into the queue.
    pub(crate) fn is_queued(&self) -> bool {
        self.ahead.is_some()
    }

    /// Whether the store may have an entry for it, so that another task can inherit it.
    pub(crate) fn is_open(&self) -> bool {
        !matches!(self.state, State::Over)
            && (self.ahead.is_some() || self.is_ambiguous || self.under_way_since().is_some())
    }

    /// Another task inherits it.
    pub(crate) fn adopt(&mut self, request: Arc<Request>, span: Trace) {
        (self.request, self.span) = (request, span);
        if matches!(&self.state, State::Sent(exchange) if exchange.runtime != env::runtime_id()) {
            self.stop(State::Due);
        }
    }

    fn answer(&mut self, result: Result<attempt::Answer<Replied>>) -> Result<Answer> {
        let now = self.holds.store.env.now();
        match result {
            Err(error) if error.is_transient() => return Ok(self.failed(error, now)),
            _ => self.stop(State::Over),
        }
        let attempt::Answer { value: Replied { reply, sent, queue_ttl }, unanswered } = result?;
        let key = self.request.key();
        self.sent = sent;
        self.is_ambiguous |= unanswered.is_some();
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
                (self.backoff, self.unanswered_since) = (Backoff::default(), None);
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
        if error.is_ambiguous() {
            self.is_ambiguous = true;
            self.unanswered_since.get_or_insert(self.sent);
        }
        // On a store that is known to be slow, an early second operation would only get in the way of the first.
        let store = &self.holds.store;
        let is_awaited = !matches!(self.late, MaybeDone::Gone);
        let answered_by = if is_awaited { self.sent + store.health.limit(Duration::ZERO, now) } else { now };
        self.state = State::Resting { until: answered_by.max(now + self.backoff.failed(&store.env)) };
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
        // On a slow store, the entry must not expire between two operations. Otherwise each grant would come too late.
        let slowest = self.slowest();
        let for_slowness = if slowest > *queue_ttl / 3 { 3 * slowest } else { Duration::ZERO };
        (wanted + for_slowness).min(terms.ttl)
    }

    /// How long the store has lately taken for an answer at most.
    fn slowest(&self) -> Duration {
        self.holds.store.health.slowest(self.sent)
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
            (true, _) => queue_ttl.saturating_sub(2 * refresh + 3 * self.slowest()).max(refresh),
        }
    }
}

impl Drop for StoreRequest {
    fn drop(&mut self) {
        self.stop(State::Over);
        let may_reach_store = self.is_ambiguous;
        if self.ahead.is_none() && !may_reach_store {
            return;
        }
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
                held_for: None,
                span: self.span.clone(),
                backoff: Backoff::default(),
                under_way: None,
                hold: None,
            },
        );
    }
}

impl fmt::Debug for StoreRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoreRequest").field("ahead", &self.ahead).finish_non_exhaustive()
    }
}
