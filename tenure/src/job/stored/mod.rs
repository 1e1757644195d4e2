//! A job's data in the store, and how to read and write it. Begin at `state.rs`, the note that decides.
//!
//! `companion.rs` and `kept.rs` read and write the further notes: `history.rs`, `gaps.rs`, `pause.rs`, `source.rs`, and
//! the list of changed jobs in `wake.rs`. `holder.rs` reads the job's lock, and `info.rs` reads a job for display.
//!
//! This folder uses `time`.

pub(super) mod companion;
pub(super) mod gaps;
pub(super) mod history;
pub(super) mod holder;
pub(super) mod info;
pub(super) mod kept;
pub(super) mod pause;
pub(super) mod source;
pub(super) mod state;
pub(super) mod wake;
