//! A read of a whole lock costs as much as the lock has requests. So the operations on one lock share the costly steps.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use tokio::sync::{Mutex, MutexGuard};

use super::stored::Lock;
use crate::base::env::{Env, Moment};
use crate::base::error::Result;
use crate::base::key::Key;

/// The crowds of one connection, by lock. Each connection has its own, so that an operation on a dead one delays no
/// others.
#[derive(Default)]
pub(crate) struct Crowds(crate::base::sync::Mutex<HashMap<Key, Weak<Crowd>>>);

/// The state that the operations on one lock share.
#[derive(Default)]
pub(crate) struct Crowd {
    /// An operation keeps this locked while it reads the whole lock, so the others wait for its result.
    latest: Mutex<Option<WholeRead>>,
    /// An operation keeps this locked while it writes grants.
    granting: Mutex<()>,
}

struct WholeRead {
    begun: Moment,
    lock: Arc<Lock>,
}

impl Crowds {
    /// The crowd of a lock. It lives for as long as an operation uses it.
    pub(crate) fn of(&self, key: &Key) -> Arc<Crowd> {
        let mut crowds = self.0.lock();
        if let Some(crowd) = crowds.get(key).and_then(Weak::upgrade) {
            return crowd;
        }

        let crowd = Arc::default();
        crowds.retain(|_, other| other.strong_count() > 0);
        crowds.insert(key.clone(), Arc::downgrade(&crowd));
        crowd
    }
}

impl Crowd {
    /// Returns the lock with all its requests. Only one operation reads the lock at a time, so the caller may have to
    /// wait.
    ///
    /// If another operation begins a read during that wait, the caller gets the result of that read. Otherwise the
    /// caller's own `read` runs, and its result is kept for the operations that wait meanwhile.
    ///
    /// A read that began before this call is never used, because it could lack a write that the caller knows of.
    pub(crate) async fn share_read(&self, read: impl Future<Output = Result<Lock>>) -> Result<Arc<Lock>> {
        let env = Env::system();
        let called_at = env.now();
        let mut latest = self.latest.lock().await;
        if let Some(other_read) = &*latest
            && other_read.begun > called_at
        {
            return Ok(other_read.lock.clone());
        }

        let begun = env.now();
        let lock = Arc::new(read.await?);
        *latest = Some(WholeRead { begun, lock: lock.clone() });
        Ok(lock)
    }

    /// Returns the right to write grants, or `None` while another operation has it. A second write of them would only
    /// conflict.
    pub(super) fn try_take_right_to_grant(&self) -> Option<MutexGuard<'_, ()>> {
        self.granting.try_lock().ok()
    }
}
