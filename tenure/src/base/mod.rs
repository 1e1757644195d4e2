//! Errors, names, clocks and other side effects, synchronisation, the health of a node and the timer for its answers,
//! and the differences between systems.
//!
//! This layer uses no other.

pub(crate) mod backoff;
pub(crate) mod duration;
pub(crate) mod env;
pub(crate) mod error;
pub(crate) mod health;
pub(crate) mod join;
pub(crate) mod key;
pub(crate) mod loss;
pub(crate) mod margin;
pub(crate) mod one_line;
pub(crate) mod process;
pub(crate) mod sort;
pub(crate) mod sync;
pub(crate) mod system;
pub(crate) mod time_limit;
