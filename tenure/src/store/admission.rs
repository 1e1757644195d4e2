//! Limits the operations that a client has under way, so that a large load makes it slower and nothing fails.
//!
//! An operation waits here before its time limit begins. So the queue is in the client, where it costs no timeout and
//! renewals can pass it: they have no limit here. The limit follows the store's speed. It grows with each round trip
//! while operations wait and the answers come quickly, and halves while the answers take a quarter of their time limit.
//!
//! A quorum has a narrower gate of its own, which this limit cannot replace: that gate also counts the requests that
//! were cancelled and their releases, and it is never lifted.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};

use crate::base::env::{Env, Moment};
use crate::base::error::Error;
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
/// If no answer comes for so long, or for twice as long as the answers take, as many operations again are let in.
/// Those under way may be slow for a reason of their own, or their futures might never be polled again. No operation
/// waits longer than its time limit for a store that answers nothing.
const STALL: Duration = Duration::from_millis(250);

/// Each lane has a limit of its own, so that a flood in one does not delay the others.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Lane {
    Requests,
    Releases,
    /// Reads, and the notes of jobs.
    Others,
}

#[derive(Debug, Default)]
pub(super) struct Admission([[Arc<Window>; NODES]; 3]);

#[derive(Debug)]
struct Window {
    room: Semaphore,
    /// The number of permits that `room` has in all.
    size: AtomicUsize,
    /// How many operations are under way beyond the limit, and how many within it have got an answer.
    beyond: AtomicUsize,
    answers: AtomicUsize,
    /// How long the fastest answer and the latest one took, in microseconds.
    fastest: AtomicU64,
    latest: AtomicU64,
}

/// Operations count as under way until this is dropped.
pub(crate) struct Admitted {
    window: Arc<Window>,
    lane: Lane,
    /// Zero if they were let in beyond the limit.
    permits: usize,
    /// How many of the permits are not given back.
    retired: usize,
    /// The time that they have.
    limit: Duration,
    pub(crate) at: Moment,
}

impl Admission {
    /// Waits until the node has room for an operation, or for several, up to `wanted`. `limit` is their time limit.
    pub(super) async fn admit(&self, lane: Lane, node: usize, wanted: usize, limit: Duration, env: &Env) -> Admitted {
        let window = &self.0[lane as usize][node % NODES];
        // In a box, so that the future of a free lock stays small.
        let has_room = window.room.try_acquire().map(SemaphorePermit::forget).is_ok()
            || Box::pin(window.wait_for_room(limit, env)).await;
        let more = if has_room && wanted > 1 { window.room.forget_permits(wanted - 1) } else { 0 };
        let permits = usize::from(has_room) + more;
        Admitted { window: window.clone(), lane, permits, retired: 0, limit, at: env.now() }
    }
}

impl Window {
    /// Takes one permit. Returns false if the operation is let in beyond the limit, because no answers come.
    async fn wait_for_room(&self, limit: Duration, env: &Env) -> bool {
        let (mut room, mut patience, mut silence) = (pin!(self.room.acquire()), STALL, Duration::ZERO);
        loop {
            let answers = self.answers.load(Relaxed);
            patience = patience.max(2 * Duration::from_micros(self.latest.load(Relaxed))).min(limit - silence);
            if let Some(Ok(permit)) = env.timeout(patience, &mut room).await {
                permit.forget();
                return true;
            }
            let is_silent = self.answers.load(Relaxed) == answers;
            (silence, patience) = (if is_silent { silence + patience } else { Duration::ZERO }, 2 * patience);
            if is_silent && (silence >= limit || self.beyond.load(Relaxed) < self.size.load(Relaxed)) {
                self.beyond.fetch_add(1, Relaxed);
                return false;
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
        Self { room, size, beyond: 0.into(), answers: 0.into(), fastest: u64::MAX.into(), latest: 0.into() }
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
            window.answers.fetch_add(permits.min(1), Relaxed);
            window.latest.store(took, Relaxed);
            if took < window.fastest.load(Relaxed) {
                window.fastest.store(took, Relaxed);
            }
        }
        // Distance is no load, so only the time beyond the fastest answer counts.
        let queued = Duration::from_micros(took.saturating_sub(window.fastest.load(Relaxed)));
        if queued > limit / 4 {
            // Half of the permits go, which is that of every second answer if each has one.
            let half = if error.is_none() { (permits + window.answers.load(Relaxed) % 2) / 2 } else { permits };
            self.retired = window.resize(self.lane, |size| size.saturating_sub(half));
        } else if error.is_none() && queued < limit / 16 && window.room.available_permits() < permits {
            // The margin is wide, because the releases of these requests are still to come. Even a store that serves one
            // operation after the other would answer so many more in time.
            let more = (micros(limit / 16) / took.max(1)).clamp(1, 3) as usize;
            window.room.add_permits(window.resize(self.lane, |size| size + more * permits));
        }
    }
}

impl Drop for Admitted {
    fn drop(&mut self) {
        match self.permits {
            0 => _ = self.window.beyond.fetch_sub(1, Relaxed),
            permits => self.window.room.add_permits(permits - self.retired),
        }
    }
}
