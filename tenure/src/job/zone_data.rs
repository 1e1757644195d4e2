//! Machines with different versions of the time zone data, for which one schedule has different slots.
//!
//! The job's state shows this: it has our schedule, but times that are none of our slots. Each such time then stands for our nearest
//! slot. The same holds on one machine after an update of its data.

use super::plan::Plan;
use super::state::{Record, State};
use crate::record::Micros;

/// The least that two versions of a zone can differ by: one second.
const SMALLEST_SHIFT: Micros = 1_000_000;
/// The most that two versions of a zone are taken to differ by: three hours.
const LARGEST_SHIFT: Micros = 3 * 3_600_000_000;

/// Our slot for a stored slot, if it is another time.
fn shifted(plan: &Plan, stored: Micros) -> Option<Micros> {
    let ours = plan.schedule.nearest(stored).ok()?;
    let shift = ours.abs_diff(stored);
    (SMALLEST_SHIFT..=LARGEST_SHIFT).contains(&shift).then_some(ours)
}

/// The slot of the latest attempt, if the schedule has stayed the same since.
fn last_slot(state: &State) -> Option<Micros> {
    let has_schedule_run = state.timetable.since == 0;
    if has_schedule_run { state.run.as_ref().map(Record::slot) } else { None }
}

/// Whether the state has our schedule, but a time that is none of our slots.
fn differs(plan: &Plan, state: &State) -> bool {
    if !plan.schedule.has_zone() || !plan.agrees_with(state) {
        return false;
    }
    let is_shifted = |slot: Micros| shifted(plan, slot).is_some();
    last_slot(state).is_some_and(is_shifted) || is_shifted(state.timetable.next)
}

pub(super) fn warning(plan: &Plan, state: &State) -> Option<String> {
    if !differs(plan, state) {
        return None;
    }
    Some(format!(
        "the job {:?} has other times here than in the store, because the data of its time zone differs or was updated. \
         Give all machines the same version of tzdata",
        plan.key
    ))
}

/// Whether the latest attempt was at our slot, although it has an earlier time.
pub(super) fn has_begun(plan: &Plan, state: &State, slot: Micros) -> bool {
    let Some(last) = last_slot(state) else { return false };
    if last.abs_diff(slot) > LARGEST_SHIFT || !differs(plan, state) {
        return false;
    }
    if shifted(plan, last) == Some(slot) {
        return true;
    }
    // The slot has also begun if the state already expects a later one.
    shifted(plan, state.timetable.next).is_some_and(|expected| expected > slot)
}

/// A new schedule begins with the first slot after the stored time `since`. This is our slot for that time, if it differs.
pub(super) fn since(plan: &Plan, state: &State) -> Option<Micros> {
    let timetable = &state.timetable;
    // 0 says that a slot of the schedule has begun, and 1 only says that none has. Neither is a time.
    let has_time = timetable.since > 1;
    if !has_time || !plan.schedule.has_zone() {
        return None;
    }
    // Both stored times may be shifted. The later result counts, and `None` is less than any time.
    let by_next = shifted(plan, timetable.next).and_then(|next| plan.schedule.slot_before(next).ok());
    let by_since = shifted(plan, timetable.since);
    by_since.max(by_next)
}
