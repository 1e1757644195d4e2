//! The model in `change.rs` for a key of a ring that moves to another store, or that a paused operator moves back.
//!
//! Each group has one node, the one that the key prefers: see `Inner::voters` in
//! `tenure/src/store/builtin/quorum/mod.rs`. If that node is itself a quorum, `ballot.rs` covers it.
//!
//! **Bounds.** One request by each client, with two rounds and two renewals. One move: 10,000 states; two: 170,000; one
//! that is undone: 100,000. The planted bugs are found after 8 to 16 steps.

use crate::change::{Bug, Change};
use crate::{must_fail, must_hold};

fn moves(bug: Option<Bug>, operators: usize) -> Change<2> {
    let old = 0b01;
    let new = [0b10, 0b01, 0];
    Change { bug, old, new, operators, undoes: false, acquires: true, rounds: 2, renewals: 2, clocks: [2, 1] }
}

/// One operator moves the key, and another undoes that.
fn undo() -> Change<2> {
    Change { undoes: true, ..moves(None, 2) }
}

/// One operator moves the key to a second store, another to a third, and then a paused undo of the first move goes on.
/// An undo writes both groups anyway, so it only needs its promise after a further change. That takes three stores.
fn undo_late(bug: Option<Bug>) -> Change<3> {
    let old = 0b001;
    let new = [0b010, 0b100, 0];
    Change { bug, old, new, operators: 3, undoes: true, acquires: false, rounds: 0, renewals: 0, clocks: [0, 0] }
}

#[test]
fn a_key_that_moves_allows_no_second_holder() {
    must_hold("ring, one move", moves(None, 1));
    must_hold("ring, two moves", moves(None, 2));
    must_hold("ring, one undone", undo());
    must_hold("ring, one undone late", undo_late(None));
}

#[test]
fn every_planted_bug_is_found() {
    must_fail("ring, no joint view", moves(Some(Bug::NoJoint), 1));
    must_fail("ring, no wait", moves(Some(Bug::NoWait), 1));
    must_fail("ring, no wait for holds", moves(Some(Bug::NoTtl), 1));
    must_fail("ring, no wait for fences", moves(Some(Bug::NoRetention), 1));
    must_fail("ring, expired view", moves(Some(Bug::ExpiredView), 1));
    must_fail("ring, epoch not checked", moves(Some(Bug::NoEpochCheck), 2));
    must_fail("ring, no promise", moves(Some(Bug::NoPromise), 2));
    must_fail("ring, fresh final", moves(Some(Bug::FreshFinal), 2));
    must_fail("ring, undone late without a promise", undo_late(Some(Bug::NoPromise)));
}
