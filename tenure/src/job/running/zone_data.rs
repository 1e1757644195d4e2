//! Handles machines whose time zone data differs, so that the same schedule gives them different slots.
//!
//! The job's state then has our schedule, but times that aren't among our slots. We map each such time to our nearest
//! slot. The same happens on a single machine after its data is updated.

use crate::base::key::Key;
use crate::job::rules::Rules;
use crate::job::stored::state::{Start, State};
use crate::record::Micros;

/// The smallest possible difference between two versions of a zone: one second.
const SMALLEST_SHIFT: Micros = 1_000_000;
/// The largest difference that we assume between two versions of a zone: three hours.
const LARGEST_SHIFT: Micros = 3 * 3_600_000_000;

/// Maps a stored slot to ours. Returns `None` if they're equal, or too far apart for two versions of one zone.
fn our_slot_for(rules: &Rules, stored: Micros) -> Option<Micros> {
    let ours = rules.schedule.nearest(stored).ok()?;
    let shift = ours.abs_diff(stored);
    (SMALLEST_SHIFT..=LARGEST_SHIFT).contains(&shift).then_some(ours)
}

/// The slot of the latest attempt, if the schedule has stayed the same since.
fn last_slot(state: &State) -> Option<Micros> {
    let has_schedule_run = state.timetable.start == Start::Begun;
    if has_schedule_run { state.run.as_ref().map(|run| run.slot) } else { None }
}

/// Whether the state has our schedule, but a time that isn't one of our slots.
fn has_shifted_slot(rules: &Rules, state: &State) -> bool {
    if !rules.schedule.has_zone() || !rules.has_same_schedule(state) {
        return false;
    }
    let is_shifted = |slot: Micros| our_slot_for(rules, slot).is_some();
    last_slot(state).is_some_and(is_shifted) || is_shifted(state.timetable.next)
}

pub(super) fn warning(key: &Key, rules: &Rules, state: &State) -> Option<String> {
    if !has_shifted_slot(rules, state) {
        return None;
    }
    Some(format!(
        "the job {:?} has different times here than in the store, because its time zone data differs or was updated. \
         Use the same version of tzdata on all machines",
        key
    ))
}

/// Whether our `slot` has already started on a machine whose time zone data puts it earlier.
pub(super) fn has_begun(rules: &Rules, state: &State, slot: Micros) -> bool {
    let Some(last_stored_slot) = last_slot(state) else { return false };
    let could_be_same_slot = last_stored_slot.abs_diff(slot) <= LARGEST_SHIFT;
    if !could_be_same_slot {
        return false;
    }

    // If every stored time is one of our slots, the machines' time zone data agrees.
    if !has_shifted_slot(rules, state) {
        return false;
    }

    // The latest attempt may have been for this very slot, under the time that the other machine gives it.
    if our_slot_for(rules, last_stored_slot) == Some(slot) {
        return true;
    }
    // The stored `next` is the first slot that hasn't started. If it maps to one after `slot`, then `slot` has.
    our_slot_for(rules, state.timetable.next).is_some_and(|our_next| our_next > slot)
}

/// Returns the start of a new schedule according to our time zone data, or `None` if that makes no difference.
///
/// The stored start is usually a slot itself, but the first to run is the one after it.
pub(super) fn our_start_of_schedule(rules: &Rules, state: &State) -> Option<Micros> {
    let timetable = &state.timetable;
    let Start::After(start) = timetable.start else { return None };
    if !rules.schedule.has_zone() {
        return None;
    }

    // Both `next` and `start` indicate where the schedule starts, and either may be shifted. `next` is the first slot
    // after the start, so go back one slot from there.
    let our_first_slot = our_slot_for(rules, timetable.next);
    let start_from_next_field = our_first_slot.and_then(|first| rules.schedule.slot_before(first).ok());
    let start_from_start_field = our_slot_for(rules, start);
    // Take the later one, so that we never run a slot from before the start.
    start_from_start_field.max(start_from_next_field)
}
