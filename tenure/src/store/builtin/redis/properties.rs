//! The facts about Redis that both the driver and the store report.

use crate::base::env::Executor;
use crate::store::shared::{CHECK_THE_FENCE, Load, Properties, Waiting, WallClock};

pub(super) const PROPERTIES: Properties = Properties {
    has_queue: true,
    wall_clock: WallClock::Common,
    max_passes: None,
    verifies_transactions: false,
    instead_of_commits: CHECK_THE_FENCE,
    load: Load::USUAL,
    waiting: Waiting::USUAL,
    executor: Executor::OwnThread,
};
