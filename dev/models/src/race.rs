//! A request is released at a node that hasn't answered its acquisitions yet: `Race` in
//! `tenure/src/store/builtin/quorum/locks/race.rs`, and `Inner::record_reply` in `ask.rs`. Once every message has
//! arrived, the node must not hold the lock.
//!
//! **Bounds.** One node and two acquisitions of the same attempt, such as a vote and a copy, or one after an
//! earlier one has left an entry. A release in the background is repeated until it succeeds, so it arrives at some
//! point.

use stateright::{Model, Property};

use crate::mutex_record::{Id, MutexRecord};
use crate::{must_fail, must_hold};

const ID: Id = 1;
const FENCE: u8 = 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    /// No second release follows a reply that shows a missed acquisition.
    NothingOwedAfterReply,
    /// No second release follows if the request is forgotten before that reply.
    NothingOwedWhenForgotten,
    /// Every acquisition is left to the same release.
    LeavesEveryAcquisition,
    /// An acquisition is left to the release although the node may have an entry from an earlier one.
    IgnoresEarlierAcquisition,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Race {
    None,
    #[default]
    Open,
    LeftToRelease,
}

/// A message may arrive after the client has given up waiting for its reply.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Message {
    has_arrived: bool,
    is_settled: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct State {
    record: MutexRecord,
    acquisitions: [Message; 2],
    release: Message,
    has_release_found_entry: bool,
    race: Race,
    /// The releases in the background that haven't arrived yet, and whether each has a tombstone.
    background: Vec<bool>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    DeliverAcquisition(usize),
    AnswerAcquisition(usize),
    TimeOutAcquisition(usize),
    DeliverRelease,
    AnswerRelease,
    FailRelease,
    /// The other nodes have answered, so the call returns and the client forgets the request.
    Forget,
    DeliverBackground(usize),
}

struct Racing {
    bug: Option<Bug>,
}

impl Racing {
    fn answer_acquisition(&self, state: &mut State) {
        let may_leave_another = self.bug == Some(Bug::LeavesEveryAcquisition) && state.race == Race::LeftToRelease;
        if state.race == Race::Open || may_leave_another {
            state.race = Race::LeftToRelease;
        } else {
            state.background.push(false);
        }
    }

    /// Sends the release that is owed, unless the model has `bug`.
    fn end_race(&self, state: &mut State, may_have_missed: bool, bug: Bug) {
        if state.race == Race::LeftToRelease && may_have_missed && self.bug != Some(bug) {
            state.background.push(false);
        }
        state.race = Race::None;
    }
}

impl Model for Racing {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let lone = [Message::default(), Message { has_arrived: true, is_settled: true }];
        let mut after_earlier = State { acquisitions: lone, ..State::default() };
        after_earlier.record.acquire(ID, FENCE);
        if self.bug != Some(Bug::IgnoresEarlierAcquisition) {
            after_earlier.race = Race::None;
        }
        vec![State::default(), State { acquisitions: lone, ..State::default() }, after_earlier]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        for (n, acquisition) in state.acquisitions.iter().enumerate() {
            if !acquisition.has_arrived {
                actions.push(Action::DeliverAcquisition(n));
            }
            if !acquisition.is_settled {
                actions.push(Action::TimeOutAcquisition(n));
                actions.extend(acquisition.has_arrived.then_some(Action::AnswerAcquisition(n)));
            }
        }
        if !state.release.has_arrived {
            actions.push(Action::DeliverRelease);
        }
        if !state.release.is_settled {
            actions.extend([Action::FailRelease, Action::Forget]);
            actions.extend(state.release.has_arrived.then_some(Action::AnswerRelease));
        }
        actions.extend((0..state.background.len()).map(Action::DeliverBackground));
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut state = state.clone();
        match action {
            Action::DeliverAcquisition(n) => {
                state.acquisitions[n].has_arrived = true;
                state.record.acquire(ID, FENCE);
            }
            Action::AnswerAcquisition(n) => {
                state.acquisitions[n].is_settled = true;
                self.answer_acquisition(&mut state);
            }
            Action::TimeOutAcquisition(n) => {
                state.acquisitions[n].is_settled = true;
                state.background.push(true);
            }
            Action::DeliverRelease => {
                state.release.has_arrived = true;
                state.has_release_found_entry = state.record.holder.is_some();
                state.record.release(ID, false);
            }
            Action::AnswerRelease | Action::FailRelease => {
                state.release.is_settled = true;
                let may_have_missed = action == Action::FailRelease || !state.has_release_found_entry;
                self.end_race(&mut state, may_have_missed, Bug::NothingOwedAfterReply);
            }
            Action::Forget => self.end_race(&mut state, true, Bug::NothingOwedWhenForgotten),
            Action::DeliverBackground(n) => {
                let has_tombstone = state.background.remove(n);
                state.record.release(ID, has_tombstone);
            }
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![Property::always("no entry is left behind", |_, state: &State| {
            // A release that has failed may never arrive.
            let are_acquisitions_over = state.acquisitions.iter().all(|sent| sent.has_arrived && sent.is_settled);
            let is_quiet = are_acquisitions_over && state.release.is_settled && state.background.is_empty();
            !is_quiet || state.record.holder.is_none()
        })]
    }
}

#[test]
fn a_release_leaves_no_entry_behind() {
    must_hold("race", Racing { bug: None });
}

#[test]
fn every_planted_bug_is_found() {
    for bug in [
        Bug::NothingOwedAfterReply,
        Bug::NothingOwedWhenForgotten,
        Bug::LeavesEveryAcquisition,
        Bug::IgnoresEarlierAcquisition,
    ] {
        must_fail(&format!("race, {bug:?}"), Racing { bug: Some(bug) });
    }
}
