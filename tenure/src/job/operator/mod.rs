//! Operator commands that don't need a note of their own: retry, trigger, stop, break and forget. Pause and resume live
//! with their note, in `stored/pause.rs`. `bulk.rs` changes many jobs at once, and `merge.rs` moves one job into another.
//!
//! This module depends on `alerts`, `stored` and `time`.

pub(super) mod breaking;
pub(super) mod bulk;
pub(super) mod forget;
pub(super) mod merge;
pub(super) mod retry;
pub(super) mod stop;
pub(super) mod trigger;
