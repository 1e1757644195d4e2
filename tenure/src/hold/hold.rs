//! One hold: until when it is certain, and how it ends.
//!
//! ```text
//!             a renewal failed                no renewal succeeded in time, or the store no longer has the hold
//!   ┌──────┐ ────────────────▶ ┌─────────┐ ────────────────▶ ┌──────┐
//!   │ held │                   │ suspect │                   │ lost │
//!   └──────┘ ◀──────────────── └─────────┘                   └──────┘
//!             the next one succeeded
//! ```
//!
//! A hold is *certain* until its deadline, which is a little earlier than its expiry in the store. A hold that is not
//! certain is lost.
//!
//! Three more words describe what happens to the hold of a mutex when its task has finished:
//!
//! * It is *passed on* if the next task of this process gets it without the store. Its fence rises, and each [`Hold`]
//!   with an earlier fence is over.
//! * It is *kept* if no task waits, and the option `keep_for` lets the process have it ready for a later task.
//! * It is *wanted* once another process has asked for the lock. A wanted hold is neither passed on nor kept, but
//!   released.

use std::sync::{Arc, PoisonError};
use std::time::Duration;

use tenure_fence::Fence;
use tracing::Span;

use crate::base::backoff::Backoff;
use crate::base::env::Moment;
use crate::base::health::Estimate;
use crate::base::key::Key;
use crate::base::loss::Loss;
use crate::base::sync::{Mutex, MutexGuard, Notify};
use crate::record::{Micros, Permits, Reply, RequestId};
use crate::telemetry::span::{self, HoldSpan};

/// The state of a hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum HoldState {
    /// It is certain.
    Held,
    /// A renewal failed. The hold is certain for [`Guard::remaining`](crate::Guard::remaining).
    Suspect,
    /// It is over.
    Lost,
}

/// What is held of one lock, for how long, and how it is renewed.
#[derive(Clone, Debug)]
pub(crate) struct Terms {
    pub(crate) key: Key,
    pub(crate) permits: Permits,
    pub(crate) ttl: Duration,
    pub(crate) max_hold: Option<Duration>,
    pub(crate) renewal: Renewal,
    pub(crate) op_timeout: Duration,
    /// How long the process keeps the lock after its release, unless somebody else wants it.
    pub(crate) keep_for: Duration,
}

/// When holds are renewed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Renewal {
    Off,
    /// In time for three attempts, as measured on the store.
    Adaptive,
    /// So long after the last renewal was sent.
    Every(Duration),
}

/// One task's hold on a lock. Clones are the same hold.
#[derive(Clone, Debug)]
pub(crate) struct Hold {
    pub(crate) shared: Arc<SharedHold>,
    pub(crate) fence: Fence,
    pub(crate) since: Moment,
}

/// What the guard, the futures that wait for its loss and the renewal task share about a hold.
#[derive(Debug)]
pub(crate) struct SharedHold {
    pub(crate) terms: Arc<Terms>,
    pub(crate) id: RequestId,
    /// The fence that the store gave it. Those after it are from this process.
    pub(crate) granted: Fence,
    /// A request for it may still reach the store. So its release has to leave a *tombstone*: the store refuses its id
    /// for a while.
    pub(crate) ambiguous: bool,
    /// Its number in the schedule; zero for a guard without a lock, which is not in the schedule.
    pub(crate) serial: u64,
    /// Until when it may be passed on within this process.
    pass_until: Moment,
    state: Mutex<State>,
    /// Notifies those who wait for its loss when it ends or is passed on.
    pub(crate) changed: Notify,
}

#[derive(Debug)]
pub(crate) struct State {
    pub(crate) fence: Fence,
    pub(crate) since: Moment,
    pub(crate) deadline: Moment,
    pub(crate) end: Option<End>,
    /// When it is renewed next: [`NEVER`] if no renewal is planned, and while one is under way.
    pub(crate) renew_at: Moment,
    /// How many renewals may still reach the store.
    pub(crate) renewals: u32,
    pub(crate) user: User,
    /// When the schedule has the renewal task look at it.
    pub(crate) look_at: Moment,
    /// Counts the renewals that failed in a row.
    pub(crate) backoff: Backoff,
    /// How many commits under it may still reach the store.
    pub(crate) commits: u32,
    pub(crate) store_clock: Option<ClockReading>,
    /// Somebody outside of this process asks for the lock.
    pub(crate) is_wanted: bool,
    /// Who broke the lock.
    pub(crate) broken_by: Option<Box<str>>,
    span: Option<Box<HoldSpan>>,
}

/// Who has a hold. Only a hold that a task has is renewed. Otherwise it is released, unless a task accepts it in time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum User {
    Task,
    /// It was passed on to a task that has not accepted it yet.
    Offered {
        until: Moment,
    },
    /// The process keeps it for its next task.
    Kept {
        until: Moment,
    },
}

impl User {
    pub(crate) fn accept_by(self) -> Option<Moment> {
        match self {
            Self::Task => None,
            Self::Offered { until } | Self::Kept { until } => Some(until),
        }
    }

    pub(crate) fn is_kept(self) -> bool {
        matches!(self, Self::Kept { .. })
    }

    /// No task may accept the hold from now on.
    pub(crate) fn withdraw(&mut self, now: Moment) {
        if let Self::Offered { until } | Self::Kept { until } = self {
            *until = now;
        }
    }
}

/// How a hold ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum End {
    /// Its user released it, or passed it on.
    Released,
    Lost(Loss),
}

/// A reading of the store's clock, from its latest reply.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClockReading {
    pub(crate) now: Micros,
    /// When the reply arrived.
    pub(crate) at: Moment,
}

/// A grant from the store, with which a hold begins.
pub(crate) struct Granted {
    pub(crate) id: RequestId,
    pub(crate) fence: Fence,
    pub(crate) now: Moment,
    pub(crate) deadline: Moment,
    pub(crate) ambiguous: bool,
    /// `None` if the reply did not have the store's time.
    pub(crate) store_clock: Option<ClockReading>,
    /// Others are queued in the store.
    pub(crate) is_wanted: bool,
}

pub(crate) const NEVER: Moment = Moment(u64::MAX);
/// The shortest and the longest ttl.
pub(crate) const TTL: (Duration, Duration) = (Duration::from_millis(10), Duration::from_secs(7 * 24 * 3600));

/// How long the tasks of a process may pass a lock on, if the store notifies the holder that others want it. Programs
/// without tenure take the same locks by polling, and nobody notifies of them.
pub(crate) const LONGEST_PASSING: Duration = Duration::from_secs(5);
/// The same if the store has no such notifications.
pub(crate) const LONGEST_UNNOTIFIED_PASSING: Duration = Duration::from_millis(100);

/// How far the fence may be ahead of the store's clock when a hold is passed on, in microseconds: the next task waits
/// until the clock has passed it. It is further ahead if that clock was set back.
const EARLY: Micros = 3_000;

impl Hold {
    /// `serial` is its number in the schedule. Tasks of this process may pass it on for as long as `passing`.
    pub(crate) fn new(terms: Arc<Terms>, granted: Granted, estimate: Estimate, serial: u64, passing: Duration) -> Self {
        let Granted { id, fence, now, deadline, ambiguous, store_clock, is_wanted } = granted;
        let mut state = State {
            fence,
            since: now,
            deadline: deadline.min(terms.end(now)),
            end: None,
            renew_at: NEVER,
            renewals: 0,
            user: User::Task,
            look_at: NEVER,
            backoff: Backoff::default(),
            commits: 0,
            store_clock,
            is_wanted,
            broken_by: None,
            span: None,
        };
        state.plan_renewal(&terms, now, estimate);
        if state.renew_at < NEVER {
            // A hold that was a lease lasts only for the rest of its term.
            state.renew_at = state.renew_at.min(now + (state.deadline - now) / 3);
        }
        let (state, changed) = (Mutex::new(state), Notify::new());
        let shared =
            SharedHold { terms, id, granted: fence, ambiguous, serial, pass_until: now + passing, state, changed };
        Self { shared: shared.into(), fence, since: now }
    }

    pub(crate) fn key(&self) -> &Key {
        &self.shared.terms.key
    }

    /// Its fence if the store may not know it.
    pub(crate) fn local_fence(&self) -> Fence {
        if self.fence == self.shared.granted { Fence::NONE } else { self.fence }
    }

    pub(crate) fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.shared, &other.shared)
    }

    /// For how long it is certain; zero when it is over.
    pub(crate) fn remaining(&self, now: Moment) -> Duration {
        let state = self.shared.lock_state();
        if self.end_in(&state).is_none() { state.deadline - now } else { Duration::ZERO }
    }

    pub(crate) fn is_held(&self, now: Moment) -> bool {
        !self.remaining(now).is_zero()
    }

    /// Whether it is held and no renewal has failed since the last one that succeeded.
    pub(crate) fn state(&self, now: Moment) -> HoldState {
        match self.remaining(now) {
            Duration::ZERO => HoldState::Lost,
            _ if self.shared.lock_state().backoff.failures > 0 => HoldState::Suspect,
            _ => HoldState::Held,
        }
    }

    pub(crate) fn end(&self) -> Option<End> {
        self.end_in(&self.shared.lock_state())
    }

    fn end_in(&self, state: &State) -> Option<End> {
        if state.fence == self.fence { state.end } else { Some(End::Released) }
    }

    /// Why a hold is over that its user did not end, also before its loss was reported.
    pub(crate) fn loss(&self) -> Loss {
        let state = self.shared.lock_state();
        match state.end {
            Some(End::Lost(loss)) => loss,
            _ => state.loss_by_time(&self.shared.terms),
        }
    }

    /// Call it before a commit under the hold is sent: the hold is not passed on before
    /// [`end_commit`](Self::end_commit). False if the hold is over.
    pub(crate) fn begin_commit(&self) -> bool {
        let mut state = self.shared.lock_state();
        let is_held = self.end_in(&state).is_none();
        state.commits += u32::from(is_held);
        is_held
    }

    /// The commit was answered, and cannot reach the store any more.
    pub(crate) fn end_commit(&self) {
        self.shared.lock_state().commits -= 1;
    }
}

impl SharedHold {
    pub(crate) fn lock_state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether this process has had the lock for so long that others should have a chance.
    pub(crate) fn has_been_passed_on_for_long(&self, now: Moment) -> bool {
        now >= self.pass_until
    }

    /// The hold as the task has it that holds it now.
    pub(crate) fn current(self: &Arc<Self>) -> Hold {
        let (fence, since) = {
            let state = self.lock_state();
            (state.fence, state.since)
        };
        Hold { shared: self.clone(), fence, since }
    }

    /// Begins its span, unless it has one: several guards of one owner share it.
    pub(crate) fn begin_span(&self, begin: impl FnOnce() -> Option<Box<HoldSpan>>) {
        if span::is_on()
            && self.lock_state().span.is_none()
            && let Some(span) = begin()
        {
            self.lock_state().span.get_or_insert(span);
        }
    }

    /// Its span; none once it has ended, and while no subscriber is interested.
    pub(crate) fn span(&self) -> Span {
        self.read_span(|span| span.span.clone())
    }

    /// The span in which work under it runs.
    pub(crate) fn span_for_work(&self) -> Span {
        self.read_span(HoldSpan::for_work)
    }

    fn read_span(&self, read: impl FnOnce(&HoldSpan) -> Span) -> Span {
        if span::is_on() { self.lock_state().span.as_deref().map_or(Span::none(), read) } else { Span::none() }
    }
}

impl State {
    /// Ends the hold's span as soon as the returned one is dropped.
    pub(crate) fn end_span(&mut self) -> Span {
        self.span.take().map_or(Span::none(), |span| span.span)
    }

    /// When the renewal task has to look at the hold.
    pub(crate) fn next_look(&self) -> Option<Moment> {
        self.end.is_none().then(|| self.user.accept_by().unwrap_or(self.renew_at).min(self.deadline))
    }

    /// Plans the renewal that follows one that was sent then.
    pub(crate) fn plan_renewal(&mut self, terms: &Terms, sent: Moment, estimate: Estimate) {
        let ttl = terms.ttl_after(sent - self.since);
        let interval = match terms.renewal {
            _ if self.ends_by_max_hold(terms) => None,
            Renewal::Off => None,
            Renewal::Every(interval) if ttl == terms.ttl => Some(interval),
            _ => Some(estimate.interval(ttl, terms.op_timeout)),
        };
        // An earlier task's `max_hold` may have shortened the last renewal. Then the next one has to come sooner.
        let is_early = |interval: &Duration| sent + *interval < self.deadline;
        let interval = interval.map(|interval| Some(interval).filter(is_early).unwrap_or((self.deadline - sent) / 3));
        self.renew_at = interval.map_or(NEVER, |interval| sent + interval);
    }

    /// Extends the hold. False if that comes too late: a hold that is over never becomes valid again.
    pub(crate) fn extend(&mut self, deadline: Moment, terms: &Terms, now: Moment) -> bool {
        if self.end.is_some() || now >= self.deadline {
            return false;
        }
        self.deadline = self.deadline.max(deadline.min(terms.end(self.since)));
        self.backoff = Backoff::default();
        true
    }

    /// Passes the hold on to another task, under the next fence. False if the store has to decide who is next:
    ///
    /// * the hold is suspect or over, nobody renews it, or a commit under it may still reach the store;
    /// * others want the lock;
    /// * it ends by `max_hold`, and less than half of its time is left to renew it for the next task;
    /// * the next fence would be far ahead of the store's clock. The store's later grants must have later fences, so
    ///   the next task gets the hold at [`fence_is_passed_at`](Self::fence_is_passed_at).
    ///
    /// It is not kept while a renewal is under way: the store would have it for a whole ttl if the process died.
    pub(crate) fn pass_on(&mut self, terms: &Terms, now: Moment, next: User) -> bool {
        let is_held = self.end.is_none() && self.backoff.failures == 0 && now < self.deadline;
        let is_free = terms.renewal != Renewal::Off && self.commits == 0 && !self.is_wanted;
        let ends_by_max_hold = self.ends_by_max_hold(terms);
        let is_short = ends_by_max_hold && self.deadline - now < now - self.since;
        let fence = Fence::new(self.fence.get() + 1);
        let is_passed = |clock: ClockReading| fence.get() < clock.earliest_at(now) + EARLY;
        let may_be_renewed = next.is_kept() && self.renewals > 0;
        if !(is_held && is_free && self.store_clock.is_some_and(is_passed)) || is_short || may_be_renewed {
            return false;
        }
        if ends_by_max_hold {
            // No renewal was planned, because the hold would have ended by `max_hold`. The next task has its own.
            self.renew_at = now + (self.deadline - now) / 3;
        }
        (self.fence, self.since, self.user) = (fence, now, next);
        true
    }

    /// From now on the store decides who is next. If the process only keeps the hold, its release is due.
    pub(crate) fn mark_wanted(&mut self, now: Moment) {
        self.is_wanted = true;
        if self.user.is_kept() {
            self.user.withdraw(now);
        }
    }

    /// When the store's clock is certainly later than the fence.
    pub(crate) fn fence_is_passed_at(&self) -> Moment {
        let ahead = |clock: ClockReading| Duration::from_micros((self.fence.get() + 1_000).saturating_sub(clock.now));
        self.store_clock.map_or(NEVER, |clock| clock.at + ahead(clock).mul_f64(1.02))
    }

    /// Whether it ends by `max_hold`, so that no renewal can extend it.
    fn ends_by_max_hold(&self, terms: &Terms) -> bool {
        self.deadline == terms.end(self.since)
    }

    /// How the hold ends if its time passes.
    pub(crate) fn loss_by_time(&self, terms: &Terms) -> Loss {
        if self.ends_by_max_hold(terms) { Loss::MaxHold } else { Loss::Expired }
    }
}

impl Terms {
    /// The ttl that the store is asked for when the lock has been held for so long.
    ///
    /// A process that only keeps the lock may die. Then others must not wait for longer than `keep_for`. So a hold gets
    /// its whole ttl when it is renewed for the first time.
    pub(crate) fn ttl_after(&self, held: Duration) -> Duration {
        if held < self.keep_for / 4 { self.keep_for } else { self.ttl }
    }

    /// When a hold that began at `since` is over, however often it is renewed.
    pub(crate) fn end(&self, since: Moment) -> Moment {
        self.max_hold.map_or(NEVER, |longest| since + longest)
    }

    /// How much sooner than planned a hold may be renewed, so that it goes together with others.
    pub(crate) fn renewed_early(&self) -> Duration {
        match self.renewal {
            Renewal::Off => Duration::ZERO,
            Renewal::Every(interval) => interval / 4,
            Renewal::Adaptive => self.ttl / 40,
        }
    }
}

impl ClockReading {
    /// From a reply that arrived at `at`. `None` if the store did not tell its time.
    pub(crate) fn of(reply: &Reply, at: Moment) -> Option<Self> {
        (reply.now > 0).then_some(Self { now: reply.now, at })
    }

    /// The earliest time that the store's clock can show at `now`.
    pub(crate) fn earliest_at(&self, now: Moment) -> Micros {
        // Two clocks may drift apart by a hundredth. A store may count in milliseconds.
        let since = now - self.at;
        let clock = self.now + (since - since / 100).as_micros() as Micros;
        clock - clock % 1_000
    }
}
