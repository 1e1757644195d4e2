//! A lease that expires, is released, or moves to another majority, while two operations on its ticket overlap.
//!
//! **What it models.** Both operations read any of three nodes, one at a time. If the *writer* finds the lease at a majority, the
//! other nodes take it in, unless the time is over for which the majority vouched. The *reader* calls the lease lost if a majority
//! lacks it in two surveys. Meanwhile the lease expires at any node, or another process releases it at any majority. An extension
//! needs no step: it only decides at which node the lease expires first. A *waiter* is first in the queue of node 0, its home.
//! It votes if the lock is free there, or at enough other nodes.
//!
//! **What it leaves out.** The votes of the waiter, which `ballot.rs` has. Nodes that lose their data, and changes of members.
//! A release that reaches only a minority. Two assumptions about time are needed, and `NoTimeLimit` and `ShortCopies` show what
//! happens without them.

use stateright::{Model, Property};

use crate::node::{Answer, Id, Node};
use crate::{majorities, must_fail, must_hold};

const LEASE: Id = 0;
const WAITER: Id = 1;
const HOME: usize = 0;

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
    /// The reader takes one survey for a snapshot.
    OneSurvey,
    /// A node takes the lease in and lets it expire, both between the reader's two reads of that node.
    ShortCopies,
    /// The reader releases what is left of a lease that it has called lost.
    ReaderReleases,
    /// The waiter only votes when its home has granted the lock.
    OnlyTheHome,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct State {
    nodes: [Node; 3],
    /// The nodes at which the writer has found the lease.
    vouching: [bool; 3],
    /// Whether each node had the lease in the reader's present survey.
    seen: [Option<bool>; 3],
    /// During the reader's second survey, the nodes that lacked the lease in the first.
    lacked: Option<[bool; 3]>,
    has_ended: bool,
    was_called_lost: bool,
    was_taken_in: bool,
    was_ended_by_reader: bool,
    was_kept_waiting: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    WriterReads(usize),
    TakeIn(usize),
    ReaderBegins,
    ReaderReads(usize),
    SecondSurvey,
    CallLost,
    ReaderReleases(usize),
    WaiterAsks,
    Expire(usize),
    ReleaseExcept(usize),
}

fn majority(agrees: impl Fn(usize) -> bool) -> bool {
    majorities([vec![0, 1, 2]]).agree(agrees)
}

impl State {
    fn has(&self, node: usize) -> bool {
        self.nodes[node].holder.is_some()
    }

    fn lasts(&self) -> bool {
        majority(|node| self.has(node))
    }

    /// Whether the reader has found that the node lacks the lease, and has yet to read it a second time.
    fn is_between_reads(&self, node: usize) -> bool {
        self.lacked.map_or(self.seen[node] == Some(false), |lacked| lacked[node] && self.seen[node].is_none())
    }
}

struct Lease(Vec<Bug>);

impl Lease {
    fn has(&self, bug: Bug) -> bool {
        self.0.contains(&bug)
    }

    /// Whether the reader counts that node against the lease.
    fn denies(&self, state: &State, node: usize) -> bool {
        let lacks = state.seen[node].map_or(self.has(Bug::SilenceDenies), |has| !has);
        lacks && state.lacked.is_none_or(|lacked| lacked[node])
    }
}

impl Model for Lease {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let mut state = State::default();
        state.nodes[..2].iter_mut().for_each(|node| _ = node.acquire(LEASE, 1));
        vec![state]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        let vouches = |node: usize| state.vouching[node];
        let is_vouched = majority(vouches) || (self.has(Bug::OneVouches) && (0..3).any(vouches));
        actions.extend([Action::ReaderBegins, Action::WaiterAsks]);
        for node in 0..3 {
            actions.extend([Action::WriterReads(node), Action::ReaderReads(node), Action::ReleaseExcept(node)]);
            if !state.is_between_reads(node) || self.has(Bug::ShortCopies) {
                actions.push(Action::Expire(node));
            }
            if is_vouched && !state.has(node) {
                actions.push(Action::TakeIn(node));
            }
            if state.was_called_lost && self.has(Bug::ReaderReleases) {
                actions.push(Action::ReaderReleases(node));
            }
        }
        if !majority(|node| !self.denies(state, node)) {
            let is_last = state.lacked.is_some() || self.has(Bug::OneSurvey);
            actions.push(if is_last { Action::CallLost } else { Action::SecondSurvey });
        }
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = *state;
        match action {
            Action::WriterReads(node) => next.vouching[node] |= state.has(node),
            Action::TakeIn(node) => {
                // Fences make no difference here, and would make the states endless.
                next.nodes[node].fence = 0;
                next.nodes[node].acquire(LEASE, 1);
                next.was_taken_in = true;
            }
            Action::ReaderBegins => (next.seen, next.lacked) = ([None; 3], None),
            Action::ReaderReads(node) => _ = next.seen[node].get_or_insert(state.has(node)),
            Action::SecondSurvey => {
                (next.seen, next.lacked) = ([None; 3], Some([0, 1, 2].map(|node| self.denies(state, node))));
            }
            Action::CallLost => next.was_called_lost = true,
            Action::ReaderReleases(node) => {
                next.nodes[node].release(LEASE, false);
                next.was_ended_by_reader |= state.lasts() && !next.lasts();
            }
            Action::WaiterAsks => {
                let would_grant = |node: usize| { state.nodes[node] }.acquire(WAITER, 2) != Answer::Out;
                let asks_others = !self.has(Bug::OnlyTheHome);
                let votes = would_grant(HOME) || (asks_others && majority(|node| node != HOME && would_grant(node)));
                next.was_kept_waiting |= !votes && state.has_ended;
            }
            Action::Expire(node) => {
                next.nodes[node].expire();
                // The writer knows for how long each node has the lease.
                next.vouching[node] &= self.has(Bug::NoTimeLimit);
            }
            Action::ReleaseExcept(missed) => {
                for node in (0..3).filter(|node| *node != missed) {
                    next.nodes[node].release(LEASE, !self.has(Bug::NoTombstone));
                }
            }
        }
        next.has_ended |= !next.lasts();
        (next != *state).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        // The other properties would fail earlier, and hide the worse fault.
        if self.has(Bug::ReaderReleases) {
            return vec![Property::always("a read ends no live lease", |_, state: &State| !state.was_ended_by_reader)];
        }
        vec![
            Property::always("what has ended stays ended", |_, state: &State| !(state.has_ended && state.lasts())),
            Property::always("lost only after its end", |_, state: &State| state.has_ended || !state.was_called_lost),
            Property::always("the rest of a lease keeps nobody waiting", |_, state: &State| !state.was_kept_waiting),
            Property::sometimes("a node takes it in", |_, state: &State| state.was_taken_in && !state.has_ended),
        ]
    }
}

#[test]
fn a_lease_that_has_ended_stays_ended_and_no_other_is_called_lost() {
    must_hold("lease, 3 nodes", Lease(Vec::new()));
}

#[test]
fn every_shortcut_is_found() {
    use Bug::*;
    for bug in [OneVouches, SilenceDenies, NoTimeLimit, NoTombstone, OneSurvey, ShortCopies, OnlyTheHome] {
        must_fail(&format!("lease, {bug:?}"), Lease(vec![bug]));
    }
}

/// The first case is the rule of version 0.1.2. The others show that a second survey does not make the release safe.
#[test]
fn a_reader_that_releases_ends_a_live_lease() {
    for bug in [Bug::OneSurvey, Bug::NoTimeLimit, Bug::ShortCopies] {
        must_fail(&format!("lease, ReaderReleases and {bug:?}"), Lease(vec![Bug::ReaderReleases, bug]));
    }
}
