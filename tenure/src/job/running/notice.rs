//! What a scheduler has to report.

use std::time::SystemTime;

use tokio::sync::mpsc::UnboundedSender;

use crate::base::error::Error;

/// Something that a [`Launcher`](super::follow::Launcher) should report.
#[derive(Debug)]
pub enum Notice {
    /// The scheduler is waiting for this error to clear. Reported once per series of errors.
    Waits(Error),
    /// The store has kept failing with this error for the [`longest_outage`](super::trouble::longest_outage). Reported
    /// once per outage.
    Outage(String),
    /// That outage has ended.
    Recovered,
    /// A daemon has met an error that would stop a program's scheduler. Reported again if the error changes.
    Stuck(Error),
    /// That error has cleared.
    Unstuck,
    /// The store had a different schedule, or different times for ours. Reported once per slot.
    OtherSchedule(String),
    /// The job was forgotten since the scheduler last read it.
    Vanished(String),
    /// A slot is about to run although the store may have forgotten that it already has. Reported once per slot.
    MayRepeat(String),
    /// Another application has run a slot of the job. Reported once per conflict.
    OtherApp(String),
    /// Another job has the same crontab line, probably on purpose. Reported once.
    SameLine(String),
    /// A conflict needs a person.
    Conflict {
        /// Another job that runs the same line, or `None` if another application keeps running this job.
        other_job: Option<String>,
        /// The slot that shows the conflict.
        slot: SystemTime,
        /// What happened, and what to do about it.
        cause: String,
    },
    /// That conflict has ended.
    ConflictEnded {
        /// As in [`Conflict`](Self::Conflict).
        other_job: Option<String>,
    },
}

/// Queues notices, so that a scheduler doesn't have to be generic over its launcher.
#[derive(Clone, Debug)]
pub(super) struct Notices(pub(super) UnboundedSender<Notice>);

impl Notices {
    pub(super) fn send(&self, notice: Notice) {
        // The receiver outlives the scheduler.
        let _ = self.0.send(notice);
    }
}
