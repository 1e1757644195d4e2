//! The slots of a job that did not run, in bounded space.
//!
//! The job's state names the first slot that has not begun. Before a machine moves that mark past a slot without an attempt, it adds
//! the slot to a [companion](super::companion). So a crash between the two writes loses no slot.
//!
//! The latest slot of a gap may still run, as after a resume. Each reader and writer takes it out of the gap then.

use std::fmt;
use std::ops::Range;
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

use super::companion::fits;
use super::schedule::Schedule;
use super::state::{MAX_TEXT, Record, shorten};
use crate::base::error::Result;
use crate::client::info::time;
use crate::record::Micros;

/// Slots in a row that did not run.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Gap {
    /// The first of the slots.
    pub first: SystemTime,
    /// The last of the slots.
    pub last: SystemTime,
    /// Their number; `None` if a cron expression had more than 1,000 of them at once.
    pub slots: Option<u64>,
    /// Why they did not run.
    pub reason: GapReason,
    /// More about the reason, such as the store's error. Only the latest gaps keep it.
    pub detail: Option<String>,
}

impl Gap {
    /// The reason and the detail, in words.
    pub fn cause(&self) -> String {
        self.detail.iter().fold(self.reason.to_string(), |reason, detail| format!("{reason}: {detail}"))
    }
}

/// Why slots did not run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum GapReason {
    /// The job was [paused](super::Job::pause).
    Paused,
    /// The slot was older than [`late`](super::Job::late) allows.
    TooLate,
    /// The job got another schedule.
    ScheduleChanged,
    /// An earlier run had not ended, or somebody else held the job's lock.
    Busy,
    /// The store failed.
    StoreFailed,
    /// `tenure cron` ran as many other jobs as `--parallel` allows.
    NoRoom,
    /// The cause is unknown. Perhaps no machine kept the schedule, or the machine that tried could not record why it failed.
    #[default]
    NotStarted,
    /// Old gaps with different reasons were joined to save space. Some slots between them may have run.
    Various,
    /// A machine could not start a process for the job.
    CannotStart,
}

/// Each reason, its name in the store and in JSON, and its words.
const REASONS: [(GapReason, &str, &str); 9] = [
    (GapReason::Paused, "paused", "the job was paused"),
    (GapReason::TooLate, "too-late", "it was later than the job allows"),
    (GapReason::ScheduleChanged, "schedule-changed", "the schedule was changed"),
    (GapReason::Busy, "busy", "an earlier run or another holder had the job's lock"),
    (GapReason::StoreFailed, "store-failed", "the store failed"),
    (GapReason::NoRoom, "no-room", "other jobs used all of --parallel"),
    (GapReason::NotStarted, "not-started", "the cause is unknown"),
    (GapReason::Various, "various", "older gaps, whose reasons are no longer kept"),
    (GapReason::CannotStart, "cannot-start", "a machine could not start it"),
];

impl GapReason {
    /// Whether the user has asked for it. Otherwise the slots were *missed*.
    pub fn is_skipped(self) -> bool {
        matches!(self, Self::Paused | Self::TooLate | Self::ScheduleChanged)
    }

    /// A name for programs, such as `too-late`.
    pub fn as_str(self) -> &'static str {
        REASONS[self as usize].1
    }
}

impl fmt::Display for GapReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(REASONS[*self as usize].2)
    }
}

/// A gap as it is stored, with short names. It also serves as the cause of all slots between two times.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Entry {
    #[serde(rename = "f")]
    first: Micros,
    #[serde(rename = "l")]
    last: Micros,
    #[serde(rename = "n")]
    slots: Option<u64>,
    #[serde(rename = "r")]
    reason: String,
    #[serde(rename = "d", default, skip_serializing_if = "Option::is_none")]
    detail: Option<String>,
}

impl Entry {
    pub(super) fn cause(time: Range<Micros>, reason: GapReason, detail: Option<&str>) -> Self {
        let (reason, detail) = (reason.as_str().to_owned(), detail.map(|detail| shorten(detail, MAX_TEXT)));
        Self { first: time.start, last: time.end.saturating_sub(1), slots: None, reason, detail }
    }

    fn extend(&mut self, later: &Self) {
        (self.last, self.detail) = (later.last, later.detail.clone().or(self.detail.take()));
        self.slots = self.slots.zip(later.slots).map(|(ours, theirs)| ours.saturating_add(theirs));
    }
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Gaps {
    /// The oldest first.
    entries: Vec<Entry>,
    /// The slot before the latest one of the newest gap. With it, a reader needs no calendar.
    before_last: Micros,
    /// Why a machine could not start the present slot. That machine may be gone by the time that the slot is missed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    tried: Option<Entry>,
}

impl Gaps {
    /// Takes out the slot of the latest attempt.
    pub(super) fn without(mut self, run: Option<&Record>) -> Self {
        let Some(at) = self.entries.iter().position(|entry| Some(entry.last) == run.map(Record::slot)) else {
            return self;
        };
        let entry = &mut self.entries[at];
        if entry.first == entry.last {
            self.entries.remove(at);
        } else if self.before_last < entry.last {
            (entry.last, entry.slots) = (self.before_last, entry.slots.map(|slots| slots.saturating_sub(1)));
        }
        self
    }

    /// Drops the gaps after that time. They were recorded with a wrong clock, and would hide all gaps before them.
    pub(super) fn cut_at(&mut self, time: Micros) {
        self.entries.retain(|entry| entry.last <= time);
    }

    /// Adds the slots in a range that begins with one, unless they are there. Each gets the first of the causes that covers it.
    /// `run` is the latest attempt.
    pub(super) fn add(
        &mut self,
        schedule: &Schedule,
        slots: Range<Micros>,
        run: Option<&Record>,
        causes: &[Entry],
        otherwise: Option<(GapReason, Option<&str>)>,
    ) -> Result<()> {
        let (reason, detail) = otherwise.unwrap_or_default();
        let (tried, unknown) = (self.tried.clone(), Entry::cause(slots.clone(), reason, detail));
        // A run outside the schedule uses up no slot. It still ends a gap, so that the next missed slot raises an alert.
        let extra_run = run.filter(|run| run.retries > 0).map(|run| run.started);
        let causes = || causes.iter().chain(&tried);
        loop {
            let newest = self.entries.last().map(|newest| schedule.around(newest.last)).transpose()?;
            let first = slots.start.max(newest.map_or(0, |(_, next)| next));
            if first >= slots.end {
                return Ok(());
            }
            let cause = causes().find(|cause| (cause.first..=cause.last).contains(&first)).unwrap_or(&unknown);
            let end = causes().map(|other| other.first).filter(|start| *start > first).fold(slots.end, Micros::min);
            let last = schedule.around(cause.last.min(end - 1))?.0.max(first);
            let entry = Entry { first, last, slots: schedule.count(first, last), ..cause.clone() };
            self.before_last = schedule.around(last.saturating_sub(1))?.0;
            // During a roll-out, the gap may end with a slot of another schedule. If that is in the range, nothing has run since.
            let is_continued = |gap: &Entry| gap.last >= slots.start || newest == Some((gap.last, first));
            let is_ended = |gap: &Entry| extra_run.is_some_and(|started| (gap.last..first).contains(&started));
            match self.entries.last_mut() {
                Some(gap) if gap.reason == entry.reason && is_continued(gap) && !is_ended(gap) => gap.extend(&entry),
                _ => self.entries.push(entry),
            }
            self.tried.take_if(|tried| tried.first <= last);
            self.shrink();
        }
    }

    /// Keeps the cause of the present slot. The first machine's stays, or machines with different ones would write in turn.
    pub(super) fn keep_cause(&mut self, cause: Entry) {
        if self.tried.as_ref().is_none_or(|tried| tried.first != cause.first) {
            self.tried = Some(cause);
            self.shrink();
        }
    }

    /// Makes it fit into a note. The details of earlier gaps go first, and then the oldest gaps are joined.
    fn shrink(&mut self) {
        while !fits(self, 0) {
            let (count, mut all) = (self.entries.len(), self.entries.iter_mut().chain(&mut self.tried).enumerate());
            if all.any(|(n, entry)| (n + 1 < count || count <= 4) && entry.detail.take().is_some()) {
                continue;
            }
            let [oldest, second, ..] = &mut self.entries[..] else { return };
            oldest.extend(second);
            if oldest.reason != second.reason {
                GapReason::Various.as_str().clone_into(&mut oldest.reason);
            }
            self.entries.remove(1);
        }
    }

    pub(super) fn latest_reason(&self) -> Option<GapReason> {
        self.clone().shown(None).first().map(|gap| gap.reason)
    }

    /// The gaps, the newest first. `run` is the latest attempt.
    pub(super) fn shown(self, run: Option<&Record>) -> Vec<Gap> {
        let gap = |Entry { first, last, slots, reason, detail }| {
            let reason = REASONS.iter().find(|known| known.1 == reason).map_or(GapReason::Various, |known| known.0);
            Gap { first: time(first), last: time(last), slots, reason, detail }
        };
        self.without(run).entries.into_iter().rev().map(gap).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_reason_keeps_its_stored_name() {
        let names = [
            (GapReason::Paused, "paused"),
            (GapReason::TooLate, "too-late"),
            (GapReason::ScheduleChanged, "schedule-changed"),
            (GapReason::Busy, "busy"),
            (GapReason::StoreFailed, "store-failed"),
            (GapReason::NoRoom, "no-room"),
            (GapReason::NotStarted, "not-started"),
            (GapReason::Various, "various"),
            (GapReason::CannotStart, "cannot-start"),
        ];
        for (reason, name) in names {
            let stored = format!(r#"{{"entries":[{{"f":1,"l":2,"n":null,"r":"{name}","d":"why"}}],"before_last":4}}"#);
            let gaps = Gaps { entries: vec![Entry::cause(1..3, reason, Some("why"))], before_last: 4, tried: None };
            assert_eq!(serde_json::to_string(&gaps).unwrap(), stored);
            assert_eq!(serde_json::from_str::<Gaps>(&stored).unwrap().latest_reason(), Some(reason));
        }
    }
}
