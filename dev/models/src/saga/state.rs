//! The state of the model in `saga.rs`.

pub(super) const STEPS: usize = 3;
/// The run of the lock's first holder, and that of the next one.
pub(super) const RUNS: usize = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct State {
    /// Whether the first holder has lost the lock, so that the next one may have it.
    pub(super) is_lost: bool,
    pub(super) record: Record,
    pub(super) runs: [Run; RUNS],
    /// Which actions and compensations were ever sent, under which keys.
    pub(super) sent_actions: [[bool; RUNS]; STEPS],
    pub(super) sent_compensations: [[bool; RUNS]; STEPS],
    /// Their effects at the resource.
    pub(super) effects: [[Effect; RUNS]; STEPS],
}

/// The saga's record in the journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Record {
    /// The fence of the run that has taken the saga over.
    pub(super) fence: u8,
    pub(super) status: Status,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Status {
    /// So many steps are done. If the next one is begun, its action may have been carried out.
    Running {
        done: usize,
        is_begun: bool,
    },
    /// So many steps are left to compensate. Only `Bug::ForwardOrder` sets `of`, their number at the start.
    Compensating {
        left: usize,
        of: usize,
    },
    Completed,
    Compensated,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Run {
    /// The record as this run last saw it. `None` before the run begins, and after a conflict.
    pub(super) known: Option<Record>,
    /// Its unanswered write to the journal.
    pub(super) in_flight: Option<Record>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) enum Effect {
    #[default]
    None,
    Done,
    /// The action takes no effect any more, however late it comes.
    Undone,
}

impl Run {
    /// The record that the run acts on. `None` while it waits for a write.
    pub(super) fn confirmed_record(&self) -> Option<Record> {
        self.known.filter(|_| self.in_flight.is_none())
    }
}

impl State {
    pub(super) fn new() -> Self {
        Self {
            is_lost: false,
            record: Record { fence: 0, status: Status::Running { done: 0, is_begun: false } },
            runs: [Run::default(); RUNS],
            sent_actions: Default::default(),
            sent_compensations: Default::default(),
            effects: Default::default(),
        }
    }

    /// How many times a step's effect is there.
    pub(super) fn times_done(&self, step: usize) -> usize {
        self.effects[step].iter().filter(|effect| **effect == Effect::Done).count()
    }

    pub(super) fn has_acted(&self, step: usize, key: usize) -> bool {
        self.effects[step][key] == Effect::Done
    }
}
