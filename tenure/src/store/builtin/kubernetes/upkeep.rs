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
/// How long a process that ends waits for its cleaning.
const GRACE: Duration = Duration::from_millis(1_500);

#[derive(Default)]
pub(super) struct Upkeep {
    created: AtomicU64,
    running: Mutex<()>,
}

impl Upkeep {
    /// Counts a new Lease, and cleans up if that is due. An error ends it, because the account need not have the rights.
    pub(super) async fn after_creation(&self, api: &Api, now: Micros) {
        let is_due = self.created.fetch_add(1, Relaxed).is_multiple_of(EVERY);
        let (true, Ok(_running)) = (is_due, self.running.try_lock()) else { return };
        // The server leaves out the Leases in use, so their number does not delay this.
        let old = format!("{KIND}=lock,{WRITTEN} notin ({},{})", now / HOUR, (now / HOUR).saturating_sub(1));
        let has_enough = |leases: &[Lease]| leases.iter().filter(|lease| is_abandoned(lease)).count() as u64 > EVERY;
        let mut leases = api.list(&old, has_enough).await.unwrap_or_default();
        leases.retain(is_abandoned);
        leases.truncate(2 * EVERY as usize);
        let delete = |lease| async move { api.delete(lease, &mut Conflicts::default()).await };
        for some in leases.chunks(8) {
            if try_join_all(some.iter().map(delete)).await.is_err() {
                return;
            }
        }
    }

    /// Without this, short commands would only ever add Leases.
    pub(super) async fn finish(&self) {
        Env::system().timeout(GRACE, self.running.lock()).await;
    }
}
