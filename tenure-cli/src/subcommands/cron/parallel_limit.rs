//! `--parallel`: this machine's limit on concurrent runs.

use std::cell::Cell;
use std::pin::pin;
use std::time::{Duration, Instant};

use tokio::sync::{Semaphore, SemaphorePermit};

use super::log::Log;
use crate::shared::clock;

/// A job that waits this long for a permit is logged.
const LONG_WAIT: Duration = Duration::from_secs(10);
/// The minimum interval between such messages, across all jobs.
const MIN_REPORT_INTERVAL: Duration = Duration::from_secs(60);

pub(super) struct ParallelLimit<'a> {
    log: &'a Log,
    permits: Semaphore,
    reported_at: Cell<Option<Instant>>,
}

impl<'a> ParallelLimit<'a> {
    pub(super) fn new(log: &'a Log, parallel: u16) -> Self {
        Self { log, permits: Semaphore::new(usize::from(parallel)), reported_at: Cell::new(None) }
    }

    /// Waits for a permit, and logs a message if that takes a long time.
    pub(super) async fn acquire(&self, name: &str) -> SemaphorePermit<'_> {
        // Keep polling the same future after the message, so that it doesn't lose its place in the queue.
        let mut acquiring = pin!(async { self.permits.acquire().await.expect("nobody closes the semaphore") });
        if let Some(permit) = clock::timeout(LONG_WAIT, &mut acquiring).await {
            return permit;
        }

        self.report_long_wait(name);
        acquiring.await
    }

    fn report_long_wait(&self, name: &str) {
        let has_reported_recently =
            self.reported_at.get().is_some_and(|time| clock::now() - time < MIN_REPORT_INTERVAL);
        if has_reported_recently {
            return;
        }

        self.reported_at.set(Some(clock::now()));
        let message = format!(
            "{name} is due, but is waiting for other jobs on this machine. To run more in parallel, raise --parallel"
        );
        self.log.job_event("waiting", name, &message);
    }
}
