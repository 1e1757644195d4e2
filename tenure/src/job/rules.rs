//! The options that decide when a job's attempts may start.

use std::ops::Range;
use std::time::Duration;

use super::delay::Delay;
use super::stored::state::State;
use super::time::schedule::Schedule;
use crate::record::Micros;

#[derive(Clone, Debug)]
pub(super) struct Rules {
    pub(super) schedule: Schedule,
    pub(super) attempts: u32,
    pub(super) late: Option<Duration>,
    pub(super) delay: Delay,
    pub(super) spread: Spread,
}

/// Delays each slot's first attempt by a fixed share of `limit`, which depends only on the job's name. If it depended on
/// the machine, the earliest of many machines would always win.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Spread {
    pub(super) limit: Duration,
    /// The hash of the name. It must never change, or an upgrade would move the runs.
    pub(super) hash: u128,
}

impl Spread {
    /// `period` is the time from the slot to the next one. The offset is less than half of that.
    pub(super) fn offset(&self, period: &Range<Micros>) -> Micros {
        let limit = self.limit.as_micros().min(u128::from(period.end - period.start) / 2);
        self.hash.checked_rem(limit).map_or(0, |offset| offset as Micros)
    }
}

impl Rules {
    pub(super) fn has_same_schedule(&self, state: &State) -> bool {
        self.schedule.as_str() == state.timetable.schedule
    }

    /// Returns the time after which a slot gets no attempt, unless an operator requests one. `period` is the time from
    /// that slot to the next one.
    pub(super) fn last_start(&self, period: &Range<Micros>) -> Micros {
        let late = self.late.map_or(Micros::MAX, |late| Micros::try_from(late.as_micros()).unwrap_or(Micros::MAX));
        period.end.min(period.start.saturating_add(late))
    }
}
