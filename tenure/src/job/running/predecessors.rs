//! Checks the jobs that a job runs after.
//!
//! The job reads its predecessors, which store nothing about it. So there are no links that could go stale, and a
//! predecessor may run on an earlier release.

use std::time::Duration;

use super::blocker::{Blocker, Watched};
use super::slot::Slot;
use crate::base::error::Result;
use crate::base::key::Key;
use crate::job::stored::companion::ReadFor;
use crate::job::stored::info::is_running;
use crate::job::stored::notes::is_unreadable;
use crate::job::stored::pages::Pages;
use crate::job::stored::reruns::mark_reruns;
use crate::job::stored::run_record::RunRecord;
use crate::job::stored::state::State;
use crate::job::time::schedule::Schedule;
use crate::record::{Micros, micros};

/// How long a predecessor usually takes to record the start of a slot that is due.
const TIME_TO_START: Duration = Duration::from_secs(10);

/// Returns the first predecessor that hasn't succeeded for its latest slot at or before ours.
pub(super) async fn first_unfinished(slot: &Slot) -> Result<Option<Blocker>> {
    for predecessor in &slot.plan.after {
        if let Some(blocker) = check(slot, predecessor).await? {
            return Ok(Some(blocker));
        }
    }
    Ok(None)
}

async fn check(slot: &Slot, job: &Key) -> Result<Option<Blocker>> {
    let client = &slot.plan.client;
    let watched = Watched::new(client, job);
    let state = match State::read(client, job).await {
        Ok(Some(state)) => state,
        Ok(None) => return Ok(Some(Blocker::faulty(watched, None, "is not a job in this store"))),
        // This error would be mistaken for one of our own job.
        Err(error) if is_unreadable(&error) => {
            // We don't know its version, so any other reader's copy would look like a change.
            return Ok(Some(Blocker { version: u128::MAX, ..Blocker::faulty(watched, None, "cannot be read") }));
        }
        Err(error) => return Err(error),
    };
    let Some(schedule) = Schedule::from_stored(&state.timetable.schedule) else {
        let fault = "has a schedule that this program cannot read. It may need tenure's `calendar` feature";
        return Ok(Some(Blocker::faulty(watched, Some(&state), fault)));
    };

    let required = required_slot(&schedule, &state, slot.at)?;
    if state.success_slot >= Some(required) || state.run.as_ref().is_some_and(|run| covers(&state, run, required)) {
        return Ok(None);
    }
    // Earlier releases drop `success_slot`. No success ends before its slot, so its end can still rule the history out.
    if state.success >= Some(required) {
        let mut runs: Vec<RunRecord> = Pages::read(client, job, ReadFor::Decision).await?.records().collect();
        mark_reruns(client, job, &mut runs, ReadFor::Decision).await?;
        if runs.iter().any(|run| covers(&state, run, required)) {
            return Ok(None);
        }
    }

    if let Some(run) = &state.run
        && is_running(client, job, run).await?
    {
        return Ok(Some(Blocker::new(watched, &state, true)));
    }
    Ok(Some(before_start(slot, watched, &state)))
}

/// Returns the earliest slot whose success lets our slot at `time` start.
fn required_slot(schedule: &Schedule, state: &State, time: Micros) -> Result<Micros> {
    let latest = schedule.slot_at(time)?;
    if latest > state.timetable.start.time() {
        return Ok(latest);
    }
    // This slot is from before its schedule took effect, so it will never run. A slot of the previous schedule stands in
    // for it, unless that's closer to the slot before.
    Ok(latest.midpoint(schedule.slot_before(latest)?))
}

/// Whether `run` is a success for the `required` slot or a later one.
fn covers(state: &State, run: &RunRecord, required: Micros) -> bool {
    let is_success = if run.rerun.is_some() { run.has_succeeded() } else { state.counts_as_success(run) };
    is_success && run.shown_numbers().slot >= required
}

/// Describes a predecessor that isn't running.
fn before_start(slot: &Slot, watched: Watched, state: &State) -> Blocker {
    let now = slot.clock.now();
    let timetable = &state.timetable;
    let starts_at = state.next_attempt(now).unwrap_or(timetable.next + timetable.spread);
    let is_starting = (starts_at..starts_at + micros(TIME_TO_START)).contains(&now) && !state.is_waiting_at(now);
    let mut blocker = Blocker::new(watched, state, is_starting);
    if is_starting {
        blocker.check_in = TIME_TO_START;
    } else if now < starts_at {
        blocker.check_in = blocker.check_in.min(slot.clock.until(starts_at));
    }
    blocker
}
