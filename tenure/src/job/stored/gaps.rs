//! Records the slots of a job that didn't run, within the size limit of one note.
//!
//! The job's state holds the first slot that hasn't started. A machine adds a slot to the gaps before it advances the
//! state past it, so a crash between the two writes can't lose a slot.
//!
//! A gap's last slot may still run, for example after a resume. Every reader and writer then removes it from the gap.

use std::fmt;
use std::ops::Range;
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

use super::companion::fits;
use super::run_record::RunRecord;
use super::text::{MAX_TEXT, shorten};
use crate::base::error::Result;
use crate::client::info::to_system_time;
use crate::job::time::schedule::Schedule;
use crate::record::Micros;

/// If even this few gaps don't fit in a note, the newest loses its detail before any are merged.
const FEW_GAPS: usize = 4;

/// One or more consecutive slots that didn't run.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Gap {
    /// The first slot in the gap.
    pub first: SystemTime,
    /// The last slot in the gap.
    pub last: SystemTime,
    /// The number of slots, or `None` if more than 1,000 slots of a cron schedule were recorded at once.
    pub slots: Option<u64>,
    /// Why the slots didn't run.
    pub reason: GapReason,
    /// Details about the reason, such as the store's error message. Only the most recent gaps keep this.
    pub detail: Option<String>,
}

impl Gap {
    /// Returns a human-readable description of the reason, including any details.
    pub fn cause(&self) -> String {
        match &self.detail {
            // With a detail, the cause isn't unknown after all.
            Some(detail) if self.reason == GapReason::NotStarted => detail.clone(),
            Some(detail) => format!("{}: {detail}", self.reason),
            None => self.reason.to_string(),
        }
    }
}

/// The reason the slots in a [`Gap`] didn't run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum GapReason {
    /// The job was [paused](crate::job::Job::pause).
    Paused,
    /// The slot was older than [`late`](crate::job::Job::late) allows.
    TooLate,
    /// The job's schedule was changed.
    ScheduleChanged,
    /// An earlier run hadn't finished, or someone else held the job's lock.
    Busy,
    /// The store failed.
    StoreFailed,
    /// `tenure cron` was already running as many jobs as `--parallel` allows.
    NoRoom,
    /// The cause is unknown. It may be that no machine was following the schedule, or that the machine that tried
    /// couldn't record why it failed.
    #[default]
    NotStarted,
    /// Old gaps with different reasons were merged to save space. Some of the slots between them may have run.
    Various,
    /// A machine couldn't spawn a process for the job.
    CannotStart,
}

impl GapReason {
    const ALL: [Self; 9] = [
        Self::Paused,
        Self::TooLate,
        Self::ScheduleChanged,
        Self::Busy,
        Self::StoreFailed,
        Self::NoRoom,
        Self::NotStarted,
        Self::Various,
        Self::CannotStart,
    ];

    /// Returns `true` if the slots were skipped on purpose, and `false` if they were *missed*.
    pub fn is_skipped(self) -> bool {
        matches!(self, Self::Paused | Self::TooLate | Self::ScheduleChanged)
    }

    /// Returns a machine-readable name, such as `too-late`.
    pub fn as_str(self) -> &'static str {
        // These names are stored, so they must not change.
        match self {
            Self::Paused => "paused",
            Self::TooLate => "too-late",
            Self::ScheduleChanged => "schedule-changed",
            Self::Busy => "busy",
            Self::StoreFailed => "store-failed",
            Self::NoRoom => "no-room",
            Self::NotStarted => "not-started",
            Self::Various => "various",
            Self::CannotStart => "cannot-start",
        }
    }

    /// Parses a stored name. An unknown one counts as [`Various`](Self::Various).
    fn of_name(name: &str) -> Self {
        Self::ALL.into_iter().find(|reason| reason.as_str() == name).unwrap_or(Self::Various)
    }
}

impl fmt::Display for GapReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Paused => "the job was paused",
            Self::TooLate => "it was later than the job allows",
            Self::ScheduleChanged => "the schedule was changed",
            Self::Busy => "an earlier run or another holder had the job's lock",
            Self::StoreFailed => "the store failed",
            Self::NoRoom => "other jobs used all of --parallel",
            Self::NotStarted => "the cause is unknown",
            Self::Various => "older gaps, whose reasons are no longer kept",
            Self::CannotStart => "a machine could not start it",
        })
    }
}

/// The reason for slots that no cause covers.
#[derive(Clone, Copy)]
pub(in crate::job) struct Fallback {
    pub(in crate::job) reason: GapReason,
    pub(in crate::job) detail: Option<&'static str>,
}

impl Fallback {
    pub(in crate::job) const UNKNOWN: Self = Self { reason: GapReason::NotStarted, detail: None };
}

/// The stored form of a gap, with short field names.
///
/// It doubles as a *cause*, which gives its reason to all slots from `first` to `last`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(in crate::job) struct Entry {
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

/// An [`Entry`] used as a cause. Its `first` and `last` are arbitrary times, not necessarily slots.
type Cause = Entry;

/// Most messages give the cause, then the main remedy, and then any last resort. Eliding the middle of all three
/// would keep only the last resort, without the warning that goes with it.
fn shorten_detail(detail: &str) -> String {
    let end_of_remedy = detail.match_indices(". ").nth(1).filter(|_| detail.chars().count() > MAX_TEXT);
    shorten(end_of_remedy.map_or(detail, |(end, _)| &detail[..end]), MAX_TEXT)
}

impl Entry {
    /// A cause that covers all slots in `time`.
    pub(in crate::job) fn cause(time: Range<Micros>, reason: GapReason, detail: Option<&str>) -> Self {
        Self {
            first: time.start,
            last: time.end.saturating_sub(1),
            slots: None,
            reason: reason.as_str().to_owned(),
            detail: detail.map(shorten_detail),
        }
    }

    pub(in crate::job) fn cause_without_detail(time: Range<Micros>, reason: GapReason) -> Self {
        Self::cause(time, reason, None)
    }

    /// Returns the gap that starts at the first slot of the range, with the reason of the first cause that covers that
    /// slot, or else `fallback`. It ends with the range or with its cause, or just before another cause starts.
    fn first_gap(schedule: &Schedule, slots: Range<Micros>, causes: &[&Cause], fallback: &Cause) -> Result<Self> {
        let first_slot = slots.start;
        let cause = causes.iter().copied().find(|cause| cause.covers(first_slot)).unwrap_or(fallback);
        let last_time_of_range = slots.end - 1;
        let mut last_time = cause.last.min(last_time_of_range);
        for other_cause in causes {
            let begins_later = other_cause.first > first_slot;
            if begins_later {
                last_time = last_time.min(other_cause.first - 1);
            }
        }

        // `last_time` need not be a slot, and the gap must not end before it begins.
        let last_slot = schedule.slot_at(last_time)?.max(first_slot);
        let slot_count = schedule.count(first_slot, last_slot);
        Ok(Self { first: first_slot, last: last_slot, slots: slot_count, ..cause.clone() })
    }

    fn covers(&self, time: Micros) -> bool {
        (self.first..=self.last).contains(&time)
    }

    fn extend(&mut self, later: &Self) {
        self.last = later.last;
        if later.detail.is_some() {
            self.detail = later.detail.clone();
        }
        self.slots = match (self.slots, later.slots) {
            (Some(ours), Some(theirs)) => Some(ours.saturating_add(theirs)),
            _ => None,
        };
    }

    fn into_gap(self) -> Gap {
        Gap {
            first: to_system_time(self.first),
            last: to_system_time(self.last),
            slots: self.slots,
            reason: GapReason::of_name(&self.reason),
            detail: self.detail,
        }
    }
}

/// The first slot of a range that isn't in a gap yet.
struct Unrecorded {
    slot: Micros,
    /// Whether nothing has run between the newest gap and this slot.
    follows_newest_gap: bool,
}

/// The note with the gaps of a job.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(in crate::job) struct Gaps {
    /// Oldest first.
    entries: Vec<Entry>,
    /// The second-to-last slot of the newest gap, stored so that readers don't need a calendar.
    #[serde(rename = "before_last")]
    second_last_slot: Micros,
    /// Why a machine couldn't start the current slot. That machine may be gone by the time the slot is missed.
    #[serde(rename = "tried", default, skip_serializing_if = "Option::is_none")]
    stored_cause: Option<Cause>,
}

impl Gaps {
    /// Removes the slot of `run`, the latest attempt, from a gap that ends with it, since it ran after all.
    pub(in crate::job) fn remove_slot_of(&mut self, run: Option<&RunRecord>) {
        if let Some(run) = run {
            self.remove_slot(run.slot);
        }
    }

    /// Removes the `slot` from a gap that ends with it.
    pub(in crate::job) fn remove_slot(&mut self, slot: Micros) {
        let Some(index) = self.entries.iter().position(|entry| entry.last == slot) else { return };
        let entry = &mut self.entries[index];
        if entry.first == entry.last {
            self.entries.remove(index);
            return;
        }

        // Only the newest gap can end after `second_last_slot`.
        let is_newest_gap = self.second_last_slot < entry.last;
        // The gap must end one slot earlier. We only know that slot for the newest gap, so older gaps stay unchanged.
        if is_newest_gap {
            entry.last = self.second_last_slot;
            entry.slots = entry.slots.map(|slots| slots.saturating_sub(1));
        }
    }

    /// Drops the gaps after `horizon`. They were recorded with a wrong clock, and would hide all gaps before them.
    pub(in crate::job) fn drop_after(&mut self, horizon: Micros) {
        self.entries.retain(|entry| entry.last <= horizon);
    }

    /// Adds the slots in the range as gaps, skipping any up to the end of the newest gap. The range must start at a
    /// slot.
    ///
    /// Each slot gets the first cause that covers it, or else the fallback. `run` is the latest attempt.
    pub(in crate::job) fn add(
        &mut self,
        schedule: &Schedule,
        slots: Range<Micros>,
        run: Option<&RunRecord>,
        causes: &[Entry],
        fallback: Fallback,
    ) -> Result<()> {
        // The caller's causes have priority over the stored one.
        let stored_cause = self.stored_cause.clone();
        let causes: Vec<&Cause> = causes.iter().chain(&stored_cause).collect();
        let fallback = Entry::cause(slots.clone(), fallback.reason, fallback.detail);

        loop {
            let unrecorded = self.first_unrecorded(schedule, slots.start, run)?;
            if unrecorded.slot >= slots.end {
                return Ok(());
            }

            let gap = Entry::first_gap(schedule, unrecorded.slot..slots.end, &causes, &fallback)?;
            self.second_last_slot = schedule.slot_before(gap.last)?;
            // The stored cause has served its purpose once its slot is in a gap.
            if self.stored_cause.as_ref().is_some_and(|stored| stored.first <= gap.last) {
                self.stored_cause = None;
            }

            match self.entries.last_mut() {
                Some(newest) if unrecorded.follows_newest_gap && newest.reason == gap.reason => newest.extend(&gap),
                _ => self.entries.push(gap),
            }
            self.shrink_to_fit_note();
        }
    }

    /// Returns the first slot at or after `start` that follows all gaps. `run` is the latest attempt.
    fn first_unrecorded(&self, schedule: &Schedule, start: Micros, run: Option<&RunRecord>) -> Result<Unrecorded> {
        let Some(newest) = self.entries.last() else {
            return Ok(Unrecorded { slot: start, follows_newest_gap: false });
        };
        let (slot_up_to_gap_end, first_slot_after_gap) = schedule.around(newest.last)?;
        let slot = start.max(first_slot_after_gap);

        // `slot` can extend the newest gap if no slot has run between them. There are two ways to know that.
        //
        // First, `slot` may directly follow the gap's last slot. This requires the gap to end on a slot, which it may
        // not after a schedule change.
        let gap_ends_on_slot = slot_up_to_gap_end == newest.last;
        let are_neighbours = gap_ends_on_slot && slot == first_slot_after_gap;
        // Second, the caller knows that no slot has run since `start`. If the gap ends at or after `start`, none has
        // run since the gap either, even if it was recorded under a different schedule.
        let reaches_start = newest.last >= start;

        // A run started by an operator's retry or trigger uses no slot. It still ends the gap, so
        // that the next missed slot raises a new alert.
        let extra_run = run.filter(|run| run.round() > 0);
        let has_run_between = extra_run.is_some_and(|run| (newest.last..slot).contains(&run.started));
        Ok(Unrecorded { slot, follows_newest_gap: (are_neighbours || reaches_start) && !has_run_between })
    }

    /// Saves the cause for the current slot. The first machine's cause wins, or machines with different causes would
    /// keep overwriting each other.
    pub(in crate::job) fn keep_cause(&mut self, cause: Entry) {
        let has_cause = self.stored_cause.as_ref().is_some_and(|stored| stored.first == cause.first);
        if !has_cause {
            self.replace_cause(cause);
        }
    }

    /// Like [`keep_cause`](Self::keep_cause), for a cause that all machines agree on.
    pub(in crate::job) fn replace_cause(&mut self, cause: Entry) {
        self.stored_cause = Some(cause);
        self.shrink_to_fit_note();
    }

    /// Makes the gaps fit in a note, first by dropping the details of older gaps and then by merging the oldest.
    fn shrink_to_fit_note(&mut self) {
        while !fits(self) {
            if let Some(entry) = self.next_to_lose_detail() {
                entry.detail = None;
                continue;
            }

            // With fewer than two gaps, there's nothing left to merge.
            let [oldest, second, ..] = &mut self.entries[..] else { return };
            oldest.extend(second);
            if oldest.reason != second.reason {
                oldest.reason = GapReason::Various.as_str().to_owned();
            }
            self.entries.remove(1);
        }
    }

    /// The oldest entry with a detail that may be dropped.
    fn next_to_lose_detail(&mut self) -> Option<&mut Entry> {
        if self.entries.len() <= FEW_GAPS {
            return self.entries.iter_mut().chain(&mut self.stored_cause).find(|entry| entry.detail.is_some());
        }
        let (_newest, earlier) = self.entries.split_last_mut()?;
        earlier.iter_mut().find(|entry| entry.detail.is_some())
    }

    pub(in crate::job) fn latest_reason(&self) -> Option<GapReason> {
        self.entries.last().map(|newest| GapReason::of_name(&newest.reason))
    }

    /// Returns the gaps, newest first. `run` is the latest attempt.
    pub(in crate::job) fn into_list(mut self, run: Option<&RunRecord>) -> Vec<Gap> {
        self.remove_slot_of(run);
        self.entries.into_iter().rev().map(Entry::into_gap).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_detail_loses_its_last_resort_before_its_remedy() {
        let remedy = "Set maxmemory-policy noeviction, or use a separate Redis if this one is a cache";
        for host_length in [10, 100, 300] {
            let host = "h".repeat(host_length);
            let detail = format!(
                "Redis at {host} has maxmemory-policy allkeys-lru, so it can evict a held lock and grant it again. \
                 {remedy}. To accept the risk of two holders, add eviction=allow to the URL"
            );
            let kept = Entry::cause(0..1, GapReason::StoreFailed, Some(&detail)).detail.unwrap();
            assert!(
                kept.chars().count() <= MAX_TEXT && kept.starts_with("Redis at") && kept.ends_with(remedy),
                "{kept}"
            );
        }
        assert_eq!(shorten_detail("One. Two. Three"), "One. Two. Three");
    }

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
            let gaps = Gaps {
                entries: vec![Entry::cause(1..3, reason, Some("why"))],
                second_last_slot: 4,
                stored_cause: None,
            };
            assert_eq!(serde_json::to_string(&gaps).unwrap(), stored);
            assert_eq!(serde_json::from_str::<Gaps>(&stored).unwrap().latest_reason(), Some(reason));
        }
    }
}
