//! The releases in the background that have had no answer yet, by lock.
//!
//! Most stores may carry out two requests of one client in any order. So a task that drops its guard and asks for the
//! lock again has to wait for its own release. Otherwise it would find the lock busy, or enter the old hold again as
//! its owner.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::Notify;

use crate::base::key::Key;

#[derive(Debug, Default)]
pub(crate) struct FirstAttempts {
    releases: Mutex<Releases>,
    answered: Notify,
}

#[derive(Debug, Default)]
struct Releases {
    by_lock: BTreeSet<(Key, u64)>,
    last_number: u64,
}

/// A release counts as unanswered until this is dropped.
#[derive(Debug)]
pub(crate) struct FirstAttempt(Arc<FirstAttempts>, (Key, u64));

impl FirstAttempts {
    pub(crate) fn begin(self: &Arc<Self>, key: &Key) -> FirstAttempt {
        let mut releases = self.lock();
        releases.last_number += 1;
        let release = (key.clone(), releases.last_number);
        releases.by_lock.insert(release.clone());
        FirstAttempt(self.clone(), release)
    }

    /// Completes when the releases of this lock that are unanswered now have succeeded or failed. `None` if there are
    /// none.
    pub(crate) fn answered(self: &Arc<Self>, key: &Key) -> Option<impl Future<Output = ()> + Send + use<>> {
        let releases = self.lock();
        if releases.by_lock.is_empty() {
            return None;
        }
        let earlier = (key.clone(), 0)..=(key.clone(), releases.last_number);
        releases.by_lock.range(earlier.clone()).next()?;
        let attempts = self.clone();
        Some(async move {
            loop {
                let answered = attempts.answered.notified();
                if attempts.lock().by_lock.range(earlier.clone()).next().is_none() {
                    return;
                }
                answered.await;
            }
        })
    }

    fn lock(&self) -> MutexGuard<'_, Releases> {
        self.releases.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for FirstAttempt {
    fn drop(&mut self) {
        self.0.lock().by_lock.remove(&self.1);
        self.0.answered.notify_waiters();
    }
}
