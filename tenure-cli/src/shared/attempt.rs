//! How `tenure run` announces a job attempt to `tenure cron`.
//!
//! The announcement is the first line of the run's stdout, so `tenure run --from-cron` must not start a command before
//! it. A run that fails before its attempt writes its error there instead, as a JSON string.

use std::time::{Duration, SystemTime};

use jiff::Timestamp;
use nix::sys::signal::Signal;
use serde::{Deserialize, Serialize};

/// Sent to `tenure cron` when a run records its failure long before exiting, or can't because the job was forgotten. If
/// `tenure cron` has died, the new parent gets the signal, which is ignored by default.
pub(crate) const FAILURE_RECORDED: Signal = Signal::SIGURG;

/// An attempt whose start is recorded in the store.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(crate) struct Began {
    /// May be later than the slot that the run was started for.
    pub(crate) slot: SystemTime,
    pub(crate) attempt: u32,
    pub(crate) attempts: u32,
    /// How long after its slot the attempt started.
    #[serde(default)]
    pub(crate) delay: Duration,
    #[serde(default)]
    pub(crate) is_rerun: bool,
}

/// RFC 3339, in UTC.
pub(crate) fn slot_name(slot: SystemTime) -> String {
    Timestamp::try_from(slot).unwrap_or(Timestamp::MAX).to_string()
}
