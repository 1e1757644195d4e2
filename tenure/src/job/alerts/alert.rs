//! An alert is an entry of a job's history that nobody has reported yet. Nothing here reads the store or a clock.

use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use crate::base::duration::text;
use crate::base::key::Key;
use crate::job::stored::gaps::{Gap, GapReason};
use crate::job::stored::history::History;
use crate::job::stored::info::{RunInfo, RunResult};
use crate::job::time::clock::{micros, timestamp};
use crate::record::Micros;

/// A report of a failed, interrupted or slow attempt, of consecutive missed slots, of lost data, or of a change in
/// the job's condition.
///
/// See [`Job::on_alert`](crate::job::Job::on_alert) and [`Job::on_change`](crate::job::Job::on_change). Treat its
/// strings as untrusted: anyone with write access to the store could have written them.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Alert {
    /// The job's name.
    pub job: String,
    /// What happened.
    pub event: AlertEvent,
    /// Why it happened. This only adds to the `event` for a [change](AlertEvent::is_change).
    pub reason: AlertReason,
    /// The attempt's slot, the first missed one, or the one in which data was lost.
    pub slot: SystemTime,
    /// The attempt number, or 0 if the alert isn't about an attempt.
    pub attempt: u32,
    /// The number of attempts that the slot may get. A slot can run out of time before its last attempt.
    pub attempts: u32,
    /// A description of the cause.
    pub cause: String,
    /// The attempt, if the alert is about one.
    pub run: Option<RunInfo>,
    /// A line for the log. A failed attempt has none, because its own machine has already logged it, and neither does
    /// a change.
    pub message: Option<String>,
    pub(super) id: Id,
    /// Whether `cause` names a failure of the store.
    pub(super) blames_store: bool,
    /// Whether the attempt was ended by a stop. The alert then counts as seen without being reported.
    pub(super) is_silent: bool,
}

/// What an [`Alert`] is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum AlertEvent {
    /// An attempt failed.
    Failed,
    /// An attempt lost its lock without recording a result.
    Interrupted,
    /// Slots didn't start in time, or the job is [blocked](crate::job::JobInfo::blocked).
    Missed,
    /// An attempt has exceeded [`warn_after`](crate::job::Job::warn_after), and is still running.
    Slow,
    /// The store lost data, for example in a restart, and this machine has written back the job's latest run and pause.
    ///
    /// Every machine that had to write something reports this itself.
    DataLoss,
    /// A slot was missed or has failed for good, or an attempt is slow, and the job wasn't failing before. Only
    /// [`on_change`](crate::job::Job::on_change) receives this.
    Failing,
    /// A job that was [failing](Self::Failing) has succeeded. Only [`on_change`](crate::job::Job::on_change) receives
    /// this.
    Recovered,
}

impl AlertEvent {
    /// Returns `"failed"`, `"interrupted"`, `"missed"`, `"slow"`, `"data-loss"`, `"failing"` or `"recovered"`, as the
    /// CLI passes it in `TENURE_EVENT`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Failed => "failed",
            Self::Interrupted => "interrupted",
            Self::Missed => "missed",
            Self::Slow => "slow",
            Self::DataLoss => "data-loss",
            Self::Failing => "failing",
            Self::Recovered => "recovered",
        }
    }

    /// Returns `true` for [`Failing`](Self::Failing) and [`Recovered`](Self::Recovered).
    pub fn is_change(self) -> bool {
        matches!(self, Self::Failing | Self::Recovered)
    }
}

/// Why an [`Alert`] was raised.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum AlertReason {
    /// An attempt failed.
    Failed,
    /// An attempt lost its lock without recording a result.
    Interrupted,
    /// Slots didn't start in time.
    Missed,
    /// An attempt has exceeded [`warn_after`](crate::job::Job::warn_after).
    Slow,
    /// The store lost data.
    DataLoss,
    /// A run has succeeded.
    Succeeded,
    /// The job was forgotten. Only `tenure cron` reports this reason and the ones below.
    Forgotten,
    /// The store is down, or refuses this machine.
    Outage,
    /// A job can't be read or scheduled.
    Error,
    /// Two applications use one job name, or one crontab line has two names.
    Conflict,
    /// Two daemons use one host name.
    SameHost,
    /// An outage, an error or a conflict is over.
    Ended,
}

impl AlertReason {
    /// Returns a machine-readable name, such as `"data-loss"`, as the CLI passes it in `TENURE_REASON`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Failed => "failed",
            Self::Interrupted => "interrupted",
            Self::Missed => "missed",
            Self::Slow => "slow",
            Self::DataLoss => "data-loss",
            Self::Succeeded => "succeeded",
            Self::Forgotten => "forgotten",
            Self::Outage => "outage",
            Self::Error => "error",
            Self::Conflict => "conflict",
            Self::SameHost => "same-host",
            Self::Ended => "ended",
        }
    }

    /// The event for `on_alert`, or for `on_change` if only that hears of this reason.
    fn event(self) -> AlertEvent {
        match self {
            Self::Failed => AlertEvent::Failed,
            Self::Interrupted => AlertEvent::Interrupted,
            Self::Missed => AlertEvent::Missed,
            Self::Slow => AlertEvent::Slow,
            Self::DataLoss => AlertEvent::DataLoss,
            Self::Outage | Self::Error | Self::Conflict | Self::SameHost => AlertEvent::Failing,
            Self::Succeeded | Self::Forgotten | Self::Ended => AlertEvent::Recovered,
        }
    }
}

impl Alert {
    /// Returns the history entries that need a report, oldest first within each kind.
    ///
    /// `attempts` is the job's limit per slot. `future_run` is the latest run if its slot is in the future, which
    /// blocks the job.
    pub(super) fn all(key: &Key, attempts: u32, history: &History, future_run: Option<&RunInfo>) -> Vec<Self> {
        // The last failure may be too old to be in `history.runs`. Listing it twice is harmless, because each id is
        // only reported once.
        let runs = history.runs.iter().chain(&history.last_failure);
        let mut all: Vec<Self> = runs.filter_map(|run| Self::of_attempt(key, run)).collect();
        all.extend(history.gaps.iter().filter_map(|gap| Self::of_gap(key, attempts, gap)));
        all.extend(future_run.map(|run| Self::of_future_run(key, attempts, run)));
        all.sort_by_key(|alert| alert.id);
        all
    }

    /// Returns `None` if the attempt is still running or has succeeded.
    pub(super) fn of_attempt(key: &Key, run: &RunInfo) -> Option<Self> {
        let cause = run.cause()?.to_owned();
        if run.result != RunResult::Interrupted {
            return Some(Self::about_run(key, run, Kind::Attempt, AlertReason::Failed, cause));
        }

        let slot = timestamp(micros(run.slot));
        let message = format!("the job {key:?} was interrupted on {:?}, in the slot {slot}: {cause}", run.host);
        Some(Self {
            message: Some(message),
            ..Self::about_run(key, run, Kind::Attempt, AlertReason::Interrupted, cause)
        })
    }

    /// The alert for an attempt that is still running after `limit`.
    pub(super) fn of_slow_attempt(key: &Key, run: &RunInfo, limit: Duration) -> Self {
        let cause = format!("still running on {:?} after {}", run.host, text(limit));
        let message = format!("the job {key:?} is {cause}");
        Self { message: Some(message), ..Self::about_run(key, run, Kind::Slow, AlertReason::Slow, cause) }
    }

    fn about_run(key: &Key, run: &RunInfo, kind: Kind, reason: AlertReason, cause: String) -> Self {
        Self {
            job: key.as_str().to_owned(),
            event: reason.event(),
            reason,
            slot: run.slot,
            attempt: run.attempt,
            attempts: run.attempts,
            cause,
            run: Some(run.clone()),
            message: None,
            id: Id { kind, position: Position::of_run(run) },
            blames_store: false,
            is_silent: false,
        }
    }

    /// The alert for missed slots. `None` if the slots were skipped.
    pub(super) fn of_gap(key: &Key, attempts: u32, gap: &Gap) -> Option<Self> {
        // Old gaps are merged into one with the reason `Various` to save space. It may include slots that were skipped
        // or that ran, so don't report it as missed.
        if gap.reason.is_skipped() || gap.reason == GapReason::Various {
            return None;
        }

        let first = timestamp(micros(gap.first));
        let last = timestamp(micros(gap.last));
        let slots = if gap.last > gap.first {
            format!("the slot {first} and those up to {last}")
        } else {
            format!("the slot {first}")
        };
        let cause = format!("overdue: {slots} didn't start in time: {}", gap.cause());

        let id = Id { kind: Kind::Gap, position: Position::of_slot(micros(gap.first)) };
        let blames_store = gap.reason == GapReason::StoreFailed;
        Some(Self { blames_store, ..Self::overdue(key, attempts, gap.first, id, cause) })
    }

    /// The alert for a job that is blocked, because the slot of its latest run is in the future.
    pub(super) fn of_future_run(key: &Key, attempts: u32, run: &RunInfo) -> Self {
        let id = Id { kind: Kind::Blocked, position: Position::of_run(run) };
        let cause = "overdue: its last run had a clock that was far ahead".to_owned();
        Self::overdue(key, attempts, run.slot, id, cause)
    }

    /// Turns the alert about a failed or missed slot, or a slow attempt, into the report that the job is failing.
    pub(super) fn into_failing(self) -> Self {
        Self { event: AlertEvent::Failing, message: None, ..self }
    }

    /// The recovery report for `run`. If the history no longer has it, the time it `ended` stands in for its slot.
    pub(super) fn of_recovery(key: &Key, attempts: u32, run: Option<&RunInfo>, ended: SystemTime) -> Self {
        let cause = "a run has succeeded".to_owned();
        match run {
            Some(run) => Self::about_run(key, run, Kind::Attempt, AlertReason::Succeeded, cause),
            None => Self { attempts, ..Self::without_run(key.as_str(), AlertReason::Succeeded, ended, cause) },
        }
    }

    pub(super) fn of_data_loss(key: &Key, attempts: u32, slot: SystemTime) -> Self {
        let cause = "the store lost data, for example in a restart. The job's latest run and any pause were written back, but \
                     its history and the latest changes may be gone";
        let message = Some(format!("the job {key:?} was restored: {cause}"));
        Self { attempts, message, ..Self::without_run(key.as_str(), AlertReason::DataLoss, slot, cause.to_owned()) }
    }

    /// An alert for a slot without an attempt.
    fn overdue(key: &Key, attempts: u32, slot: SystemTime, id: Id, cause: String) -> Self {
        let message = Some(format!("the job {key:?} is {cause}"));
        Self { attempts, message, id, ..Self::without_run(key.as_str(), AlertReason::Missed, slot, cause) }
    }

    /// An alert with a placeholder for its id, which only the marks read.
    pub(super) fn without_run(name: &str, reason: AlertReason, slot: SystemTime, cause: String) -> Self {
        Self {
            job: name.to_owned(),
            event: reason.event(),
            reason,
            slot,
            attempt: 0,
            attempts: 0,
            cause,
            run: None,
            message: None,
            id: Id { kind: Kind::Gap, position: Position::default() },
            blames_store: false,
            is_silent: false,
        }
    }
}

/// Identifies an alert on all machines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Id {
    pub(super) kind: Kind,
    pub(super) position: Position,
}

/// What an alert is about. The numbers are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    /// An attempt has failed or was interrupted.
    Attempt = 0,
    /// Slots were missed.
    Gap = 1,
    /// The slot of the latest run is in the future, so nothing starts.
    Blocked = 2,
    /// An attempt has exceeded `warn_after`.
    Slow = 3,
}

/// The position of an entry among those of its kind. Later entries have higher positions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(from = "StoredPosition", into = "StoredPosition")]
pub(super) struct Position {
    /// The fence of a run, or the first slot of a gap.
    pub(super) fence_or_slot: u64,
    /// The number of a run's attempt; 0 for a gap.
    attempt: u32,
}

impl Position {
    pub(super) fn of_run(run: &RunInfo) -> Self {
        Self { fence_or_slot: run.fence.get(), attempt: run.attempt }
    }

    /// A position after all attempts with a lower fence, and before those with this one.
    pub(super) fn before_fence(fence: u64) -> Self {
        Self { fence_or_slot: fence, attempt: 0 }
    }

    /// The position of a gap that starts at this slot.
    pub(super) fn of_slot(slot: Micros) -> Self {
        Self { fence_or_slot: slot, attempt: 0 }
    }
}

type StoredPosition = (u64, u32);

impl From<StoredPosition> for Position {
    fn from((fence_or_slot, attempt): StoredPosition) -> Self {
        Self { fence_or_slot, attempt }
    }
}

impl From<Position> for StoredPosition {
    fn from(position: Position) -> Self {
        (position.fence_or_slot, position.attempt)
    }
}
