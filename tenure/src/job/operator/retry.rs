//! An operator's retry sets the `retry` flag in the job's state. This allows one more attempt, which clears the flag.

use std::time::Duration;

use tenure_fence::Fence;

use crate::base::error::{Result, invalid};
use crate::base::key::Key;
use crate::client::client::Client;
use crate::job::stored::info::is_running;
use crate::job::stored::notes::{MAX_ROUNDS, contended};
use crate::job::stored::outage::repeat_in_outage;
use crate::job::stored::run_record::{MAX_RETRIES, RunRecord};
use crate::job::stored::state::State;
use crate::job::stored::wake;
use crate::job::time::clock::Clock;
use crate::record::Micros;

/// How long to retry writing the flag while the store fails.
const RETRY_WRITE_FOR: Duration = Duration::from_secs(10);

/// Allows one attempt after the latest one, and wakes the job's schedulers. With `required_fence`, it does nothing
/// unless the latest attempt has that fence.
pub(in crate::job) async fn retry(client: &Client, key: &Key, required_fence: Option<Fence>) -> Result<()> {
    let mut stored = State::read_existing(client, key).await?;
    let latest_id = stored.run.as_ref().map(RunRecord::id);
    if let Some(required_fence) = required_fence {
        let has_required_fence = latest_id.is_some_and(|id| id.fence == required_fence.get());
        if !has_required_fence {
            // Another attempt has started since the caller checked, so the retry is no longer needed.
            return Ok(());
        }
    }

    check_idle(client, key, &stored, "retry").await?;
    let now = Clock::recent_or_own(client, key).await.now();
    check_has_slot_to_retry(key, &stored, now)?;

    // Our write has no effect if it loses a race, so each round checks `stored` and rewrites a missing flag.
    for _ in 0..MAX_ROUNDS {
        // A new attempt may also have consumed the flag, for example while we were repeating a write whose reply was
        // lost. In that case we must not set it again.
        let has_new_attempt_begun = stored.run.as_ref().map(RunRecord::id) != latest_id;
        let has_our_flag = stored.retry && stored.retry_at >= Some(now);
        if has_our_flag || has_new_attempt_begun {
            wake::announce(client, key).await;
            return Ok(());
        }

        let with_flag = State { retry: true, retry_at: Some(now), ..stored };
        stored = repeat_in_outage(client, RETRY_WRITE_FOR, || with_flag.clone().write_revision(client, key)).await?;
    }
    Err(contended(key))
}

/// A retry repeats the latest slot, which isn't what the operator wants if only a triggered run has failed.
fn check_has_slot_to_retry(key: &Key, state: &State, now: Micros) -> Result<()> {
    let Some(run) = state.run.as_ref().filter(|run| run.is_triggered() && !run.has_succeeded()) else { return Ok(()) };
    if run.rerun.is_none() {
        return Err(invalid(format!(
            "the failed run of the job {key:?} was triggered, and a retry would repeat the slot before it: trigger the job again"
        )));
    }
    let needs_attempt = state.previous_failure.is_some() || state.timetable.next <= now;
    if !needs_attempt {
        return Err(invalid(format!(
            "the failed run of the job {key:?} was a rerun, and a retry would repeat its latest slot: trigger the rerun again, with its slot"
        )));
    }
    Ok(())
}

/// Returns an error if the job is running, or if its latest slot has already had [`MAX_RETRIES`] retries and triggers.
///
/// `action` is the verb for the error message: "retry" or "trigger".
pub(super) async fn check_idle(client: &Client, key: &Key, state: &State, action: &str) -> Result<()> {
    let Some(run) = &state.run else { return Ok(()) };
    if run.round() >= MAX_RETRIES {
        let message = format!("the job {key:?} has had {MAX_RETRIES} retries and triggers: wait for its next slot");
        return Err(invalid(message));
    }
    if !is_running(client, key, run).await? {
        return Ok(());
    }

    let host = &run.host;
    if run.has_leftovers() {
        return Err(invalid(format!(
            "the job {key:?} has failed, but its remaining processes on {host:?} keep its lock: {action} it after they \
             have exited. Its history lists them"
        )));
    }
    Err(invalid(format!("the job {key:?} is running on {host:?}: {action} it after it has ended")))
}
