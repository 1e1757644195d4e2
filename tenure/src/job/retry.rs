//! An operator's retry: the flag `retry` in the job's stored state, which allows one more attempt. That attempt clears the flag.

use std::time::Duration;

use tenure_fence::Fence;

use super::info::is_running;
use super::plan::repeat_in_outage;
use super::state::{MAX_RETRIES, MAX_ROUNDS, Record, State, contended};
use super::wake;
use crate::base::error::{Result, invalid};
use crate::base::key::Key;
use crate::client::client::Client;

/// How long the flag is written again while the store fails.
const LONGEST_WRITE: Duration = Duration::from_secs(10);

/// Allows one attempt after the latest one, and wakes the job's schedulers. With `after`, it does nothing unless the latest attempt
/// has that fence.
pub(super) async fn retry(client: &Client, key: &Key, after: Option<Fence>) -> Result<()> {
    let mut stored = State::read_existing(client, key).await?;
    let latest_id = stored.run.as_ref().map(Record::id);
    if let Some(fence) = after
        && latest_id.map(|id| id.fence) != Some(fence.get())
    {
        return Ok(());
    }
    check_idle(client, key, &stored, "retry").await?;
    if stored.run.as_ref().is_some_and(|run| run.is_triggered() && !run.has_succeeded()) {
        let why = "was triggered, and a retry would repeat the slot before it: trigger the job again";
        return Err(invalid(format!("the failed run of the job {key:?} {why}")));
    }
    // Each write returns the state that is stored afterwards. The next round checks it, and writes again if another write came first.
    for _ in 0..MAX_ROUNDS {
        // If another attempt has begun meanwhile, we are done too. The reply to our write may have been lost, and that attempt may have
        // cleared our flag already.
        let has_another_begun = stored.run.as_ref().map(Record::id) != latest_id;
        if stored.retry || has_another_begun {
            wake::announce(client, key).await;
            return Ok(());
        }
        let with_flag = State { retry: true, ..stored };
        stored = repeat_in_outage(client, LONGEST_WRITE, || with_flag.clone().write_revision(client, key)).await?;
    }
    Err(contended(key))
}

/// Returns an error if the job is running, or if its slot has had the most extra runs. `action` names the operator's request in the
/// message: a retry, or a trigger, which asks for a run outside the schedule.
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
