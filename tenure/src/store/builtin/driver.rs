//! The questions that each store answers about itself, in its own `driver.rs`. There are no default answers.

use std::sync::Arc;

use futures_util::future::BoxFuture;

#[cfg(feature = "internals")]
use super::layout::Layout;
use crate::base::error::Result;
use crate::store::shared::Store;
use crate::store::shared::scheme::Family;

/// A store's description of itself. It is also compiled without the store's feature, so that the URLs of that store get
/// a helpful error, and their secrets stay hidden.
pub(super) struct Driver {
    /// The store's [`kind`](crate::store::Capabilities::kind).
    pub(super) kind: &'static str,
    /// The forms of its URLs.
    pub(super) urls: &'static [Family],
    pub(super) properties: Properties,
    /// The store's code, or the name of the Cargo feature that this program lacks for it.
    pub(super) code: Result<Code, &'static str>,
}

/// The functions that take a store's URL.
pub(super) struct Code {
    pub(super) open: fn(&str) -> Opening<'_>,
    /// Checks the URL, and opens nothing.
    pub(super) check: fn(&str) -> Result<()>,
    /// Says which servers or files the URL names, and opens nothing.
    #[cfg(feature = "internals")]
    pub(super) layout: fn(&str) -> Result<Layout>,
}

type Opening<'a> = BoxFuture<'a, Result<Arc<dyn Store>>>;

/// The facts about a kind of store that its [`Capabilities`](crate::store::Capabilities) lack. Programs build that
/// struct themselves, so it cannot gain a field. A wrapper passes the kind on, and so has the properties of its store.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Properties {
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

/// The advice that suits any store without commits.
pub(super) const CHECK_THE_FENCE: &str = "Check the fence where the data is (see tenure-fence)";
