//! Limits the operations that a client has under way, so that a large load makes it slower and nothing fails.
//!
//! An operation waits here before its time limit begins. It does so in a task of the store's executor, which also receives the
//! reply. So the limit measures the store, however late the caller polls. `window.rs` makes all decisions.

mod window;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime;
use tokio::sync::{Semaphore, SemaphorePermit};

use self::window::{Blocked, Sample, Window};
use crate::base::env::{self, Env, Moment};
use crate::base::health::Health;
use crate::base::key::Key;
use crate::base::sync::{Mutex, MutexGuard};
use crate::store::shared::Load;

/// Each lane has a limit of its own, so that a flood in one does not delay the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Lane {
    Requests,
    /// Requests that are queued in the store already. They lose their place if they are late.
    Waiters,
    /// The renewals of leases.
    Leases,
    Releases,
    /// Reads, and the notes of jobs.
    Others,
}

#[derive(Debug, Default)]
pub(super) struct Admission(Mutex<Vec<Arc<Gate>>>);

/// The window of one lane at one node, and the operations that wait for it.
#[derive(Debug)]
pub(super) struct Gate {
    place: (Lane, usize),
    /// Over the program's connection, each runtime has its own gates, because any of them may be blocked.
    runtime: Option<runtime::Id>,
    room: Semaphore,
    window: Mutex<Window>,
}

/// Operations count as under way until this is dropped.
pub(super) struct Admitted {
    gate: Arc<Gate>,
    room: usize,
    /// Their lock, if they have gone beyond the limit.
    beyond: Option<Key>,
    /// The time that they have.
    limit: Duration,
    pub(super) at: Moment,
}

impl Admission {
    pub(super) fn gate(&self, lane: Lane, node: usize, load: Load) -> Arc<Gate> {
        let (mut gates, place, runtime) = (lock(&self.0), (lane, node), env::runtime_id());
        if let Some(gate) = gates.iter().find(|gate| (gate.place, gate.runtime) == (place, runtime)) {
            return gate.clone();
        }
        gates.retain(|gate| gate.runtime == runtime || Arc::strong_count(gate) > 1);
        let window = Window::new(if lane == Lane::Others { load.reads } else { load.operations });
        let gate = Arc::new(Gate { place, runtime, room: Semaphore::new(window.size), window: Mutex::new(window) });
        gates.push(gate.clone());
        gate
    }

    /// Sends no new request to that node before `until`.
    pub(super) fn pause_requests(&self, node: usize, until: Moment) {
        for gate in lock(&self.0).iter().filter(|gate| gate.place == (Lane::Requests, node)) {
            lock(&gate.window).paused_until = until;
        }
    }
}

impl Gate {
    /// Waits until there is room for an operation, or for several, up to `wanted`. `limit` is their time limit.
    pub(super) async fn admit(
        self: Arc<Self>,
        key: &Key,
        wanted: usize,
        limit: Duration,
        env: &Env,
        health: &Health,
    ) -> Admitted {
        let had_room = self.room.try_acquire().map(SemaphorePermit::forget).is_ok();
        let mut admitted = Admitted { gate: self, room: had_room.into(), beyond: None, limit, at: env.now() };
        if !had_room || admitted.pause().is_some() {
            // In a box, so that the future of a free lock stays small.
            Box::pin(admitted.wait(key, env, health)).await;
        }
        if admitted.room > 0 && wanted > 1 {
            admitted.room += admitted.gate.room.forget_permits(wanted - 1);
        }
        if had_room && admitted.gate.room.available_permits() == 0 {
            lock(&admitted.gate.window).filled_at = admitted.at;
        }
        admitted
    }
}

impl Admitted {
    async fn wait(&mut self, key: &Key, env: &Env, health: &Health) {
        let mut room = pin!(self.gate.room.acquire());
        while self.room == 0 {
            let latency = health.latency();
            let blocked = lock(&self.gate.window).blocked(key, self.at, self.limit, latency, env.now());
            let Blocked::Wait(pause) = blocked else {
                (self.beyond, self.at) = ((blocked == Blocked::GoBeyond).then(|| key.clone()), env.now());
                return;
            };
            self.room =
                env.timeout(pause, &mut room).await.map(|room| room.map(SemaphorePermit::forget)).is_some().into();
        }
        self.at = env.now();
        while let Some(until) = self.pause() {
            env.sleep_until(until).await;
            self.at = env.now();
        }
    }

    fn pause(&self) -> Option<Moment> {
        Some(lock(&self.gate.window).paused_until).filter(|until| *until > self.at)
    }

    /// How many of the `wanted` operations may be sent.
    pub(super) fn count(&self, wanted: usize) -> usize {
        if self.room == 0 { wanted } else { self.room }
    }

    /// Ends the operations, and adapts the limit to the time that they took.
    pub(super) fn end(mut self, is_answered: bool, load: Load, now: Moment) {
        let (room, took, limit) = (self.room, now - self.at, self.limit.min(load.answer_within));
        let was_full = self.gate.room.available_permits() < room;
        self.room = lock(&self.gate.window).end(Sample { room, took, limit, is_answered, was_full }, now);
    }
}

impl Drop for Admitted {
    fn drop(&mut self) {
        match &self.beyond {
            Some(key) => lock(&self.gate.window).beyond.retain(|other| other != key),
            None => self.gate.room.add_permits(self.room),
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}
