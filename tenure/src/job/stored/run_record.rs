//! The record of one attempt, as it's kept in the job's [state](super::state).
//!
//! Every release has to read the stored form and agree on its order, so that form encodes the attempt's [`Kind`] and
//! [`Phase`] in plain numbers. Only this file knows how.

use std::ops::Not;

use serde::{Deserialize, Serialize};

use crate::job::time::clock::timestamp;
use crate::record::{Micros, RequestId};

/// The maximum number of attempts per slot, not counting retries.
pub(in crate::job) const MAX_ATTEMPTS: u32 = 1_000;
/// Each [round](RunRecord::round) adds a microsecond to the stored slot, which must stay before the next slot. The
/// shortest period is 10 ms.
pub(in crate::job) const MAX_RETRIES: u64 = 9_999;
/// The cause of an attempt that recorded no end.
pub(in crate::job) const INTERRUPTED: &str = "its process died or was cut off";
/// Up to storage format 9, this phrase in an attempt's cause is the only sign of [`Leftovers`].
const FORMAT_9_LEFTOVERS: &str = "; its remaining processes kept the lock";

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(from = "Stored", into = "Stored")]
pub(in crate::job) struct RunRecord {
    /// A triggered run keeps the `slot` and the `attempt` of the record before it.
    pub(in crate::job) slot: Micros,
    pub(in crate::job) attempt: u32,
    pub(in crate::job) kind: Kind,
    pub(in crate::job) phase: Phase,
    /// The id of the request that holds the lock for it.
    pub(in crate::job) request: String,
    pub(in crate::job) fence: u64,
    pub(in crate::job) host: String,
    pub(in crate::job) pid: u32,
    pub(in crate::job) started: Micros,
    /// The `warn_after` option of its machine.
    pub(in crate::job) warn_after: Option<Micros>,
    /// This isn't a phase, because an attempt can end in any way after the request.
    pub(in crate::job) stop: Option<StopRequest>,
    /// The application that made it, if that was named explicitly. The history's entries can't carry this, because
    /// earlier releases couldn't read them with another field.
    pub(in crate::job) app: Option<String>,
    /// The past slot that a triggered run repeats. For the history's entries, it's in [another note](super::reruns).
    pub(in crate::job) rerun: Option<Micros>,
}

/// Why an attempt was made, and whether another one may follow.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(in crate::job) enum Kind {
    /// One of the slot's own attempts, of which its machine allows this many.
    Scheduled { attempts: u32 },
    /// No attempt follows, whatever the machines allow. It's an operator's retry, or has accepted a stop.
    Last { round: u64 },
    /// A run outside the schedule.
    Triggered { round: u64 },
}

impl Default for Kind {
    fn default() -> Self {
        Self::Scheduled { attempts: 1 }
    }
}

#[derive(Clone, Debug, PartialEq)]
pub(in crate::job) enum Phase {
    /// No end is recorded. Only the job's lock tells whether the attempt is running or was interrupted.
    Begun {
        /// Set if an operator is about to break its lock, or has done so.
        break_cause: Option<String>,
    },
    Succeeded(End),
    Failed {
        end: End,
        cause: String,
        leftovers: Leftovers,
        /// How long after its end the slot's next attempt is due, by its machine's options. This is only for display.
        delay: Option<Micros>,
    },
}

impl Default for Phase {
    fn default() -> Self {
        Self::Begun { break_cause: None }
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(in crate::job) struct End {
    pub(in crate::job) at: Micros,
    pub(in crate::job) exit_code: Option<u8>,
}

/// The processes of a failed command that were still alive when the failure was recorded.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(in crate::job) enum Leftovers {
    None,
    /// They may still be working, and keep the job's lock held until they exit.
    Alive,
    /// They have exited while the attempt still held the lock.
    Gone,
}

/// An operator's request to [stop](crate::job::operator::stop) an attempt.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(in crate::job) struct StopRequest {
    pub(in crate::job) by: String,
    /// `None` leaves the grace period to the attempt, which fills it in when it accepts the request.
    pub(in crate::job) grace_ms: Option<u64>,
    #[serde(default, rename = "accepted", skip_serializing_if = "Not::not")]
    pub(in crate::job) is_accepted: bool,
}

/// Identifies an attempt. Later attempts have higher ids, even if a clock was set back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::job) struct AttemptId {
    pub(in crate::job) fence: u64,
    pub(in crate::job) attempt: u32,
}

/// The numbers of an attempt as users see them. For a triggered run, they differ from the stored ones.
pub(in crate::job) struct ShownNumbers {
    pub(in crate::job) slot: Micros,
    pub(in crate::job) attempt: u32,
    pub(in crate::job) attempts: u32,
}

impl RunRecord {
    /// How many retries, triggers and stops the slot has had.
    pub(in crate::job) fn round(&self) -> u64 {
        match self.kind {
            Kind::Scheduled { .. } => 0,
            Kind::Last { round } | Kind::Triggered { round } => round,
        }
    }

    /// Orders the records of a job before their steps do. No step is higher than a success, so whatever follows one in
    /// the same slot needs a higher position.
    pub(in crate::job) fn position(&self) -> Micros {
        self.slot.saturating_add(self.round())
    }

    /// The state's version without its revision. Each attempt has two steps: started and failed.
    pub(super) fn step(&self) -> u128 {
        let began = 2 * self.attempt.min(MAX_ATTEMPTS);
        let step = match self.phase {
            Phase::Begun { .. } => began,
            Phase::Failed { .. } => began + 1,
            Phase::Succeeded(_) => u32::MAX,
        };
        (u128::from(self.position()) << 32) | u128::from(step)
    }

    /// Lowering `attempts` isn't enough for this, because each machine compares the attempt number with its own option.
    pub(in crate::job) fn make_last_of_slot(&mut self) {
        if let Kind::Scheduled { .. } = self.kind {
            self.kind = Kind::Last { round: 1 };
        }
    }

    /// How many more attempts its machine allows.
    pub(in crate::job) fn attempts_left(&self) -> u32 {
        match self.kind {
            Kind::Scheduled { attempts } => attempts.saturating_sub(self.attempt),
            Kind::Last { .. } | Kind::Triggered { .. } => 0,
        }
    }

    /// When the slot's next attempt is due, if this one has failed and expects one.
    pub(super) fn next_attempt(&self) -> Option<Micros> {
        let Phase::Failed { end, delay: Some(delay), .. } = self.phase else { return None };
        // A stop may have taken the remaining attempts away since the delay was calculated.
        (self.attempts_left() > 0).then(|| end.at.saturating_add(delay))
    }

    pub(in crate::job) fn is_triggered(&self) -> bool {
        matches!(self.kind, Kind::Triggered { .. })
    }

    /// Whether this attempt consumes a trigger. Between two attempts at a slot, a trigger only starts the next sooner.
    pub(in crate::job) fn answers_trigger(&self) -> bool {
        self.rerun.is_none() && (self.is_triggered() || self.attempt > 1)
    }

    pub(in crate::job) fn shown_numbers(&self) -> ShownNumbers {
        let Self { slot, attempt, .. } = *self;
        match self.kind {
            Kind::Scheduled { attempts } => ShownNumbers { slot, attempt, attempts },
            Kind::Last { .. } => ShownNumbers { slot, attempt, attempts: attempt },
            // Without a slot to rerun, use its start time, so that the slot is unique.
            Kind::Triggered { .. } => {
                ShownNumbers { slot: self.rerun.unwrap_or(self.started), attempt: 1, attempts: 1 }
            }
        }
    }

    pub(in crate::job) fn describe(&self) -> String {
        format!("the run that began at {:.0} on {:?}", timestamp(self.started), self.host)
    }

    pub(in crate::job) fn holder(&self) -> Option<RequestId> {
        RequestId::parse(&self.request).map(RequestId::without_attempt)
    }

    pub(in crate::job) fn id(&self) -> AttemptId {
        AttemptId { fence: self.fence, attempt: self.attempt }
    }

    /// The id alone isn't enough: if the lock fails, two machines may share a fence, but never a request.
    pub(in crate::job) fn is_same_attempt_by_same_holder(&self, other: &Self) -> bool {
        self.request == other.request && self.id() == other.id()
    }

    pub(in crate::job) fn end(&self) -> Option<End> {
        match self.phase {
            Phase::Begun { .. } => None,
            Phase::Succeeded(end) | Phase::Failed { end, .. } => Some(end),
        }
    }

    pub(in crate::job) fn ended(&self) -> Option<Micros> {
        self.end().map(|end| end.at)
    }

    pub(in crate::job) fn has_ended(&self) -> bool {
        self.end().is_some()
    }

    pub(in crate::job) fn duration(&self) -> Option<Micros> {
        self.ended().map(|ended| ended.saturating_sub(self.started))
    }

    pub(in crate::job) fn has_succeeded(&self) -> bool {
        matches!(self.phase, Phase::Succeeded(_))
    }

    /// Whether it failed with [`Leftovers`], even if they're gone by now.
    pub(in crate::job) fn has_leftovers(&self) -> bool {
        matches!(self.phase, Phase::Failed { leftovers: Leftovers::Alive | Leftovers::Gone, .. })
    }

    /// Whether the work may still be running, as far as the record shows.
    pub(in crate::job) fn may_still_work(&self) -> bool {
        matches!(self.phase, Phase::Begun { .. } | Phase::Failed { leftovers: Leftovers::Alive, .. })
    }

    /// The cause of its failure, or of the break that is going to end it.
    pub(in crate::job) fn error(&self) -> Option<&str> {
        match &self.phase {
            Phase::Begun { break_cause } => break_cause.as_deref(),
            Phase::Succeeded(_) => None,
            Phase::Failed { cause, .. } => Some(cause),
        }
    }

    pub(in crate::job) fn error_mut(&mut self) -> Option<&mut String> {
        match &mut self.phase {
            Phase::Begun { break_cause } => break_cause.as_mut(),
            Phase::Succeeded(_) => None,
            Phase::Failed { cause, .. } => Some(cause),
        }
    }

    /// Why an attempt that no longer holds the lock didn't succeed.
    pub(in crate::job) fn failure(&self) -> Option<String> {
        (!self.has_succeeded()).then(|| self.error().unwrap_or(INTERRUPTED).to_owned())
    }

    /// The stored number of attempts, in which 0 marks a triggered run. A new field wouldn't work for that, because
    /// earlier releases would drop it.
    fn stored_attempts(&self) -> u32 {
        if self.is_triggered() { 0 } else { self.shown_numbers().attempts }
    }
}

pub(in crate::job) fn cause_of_break(by: &str) -> String {
    format!("lock broken by {by}")
}

/// The form of a record in the job's state.
#[derive(Default, Serialize, Deserialize)]
struct Stored {
    #[serde(rename = "slot")]
    position: Micros,
    #[serde(default, skip_serializing_if = "is_zero")]
    retries: u64,
    attempt: u32,
    attempts: u32,
    request: String,
    fence: u64,
    host: String,
    pid: u32,
    started: Micros,
    ended: Option<Micros>,
    exit_code: Option<u8>,
    error: Option<String>,
    /// Since storage format 10, this is set for every failure.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    leftovers: Option<bool>,
    #[serde(default, skip_serializing_if = "Not::not")]
    gone: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    delay: Option<Micros>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    warn_after: Option<Micros>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    stop: Option<StopRequest>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    app: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    rerun: Option<Micros>,
}

pub(super) fn is_zero(number: &u64) -> bool {
    *number == 0
}

impl Stored {
    fn kind(&self) -> Kind {
        match (self.attempts, self.retries) {
            (0, round) => Kind::Triggered { round },
            (attempts, 0) => Kind::Scheduled { attempts },
            (_, round) => Kind::Last { round },
        }
    }

    fn phase(&self) -> Phase {
        let Some(at) = self.ended else { return Phase::Begun { break_cause: self.error.clone() } };
        let end = End { at, exit_code: self.exit_code };
        let Some(cause) = self.error.clone() else { return Phase::Succeeded(end) };

        let has_leftovers = self.leftovers.unwrap_or_else(|| cause.contains(FORMAT_9_LEFTOVERS));
        let leftovers = match (has_leftovers, self.gone) {
            (false, _) => Leftovers::None,
            (true, false) => Leftovers::Alive,
            (true, true) => Leftovers::Gone,
        };
        Phase::Failed { end, cause, leftovers, delay: self.delay }
    }
}

impl From<Stored> for RunRecord {
    fn from(stored: Stored) -> Self {
        let slot = stored.position.saturating_sub(stored.retries);
        let kind = stored.kind();
        let phase = stored.phase();
        let Stored { attempt, request, fence, host, pid, started, warn_after, stop, app, rerun, .. } = stored;
        Self { slot, attempt, kind, phase, request, fence, host, pid, started, warn_after, stop, app, rerun }
    }
}

impl From<RunRecord> for Stored {
    fn from(run: RunRecord) -> Self {
        let (leftovers, delay) = match run.phase {
            Phase::Failed { leftovers, delay, .. } => (Some(leftovers), delay),
            Phase::Begun { .. } | Phase::Succeeded(_) => (None, None),
        };
        Self {
            position: run.position(),
            retries: run.round(),
            attempt: run.attempt,
            attempts: run.stored_attempts(),
            ended: run.ended(),
            exit_code: run.end().and_then(|end| end.exit_code),
            error: run.error().map(str::to_owned),
            leftovers: leftovers.map(|leftovers| leftovers != Leftovers::None),
            gone: leftovers == Some(Leftovers::Gone),
            delay,
            request: run.request,
            fence: run.fence,
            host: run.host,
            pid: run.pid,
            started: run.started,
            warn_after: run.warn_after,
            stop: run.stop,
            app: run.app,
            rerun: run.rerun,
        }
    }
}

/// The form of a record in the job's [history](super::pages), which omits the names and some of the fields.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(from = "StoredCompact", into = "StoredCompact")]
pub(in crate::job) struct Compact(pub(super) RunRecord);

/// The slot, attempt, attempts, fence and pid, the time from the slot to the start, the duration, and the exit code,
/// host and error.
type StoredCompact = (Micros, u32, u32, u64, u32, i64, Option<Micros>, Option<u8>, String, Option<String>);

impl From<StoredCompact> for Compact {
    fn from(compact: StoredCompact) -> Self {
        let (position, attempt, attempts, fence, pid, lateness, duration, exit_code, host, error) = compact;
        let started = position.wrapping_add_signed(lateness);
        let ended = duration.map(|duration| started.saturating_add(duration));
        let rest = Stored::default();
        Self(Stored { position, attempt, attempts, fence, host, pid, started, ended, exit_code, error, ..rest }.into())
    }
}

impl From<Compact> for StoredCompact {
    fn from(Compact(run): Compact) -> Self {
        let slot = run.slot;
        let lateness = run.started.wrapping_sub(slot) as i64;
        let duration = run.duration();
        let Stored { attempt, attempts, fence, pid, exit_code, host, error, .. } = run.into();
        (slot, attempt, attempts, fence, pid, lateness, duration, exit_code, host, error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_and_phase_keeps_its_stored_form() {
        let end = End { at: 7, exit_code: Some(1) };
        let failed = |leftovers, delay| Phase::Failed { end, cause: "x".to_owned(), leftovers, delay };
        let kinds = [
            (r#""slot":100,"attempt":2,"attempts":3"#, Kind::Scheduled { attempts: 3 }),
            (r#""slot":101,"retries":1,"attempt":2,"attempts":2"#, Kind::Last { round: 1 }),
            (r#""slot":104,"retries":4,"attempt":2,"attempts":0"#, Kind::Triggered { round: 4 }),
        ];
        let phases = [
            (r#"null,"exit_code":null,"error":null"#, Phase::default()),
            (r#"null,"exit_code":null,"error":"x""#, Phase::Begun { break_cause: Some("x".to_owned()) }),
            (r#"7,"exit_code":1,"error":null"#, Phase::Succeeded(end)),
            (r#"7,"exit_code":1,"error":"x","leftovers":false,"delay":9"#, failed(Leftovers::None, Some(9))),
            (r#"7,"exit_code":1,"error":"x","leftovers":true"#, failed(Leftovers::Alive, None)),
            (r#"7,"exit_code":1,"error":"x","leftovers":true,"gone":true"#, failed(Leftovers::Gone, None)),
        ];
        for (stored_kind, kind) in kinds {
            for (stored_phase, phase) in phases.clone() {
                let holder = r#""request":"","fence":0,"host":"","pid":0,"started":0"#;
                let stored = format!(r#"{{{stored_kind},{holder},"ended":{stored_phase}}}"#);
                let run = RunRecord { slot: 100, attempt: 2, kind, phase, ..RunRecord::default() };
                assert_eq!(serde_json::to_string(&run).unwrap(), stored);
                assert_eq!(serde_json::from_str::<RunRecord>(&stored).unwrap(), run);
            }
        }
    }

    #[test]
    fn the_compact_form_is_kept() {
        let stored = r#"[1000,2,3,4,5,-6,7,8,"host","error"]"#;
        let compact: Compact = serde_json::from_str(stored).unwrap();
        let run = &compact.0;
        assert_eq!((run.slot, run.attempt, run.kind), (1_000, 2, Kind::Scheduled { attempts: 3 }));
        assert_eq!((run.fence, run.pid, run.started), (4, 5, 994));
        assert_eq!((run.end(), run.error()), (Some(End { at: 1_001, exit_code: Some(8) }), Some("error")));
        assert_eq!(serde_json::to_string(&compact).unwrap(), stored);
    }
}
