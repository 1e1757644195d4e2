//! The owner of a client's holds. Each change of a hold is an event that goes through [`Holds::handle`].
//!
//! ```text
//!   renewing ──┐                                           ┌─▶ the schedule, which wakes the renewal task
//!   passing ───┼─ event ─▶ Holds::handle ─▶ State::handle ─┼─▶ a report, and the tasks that wait for a loss
//!   a guard ───┘                               decision    └─▶ releasing
//! ```
//!
//! # The order of the mutexes
//!
//! First the local queue, then the schedule, and last one hold. A thread that has locked one of them only locks later
//! ones. The end of a hold calls [`OnEnd`], which locks the local queue. So a caller that has locked that queue may
//! only send the events that never end a hold: `Offered`, `Kept` and `Accepted`.

mod first_attempts;
pub(crate) mod passing;
pub(crate) mod releasing;
pub(crate) mod renewing;
mod schedule;
mod task;

use std::fmt::Debug;
use std::future::Future;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::runtime::Handle;

use self::first_attempts::FirstAttempts;
use self::passing::{LONGEST_PASSING, LONGEST_UNNOTIFIED_PASSING};
use self::schedule::{Running, Schedule};
use crate::base::env::{Executor, Moment, NEVER, Trace};
use crate::base::loss::Loss;
use crate::base::sync::modelled::{Mutex, MutexGuard, Notify};
use crate::hold::hold::{Hold, SharedHold};
use crate::hold::state::{Decision, End, Event, Granted};
use crate::hold::terms::Terms;
use crate::record::RequestId;
use crate::store::{ClientStore, HoldListener};
use crate::telemetry::event::EventKind;
use crate::telemetry::metrics::Gauge;

/// How many operations are sent together. Their replies come together, too, so that more would delay each other.
const BATCH: usize = 100;
/// The longest text that is kept about who broke a lock, in characters.
const BROKEN_BY_MAX: usize = 256;

#[derive(Debug)]
pub(crate) struct Holds {
    pub(crate) store: Arc<ClientStore>,
    schedule: Mutex<Schedule>,
    /// Wakes the renewal task before the time that it planned.
    wake: Notify,
    /// The store notifies holders that others want their lock.
    notifies_holders: AtomicBool,
    /// The client was closed: no hold is passed on.
    is_closed: AtomicBool,
    /// Notifies the tasks that wait until everything is released.
    all_released: Notify,
    pub(crate) first_attempts: Arc<FirstAttempts>,
    on_end: Arc<dyn OnEnd>,
}

/// Is called for each hold that ends before its guard is dropped.
pub(crate) trait OnEnd: Debug + Send + Sync {
    fn ended(&self, hold: &SharedHold, now: Moment);
}

impl Holds {
    pub(crate) fn new(store: Arc<ClientStore>, on_end: Arc<dyn OnEnd>) -> Arc<Self> {
        let holds = Arc::new(Self {
            store,
            schedule: Mutex::default(),
            wake: Notify::new(),
            notifies_holders: AtomicBool::new(false),
            is_closed: AtomicBool::new(false),
            all_released: Notify::new(),
            first_attempts: Arc::default(),
            on_end,
        });
        // The listener must exist before it listens, because a store forgets each one whose `Weak` cannot be upgraded.
        let listener: Weak<Self> = Arc::downgrade(&holds);
        holds.notifies_holders.store(holds.store.inner.listen(listener), Ordering::Relaxed);
        holds
    }

    /// Begins a hold, which is renewed from now on.
    pub(crate) fn begin(self: &Arc<Self>, terms: Arc<Terms>, granted: Granted) -> Hold {
        let estimate = self.store.health.estimate();
        let is_notified = self.notifies_holders.load(Ordering::Relaxed);
        let passing = if is_notified { LONGEST_PASSING } else { LONGEST_UNNOTIFIED_PASSING };
        let mut schedule = self.schedule();
        let is_wanted = schedule.wanted_early.take_if(|id| *id == granted.id).is_some() || granted.is_wanted;
        let granted = Granted { is_wanted, ..granted };
        let hold = Hold::new(&self.store.env, terms, granted, estimate, schedule.next_serial(), passing);
        let due = schedule.add(&hold.shared);
        self.wake_at(schedule, due);
        self.count(&hold.shared, 1);
        hold
    }

    /// Has a hold handle an event, and carries out what follows if the hold ends. The rest is left to the caller.
    pub(crate) fn handle(self: &Arc<Self>, hold: &Arc<SharedHold>, event: Event<'_>) -> Option<Decision> {
        if self.store.process.is_inherited() {
            return None;
        }
        let mut schedule = self.schedule();
        // This is checked under the mutex, so that `close` finds each hold that is kept.
        if matches!(event, Event::Offered { .. } | Event::Kept) && self.is_closed() {
            return None;
        }
        let now = self.store.env.now();
        let (decision, due) = schedule.handle(hold, event, now);
        let has_ended = matches!(decision, Some(Decision::Release | Decision::Unused | Decision::Lost(_)));
        if has_ended && hold.serial > 0 {
            self.count(hold, -1);
        }
        self.wake_at(schedule, due);
        if has_ended || matches!(decision, Some(Decision::PassedOn { .. })) {
            hold.changed.notify_waiters();
        }
        match decision? {
            Decision::Lost(loss) => self.report_loss(hold, loss, now),
            Decision::Unused => releasing::release_hold(self, &hold.current(), None, Trace::default()),
            _ => return decision,
        }
        self.on_end.ended(hold, now);
        decision
    }

    fn report_loss(self: &Arc<Self>, hold: &Arc<SharedHold>, loss: Loss, now: Moment) {
        let lost = hold.current();
        self.report(hold, &hold.end_span(), EventKind::Lost { fence: lost.fence, loss, held: now - lost.since });
        // A guard without a lock has nothing to release.
        if loss == Loss::MaxHold && hold.serial > 0 {
            releasing::release_hold(self, &lost, None, Trace::default());
        }
    }

    /// Ends a hold for its task, which has to release it in the store. Returns the hold's span, which is open for as
    /// long as that value lives.
    ///
    /// # Errors
    ///
    /// How the hold was lost, if it was lost before.
    pub(crate) fn finish(self: &Arc<Self>, hold: &Hold) -> Result<Trace, Loss> {
        match self.handle(&hold.shared, Event::Finished) {
            Some(Decision::Release) => Ok(hold.shared.end_span()),
            _ => Err(hold.loss()),
        }
    }

    /// Call it before a commit under the hold is sent: the hold is not passed on before [`Event::CommitAnswered`].
    /// False if the hold is over.
    pub(crate) fn begin_commit(self: &Arc<Self>, hold: &Hold) -> bool {
        if self.handle(&hold.shared, Event::CommitBegun).is_none() {
            return false;
        }
        // The hold may belong to the next task by now.
        let is_ours = hold.end().is_none();
        if !is_ours {
            self.handle(&hold.shared, Event::CommitAnswered);
        }
        is_ours
    }

    /// How a hold was lost, if it was.
    pub(crate) fn loss(self: &Arc<Self>, hold: &Hold) -> Option<Loss> {
        if !hold.is_held(self.store.env.now()) {
            self.handle(&hold.shared, Event::TimePassed);
        }
        match hold.end() {
            Some(End::Lost(loss)) => Some(loss),
            _ => None,
        }
    }

    /// Completes when the hold is lost, and never if it was released or passed on. It watches the time itself, because
    /// the renewal task may be in a runtime that has ended.
    pub(crate) fn lost(self: &Arc<Self>, hold: &Hold) -> impl Future<Output = Loss> + Send + use<> {
        let (holds, hold) = (self.clone(), hold.clone());
        async move {
            if holds.store.process.is_inherited() {
                return Loss::Gone;
            }
            loop {
                let changed = hold.shared.changed.notified();
                match hold.end() {
                    Some(End::Lost(loss)) => return loss,
                    Some(End::Released) => break,
                    None => {}
                }
                match hold.remaining(holds.store.env.now()) {
                    Duration::ZERO => _ = holds.handle(&hold.shared, Event::TimePassed),
                    left => _ = holds.store.env.timeout(left, changed).await,
                }
            }
            drop((holds, hold));
            std::future::pending().await
        }
    }

    /// How many holds there are, and the soonest of their deadlines.
    pub(crate) fn census(&self) -> (usize, Option<Moment>) {
        let schedule = self.schedule();
        (schedule.holds().len(), schedule.holds().map(|hold| hold.deadline()).min())
    }

    /// From now on no hold is passed on.
    pub(crate) fn close(&self) {
        self.is_closed.store(true, Ordering::Release);
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Acquire)
    }

    /// The client and all its guards are gone: the renewal task ends when everything is released.
    pub(crate) fn client_is_gone(&self) {
        self.schedule().client_is_gone = true;
        self.wake.notify_one();
    }

    pub(crate) fn report(&self, hold: &SharedHold, span: &Trace, event: EventKind) {
        self.store.telemetry.report(&hold.terms.key, hold.terms.permits, span, event);
    }

    fn count(&self, hold: &SharedHold, change: i64) {
        self.store.telemetry.add(&hold.terms.key, hold.terms.permits, Gauge::Held, change);
    }

    pub(crate) fn schedule(&self) -> MutexGuard<'_, Schedule> {
        self.schedule.lock()
    }

    /// Wakes the renewal task if it has planned to sleep beyond `due`.
    fn wake_at(self: &Arc<Self>, mut schedule: MutexGuard<'_, Schedule>, due: Moment) {
        if due < NEVER && self.ensure_running(&mut schedule) && due < schedule.wakes_at {
            schedule.wakes_at = due;
            self.wake.notify_one();
        }
    }

    /// Starts the renewal task if it does not run and there is a runtime. Returns whether it ran already.
    fn ensure_running(self: &Arc<Self>, schedule: &mut Schedule) -> bool {
        let running = schedule.task.as_ref().filter(|task| !task.handle.is_finished());
        if running.is_some_and(|task| task.executor == Executor::Thread || task.executor == self.store.executor()) {
            return true;
        }
        // Only a task in the caller's runtime has to be replaced: that runtime has ended, or a lazy store has opened.
        schedule.task.take().inspect(|task| task.handle.abort());
        schedule.resume(self.store.env.now());
        let executor = self.store.executor();
        // The task serves all callers, so it does not take over the subscriber of this one.
        let start = |runtime: Handle| Running { executor, handle: runtime.spawn(task::run(self.clone())), runtime };
        schedule.task = executor.runtime().map(start);
        false
    }

    /// Has the hold of a request handle a notification. False if this client has no such hold.
    fn notify(&self, schedule: &mut Schedule, id: RequestId, event: Event<'_>) -> bool {
        let (Some(hold), now) = (schedule.find(id), self.store.env.now()) else { return false };
        if schedule.handle(&hold, event, now).1 <= now {
            self.wake.notify_one();
        }
        true
    }
}

impl Drop for Holds {
    fn drop(&mut self) {
        // These expire: their runtime has ended, and nobody uses the client any more.
        self.schedule().holds().for_each(|hold| self.count(hold, -1));
    }
}

impl HoldListener for Holds {
    fn broken(&self, id: RequestId, by: &str) {
        let by: String = by.chars().take(BROKEN_BY_MAX).collect();
        self.notify(&mut self.schedule(), id, Event::Broken { by: &by });
    }

    fn wanted(&self, id: RequestId) {
        let mut schedule = self.schedule();
        if !self.notify(&mut schedule, id, Event::Wanted) {
            schedule.wanted_early = Some(id);
        }
    }

    fn is_done(&self) -> bool {
        self.is_closed() && self.schedule().holds().len() == 0
    }
}

#[cfg(all(test, loom))]
#[path = "../loom/releasing.rs"]
mod model;
