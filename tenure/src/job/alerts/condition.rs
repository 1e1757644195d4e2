//! Works out from a job's history whether it is failing right now. Nothing here reads the store or a clock.

use std::cmp::Reverse;
use std::time::Duration;

use super::alert::Alert;
use crate::base::key::Key;
use crate::client::info::to_system_time;
use crate::job::rules::Rules;
use crate::job::stored::gaps::{Gap, GapReason, Gaps};
use crate::job::stored::info::{Observed, RunInfo, RunResult};
use crate::job::stored::pages::Pages;
use crate::job::stored::state::State;
use crate::job::time::clock::{MAX_SKEW, micros};
use crate::record::Micros;

/// Returns the time after which the slot of `run` gets no more attempts, unless an operator requests one.
fn end_of_attempts(rules: &Rules, run: &RunInfo) -> Micros {
    if run.attempt >= run.attempts {
        return 0;
    }
    let slot = micros(run.slot);
    let next_slot = rules.schedule.around(slot).map_or(slot, |(_, next)| next);
    rules.last_start(&(slot..next_slot))
}

/// What has happened to a job since its latest success.
#[derive(Debug)]
pub(super) struct Condition {
    /// The report about the latest slot that was missed or has failed for good, unless a success has followed.
    pub(super) failing: Option<Alert>,
    /// The report about the latest success.
    pub(super) recovered: Alert,
    /// When the latest success ended.
    pub(super) success: Option<Micros>,
    /// When the latest slot runs out of time for another attempt, or the running one becomes slow.
    pub(super) deadline: Option<Micros>,
}

impl Condition {
    /// `now` must be a time from before the job was read, or an attempt that started just in time could be overlooked.
    pub(super) fn of(key: &Key, rules: &Rules, job: Observed, gaps: Gaps, pages: &Pages, now: Micros) -> Self {
        let state = job.state.clone();
        let runs = runs_up_to(job.into_latest_run(), pages);
        // See `State::counts_as_success`.
        let is_earlier_slot = |run: &RunInfo| run.triggered && state.success < Some(micros(run.started));
        let success = runs.iter().position(|run| run.result == RunResult::Succeeded && !is_earlier_slot(run));
        let since_success = &runs[..success.unwrap_or(runs.len())];

        // Only the latest attempt can be followed by another one at its slot, because any other run ends that slot.
        let latest_failure = since_success.first().filter(|run| run.cause().is_some());
        let deadline = latest_failure.map(|run| end_of_attempts(rules, run)).filter(|end| now < *end);

        let mut last_attempts: Vec<&RunInfo> = since_success.iter().filter(|run| !run.triggered).collect();
        last_attempts.dedup_by_key(|run| run.slot);
        let failed = last_attempts
            .into_iter()
            .skip(usize::from(deadline.is_some()))
            .filter(|run| !state.stopped.contains(&run.fence.get()))
            .find_map(|run| Alert::of_attempt(key, run));

        let missed = latest_miss(key, rules.attempts, &state, gaps, now);
        let future_run = runs.first().filter(|_| state.has_future_run(now));
        let blocked = future_run.map(|run| Alert::of_future_run(key, rules.attempts, run));
        let latest = [failed, missed, blocked].into_iter().flatten().max_by_key(|alert| alert.slot);

        let ended = to_system_time(state.success.unwrap_or(now));
        let recovered = Alert::of_recovery(key, rules.attempts, success.map(|index| &runs[index]), ended);
        Self { failing: latest.map(Alert::into_failing), recovered, success: state.success, deadline }
    }

    /// Also counts the `running` attempt as a failure if it has taken longer than `limit`.
    pub(super) fn check_slowness(&mut self, key: &Key, running: &RunInfo, limit: Duration, now: Micros) {
        let slow_at =
            micros(running.started).saturating_add(Micros::try_from(limit.as_micros()).unwrap_or(Micros::MAX));
        if now < slow_at {
            self.deadline = Some(slow_at);
        } else if self.failing.is_none() {
            self.failing = Some(Alert::of_slow_attempt(key, running, limit).into_failing());
        }
    }
}

/// Returns `latest` and the attempts before it, newest first.
///
/// The pages were read after the state, so they may have later results, for which the state has no `stopped` markers.
fn runs_up_to(latest: Option<RunInfo>, pages: &Pages) -> Vec<RunInfo> {
    let Some(latest) = latest else { return Vec::new() };
    let mut runs: Vec<RunInfo> = pages.records().map(RunInfo::of_past).filter(|run| run.id() < latest.id()).collect();
    runs.push(latest);
    // If there are two copies of an attempt, prefer the one with a recorded end.
    runs.sort_by_key(|run| Reverse((run.id(), run.duration)));
    runs
}

/// Returns the alert about the latest missed slots, unless a success has followed them.
fn latest_miss(key: &Key, attempts: u32, state: &State, mut gaps: Gaps, now: Micros) -> Option<Alert> {
    gaps.drop_after(now + MAX_SKEW.as_micros() as Micros);
    let gaps = gaps.into_list(state.run.as_ref());
    let follows_success = |gap: &&Gap| {
        let last = Some(micros(gap.last));
        // A slot that came due during that run, and then waited for a predecessor in vain, was lost after the success.
        let was_lost_later =
            gap.reason == GapReason::NotStarted && state.success_slot.is_some() && last > state.success_slot;
        last > state.success || was_lost_later
    };
    gaps.iter().filter(follows_success).find_map(|gap| Alert::of_gap(key, attempts, gap))
}
