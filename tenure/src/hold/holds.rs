//! Owns a client's holds. Every change to a hold is an event that goes through [`Holds::handle`].
//!
//! ```text
//!   renewing ──┐                                           ┌─▶ the schedule, which wakes the renewal task
//!   passing ───┼─ event ─▶ Holds::handle ─▶ State::handle ─┼─▶ a report, and the tasks that wait for a loss
//!   a guard ───┘                               decision    └─▶ releasing
//! ```
//!
//! # The order of the mutexes
//!
//! Lock the local queue first, then the schedule, then a single hold. Ending a hold calls [`OnEnd`], which locks the
//! local queue, so a caller that has it locked may only send events that never end a hold: `Offered`, `Kept` and
//! `Accepted`.

pub(crate) mod passing;
pub(crate) mod pending_release;
mod releases_under_way;
pub(crate) mod releasing;
pub(crate) mod renewing;
mod schedule;
mod task;

use std::fmt::Debug;
use std::future::Future;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::FutureExt;

use self::passing::{LONGEST_PASSING, LONGEST_UNNOTIFIED_PASSING};
use self::releases_under_way::ReleasesUnderWay;
use self::schedule::{Handled, Running, Schedule};
use crate::base::env::{Executor, Moment, NEVER, Trace, is_exiting};
use crate::base::key::Key;
use crate::base::loss::Loss;
use crate::base::sync::modelled::{Mutex, MutexGuard, Notify};
use crate::hold::hold::{Hold, SharedHold};
use crate::hold::state::{Decision, End, Event, Granted, State};
use crate::hold::terms::Terms;
use crate::record::RequestId;
use crate::store::{ClientStore, HoldListener};
use crate::telemetry::event::EventKind;
use crate::telemetry::metrics::Gauge;

/// The maximum batch size. A batch's replies arrive together, so in a larger one they would delay each other.
const BATCH: usize = 100;
/// The maximum length of the text that says who broke a lock, in characters.
const BROKEN_BY_MAX: usize = 256;

#[derive(Debug)]
pub(crate) struct Holds {
    pub(crate) store: Arc<ClientStore>,
    schedule: Mutex<Schedule>,
    /// The number of holds, for stores that need it while the schedule may be locked.
    count: AtomicI64,
    /// Wakes the renewal task early.
    wake: Notify,
    /// Whether the store notifies holders when others want their lock.
    notifies_holders: AtomicBool,
    /// Closing the client stops hand-offs.
    is_closed: AtomicBool,
    all_released: Notify,
    /// Background releases whose first attempt is still in flight.
    pub(crate) releases_under_way: Arc<ReleasesUnderWay>,
    on_end: Arc<dyn OnEnd>,
}

/// Called for each hold that ends before its guard is dropped.
pub(crate) trait OnEnd: Debug + Send + Sync {
    fn ended(&self, hold: &SharedHold, now: Moment);
}

/// A summary of a client's holds, for its health report.
pub(crate) struct HoldsSummary {
    pub(crate) count: usize,
    /// `None` if there are no holds.
    pub(crate) soonest_deadline: Option<Moment>,
}

impl Holds {
    pub(crate) fn new(store: Arc<ClientStore>, on_end: Arc<dyn OnEnd>) -> Arc<Self> {
        let holds = Arc::new(Self {
            store,
            schedule: Mutex::default(),
            count: AtomicI64::new(0),
            wake: Notify::new(),
            notifies_holders: AtomicBool::new(false),
            is_closed: AtomicBool::new(false),
            all_released: Notify::new(),
            releases_under_way: Arc::default(),
            on_end,
        });

        // Register only once the `Arc` exists, because a store forgets a listener whose `Weak` can't be upgraded.
        let listener: Weak<Self> = Arc::downgrade(&holds);
        let notifies_holders = holds.store.inner.listen(listener);
        holds.notifies_holders.store(notifies_holders, Ordering::Relaxed);
        holds
    }

    /// Starts a hold and schedules its renewals.
    pub(crate) fn begin(self: &Arc<Self>, terms: Arc<Terms>, mut granted: Granted) -> Hold {
        let estimate = self.store.health.estimate();
        let notifies_holders = self.notifies_holders.load(Ordering::Relaxed);
        let time_for_passing_on = if notifies_holders { LONGEST_PASSING } else { LONGEST_UNNOTIFIED_PASSING };

        let mut schedule = self.schedule();
        // The notification may have overtaken the grant.
        if schedule.wanted_early == Some(granted.id) {
            schedule.wanted_early = None;
            granted.is_wanted = true;
        }

        let serial = schedule.next_serial();
        let hold = Hold::new(&self.store.env, terms, granted, estimate, serial, time_for_passing_on);
        let due = schedule.add(&hold.shared);
        self.wake_task_no_later_than(due, schedule);
        self.add_to_held_gauge(&hold.shared, 1);
        hold
    }

    /// Delivers an event to a hold and returns its decision. Reports a `Lost` hold and releases an `Unused` one (handed
    /// off, but never taken). The caller must act on any other decision.
    pub(crate) fn handle(self: &Arc<Self>, hold: &Arc<SharedHold>, event: Event<'_>) -> Option<Decision> {
        // In a forked child, the holds belong to the parent.
        if self.store.process.has_forked() {
            return None;
        }

        let mut schedule = self.schedule();
        // Check under the schedule's mutex, so that no hold can be kept after `close` has released the kept ones.
        let would_pass_on = matches!(event, Event::Offered { .. } | Event::Kept);
        // An exiting process only waits for releases, so it would leave a hold that it has handed off behind.
        if would_pass_on && (self.is_closed() || is_exiting()) {
            return None;
        }

        let now = self.store.env.now();
        let Handled { decision, due } = schedule.handle(hold, event, now);
        let has_ended = matches!(decision, Some(Decision::Release | Decision::Unused | Decision::Lost(_)));
        if has_ended && hold.has_lock() {
            self.add_to_held_gauge(hold, -1);
        }
        self.wake_task_no_later_than(due, schedule);

        let was_passed_on = matches!(decision, Some(Decision::PassedOn { .. }));
        if has_ended || was_passed_on {
            hold.changed.notify_waiters();
        }
        match decision {
            Some(Decision::Lost(loss)) => {
                self.handle_loss(hold, loss, now);
                self.on_end.ended(hold, now);
            }
            Some(Decision::Unused) => {
                match event {
                    Event::BrokenHere { .. } => releasing::release_without_report(self, &hold.current()),
                    _ => releasing::release_unused(self, &hold.current()),
                }
                self.on_end.ended(hold, now);
            }
            _ => {}
        }
        decision
    }

    /// Reports a loss. After `max_hold` the store may still have the hold, so it is also released.
    fn handle_loss(self: &Arc<Self>, hold: &Arc<SharedHold>, loss: Loss, now: Moment) {
        let lost = hold.current();
        self.report(hold, &hold.end_span(), EventKind::Lost { fence: lost.fence, loss, held: now - lost.since });
        if loss == Loss::MaxHold && hold.has_lock() {
            releasing::release_without_report(self, &lost);
        }
    }

    /// Ends a hold for its task, which must then release it in the store. Returns the hold's span, which stays open
    /// until it's dropped.
    ///
    /// # Errors
    ///
    /// Returns the loss if the hold was already lost.
    pub(crate) fn finish(self: &Arc<Self>, hold: &Hold) -> Result<Trace, Loss> {
        match self.handle(&hold.shared, Event::Finished) {
            Some(Decision::Release) => Ok(hold.shared.end_span()),
            _ => Err(hold.loss()),
        }
    }

    /// Ends the hold for a request that this client has removed from the store, if it's one of ours. Returns the hold
    /// if a task lost it as a result.
    pub(crate) fn end_broken(self: &Arc<Self>, id: RequestId, by: &str) -> Option<Hold> {
        let hold = self.schedule().find(id)?;
        let decision = self.handle(&hold, Event::BrokenHere { by });
        matches!(decision, Some(Decision::Lost(_))).then(|| hold.current())
    }

    /// Like `end_broken`, for a removal that got no reply. The store may still have the hold, which nobody renews.
    pub(crate) fn end_perhaps_broken(self: &Arc<Self>, id: RequestId, by: &str) {
        if let Some(lost) = self.end_broken(id, by) {
            releasing::release_without_report(self, &lost);
        }
    }

    /// Records that a commit is about to be sent, which blocks hand-offs until [`Event::CommitAnswered`]. Returns
    /// `false` if the hold has ended, in which case the commit must not be sent.
    pub(crate) fn begin_commit(self: &Arc<Self>, hold: &Hold) -> bool {
        let decision = self.handle(&hold.shared, Event::CommitBegun);
        let has_ended_for_all_tasks = decision.is_none();
        if has_ended_for_all_tasks {
            return false;
        }

        // `hold.shared` survives a hand-off, but `hold` is only this task's part of it and doesn't.
        let has_ended_for_this_task = hold.end().is_some();
        if has_ended_for_this_task {
            // No commit will be sent, so undo the `CommitBegun` above.
            self.handle(&hold.shared, Event::CommitAnswered);
            return false;
        }
        true
    }

    /// Disables hand-offs, so that the hold is released in the store. Returns `false` if it has already ended.
    #[cfg(feature = "postgres")]
    pub(crate) fn try_forbid_passing_on(self: &Arc<Self>, hold: &Hold) -> bool {
        // An open commit blocks hand-offs, and nothing ever ends this one.
        self.begin_commit(hold)
    }

    pub(crate) fn loss(self: &Arc<Self>, hold: &Hold) -> Option<Loss> {
        // The deadline may have passed before the renewal task has looked at the hold.
        if !hold.is_held(self.store.env.now()) {
            self.handle(&hold.shared, Event::TimePassed);
        }
        match hold.end() {
            Some(End::Lost(loss)) => Some(loss),
            _ => None,
        }
    }

    /// Completes when the hold is lost or has only `grace` left, and never if it was released or handed off. Runs its
    /// own timer, because the renewal task's runtime may have shut down.
    pub(crate) fn ending(self: &Arc<Self>, hold: &Hold, grace: Duration) -> impl Future<Output = Loss> + Send + use<> {
        let holds = self.clone();
        let hold = hold.clone();
        async move {
            // In a forked child, the hold belongs to the parent.
            if holds.store.process.has_forked() {
                return Loss::Gone;
            }

            loop {
                // Register before checking, so that no wakeup is missed.
                let changed = hold.shared.changed.notified();
                match hold.end() {
                    Some(End::Lost(loss)) => return loss,
                    Some(End::Released) => break,
                    None => {}
                }

                let time_left = hold.remaining(holds.store.env.now());
                if time_left.is_zero() {
                    holds.handle(&hold.shared, Event::TimePassed);
                } else if time_left <= grace {
                    return hold.loss();
                } else {
                    holds.store.env.timeout(time_left - grace, changed).await;
                }
            }

            // A released hold is never lost. The pending future must not keep the client's state alive.
            drop(holds);
            drop(hold);
            std::future::pending().await
        }
    }

    /// Whether any of this client's tasks holds the lock, in any mode. Scans all holds, so call it sparingly.
    pub(crate) fn is_used_by_a_task(&self, key: &Key) -> bool {
        self.schedule().holds().any(|hold| hold.terms.key == *key && !hold.read(State::is_kept))
    }

    pub(crate) fn count_and_soonest_deadline(&self) -> HoldsSummary {
        let schedule = self.schedule();
        let soonest_deadline = schedule.holds().map(|hold| hold.deadline()).min();
        HoldsSummary { count: schedule.holds().len(), soonest_deadline }
    }

    /// Stops all further hand-offs.
    pub(crate) fn close(&self) {
        self.is_closed.store(true, Ordering::Release);
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Acquire)
    }

    /// Lets the renewal task exit once everything is released. Called when the client and all its guards are gone.
    pub(crate) fn client_is_gone(&self) {
        self.schedule().client_is_gone = true;
        self.wake.notify_one();
    }

    pub(crate) fn report(&self, hold: &SharedHold, span: &Trace, event: EventKind) {
        let Terms { key, permits, .. } = &*hold.terms;
        match event {
            EventKind::Lost { loss, .. } => {
                self.store.telemetry.report_with_broken_by(key, *permits, span, event, hold.blame_for(loss));
            }
            _ => self.store.telemetry.report(key, *permits, span, event),
        }
    }

    fn add_to_held_gauge(&self, hold: &SharedHold, change: i64) {
        self.count.fetch_add(change, Ordering::Relaxed);
        self.store.telemetry.change_gauge(&hold.terms.key, hold.terms.permits, Gauge::Held, change);
    }

    pub(crate) fn schedule(&self) -> MutexGuard<'_, Schedule> {
        self.schedule.lock()
    }

    /// Ensures that the renewal task is running and checks the schedule by `due`. Unlocks the schedule.
    fn wake_task_no_later_than(self: &Arc<Self>, due: Moment, mut schedule: MutexGuard<'_, Schedule>) {
        if due == NEVER {
            return;
        }

        if !self.is_task_running(&schedule) {
            // A new task checks the schedule as soon as it starts.
            self.start_task(&mut schedule);
        } else if due < schedule.wakes_at {
            schedule.wakes_at = due;
            self.wake.notify_one();
        }
    }

    fn ensure_task_runs(self: &Arc<Self>, schedule: &mut Schedule) {
        if !self.is_task_running(schedule) {
            self.start_task(schedule);
        }
    }

    /// Whether the renewal task is running on the right executor.
    fn is_task_running(&self, schedule: &Schedule) -> bool {
        let Some(task) = &schedule.task else { return false };
        if task.handle.is_finished() {
            return false;
        }

        // A task on tenure's own thread can always stay there. One in the caller's runtime must move if the store has
        // switched executors, as a lazy store does once it's open.
        task.executor == Executor::OwnThread || task.executor == self.store.executor()
    }

    /// Ends the old renewal task, makes its unanswered renewals due again, and starts a new task if there is a runtime.
    fn start_task(self: &Arc<Self>, schedule: &mut Schedule) {
        if let Some(old_task) = schedule.task.take() {
            old_task.handle.abort();
        }
        schedule.recover_from_ended_task(self.store.env.now());

        let executor = self.store.executor();
        if let Some(runtime) = executor.runtime() {
            // The task serves the whole client, so it must not inherit the caller's `tracing` subscriber, as it would
            // with `env::spawn`.
            let handle = runtime.spawn(task::run(self.clone()).boxed());
            schedule.task = Some(Running { handle, executor, runtime });
        }
    }

    /// Delivers a notification to a hold, and wakes the renewal task if that makes a renewal or release due.
    fn handle_notification(&self, schedule: &mut Schedule, hold: &Arc<SharedHold>, event: Event<'_>, now: Moment) {
        let handled = schedule.handle(hold, event, now);
        if handled.due <= now {
            self.wake.notify_one();
        }
    }
}

impl Drop for Holds {
    fn drop(&mut self) {
        // Holds only remain if the renewal task's runtime has shut down. They'll expire, so stop counting them as held.
        for hold in self.schedule().holds() {
            self.add_to_held_gauge(hold, -1);
        }
    }
}

impl HoldListener for Holds {
    fn broken(&self, id: RequestId, by: &str) {
        let by: String = by.chars().take(BROKEN_BY_MAX).collect();
        let mut schedule = self.schedule();
        let now = self.store.env.now();
        if let Some(hold) = schedule.find(id) {
            self.handle_notification(&mut schedule, &hold, Event::Broken { by: &by }, now);
        }
    }

    fn wanted(&self, id: RequestId) {
        let mut schedule = self.schedule();
        let now = self.store.env.now();
        match schedule.find(id) {
            Some(hold) => self.handle_notification(&mut schedule, &hold, Event::Wanted, now),
            // The notification may have overtaken the grant, so leave it for `begin`.
            None => schedule.wanted_early = Some(id),
        }
    }

    fn check_holds(&self) {
        let mut schedule = self.schedule();
        let now = self.store.env.now();
        let holds: Vec<_> = schedule.holds().cloned().collect();
        for hold in &holds {
            self.handle_notification(&mut schedule, hold, Event::Broken { by: "" }, now);
        }
    }

    fn has_holds(&self) -> bool {
        self.count.load(Ordering::Relaxed) > 0
    }

    fn is_done(&self) -> bool {
        self.is_closed() && self.schedule().holds().len() == 0
    }
}

#[cfg(all(test, loom))]
#[path = "../loom/releasing.rs"]
mod model;
