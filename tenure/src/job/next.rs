//! The rule that says which attempt may begin, as a function of the job's state.

use std::fmt;
use std::ops::Range;

use super::clock::Clock;
use super::plan::Plan;
use super::state::{MAX_RETRIES, Record, State};
use super::zone_data;
use crate::base::error::{Error, ErrorKind, Result};
use crate::record::Micros;

/// Why a machine does not run a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Skip {
    /// It has succeeded.
    Done,
    /// Its last attempt has begun. That one may still run, or have failed.
    NoAttemptsLeft,
    /// A later slot has begun.
    Superseded,
    /// It is older than [`late`](super::Job::late) allows.
    TooLate,
    /// The job is [paused](super::Job::pause).
    Paused,
}

impl fmt::Display for Skip {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Done => "done",
            Self::NoAttemptsLeft => "no attempts left",
            Self::Superseded => "superseded",
            Self::TooLate => "too late",
            Self::Paused => "paused",
        })
    }
}

/// The attempt that may begin, with the fields of its [`Record`].
pub(super) struct Next {
    pub(super) slot: Micros,
    pub(super) retries: Micros,
    pub(super) attempt: u32,
    pub(super) attempts: u32,
}

impl Next {
    /// The next attempt at the slot with which `period` begins.
    pub(super) fn for_slot(
        plan: &Plan,
        state: &State,
        period: Range<Micros>,
        clock: &Clock,
    ) -> Result<Result<Self, Skip>> {
        let Range { start: at, end: next } = period;
        let is_late = !state.retry && plan.late.is_some_and(|late| clock.since(at) > late);
        let regular = |slot, attempt| {
            if is_late { Err(Skip::TooLate) } else { Ok(Self { slot, retries: 0, attempt, attempts: plan.attempts }) }
        };
        let has_begun = |run: &&Record| run.slot() >= at || zone_data::has_begun(plan, state, at);
        let Some(run) = state.run.as_ref().filter(has_begun) else { return Ok(regular(at, 1)) };
        // Without this error, the job would be skipped silently until then.
        if state.is_blocked(clock.now()) {
            let (key, host, ahead) = (&plan.key, &run.host, clock.until(run.slot()).as_secs());
            let message = format!(
                "the job {key:?} was not started: {host:?} has run a slot that is {ahead}s in the future. Check the \
                 clocks. If that run had the wrong time, use `tenure jobs forget`"
            );
            return Err(Error::new(ErrorKind::Mismatch, message));
        }
        let attempt = run.attempt.saturating_add(1);
        let skip = match run {
            run if run.slot() > at => Skip::Superseded,
            run if run.has_succeeded() => Skip::Done,
            run if run.attempt >= plan.attempts || run.retries > 0 => Skip::NoAttemptsLeft,
            _ => return Ok(regular(run.slot(), attempt)),
        };
        // After a change of the schedule, the latest slot that has run may lie between two of ours.
        let retried = Self { slot: run.slot(), retries: run.retries + 1, attempt, attempts: attempt };
        Ok(if state.retry && run.slot() < next { Ok(retried) } else { Err(skip) })
    }

    /// The run that a trigger asks for.
    pub(super) fn for_trigger(
        plan: &Plan,
        state: &State,
        period: Range<Micros>,
        clock: &Clock,
    ) -> Result<Result<Self, Skip>> {
        // Before the first attempt, the run is stored below the present slot, which can then still begin.
        let first = Self { slot: period.start.saturating_sub(MAX_RETRIES + 1), retries: 1, attempt: 0, attempts: 0 };
        let after =
            |run: &Record| Self { slot: run.slot(), retries: run.retries + 1, attempt: run.attempt, attempts: 0 };
        Ok(match Self::for_slot(plan, state, period, clock)? {
            // These come first, because a slot gets no further attempt after a triggered run.
            Ok(next) if next.attempt > 1 || state.retry => Ok(next),
            _ if state.trigger > Some(clock.now()) => Ok(state.run.as_ref().map_or(first, after)),
            _ => Err(Skip::Done),
        })
    }
}
