//! What a machine remembers about its job's slots, besides what the store has. Nothing here reads the store or a clock.

use std::time::Duration;

use super::zone_data;
use crate::base::env::Moment;
use crate::job::rules::Rules;
use crate::job::stored::state::State;
use crate::job::time::clock::{Clock, MAX_SKEW};
use crate::record::Micros;

/// One instant, on the store's clock and on our monotonic one.
#[derive(Clone, Copy, Debug)]
pub(super) struct Now {
    pub(super) wall: Micros,
    pub(super) moment: Moment,
}

impl Now {
    pub(super) fn of(clock: &Clock) -> Self {
        Self { wall: clock.now(), moment: clock.moment() }
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Memory {
    /// Slots up to this time don't start, unless an operator asks for a retry. `None` until a scheduler has read the job.
    done_up_to: Option<Micros>,
    /// The latest slot that we know to be over. `done_up_to` also covers a slot from before the schedule began.
    finished: Option<Micros>,
    pub(super) tries: Tries,
    /// After our own failure, we leave the slot's next attempt to the others until then.
    pub(super) others_first_until: Moment,
    /// The step of the job's state whose delay a scheduler has already waited out. The process that makes the attempt
    /// would otherwise wait again if their clocks differ.
    pub(super) waited_for: Option<u128>,
    sight: Option<Sight>,
}

/// This machine's tries at the latest slot that it has tried.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Tries {
    slot: Micros,
    pub(super) count: u32,
    /// How long the slowest failed attempt took.
    pub(super) slowest: Duration,
    /// Whether one of them got as far as starting the slot's work.
    pub(super) has_worked: bool,
}

/// When we first read the job's latest attempt in its current form.
#[derive(Clone, Copy, Debug)]
struct Sight {
    step: u128,
    /// An attempt's end moves, without a new step, when its leftovers exit.
    ended: Option<Micros>,
    at: Now,
}

impl Memory {
    /// Call this with each state before deciding on it.
    pub(super) fn observe(&mut self, state: &State, now: Now) {
        if state.retry {
            self.finished = None;
        }
        if self.first_sight_of(state).is_none() {
            self.sight = state.run.as_ref().map(|run| Sight { step: state.step(), ended: run.ended(), at: now });
        }
    }

    pub(super) fn first_sight_of(&self, state: &State) -> Option<Now> {
        let ended = state.run.as_ref()?.ended();
        self.sight.filter(|sight| sight.step == state.step() && sight.ended == ended).map(|sight| sight.at)
    }

    /// The memory for deciding under the lock, once a scheduler has found an attempt due in this `state`.
    pub(super) fn for_attempt(&self, state: &State) -> Self {
        Self { waited_for: Some(state.step()), sight: self.sight, ..Self::default() }
    }

    pub(super) fn is_done_with(&self, slot: Micros, state: &State) -> bool {
        // A retry can start a slot from before the schedule began, which then gets all of its attempts.
        let has_begun = state.run.as_ref().is_some_and(|run| run.slot == slot);
        let is_under_way = has_begun && self.finished != Some(slot);
        self.done_up_to.is_some_and(|done| slot <= done) && !is_under_way && !state.retry
    }

    pub(super) fn is_latest_done_slot(&self, slot: Micros) -> bool {
        self.done_up_to == Some(slot)
    }

    /// Ignores the slot from now on, even if the store forgets it.
    pub(super) fn finish(&mut self, slot: Micros) {
        self.done_up_to = self.done_up_to.max(Some(slot));
        self.finished = Some(slot);
    }

    pub(super) fn count_try(&mut self, slot: Micros) {
        if self.tries.slot != slot {
            self.tries = Tries { slot, ..Tries::default() };
        }
        self.tries.count = self.tries.count.saturating_add(1);
    }

    /// Call this after the job was restored to `state`, which may date from before our own attempt at the current `slot`.
    pub(super) fn note_restore(&mut self, slot: Micros, state: &State) {
        let lacks_slot = state.run.as_ref().is_none_or(|run| run.slot < slot);
        if self.tries.slot == slot && self.tries.has_worked && lacks_slot {
            self.done_up_to = Some(slot);
        }
    }

    /// Returns the time up to which no slot is due, given the `stored` state. `slot` is the current one, so that result
    /// means that we wait for the next. Pass it to [`set_done_up_to`](Self::set_done_up_to) once our schedule is stored.
    pub(super) fn done_up_to(&self, rules: &Rules, slot: Micros, stored: Option<&State>, now: Micros) -> Micros {
        // A value far in the future can only come from a wrong clock.
        let remembered = self.done_up_to.filter(|done| *done <= now + MAX_SKEW.as_micros() as Micros);
        match stored {
            Some(state) if rules.has_same_schedule(state) => {
                // The stored start may be in the future if a machine's clock was ahead, but future slots must not count
                // as done. Our own value comes first, because it also covers the slots that we've finished.
                let done = remembered.unwrap_or(state.timetable.start.time().min(slot));
                // If the schedule starts later by our time zone rules, the slots up to that start also count as done.
                zone_data::our_start_of_schedule(rules, state).map_or(done, |our_start| done.max(our_start.min(slot)))
            }
            // We tried this slot before the job was forgotten, so don't run it again.
            None if self.tries.slot == slot => slot,
            // A new or changed schedule starts with the next slot, so that a deployment never starts a job unexpectedly.
            _ => remembered.unwrap_or(slot),
        }
    }

    pub(super) fn set_done_up_to(&mut self, time: Micros) {
        self.done_up_to = Some(time);
    }
}
