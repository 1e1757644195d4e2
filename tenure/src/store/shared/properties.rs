//! What the client needs to know about a store, beyond its capabilities.

use std::time::Duration;

use crate::base::env::Executor;

/// The advice that suits any store without commits.
pub(crate) const CHECK_THE_FENCE: &str = "Check the fence where the data is (see tenure-fence)";

/// The facts about a store that its [`Capabilities`](crate::store::Capabilities) lack. Programs build that struct
/// themselves, so it cannot gain a field. See [`Store::properties`](crate::store::Store::properties).
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Properties {
    /// The value of [`Capabilities::queue`](crate::store::Capabilities::queue) before the store is open.
    pub(crate) has_queue: bool,
    pub(crate) wall_clock: WallClock,
    /// How often a process may pass a hold from task to task before it asks the store again. Each time adds one to the
    /// fence. `None` if the store has a clock that overtakes those fences.
    pub(crate) max_passes: Option<u64>,
    /// A transaction in the store's database can verify a lock, and then keeps others out until it ends.
    #[cfg_attr(not(any(feature = "postgres", feature = "internals")), expect(dead_code, reason = "nobody asks"))]
    pub(crate) verifies_transactions: bool,
    /// The advice for a user who begins a transaction, if the store has no commits.
    pub(crate) instead_of_commits: &'static str,
    /// How long the store waits for one of its nodes. A load must not delay the answers for so long.
    pub(crate) node_timeout: Option<Duration>,
    /// Where the client renews and releases in the background.
    pub(crate) executor: Executor,
}

/// Whether the time in a store's replies is that of a wall clock. Jobs then use it instead of their machine's clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WallClock {
    /// It is not.
    None,
    /// All locks have the same wall clock.
    Common,
    /// Each lock has the wall clock of its own node.
    PerNode,
}
