//! Limits the operations that a client has under way, so that a large load makes it slower and nothing fails.
//!
//! An operation waits here before its time limit begins. It does so in a task of the store's executor, which also receives the
//! reply. So the limit measures the store, however late the caller polls. `window.rs` makes all decisions.

mod window;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime;
use tokio::sync::Semaphore;

use self::window::{Blocked, Sample, Window};
use crate::base::env::{self, Env, Moment};
use crate::base::health::Health;
use crate::base::key::Key;
use crate::base::sync::Mutex;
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

/// The gates of one client.
#[derive(Debug, Default)]
pub(super) struct Admission {
    gates: Mutex<Vec<Arc<Gate>>>,
}

/// The window of one lane at one node, and the operations that wait for it.
#[derive(Debug)]
pub(super) struct Gate {
    lane: Lane,
    node: usize,
    /// Over the program's connection, each runtime has its own gates, because any of them may be blocked.
    runtime: Option<runtime::Id>,
    /// One permit for each further operation that fits into the window. An operation forgets its permit, and [`Admitted`] adds
    /// permits when it is dropped. It may add more or fewer than it took, which changes the size of the window.
    free_room: Semaphore,
    window: Mutex<Window>,
}

/// Operations count as under way until this is dropped.
pub(super) struct Admitted {
    gate: Arc<Gate>,
    /// How many permits the drop adds to the gate. It is zero if the operations are sent although the window is full.
    room: usize,
    /// Their lock, if they count among those [beyond the window](Blocked::GoBeyond).
    beyond: Option<Key>,
    /// Their time limit.
    limit: Duration,
    /// When they were admitted. Until then, it is when they began to wait.
    pub(super) at: Moment,
}

impl Admission {
    /// The gate of that lane and node for the caller's runtime. The first call creates it.
    pub(super) fn gate(&self, lane: Lane, node: usize, load: Load) -> Arc<Gate> {
        let mut gates = self.gates.lock();
        let runtime = env::runtime_id();
        if let Some(gate) = gates.iter().find(|gate| gate.is_for(lane, node) && gate.runtime == runtime) {
            return gate.clone();
        }

        // Other runtimes may have ended, so their gates are only kept while an operation uses them.
        let is_in_use = |gate: &Arc<Gate>| Arc::strong_count(gate) > 1;
        gates.retain(|gate| gate.runtime == runtime || is_in_use(gate));

        let largest_size = if lane == Lane::Others { load.reads } else { load.operations };
        let window = Window::new(largest_size);
        let free_room = Semaphore::new(window.size);
        let gate = Arc::new(Gate { lane, node, runtime, free_room, window: Mutex::new(window) });
        gates.push(gate.clone());
        gate
    }

    /// Sends no new request to that node before `until`.
    pub(super) fn pause_requests(&self, node: usize, until: Moment) {
        let gates = self.gates.lock();
        for gate in gates.iter().filter(|gate| gate.is_for(Lane::Requests, node)) {
            gate.window.lock().paused_until = until;
        }
    }
}

impl Gate {
    fn is_for(&self, lane: Lane, node: usize) -> bool {
        self.lane == lane && self.node == node
    }

    /// Waits until there is room for an operation, or for several, up to `wanted`. `limit` is their time limit.
    pub(super) async fn admit(
        self: Arc<Self>,
        key: &Key,
        wanted: usize,
        limit: Duration,
        env: &Env,
        health: &Health,
    ) -> Admitted {
        let mut room = 0;
        if let Ok(permit) = self.free_room.try_acquire() {
            permit.forget();
            room = 1;
        }
        let had_room_at_once = room > 0;
        let mut admitted = Admitted { gate: self, room, beyond: None, limit, at: env.now() };
        if !had_room_at_once || admitted.end_of_pause().is_some() {
            // In a box, so that the future of a free lock stays small.
            Box::pin(admitted.wait(key, env, health)).await;
        }
        if admitted.room > 0 && wanted > 1 {
            // The further operations do not wait. They take as much room as is free now.
            let further_room = admitted.gate.free_room.forget_permits(wanted - 1);
            admitted.room += further_room;
        }
        let has_filled_window = had_room_at_once && admitted.gate.free_room.available_permits() == 0;
        if has_filled_window {
            admitted.gate.window.lock().filled_at = admitted.at;
        }
        admitted
    }
}

impl Admitted {
    /// Waits for room, and then for the end of a pause. If the window has stalled, the wait may also end without room.
    async fn wait(&mut self, key: &Key, env: &Env, health: &Health) {
        // All rounds of the loop poll the same future, so the operation keeps its position in the semaphore's queue.
        let mut acquiring = pin!(self.gate.free_room.acquire());
        while self.room == 0 {
            let latency = health.latency();
            let next_step = self.gate.window.lock().blocked(key, self.at, self.limit, latency, env.now());
            match next_step {
                Blocked::Wait(time) => {
                    if let Some(permit) = env.timeout(time, &mut acquiring).await {
                        permit.expect("nobody closes the semaphore").forget();
                        self.room = 1;
                    }
                }
                Blocked::GoBeyond => {
                    self.beyond = Some(key.clone());
                    self.at = env.now();
                    return;
                }
                Blocked::SendUncounted => {
                    self.at = env.now();
                    return;
                }
            }
        }
        self.at = env.now();
        while let Some(end_of_pause) = self.end_of_pause() {
            env.sleep_until(end_of_pause).await;
            self.at = env.now();
        }
    }

    /// When the pause of the window ends; `None` if the window is not paused at the time `self.at`.
    fn end_of_pause(&self) -> Option<Moment> {
        let paused_until = self.gate.window.lock().paused_until;
        if paused_until > self.at { Some(paused_until) } else { None }
    }

    /// How many of the `wanted` operations may be sent. Operations that pass a full window are all sent.
    pub(super) fn count(&self, wanted: usize) -> usize {
        if self.room == 0 { wanted } else { self.room }
    }

    /// Ends the operations, and adapts the window to the time that they took.
    pub(super) fn end(mut self, is_answered: bool, load: Load, now: Moment) {
        let sample = Sample {
            room: self.room,
            took: now - self.at,
            limit: self.limit.min(load.answer_within),
            is_answered,
            was_full: self.gate.free_room.available_permits() < self.room,
        };
        let freed_room = self.gate.window.lock().end(sample, now);
        // The drop of `self` adds this room to the gate.
        self.room = freed_room;
    }
}

impl Drop for Admitted {
    fn drop(&mut self) {
        match &self.beyond {
            Some(key) => self.gate.window.lock().beyond.retain(|other| other != key),
            None => self.gate.free_room.add_permits(self.room),
        }
    }
}
