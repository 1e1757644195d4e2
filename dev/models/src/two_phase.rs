//! Two-phase transactions: several participants, and a decision that is written once.
//!
//! ```text
//!   journal      absent ──▶ preparing ──▶ committed ──▶ done ──▶ expired
//!                               └───────▶ aborted ────────┘
//!   participant  nothing ─▶ staged ─────▶ committed ──▶ forgotten, once a newer fence was seen
//!                     └────────┴────────▶ rolled back ────┘
//! ```
//!
//! | action in `two_phase/actions.rs` | code in `tenure-transactions/src/` |
//! | --- | --- |
//! | `begin`, `give_up` | `TwoPhase::run` in `coordinator/transaction.rs` |
//! | `prepare_all` | `TwoPhase::prepare_all` in `coordinator/transaction.rs` |
//! | `decide` | `TwoPhase::decide_and_tell` in `coordinator/transaction.rs` |
//! | `resolve` | `Coordinator::resolve` in `coordinator/recover.rs` |
//! | `tell_all`, `finish` | `Coordinator::tell_all_and_finish` in `coordinator/settle.rs` |
//! | `list_shares` | `Coordinator::announce_fence_and_list_shares` in `coordinator/recover.rs` |
//! | `reconcile_share` | `Coordinator::reconcile_share` in `coordinator/recover.rs` |
//! | `first_record_arrives`, `decision_arrives` | `Journal::write` in `journal/mod.rs` |
//! | `prepare_arrives` | `Participant::prepare` in `participant/mod.rs` |
//! | `commit_arrives` | `Participant::commit` in `participant/mod.rs` |
//! | `rollback_arrives` | `Participant::rollback` in `participant/mod.rs` |
//! | `forget_share` | `Participant::forget` in `participant/mod.rs` |
//!
//! **What it models.** The holder of the lock writes the record, prepares all participants, and decides to commit if
//! all have prepared and it still holds the lock. Any number of recoveries run at once. Each aborts an undecided
//! transaction by the same compare-and-set, and tells the decision until all participants have acknowledged it. A
//! recovery that lists a staged share, and *after that* finds no record, rolls the share back.
//!
//! The next holder reads the protected data once the journal has nothing unfinished. Or it begins a transaction at
//! once, which a participant refuses while work of the first holder is staged there. Any process may crash, and then
//! takes no further action. Each message arrives at any time, any number of times, or never. A participant's data is
//! durable.
//!
//! **What it leaves out.** A third holder, to which the second is what the first is to the second. The work itself. The
//! fence that a recovery announces: here only a prepare raises a participant's fence. A read of the journal is one
//! action, but the reader's messages may arrive at any later time.
//!
//! **What it assumes.** The retention of a record is longer than any write to it is in flight: see
//! `Bug::ShortRetention`.
//!
//! **Bounds.** One transaction by each of two holders. Two participants: 310,000 states; three: 790,000. The planted
//! bugs are found after 10 to 17 steps.

use stateright::{Model, Property};

use self::actions::Action;
use self::state::{Decision, Lock, Participant, Phase, Record, ShareState, State, TRANSACTIONS};
use crate::{must_fail, must_hold};

mod actions;
mod state;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    /// The decision overwrites another one.
    NoCompare,
    /// Commits go out with the decision, and not after it.
    CommitFirst,
    /// The coordinator decides without checking that it still holds the lock.
    NoHoldCheck,
    /// A rollback of what was never prepared leaves nothing.
    NoTombstone,
    /// A participant forgets a share while its fence would still allow the prepare.
    ForgottenShare,
    /// A participant forgets a share before the coordinator allows it.
    ForgottenUnasked,
    /// A participant prepares under any fence.
    NoFence,
    /// A participant loses its staged work when it restarts.
    Volatile,
    /// Recovery commits an undecided transaction.
    PresumesCommit,
    /// A record is done before all have acknowledged.
    DoneEarly,
    /// A record expires while a write of it is in flight.
    ShortRetention,
    /// `resolve` reports a rollback if the record has expired.
    GoneIsRolledBack,
    /// `resolve` reports a rollback if the record has not arrived yet.
    NotYetIsRolledBack,
    /// Recovery reads the journal before it lists the shares.
    JournalFirst,
    /// The next holder reads the protected data while the journal has something unfinished.
    NoRecovery,
    /// A participant prepares while something of an earlier holder is staged.
    IgnoresInDoubt,
}

#[derive(Clone, Debug)]
struct TwoPhase<const N: usize> {
    bug: Option<Bug>,
}

impl<const N: usize> TwoPhase<N> {
    fn has(&self, bug: Bug) -> bool {
        self.bug == Some(bug)
    }

    /// Whether nothing is staged after a recovery whose messages all arrive.
    fn recovers(&self, state: &State<N>) -> bool {
        let mut after = *state;
        for tx in 0..TRANSACTIONS {
            let at_journal = [
                Action::Resolve(tx),
                Action::DecisionArrives(tx, Decision::RollBack),
                Action::DecisionArrives(tx, Decision::Commit),
                Action::TellAll(tx),
            ];
            let at_participants =
                (0..N).flat_map(|at| [Action::CommitArrives(tx, at), Action::RollbackArrives(tx, at)]);
            for action in at_journal.into_iter().chain(at_participants) {
                after = self.apply(&after, action).unwrap_or(after);
            }
        }
        !(0..TRANSACTIONS).any(|tx| after.is_staged(tx))
    }
}

impl<const N: usize> Model for TwoPhase<N> {
    type State = State<N>;
    type Action = Action;

    fn init_states(&self) -> Vec<State<N>> {
        vec![State::new()]
    }

    fn actions(&self, state: &State<N>, actions: &mut Vec<Action>) {
        actions.extend([Action::LoseLock, Action::GrantLock, Action::ReadData]);
        for (tx, me) in state.transactions.iter().enumerate() {
            if me.phase == Phase::Idle {
                actions.push(Action::Begin(tx));
                continue;
            }

            actions.extend([
                Action::PrepareAll(tx),
                Action::Decide(tx),
                Action::GiveUp(tx),
                Action::Resolve(tx),
                Action::TellAll(tx),
                Action::Finish(tx),
                Action::ListShares(tx),
                Action::ReconcileShare(tx),
                Action::FirstRecordArrives(tx),
                Action::DecisionArrives(tx, Decision::Commit),
                Action::DecisionArrives(tx, Decision::RollBack),
                Action::RecordExpires(tx),
            ]);
            for action in [Action::PrepareArrives, Action::CommitArrives, Action::RollbackArrives, Action::ForgetShare]
            {
                actions.extend((0..N).map(|at| action(tx, at)));
            }
        }

        if self.has(Bug::Volatile) {
            actions.extend((0..N).map(Action::Restart));
        }
    }

    fn next_state(&self, state: &State<N>, action: Action) -> Option<State<N>> {
        self.apply(state, action).map(State::normalized)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("all participants agree", |_, state: &State<N>| {
                state.all_transactions(|tx, _| {
                    let applied = state.shares(tx).any(|share| share.applied > 0);
                    !(applied && state.shares(tx).any(|share| share.undone))
                })
            }),
            Property::always("a reported outcome stays true", |_, state: &State<N>| {
                state.all_transactions(|tx, me| {
                    let committed = state.shares(tx).any(|share| share.applied > 0)
                        || matches!(me.record, Record::Committed | Record::Done(Decision::Commit));
                    let rolled_back = state.shares(tx).any(|share| share.undone)
                        || matches!(me.record, Record::Aborted | Record::Done(Decision::RollBack));
                    !(me.reported_committed && (me.reported_rolled_back || rolled_back)
                        || me.reported_rolled_back && committed)
                })
            }),
            Property::always("an effect is applied at most once", |_, state: &State<N>| {
                state.all_transactions(|tx, _| state.shares(tx).all(|share| share.applied <= 1))
            }),
            Property::always("staged work has an unfinished record", |_, state: &State<N>| {
                state.all_transactions(|tx, me| {
                    let is_open = matches!(me.record, Record::Preparing | Record::Committed | Record::Aborted);
                    is_open || !state.is_staged(tx)
                })
            }),
            Property::always("recovery leaves nothing staged", |model: &Self, state: &State<N>| model.recovers(state)),
            Property::always("no stale prepare lands", |_, state: &State<N>| !state.was_stale),
            Property::always("effects come in the order of their fences", |_, state: &State<N>| !state.was_late),
            Property::always("no heuristic outcome", |_, state: &State<N>| !state.is_heuristic),
            Property::sometimes("both holders commit", |_, state: &State<N>| {
                (0..TRANSACTIONS).all(|tx| state.shares(tx).all(|share| share.applied == 1))
            }),
            Property::sometimes("recovery finishes the first holder's commit", |_, state: &State<N>| {
                let [first, next] = state.transactions;
                let crashed = state.lock == Lock::Second && first.phase == Phase::Deciding && !first.reported_committed;
                crashed && first.record == Record::Done(Decision::Commit) && next.phase == Phase::Idle
            }),
            Property::sometimes("a committed transaction is forgotten", |_, state: &State<N>| {
                let is_gone = |participant: &Participant| participant.shares[0].state == ShareState::Nothing;
                state.transactions[0].record == Record::Expired
                    && state.shares(0).all(|share| share.applied == 1)
                    && state.participants.iter().all(is_gone)
            }),
        ]
    }
}

#[test]
fn participants_agree_whoever_crashes() {
    must_hold("two-phase, 2 participants", TwoPhase::<2> { bug: None });
    must_hold("two-phase, 3 participants", TwoPhase::<3> { bug: None });
}

#[test]
fn every_planted_bug_is_found() {
    let name = |bug: Bug| format!("two-phase, {bug:?}");
    for bug in [
        Bug::NoCompare,
        Bug::CommitFirst,
        Bug::NoHoldCheck,
        Bug::NoTombstone,
        Bug::ForgottenShare,
        Bug::ForgottenUnasked,
        Bug::NoFence,
        Bug::Volatile,
        Bug::PresumesCommit,
        Bug::DoneEarly,
        Bug::ShortRetention,
        Bug::GoneIsRolledBack,
        Bug::NotYetIsRolledBack,
        Bug::JournalFirst,
        Bug::NoRecovery,
        Bug::IgnoresInDoubt,
    ] {
        must_fail(&name(bug), TwoPhase::<2> { bug: Some(bug) });
    }
}
