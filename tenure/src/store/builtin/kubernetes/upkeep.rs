//! Deletes the Leases of locks that nobody uses any more. Kubernetes lets no object expire.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use futures_util::future::try_join_all;
use tokio::sync::Mutex;

use super::api::{Api, Conflicts};
use super::lease::{HOUR, KIND, Lease, WRITTEN};
use super::locks::is_abandoned;
use crate::base::env::Env;
use crate::record::Micros;

/// A process cleans up when it creates its first Lease for a lock, and again after so many.
const EVERY: u64 = 64;
/// One cleaning deletes at most so many Leases.
const MAX_DELETIONS: usize = 2 * EVERY as usize;
const DELETIONS_AT_ONCE: usize = 8;
/// How long a process that ends waits for its cleaning.
const GRACE: Duration = Duration::from_millis(1_500);

#[derive(Default)]
pub(super) struct Upkeep {
    created: AtomicU64,
    running: Mutex<()>,
}

impl Upkeep {
    /// Counts a new Lease, and cleans up if that is due and no other cleaning runs.
    pub(super) async fn after_creation(&self, api: &Api, now: Micros) {
        let created_before = self.created.fetch_add(1, Relaxed);
        if !created_before.is_multiple_of(EVERY) {
            return;
        }
        let Ok(_running) = self.running.try_lock() else { return };
        clean_up(api, now).await;
    }

    /// Waits a moment for a cleaning that runs. Without this, short commands would only ever add Leases.
    pub(super) async fn finish(&self) {
        Env::system().timeout(GRACE, self.running.lock()).await;
    }
}

/// Deletes some abandoned Leases. An error ends this silently, because the account need not have the rights.
async fn clean_up(api: &Api, now: Micros) {
    let this_hour = now / HOUR;
    let last_hour = this_hour.saturating_sub(1);
    // With this selector, the server leaves out the Leases in use. So their number does not delay the listing.
    let old_locks = format!("{KIND}=lock,{WRITTEN} notin ({this_hour},{last_hour})");
    let Ok(mut leases) = api.list(&old_locks, has_enough_abandoned).await else { return };
    leases.retain(is_abandoned);
    leases.truncate(MAX_DELETIONS);
    let delete = |lease| async move { api.delete(lease, &mut Conflicts::default()).await };
    for chunk in leases.chunks(DELETIONS_AT_ONCE) {
        let deleted = try_join_all(chunk.iter().map(delete)).await;
        if deleted.is_err() {
            return;
        }
    }
}

/// Whether more Leases are abandoned than this process creates until its next cleaning.
fn has_enough_abandoned(leases: &[Lease]) -> bool {
    let abandoned = leases.iter().filter(|lease| is_abandoned(lease)).count();
    abandoned as u64 > EVERY
}
