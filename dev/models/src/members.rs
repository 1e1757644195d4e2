//! The model in `change.rs` for a quorum of three nodes, of which one is replaced. It stands for
//! `Quorum::change_members` in `tenure/src/store/builtin/quorum/members/change.rs`.
//!
//! **Bounds.** One change, and one request by each client: 580,000 states. Two operators, of which one replaces a node
//! and one wants the old members, with clients that only read the members: 59,000. If the second operator undoes the
//! first one's change: 26,000. The planted bugs are found after 7 to 17 steps. `ring.rs` has holds that are renewed
//! across a change.

use crate::change::{Bug, Change};
use crate::{must_fail, must_hold};

fn replace(bug: Option<Bug>, operators: usize) -> Change<4> {
    let old = 0b0111;
    let new = [0b1110, 0b0111, 0];
    let acquires = operators == 1;
    Change { bug, old, new, operators, undoes: false, acquires, rounds: 1, renewals: 0, clocks: [1, 2] }
}

/// One operator replaces a node, and another undoes that.
fn undo(bug: Option<Bug>) -> Change<4> {
    Change { undoes: true, ..replace(bug, 2) }
}

#[test]
fn a_replaced_node_allows_no_second_holder() {
    must_hold("members, one change", replace(None, 1));
    must_hold("members, two changes", replace(None, 2));
    must_hold("members, one undone", undo(None));
}

#[test]
fn every_planted_bug_is_found() {
    must_fail("members, no joint view", replace(Some(Bug::NoJoint), 1));
    must_fail("members, no wait", replace(Some(Bug::NoWait), 1));
    must_fail("members, no wait for holds", replace(Some(Bug::NoTtl), 1));
    must_fail("members, no wait for fences", Change { clocks: [2, 1], ..replace(Some(Bug::NoRetention), 1) });
    must_fail("members, expired view", replace(Some(Bug::ExpiredView), 1));
    must_fail("members, epoch not checked", replace(Some(Bug::NoEpochCheck), 2));
    must_fail("members, no promise", replace(Some(Bug::NoPromise), 2));
    must_fail("members, fresh final", replace(Some(Bug::FreshFinal), 2));
    must_fail("members, undone at once", undo(Some(Bug::UndoneAtOnce)));
}
