//! The actions of the model in `two_phase.rs`. `tx` is the number of a transaction, and `at` that of a participant.

use super::state::{Decision, Lock, Phase, Record, ShareState, State, fence};
use super::{Bug, TwoPhase};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    // The lock and its holders.
    LoseLock,
    GrantLock,
    Begin(usize),
    PrepareAll(usize),
    Decide(usize),
    GiveUp(usize),
    ReadData,
    // Any coordinator or recovery.
    Resolve(usize),
    TellAll(usize),
    Finish(usize),
    ListShares(usize),
    ReconcileShare(usize),
    // The journal.
    FirstRecordArrives(usize),
    DecisionArrives(usize, Decision),
    RecordExpires(usize),
    // A participant.
    PrepareArrives(usize, usize),
    CommitArrives(usize, usize),
    RollbackArrives(usize, usize),
    ForgetShare(usize, usize),
    Restart(usize),
}

impl<const N: usize> TwoPhase<N> {
    pub(super) fn apply(&self, state: &State<N>, action: Action) -> Option<State<N>> {
        let mut next = *state;
        match action {
            Action::LoseLock => self.lose_lock(&mut next)?,
            Action::GrantLock => self.grant_lock(&mut next)?,
            Action::Begin(tx) => self.begin(&mut next, tx)?,
            Action::PrepareAll(tx) => self.prepare_all(&mut next, tx)?,
            Action::Decide(tx) => self.decide(&mut next, tx)?,
            Action::GiveUp(tx) => self.give_up(&mut next, tx)?,
            Action::ReadData => self.read_data(&mut next)?,
            Action::Resolve(tx) => self.resolve(&mut next, tx)?,
            Action::TellAll(tx) => self.tell_all(&mut next, tx)?,
            Action::Finish(tx) => self.finish(&mut next, tx)?,
            Action::ListShares(tx) => self.list_shares(&mut next, tx),
            Action::ReconcileShare(tx) => self.reconcile_share(&mut next, tx),
            Action::FirstRecordArrives(tx) => self.first_record_arrives(&mut next, tx)?,
            Action::DecisionArrives(tx, decision) => self.decision_arrives(&mut next, tx, decision)?,
            Action::RecordExpires(tx) => self.record_expires(&mut next, tx)?,
            Action::PrepareArrives(tx, at) => self.prepare_arrives(&mut next, tx, at)?,
            Action::CommitArrives(tx, at) => self.commit_arrives(&mut next, tx, at)?,
            Action::RollbackArrives(tx, at) => self.rollback_arrives(&mut next, tx, at)?,
            Action::ForgetShare(tx, at) => self.forget_share(&mut next, tx, at)?,
            Action::Restart(at) => self.restart(&mut next, at),
        }

        (next != *state).then_some(next)
    }

    fn lose_lock(&self, state: &mut State<N>) -> Option<()> {
        state.lock = match state.lock {
            Lock::First => Lock::Free,
            Lock::Second => Lock::Over,
            Lock::Free | Lock::Over => return None,
        };
        Some(())
    }

    fn grant_lock(&self, state: &mut State<N>) -> Option<()> {
        if state.lock != Lock::Free {
            return None;
        }

        state.lock = Lock::Second;
        Some(())
    }

    fn begin(&self, state: &mut State<N>, tx: usize) -> Option<()> {
        if state.transactions[tx].phase != Phase::Idle || !state.holds(tx) {
            return None;
        }

        state.transactions[tx].phase = Phase::Beginning;
        state.transactions[tx].sent.begin = true;
        Some(())
    }

    fn prepare_all(&self, state: &mut State<N>, tx: usize) -> Option<()> {
        let me = &mut state.transactions[tx];
        if me.phase != Phase::Beginning || !me.is_begun {
            return None;
        }

        me.phase = Phase::Preparing;
        me.sent.prepare = true;
        Some(())
    }

    /// Decides to commit. `resolve` stands for a decision to roll back.
    fn decide(&self, state: &mut State<N>, tx: usize) -> Option<()> {
        let all_have_prepared = state.shares(tx).all(|share| share.has_prepared);
        let holds = state.holds(tx) || self.has(Bug::NoHoldCheck);
        let me = &mut state.transactions[tx];
        if me.phase != Phase::Preparing || !all_have_prepared || !holds {
            return None;
        }

        me.phase = Phase::Deciding;
        me.sent.committed = true;
        me.sent.commit |= self.has(Bug::CommitFirst);
        Some(())
    }

    /// The coordinator does not know whether the record was written. It reports a rollback, because it sent no prepare.
    fn give_up(&self, state: &mut State<N>, tx: usize) -> Option<()> {
        let me = &mut state.transactions[tx];
        if me.phase != Phase::Beginning {
            return None;
        }

        me.phase = Phase::GaveUp;
        me.reported_rolled_back = true;
        Some(())
    }

    /// The next holder reads the data that the lock protects.
    fn read_data(&self, state: &mut State<N>) -> Option<()> {
        let is_settled = matches!(state.transactions[0].record, Record::Absent | Record::Done(_) | Record::Expired);
        if state.lock != Lock::Second || (!is_settled && !self.has(Bug::NoRecovery)) {
            return None;
        }

        state.has_read_data = true;
        Some(())
    }

    fn resolve(&self, state: &mut State<N>, tx: usize) -> Option<()> {
        let me = &mut state.transactions[tx];
        if !me.sent.begin {
            return None;
        }

        match me.record {
            Record::Absent if self.has(Bug::NotYetIsRolledBack) => me.reported_rolled_back = true,
            Record::Preparing if self.has(Bug::PresumesCommit) => me.sent.committed = true,
            Record::Preparing => me.sent.aborted = true,
            Record::Committed | Record::Done(Decision::Commit) => me.reported_committed = true,
            Record::Aborted | Record::Done(Decision::RollBack) => me.reported_rolled_back = true,
            Record::Expired if self.has(Bug::GoneIsRolledBack) => me.reported_rolled_back = true,
            Record::Absent | Record::Expired => return None,
        }
        Some(())
    }

    fn tell_all(&self, state: &mut State<N>, tx: usize) -> Option<()> {
        let me = &mut state.transactions[tx];
        match me.record {
            Record::Committed => me.sent.commit = true,
            Record::Aborted => me.sent.rollback = true,
            Record::Done(_) => me.sent.forget = true,
            _ => return None,
        }
        Some(())
    }

    fn finish(&self, state: &mut State<N>, tx: usize) -> Option<()> {
        let is_done = self.has(Bug::DoneEarly) || state.shares(tx).all(|share| share.has_acknowledged);
        let me = &mut state.transactions[tx];
        me.record = match me.record {
            Record::Committed if is_done => Record::Done(Decision::Commit),
            Record::Aborted if is_done => Record::Done(Decision::RollBack),
            _ => return None,
        };
        Some(())
    }

    fn list_shares(&self, state: &mut State<N>, tx: usize) {
        let has_no_record = state.transactions[tx].has_no_record();
        let is_listed = if self.has(Bug::JournalFirst) { has_no_record } else { state.is_staged(tx) };
        state.transactions[tx].is_listed |= is_listed;
    }

    /// Rolls a listed share back if it has no record (presumed abort).
    fn reconcile_share(&self, state: &mut State<N>, tx: usize) {
        let has_no_record = state.transactions[tx].has_no_record();
        let is_orphan = if self.has(Bug::JournalFirst) { state.is_staged(tx) } else { has_no_record };
        let me = &mut state.transactions[tx];
        me.sent.rollback |= me.is_listed && is_orphan;
    }

    fn first_record_arrives(&self, state: &mut State<N>, tx: usize) -> Option<()> {
        let me = &mut state.transactions[tx];
        if !me.sent.begin || me.record != Record::Absent {
            return None;
        }

        me.record = Record::Preparing;
        me.is_begun = true;
        Some(())
    }

    fn decision_arrives(&self, state: &mut State<N>, tx: usize, decision: Decision) -> Option<()> {
        let me = &mut state.transactions[tx];
        let is_accepted = match me.record {
            Record::Preparing => true,
            Record::Committed | Record::Aborted => self.has(Bug::NoCompare),
            Record::Absent | Record::Done(_) | Record::Expired => false,
        };

        me.record = match decision {
            Decision::Commit if me.sent.committed && is_accepted => Record::Committed,
            Decision::RollBack if me.sent.aborted && is_accepted => Record::Aborted,
            _ => return None,
        };
        Some(())
    }

    fn record_expires(&self, state: &mut State<N>, tx: usize) -> Option<()> {
        let me = &mut state.transactions[tx];
        if !matches!(me.record, Record::Done(_)) {
            return None;
        }

        me.record = if self.has(Bug::ShortRetention) { Record::Absent } else { Record::Expired };
        Some(())
    }

    fn prepare_arrives(&self, state: &mut State<N>, tx: usize, at: usize) -> Option<()> {
        if !state.transactions[tx].sent.prepare {
            return None;
        }

        let participant = &mut state.participants[at];
        let is_stale = participant.fence > fence(tx);
        let is_in_doubt = participant.shares[..tx].iter().any(|earlier| earlier.state == ShareState::Staged);
        let share = &mut participant.shares[tx];
        match share.state {
            ShareState::Nothing if is_stale && !self.has(Bug::NoFence) => {}
            ShareState::Nothing if is_in_doubt && !self.has(Bug::IgnoresInDoubt) => {}
            ShareState::Nothing => {
                share.state = ShareState::Staged;
                share.has_prepared = true;
                participant.fence = participant.fence.max(fence(tx));
                state.was_stale |= is_stale;
            }
            ShareState::Staged | ShareState::Committed => share.has_prepared = true,
            ShareState::RolledBack => {}
        }
        Some(())
    }

    fn commit_arrives(&self, state: &mut State<N>, tx: usize, at: usize) -> Option<()> {
        if !state.transactions[tx].sent.commit {
            return None;
        }

        let participant = &mut state.participants[at];
        let share = &mut participant.shares[tx];
        match share.state {
            ShareState::Staged => {
                share.state = ShareState::Committed;
                share.has_acknowledged = true;
                share.applied += 1;
                state.was_late |= participant.fence > fence(tx) || (tx == 0 && state.has_read_data);
            }
            ShareState::Committed => share.has_acknowledged = true,
            // A heuristic is reported by a compare-and-set, so only while the record is unchanged.
            ShareState::Nothing | ShareState::RolledBack => {
                state.is_heuristic |= state.transactions[tx].record == Record::Committed;
            }
        }
        Some(())
    }

    fn rollback_arrives(&self, state: &mut State<N>, tx: usize, at: usize) -> Option<()> {
        if !state.transactions[tx].sent.rollback {
            return None;
        }

        let participant = &mut state.participants[at];
        let share = &mut participant.shares[tx];
        match share.state {
            ShareState::Staged => {
                share.state = ShareState::RolledBack;
                share.has_acknowledged = true;
                share.undone = true;
            }
            // The newer fence refuses a late prepare, so no tombstone is needed.
            ShareState::Nothing if participant.fence > fence(tx) => share.has_acknowledged = true,
            ShareState::Nothing => {
                share.has_acknowledged = true;
                share.undone |= share.applied == 0;
                if !self.has(Bug::NoTombstone) {
                    share.state = ShareState::RolledBack;
                }
            }
            ShareState::RolledBack => share.has_acknowledged = true,
            ShareState::Committed => state.is_heuristic |= state.transactions[tx].record == Record::Aborted,
        }
        Some(())
    }

    fn forget_share(&self, state: &mut State<N>, tx: usize, at: usize) -> Option<()> {
        let participant = &mut state.participants[at];
        let has_outcome = matches!(participant.shares[tx].state, ShareState::Committed | ShareState::RolledBack);
        let has_newer_fence = participant.fence > fence(tx) || self.has(Bug::ForgottenShare);
        let is_allowed = state.transactions[tx].sent.forget || self.has(Bug::ForgottenUnasked);
        if !has_outcome || !has_newer_fence || !is_allowed {
            return None;
        }

        participant.shares[tx].state = ShareState::Nothing;
        Some(())
    }

    /// Only with `Bug::Volatile`.
    fn restart(&self, state: &mut State<N>, at: usize) {
        for share in &mut state.participants[at].shares {
            if share.state == ShareState::Staged {
                share.state = ShareState::Nothing;
            }
        }
    }
}
