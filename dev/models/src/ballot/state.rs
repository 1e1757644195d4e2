//! The state of the model in `ballot.rs`.

use crate::majority;
use crate::mutex_record::{Answer, MutexRecord};

pub(super) const CLIENTS: usize = 2;
pub(super) const ATTEMPTS: usize = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct State<const N: usize> {
    pub(super) nodes: [Node; N],
    pub(super) clients: [Client; CLIENTS],
    /// The fence of the last hold.
    pub(super) last_fence: u8,
    pub(super) was_fence_stale: bool,
    pub(super) had_earlier_hold: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) struct Node {
    pub(super) record: MutexRecord,
    pub(super) messages: [Messages; CLIENTS],
}

/// The messages between one node and one client.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) struct Messages {
    /// Whether the last proposal of each attempt is in flight.
    pub(super) proposals: [bool; ATTEMPTS],
    /// Whether the release of each attempt is in flight. Only `Bug::SameId` needs this.
    pub(super) releases: [bool; ATTEMPTS],
    /// The fence that the node has granted in the present round or renewal. A refusal is like a lost reply.
    pub(super) reply: Option<u8>,
    pub(super) has_reply_arrived: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Client {
    pub(super) phase: Phase,
    /// The number of its present attempt, from 1.
    pub(super) attempt: u8,
    pub(super) round: u8,
    /// The last proposal of each attempt.
    pub(super) proposed_fences: [u8; ATTEMPTS],
    pub(super) fence: u8,
    /// In ttls since the proposal, like `elapsed`.
    pub(super) deadline: u8,
    pub(super) elapsed: u8,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) enum Phase {
    #[default]
    Idle,
    Voting,
    /// Only with `Bug::WriteBack`.
    WritingBack,
    Held,
    Renewing,
}

impl Client {
    pub(super) fn holds(&self) -> bool {
        matches!(self.phase, Phase::Held | Phase::Renewing) && self.elapsed < self.deadline
    }

    pub(super) fn proposed_fence(&self, attempt: u8) -> u8 {
        self.proposed_fences[attempt as usize - 1]
    }
}

impl Messages {
    pub(super) fn vote(&self) -> Option<u8> {
        self.reply.filter(|_| self.has_reply_arrived)
    }

    pub(super) fn send_reply(&mut self, answer: Answer) {
        if let Answer::Held(fence) = answer
            && !self.has_reply_arrived
        {
            self.reply = Some(fence);
        }
    }
}

impl<const N: usize> State<N> {
    pub(super) fn is_held_under_any_fence(&self, client: usize) -> bool {
        majority(N, |node| self.nodes[node].messages[client].vote().is_some())
    }

    /// Begins a round.
    pub(super) fn propose(&mut self, client: usize, fence: u8) {
        let me = &mut self.clients[client];
        let index = me.attempt as usize - 1;
        me.round += 1;
        me.proposed_fences[index] = fence;

        for node in &mut self.nodes {
            node.messages[client].proposals[index] = true;
        }
    }

    pub(super) fn forget_replies(&mut self, client: usize) {
        for node in &mut self.nodes {
            node.messages[client].reply = None;
            node.messages[client].has_reply_arrived = false;
        }
    }

    /// Merges equivalent states: the nodes are interchangeable, and the fence of a finished attempt does not matter.
    pub(super) fn normalize(&mut self) {
        for (client, me) in self.clients.iter_mut().enumerate() {
            for index in 0..ATTEMPTS {
                let is_present = me.phase != Phase::Idle && me.attempt as usize == index + 1;
                if !is_present && !self.nodes.iter().any(|node| node.messages[client].proposals[index]) {
                    me.proposed_fences[index] = 0;
                }
            }
        }
        self.nodes.sort_unstable();
    }
}
