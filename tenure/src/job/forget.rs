//! An operator deletes a job.

use std::time::Duration;

use futures_util::TryFutureExt;

use super::state::{Record, State};
use super::{companion, holder};
use crate::base::error::Result;
use crate::base::key::Key;
use crate::client::client::Client;

/// How long a run may take to record its end, after it has seen that the job exists.
const LAST_WRITES: Duration = Duration::from_secs(2);

pub(super) async fn forget(client: &Client, key: &Key) -> Result<()> {
    if readable_state(client, key).await.is_some() {
        // A machine may be about to record an attempt, which would write the job again after we have deleted it.
        holder::until_recorded(client, key).await;
    }
    let unfinished = unfinished_run(client, key).await;
    remove(client, key).await?;
    let Some(unfinished) = unfinished else { return Ok(()) };

    // A run that ends later writes nothing. A run that is just ending writes the job again, so we wait for it, and delete that.
    let has_released = || holder::holds(client, key, &unfinished).map_ok(|holds| !holds);
    holder::until(client, LAST_WRITES, has_released).await;
    let may_be_left_by_run = match State::read(client, key).await? {
        Some(state) => state.run.is_some_and(|run| run.id() == unfinished.id()),
        // The run may have written only its history.
        None => true,
    };
    if may_be_left_by_run {
        remove(client, key).await?;
    }
    Ok(())
}

/// An error counts as no state, because a damaged job must be deleted too.
async fn readable_state(client: &Client, key: &Key) -> Option<State> {
    State::peek(client, key).await.ok().flatten()
}

/// The latest attempt, if it may still write: it has recorded no end, or it still holds the lock.
async fn unfinished_run(client: &Client, key: &Key) -> Option<Record> {
    let run = readable_state(client, key).await?.run?;
    if run.ended.is_none() {
        return Some(run);
    }
    let holds_lock = holder::holds(client, key, &run).await.unwrap_or(false);
    holds_lock.then_some(run)
}

async fn remove(client: &Client, key: &Key) -> Result<()> {
    // The job stays listed until nothing else is left of it.
    companion::remove_all(client, key).await?;
    companion::remove(client, key).await
}
