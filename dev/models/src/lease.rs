//! A lease that expires, is released, or moves to another majority, while two operations on its ticket overlap.
//!
//! | action | code in `tenure/src/store/builtin/quorum/locks/` |
//! | --- | --- |
//! | `writer_reads` | `Inner::ttl_for_copies` in `lease.rs` |
//! | `copy_arrives` | `Inner::send_copies` in `copy.rs` |
//! | `begin_survey`, `reader_reads`, `begin_second_survey` | `Inner::survey` in `lease.rs` |
//! | `report_lost` | `Inner::vouch` in `lease.rs`, after `Verdict::Ended` |
//! | `waiter_asks` | `Inner::would_win_without_home` in `acquire.rs` |
//! | `release_except` | `Inner::release` in `release.rs` |
//!
//! **What it models.** Both operations read any of three nodes, one at a time. If the *writer* finds the lease at a
//! majority, the other nodes get a copy, unless the time is over for which the majority vouched. The *reader* reports
//! the lease as lost if a majority lacks it in two surveys. Meanwhile the lease expires at any node, or another process
//! releases it at any majority. An extension needs no action: it only decides at which node the lease expires first. A
//! *waiter* is first in the queue of its home. It votes if the lock is free there, or at enough other nodes.
//!
//! **What it leaves out.** The votes of the waiter, which `ballot.rs` has. Nodes that lose their data, and changes of
//! members. A release that reaches only a minority. Two assumptions about time are needed, and `NoTimeLimit` and
//! `ShortCopies` show what happens without them.

use stateright::{Model, Property};

use crate::mutex_record::{Answer, Id, MutexRecord};
use crate::{majority, must_fail, must_hold};

const LEASE: Id = 0;
const WAITER: Id = 1;
const NODES: usize = 3;
const HOME: usize = 0;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    /// One node that has the lease is enough.
    OneVouches,
    /// A node that does not answer counts as one that lacks the lease.
    SilenceDenies,
    /// Nodes get a copy after the time for which the majority vouched.
    NoTimeLimit,
    /// A release leaves no tombstone.
    NoTombstone,
    /// The reader takes one survey for a snapshot.
    OneSurvey,
    /// A node gets a copy and lets it expire, both between the reader's two reads of that node.
    ShortCopies,
    /// The reader releases what is left of a lease that it has reported as lost.
    ReaderReleases,
    /// The waiter only votes when its home has granted the lock.
    OnlyTheHome,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct State {
    nodes: [MutexRecord; NODES],
    /// The nodes at which the writer has found the lease.
    vouching: [bool; NODES],
    /// Whether each node had the lease in the reader's present survey.
    survey: [Option<bool>; NODES],
    /// During the reader's second survey, the nodes that lacked the lease in the first.
    lacked: Option<[bool; NODES]>,
    has_ended: bool,
    was_reported_lost: bool,
    was_copied: bool,
    was_ended_by_reader: bool,
    was_kept_waiting: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    WriterReads(usize),
    CopyArrives(usize),
    BeginSurvey,
    ReaderReads(usize),
    BeginSecondSurvey,
    ReportLost,
    ReaderReleases(usize),
    WaiterAsks,
    Expire(usize),
    ReleaseExcept(usize),
}

impl State {
    fn has(&self, node: usize) -> bool {
        self.nodes[node].holder.is_some()
    }

    fn lasts(&self) -> bool {
        majority(NODES, |node| self.has(node))
    }

    /// Whether the reader has found that the node lacks the lease, and has yet to read it a second time.
    fn is_between_reads(&self, node: usize) -> bool {
        self.lacked.map_or(self.survey[node] == Some(false), |lacked| lacked[node] && self.survey[node].is_none())
    }
}

struct Lease(Vec<Bug>);

/// The actions.
impl Lease {
    fn writer_reads(&self, state: &mut State, node: usize) {
        state.vouching[node] |= state.has(node);
    }

    fn copy_arrives(&self, state: &mut State, node: usize) {
        // Fences make no difference here, and would make the states endless.
        state.nodes[node].fence = 0;
        state.nodes[node].acquire(LEASE, 1);
        state.was_copied = true;
    }

    fn begin_survey(&self, state: &mut State) {
        state.lacked = None;
        state.survey = [None; NODES];
    }

    fn reader_reads(&self, state: &mut State, node: usize) {
        if state.survey[node].is_none() {
            state.survey[node] = Some(state.has(node));
        }
    }

    fn begin_second_survey(&self, state: &mut State) {
        state.lacked = Some(std::array::from_fn(|node| self.denies(state, node)));
        state.survey = [None; NODES];
    }

    fn report_lost(&self, state: &mut State) {
        state.was_reported_lost = true;
    }

    /// Only with `Bug::ReaderReleases`.
    fn reader_releases(&self, state: &mut State, node: usize) {
        let lasted = state.lasts();
        state.nodes[node].release(LEASE, false);
        state.was_ended_by_reader |= lasted && !state.lasts();
    }

    fn waiter_asks(&self, state: &mut State) {
        let would_grant = |node: usize| {
            let mut snapshot = state.nodes[node];
            snapshot.acquire(WAITER, 2) != Answer::Refused
        };
        let would_win_without_home = || majority(NODES, |node| node != HOME && would_grant(node));

        let votes = would_grant(HOME) || (!self.has(Bug::OnlyTheHome) && would_win_without_home());
        state.was_kept_waiting |= !votes && state.has_ended;
    }

    fn expire(&self, state: &mut State, node: usize) {
        state.nodes[node].expire();
        // The writer knows for how long each node has the lease.
        if !self.has(Bug::NoTimeLimit) {
            state.vouching[node] = false;
        }
    }

    fn release_except(&self, state: &mut State, missed: usize) {
        for node in (0..NODES).filter(|node| *node != missed) {
            state.nodes[node].release(LEASE, !self.has(Bug::NoTombstone));
        }
    }
}

impl Lease {
    fn has(&self, bug: Bug) -> bool {
        self.0.contains(&bug)
    }

    /// Whether the reader counts that node against the lease.
    fn denies(&self, state: &State, node: usize) -> bool {
        let lacks = state.survey[node].map_or(self.has(Bug::SilenceDenies), |has| !has);
        lacks && state.lacked.is_none_or(|lacked| lacked[node])
    }
}

impl Model for Lease {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let mut state = State::default();
        for node in &mut state.nodes[..2] {
            node.acquire(LEASE, 1);
        }
        vec![state]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        let vouches = |node: usize| state.vouching[node];
        let is_vouched = majority(NODES, vouches) || (self.has(Bug::OneVouches) && (0..NODES).any(vouches));

        actions.extend([Action::BeginSurvey, Action::WaiterAsks]);
        for node in 0..NODES {
            actions.extend([Action::WriterReads(node), Action::ReaderReads(node), Action::ReleaseExcept(node)]);
            if !state.is_between_reads(node) || self.has(Bug::ShortCopies) {
                actions.push(Action::Expire(node));
            }
            if is_vouched && !state.has(node) {
                actions.push(Action::CopyArrives(node));
            }
            if state.was_reported_lost && self.has(Bug::ReaderReleases) {
                actions.push(Action::ReaderReleases(node));
            }
        }

        if !majority(NODES, |node| !self.denies(state, node)) {
            let is_last = state.lacked.is_some() || self.has(Bug::OneSurvey);
            actions.push(if is_last { Action::ReportLost } else { Action::BeginSecondSurvey });
        }
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = *state;
        match action {
            Action::WriterReads(node) => self.writer_reads(&mut next, node),
            Action::CopyArrives(node) => self.copy_arrives(&mut next, node),
            Action::BeginSurvey => self.begin_survey(&mut next),
            Action::ReaderReads(node) => self.reader_reads(&mut next, node),
            Action::BeginSecondSurvey => self.begin_second_survey(&mut next),
            Action::ReportLost => self.report_lost(&mut next),
            Action::ReaderReleases(node) => self.reader_releases(&mut next, node),
            Action::WaiterAsks => self.waiter_asks(&mut next),
            Action::Expire(node) => self.expire(&mut next, node),
            Action::ReleaseExcept(missed) => self.release_except(&mut next, missed),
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
            Property::always("an ended lease stays ended", |_, state: &State| !(state.has_ended && state.lasts())),
            Property::always("lost only after its end", |_, state: &State| state.has_ended || !state.was_reported_lost),
            Property::always("a remnant keeps nobody waiting", |_, state: &State| !state.was_kept_waiting),
            Property::sometimes("a node gets a copy", |_, state: &State| state.was_copied && !state.has_ended),
        ]
    }
}

#[test]
fn a_lease_that_has_ended_stays_ended_and_no_other_is_called_lost() {
    must_hold("lease, 3 nodes", Lease(Vec::new()));
}

#[test]
fn every_planted_bug_is_found() {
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
