//! The Redis properties that both the driver and the store report.

use std::time::Duration;

use crate::base::env::Executor;
use crate::store::shared::{CHECK_THE_FENCE, Load, Note, Properties, Waiting, WallClock};

/// An unresponsive connection has usually been replaced by then. This is the default `op_timeout`, after which callers
/// retry anyway.
const HEDGE_AFTER: Duration = Duration::from_secs(2);

pub(super) const PROPERTIES: Properties = Properties {
    has_queue: true,
    wall_clock: WallClock::Common,
    max_passes: None,
    verifies_transactions: false,
    instead_of_commits: CHECK_THE_FENCE,
    max_holders: Properties::new().max_holders,
    max_log: Note::MAX_LARGE,
    keeps_old_writes: false,
    batches_reads: false,
    load: Load { hedge_after: Some(HEDGE_AFTER), ..Load::USUAL },
    waiting: Waiting::USUAL,
    executor: Executor::OwnThread,
};

/// On the application's connection, a hedged request would queue behind the first one, or drain the pool.
#[cfg(feature = "redis")]
pub(super) const OVER_USER_CONNECTION: Properties =
    Properties { load: Load::USUAL, executor: Executor::Caller, ..PROPERTIES };
