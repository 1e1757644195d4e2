//! The state of the model in `restart.rs`.

use crate::majority;
use crate::mutex_record::{Id, MutexRecord};

pub(super) const CLIENTS: usize = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct State<const N: usize> {
    pub(super) nodes: [Node; N],
    pub(super) clients: [Client; CLIENTS],
    pub(super) restarts_left: u8,
    pub(super) may_save: bool,
    /// The fence of the last hold.
    pub(super) last_fence: u8,
    pub(super) was_fence_stale: bool,
    /// A hold has needed a vote with `Trust::KnowsHolds`.
    pub(super) needed_restarted_node: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) struct Node {
    pub(super) record: MutexRecord,
    pub(super) saved: Option<MutexRecord>,
    pub(super) trust: Trust,
    pub(super) attempts: [AttemptAtNode; CLIENTS],
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) struct AttemptAtNode {
    pub(super) vote: Option<Vote>,
    /// The client has read that the node's last fence is earlier than the proposed one.
    pub(super) was_read: bool,
    pub(super) deadline: Deadline,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) struct Vote {
    pub(super) fence: u8,
    pub(super) trust: Trust,
}

/// From when a client's deadline counts. The longest ttl outlasts each deadline from before the node's restart.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) enum Deadline {
    /// Also if there is no deadline, or was no restart.
    #[default]
    FromAfterRestart,
    FromBeforeRestart,
    /// From before the restart, until the renewal in flight succeeds, which was sent after it.
    Renewing,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) enum Trust {
    NoVote,
    KnowsHolds,
    Full,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Client {
    pub(super) phase: Phase,
    pub(super) attempt: u8,
    pub(super) round: u8,
    pub(super) fence: u8,
    pub(super) has_renewed: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) enum Phase {
    #[default]
    Idle,
    Voting,
    Held,
    Renewing,
}

impl Client {
    pub(super) fn holds(&self) -> bool {
        matches!(self.phase, Phase::Held | Phase::Renewing)
    }
}

impl<const N: usize> State<N> {
    /// The id of the client's present attempt.
    pub(super) fn id(&self, client: usize) -> Id {
        client as Id * 2 + self.clients[client].attempt
    }

    pub(super) fn is_in_use(&self, id: Id) -> bool {
        (0..CLIENTS).any(|client| self.clients[client].phase != Phase::Idle && self.id(client) == id)
    }

    pub(super) fn attempts_mut(&mut self, client: usize) -> impl Iterator<Item = &mut AttemptAtNode> {
        self.nodes.iter_mut().map(move |node| &mut node.attempts[client])
    }

    pub(super) fn vote(&self, client: usize, node: usize) -> Option<Vote> {
        self.nodes[node].attempts[client].vote
    }

    pub(super) fn granted_fences(&self, client: usize) -> impl Iterator<Item = u8> {
        (0..N).filter_map(move |node| self.vote(client, node)).map(|vote| vote.fence)
    }

    pub(super) fn is_agreed(&self, client: usize, fence: u8, least_trust: Trust) -> bool {
        majority(N, |node| self.vote(client, node).is_some_and(|vote| vote.fence == fence && vote.trust >= least_trust))
    }

    pub(super) fn is_held_under_any_fence(&self, client: usize) -> bool {
        majority(N, |node| self.vote(client, node).is_some_and(|vote| vote.trust != Trust::NoVote))
    }

    /// Begins a round.
    pub(super) fn propose(&mut self, client: usize, fence: u8) {
        let me = &mut self.clients[client];
        me.phase = Phase::Voting;
        me.round += 1;
        me.fence = fence;
        self.forget_answers(client);
    }

    pub(super) fn forget_answers(&mut self, client: usize) {
        for attempt in self.attempts_mut(client) {
            attempt.vote = None;
            attempt.was_read = false;
        }
    }

    /// Merges equivalent states: the nodes are interchangeable, and saved data only matters for a restart.
    pub(super) fn normalize(&mut self) {
        if self.restarts_left == 0 {
            for node in &mut self.nodes {
                node.saved = None;
            }
        }
        self.nodes.sort_unstable();
    }
}
