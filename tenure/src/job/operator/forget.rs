//! Deleting a job's state and its companions.

use std::time::Duration;

use crate::base::error::{Error, Result};
use crate::base::key::Key;
use crate::client::client::Client;
use crate::job::alerts::closing::{self, Orphan};
use crate::job::stored::run_record::RunRecord;
use crate::job::stored::source::Source;
use crate::job::stored::state::State;
use crate::job::stored::{companion, forgotten, holder, logs, pages, wake};

/// How long a run may take to record its result after checking that the job exists.
const WAIT_FOR_LAST_WRITES: Duration = Duration::from_secs(2);

/// Deletes the job from the store.
pub(in crate::job) async fn forget(client: &Client, key: &Key) -> Result<()> {
    let may_exist = !matches!(State::peek(client, key).await, Ok(None));
    let keys = if may_exist { std::slice::from_ref(key) } else { &[] };
    let (incident, listed) = while_listed(client, keys, delete(client, key)).await;
    let incident = incident?;
    if may_exist {
        // The machines discard their copies at once, in case the store loses the list.
        wake::announce(client, key).await;
    }
    closing::add(client, incident.as_slice()).await?;
    listed
}

/// Runs the `deletion` of the jobs, and lists them as forgotten, which keeps their machines from writing them back.
///
/// The list may be on a server that is down or full. That doesn't prevent the deletion, which may well make room.
pub(super) async fn while_listed<F: Future>(client: &Client, keys: &[Key], deletion: F) -> (F::Output, Result<()>) {
    let is_listed = forgotten::add(client, keys).await.is_ok();
    let deleted = deletion.await;
    let listed = if is_listed { Ok(()) } else { forgotten::add(client, keys).await };
    let explain = |error: Error| {
        let message = format!(
            "the deletion couldn't be recorded, so a running machine may restore the job. If it comes back, forget it \
             again: {error}"
        );
        Error::with_source(error.kind(), message, error)
    };
    (deleted, listed.map_err(explain))
}

/// Deletes the job, and returns its incident if that is still open.
pub(super) async fn delete(client: &Client, key: &Key) -> Result<Option<Orphan>> {
    let app = readable_state(client, key).await.and_then(|state| state.run?.app);
    delete_all_but_incident(client, key).await?;
    closing::take_incident_of(client, key, app).await
}

/// If a run is just finishing, this deletes the job again after that run's last write.
async fn delete_all_but_incident(client: &Client, key: &Key) -> Result<()> {
    let job_exists = readable_state(client, key).await.is_some();
    if job_exists {
        // A machine may hold the job's lock and be about to record an attempt, which would recreate the deleted job.
        holder::until_lock_free_or_attempt_recorded(client, key).await;
    }

    let state = readable_state(client, key).await.unwrap_or_default();
    let unfinished = unfinished_run(client, key, state.run).await;
    remove(client, key).await?;
    let Some(unfinished) = unfinished else { return Ok(()) };

    // A run checks that the job exists before recording its result. If it checked just before our deletion, its write
    // brings the job back, so wait until it has released the lock and delete what it wrote.
    holder::until_released(client, key, &unfinished, WAIT_FOR_LAST_WRITES).await;
    let run_may_have_written = match State::read(client, key).await? {
        // If the state refers to the unfinished run, that run wrote it. Any other state comes from a machine that has
        // scheduled the job again, and must be kept.
        Some(state) => state.run.is_some_and(|run| run.id() == unfinished.id()),
        // The run may have written only its history.
        None => true,
    };
    if run_may_have_written {
        return remove(client, key).await;
    }

    // The new job stays, but the unfinished run may have written its output in the meantime.
    if state.has_logs {
        logs::delete_up_to(client, key, unfinished.fence).await?;
    }
    pages::delete_output_up_to(client, key, unfinished.id()).await
}

/// Treats an error as a missing state, because a damaged job must be deletable too.
async fn readable_state(client: &Client, key: &Key) -> Option<State> {
    State::peek(client, key).await.ok().flatten()
}

/// Returns the latest attempt if it may still write, because it has no recorded end or still holds the lock.
async fn unfinished_run(client: &Client, key: &Key, latest: Option<RunRecord>) -> Option<RunRecord> {
    let run = latest?;
    if !run.has_ended() {
        return Some(run);
    }
    let is_holder = holder::holds_lock(client, key, &run).await.unwrap_or(false);
    is_holder.then_some(run)
}

async fn remove(client: &Client, key: &Key) -> Result<()> {
    if let Some(source) = Source::read(client, key).await {
        // A name that stays behind is ignored.
        let _ = source.remove_name(client, key).await;
    }
    // The job stays listed until nothing else is left of it.
    companion::remove_all(client, key).await?;
    companion::remove(client, key).await
}
