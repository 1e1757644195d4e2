//! Acquiring and releasing a lock: the request, the wait, the queue of this process, and shared holds.
//!
//! It uses `base`, `record`, `telemetry`, `store` and `hold`.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::acquire::admission::Admission;
use crate::acquire::closing::Closing;
use crate::acquire::local_queue::LocalQueue;
use crate::acquire::sharing::Sharing;
use crate::acquire::unanswered::UnansweredReleases;
use crate::base::error::{Error, ErrorKind, Result};
use crate::hold::renewal_task::RenewalTask;
use crate::store::ClientStore;

mod admission;
mod closing;
pub(crate) mod held_lock;
pub(crate) mod local_queue;
pub(crate) mod request;
pub(crate) mod sharing;
mod store_request;
mod unanswered;
pub(crate) mod wait;

/// How long `close` waits for the `on_event` callback, which may block for ever.
const LAST_EVENTS: Duration = Duration::from_secs(5);

/// What the locks and guards of one client share.
#[derive(Debug)]
pub(crate) struct ClientCore {
    pub(crate) store: Arc<ClientStore>,
    pub(crate) renewals: Arc<RenewalTask>,
    pub(crate) queue: Arc<LocalQueue>,
    pub(crate) sharing: Sharing,
    admission: Admission,
    pub(crate) unanswered: UnansweredReleases,
    pub(crate) closing: Closing,
}

impl ClientCore {
    pub(crate) fn new(store: ClientStore) -> Self {
        let (store, queue) = (Arc::new(store), Arc::<LocalQueue>::default());
        let renewals = RenewalTask::new(store.clone(), queue.clone());
        let (sharing, admission, unanswered, closing) = Default::default();
        Self { store, renewals, queue, sharing, admission, unanswered, closing }
    }

    /// # Errors
    ///
    /// [`ErrorKind::Closed`] after [`close`](Self::close).
    pub(crate) fn check_open(&self) -> Result<()> {
        match self.renewals.is_closed.load(Ordering::Acquire) {
            false => Ok(()),
            true => Err(Error::new(ErrorKind::Closed, "this client was closed: open another")),
        }
    }

    /// Completes when [`close`](Self::close) has been called.
    pub(crate) async fn closed(&self) {
        let closing = self.closing.begun.notified();
        if self.check_open().is_ok() {
            closing.await;
        }
    }

    /// Acquires nothing more from now on, and waits for all that the end of the process would cut off.
    pub(crate) async fn close(&self) {
        self.renewals.is_closed.store(true, Ordering::Release);
        self.closing.begun.notify_waiters();
        self.renewals.release_kept();
        self.closing.until_finished(&self.store.env).await;
        self.renewals.all_released().await;
        self.store.env.timeout(LAST_EVENTS, self.store.telemetry.until_events_are_handled()).await;
    }
}

impl Drop for ClientCore {
    fn drop(&mut self) {
        self.renewals.release_kept();
        self.renewals.finish();
    }
}
