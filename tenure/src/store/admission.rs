//! Limits the operations that a client has under way, so that a large load makes it slower and nothing fails.
//!
//! An operation waits here before its time limit begins. So the queue is in the client, where it costs no timeout and
//! renewals can pass it: they have no limit here. The limit follows the store's speed. It grows with each round trip
//! while operations wait and the answers come quickly, and halves while the answers take a quarter of their time limit.
//!
//! A quorum has a narrower gate of its own, which this limit cannot replace: that gate also counts the requests that
//! were cancelled and their releases, and it is never lifted.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};

use crate::base::env::{Env, Moment};
use crate::base::error::Error;
use crate::base::key::Key;
use crate::record::micros;

/// How many operations of one lane may be under way at one node: at least, at first, and at most. The first ones must
/// not time out even if the store serves one in each round trip of 40 ms.
const LEAST: usize = 8;
const FIRST: usize = 32;
const MOST: usize = 1_024;
/// The most for reads. A read is one round trip, so a queue that it can bear would be too long for a request on etcd,
/// which takes several.
const MOST_OTHERS: usize = 64;
/// Nodes whose numbers differ by a multiple of this share their limit.
const NODES: usize = 8;
/// A full window has stalled if no answer comes for so long, or for twice as long as the answers take. Its operations
/// may be those of a slow lock, or of a blocked runtime. So a few operations of other locks may go beyond the limit.
const STALL: Duration = Duration::from_millis(250);
/// The locks form so many groups by their hash, and each group may have so many operations beyond the limit.
const GROUPS: usize = 32;
const BEYOND: usize = 2;

/// Each lane has a limit of its own, so that a flood in one does not delay the others.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Lane {
    Requests,
    /// Requests that are queued in the store already. They lose their place if they are late.
    Waiters,
    Releases,
    /// Reads, and the notes of jobs.
    Others,
}

#[derive(Debug, Default)]
pub(super) struct Admission([[Arc<Window>; NODES]; 4]);

#[derive(Debug)]
struct Window {
    room: Semaphore,
    /// The number of permits that `room` has in all.
    size: AtomicUsize,
    /// How many operations of each group are under way beyond the limit.
    beyond: [AtomicUsize; GROUPS],
    /// When an operation that did not have to wait took the last permit, and when one with a permit got its answer.
    filled_at: AtomicU64,
    answered_at: AtomicU64,
    /// How long an answer takes without a load, and how long the latest one took, in microseconds.
    fastest: AtomicU64,
    latest: AtomicU64,
    /// Changes with each slow answer.
    is_odd: AtomicBool,
}

/// Operations count as under way until this is dropped.
pub(crate) struct Admitted {
    window: Arc<Window>,
    lane: Lane,
    /// The group that they count for, if they have gone beyond the limit. Then they have no permits.
    group: Option<usize>,
    permits: usize,
    /// How many of the permits are not given back.
    retired: usize,
    /// The time that they have.
    limit: Duration,
    pub(crate) at: Moment,
}

impl Admission {
    /// Waits until the node has room for an operation, or for several, up to `wanted`. `limit` is their time limit.
    pub(super) async fn admit(
        &self,
        lane: Lane,
        (node, key): (usize, &Key),
        wanted: usize,
        limit: Duration,
        env: &Env,
    ) -> Admitted {
        let window = &self.0[lane as usize][node % NODES];
        let had_room = window.room.try_acquire().map(SemaphorePermit::forget).is_ok();
        // In a box, so that the future of a free lock stays small.
        let group = if had_room { None } else { Box::pin(window.wait_for_room(key, limit, env)).await };
        let more = if group.is_none() && wanted > 1 { window.room.forget_permits(wanted - 1) } else { 0 };
        let (permits, at) = (usize::from(group.is_none()) + more, env.now());
        if had_room && window.room.available_permits() == 0 {
            window.filled_at.store(at.0, Relaxed);
        }
        Admitted { window: window.clone(), lane, group, permits, retired: 0, limit, at }
    }
}

impl Window {
    /// Takes one permit, or returns the group with which the operation goes beyond the limit. It waits no longer than
    /// `limit` for a store that answers nothing.
    async fn wait_for_room(&self, key: &Key, limit: Duration, env: &Env) -> Option<usize> {
        let group = BuildHasherDefault::<DefaultHasher>::new().hash_one(key) as usize % GROUPS;
        let (mut room, begun) = (pin!(self.room.acquire()), env.now());
        loop {
            let (now, answered_at) = (env.now(), Moment(self.answered_at.load(Relaxed)));
            let stall = STALL.max(2 * Duration::from_micros(self.latest.load(Relaxed)));
            let stalled_at = answered_at.max(Moment(self.filled_at.load(Relaxed))) + stall;
            let given_up_at = answered_at.max(begun) + limit;
            if now >= given_up_at || (now >= stalled_at && self.beyond[group].load(Relaxed) < BEYOND) {
                self.beyond[group].fetch_add(1, Relaxed);
                return Some(group);
            }
            // The pauses grow, so that thousands of waiting operations cost little.
            let pause = if now < stalled_at { stalled_at - now } else { stall }.max(now - begun);
            if let Some(Ok(permit)) = env.timeout(pause.min(given_up_at - now), &mut room).await {
                permit.forget();
                return None;
            }
        }
    }

    /// Changes the size within its bounds. Returns by how much it has changed.
    fn resize(&self, lane: Lane, change: impl Fn(usize) -> usize) -> usize {
        let most = if let Lane::Others = lane { MOST_OTHERS } else { MOST };
        let resized = |size| change(size).clamp(LEAST, most);
        let before = self.size.fetch_update(Relaxed, Relaxed, |size| Some(resized(size)));
        before.map_or(0, |before| resized(before).abs_diff(before))
    }
}

impl Default for Window {
    fn default() -> Self {
        let (room, size) = (Semaphore::new(FIRST), FIRST.into());
        let [filled_at, answered_at, latest] = Default::default();
        Self {
            room,
            size,
            beyond: Default::default(),
            filled_at,
            answered_at,
            fastest: u64::MAX.into(),
            latest,
            is_odd: false.into(),
        }
    }
}

impl Admitted {
    /// How many of the `wanted` operations may be sent.
    pub(crate) fn count(&self, wanted: usize) -> usize {
        if self.permits == 0 { wanted } else { self.permits }
    }

    /// Ends the operations, and adapts the limit to the time that they took.
    pub(super) fn end(mut self, error: Option<&Error>, node_timeout: Option<Duration>, now: Moment) {
        let limit = node_timeout.map_or(self.limit, |of_the_store| self.limit.min(of_the_store));
        let (window, took, permits) = (&*self.window, micros(now - self.at), self.permits);
        if error.is_none() {
            if permits > 0 {
                window.answered_at.store(now.0, Relaxed);
            }
            window.latest.store(took, Relaxed);
            // So few operations are little load. If they are slow, the store may be farther away than it was.
            let fastest = window.fastest.load(Relaxed);
            if took < fastest {
                window.fastest.store(took, Relaxed);
            } else if window.size.load(Relaxed) <= FIRST {
                window.fastest.store(fastest + (took - fastest) / FIRST as u64, Relaxed);
            }
        }
        // Distance is no load, so only the time beyond the fastest answer counts.
        let queued = Duration::from_micros(took.saturating_sub(window.fastest.load(Relaxed)));
        if queued > limit / 4 || now - self.at > limit / 2 {
            // Half of the permits go. Of single operations, every second one gives up its permit.
            let half =
                if error.is_none() { (permits + usize::from(window.is_odd.fetch_not(Relaxed))) / 2 } else { permits };
            self.retired = window.resize(self.lane, |size| size.saturating_sub(half));
        } else if error.is_none() && queued < limit / 16 && window.room.available_permits() < permits {
            // The margin is wide, because the releases of these requests are still to come. Even a store that serves one
            // operation after the other would answer so many more in time.
            let more = (micros(limit / 16) / took.max(1)).clamp(1, 7) as usize;
            window.room.add_permits(window.resize(self.lane, |size| size + more * permits));
        }
    }
}

impl Drop for Admitted {
    fn drop(&mut self) {
        match self.group {
            Some(group) => _ = self.window.beyond[group].fetch_sub(1, Relaxed),
            None => self.window.room.add_permits(self.permits - self.retired),
        }
    }
}
