//! An operator deletes a job.

use std::time::Duration;

use futures_util::TryFutureExt;

use super::state::State;
use super::{companion, holder};
use crate::base::error::Result;
use crate::base::key::Key;
use crate::client::client::Client;

/// How long a run may take to record its end, after it has seen that the job exists.
const LAST_WRITES: Duration = Duration::from_secs(2);

pub(super) async fn forget(client: &Client, key: &Key) -> Result<()> {
    // A damaged job must be deleted too.
    let latest = || async { State::peek(client, key).await.ok().flatten() };
    if latest().await.is_some() {
        holder::until_recorded(client, key).await;
    }
    let running = match latest().await.and_then(|state| state.run) {
        Some(run) if run.ended.is_none() || holder::holds(client, key, &run).await.unwrap_or(false) => run,
        _ => return remove(client, key).await,
    };
    remove(client, key).await?;
    // A run that ends later writes nothing. One that is just ending writes the job again, so we delete that.
    holder::until(client, LAST_WRITES, || holder::holds(client, key, &running).map_ok(|holds| !holds)).await;
    let state = State::read(client, key).await?;
    if state.is_none_or(|state| state.run.is_some_and(|run| run.id() == running.id())) {
        remove(client, key).await?;
    }
    Ok(())
}

async fn remove(client: &Client, key: &Key) -> Result<()> {
    // The job stays listed until nothing else is left of it.
    companion::remove_all(client, key).await?;
    companion::remove(client, key).await
}
