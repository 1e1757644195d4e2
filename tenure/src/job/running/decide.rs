//! Decides what a machine does about a slot. Nothing here reads the store or a clock.
//!
//! Every caller asks twice: before it takes the job's lock, and again under the lock.

use std::fmt;
use std::ops::Range;
use std::time::Duration;

use super::memory::{Memory, Now};
use super::zone_data;
use crate::job::rules::Rules;
use crate::job::stored::run_record::{Kind, MAX_RETRIES, RunRecord};
use crate::job::stored::state::State;
use crate::record::Micros;

/// The reason a machine didn't run a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Skip {
    /// The slot has already succeeded.
    Done,
    /// The slot's last attempt has already started. That attempt may have failed, or may still be running.
    NoAttemptsLeft,
    /// A later slot has already started.
    Superseded,
    /// The slot is older than [`late`](crate::job::Job::late) allows.
    TooLate,
    /// The job is [paused](crate::job::Job::pause).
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

/// What a machine has read about its job.
#[derive(Clone)]
pub(super) struct Seen<'a> {
    pub(super) state: &'a State,
    /// From the machine's slot to the next one.
    pub(super) period: Range<Micros>,
    /// Whether the machine is responding to a trigger rather than to its slot.
    pub(super) is_triggered: bool,
    pub(super) is_paused: bool,
    /// How much longer an attempt without an end may need to record one. See `LateResults`.
    pub(super) time_for_result: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Decision {
    Start(NextAttempt),
    Wait {
        time: Duration,
        why: Wait,
    },
    Skip(Skip),
    /// A machine with a wrong clock has run a slot in the future, and nothing starts until then.
    Blocked,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Wait {
    /// This machine is done with the slot, whatever the store says.
    NextSlot,
    /// The previous attempt has failed. If it was ours, this includes the others' head start.
    Delay,
    /// The previous attempt may have succeeded during an outage.
    LateResult,
    /// The job's offset from its slot hasn't passed.
    Spread,
}

/// The attempt that may start, with the fields of its [`RunRecord`].
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct NextAttempt {
    pub(super) slot: Micros,
    pub(super) attempt: u32,
    pub(super) kind: Kind,
    pub(super) rerun: Option<Micros>,
}

impl NextAttempt {
    fn new(slot: Micros, attempt: u32, kind: Kind) -> Self {
        Self { slot, attempt, kind, rerun: None }
    }

    /// Whether this starts its slot, and no operator has asked for that. Only such an attempt waits for other jobs.
    pub(super) fn is_regular_start(&self, state: &State) -> bool {
        self.attempt == 1 && matches!(self.kind, Kind::Scheduled { .. }) && !state.has_retry_for(self.slot)
    }
}

pub(super) fn decide(rules: &Rules, memory: &Memory, seen: &Seen<'_>, now: Now) -> Decision {
    let Seen { state, period, .. } = seen;
    if !seen.is_triggered && memory.is_done_with(period.start, state) {
        return Decision::Wait {
            time: Duration::from_micros(period.end.saturating_sub(now.wall)),
            why: Wait::NextSlot,
        };
    }

    let decision = if seen.is_triggered { for_trigger(rules, seen, now.wall) } else { for_slot(rules, seen, now.wall) };
    match decision {
        Decision::Start(_) if seen.is_paused => Decision::Skip(Skip::Paused),
        Decision::Start(next) if next.is_regular_start(state) => {
            wait_for_spread(rules, memory, seen, now.wall).unwrap_or(decision)
        }
        Decision::Start(next) => wait_before(next, rules, memory, seen, now).unwrap_or(decision),
        Decision::Wait { .. } | Decision::Skip(_) | Decision::Blocked => decision,
    }
}

/// The next attempt at the slot, regardless of pauses and delays.
fn for_slot(rules: &Rules, Seen { state, period, .. }: &Seen<'_>, now: Micros) -> Decision {
    let slot = period.start;
    let is_late = rules.late.is_some_and(|late| Duration::from_micros(now.saturating_sub(slot)) > late);
    let start_unless_late = |slot: Micros, attempt: u32| {
        let is_retry = if attempt == 1 { state.has_retry_for(slot) } else { state.retry };
        if is_late && !is_retry {
            return Decision::Skip(Skip::TooLate);
        }
        // A retry may start at any time. The next attempt would be too late, so the record mustn't promise one.
        let attempts = if is_late { attempt } else { rules.attempts };
        Decision::Start(NextAttempt::new(slot, attempt, Kind::Scheduled { attempts }))
    };

    // A machine with different time zone rules may have stored this same slot under an earlier time.
    let is_this_slot_or_later = |run: &&RunRecord| run.slot >= slot || zone_data::has_begun(rules, state, slot);
    let Some(run) = state.run.as_ref().filter(is_this_slot_or_later) else { return start_unless_late(slot, 1) };
    if state.has_future_run(now) {
        return Decision::Blocked;
    }

    let attempt = run.attempt.saturating_add(1);
    let Some(skip) = why_finished(rules, state, run, slot) else { return start_unless_late(run.slot, attempt) };
    // Only an operator's retry can start the job now. It repeats the latest run, unless that belongs to a later period.
    // Don't test `run.slot == slot`: after a schedule change, the run's slot may be anywhere in the current period.
    if state.retry && run.slot < period.end {
        return Decision::Start(NextAttempt::new(run.slot, attempt, Kind::Last { round: run.round() + 1 }));
    }
    Decision::Skip(skip)
}

/// Why the slot gets no further attempt without a retry. `run` is the latest attempt, at this slot or at a later one.
fn why_finished(rules: &Rules, state: &State, run: &RunRecord, slot: Micros) -> Option<Skip> {
    match run.kind {
        _ if run.slot > slot => Some(Skip::Superseded),
        _ if run.has_succeeded() && state.previous_failure.is_none() => Some(Skip::Done),
        Kind::Scheduled { .. } if run.attempt < rules.attempts => None,
        Kind::Scheduled { .. } | Kind::Last { .. } | Kind::Triggered { .. } => Some(Skip::NoAttemptsLeft),
    }
}

/// The run that a trigger or a request for a rerun asks for, regardless of pauses. The trigger goes first.
fn for_trigger(rules: &Rules, seen: &Seen<'_>, now: Micros) -> Decision {
    let Seen { state, period, .. } = seen;
    let has_trigger = state.has_trigger_at(now);
    let rerun = if has_trigger { None } else { state.rerun_at(now) };
    match for_slot(rules, seen, now) {
        // The slot is waiting for another attempt or a retry. A triggered run would end the slot and lose that attempt.
        Decision::Start(next) if !next.is_regular_start(state) => return Decision::Start(next),
        Decision::Blocked => return Decision::Blocked,
        // The request has expired, or another machine has taken it.
        _ if !has_trigger && rerun.is_none() => return Decision::Skip(Skip::Done),
        _ => {}
    }

    let next = match &state.run {
        Some(run) => NextAttempt::new(run.slot, run.attempt, Kind::Triggered { round: run.round() + 1 }),
        // The job has never run, so we make up a slot. However many rounds follow, its position must stay before the
        // current slot, which would otherwise count as started.
        None => NextAttempt::new(period.start.saturating_sub(MAX_RETRIES + 1), 0, Kind::Triggered { round: 1 }),
    };
    Decision::Start(NextAttempt { rerun, ..next })
}

fn wait_for_spread(rules: &Rules, memory: &Memory, seen: &Seen<'_>, now: Micros) -> Option<Decision> {
    let offset = rules.spread.offset(&seen.period);
    let start = seen.period.start + offset;
    let has_waited = offset == 0 || now >= start || memory.waited_for == Some(seen.state.step());
    (!has_waited).then(|| Decision::Wait { time: Duration::from_micros(start - now), why: Wait::Spread })
}

/// Returns the wait that `next` still has ahead of it. Only an attempt that follows another at the same slot has any, and
/// an operator's request ends it.
fn wait_before(next: NextAttempt, rules: &Rules, memory: &Memory, seen: &Seen<'_>, now: Now) -> Option<Decision> {
    let Seen { state, period, time_for_result, .. } = seen;
    let follows_attempt = next.attempt > 1 && matches!(next.kind, Kind::Scheduled { .. });
    let is_asked_for = state.retry || state.has_trigger_at(now.wall);
    if !follows_attempt || is_asked_for {
        return None;
    }
    let previous = state.run.as_ref()?;
    if !previous.has_ended() && !time_for_result.is_zero() {
        return Some(Decision::Wait { time: *time_for_result, why: Wait::LateResult });
    }
    // The delay restarts when an attempt's leftovers exit, which may be after a scheduler has waited for it.
    if memory.waited_for == Some(state.step()) && !previous.has_leftovers() {
        return None;
    }

    // From our first sight of the attempt, the monotonic clock measures the delay, because a wall clock that is behind
    // the failed machine's would lengthen it. The delay after an interrupted attempt counts from its start.
    let sight = memory.first_sight_of(state).unwrap_or(now);
    let failed_at = previous.ended().unwrap_or(previous.started).min(sight.wall);
    let elapsed = Duration::from_micros(sight.wall - failed_at) + (now.moment - sight.moment);
    let delay = rules.delay.after_run(previous, failed_at, rules.last_start(period)).saturating_sub(elapsed);

    let time = delay.max(memory.others_first_until - now.moment);
    (!time.is_zero()).then_some(Decision::Wait { time, why: Wait::Delay })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::env::Moment;
    use crate::job::delay::Delay;
    use crate::job::rules::Spread;
    use crate::job::stored::run_record::{End, Leftovers, Phase};
    use crate::job::time::schedule::Schedule;

    const SECOND: Micros = 1_000_000;
    const SLOT: Micros = 600 * SECOND;

    /// Decides 10 s into a slot of a minute, which gets two attempts that are 20 s apart.
    fn decide_after(phase: Option<Phase>, change: impl FnOnce(&mut State, &mut Seen<'_>)) -> Decision {
        let schedule = Schedule::every(Duration::from_secs(60), None).unwrap();
        let delay = Delay { option: Some(Duration::from_secs(20)), has_backoff: true };
        let rules = Rules { schedule, attempts: 2, late: None, delay, spread: Spread::default() };
        let kind = Kind::Scheduled { attempts: 2 };
        let run =
            phase.map(|phase| RunRecord { slot: SLOT, attempt: 1, kind, phase, started: SLOT, ..RunRecord::default() });

        let mut state = State { run, ..State::default() };
        let period = SLOT..SLOT + 60 * SECOND;
        let placeholder = State::default();
        let mut seen = Seen {
            state: &placeholder,
            period,
            is_triggered: false,
            is_paused: false,
            time_for_result: Duration::ZERO,
        };
        change(&mut state, &mut seen);
        let now = Now { wall: SLOT + 10 * SECOND, moment: Moment::default() };
        decide(&rules, &Memory::default(), &Seen { state: &state, ..seen }, now)
    }

    #[test]
    fn each_state_of_a_slot_has_its_decision() {
        let end = End { at: SLOT + 5 * SECOND, exit_code: None };
        let failed = Some(Phase::Failed { end, cause: String::new(), leftovers: Leftovers::None, delay: None });
        let succeeded = Some(Phase::Succeeded(end));
        let unfinished = Some(Phase::default());
        let start = |attempt, kind| Decision::Start(NextAttempt::new(SLOT, attempt, kind));
        let wait = |seconds, why| Decision::Wait { time: Duration::from_secs(seconds), why };
        let scheduled = Kind::Scheduled { attempts: 2 };
        let trigger = |state: &mut State, seen: &mut Seen<'_>| {
            state.trigger = Some(Micros::MAX);
            seen.is_triggered = true;
        };
        let outage = |_: &mut State, seen: &mut Seen<'_>| seen.time_for_result = Duration::from_secs(3);

        assert_eq!(decide_after(None, |_, _| ()), start(1, scheduled));
        assert_eq!(decide_after(None, outage), start(1, scheduled));
        assert_eq!(decide_after(None, |_, seen| seen.is_paused = true), Decision::Skip(Skip::Paused));
        assert_eq!(decide_after(unfinished.clone(), |_, _| ()), wait(10, Wait::Delay));
        assert_eq!(decide_after(unfinished, outage), wait(3, Wait::LateResult));
        assert_eq!(decide_after(failed.clone(), outage), wait(15, Wait::Delay));
        assert_eq!(decide_after(failed.clone(), |state, _| state.retry = true), start(2, scheduled));
        assert_eq!(decide_after(failed, trigger), start(2, scheduled));
        assert_eq!(decide_after(succeeded.clone(), |_, _| ()), Decision::Skip(Skip::Done));
        assert_eq!(decide_after(succeeded.clone(), |state, _| state.retry = true), start(2, Kind::Last { round: 1 }));
        assert_eq!(decide_after(succeeded, trigger), start(1, Kind::Triggered { round: 1 }));
    }
}
