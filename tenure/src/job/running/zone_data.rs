//! Machines with different versions of the time zone data, for which one schedule has different slots.
//!
//! The job's state shows this: it has our schedule, but times that are none of our slots. Each such time then stands
//! for our nearest slot. The same holds on one machine after an update of its data.

use crate::job::plan::Plan;
use crate::job::stored::state::{Record, SLOT_HAS_BEGUN, START_UNKNOWN, State};
use crate::record::Micros;

/// The least that two versions of a zone can differ by: one second.
const SMALLEST_SHIFT: Micros = 1_000_000;
/// The most that two versions of a zone are taken to differ by: three hours.
const LARGEST_SHIFT: Micros = 3 * 3_600_000_000;

/// Our slot for a stored slot. `None` if both are the same time, or too far apart for two versions of one zone.
fn our_slot_for(plan: &Plan, stored: Micros) -> Option<Micros> {
    let ours = plan.schedule.nearest(stored).ok()?;
    let shift = ours.abs_diff(stored);
    (SMALLEST_SHIFT..=LARGEST_SHIFT).contains(&shift).then_some(ours)
}

/// The slot of the latest attempt, if the schedule has stayed the same since.
fn last_slot(state: &State) -> Option<Micros> {
    let has_schedule_run = state.timetable.since == SLOT_HAS_BEGUN;
    if has_schedule_run { state.run.as_ref().map(Record::slot) } else { None }
}

/// Whether the state has our schedule, but a time that is none of our slots.
fn has_shifted_slot(plan: &Plan, state: &State) -> bool {
    if !plan.schedule.has_zone() || !plan.has_same_schedule(state) {
        return false;
    }
    let is_shifted = |slot: Micros| our_slot_for(plan, slot).is_some();
    last_slot(state).is_some_and(is_shifted) || is_shifted(state.timetable.next)
}

pub(super) fn warning(plan: &Plan, state: &State) -> Option<String> {
    if !has_shifted_slot(plan, state) {
        return None;
    }
    Some(format!(
        "the job {:?} has other times here than in the store, because the data of its time zone differs or was updated. \
         Give all machines the same version of tzdata",
        plan.key
    ))
}

/// Whether our `slot` has begun already, on a machine whose data of the time zone gives that slot an earlier time.
pub(super) fn has_begun(plan: &Plan, state: &State, slot: Micros) -> bool {
    let Some(last_stored_slot) = last_slot(state) else { return false };
    let could_be_same_slot = last_stored_slot.abs_diff(slot) <= LARGEST_SHIFT;
    if !could_be_same_slot {
        return false;
    }

    // If all stored times are slots of ours, the machines agree on the data of the time zone.
    if !has_shifted_slot(plan, state) {
        return false;
    }

    // The latest attempt may have been for this very slot, under the time that the other machine gives it.
    if our_slot_for(plan, last_stored_slot) == Some(slot) {
        return true;
    }
    // The stored `next` is the first slot that has not begun. If our slot for `next` is after `slot`, then `slot`
    // counts as begun.
    our_slot_for(plan, state.timetable.next).is_some_and(|our_next| our_next > slot)
}

/// The start of a new schedule according to our data of the time zone, or `None` if that data makes no difference.
///
/// The state has the start in `timetable.since`. That time is usually a slot itself, but the first slot to run is the
/// one after it.
pub(super) fn our_start_of_schedule(plan: &Plan, state: &State) -> Option<Micros> {
    let timetable = &state.timetable;
    let has_no_start_time = matches!(timetable.since, SLOT_HAS_BEGUN | START_UNKNOWN);
    if has_no_start_time || !plan.schedule.has_zone() {
        return None;
    }

    // The stored times `next` and `since` both show where the schedule starts, and either one may be shifted. `next` is
    // the first slot after the start, so we go back one slot from there.
    let our_first_slot = our_slot_for(plan, timetable.next);
    let start_from_next_field = our_first_slot.and_then(|first| plan.schedule.slot_before(first).ok());
    let start_from_since_field = our_slot_for(plan, timetable.since);
    // We take the later result, so that we run no slot from before the start.
    start_from_since_field.max(start_from_next_field)
}
