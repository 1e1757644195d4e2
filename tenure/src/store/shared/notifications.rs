//! Notifications: how a grant reaches the task waiting for it, and how a holder learns that its lock was broken.
//!
//! ```text
//!   another process's release ──▶ store ──▶ this process's inbox ──▶ Hub ──▶ the Watch of that request
//! ```
//!
//! Notifications are best effort and may be lost, late or spurious, so waiting clients also poll.

use std::collections::btree_map::{BTreeMap, Entry};
use std::fmt;
use std::future::poll_fn;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use crate::base::sync::modelled::atomic::{AtomicU64, Ordering};
use crate::base::sync::modelled::{AtomicWaker, Mutex};
use crate::record::{Notification, NotificationKind, RequestId};

/// The reason why a [`Watch`] woke up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wakeup {
    /// The request was probably granted with this fencing token. Except on the Redis store
    /// itself, the client always confirms it with another request.
    Granted(u64),
    /// Something may have changed, so check with the store.
    Changed,
}

/// Receives notifications about the locks that this process holds.
///
/// See [`Store::listen`](crate::store::Store::listen).
pub trait HoldListener: Send + Sync {
    /// Called when this request's lock may have been broken, which the listener should confirm with the store.
    ///
    /// Implementations must return immediately, and ignore requests that don't hold a lock in this process. `by` says
    /// who broke the lock, if known. Don't trust it: anyone with access to the store could have written it.
    fn broken(&self, id: RequestId, by: &str);

    /// Called when someone else requests the lock that this request holds.
    fn wanted(&self, id: RequestId);

    /// Called when the store may have lost any lock, which the listener should confirm with the store.
    #[doc(hidden)]
    fn check_holds(&self) {}

    /// Returns `true` if the listener's client holds a lock.
    #[doc(hidden)]
    fn has_holds(&self) -> bool {
        false
    }

    /// Returns `true` if the listener's client is closed and holds no locks.
    #[doc(hidden)]
    fn is_done(&self) -> bool {
        false
    }
}

/// Dispatches a store's notifications to the tasks in this process.
///
/// Clones refer to the same hub.
#[derive(Clone, Default)]
pub struct Hub(Arc<Shared>);

#[derive(Default)]
struct Shared {
    waiting: Mutex<Waiting>,
    listeners: Mutex<Vec<Weak<dyn HoldListener>>>,
}

/// Every watch's slot. Several tasks can watch one request, so the key includes the slot's [`address`]. All of a quorum
/// request's attempts count as one request. The ID is stored as an integer, which compares faster.
type Waiting = BTreeMap<(u128, usize), Arc<Slot>>;

/// A watch's latest unread notification: a grant's fencing token, [`CHANGED`] or [`NOTHING`].
#[derive(Debug, Default)]
struct Slot {
    unread: AtomicU64,
    waker: AtomicWaker,
}

const NOTHING: u64 = 0;
/// Fencing tokens are below 2^53, so this can't collide with one.
const CHANGED: u64 = u64::MAX;

impl Hub {
    /// Creates a hub with no watches.
    pub fn new() -> Self {
        Self::default()
    }

    /// Subscribes to the notifications for a request until the returned [`Watch`] is dropped.
    pub fn watch(&self, id: RequestId) -> Watch {
        // A quorum gives each attempt its own ID, and the watch covers all of them.
        let id = id.without_attempt();
        let slot = Arc::new(Slot::default());
        self.0.waiting.lock().insert((id.bits(), address(&slot)), slot.clone());
        Watch(Source::Hub(Registration { id, hub: self.clone(), slot }))
    }

    /// Registers a listener for notifications about held locks, until the listener is dropped.
    pub fn listen(&self, listener: Weak<dyn HoldListener>) {
        let mut listeners = self.0.listeners.lock();
        listeners.retain(|listener| listener.strong_count() > 0);
        listeners.push(listener);
    }

    /// Returns a listener that forwards to all of this hub's listeners, including future ones. A composite store
    /// registers it with its inner stores.
    pub(crate) fn as_hold_listener(&self) -> Weak<dyn HoldListener> {
        let shared: Weak<Shared> = Arc::downgrade(&self.0);
        shared
    }

    /// Delivers a notification.
    ///
    /// A grant goes to the watches for its request, and every other notification goes to the hold listeners. A break
    /// also replaces an unread grant with [`Wakeup::Changed`].
    pub fn deliver(&self, notification: &Notification) {
        match &notification.kind {
            NotificationKind::Granted(fence) => self.replace_unread(notification.id, *fence),
            NotificationKind::Broken(by) => {
                // The waiter may not have started its hold yet, in which case no listener knows the request.
                self.replace_unread(notification.id, CHANGED);
                self.0.broken(notification.id, by);
            }
            NotificationKind::Wanted => self.0.wanted(notification.id),
        }
    }

    fn replace_unread(&self, id: RequestId, unread: u64) {
        let waiting = self.0.waiting.lock();
        for slot in slots(&waiting, id) {
            // `swap` is for loom, which after a `store` would let `Slot::poll` read a stale value and lose the
            // notification.
            slot.unread.swap(unread, Ordering::AcqRel);
            slot.waker.wake();
        }
    }

    /// Wakes the watches for a request with [`Wakeup::Changed`], for when a notification may have been lost.
    pub fn wake(&self, id: RequestId) {
        let waiting = self.0.waiting.lock();
        for slot in slots(&waiting, id) {
            slot.report_change();
        }
    }

    /// Wakes every watch with [`Wakeup::Changed`].
    pub fn wake_all(&self) {
        let waiting = self.0.waiting.lock();
        for slot in waiting.values() {
            slot.report_change();
        }
    }

    /// Returns `true` if the request is being watched.
    pub fn is_waiting(&self, id: RequestId) -> bool {
        slots(&self.0.waiting.lock(), id).next().is_some()
    }

    /// Returns `true` if no requests are being watched.
    pub fn is_empty(&self) -> bool {
        self.0.waiting.lock().is_empty()
    }

    /// Makes all holders renew immediately, because the store may have lost their locks.
    #[cfg(any(feature = "postgres", feature = "redis"))]
    pub(crate) fn check_holds(&self) {
        self.0.check_holds();
    }

    #[cfg(feature = "redis")]
    pub(crate) fn has_holds(&self) -> bool {
        self.0.has_holds()
    }

    /// Whether all clients of the store are closed and hold nothing, so that the store may close its connections.
    #[allow(dead_code, reason = "only stores on a network use it")]
    pub(crate) fn are_all_clients_done(&self) -> bool {
        self.0.is_done()
    }
}

impl Shared {
    /// Returns the live listeners from a copy of the list, so that none is called while the mutex is held.
    fn live_listeners(&self) -> impl Iterator<Item = Arc<dyn HoldListener>> {
        let listeners = self.listeners.lock().clone();
        listeners.into_iter().filter_map(|listener| listener.upgrade())
    }
}

impl HoldListener for Shared {
    fn broken(&self, id: RequestId, by: &str) {
        for listener in self.live_listeners() {
            listener.broken(id, by);
        }
    }

    fn wanted(&self, id: RequestId) {
        for listener in self.live_listeners() {
            listener.wanted(id);
        }
    }

    fn check_holds(&self) {
        for listener in self.live_listeners() {
            listener.check_holds();
        }
    }

    fn has_holds(&self) -> bool {
        self.live_listeners().any(|listener| listener.has_holds())
    }

    fn is_done(&self) -> bool {
        let mut are_all_done = true;
        for listener in self.live_listeners() {
            are_all_done &= listener.is_done();
        }
        are_all_done
    }
}

/// The slot's memory address, which distinguishes the slots for one request.
fn address(slot: &Arc<Slot>) -> usize {
    Arc::as_ptr(slot).addr()
}

fn slots(waiting: &Waiting, id: RequestId) -> impl Iterator<Item = &Slot> {
    let id = id.without_attempt().bits();
    let at_any_address = (id, usize::MIN)..=(id, usize::MAX);
    waiting.range(at_any_address).map(|(_, slot)| slot.as_ref())
}

impl fmt::Debug for Hub {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Hub").field("waiting", &self.0.waiting.lock().len()).finish()
    }
}

/// A subscription to the notifications for one request.
///
/// Create it before you send the request, so that it doesn't miss any.
#[derive(Debug)]
pub struct Watch(Source);

#[derive(Debug)]
enum Source {
    Hub(Registration),
    /// Several stores that vote together. A grant from one of them isn't decisive, so it's reported as a change, and
    /// its fencing token is saved for the next request.
    Stores {
        watches: Arc<Watches>,
        latest_fence: Arc<AtomicU64>,
    },
}

/// One request's watches on several stores, by store index. Stores can be added while the request waits.
#[derive(Debug, Default)]
pub(crate) struct Watches {
    by_store: Mutex<BTreeMap<usize, Watch>>,
    waker: AtomicWaker,
}

impl Watches {
    /// Starts watching a store, unless it's already watched.
    pub(crate) fn add(&self, store: usize, watch: impl FnOnce() -> Watch) {
        if let Entry::Vacant(entry) = self.by_store.lock().entry(store) {
            entry.insert(watch());
            // The waiting task has to poll the new watch, too.
            self.waker.wake();
        }
    }

    /// Reports the next notification from any store as [`Wakeup::Changed`], saving a grant's token in `latest_fence`.
    fn poll_next(&self, context: &mut Context<'_>, latest_fence: &AtomicU64) -> Poll<Wakeup> {
        self.waker.register(context.waker());

        let mut by_store = self.by_store.lock();
        for watch in by_store.values_mut() {
            let Poll::Ready(wakeup) = watch.poll_next(context) else { continue };
            if let Wakeup::Granted(fence) = wakeup {
                latest_fence.store(fence, Ordering::Release);
            }
            // A grant from one store isn't yet a grant of the lock.
            return Poll::Ready(Wakeup::Changed);
        }
        Poll::Pending
    }
}

#[derive(Debug)]
struct Registration {
    id: RequestId,
    hub: Hub,
    slot: Arc<Slot>,
}

impl Watch {
    /// Waits for the next notification.
    ///
    /// Notifications can be lost, so always combine this with a timer.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe. Dropping the future doesn't lose a notification.
    pub async fn next(&mut self) -> Wakeup {
        poll_fn(|context| self.poll_next(context)).await
    }

    /// The hub that delivers to this watch, unless there are several.
    pub(super) fn hub(&self) -> Option<&Hub> {
        if let Source::Hub(registration) = &self.0 { Some(&registration.hub) } else { None }
    }

    /// Watches several stores that vote together. `fence` receives the latest grant's fencing token.
    pub(crate) fn over_several_stores(watches: Arc<Watches>, fence: Arc<AtomicU64>) -> Self {
        Self(Source::Stores { watches, latest_fence: fence })
    }

    fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Wakeup> {
        match &mut self.0 {
            Source::Hub(registration) => registration.slot.poll(context),
            Source::Stores { watches, latest_fence } => watches.poll_next(context, latest_fence),
        }
    }
}

impl Slot {
    fn report_change(&self) {
        // Don't overwrite an unread grant, which is more informative.
        let _ = self.unread.compare_exchange(NOTHING, CHANGED, Ordering::AcqRel, Ordering::Relaxed);
        self.waker.wake();
    }

    fn poll(&self, context: &mut Context<'_>) -> Poll<Wakeup> {
        self.waker.register(context.waker());
        match self.unread.swap(NOTHING, Ordering::AcqRel) {
            NOTHING => Poll::Pending,
            CHANGED => Poll::Ready(Wakeup::Changed),
            fence => Poll::Ready(Wakeup::Granted(fence)),
        }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.hub.0.waiting.lock().remove(&(self.id.bits(), address(&self.slot)));
    }
}

#[cfg(all(test, loom))]
#[path = "../../loom/notification.rs"]
mod model;
