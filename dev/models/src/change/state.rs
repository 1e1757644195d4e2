//! The state of the model in `change.rs`.

use tenure::internals::{Group, Voters, votes_needed};

use crate::mutex_record::MutexRecord;

pub(super) const CLIENTS: usize = 2;
pub(super) const OPERATORS: usize = 3;
pub(super) const MAX_NODES: usize = 4;

/// A set of nodes or of operators, one bit each.
pub(super) type Set = u8;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) struct View {
    pub(super) epoch: u8,
    /// Empty in a final view.
    pub(super) old: Set,
    pub(super) new: Set,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct State<const N: usize> {
    pub(super) nodes: [Node; N],
    pub(super) clients: [Client; CLIENTS],
    pub(super) operators: [Operator; OPERATORS],
    /// The fence of the last hold, or zero after its retention.
    pub(super) last_fence: u8,
    /// The operators whose wait outlasts that retention.
    pub(super) retention_awaited_by: Set,
    pub(super) was_fence_stale: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) struct Node {
    pub(super) record: MutexRecord,
    pub(super) view: View,
    /// The node refuses earlier epochs than this.
    pub(super) promised: u8,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) struct Client {
    /// `None` after the members ttl.
    pub(super) view: Option<View>,
    pub(super) phase: Phase,
    pub(super) has_requested: bool,
    pub(super) round: u8,
    pub(super) renewals: u8,
    pub(super) fence: u8,
    /// The view under which it sent its last proposal or renewal.
    pub(super) voting_view: View,
    /// The fence that each node has granted, or zero.
    pub(super) votes: [u8; MAX_NODES],
    pub(super) awaited: Awaited,
}

/// The operators whose wait outlasts a client's view, its hold, and its hold after the renewal in flight.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) struct Awaited {
    pub(super) view: Set,
    pub(super) hold: Set,
    pub(super) renewal: Set,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) enum Phase {
    #[default]
    Idle,
    Voting,
    Held,
    Renewing,
}

/// One call of `Quorum::change_members`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) struct Operator {
    pub(super) step: Step,
    /// The nodes that have answered in this step.
    pub(super) answered: Set,
    /// The latest view that it has read, and later the one that it writes.
    pub(super) view: Option<View>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) enum Step {
    #[default]
    GettingPromises,
    WritingJoint,
    Waiting,
    WritingFinal,
    GaveUp,
}

pub(super) fn contains(set: Set, index: usize) -> bool {
    set >> index & 1 == 1
}

impl View {
    pub(super) fn voters(&self) -> Voters {
        let group = |set: Set| {
            let members: Vec<usize> = (0..MAX_NODES).filter(|node| contains(set, *node)).collect();
            Group { votes: votes_needed(members.len(), 1), members }
        };
        Voters([self.old, self.new].into_iter().filter(|set| *set != 0).map(group).collect())
    }

    pub(super) fn nodes(&self) -> Set {
        self.old | self.new
    }

    pub(super) fn is_final(&self) -> bool {
        self.old == 0
    }
}

impl Client {
    pub(super) fn holds(&self) -> bool {
        matches!(self.phase, Phase::Held | Phase::Renewing)
    }

    pub(super) fn propose(&mut self, fence: u8, view: View) {
        self.fence = fence;
        self.voting_view = view;
        self.votes = [0; MAX_NODES];
    }

    pub(super) fn is_held_under_any_fence(&self) -> bool {
        self.voting_view.voters().agree(|node| self.votes[node] > 0)
    }

    pub(super) fn agreed_fence(&self) -> Option<u8> {
        let is_agreed = |fence: &u8| *fence > 0 && self.voting_view.voters().agree(|node| self.votes[node] == *fence);
        self.votes.into_iter().find(is_agreed)
    }
}

impl<const N: usize> State<N> {
    /// Records everything that the operator's wait will outlast.
    pub(super) fn begin_wait(&mut self, operator: usize) {
        self.operators[operator].step = Step::Waiting;
        self.operators[operator].answered = 0;

        self.retention_awaited_by |= 1 << operator;
        for client in &mut self.clients {
            if client.view.is_some() {
                client.awaited.view |= 1 << operator;
            }
            if client.phase != Phase::Idle {
                client.awaited.hold |= 1 << operator;
            }
            if client.phase == Phase::Renewing {
                client.awaited.renewal |= 1 << operator;
            }
        }
    }

    /// Whether a client that reads a majority of each of the view's groups may find no later view.
    pub(super) fn may_seem_latest(&self, view: View) -> bool {
        view.voters().agree(|node| self.nodes[node].view.epoch <= view.epoch)
    }

    /// Merges equivalent states.
    pub(super) fn normalize(&mut self) {
        // A client that has finished needs no view.
        for me in self.clients.iter_mut().filter(|me| me.has_requested && me.phase == Phase::Idle) {
            me.view = None;
            me.awaited = Awaited::default();
        }
        if N < MAX_NODES {
            return;
        }

        // In `members.rs`, the nodes 1 and 2 are members before and after, so they are interchangeable.
        let mut swapped = *self;
        swapped.nodes.swap(1, 2);
        for me in &mut swapped.clients {
            me.votes.swap(1, 2);
        }
        for me in &mut swapped.operators {
            me.answered = me.answered & !0b110 | (me.answered & 0b010) << 1 | (me.answered & 0b100) >> 1;
        }
        *self = swapped.min(*self);
    }
}
