//! The questions that each store answers about itself, in its own `driver.rs`. There are no default answers.

use std::sync::Arc;

use futures_util::future::BoxFuture;

#[cfg(feature = "internals")]
use super::layout::Layout;
use crate::base::error::Result;
use crate::store::shared::scheme::Family;
use crate::store::shared::{Properties, Store};

/// A store's description of itself. It is also compiled without the store's feature, so that the URLs of that store get
/// a helpful error, and their secrets stay hidden.
pub(super) struct Driver {
    /// The store's [`kind`](crate::store::Capabilities::kind).
    pub(super) kind: &'static str,
    /// The forms of its URLs.
    pub(super) urls: &'static [Family],
    /// The properties of a store that was opened by its URL.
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
