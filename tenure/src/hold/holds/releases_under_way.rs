//! The releases in the background whose first attempt has not ended yet, by lock.
//!
//! Most stores may carry out two requests of one client in any order. So a task that drops its guard and asks for the
//! lock again may overtake its own release. It would then find the lock busy, or enter the old hold again as its owner.
//! `acquire/own_releases.rs` decides whether such a request waits for the release.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Arc;

use tokio::sync::Notify;

use crate::base::env::{DelaysExit, Executor};
use crate::base::key::Key;
use crate::base::sync::Mutex;

#[derive(Debug, Default)]
pub(crate) struct ReleasesUnderWay {
    releases: Mutex<Releases>,
    answered: Notify,
}

#[derive(Debug, Default)]
struct Releases {
    ids: BTreeSet<ReleaseId>,
    last_number: u64,
}

/// The ids of one lock are sorted next to each other, in the order in which their releases began.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ReleaseId {
    key: Key,
    number: u64,
}

/// A release counts as under way until this is dropped.
#[derive(Debug)]
pub(crate) struct ReleaseUnderWay {
    all: Arc<ReleasesUnderWay>,
    id: ReleaseId,
    /// A guard may be dropped as `main` returns. Then the process waits a moment for the release.
    _delays_exit: Option<DelaysExit>,
}

impl ReleasesUnderWay {
    /// Counts a release of the lock as under way. `executor` says where the release runs.
    pub(crate) fn begin(self: &Arc<Self>, key: &Key, executor: Executor) -> ReleaseUnderWay {
        let mut releases = self.releases.lock();
        releases.last_number += 1;
        let id = ReleaseId { key: key.clone(), number: releases.last_number };
        releases.ids.insert(id.clone());

        // A process that exits only waits for releases on tenure's own thread. The caller's runtime may have ended by
        // then.
        let delays_exit = if executor == Executor::OwnThread { Some(DelaysExit::new()) } else { None };
        ReleaseUnderWay { all: self.clone(), id, _delays_exit: delays_exit }
    }

    /// Completes when the releases of this lock that are under way now have succeeded or failed. It does not wait for
    /// later ones. `None` if no release of this lock is under way.
    pub(crate) fn until_answered(self: &Arc<Self>, key: &Key) -> Option<impl Future<Output = ()> + Send + use<>> {
        let releases = self.releases.lock();
        // This shortcut saves cloning the key.
        if releases.ids.is_empty() {
            return None;
        }

        let first = ReleaseId { key: key.clone(), number: 0 };
        let last = ReleaseId { key: key.clone(), number: releases.last_number };
        let awaited = first..=last;
        if !releases.has_any(&awaited) {
            return None;
        }

        let all = self.clone();
        Some(async move {
            loop {
                // Listen before the check, so that no wake-up is missed.
                let answered = all.answered.notified();
                if !all.releases.lock().has_any(&awaited) {
                    return;
                }
                answered.await;
            }
        })
    }
}

impl Releases {
    fn has_any(&self, ids: &RangeInclusive<ReleaseId>) -> bool {
        self.ids.range(ids.clone()).next().is_some()
    }
}

impl Drop for ReleaseUnderWay {
    fn drop(&mut self) {
        self.all.releases.lock().ids.remove(&self.id);
        self.all.answered.notify_waiters();
    }
}
