//! Acquiring and releasing a lock. This layer depends on `base`, `record`, `telemetry`, `store` and `hold`.
//!
//! | The common path | |
//! | --- | --- |
//! | `wait.rs` | the steps from the call to the hold; start here |
//! | `local_queue/` | the tasks in this process that want the same lock |
//! | `request.rs`, `store_request.rs`, `exchange.rs` | what a lock asks for, one such request, and one attempt at it |
//! | `held_lock.rs` | releasing the lock |
//! | `wait_limits.rs`, `verdict.rs` | timeouts and retries; whether a wait failed because the lock was busy or because of an outage |
//! | `report.rs` | events and metrics |
//!
//! | Special cases, which you can skip on a first read | |
//! | --- | --- |
//! | an owner or a group of readers shares a hold | `sharing.rs` |
//! | an owner must not wait in the local queue | `Acquisition::ask_early` |
//! | the process keeps a released lock (`keep_for`) | `hold/holds/passing.rs` |
//! | other libraries need a chance to find the lock free | `local_queue/pause.rs` |
//! | a waiter starts without confirming its grant | `first_entry.rs` |
//! | the store is failing | `recent_replies.rs` |
//! | a wait may be a deadlock | `long_waits.rs` |
//! | a request could overtake a release from the same client | `own_releases.rs` |
//! | the client is closed; a lease's release got no reply | `closing.rs`, `unanswered.rs` |

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use crate::acquire::closing::Closing;
use crate::acquire::local_queue::LocalQueue;
use crate::acquire::long_waits::LongWaits;
use crate::acquire::sharing::Sharing;
use crate::acquire::unanswered::UnansweredReleases;
use crate::base::error::{Error, ErrorKind, Result};
use crate::hold::holds::{Holds, passing, releasing};
use crate::store::ClientStore;

mod closing;
mod exchange;
mod first_entry;
pub(crate) mod held_lock;
pub(crate) mod local_queue;
mod long_waits;
mod own_releases;
pub(crate) mod recent_replies;
mod report;
pub(crate) mod request;
pub(crate) mod sharing;
mod store_request;
mod unanswered;
mod verdict;
pub(crate) mod wait;
pub(crate) mod wait_limits;

/// The state that the locks and guards of one client share.
#[derive(Debug)]
pub(crate) struct ClientCore {
    pub(crate) store: Arc<ClientStore>,
    pub(crate) holds: Arc<Holds>,
    pub(crate) queue: Arc<LocalQueue>,
    pub(crate) sharing: Sharing,
    pub(crate) unanswered: UnansweredReleases,
    pub(crate) closing: Closing,
    long_waits: LongWaits,
    /// Whether the client has warned that it reports a full lock as busy.
    has_warned_of_full_lock: AtomicBool,
}

impl ClientCore {
    pub(crate) fn new(store: ClientStore) -> Self {
        let store = Arc::new(store);
        let queue = Arc::new(LocalQueue::default());
        let holds = Holds::new(store.clone(), queue.clone());
        Self {
            store,
            holds,
            queue,
            sharing: Sharing::default(),
            unanswered: UnansweredReleases::default(),
            closing: Closing::default(),
            long_waits: LongWaits::default(),
            has_warned_of_full_lock: AtomicBool::new(false),
        }
    }

    /// # Errors
    ///
    /// [`ErrorKind::Closed`] after [`close`](Self::close), and [`ErrorKind::Unsupported`] after a fork.
    pub(crate) fn check_open(&self) -> Result<()> {
        self.store.process.check_not_forked()?;
        if self.holds.is_closed() {
            return Err(Error::new(ErrorKind::Closed, "this client was closed: open another"));
        }
        Ok(())
    }

    /// Completes when [`close`](Self::close) has been called.
    pub(crate) async fn closed(&self) {
        // Register before checking, so that no wakeup is missed.
        let closing = self.closing.begun.notified();
        if self.check_open().is_ok() {
            closing.await;
        }
    }

    /// Stops the client from acquiring locks, then waits for work that a process exit would cut short: leaders, jobs,
    /// releases and events. Existing guards stay valid, and aren't waited for.
    pub(crate) async fn close(&self) {
        // In a forked child, the holds and connections belong to the parent.
        if self.store.process.has_forked() {
            return;
        }

        self.holds.close();
        self.closing.begun.notify_waiters();
        passing::release_kept(&self.holds);

        // Leaders and jobs finish first, because they release their locks as they end.
        self.closing.until_finished(&self.store.env).await;
        releasing::all_released(&self.holds).await;
        self.store.close().await;
        self.store.telemetry.until_events_are_handled(&self.store.env).await;
    }
}

impl Drop for ClientCore {
    fn drop(&mut self) {
        if self.store.process.has_forked() {
            // In a forked child, dropping the store would close the parent's connections. Leaking `holds` keeps the
            // store alive.
            std::mem::forget(self.holds.clone());
            return;
        }

        passing::release_kept(&self.holds);
        self.holds.client_is_gone();
    }
}
