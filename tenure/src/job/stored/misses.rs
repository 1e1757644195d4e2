//! Whether a job keeps missing slots. Its state can't show that, because after each run it's no longer overdue.

use std::iter::successors;

use super::batch::{Batch, Lookup};
use super::companion::{Companion, Part, ReadFor, data_of};
use super::gaps::{Gap, Gaps};
use super::pages::Pages;
use super::state::State;
use crate::base::error::Result;
use crate::base::key::Key;
use crate::client::client::Client;
use crate::client::info::to_system_time;
use crate::job::time::schedule::Schedule;
use crate::record::Micros;

/// How many recent slots are considered.
const RECENT_SLOTS: usize = 10;
/// This many separate gaps are a pattern. A single one may come from a reboot.
const REPEATED_GAPS: usize = 2;
/// After this many successful slots in a row, the job has recovered.
const SLOTS_TO_RECOVER: usize = 3;

/// See [`JobInfo::keeps_missing_slots`](super::info::JobInfo::keeps_missing_slots).
pub(super) async fn keeps_missing_slots(
    client: &Client,
    key: &Key,
    state: &State,
    batch: &Batch,
    now: Micros,
) -> Result<bool> {
    let stored: Gaps = match batch.companion(key, Part::Gaps) {
        Lookup::Found(note) => data_of(note).unwrap_or_default(),
        Lookup::Missing => return Ok(false),
        Lookup::Unread => Companion::<Gaps>::read(client, key, Part::Gaps, ReadFor::Display).await?.data,
    };
    let gaps = stored.into_list(state.run.as_ref());
    let Some(later_slots) = slots_after_repeated_gaps(state, &gaps, now) else { return Ok(false) };
    if later_slots.len() < SLOTS_TO_RECOVER {
        return Ok(true);
    }

    let pages = Pages::read(client, key, ReadFor::Display).await?;
    let attempts = pages.records().chain(state.run.clone());
    let successes = attempts.filter(|run| run.has_succeeded() && !run.is_triggered());
    let successful_slots: Vec<Micros> = successes.map(|run| run.slot).collect();
    let mut rows = later_slots.windows(SLOTS_TO_RECOVER);
    let has_recovered = rows.any(|row| row.iter().all(|slot| successful_slots.contains(slot)));
    Ok(!has_recovered)
}

/// The slots after the latest missed one, or `None` unless the recent slots have repeated gaps.
fn slots_after_repeated_gaps(state: &State, gaps: &[Gap], now: Micros) -> Option<Vec<Micros>> {
    let missed: Vec<&Gap> = gaps.iter().filter(|gap| !gap.reason.is_skipped()).collect();
    if missed.len() < REPEATED_GAPS {
        return None;
    }
    let is_missed = |slot: Micros| missed.iter().any(|gap| (gap.first..=gap.last).contains(&to_system_time(slot)));

    let schedule = Schedule::from_stored(&state.timetable.schedule)?;
    let newest_first = successors(schedule.slot_at(now).ok(), |slot| schedule.slot_before(*slot).ok());
    let recent: Vec<Micros> = newest_first.take(RECENT_SLOTS).collect();

    // One outage is stored as several gaps if its cause changes, so we count the stretches of missed slots instead.
    let stretches = recent.split(|slot| !is_missed(*slot)).filter(|stretch| !stretch.is_empty());
    if stretches.count() < REPEATED_GAPS {
        return None;
    }
    Some(recent.into_iter().take_while(|slot| !is_missed(*slot)).collect())
}
