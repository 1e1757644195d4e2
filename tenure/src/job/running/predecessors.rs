//! Checks the jobs that a job runs after.
//!
//! The job reads its predecessors, which store nothing about it. So there are no links that could go stale, and a
//! predecessor may run on an earlier release.

use std::time::Duration;

use super::blocker::{Blocker, Waiter, Watched};
use crate::base::error::Result;
use crate::base::key::Key;
use crate::client::client::Client;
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
pub(super) async fn first_unfinished(waiter: &Waiter<'_>) -> Result<Option<Blocker>> {
    for predecessor in &waiter.plan.after {
        if let Some(blocker) = check(waiter, predecessor).await? {
            return Ok(Some(blocker));
        }
    }
    Ok(None)
}

async fn check(waiter: &Waiter<'_>, job: &Key) -> Result<Option<Blocker>> {
    let client = &waiter.plan.client;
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

    let paired = schedule.slot_at(waiter.period.start)?;
    // A schedule starts with the first slot after it was stored, but a caller's first slot is still its next one.
    let was_never_due = paired <= state.timetable.start.time() && state.timetable.next > paired;
    // A slot of the previous schedule then stands in for the paired one, unless it's closer to the slot before.
    let required = if was_never_due { paired.midpoint(schedule.slot_before(paired)?) } else { paired };
    let is_stand_in_unfinished =
        was_never_due && state.run.as_ref().is_some_and(|run| run.rerun.is_none() && !run.has_succeeded());
    let is_settled = !is_stand_in_unfinished && !is_unsettled(&state, paired, waiter.clock.now());
    if is_settled && has_succeeded(client, job, &state, required).await? {
        return Ok(None);
    }

    if let Some(run) = &state.run
        && is_running(client, job, run).await?
    {
        return Ok(Some(Blocker::new(watched, &state, true)));
    }
    if was_never_due && state.run.as_ref().is_none_or(|run| run.slot < paired) {
        let fault = "was added or moved after its slot: retry that job";
        return Ok(Some(Blocker::faulty(watched, Some(&state), fault)));
    }
    Ok(Some(before_start(waiter, watched, &state)))
}

/// Whether an earlier success says nothing about the `paired` slot: an operator has repeated that slot, so far without
/// success, or it's still waiting to start, so that only a triggered run can have succeeded.
fn is_unsettled(state: &State, paired: Micros, now: Micros) -> bool {
    let is_being_redone =
        state.run.as_ref().is_some_and(|run| run.shown_numbers().slot == paired && !run.has_succeeded());
    // A rerun of an earlier slot replaces the record of such a failure.
    let hides_failure = state.previous_failure.is_some()
        && state.run.as_ref().is_some_and(|run| run.slot == paired && run.rerun.is_some_and(|slot| slot < paired));
    let is_held_back = state.is_waiting_at(now) || now < paired + state.timetable.spread;
    is_being_redone || hides_failure || (state.timetable.next <= paired && is_held_back)
}

/// Whether the job has a success for the `required` slot or a later one.
async fn has_succeeded(client: &Client, job: &Key, state: &State, required: Micros) -> Result<bool> {
    if state.success_slot >= Some(required) || state.run.as_ref().is_some_and(|run| covers(state, run, required)) {
        return Ok(true);
    }
    // Earlier releases drop `success_slot`. No success ends before its slot, so its end can still rule the history out.
    if state.success < Some(required) {
        return Ok(false);
    }
    let mut runs: Vec<RunRecord> = Pages::read(client, job, ReadFor::Decision).await?.records().collect();
    mark_reruns(client, job, &mut runs, ReadFor::Decision).await?;
    Ok(runs.iter().any(|run| covers(state, run, required)))
}

/// Whether `run` is a success for the `required` slot or a later one.
fn covers(state: &State, run: &RunRecord, required: Micros) -> bool {
    let is_success = if run.rerun.is_some() { run.has_succeeded() } else { state.counts_as_success(run) };
    is_success && run.shown_numbers().slot >= required
}

/// Describes a predecessor that isn't running.
fn before_start(waiter: &Waiter<'_>, watched: Watched, state: &State) -> Blocker {
    let now = waiter.clock.now();
    let timetable = &state.timetable;
    let starts_at = state.next_attempt(now).unwrap_or(timetable.next + timetable.spread);
    let is_starting = (starts_at..starts_at + micros(TIME_TO_START)).contains(&now) && !state.is_waiting_at(now);
    let mut blocker = Blocker::new(watched, state, is_starting);
    if is_starting {
        blocker.check_in = TIME_TO_START;
    } else if now < starts_at {
        blocker.check_in = blocker.check_in.min(waiter.clock.until(starts_at));
    }
    blocker
}
