//! Machines with different versions of the time zone data, for which one schedule has different slots.
//!
//! The job's state shows this: it has our schedule, but times that are none of our slots. Each such time then stands for our nearest
//! slot. The same holds on one machine after an update of its data.

use super::plan::Plan;
use super::state::{Record, State};
use crate::record::Micros;

/// The most that two versions of a zone are taken to differ by: three hours.
const LARGEST_SHIFT: Micros = 3 * 3_600_000_000;

/// Our slot for a stored slot, if it is another time.
fn shifted(plan: &Plan, stored: Micros) -> Option<Micros> {
    plan.schedule.nearest(stored).ok().filter(|ours| (1_000_000..=LARGEST_SHIFT).contains(&ours.abs_diff(stored)))
}

/// The slot of the latest attempt, if the schedule has stayed the same since.
fn last_slot(state: &State) -> Option<Micros> {
    state.run.as_ref().filter(|_| state.timetable.since == 0).map(Record::slot)
}

fn differs(plan: &Plan, state: &State) -> bool {
    let mut stored = last_slot(state).into_iter().chain([state.timetable.next]);
    plan.schedule.has_zone() && plan.disagreement(state).is_none() && stored.any(|slot| shifted(plan, slot).is_some())
}

pub(super) fn warning(plan: &Plan, state: &State) -> Option<String> {
    differs(plan, state).then(|| {
        format!(
            "the job {:?} has other times here than in the store, because the data of its time zone differs or was updated. \
             Give all machines the same version of tzdata",
            plan.key
        )
    })
}

/// Whether the latest attempt was at our slot, although it has an earlier time.
pub(super) fn has_begun(plan: &Plan, state: &State, slot: Micros) -> bool {
    let is_same = |last: Micros| {
        shifted(plan, last) == Some(slot) || shifted(plan, state.timetable.next).is_some_and(|next| next > slot)
    };
    last_slot(state).is_some_and(|last| last.abs_diff(slot) <= LARGEST_SHIFT && differs(plan, state) && is_same(last))
}

/// Our last slot before a new schedule counts, if that is not the stored one.
pub(super) fn since(plan: &Plan, state: &State) -> Option<Micros> {
    let timetable = Some(&state.timetable).filter(|timetable| timetable.since > 1 && plan.schedule.has_zone())?;
    let before_next = shifted(plan, timetable.next).and_then(|next| Some(plan.schedule.around(next - 1).ok()?.0));
    shifted(plan, timetable.since).max(before_next)
}
