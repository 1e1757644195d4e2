//! The leases whose release got no reply. It may still reach the store, so the client must not trust such a lease
//! again.

use std::collections::HashMap;
use std::time::Duration;

use crate::base::env::Moment;
use crate::base::sync::{Mutex, MutexGuard};
use crate::record::RequestId;

/// No network delays a request for so long.
const MEMORY: Duration = Duration::from_secs(24 * 3600);

/// With the time at which each release was sent.
#[derive(Debug, Default)]
pub(crate) struct UnansweredReleases(Mutex<HashMap<RequestId, Moment>>);

impl UnansweredReleases {
    /// Call it before a release is sent. Returns whether an earlier one got no reply.
    pub(crate) fn add(&self, id: RequestId, now: Moment) -> bool {
        let mut releases = self.lock();
        if releases.len() == releases.capacity() {
            releases.retain(|_, sent| now - *sent < MEMORY);
        }
        releases.insert(id, now).is_some()
    }

    pub(crate) fn remove(&self, id: RequestId) {
        self.lock().remove(&id);
    }

    pub(crate) fn contains(&self, id: RequestId) -> bool {
        self.lock().contains_key(&id)
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<RequestId, Moment>> {
        self.0.lock()
    }
}
