//! A read of a whole lock costs as much as the lock has requests. So the operations on one lock do the dear steps together.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use tokio::sync::{Mutex, MutexGuard};

use super::stored::Lock;
use crate::base::env::{Env, Moment};
use crate::base::error::Result;
use crate::base::key::Key;

/// Each connection has its own, so that an operation on a dead one holds up no others.
#[derive(Default)]
pub(crate) struct Crowds(crate::base::sync::Mutex<HashMap<Key, Weak<Crowd>>>);

/// The state that the operations on one lock share.
#[derive(Default)]
pub(crate) struct Crowd {
    /// The last read of the whole lock, and when it began.
    latest: Mutex<Option<(Moment, Arc<Lock>)>>,
    granting: Mutex<()>,
}

impl Crowds {
    pub(crate) fn of(&self, key: &Key) -> Arc<Crowd> {
        let mut crowds = self.0.lock();
        crowds.get(key).and_then(Weak::upgrade).unwrap_or_else(|| {
            let crowd = Arc::default();
            crowds.retain(|_, crowd| crowd.strong_count() > 0);
            crowds.insert(key.clone(), Arc::downgrade(&crowd));
            crowd
        })
    }
}

impl Crowd {
    /// The whole lock, by `read` or by the read of another operation. An earlier read could lack a write that the caller knows of, so
    /// only one counts that began after this call.
    pub(crate) async fn read(&self, read: impl Future<Output = Result<Lock>>) -> Result<Arc<Lock>> {
        let (env, asked) = (Env::system(), Env::system().now());
        let mut latest = self.latest.lock().await;
        if let Some((_, lock)) = latest.as_ref().filter(|(began, _)| *began > asked) {
            return Ok(lock.clone());
        }
        let (began, lock) = (env.now(), Arc::new(read.await?));
        *latest = Some((began, lock.clone()));
        Ok(lock)
    }

    /// `None` while another operation writes the grants to the waiters. A second write of them would only conflict.
    pub(super) fn begin_granting(&self) -> Option<MutexGuard<'_, ()>> {
        self.granting.try_lock().ok()
    }
}
