//! An operator's commands that need no note of their own: retry, trigger and forget. Pause and resume are with their
//! note, in `stored/pause.rs`.
//!
//! This folder uses `plan`, `stored` and `time`.

pub(super) mod forget;
pub(super) mod retry;
pub(super) mod trigger;
