//! An operator's pause: while it lasts, no attempt begins.

use std::ops::Range;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use super::clock::{Clock, MAX_SKEW};
use super::companion::{Companion, Kept, Part, Purpose, fits, unless_its_server_is_down};
use super::gaps::{Entry, GapReason, Gaps};
use super::schedule::Schedule;
use super::state::{MAX_TEXT, ROUNDS, State, Timetable, contended, unreadable};
use super::{holder, wake};
use crate::base::error::{Result, invalid};
use crate::base::key::Key;
use crate::client::client::Client;
use crate::client::info::{Meta, time};
use crate::record::Micros;

/// The longest pause with an end.
const LONGEST: Duration = Duration::from_secs(36_500 * 86_400);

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
            None => {
                let reason = "unknown, because its server is down".to_owned();
                let until = state.paused_until.filter(|until| *until != Micros::MAX);
                Ok(Self { reason, until, is_active: state.paused_until.is_some(), ..Self::default() })
            }
        }
    }

    /// The time that it covers, which is empty if there was no pause.
    pub(super) fn span(&self) -> Range<Micros> {
        self.since..self.until.unwrap_or(if self.is_active { Micros::MAX } else { 0 })
    }

    /// Whether the job is overdue in spite of this pause. After a pause, the machines need time to notice its end.
    pub(super) fn leaves_overdue(&self, state: &State, now: Micros) -> bool {
        let Timetable { ref schedule, next, mut overdue, .. } = state.timetable;
        // A pause that ended before the slot excuses nothing. If it covers that slot, the first one after it counts.
        if let Some(end) = self.until.filter(|end| *end >= next && now > overdue) {
            let after = Schedule::of_text(schedule)
                .filter(|_| self.span().contains(&next))
                .and_then(|schedule| schedule.around(end - 1).ok());
            overdue = overdue.saturating_add(after.map_or(0, |(_, after)| after.saturating_sub(next)));
            overdue = overdue.max(end.saturating_add(MAX_SKEW.as_micros() as Micros));
        }
        self.at(now).is_none() && (state.is_blocked(now) || now > overdue)
    }

    /// `None` if the job is not paused at that time.
    pub(super) fn at(&self, now: Micros) -> Option<PauseInfo> {
        (self.is_active && self.until.is_none_or(|until| now < until)).then(|| PauseInfo {
            reason: self.reason.clone(),
            host: self.host.clone(),
            since: time(self.since),
            until: self.until.map(time),
        })
    }
}

pub(super) async fn pause(client: &Client, key: &Key, reason: &str, duration: Option<Duration>) -> Result<()> {
    if duration.is_some_and(|duration| duration.is_zero() || duration > LONGEST) {
        return Err(invalid(
            "the pause is too short or too long: give more than 0s and at most 36500d, or no duration",
        ));
    }
    let since = Clock::shared(client, key, Clock::own(client)).await?.now();
    let until = duration.map(|duration| since + duration.as_micros() as Micros);
    let pause = Pause { reason: reason.to_owned(), host: Meta::here(None).host, since, until, is_active: true };
    if reason.chars().count() > MAX_TEXT || !fits(&pause, 0) {
        return Err(invalid(format!("the reason for the pause is too long: give at most {MAX_TEXT} plain characters")));
    }
    record_last_pause(client, key, since).await?;
    change(client, key, Some(until.unwrap_or(Micros::MAX)), |_| Some(pause.clone())).await?;
    if until.is_some() {
        // It may replace a longer pause, whose end the schedulers wait for.
        wake::announce(client, key).await;
    }
    holder::until_recorded(client, key).await;
    Ok(())
}

/// A new pause replaces the last one. If no machine has come since that began, nothing else would say why its slots did not run.
async fn record_last_pause(client: &Client, key: &Key, now: Micros) -> Result<()> {
    let state = State::existing(client, key).await?;
    let span = Companion::<Pause>::read(client, key, Part::Pause, Purpose::Decide).await?.data.span();
    let (slots, cause) =
        (state.timetable.next..span.end.min(now), [Entry::cause(span.clone(), GapReason::Paused, None)]);
    let has_slot = |schedule: &Schedule| {
        !slots.is_empty() && schedule.around(slots.end - 1).is_ok_and(|(last, _)| last >= span.start)
    };
    if let Some(schedule) = Schedule::of_text(&state.timetable.schedule).filter(has_slot) {
        let add = |gaps: &mut Gaps| {
            *gaps = std::mem::take(gaps).without(state.run.as_ref());
            let _ = gaps.add(&schedule, slots.clone(), state.run.as_ref(), &cause, None);
        };
        // The pause matters more than the history.
        let _ = Kept::default().change(client, key, Part::Gaps, add).await;
        let next = schedule.around(slots.end - 1)?.1;
        let overdue = state.timetable.overdue.saturating_add(next - slots.start);
        let _ = State { timetable: Timetable { next, overdue, ..state.timetable }, ..state }.revise(client, key).await;
    }
    Ok(())
}

/// Returns whether the job was paused.
pub(super) async fn resume(client: &Client, key: &Key) -> Result<bool> {
    let now = Clock::shared(client, key, Clock::own(client)).await?.now();
    let ended = |stored: &Companion<Pause>| {
        let ended = Pause { since: stored.data.since, until: Some(now), ..Pause::default() };
        (stored.is_damaged || stored.data.at(now).is_some()).then_some(ended)
    };
    let was_paused = change(client, key, None, ended).await?;
    wake::announce(client, key).await;
    Ok(was_paused)
}

/// Stores the pause that `new` returns, and copies its end to the job's note. Returns `false` if `new` returned none.
async fn change(
    client: &Client,
    key: &Key,
    paused_until: Option<Micros>,
    new: impl Fn(&Companion<Pause>) -> Option<Pause>,
) -> Result<bool> {
    let state = State::existing(client, key).await?;
    let mut stored = Companion::read(client, key, Part::Pause, Purpose::Decide).await?;
    for _ in 0..ROUNDS {
        let pause = new(&stored);
        if let Some(pause) = &pause
            && !stored.replace(client, pause).await?
        {
            continue;
        }
        if state.paused_until != paused_until {
            // The pause itself is stored, and does not depend on this copy.
            let _ = State { paused_until, ..state }.revise(client, key).await;
        }
        return Ok(pause.is_some());
    }
    Err(contended(key))
}
