//! Notices that a job is overdue or was interrupted, and lets one machine report it.
//!
//! A machine claims an alert in a [companion](super::companion). If that write fails, the machine reports the alert all the same,
//! because several reports are better than none.

#![cfg_attr(not(feature = "internals"), expect(unreachable_pub, reason = "`internals` exports some of this"))]

use std::time::{Duration, SystemTime};

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::clock::{Clock, MAX_SKEW};
use super::companion::{Companion, Part, Purpose};
use super::gaps::GapReason;
use super::info::observe_run;
use super::pause::Pause;
use super::plan::Plan;
use super::state::{INTERRUPTED, Record, State};
use crate::base::error::Result;
use crate::client::info::time;
use crate::record::Micros;

/// A slot raises no alert before it is so many microseconds old. On a busy machine, a start can take longer than a short period.
const LEAST_DELAY: Micros = 5_000_000;

/// A failure that no attempt reports. Only one machine gets it.
#[derive(Clone, Debug)]
#[cfg_attr(not(feature = "internals"), expect(dead_code, reason = "the command passes these to its hook"))]
pub struct Alert {
    /// The first slot that has not begun, or that of the interrupted attempt.
    pub slot: SystemTime,
    /// The number of the interrupted attempt; 0 if the job is overdue.
    pub attempt: u32,
    /// The number of attempts that the slot may get.
    pub attempts: u32,
    /// The cause, in words.
    pub cause: String,
    /// A line for the log.
    pub message: String,
    /// The fence of the job's latest attempt. Each kind of alert is raised once for each fence.
    fence: u64,
}

impl Alert {
    pub(super) fn interrupted(plan: &Plan, run: &Record) -> Self {
        let ((slot, attempt, attempts), key, host) = (run.shown(), &plan.key, &run.host);
        let message = format!("the job {key:?} was interrupted on {host:?}, in the slot {}: {INTERRUPTED}", text(slot));
        Self { slot: time(slot), attempt, attempts, cause: INTERRUPTED.to_owned(), message, fence: run.fence }
    }

    fn overdue(plan: &Plan, state: &State, cause: String) -> Self {
        let (fence, message) = (latest_fence(state), format!("the job {:?} is {cause}", plan.key));
        Self { slot: time(state.timetable.next), attempt: 0, attempts: plan.attempts, cause, message, fence }
    }

    /// 0 if the job is overdue, and 1 if it was interrupted.
    fn kind(&self) -> usize {
        usize::from(self.attempt > 0)
    }

    /// Whether the caller is to report it. A call with the same `claimant` gives the same answer.
    pub(super) async fn claim(&self, Plan { client, key, .. }: &Plan, claimant: u64) -> bool {
        let ours = Some(Claim { fence: self.fence, claimant });
        // A job without an attempt may find the claims of a forgotten job of the same name.
        let is_taken = |claim: Claim| claim.fence == self.fence || (claim.fence > self.fence && self.fence > 0);
        let with_ours = |claims: &[Option<Claim>; 2]| {
            let mut claims = *claims;
            (!std::mem::replace(&mut claims[self.kind()], ours).is_some_and(is_taken)).then_some(claims)
        };
        let Ok(mut claims) = Companion::read(client, key, Part::Alerts, Purpose::Decide).await else { return true };
        claims.update(client, key, with_ours).await.is_err() || claims.data[self.kind()] == ours
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
struct Claim {
    fence: u64,
    /// A random number of the machine that reports the alert.
    claimant: u64,
}

fn latest_fence(state: &State) -> u64 {
    state.run.as_ref().map_or(0, |run| run.fence)
}

fn text(time: Micros) -> Timestamp {
    Timestamp::from_microsecond(time as i64).unwrap_or(Timestamp::MAX)
}

/// The alerts of one scheduler.
#[derive(Debug)]
pub(super) struct Alerts<'a> {
    plan: &'a Plan,
    claimant: u64,
    /// For each kind, the fence of the last alert that some machine has reported.
    reported: [Option<u64>; 2],
    /// The alert that is being claimed. It stays here if the future is dropped, because the claim may have succeeded.
    pending: Option<Alert>,
    /// The time at which the job was due to become overdue, and the time since which we have seen it so without an outage of the store.
    pub(super) seen_overdue: Option<(Micros, Micros)>,
}

impl<'a> Alerts<'a> {
    pub(super) fn new(plan: &'a Plan) -> Self {
        Self { plan, claimant: plan.env().bits() as u64, reported: [None; 2], pending: None, seen_overdue: None }
    }

    /// The time from which the state raises an alert. With other zone data, our slot may come later than the stored one.
    pub(super) fn time_of(&self, state: &State) -> Result<Micros> {
        let (next, is_ours) = (state.timetable.next, self.plan.disagreement(state).is_none());
        let shift = if is_ours { self.plan.schedule.nearest(next)?.saturating_sub(next) } else { 0 };
        Ok(state.timetable.overdue.max(next.saturating_add(LEAST_DELAY)).saturating_add(shift))
    }

    /// The alert, if the job is overdue and no other machine reports that.
    pub(super) async fn overdue(&mut self, state: &State, clock: &Clock, obstacle: GapReason) -> Result<Option<Alert>> {
        if self.pending.is_none() && self.reported[0] != Some(latest_fence(state)) {
            let cause = self.why_overdue(state, clock, obstacle).await?;
            self.pending = cause.map(|cause| Alert::overdue(self.plan, state, cause));
        }
        Ok(self.claim_pending().await)
    }

    async fn why_overdue(&mut self, state: &State, clock: &Clock, obstacle: GapReason) -> Result<Option<String>> {
        let (Plan { client, key, schedule, late, .. }, now) = (self.plan, clock.now());
        if !state.is_blocked(now) && now <= self.time_of(state)? {
            return Ok(None);
        }
        if !Pause::read(client, key, state, Purpose::Decide).await?.leaves_overdue(state, now) {
            return Ok(None);
        }
        if state.is_blocked(now) {
            return Ok(Some("overdue: its last run had a clock that was far ahead".to_owned()));
        }
        // `late` excuses the slots that it skips, but not a job that a running scheduler never gets to start.
        let due = state.timetable.overdue;
        let since = self.seen_overdue.filter(|seen| seen.0 == due).map_or(now, |seen| seen.1);
        self.seen_overdue = Some((due, since));
        let excused = late.map_or(Ok(Duration::ZERO), |_| {
            schedule.around(since).map(|(_, next)| Duration::from_micros(next - since) + MAX_SKEW)
        })?;
        let cause =
            format!("overdue: the slot {} did not begin in time, because {obstacle}", text(state.timetable.next));
        let open = state.run.as_ref().filter(|run| run.ended.is_none() && obstacle == GapReason::Busy);
        let open =
            open.map(|run| format!(". The run that began at {:.0} on {:?} has not ended", text(run.started), run.host));
        Ok((clock.since(since) >= excused).then(|| cause + &open.unwrap_or_default()))
    }

    /// The alert, if the latest attempt was interrupted and no other machine reports that.
    pub(super) async fn interrupted(&mut self, state: State) -> Result<Option<Alert>> {
        if self.pending.is_none()
            && self.reported[1] != Some(latest_fence(&state))
            && let Some((state, true)) = observe_run(&self.plan.client, &self.plan.key, state).await?
        {
            self.pending = state.run.map(|run| Alert::interrupted(self.plan, &run));
        }
        Ok(self.claim_pending().await)
    }

    async fn claim_pending(&mut self) -> Option<Alert> {
        let alert = self.pending.as_ref()?;
        let is_ours = alert.claim(self.plan, self.claimant).await;
        self.reported[alert.kind()] = Some(alert.fence);
        self.pending.take().filter(|_| is_ours)
    }
}
