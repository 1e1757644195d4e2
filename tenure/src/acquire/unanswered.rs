//! The leases whose release got no reply. It may still reach the store, so the client must not trust such a lease
//! again.

use std::collections::HashMap;
use std::time::Duration;

use crate::base::env::Moment;
use crate::base::sync::Mutex;
use crate::record::RequestId;

/// A release is forgotten after this time, because no network delays a request for so long.
const FORGET_AFTER: Duration = Duration::from_secs(24 * 3600);

#[derive(Debug, Default)]
pub(crate) struct UnansweredReleases {
    /// When each release was sent.
    sent_at: Mutex<HashMap<RequestId, Moment>>,
}

impl UnansweredReleases {
    /// Call it before a release is sent. If an earlier release of the lease got no reply, this returns when that one
    /// was sent.
    pub(crate) fn insert(&self, id: RequestId, now: Moment) -> Option<Moment> {
        let mut sent_at = self.sent_at.lock();
        // Old entries are only removed when the map would have to grow, so that few calls search all of it.
        if sent_at.len() == sent_at.capacity() {
            sent_at.retain(|_, sent| now - *sent < FORGET_AFTER);
        }
        sent_at.insert(id, now)
    }

    pub(crate) fn remove(&self, id: RequestId) {
        self.sent_at.lock().remove(&id);
    }

    pub(crate) fn contains(&self, id: RequestId) -> bool {
        self.sent_at.lock().contains_key(&id)
    }
}
