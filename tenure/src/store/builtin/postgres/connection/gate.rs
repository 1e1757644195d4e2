//! Limits the statements that run at once, and decides which one goes next.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::base::key::Key;
use crate::record::Op;

/// Decides when a statement runs if all connections are busy.
#[derive(Clone, Copy)]
pub(crate) struct Priority {
    /// A renewal or a release. One connection is kept for these.
    pub(super) is_holder: bool,
    /// The program may drop a guard and then block its thread.
    pub(crate) is_release: bool,
    /// The hash of the lock, if the statement is about a single one.
    pub(super) lock: Option<u64>,
}

impl Priority {
    pub(crate) const HOLDER: Self = Self { is_holder: true, ..Self::OTHER };
    pub(crate) const OTHER: Self = Self { is_holder: false, is_release: false, lock: None };

    pub(crate) fn of(key: &Key, op: &Op) -> Self {
        let mut hasher = DefaultHasher::new();
        key.as_str().hash(&mut hasher);
        let (is_holder, is_release) = (!matches!(op, Op::Acquire(_)), matches!(op, Op::Release(_)));
        Self { is_holder, is_release, lock: Some(hasher.finish()) }
    }
}

/// A semaphore at which the locks take turns. So thousands of statements about one lock delay another lock as much as one does.
pub(crate) struct Gate {
    permits: Arc<Semaphore>,
    /// For each lock, the line of its statements. Only the first in a line waits for a permit.
    lines: Mutex<HashMap<u64, Weak<tokio::sync::Mutex<()>>>>,
}

impl Gate {
    pub(crate) fn new(permits: usize) -> Self {
        Self { permits: Semaphore::new(permits).into(), lines: Mutex::default() }
    }

    pub(crate) fn available(&self) -> usize {
        self.permits.available_permits()
    }

    pub(super) fn try_enter(&self) -> Option<OwnedSemaphorePermit> {
        self.permits.clone().try_acquire_owned().ok()
    }

    pub(super) async fn enter(&self, lock: Option<u64>) -> Option<OwnedSemaphorePermit> {
        if let Some(permit) = self.try_enter() {
            return Some(permit);
        }
        let _first = match lock {
            Some(lock) => Some(self.line(lock).lock_owned().await),
            None => None,
        };
        self.permits.clone().acquire_owned().await.ok()
    }

    fn line(&self, lock: u64) -> Arc<tokio::sync::Mutex<()>> {
        let mut lines = self.lines.lock().unwrap_or_else(PoisonError::into_inner);
        if lines.len() == lines.capacity() {
            lines.retain(|_, line| line.strong_count() > 0);
            // With room for as many again, the next cleaning is far away.
            let used = lines.len();
            lines.reserve(used);
        }
        let known = lines.entry(lock).or_default();
        let line = known.upgrade().unwrap_or_default();
        *known = Arc::downgrade(&line);
        line
    }
}
