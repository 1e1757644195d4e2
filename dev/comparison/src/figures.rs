//! The figures of one run, and the limits above which they are clearly worse than those of another.

use std::time::Duration;

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Figures {
    pub(crate) overlap: Duration,
    /// The commits whose reported result differs from the data at the final master, and the slots that began twice.
    pub(crate) false_results: Option<usize>,
    /// The jobs and the series of commits that do not go on after the faults.
    pub(crate) stopped_tasks: Option<usize>,
    /// Of the kept locks, and of the lock for commits.
    pub(crate) lost_holds: usize,
    /// Of the free locks and the contended one.
    pub(crate) lost_short_holds: usize,
    /// Where the servers elect a master, only tries after the promotion count, because chance decides when it comes.
    pub(crate) failed_tries: usize,
    /// From the end of the faults to the end of the last try that failed or took longer than 2 s, or of the last gap in
    /// the commits or the runs of a job. A failover ends with the promotion. It is all the time that was watched
    /// if a try never ended, or if the service never got the contended lock again.
    pub(crate) recovery: Duration,
    pub(crate) peak_connections: usize,
    /// The connections that are still open after `close`.
    pub(crate) closed_connections: Option<usize>,
    /// The kept locks that are not free after `close`, or after `main` has returned.
    pub(crate) locks_left: Option<usize>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Figure {
    Overlap,
    FalseResults,
    StoppedTasks,
    LostHolds,
    LostShortHolds,
    FailedTries,
    Recovery,
    PeakConnections,
    ClosedConnections,
    LocksLeft,
}

impl Figure {
    pub(crate) const ALL: [Self; 10] = [
        Self::Overlap,
        Self::FalseResults,
        Self::StoppedTasks,
        Self::LostHolds,
        Self::LostShortHolds,
        Self::FailedTries,
        Self::Recovery,
        Self::PeakConnections,
        Self::ClosedConnections,
        Self::LocksLeft,
    ];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Overlap => "ms of overlap",
            Self::FalseResults => "false results",
            Self::StoppedTasks => "tasks stopped",
            Self::LostHolds => "holds lost",
            Self::LostShortHolds => "short holds lost",
            Self::FailedTries => "tries failed",
            Self::Recovery => "s until it works",
            Self::PeakConnections => "connections at the peak",
            Self::ClosedConnections => "connections after close",
            Self::LocksLeft => "locks left",
        }
    }

    /// Its value in the unit of its name. `None` if the case does not have it.
    pub(crate) fn of(self, figures: &Figures) -> Option<usize> {
        match self {
            Self::Overlap => Some(figures.overlap.as_micros().div_ceil(1_000) as usize),
            Self::FalseResults => figures.false_results,
            Self::StoppedTasks => figures.stopped_tasks,
            Self::LostHolds => Some(figures.lost_holds),
            Self::LostShortHolds => Some(figures.lost_short_holds),
            Self::FailedTries => Some(figures.failed_tries),
            Self::Recovery => Some(figures.recovery.as_secs_f64().round() as usize),
            Self::PeakConnections => Some(figures.peak_connections),
            Self::ClosedConnections => figures.closed_connections,
            Self::LocksLeft => figures.locks_left,
        }
    }

    /// Whether it shows a broken guarantee.
    pub(crate) fn is_grave(self) -> bool {
        matches!(self, Self::Overlap | Self::FalseResults)
    }

    /// The highest value that is not clearly worse than `best`. The margins cover the differences between two runs of one version.
    pub(crate) fn limit(self, best: usize) -> usize {
        match self {
            Self::Overlap | Self::FalseResults | Self::StoppedTasks => 0,
            Self::LostHolds | Self::ClosedConnections | Self::LocksLeft => best,
            // Chance decides which short holds a fault meets.
            Self::LostShortHolds => best + 2,
            // A burst has eight tries, and may fall on either side of a time limit.
            Self::FailedTries => best + best / 4 + 16,
            // An attempt to connect may have begun just before the fault ended.
            Self::Recovery => best + best / 4 + 3,
            Self::PeakConnections => best + best / 2 + 2,
        }
    }
}
