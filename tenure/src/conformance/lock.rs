//! Helpers for the checks: a lock with a new name, and requests for it.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;

use super::Subject;
use crate::base::env::Env;
use crate::base::key::Key;
use crate::record::{Acquire, Micros, Op, Outcome, Owner, Permits, Release, Renew, Reply, RequestId, Role, micros};
use crate::store::{Snapshot, Store};

/// Longer than any check takes.
pub(super) const LONG: Duration = Duration::from_secs(30);
/// The limit against hanging. It is shorter than [`LONG`], so that no wait ends only because a request has expired.
pub(super) const HANG_LIMIT: Duration = Duration::from_secs(25);
/// Long enough to be seen, and soon over.
pub(super) const SHORT: Duration = Duration::from_millis(50);

/// One lock, through one handle of the store.
#[derive(Clone, Debug)]
pub(super) struct Lock {
    pub(super) store: Arc<dyn Store>,
    pub(super) key: Key,
    slowest: Arc<AtomicU64>,
}

/// The fields of [`Outcome::Held`], and the store's clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Held {
    pub(super) fence: u64,
    pub(super) until: Micros,
    pub(super) waiting: u32,
    pub(super) now: Micros,
}

/// The bounds of an expiry, by the store's clock.
#[derive(Clone, Copy, Debug)]
pub(super) struct Expiry {
    pub(super) earliest: Micros,
    pub(super) latest: Micros,
    /// How long the store may run after `latest` until it notices the expiry.
    pub(super) delay: Micros,
}

impl Lock {
    /// A lock that nobody has used, through two handles of the store.
    pub(super) async fn two_handles(subject: &Subject) -> (Self, Self) {
        let here = Self::new(subject).await;
        let there = here.other_handle(subject).await;
        (here, there)
    }

    /// A lock that nobody has used.
    pub(super) async fn new(subject: &Subject) -> Self {
        Self::of(subject.open().await, new_key("lock-"))
    }

    pub(super) fn of(store: Arc<dyn Store>, key: Key) -> Self {
        Self { store, key, slowest: Arc::default() }
    }

    /// The same lock through another handle.
    pub(super) async fn other_handle(&self, subject: &Subject) -> Self {
        Self { store: subject.open().await, ..self.clone() }
    }

    /// Whether requests wait in a queue in the store. A quorum has none: it may queue a request at one of its nodes.
    pub(super) fn has_queue(&self) -> bool {
        self.store.capabilities().queue
    }

    /// How far two times that the store reports may be apart, in microseconds. A store may count in milliseconds, and the nodes
    /// of a quorum have a clock each.
    pub(super) fn clock_error(&self) -> Micros {
        if self.has_queue() { 2_000 } else { SHORT.as_micros() as Micros }
    }

    /// Whether two times that the store reports mean the same one. A store may read its clock at any time during a call, and
    /// more than once. So each of them may be off by as much as the slowest call took.
    pub(super) fn is_same_time(&self, one: Micros, other: Micros) -> bool {
        one.abs_diff(other) <= self.clock_error().max(20_000) + 2 * self.slowest.load(Relaxed)
    }

    /// Runs an operation whose effect lasts for `ttl`, between two readings of the store's clock. A pause of the server or the
    /// client moves the readings apart, so the bounds stay true.
    pub(super) async fn expiring<T>(&self, ttl: Duration, operation: impl Future<Output = T>) -> (T, Expiry) {
        let earliest = self.read().await.now + micros(ttl) - self.clock_error();
        let output = operation.await;
        let latest = self.read().await.now + micros(ttl) + self.clock_error();
        // A slow node of a quorum may only begin to count the ttl after the reply.
        let delay = self.store.capabilities().expiry_delay + if self.has_queue() { 0 } else { 2 * micros(ttl) };
        (output, Expiry { earliest, latest, delay })
    }

    /// Asks until something has expired, and checks the bounds. `is_over` gets the store's time from before the question.
    pub(super) async fn until_expired<F: Future<Output = bool>>(&self, expiry: Expiry, is_over: impl Fn(Micros) -> F) {
        let (last, overdue) = (AtomicU64::new(expiry.latest), AtomicU64::new(0));
        eventually("it expires", || async {
            let asked = self.read().await.now;
            if is_over(asked).await {
                return Some(());
            }
            // A server that is held up cannot remove anything, so a long gap between two questions counts as a short one.
            overdue.fetch_add(asked.saturating_sub(last.fetch_max(asked, Relaxed)).min(20_000), Relaxed);
            assert!(overdue.load(Relaxed) <= expiry.delay, "it expires too late: not by {asked}, {expiry:?}");
            None
        })
        .await;
        let now = self.read().await.now;
        assert!(now >= expiry.earliest, "it expired too soon: by {now}, {expiry:?}");
    }

    pub(super) async fn apply(&self, op: Op) -> Reply {
        let (env, sent) = (Env::system(), Env::system().now());
        let mut reply = self.store.apply(&self.key, &op).await;
        // A store that was held up for longer than a request's short ttl may be unable to grant it, as etcd is without its lease.
        let is_short = |ttl: Duration| !ttl.is_zero() && ttl < env.now() - sent;
        let has_expired = || matches!(&op, Op::Acquire(op) if is_short(op.ttl) || is_short(op.queue_ttl));
        let was_held_up = |took: Duration| (10 * SHORT..HANG_LIMIT).contains(&took) && has_expired();
        while reply.as_ref().is_err_and(|error| error.is_transient() && was_held_up(env.now() - sent)) {
            env.sleep(SHORT).await;
            reply = self.store.apply(&self.key, &op).await;
        }
        let mut reply = reply.unwrap_or_else(|error| panic!("{op:?} on {:?}: {error}", self.key));
        if reply.now == 0 {
            // The store did not tell its clock, and `until` counts from the reply.
            reply.now = self.read().await.now;
            if let Outcome::Held { until, .. } = &mut reply.outcome {
                *until += reply.now;
            }
        }
        self.slowest.fetch_max(micros(env.now() - sent), Relaxed);
        reply
    }

    pub(super) async fn acquire(&self, request: &Acquire) -> Reply {
        self.apply(Op::Acquire(request.clone())).await
    }

    /// Acquires the lock. It must be granted.
    pub(super) async fn must_get(&self, request: &Acquire) -> Held {
        let reply = self.acquire(request).await;
        held(reply).unwrap_or_else(|| panic!("{request:?} was not granted: {reply:?}"))
    }

    /// Tries to acquire the lock. It must be busy. Returns the number of waiters ahead, and when to ask again.
    pub(super) async fn must_not_get(&self, request: &Acquire) -> (u32, Duration) {
        match self.acquire(request).await.outcome {
            Outcome::Busy { ahead, retry_in } => (ahead, retry_in),
            other => panic!("the lock is not busy for {request:?}: {other:?}"),
        }
    }

    pub(super) async fn renew(&self, id: RequestId, fence: u64, ttl: Duration) -> Reply {
        self.apply(Op::Renew(Renew { id, ttl, fence })).await
    }

    pub(super) async fn release(&self, id: RequestId) -> Role {
        self.release_with_tombstone(id, Duration::ZERO).await.0
    }

    /// Returns what the request was, and the store's clock.
    pub(super) async fn release_with_tombstone(&self, id: RequestId, tombstone: Duration) -> (Role, Micros) {
        let reply = self.apply(Op::Release(Release { id, tombstone, fence: 0 })).await;
        match reply.outcome {
            Outcome::NotHeld { was } => (was, reply.now),
            other => panic!("after a release: {other:?}"),
        }
    }

    pub(super) async fn read(&self) -> Snapshot {
        let sent = Env::system().now();
        let snapshot = self.store.read(&self.key).await;
        self.slowest.fetch_max(micros(Env::system().now() - sent), Relaxed);
        snapshot.unwrap_or_else(|error| panic!("reading {:?}: {error}", self.key))
    }

    /// The holders and the waiters.
    pub(super) async fn requests(&self) -> (Vec<RequestId>, Vec<RequestId>) {
        let record = self.read().await.record;
        (record.holders.iter().map(|entry| entry.id).collect(), record.queue.iter().map(|entry| entry.id).collect())
    }

    /// Waits until nobody holds the lock or waits for it. A quorum releases what a minority of its nodes has in the background.
    pub(super) async fn until_unused(&self) {
        eventually("the lock is unused", || async { (self.requests().await == (vec![], vec![])).then_some(()) }).await;
    }
}

pub(super) fn held(Reply { outcome, now }: Reply) -> Option<Held> {
    match outcome {
        Outcome::Held { fence, until, waiting } => Some(Held { fence, until, waiting, now }),
        _ => None,
    }
}

/// A name that nobody has used. It begins with `start`.
pub(super) fn new_key(start: &str) -> Key {
    Key::new(format!("{start}{:016x}", Env::system().bits() as u64)).expect("it is short")
}

pub(super) fn new_id() -> RequestId {
    RequestId::new(Env::system().bits())
}

/// A new request that holds the lock for long, and does not wait for it.
pub(super) fn permits(permits: u32, limit: u32) -> Acquire {
    Acquire {
        id: new_id(),
        permits: Permits::new(permits, limit).expect("it can be granted"),
        ttl: LONG,
        queue_ttl: Duration::ZERO,
        owner: None,
        owner_limit: 1,
        retention: Duration::ZERO,
        meta: Bytes::new(),
        fence: 0,
    }
}

pub(super) fn mutex() -> Acquire {
    permits(Permits::ALL, Permits::ALL)
}

pub(super) fn reader() -> Acquire {
    permits(1, Permits::ALL)
}

/// Changes of a request.
pub(super) trait With {
    fn waiting(self, queue_ttl: Duration) -> Self;
    fn ttl(self, ttl: Duration) -> Self;
    fn of(self, owner: &Owner, owner_limit: u32) -> Self;
}

impl With for Acquire {
    fn waiting(self, queue_ttl: Duration) -> Self {
        Self { queue_ttl, ..self }
    }

    fn ttl(self, ttl: Duration) -> Self {
        Self { ttl, ..self }
    }

    fn of(self, owner: &Owner, owner_limit: u32) -> Self {
        Self { owner: Some(owner.clone()), owner_limit, ..self }
    }
}

/// Asks every other millisecond until there is an answer, for at most [`HANG_LIMIT`].
pub(super) async fn eventually<T, F: Future<Output = Option<T>>>(what: &str, mut ask: impl FnMut() -> F) -> T {
    let env = Env::system();
    let deadline = env.now() + HANG_LIMIT;
    loop {
        if let Some(answer) = ask().await {
            return answer;
        }
        assert!(env.now() < deadline, "not within {HANG_LIMIT:?}: {what}");
        // This sleep follows the clock of the runtime, so its steps are exact if that is paused.
        Env::steady(0).sleep(Duration::from_millis(2)).await;
    }
}
