//! An operator's retry: a mark in the job's note, which the next attempt uses up.

use std::time::Duration;

use tenure_fence::Fence;

use super::info::is_running;
use super::plan::repeat;
use super::state::{MAX_RETRIES, MAX_ROUNDS, Record, State, contended};
use super::wake;
use crate::base::error::{Result, invalid};
use crate::base::key::Key;
use crate::client::client::Client;

/// How long the mark is written again while the store fails.
const LONGEST_WRITE: Duration = Duration::from_secs(10);

/// Allows one attempt after the latest one. With `after`, it does nothing unless that is the fence of the latest one.
pub(super) async fn retry(client: &Client, key: &Key, after: Option<Fence>) -> Result<()> {
    let mut stored = State::existing(client, key).await?;
    let latest = stored.run.as_ref().map(Record::id);
    if let Some(fence) = after
        && latest.map(|id| id.fence) != Some(fence.get())
    {
        return Ok(());
    }
    check_idle(client, key, &stored, "retry").await?;
    if stored.run.as_ref().is_some_and(|run| run.is_triggered() && !run.has_succeeded()) {
        let why = "was triggered, and a retry would repeat the slot before it: trigger the job again";
        return Err(invalid(format!("the failed run of the job {key:?} {why}")));
    }
    for _ in 0..MAX_ROUNDS {
        // If another attempt has begun meanwhile, it may have used up our mark, whose reply was lost.
        let has_another_begun = stored.run.as_ref().map(Record::id) != latest;
        if stored.retry || has_another_begun {
            wake::announce(client, key).await;
            return Ok(());
        }
        let marked = State { retry: true, ..stored };
        stored = repeat(client, LONGEST_WRITE, || marked.clone().revise(client, key)).await?;
    }
    Err(contended(key))
}

/// Refuses a retry or a trigger, which is the `action`, if no such attempt can begin.
pub(super) async fn check_idle(client: &Client, key: &Key, state: &State, action: &str) -> Result<()> {
    let Some(run) = &state.run else { return Ok(()) };
    if run.retries >= MAX_RETRIES {
        let message = format!("the job {key:?} has had {MAX_RETRIES} retries and triggers: wait for its next slot");
        return Err(invalid(message));
    }
    if is_running(client, key, run).await? {
        return Err(invalid(format!("the job {key:?} is running on {:?}: {action} it after it has ended", run.host)));
    }
    Ok(())
}
