//! Checks the jobs that a job runs after.
//!
//! The job reads its predecessors, which store nothing about it. So there are no links that could go stale, and a
//! predecessor may run on an earlier release.

use std::time::Duration;

use super::blocker::{Blocker, Waiter, Watched};
use crate::base::error::Result;
use crate::base::key::Key;
use crate::client::client::Client;
use crate::job::stored::companion::{ReadFor, unless_its_server_is_down};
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

/// Which of a predecessor's slots ours depends on.
#[derive(Clone, Copy)]
struct Pairing {
    /// Its latest slot at or before ours.
    paired: Micros,
    /// A success for this slot or a later one counts.
    required: Micros,
    /// Whether its schedule began after `paired`, so that any slot from `required` on stands in for that one.
    was_never_due: bool,
}

impl Pairing {
    /// Returns `true` for a success that counts, and `false` for an attempt at the paired slot that hasn't succeeded,
    /// which voids an earlier success. Any other run, such as an extra one that failed, has no bearing on our slot.
    fn verdict(self, state: &State, run: &RunRecord) -> Option<bool> {
        let slot = run.shown_numbers().slot;
        if slot < self.required {
            return None;
        }
        if run.has_succeeded() {
            return (run.rerun.is_some() || state.counts_as_success(run)).then_some(true);
        }
        let is_for_paired_slot = match run.rerun {
            Some(slot) => slot == self.paired,
            None => !run.is_triggered() && (slot == self.paired || self.was_never_due),
        };
        is_for_paired_slot.then_some(false)
    }
}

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
    let pairing = Pairing { paired, required, was_never_due };
    if !is_held_back(&state, paired, waiter.clock.now()) && has_succeeded(client, job, &state, pairing).await? {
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

/// Whether the `paired` slot is still waiting to start, so that only a triggered run can have succeeded.
fn is_held_back(state: &State, paired: Micros, now: Micros) -> bool {
    state.timetable.next <= paired && (state.is_waiting_at(now) || now < paired + state.timetable.spread)
}

/// Whether the newest of the job's runs that has a [verdict](Pairing::verdict) is a success.
async fn has_succeeded(client: &Client, job: &Key, state: &State, pairing: Pairing) -> Result<bool> {
    if let Some(verdict) = state.run.as_ref().and_then(|run| pairing.verdict(state, run)) {
        return Ok(verdict);
    }
    let has_ever_succeeded = state.success_slot >= Some(pairing.required);
    // Earlier releases drop `success_slot`. No success ends before its slot, so its end can still rule the history out.
    if !has_ever_succeeded && state.success < Some(pairing.required) {
        return Ok(false);
    }

    let runs = unless_its_server_is_down(client, job, || read_history(client, job)).await?.unwrap_or_default();
    // An attempt whose end was recorded late can be there twice, and its success then wins.
    if let Some((_, verdict)) = runs.iter().filter_map(|run| Some((run.id(), pairing.verdict(state, run)?))).max() {
        return Ok(verdict);
    }

    // A long backfill pushes the paired slot's failure out of the history, but the state keeps its cause.
    let is_backfill = |run: &RunRecord| run.slot == pairing.paired && run.rerun.is_some_and(|slot| slot < run.slot);
    let has_failed = state.previous_failure.is_some() && state.run.as_ref().is_some_and(is_backfill);
    Ok(has_ever_succeeded && !has_failed)
}

async fn read_history(client: &Client, job: &Key) -> Result<Vec<RunRecord>> {
    let mut runs: Vec<RunRecord> = Pages::read(client, job, ReadFor::Decision).await?.records().collect();
    mark_reruns(client, job, &mut runs, ReadFor::Decision).await?;
    Ok(runs)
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
