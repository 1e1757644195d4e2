//! The state of the model in `home.rs`.

use crate::mutex_record::Id;
use crate::semaphore_record::{Answer, SemaphoreRecord};

pub(super) const CLIENTS: usize = 2;
pub(super) const NODES: usize = 3;
/// The node in whose queue all clients wait.
pub(super) const HOME: usize = 0;
/// How many ids a client has at each node. After a release at a node, the next attempt there has a new id.
pub(super) const ATTEMPTS: usize = 3;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct State {
    pub(super) nodes: [SemaphoreRecord; NODES],
    pub(super) clients: [Client; CLIENTS],
    /// The fence of the last hold.
    pub(super) last_fence: u8,
    pub(super) was_fence_stale: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Client {
    pub(super) phase: Phase,
    /// The number of its present request, from 1.
    pub(super) request: u8,
    pub(super) round: u8,
    pub(super) fence: u8,
    /// Its present attempt at all nodes but the home.
    pub(super) attempt: usize,
    /// The fence of the last proposal of each attempt, until it arrives.
    pub(super) in_flight: [[Option<u8>; ATTEMPTS]; NODES],
    /// The answers in this round.
    pub(super) votes: [Option<Answer>; NODES],
    /// The fence under which the home has granted the lock to this waiter.
    pub(super) notified_fence: Option<u8>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) enum Phase {
    #[default]
    Idle,
    Voting,
    Queued,
    Held,
    Released,
}

pub(super) fn id(client: usize, attempt: usize) -> Id {
    (client * ATTEMPTS + attempt) as Id
}

impl Client {
    pub(super) fn attempt_at(&self, node: usize) -> usize {
        // A request keeps its entry at the home until it ends.
        if node == HOME { (self.request as usize).saturating_sub(1) } else { self.attempt }
    }

    pub(super) fn end_attempt(&mut self) {
        self.attempt = (self.attempt + 1).min(ATTEMPTS - 1);
    }

    pub(super) fn has_given_up(&self, node: usize, attempt: usize) -> bool {
        self.phase == Phase::Released || self.attempt_at(node) != attempt
    }

    pub(super) fn granted_fences(&self) -> impl Iterator<Item = u8> {
        self.votes.into_iter().filter_map(|vote| match vote {
            Some(Answer::Held(fence)) => Some(fence),
            _ => None,
        })
    }

    /// Begins a round.
    pub(super) fn propose(&mut self, fence: u8) {
        self.phase = Phase::Voting;
        self.round += 1;
        self.fence = fence;
        self.notified_fence = None;
        self.votes = [None; NODES];

        for node in 0..NODES {
            self.in_flight[node][self.attempt_at(node)] = Some(fence);
        }
    }
}

impl State {
    /// The home notifies the waiter to which it has granted the lock.
    pub(super) fn notify(&mut self) {
        for (client, me) in self.clients.iter_mut().enumerate() {
            if me.phase == Phase::Queued && me.notified_fence.is_none() {
                me.notified_fence = self.nodes[HOME].fence_of(id(client, me.attempt_at(HOME)));
            }
        }
    }
}
