//! A hold as its task sees it. The task only reads it: all changes go through [`Holds`](super::holds::Holds).

use std::sync::Arc;
use std::sync::atomic::AtomicU8;
use std::time::Duration;

use tenure_fence::Fence;

use crate::base::env::{Env, ExitLimit, Moment, Trace};
use crate::base::health::Estimate;
use crate::base::key::Key;
use crate::base::loss::Loss;
use crate::base::sync::modelled::{Mutex, MutexGuard, Notify};
use crate::hold::state::{ClockReading, End, Granted, State};
use crate::hold::terms::Terms;
use crate::record::{Release, RequestId};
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

/// One task's hold on a lock. Clones are the same hold. It is over for this task when it is passed on.
#[derive(Clone, Debug)]
pub(crate) struct Hold {
    pub(crate) shared: Arc<SharedHold>,
    pub(crate) fence: Fence,
    pub(crate) since: Moment,
}

/// One grant of the store, for all tasks that have it one after the other.
#[derive(Debug)]
pub(crate) struct SharedHold {
    pub(crate) terms: Arc<Terms>,
    pub(crate) id: RequestId,
    /// The fence that the store gave it. Those after it are from this process.
    granted: Fence,
    /// A request for it may still reach the store. So its release has to leave a *tombstone*: the store refuses its id
    /// for a while.
    pub(crate) ambiguous: bool,
    /// Its number in the schedule; zero for a guard without a lock, which is not in the schedule.
    pub(crate) serial: u64,
    /// Until when it may be passed on within this process.
    pub(super) pass_until: Moment,
    /// How many of its renewals are overdue, and still awaited.
    pub(super) late_attempts: AtomicU8,
    /// Only the mutex of `exit_limit` is locked while this one is.
    locked: Mutex<Locked>,
    /// Notifies the tasks that wait for its loss when it ends or is passed on.
    pub(super) changed: Notify,
    /// It moves with the deadline, and stays until the store has answered the release.
    pub(crate) exit_limit: ExitLimit,
}

#[derive(Debug)]
struct Locked {
    state: State,
    span: HoldSpan,
}

impl Hold {
    /// `serial` is its number in the schedule. Tasks of this process may pass it on for as long as `passing`.
    pub(crate) fn new(
        env: &Env,
        terms: Arc<Terms>,
        granted: Granted,
        estimate: Estimate,
        serial: u64,
        passing: Duration,
    ) -> Self {
        let state = State::new(&granted, &terms, estimate);
        let exit_limit = ExitLimit::new(env, state.deadline());
        let locked = Mutex::new(Locked { state, span: HoldSpan::default() });
        let (Granted { id, fence, now, ambiguous, .. }, changed) = (granted, Notify::new());
        let shared = SharedHold {
            terms,
            id,
            granted: fence,
            ambiguous,
            serial,
            pass_until: now + passing,
            late_attempts: 0.into(),
            locked,
            changed,
            exit_limit,
        };
        Self { shared: shared.into(), fence, since: now }
    }

    pub(crate) fn key(&self) -> &Key {
        &self.shared.terms.key
    }

    /// How often the hold was passed on before this task got it.
    pub(crate) fn passes(&self) -> u64 {
        self.fence.get() - self.shared.granted.get()
    }

    /// The operation that releases the hold. If the hold was passed on, this process has raised its fence. Then the
    /// release tells the store that fence, so that the next grant gets a higher one.
    pub(crate) fn release_op(&self) -> Release {
        let tombstone = if self.shared.ambiguous { self.shared.terms.ttl } else { Duration::ZERO };
        Release { id: self.shared.id, tombstone, fence: if self.passes() > 0 { self.fence.get() } else { 0 } }
    }

    pub(crate) fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.shared, &other.shared)
    }

    /// For how long it is certain; zero when it is over.
    pub(crate) fn remaining(&self, now: Moment) -> Duration {
        self.shared.read(|state| state.end_for(self.fence).map_or(state.deadline() - now, |_| Duration::ZERO))
    }

    pub(crate) fn is_held(&self, now: Moment) -> bool {
        !self.remaining(now).is_zero()
    }

    /// Whether it is held and no renewal has failed since the last one that succeeded.
    pub(crate) fn state(&self, now: Moment) -> HoldState {
        match self.remaining(now) {
            Duration::ZERO => HoldState::Lost,
            _ if self.shared.read(State::failures) > 0 => HoldState::Suspect,
            _ => HoldState::Held,
        }
    }

    pub(crate) fn end(&self) -> Option<End> {
        self.shared.read(|state| state.end_for(self.fence))
    }

    /// Why a hold is over that its task did not end, also before its loss was reported.
    pub(crate) fn loss(&self) -> Loss {
        self.shared.read(|state| state.loss(&self.shared.terms))
    }
}

impl SharedHold {
    /// The hold as the task has it that holds it now.
    pub(crate) fn current(self: &Arc<Self>) -> Hold {
        let (fence, since) = self.read(State::user);
        Hold { shared: self.clone(), fence, since }
    }

    pub(crate) fn deadline(&self) -> Moment {
        self.read(State::deadline)
    }

    /// Whether another process has asked for the lock.
    pub(crate) fn is_wanted(&self) -> bool {
        self.read(State::is_wanted)
    }

    pub(crate) fn store_clock(&self) -> Option<ClockReading> {
        self.read(State::store_clock)
    }

    pub(crate) fn broken_by(&self) -> Option<String> {
        self.read(|state| state.broken_by().map(str::to_owned))
    }

    /// When the store's clock is certainly later than the fence.
    pub(crate) fn fence_usable_at(&self) -> Moment {
        self.read(State::fence_usable_at)
    }

    pub(super) fn read<T>(&self, read: impl FnOnce(&State) -> T) -> T {
        read(&self.lock().state)
    }

    /// Only the schedule may call this, because it sorts the holds by their state.
    pub(super) fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let state = &mut self.lock().state;
        let result = change(state);
        match state.end() {
            None => self.exit_limit.move_to(state.deadline()),
            Some(End::Released) => {}
            Some(End::Lost(_)) => self.exit_limit.note_loss(),
        }
        result
    }

    /// Begins its span, unless it has one: several guards of one owner share it.
    pub(crate) fn begin_span(&self, begin: impl FnOnce() -> HoldSpan) {
        if span::is_on() && self.span().is_empty() {
            // The subscriber is not called under the mutex.
            let mut span = begin();
            std::mem::swap(&mut self.lock().span, &mut span);
        }
    }

    /// Ends its span as soon as the returned one is dropped.
    pub(super) fn end_span(&self) -> Trace {
        self.with_span(std::mem::take).span
    }

    /// Its span and its subscriber; empty once it has ended.
    pub(crate) fn span(&self) -> Trace {
        self.with_span(|span| span.clone()).span
    }

    /// The span in which work under it runs.
    pub(crate) fn span_for_work(&self) -> Trace {
        self.with_span(|span| span.clone()).for_work()
    }

    fn with_span(&self, get: impl FnOnce(&mut HoldSpan) -> HoldSpan) -> HoldSpan {
        if span::is_on() { get(&mut self.lock().span) } else { HoldSpan::default() }
    }

    fn lock(&self) -> MutexGuard<'_, Locked> {
        self.locked.lock()
    }
}
