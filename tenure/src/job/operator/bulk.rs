//! Pauses, resumes or forgets many jobs concurrently.
//!
//! The notes that all jobs share are written once for the whole batch. If each job wrote them, the writes would
//! conflict, and succeed only one per round trip.
//!
//! Each function returns one result per job, in order. A job that fails doesn't hold up the others.

use std::time::Duration;

use futures_util::{StreamExt, stream};

use super::forget;
use crate::base::error::Result;
use crate::base::key::Key;
use crate::client::client::Client;
use crate::job::alerts::closing::{self, Orphan};
use crate::job::stored::pause::{self, IfPaused, Pause};
use crate::job::stored::{holder, wake};

/// The client's backpressure protects the store. This only keeps its queue short, because the waits for a job's lock
/// include the time spent in that queue.
const CONCURRENT_JOBS: usize = 256;

/// Like [`Job::pause`](crate::job::Job::pause), but keeps a pause that is still active, and returns `false` for its job.
///
/// # Errors
///
/// Fails before it changes anything if the reason or the duration is out of range.
///
/// # Cancel safety
///
/// If the future is dropped, some of the jobs may have been paused. It's safe to call this again.
pub async fn pause_all(
    client: &Client,
    jobs: &[Key],
    reason: &str,
    duration: Option<Duration>,
) -> Result<Vec<Result<bool>>> {
    Pause::new(client.core.store.env.wall(), reason, duration)?;

    let results = concurrently(jobs, |job| pause::begin(client, job, reason, duration, IfPaused::Keep)).await;
    wake::announce_to_all(client).await;

    // An attempt that was decided on before the pause must be visible once we return.
    let paused: Vec<Key> =
        jobs.iter().zip(&results).filter(|(_, result)| result.is_ok()).map(|(job, _)| job.clone()).collect();
    concurrently(&paused, |job| holder::until_lock_free_or_attempt_recorded(client, job)).await;
    Ok(results)
}

/// Like [`Job::resume`](crate::job::Job::resume).
///
/// # Cancel safety
///
/// If the future is dropped, some of the jobs may have been resumed. It's safe to call this again.
pub async fn resume_all(client: &Client, jobs: &[Key]) -> Vec<Result<bool>> {
    let results = concurrently(jobs, |job| pause::end(client, job)).await;
    wake::announce_to_all(client).await;
    results
}

/// Like [`Job::forget`](crate::job::Job::forget).
///
/// # Cancel safety
///
/// If the future is dropped, some of the jobs may have been deleted, wholly or in part. It's safe to call this again.
pub async fn forget_all(client: &Client, jobs: &[Key]) -> Vec<Result<()>> {
    let deletion = concurrently(jobs, |job| forget::delete(client, job));
    let (deleted, listed) = forget::while_listed(client, jobs, deletion).await;
    wake::announce_to_all(client).await;

    let incidents: Vec<Orphan> = deleted.iter().flatten().flatten().cloned().collect();
    let handed_over = closing::add(client, &incidents).await;
    let result = |incident: Result<Option<Orphan>>| {
        if incident?.is_some() {
            handed_over.clone()?;
        }
        listed.clone()
    };
    deleted.into_iter().map(result).collect()
}

pub(in crate::job) async fn concurrently<'a, F: Future>(
    jobs: &'a [Key],
    change: impl Fn(&'a Key) -> F,
) -> Vec<F::Output> {
    let mut changes = Vec::new();
    for (index, job) in jobs.iter().enumerate() {
        let change = change(job);
        changes.push(async move { (index, change.await) });
    }

    // With `buffered`, a job that waits for its lock would hold up the jobs behind it.
    let mut results: Vec<_> = stream::iter(changes).buffer_unordered(CONCURRENT_JOBS).collect().await;
    results.sort_unstable_by_key(|(index, _)| *index);
    results.into_iter().map(|(_, result)| result).collect()
}
