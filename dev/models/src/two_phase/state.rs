//! The state of the model in `two_phase.rs`.

/// The transaction of the first holder, and that of the next one.
pub(super) const TRANSACTIONS: usize = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct State<const N: usize> {
    pub(super) lock: Lock,
    /// The next holder has recovered, and has read the data that the lock protects.
    pub(super) has_read_data: bool,
    pub(super) transactions: [Transaction; TRANSACTIONS],
    pub(super) participants: [Participant; N],
    /// A prepare landed at a participant after one under a later fence.
    pub(super) was_stale: bool,
    /// A commit was applied after the next holder's read, or at a participant after a prepare under a later fence.
    pub(super) was_late: bool,
    /// A participant was reported not to have followed the decision.
    pub(super) is_heuristic: bool,
}

/// Which coordinator holds the lock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) enum Lock {
    #[default]
    First,
    Free,
    Second,
    Over,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Transaction {
    pub(super) phase: Phase,
    pub(super) record: Record,
    /// Its coordinator knows that the record is there.
    pub(super) is_begun: bool,
    pub(super) sent: Sent,
    /// A recovery has listed a staged share. With `Bug::JournalFirst`: it has found no record.
    pub(super) is_listed: bool,
    /// The outcomes that any caller has got.
    pub(super) reported_committed: bool,
    pub(super) reported_rolled_back: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) enum Phase {
    #[default]
    Idle,
    Beginning,
    Preparing,
    Deciding,
    /// It takes no further step.
    GaveUp,
}

/// The transaction's record in the journal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) enum Record {
    #[default]
    Absent,
    Preparing,
    Committed,
    Aborted,
    /// All participants have acknowledged the decision.
    Done(Decision),
    Expired,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) enum Decision {
    Commit,
    RollBack,
}

/// The messages that anybody has sent. Each may arrive at any time, any number of times, or never.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Sent {
    /// To the journal, each as a compare-and-set.
    pub(super) begin: bool,
    pub(super) committed: bool,
    pub(super) aborted: bool,
    /// To every participant.
    pub(super) prepare: bool,
    pub(super) commit: bool,
    pub(super) rollback: bool,
    pub(super) forget: bool,
}

/// A participant's durable data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) struct Participant {
    /// The latest fence under which anything was prepared.
    pub(super) fence: u8,
    pub(super) shares: [Share; TRANSACTIONS],
}

/// One participant's part of a transaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) struct Share {
    pub(super) state: ShareState,
    /// It has answered `Vote::Prepared` at some time.
    pub(super) has_prepared: bool,
    pub(super) has_acknowledged: bool,
    /// How many times the work was applied.
    pub(super) applied: u8,
    /// The work was dropped for good.
    pub(super) undone: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) enum ShareState {
    #[default]
    Nothing,
    Staged,
    Committed,
    /// Also where nothing was staged: a tombstone.
    RolledBack,
}

/// The fence under which a transaction's holder has the lock.
pub(super) fn fence(transaction: usize) -> u8 {
    transaction as u8 + 1
}

impl Transaction {
    pub(super) fn has_no_record(&self) -> bool {
        matches!(self.record, Record::Absent | Record::Expired)
    }
}

impl<const N: usize> State<N> {
    pub(super) fn new() -> Self {
        Self {
            lock: Lock::First,
            has_read_data: false,
            transactions: [Transaction::default(); TRANSACTIONS],
            participants: [Participant::default(); N],
            was_stale: false,
            was_late: false,
            is_heuristic: false,
        }
    }

    /// Whether the coordinator of a transaction holds the lock.
    pub(super) fn holds(&self, tx: usize) -> bool {
        self.lock == [Lock::First, Lock::Second][tx]
    }

    pub(super) fn all_transactions(&self, holds: impl Fn(usize, &Transaction) -> bool) -> bool {
        self.transactions.iter().enumerate().all(|(tx, me)| holds(tx, me))
    }

    pub(super) fn shares(&self, tx: usize) -> impl Iterator<Item = &Share> {
        self.participants.iter().map(move |participant| &participant.shares[tx])
    }

    pub(super) fn is_staged(&self, tx: usize) -> bool {
        self.shares(tx).any(|share| share.state == ShareState::Staged)
    }

    /// Merges equivalent states: the participants are interchangeable.
    pub(super) fn normalized(mut self) -> Self {
        self.participants.sort_unstable();
        self
    }
}
