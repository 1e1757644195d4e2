//! An operator's pause: while it lasts, no attempt begins.
//!
//! A *slot* is a scheduled time. The job's *state* in the store has a *timetable*: `next` is the slot that is expected to run, and
//! `overdue` is the time from which the job is overdue without that slot. The pause is a stored value of its own, a *companion* of the
//! state, and may be on another server. Another companion has the *gaps*, which are the slots that did not run.

use std::ops::Range;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use super::clock::{Clock, MAX_SKEW};
use super::companion::{Companion, Part, Purpose, fits, unless_its_server_is_down};
use super::gaps::{Entry, Fallback, GapReason, Gaps};
use super::kept::Kept;
use super::schedule::Schedule;
use super::state::{MAX_ROUNDS, MAX_TEXT, State, Timetable, contended, unreadable};
use super::{holder, wake};
use crate::base::error::{Result, invalid};
use crate::base::key::Key;
use crate::base::system::host_name;
use crate::client::client::Client;
use crate::client::info::to_system_time;
use crate::record::Micros;

/// The longest pause with an end.
const LONGEST_TIMED_PAUSE: Duration = Duration::from_secs(36_500 * 86_400);
/// Stands for the end of a pause that lasts until the job is resumed.
pub(super) const UNTIL_RESUMED: Micros = Micros::MAX;

/// Why and for how long a job is paused. Anybody who can write to the store can have written its texts.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PauseInfo {
    /// The reason that the operator gave.
    pub reason: String,
    /// The machine on which the job was paused.
    pub host: String,
    /// When the pause began.
    pub since: SystemTime,
    /// When it ends; `None` if it lasts until the job is resumed.
    pub until: Option<SystemTime>,
}

/// The latest pause, which may have ended. The default says that there was none.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Pause {
    reason: String,
    host: String,
    since: Micros,
    /// The end of the pause, or the time of the resume. `None` if the pause lasts until a resume.
    until: Option<Micros>,
    /// A resume clears this flag, because a machine whose clock is behind would reach `until` too late.
    is_active: bool,
}

impl Pause {
    pub(super) async fn read(client: &Client, key: &Key, state: &State, purpose: Purpose) -> Result<Self> {
        match unless_its_server_is_down(client, key, || Companion::read(client, key, Part::Pause, purpose)).await? {
            Some(stored) if stored.is_damaged => Err(unreadable(key)),
            Some(stored) => Ok(stored.data),
            None => Ok(Self::of_copy(state)),
        }
    }

    /// The pause as far as the job's state knows it. The state only has a copy of its end.
    fn of_copy(state: &State) -> Self {
        Self {
            reason: "unknown, because its server is down".to_owned(),
            until: state.paused_until.filter(|until| *until != UNTIL_RESUMED),
            is_active: state.paused_until.is_some(),
            ..Self::default()
        }
    }

    /// The time that it covers, which is empty if there was no pause.
    pub(super) fn span(&self) -> Range<Micros> {
        let end = match self.until {
            Some(until) => until,
            None if self.is_active => UNTIL_RESUMED,
            None => 0,
        };
        self.since..end
    }

    /// Whether the job is overdue in spite of this pause.
    pub(super) fn is_job_overdue(&self, state: &State, now: Micros) -> bool {
        if self.lasts_at(now) {
            return false;
        }
        // A run with a wrong clock has taken a slot in the future, so nothing starts until then.
        if state.has_future_run(now) {
            return true;
        }
        let is_overdue_without_pause = now > state.timetable.overdue;
        is_overdue_without_pause && now > self.postponed_overdue(&state.timetable)
    }

    /// The time at which the job becomes overdue, after this pause has ended.
    fn postponed_overdue(&self, timetable: &Timetable) -> Micros {
        let mut overdue = timetable.overdue;
        let end = match self.until {
            Some(end) if end >= timetable.next => end,
            // There was no pause, or it ended before the expected slot. That excuses nothing.
            _ => return overdue,
        };
        // If the pause covers the expected slot, the first slot after the pause counts instead. `around` returns the slots on both sides
        // of a time, and we give it the last microsecond of the pause.
        if self.span().contains(&timetable.next)
            && let Some(schedule) = Schedule::of_text(&timetable.schedule)
            && let Ok((_, first_after_pause)) = schedule.around(end - 1)
        {
            let excused = first_after_pause.saturating_sub(timetable.next);
            overdue = overdue.saturating_add(excused);
        }
        // The machines need time to notice the end of the pause.
        let noticed_by = end.saturating_add(MAX_SKEW.as_micros() as Micros);
        overdue.max(noticed_by)
    }

    fn lasts_at(&self, now: Micros) -> bool {
        self.is_active && self.until.is_none_or(|until| now < until)
    }

    /// `None` if the job is not paused at that time.
    pub(super) fn active_at(&self, now: Micros) -> Option<PauseInfo> {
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

/// Stores a pause that begins now, in place of an earlier one. Without a `duration`, it lasts until the job is resumed.
pub(super) async fn pause(client: &Client, key: &Key, reason: &str, duration: Option<Duration>) -> Result<()> {
    if duration.is_some_and(|duration| duration.is_zero() || duration > LONGEST_TIMED_PAUSE) {
        return Err(invalid(
            "the pause is too short or too long: give more than 0s and at most 36500d, or no duration",
        ));
    }
    let since = Clock::of_store(client, key, Clock::own(client)).await?.now();
    let until = duration.map(|duration| since + duration.as_micros() as Micros);
    let pause = Pause { reason: reason.to_owned(), host: host_name(), since, until, is_active: true };
    // The stored value is also limited in bytes, and a character may need several of them.
    if reason.chars().count() > MAX_TEXT || !fits(&pause) {
        return Err(invalid(format!("the reason for the pause is too long: give at most {MAX_TEXT} plain characters")));
    }
    record_gaps_of_last_pause(client, key, since).await?;
    let paused_until = Some(until.unwrap_or(UNTIL_RESUMED));
    replace_pause(client, key, paused_until, |_stored| Some(pause.clone())).await?;
    if until.is_some() {
        // We wake the job's schedulers, because they may be sleeping until the end of a longer pause that this one replaces.
        wake::announce(client, key).await;
    }
    // A machine may have decided on an attempt before the pause. We wait until the caller can see that attempt.
    holder::until_free_or_recorded(client, key).await;
    Ok(())
}

/// Records the slots of the last pause as gaps, because a new pause is about to replace it. If no machine has come since the last
/// pause began, nothing else would say why its slots did not run.
async fn record_gaps_of_last_pause(client: &Client, key: &Key, now: Micros) -> Result<()> {
    let state = State::read_existing(client, key).await?;
    let pause_span = Companion::<Pause>::read(client, key, Part::Pause, Purpose::Decide).await?.data.span();
    let Some(schedule) = Schedule::of_text(&state.timetable.schedule) else { return Ok(()) };

    // These slots were due before the pause ended, and have not begun.
    let slots = state.timetable.next..pause_span.end.min(now);
    if slots.is_empty() {
        return Ok(());
    }
    // The range does not include its end, so these are the last slot in it and the slot after that.
    let Ok((last_slot, next)) = schedule.around(slots.end - 1) else { return Ok(()) };
    let are_all_before_pause = last_slot < pause_span.start;
    if are_all_before_pause {
        return Ok(());
    }

    let causes = [Entry::cause_without_detail(pause_span, GapReason::Paused)];
    let add = |gaps: &mut Gaps| {
        // The slot of the latest run may have been recorded in a gap before it ran.
        gaps.remove_slot_of(state.run.as_ref());
        let _ = gaps.add(&schedule, slots.clone(), state.run.as_ref(), &causes, Fallback::UNKNOWN);
    };
    // `Kept::change` reads the stored gaps, applies `add`, and writes them. We go on after errors, because the new pause matters more
    // than the history.
    let _ = Kept::default().change(client, key, Part::Gaps, add).await;

    // The state then expects the slot after these, and becomes overdue that much later.
    let overdue = state.timetable.overdue.saturating_add(next - slots.start);
    let timetable = Timetable { next, overdue, ..state.timetable };
    let _ = State { timetable, ..state }.write_revision(client, key).await;
    Ok(())
}

/// Ends the pause now, and wakes the job's schedulers. Returns whether the job was paused.
pub(super) async fn resume(client: &Client, key: &Key) -> Result<bool> {
    let now = Clock::of_store(client, key, Clock::own(client)).await?.now();
    let end_pause = |stored: &Companion<Pause>| {
        // A stored pause that cannot be parsed stops the job too, so we replace it.
        let is_paused = stored.is_damaged || stored.data.lasts_at(now);
        // We keep the times of the pause, because they explain the slots that it has covered.
        let ended = Pause { since: stored.data.since, until: Some(now), is_active: false, ..Pause::default() };
        is_paused.then_some(ended)
    };
    let paused_until = None;
    let was_paused = replace_pause(client, key, paused_until, end_pause).await?;
    wake::announce(client, key).await;
    Ok(was_paused)
}

/// Replaces the stored pause with the one that `replacement` makes of it, and copies `paused_until` to the job's state.
/// Returns `false` if `replacement` made none.
async fn replace_pause(
    client: &Client,
    key: &Key,
    paused_until: Option<Micros>,
    replacement: impl Fn(&Companion<Pause>) -> Option<Pause>,
) -> Result<bool> {
    let state = State::read_existing(client, key).await?;
    let mut stored = Companion::read(client, key, Part::Pause, Purpose::Decide).await?;
    for _ in 0..MAX_ROUNDS {
        let new_pause = replacement(&stored);
        if let Some(new_pause) = &new_pause {
            let is_written = stored.replace(client, new_pause).await?;
            if !is_written {
                // Another write came first, and `stored` has it now.
                continue;
            }
        }
        if state.paused_until != paused_until {
            // An error does not matter: the pause itself is stored, and does not depend on this copy.
            let _ = State { paused_until, ..state }.write_revision(client, key).await;
        }
        return Ok(new_pause.is_some());
    }
    Err(contended(key))
}
