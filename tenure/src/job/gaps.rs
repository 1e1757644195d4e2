//! The slots of a job that did not run, in bounded space.
//!
//! The job's state names the first slot that has not begun. Before a machine moves that mark past a slot without an attempt, it adds
//! the slot to a [companion](super::companion). So a crash between the two writes loses no slot.
//!
//! The latest slot of a gap may still run, as after a resume. Each reader and writer takes it out of the gap then.

use std::fmt;
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

use super::clock::MAX_SKEW;
use super::companion::{Companion, Part, Purpose, fits, write_history};
use super::pause::Pause;
use super::plan::Plan;
use super::schedule::Schedule;
use super::state::{Record, State};
use crate::base::error::Result;
use crate::base::key::Key;
use crate::client::client::Client;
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
    /// Why they did not run, as far as the machine that noticed it could tell.
    pub reason: GapReason,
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
    /// No machine kept the schedule, or none could start the job.
    #[default]
    NotStarted,
    /// Old gaps with different reasons were joined to save space. Some slots between them may have run.
    Various,
}

/// Each reason, its name in the store and in JSON, and its words.
const REASONS: [(GapReason, &str, &str); 8] = [
    (GapReason::Paused, "paused", "the job was paused"),
    (GapReason::TooLate, "too-late", "it was later than the job allows"),
    (GapReason::ScheduleChanged, "schedule-changed", "the schedule was changed"),
    (GapReason::Busy, "busy", "an earlier run or another holder had the job's lock"),
    (GapReason::StoreFailed, "store-failed", "the store failed"),
    (GapReason::NoRoom, "no-room", "other jobs used all of --parallel"),
    (GapReason::NotStarted, "not-started", "no machine started the job"),
    (GapReason::Various, "various", "older gaps, whose reasons are no longer kept"),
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

/// A gap as it is stored, with short names.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Entry {
    #[serde(rename = "f")]
    first: Micros,
    #[serde(rename = "l")]
    last: Micros,
    #[serde(rename = "n")]
    slots: Option<u64>,
    #[serde(rename = "r")]
    reason: String,
}

impl Entry {
    fn extend(&mut self, later: &Self) {
        self.last = later.last;
        self.slots = self.slots.zip(later.slots).map(|(ours, theirs)| ours.saturating_add(theirs));
    }
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Gaps {
    /// The oldest first.
    entries: Vec<Entry>,
    /// The slot before the latest one of the newest gap. With it, a reader needs no calendar.
    before_last: Micros,
}

impl Gaps {
    /// Takes out the slot of the latest attempt.
    fn without(mut self, run: Option<&Record>) -> Self {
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

    /// Adds the slots from `first` on that are before `end`, unless they are there.
    fn add(&mut self, schedule: &Schedule, mut first: Micros, end: Micros, reason: GapReason) -> Result<()> {
        let after_newest = self.entries.last().map(|newest| schedule.around(newest.last)).transpose()?;
        first = first.max(after_newest.map_or(0, |(_, next)| next));
        if first >= end {
            return Ok(());
        }
        let last = schedule.around(end - 1)?.0;
        let entry = Entry { first, last, slots: schedule.count(first, last), reason: reason.as_str().to_owned() };
        self.before_last = schedule.around(last.saturating_sub(1))?.0;
        match self.entries.last_mut() {
            Some(newest) if newest.reason == entry.reason && after_newest == Some((newest.last, first)) => {
                newest.extend(&entry);
            }
            _ => self.entries.push(entry),
        }
        while self.entries.len() > 1 && !fits(self, 0) {
            let second = self.entries.remove(1);
            let oldest = &mut self.entries[0];
            oldest.extend(&second);
            if oldest.reason != second.reason {
                GapReason::Various.as_str().clone_into(&mut oldest.reason);
            }
        }
        Ok(())
    }
}

/// The gaps, the newest first. `run` is the latest attempt.
pub(super) async fn read(client: &Client, key: &Key, run: Option<&Record>) -> Result<Vec<Gap>> {
    let gaps = Companion::<Gaps>::read(client, key, Part::Gaps, Purpose::Show).await?.data.without(run);
    let gap = |Entry { first, last, slots, reason }| {
        let reason = REASONS.iter().find(|known| known.1 == reason).map_or(GapReason::Various, |known| known.0);
        Gap { first: time(first), last: time(last), slots, reason }
    };
    Ok(gaps.entries.into_iter().rev().map(gap).collect())
}

/// Records the slots that the state expects, and that the slot of `now` has superseded. `obstacle` is the reason that the caller
/// knows of. With a reason in `skipped`, it also records the slot of `now`.
pub(super) async fn record(
    plan: &Plan,
    state: &State,
    pause: &Pause,
    now: Micros,
    obstacle: GapReason,
    skipped: Option<GapReason>,
) -> Result<()> {
    let Plan { client, key, .. } = plan;
    if state.timetable.schedule.is_empty() {
        return Ok(());
    }
    let other = plan.disagreement(state).and_then(|_| Schedule::of_text(&state.timetable.schedule));
    let schedule = other.as_ref().unwrap_or(&plan.schedule);
    let (first, (present, next)) = (schedule.nearest(state.timetable.next)?, schedule.around(now)?);
    // Each reason holds for the slots before a time. The slot in which a run or a pause ends could still have been caught up.
    let slot_of = |time: Micros| schedule.around(time.clamp(first.min(now), now)).map(|(slot, _)| slot);
    let (paused, ended) = (pause.span(), state.run.as_ref().and_then(|run| run.ended).unwrap_or(0));
    let mut reasons = vec![
        (slot_of(ended.min(paused.start))?, GapReason::Busy),
        (slot_of(paused.start)?, obstacle),
        (slot_of(paused.end)?, GapReason::Paused),
        (slot_of(ended)?, GapReason::Busy),
        (present, obstacle),
    ];
    reasons.extend(skipped.map(|reason| (next, reason)));
    let complete = |old: &Gaps| {
        let mut new = old.clone().without(state.run.as_ref());
        // A gap in the future was recorded with a wrong clock, and would hide all gaps before it.
        new.entries.retain(|entry| entry.last <= next.saturating_add(MAX_SKEW.as_micros() as Micros));
        reasons.iter().try_for_each(|(end, reason)| new.add(schedule, first, *end, *reason)).ok()?;
        (new != *old).then_some(new)
    };
    let write = || async {
        Companion::read(client, key, Part::Gaps, Purpose::Decide).await?.update(client, key, complete).await
    };
    write_history(client, key, write).await.map(drop)
}
