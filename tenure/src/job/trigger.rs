//! An operator's trigger: a mark in the job's note, for which a scheduler starts a run outside the schedule.
//!
//! The mark expires, so a caller that dies causes no run at some later time.

use std::time::Duration;

use super::clock::{Clock, MAX_SKEW};
use super::companion::Purpose;
use super::history::History;
use super::info::RunInfo;
use super::pause::Pause;
use super::retry::check_idle;
use super::state::{ROUNDS, State, contended};
use super::{holder, wake};
use crate::base::error::{Error, ErrorKind, Result, invalid};
use crate::base::key::Key;
use crate::client::client::Client;
use crate::record::Micros;
use crate::store::WallClock;

/// How long the caller waits for a machine.
const WAIT_FOR_MACHINE: Duration = Duration::from_secs(10);
const POLL: Duration = Duration::from_millis(200);

pub(super) async fn trigger(client: &Client, key: &Key) -> Result<RunInfo> {
    let (store, clock) = (&client.client.store, Clock::shared(client, key, Clock::own(client)).await?);
    let mut state = State::existing(client, key).await?;
    check_idle(client, key, &state, "trigger").await?;
    if Pause::read(client, key, &state, Purpose::Decide).await?.at(clock.now()).is_some() {
        return Err(invalid(format!("the job {key:?} is paused: resume it before you trigger it")));
    }
    let (before, give_up_at) = (state.run.as_ref().map_or(0, |run| run.fence), store.env.now() + WAIT_FOR_MACHINE);
    let skew = if store.properties.wall_clock == WallClock::Common { Duration::ZERO } else { MAX_SKEW };
    let mark = Some(clock.now() + (WAIT_FOR_MACHINE + skew).as_micros() as Micros);
    let mut announced = Ok(());
    while store.env.now() < give_up_at {
        // The mark is missing at first, after the run has begun, and after another write has dropped it.
        if state.trigger < mark {
            if let Some(run) = run_after(client, key, before).await? {
                return Ok(run);
            }
            State { trigger: mark, ..state }.revise(client, key).await?;
            announced = wake::try_announce(client, key).await;
        }
        store.env.sleep(POLL).await;
        state = State::existing(client, key).await?;
    }
    withdraw(client, key, state, mark).await?;
    let advice = if !holder::until_recorded(client, key).await {
        "Somebody holds its lock. See `tenure show` and the job's history before you try again".to_owned()
    } else if let Err(error) = announced {
        format!("The machines could not be notified: {error}. Try again")
    } else {
        "Check that a program or `tenure cron` keeps its schedule, and that --parallel leaves room for it. If your own cron starts \
         the job, use `tenure jobs retry`, and then run the job's line"
            .to_owned()
    };
    let message = format!("no machine has taken the trigger of the job {key:?} within {WAIT_FOR_MACHINE:?}. {advice}");
    run_after(client, key, before).await?.ok_or_else(|| Error::new(ErrorKind::Timeout, message))
}

/// A run with a higher fence that has answered the trigger. A slot may have begun since, so the job's state is not enough.
async fn run_after(client: &Client, key: &Key, fence: u64) -> Result<Option<RunInfo>> {
    let runs = History::read(client, key).await?.map(|history| history.runs).unwrap_or_default();
    Ok(runs.into_iter().find(|run| (run.triggered || run.attempt > 1) && run.fence.get() > fence))
}

/// Removes our mark, but not that of a later caller.
async fn withdraw(client: &Client, key: &Key, mut state: State, mark: Option<Micros>) -> Result<()> {
    for _ in 0..ROUNDS {
        if state.trigger != mark {
            return Ok(());
        }
        state = State { trigger: None, ..state }.revise(client, key).await?;
    }
    Err(contended(key))
}
