//! Lets one job carry on where another one has left off.

use super::forget::forget;
use crate::base::error::Result;
use crate::base::key::Key;
use crate::client::client::Client;
use crate::job::stored::companion::ReadFor;
use crate::job::stored::pause::{self, IfPaused, Pause};
use crate::job::stored::state::State;
use crate::job::time::clock::{Clock, micros};

/// Gives the job `into` the latest run and the pause of the job `from`, and forgets `from`. The slots that `from` has run
/// are then neither repeated nor missed. Neither job may be running on this machine.
///
/// # Errors
///
/// If the store fails.
///
/// # Cancel safety
///
/// If the future is dropped, call this again.
pub async fn merge_job(client: &Client, from: &str, into: &str) -> Result<()> {
    let from = &Key::new(from)?;
    let into = &Key::new(into)?;
    let Some(state) = State::read(client, from).await? else { return Ok(()) };
    let clock = Clock::of_store(client, from).await?;
    let pause = Pause::read(client, from, &state, ReadFor::Decision).await?.active_at(clock.now());

    let own = State::read(client, into).await?.unwrap_or_default();
    let success = state.success.max(own.success);
    let success_slot = if state.success > own.success { state.success_slot } else { own.success_slot };
    let merged = State { timetable: state.timetable, run: state.run, success, success_slot, ..own };
    State { previous_failure: None, page: None, ..merged }.write_revision(client, into).await?;
    if let Some(pause) = pause {
        let time_left = pause.until.map(|until| clock.until(micros(until))).filter(|time| !time.is_zero());
        if time_left.is_some() || pause.until.is_none() {
            pause::begin(client, into, &pause.reason, time_left, IfPaused::Keep).await?;
        }
    }
    forget(client, from).await
}
