//! The releases in the background that have had no answer yet, by lock.
//!
//! Most stores may carry out two requests of one client in any order. So a task that drops its guard and asks for the
//! lock again has to wait for its own release. Otherwise it would find the lock busy, or enter the old hold again as
//! its owner.

use std::collections::BTreeSet;
use std::sync::Arc;

use tokio::sync::Notify;

use crate::base::env::{DelaysExit, Executor};
use crate::base::key::Key;
use crate::base::sync::{Mutex, MutexGuard};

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
pub(crate) struct FirstAttempt {
    all: Arc<FirstAttempts>,
    release: (Key, u64),
    /// A guard may be dropped as `main` returns.
    _exit: Option<DelaysExit>,
}

impl FirstAttempts {
    pub(crate) fn begin(self: &Arc<Self>, key: &Key, executor: Executor) -> FirstAttempt {
        let mut releases = self.lock();
        releases.last_number += 1;
        let release = (key.clone(), releases.last_number);
        releases.by_lock.insert(release.clone());
        FirstAttempt { all: self.clone(), release, _exit: (executor == Executor::Thread).then(DelaysExit::new) }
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
        self.releases.lock()
    }
}

impl Drop for FirstAttempt {
    fn drop(&mut self) {
        self.all.lock().by_lock.remove(&self.release);
        self.all.answered.notify_waiters();
    }
}
