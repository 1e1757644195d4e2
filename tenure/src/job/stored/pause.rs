//! An operator's pause, during which no attempt starts.
//!
//! The pause is a companion of the job's state, and may be on a different server.

use std::ops::Range;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use super::companion::{Companion, Part, ReadFor, fits, unless_its_server_is_down};
use super::gaps::{Entry, Fallback, GapReason, Gaps};
use super::kept::Kept;
use super::notes::{MAX_ROUNDS, contended, raise_note, unreadable};
use super::state::{State, Timetable};
use super::text::MAX_TEXT;
use super::{holder, wake};
use crate::base::error::{Result, invalid};
use crate::base::key::Key;
use crate::base::system::host_name;
use crate::client::client::Client;
use crate::client::info::to_system_time;
use crate::job::time::clock::{Clock, MAX_SKEW};
use crate::job::time::schedule::Schedule;
use crate::record::Micros;

/// The longest pause with an end.
const LONGEST_TIMED_PAUSE: Duration = Duration::from_secs(36_500 * 86_400);
/// The end time of a pause that lasts until the job is resumed.
pub(in crate::job) const UNTIL_RESUMED: Micros = Micros::MAX;

/// Why a job is paused, and for how long.
///
/// Treat its strings as untrusted: anyone with write access to the store could have written them.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PauseInfo {
    /// The reason given by the operator.
    pub reason: String,
    /// The host name of the machine that paused the job.
    pub host: String,
    /// When the pause started.
    pub since: SystemTime,
    /// When the pause ends, or `None` if it lasts until the job is resumed.
    pub until: Option<SystemTime>,
}

/// The latest pause, which may have ended. The default means that there was none.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(in crate::job) struct Pause {
    reason: String,
    host: String,
    since: Micros,
    /// The end of the pause, or the time of the resume. `None` if the pause lasts until a resume.
    until: Option<Micros>,
    /// A resume clears this flag, because a machine whose clock is behind would reach `until` too late.
    is_active: bool,
}

impl Pause {
    /// Fails if the reason or the duration is out of range.
    pub(in crate::job) fn new(since: Micros, reason: &str, duration: Option<Duration>) -> Result<Self> {
        if duration.is_some_and(|duration| duration.is_zero() || duration > LONGEST_TIMED_PAUSE) {
            return Err(invalid(
                "the pause is too short or too long: use more than 0s and at most 36500d, or no duration",
            ));
        }

        let until = duration.map(|duration| since + duration.as_micros() as Micros);
        let pause = Self { reason: reason.to_owned(), host: host_name(), since, until, is_active: true };
        // The stored value also has a byte limit, and a character may take several bytes.
        if reason.chars().count() > MAX_TEXT || !fits(&pause) {
            let message = format!("the reason for the pause is too long: use at most {MAX_TEXT} plain characters");
            return Err(invalid(message));
        }
        Ok(pause)
    }

    pub(in crate::job) async fn read(client: &Client, key: &Key, state: &State, purpose: ReadFor) -> Result<Self> {
        match unless_its_server_is_down(client, key, || Companion::read(client, key, Part::Pause, purpose)).await? {
            Some(stored) if stored.is_damaged => Err(unreadable(key)),
            Some(stored) if stored.exists() => Ok(stored.data),
            Some(_) | None => Ok(Self::of_copy(state)),
        }
    }

    /// Stands in for a note that is missing or can't be read. The job's state only has a copy of the pause's end.
    pub(super) fn of_copy(state: &State) -> Self {
        Self {
            reason: "unknown, because its server is down or has lost it".to_owned(),
            until: state.paused_until.filter(|until| *until != UNTIL_RESUMED),
            is_active: state.paused_until.is_some(),
            ..Self::default()
        }
    }

    /// The period it covers, which is empty if there was no pause.
    pub(in crate::job) fn span(&self) -> Range<Micros> {
        let end = match self.until {
            Some(until) => until,
            None if self.is_active => UNTIL_RESUMED,
            None => 0,
        };
        self.since..end
    }

    /// Whether the job is overdue despite this pause.
    pub(in crate::job) fn is_job_overdue(&self, state: &State, now: Micros) -> bool {
        if self.lasts_at(now) {
            return false;
        }

        // A machine with a wrong clock ran a slot that's still in the future. No attempt starts until then, so the job
        // misses every slot in between and counts as overdue.
        if state.has_future_run(now) {
            return true;
        }

        let is_overdue_without_pause = now > state.timetable.overdue;
        is_overdue_without_pause && now > self.postponed_overdue(&state.timetable)
    }

    /// The time at which the job becomes overdue, after this pause has ended.
    fn postponed_overdue(&self, timetable: &Timetable) -> Micros {
        let mut overdue_at = timetable.overdue;
        let end = match self.until {
            Some(end) if end >= timetable.next => end,
            // There was no pause, or it ended before the expected slot, so it excuses nothing.
            _ => return overdue_at,
        };

        // If the pause covers the expected slot, expect the first slot after the pause instead, and postpone the
        // deadline by the same amount.
        if self.span().contains(&timetable.next)
            && let Some(schedule) = Schedule::from_stored(&timetable.schedule)
            && let Ok(first_after_pause) = schedule.slot_at_or_after(end)
        {
            let postponed_by = first_after_pause.saturating_sub(timetable.next);
            overdue_at = overdue_at.saturating_add(postponed_by);
        }

        // The machines need time to notice the end of the pause.
        let noticed_by = end.saturating_add(MAX_SKEW.as_micros() as Micros);
        overdue_at.max(noticed_by)
    }

    fn lasts_at(&self, now: Micros) -> bool {
        self.is_active && self.until.is_none_or(|until| now < until)
    }

    /// `None` if the job is not paused at `now`.
    pub(in crate::job) fn active_at(&self, now: Micros) -> Option<PauseInfo> {
        if !self.lasts_at(now) {
            return None;
        }
        Some(PauseInfo {
            reason: self.reason.clone(),
            host: self.host.clone(),
            since: to_system_time(self.since),
            until: self.until.map(to_system_time),
        })
    }
}

/// A copy of the stored pause, in case its server loses it. The pause may have ended, since a resume can be lost too.
#[derive(Clone, Debug)]
pub(in crate::job) struct SavedPause(Companion<Pause>);

impl SavedPause {
    pub(in crate::job) async fn read(client: &Client, key: &Key) -> Result<Self> {
        Companion::read(client, key, Part::Pause, ReadFor::Decision).await.map(Self)
    }

    pub(in crate::job) fn lasts_at(&self, time: Micros) -> bool {
        self.0.data.lasts_at(time)
    }

    /// Whether the store has an older pause than this one.
    pub(in crate::job) async fn is_lost(&self, client: &Client, key: &Key) -> Result<bool> {
        Ok(self.is_newer_than(&Self::read(client, key).await?))
    }

    pub(in crate::job) fn is_newer_than(&self, Self(stored): &Self) -> bool {
        // The versions start over after a loss, so a pause from after it can have a lower one than ours.
        let is_older = stored.version() < self.0.version() && stored.data.since <= self.0.data.since;
        is_older && !self.0.is_damaged
    }

    pub(in crate::job) async fn write(&self, client: &Client, key: &Key) -> Result<()> {
        raise_note(client, &Part::Pause.key(key), self.0.note()?).await?;
        Ok(())
    }
}

/// What a new pause does to one that is still active.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(in crate::job) enum IfPaused {
    Replace,
    Keep,
}

/// Stores a pause that starts now, replacing any earlier one. Without a `duration`, it lasts until a resume.
pub(in crate::job) async fn pause(client: &Client, key: &Key, reason: &str, duration: Option<Duration>) -> Result<()> {
    begin(client, key, reason, duration, IfPaused::Replace).await?;

    // The schedulers may be sleeping until the end of a longer pause that this one replaces, and they can only restore
    // a pause that they have seen.
    wake::announce(client, key).await;

    // A machine holding the job's lock may have decided on an attempt before the pause. Wait until it has recorded that
    // attempt, so that our caller can see it.
    holder::until_lock_free_or_attempt_recorded(client, key).await;
    Ok(())
}

/// Stores a pause without waking the job's schedulers. Returns `false` if it kept an active pause instead.
pub(in crate::job) async fn begin(
    client: &Client,
    key: &Key,
    reason: &str,
    duration: Option<Duration>,
    if_paused: IfPaused,
) -> Result<bool> {
    let now = Clock::of_store(client, key).await?.now();
    let pause = Pause::new(now, reason, duration)?;
    record_gaps_of_last_pause(client, key, now).await?;

    let replacement = |stored: &Companion<Pause>| {
        let is_kept = if_paused == IfPaused::Keep && stored.data.lasts_at(now);
        (!is_kept).then(|| pause.clone())
    };
    replace_pause(client, key, now, replacement).await
}

/// Records the slots of the last pause as gaps, and advances the timetable past them.
///
/// A machine that runs the job usually does this, but may not have yet. Once the new pause replaces the last one,
/// nothing would explain why those slots didn't run.
async fn record_gaps_of_last_pause(client: &Client, key: &Key, now: Micros) -> Result<()> {
    let state = State::read_existing(client, key).await?;
    let last_pause = Companion::<Pause>::read(client, key, Part::Pause, ReadFor::Decision).await?;
    let pause_span = last_pause.data.span();
    let Some(schedule) = Schedule::from_stored(&state.timetable.schedule) else { return Ok(()) };

    // These slots were due before the pause ended, and haven't started.
    let time_of_gaps = state.timetable.next..pause_span.end.min(now);
    if time_of_gaps.is_empty() {
        return Ok(());
    }

    let Ok(last_slot) = schedule.slot_before(time_of_gaps.end) else { return Ok(()) };
    let Ok(next_slot) = schedule.slot_at_or_after(time_of_gaps.end) else { return Ok(()) };
    // The pause explains nothing if it covered none of these slots.
    let are_all_slots_before_pause = last_slot < pause_span.start;
    if are_all_slots_before_pause {
        return Ok(());
    }

    let causes = [Entry::cause_without_detail(pause_span, GapReason::Paused)];
    let add_slots = |gaps: &mut Gaps| {
        let latest_run = state.run.as_ref();
        gaps.remove_slot_of(latest_run);
        let reason_before_pause = Fallback::UNKNOWN;
        // `add` fails if the schedule cannot compute a slot. The gaps then stay incomplete.
        let _calendar_error = gaps.add(&schedule, time_of_gaps.clone(), latest_run, &causes, reason_before_pause);
    };

    let unused_copy = Kept::<Gaps>::default();
    // Ignore errors, because the new pause matters more than the history.
    let _ = unused_copy.change(client, key, Part::Gaps, add_slots).await;

    let postponed_by = next_slot - state.timetable.next;
    let overdue = state.timetable.overdue.saturating_add(postponed_by);
    let timetable = Timetable { next: next_slot, overdue, waiting: None, ..state.timetable };
    let new_state = State { timetable, ..state };
    let _ = new_state.write_revision(client, key).await;
    Ok(())
}

/// Ends the pause now, and wakes the job's schedulers. Returns whether the job was paused.
pub(in crate::job) async fn resume(client: &Client, key: &Key) -> Result<bool> {
    let was_paused = end(client, key).await?;
    wake::announce(client, key).await;
    Ok(was_paused)
}

/// Ends the pause without waking the job's schedulers. Returns whether the job was paused.
pub(in crate::job) async fn end(client: &Client, key: &Key) -> Result<bool> {
    let now = Clock::of_store(client, key).await?.now();
    let end_pause = |stored: &Companion<Pause>| {
        // An unparsable pause also stops the job, so replace it.
        let is_paused = stored.is_damaged || stored.data.lasts_at(now);
        // Keep the pause's times, because they explain the slots that it covered.
        let ended = Pause { since: stored.data.since, until: Some(now), is_active: false, ..Pause::default() };
        is_paused.then_some(ended)
    };
    replace_pause(client, key, now, end_pause).await
}

/// Replaces the stored pause with the result of `replacement`, and copies its end to the job's state. Returns `false`
/// if there's no replacement.
async fn replace_pause(
    client: &Client,
    key: &Key,
    now: Micros,
    replacement: impl Fn(&Companion<Pause>) -> Option<Pause>,
) -> Result<bool> {
    let state = State::read_existing(client, key).await?;
    let mut stored = Companion::<Pause>::read(client, key, Part::Pause, ReadFor::Decision).await?;
    if !stored.exists() && state.paused_until.is_some() {
        // The note is lost. With a later start, its replacement isn't overwritten by a scheduler's backup.
        stored.data = Pause { since: now, ..Pause::of_copy(&state) };
    }
    let is_replaced = write_pause(client, key, &mut stored, replacement).await?;

    // Update the copy even if the pause is unchanged, because an earlier write of the copy may have failed.
    let paused_until = stored.data.lasts_at(now).then(|| stored.data.span().end);
    if state.paused_until != paused_until {
        let new_state = State { paused_until, ..state };
        // Ignore errors: the pause itself is stored, and doesn't depend on this copy.
        let _ = new_state.write_revision(client, key).await;
    }
    Ok(is_replaced)
}

/// Writes the result of applying `replacement` to the stored pause. Returns `false` if there's no replacement.
async fn write_pause(
    client: &Client,
    key: &Key,
    stored: &mut Companion<Pause>,
    replacement: impl Fn(&Companion<Pause>) -> Option<Pause>,
) -> Result<bool> {
    for _ in 0..MAX_ROUNDS {
        let Some(new_pause) = replacement(stored) else { return Ok(false) };
        let is_written = stored.write_and_reload(client, &new_pause).await?;
        if is_written {
            return Ok(true);
        }
    }
    Err(contended(key))
}
