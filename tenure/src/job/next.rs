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
pub(super) struct NextAttempt {
    pub(super) slot: Micros,
    /// How many retries and triggers an operator has added to the slot, with this one.
    pub(super) retries: Micros,
    pub(super) attempt: u32,
    /// 0 marks a triggered run.
    pub(super) attempts: u32,
}

impl NextAttempt {
    /// The attempt that an operator's retry allows after that one.
    fn retry_of(run: &Record) -> Self {
        let attempt = run.attempt.saturating_add(1);
        Self { slot: run.slot(), retries: run.retries + 1, attempt, attempts: attempt }
    }

    /// A triggered run. It is stored like a retry of the latest attempt.
    fn triggered(latest: Option<&Record>, present_slot: Micros) -> Self {
        match latest {
            Some(run) => Self { slot: run.slot(), retries: run.retries + 1, attempt: run.attempt, attempts: 0 },
            None => {
                // Even with all retries, the run is stored below the present slot, so that this slot can still begin.
                let slot = present_slot.saturating_sub(MAX_RETRIES + 1);
                Self { slot, retries: 1, attempt: 0, attempts: 0 }
            }
        }
    }
}

/// What the rule says. It does not look at the job's pause.
pub(super) enum Next {
    Begin(NextAttempt),
    Skip(Skip),
}

impl Next {
    /// The next attempt at the slot with which `period` begins.
    pub(super) fn for_slot(plan: &Plan, state: &State, period: Range<Micros>, clock: &Clock) -> Result<Self> {
        let slot = period.start;
        // An operator's retry may begin at any time.
        let is_late = !state.retry && plan.late.is_some_and(|late| clock.since(slot) > late);
        let unless_late = |next: NextAttempt| if is_late { Self::Skip(Skip::TooLate) } else { Self::Begin(next) };

        let run = match &state.run {
            Some(run) if run.slot() >= slot || zone_data::has_begun(plan, state, slot) => run,
            _ => return Ok(unless_late(NextAttempt { slot, retries: 0, attempt: 1, attempts: plan.attempts })),
        };
        // Without this error, the job would be skipped silently until the slot of that run.
        if state.is_blocked(clock.now()) {
            return Err(blocked_by(plan, run, clock));
        }
        let Some(skip) = why_finished(plan, run, slot) else {
            let attempt = run.attempt.saturating_add(1);
            return Ok(unless_late(NextAttempt { slot: run.slot(), retries: 0, attempt, attempts: plan.attempts }));
        };
        // After a change of the schedule, the latest slot that has run may lie between two of ours. A retry repeats that slot too.
        if state.retry && run.slot() < period.end {
            return Ok(Self::Begin(NextAttempt::retry_of(run)));
        }
        Ok(Self::Skip(skip))
    }

    /// The run that a trigger asks for.
    pub(super) fn for_trigger(plan: &Plan, state: &State, period: Range<Micros>, clock: &Clock) -> Result<Self> {
        let slot = period.start;
        // A further attempt and a retry come first, because a slot gets no further attempt after a triggered run.
        if let Self::Begin(next) = Self::for_slot(plan, state, period, clock)?
            && (next.attempt > 1 || state.retry)
        {
            return Ok(Self::Begin(next));
        }
        if state.has_trigger_at(clock.now()) {
            return Ok(Self::Begin(NextAttempt::triggered(state.run.as_ref(), slot)));
        }
        Ok(Self::Skip(Skip::Done))
    }
}

/// Why the slot gets no further attempt without a retry. `run` is the latest attempt, at this slot or at a later one.
fn why_finished(plan: &Plan, run: &Record, slot: Micros) -> Option<Skip> {
    if run.slot() > slot {
        Some(Skip::Superseded)
    } else if run.has_succeeded() {
        Some(Skip::Done)
    } else if run.attempt >= plan.attempts || run.retries > 0 {
        Some(Skip::NoAttemptsLeft)
    } else {
        None
    }
}

/// The error for a run whose slot is in the future.
fn blocked_by(plan: &Plan, run: &Record, clock: &Clock) -> Error {
    let key = &plan.key;
    let host = &run.host;
    let ahead = clock.until(run.slot()).as_secs();
    let message = format!(
        "the job {key:?} was not started: {host:?} has run a slot that is {ahead}s in the future. Check the \
         clocks. If that run had the wrong time, use `tenure jobs forget`"
    );
    Error::new(ErrorKind::Mismatch, message)
}
