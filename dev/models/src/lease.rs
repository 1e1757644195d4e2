//! A lease that expires or is released while some node still has it.
//!
//! **What it models.** Operations on a lease read any of three nodes, one at a time. If a majority has the lease, the other nodes
//! take it in, unless the time is over for which the majority vouched. Meanwhile the lease expires at any node, or another process
//! releases it at any majority.
//!
//! **What it leaves out.** Other holders, who can only come after the end. Nodes that lose their data, and changes of members.
//! A request to take the lease in that is delayed for longer than the lease lasts, and a release that reaches only a minority.
//! Two operations at once: one may call a lease lost that the other one moves to another majority while the first one reads.

use stateright::{Model, Property};

use crate::node::{Id, Node};
use crate::{majorities, must_fail, must_hold};

const LEASE: Id = 0;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    /// One node that has the lease is enough.
    OneVouches,
    /// A node that does not answer counts as one that lacks the lease.
    SilenceDenies,
    /// Nodes take the lease in after the time for which the majority vouched.
    NoTimeLimit,
    /// A release leaves no tombstone.
    NoTombstone,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct State {
    nodes: [Node; 3],
    /// Whether each node had the lease when the present operation read it.
    seen: [Option<bool>; 3],
    has_ended: bool,
    was_called_lost: bool,
    was_taken_in: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    Begin,
    Read(usize),
    TakeIn(usize),
    CallLost,
    Expire(usize),
    ReleaseExcept(usize),
}

fn majority(agrees: impl Fn(usize) -> bool) -> bool {
    majorities([vec![0, 1, 2]]).agree(agrees)
}

impl State {
    fn lasts(&self) -> bool {
        majority(|node| self.nodes[node].holder.is_some())
    }
}

struct Lease(Option<Bug>);

impl Model for Lease {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let mut state = State::default();
        state.nodes[..2].iter_mut().for_each(|node| _ = node.acquire(LEASE, 1));
        vec![state]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        let has = |node: usize| state.seen[node] == Some(true);
        let is_vouched = majority(has) || (self.0 == Some(Bug::OneVouches) && (0..3).any(has));
        actions.push(Action::Begin);
        for node in 0..3 {
            actions.extend([Action::Read(node), Action::Expire(node), Action::ReleaseExcept(node)]);
            if is_vouched && state.nodes[node].holder.is_none() {
                actions.push(Action::TakeIn(node));
            }
        }
        if !majority(|node| state.seen[node].unwrap_or(self.0 != Some(Bug::SilenceDenies))) {
            actions.push(Action::CallLost);
        }
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = *state;
        match action {
            Action::Begin => next.seen = [None; 3],
            Action::Read(node) => _ = next.seen[node].get_or_insert(next.nodes[node].holder.is_some()),
            Action::TakeIn(node) => {
                // Fences make no difference here, and would make the states endless.
                next.nodes[node].fence = 0;
                next.nodes[node].acquire(LEASE, 1);
                next.was_taken_in = true;
                // What the operation has read of this node is outdated.
                next.seen[node] = None;
            }
            Action::CallLost => next.was_called_lost = true,
            Action::Expire(node) => {
                next.nodes[node].expire();
                // The operation knows for how long each node has the lease.
                if next.seen[node] == Some(true) && self.0 != Some(Bug::NoTimeLimit) {
                    next.seen[node] = None;
                }
            }
            Action::ReleaseExcept(missed) => {
                for node in (0..3).filter(|node| *node != missed) {
                    next.nodes[node].release(LEASE, self.0 != Some(Bug::NoTombstone));
                }
            }
        }
        next.has_ended |= !next.lasts();
        (next != *state).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("what has ended stays ended", |_, state: &State| !(state.has_ended && state.lasts())),
            Property::always("lost only after its end", |_, state: &State| state.has_ended || !state.was_called_lost),
            Property::sometimes("a node takes it in", |_, state: &State| state.was_taken_in && !state.has_ended),
        ]
    }
}

#[test]
fn a_lease_that_has_ended_stays_ended() {
    must_hold("lease, 3 nodes", Lease(None));
}

#[test]
fn every_shortcut_is_found() {
    for bug in [Bug::OneVouches, Bug::SilenceDenies, Bug::NoTimeLimit, Bug::NoTombstone] {
        must_fail(&format!("lease, {bug:?}"), Lease(Some(bug)));
    }
}
