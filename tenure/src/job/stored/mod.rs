//! Reads and writes a job's data in the store. Start reading at `state.rs`, the note that decides what may run, and at
//! `run_record.rs`, which describes the attempt in it.
//!
//! `companion.rs` and `kept.rs` provide access to the other notes, which are defined in `pages.rs`, `gaps.rs`,
//! `logs.rs`, `pause.rs`, `reruns.rs`, `source.rs`, `conflict.rs`, `forgotten.rs` and `wake.rs` (the list of recently changed jobs).
//! `holder.rs` reads the job's lock, and `info.rs`, `batch.rs`, `misses.rs` and `history.rs` read jobs for display.
//! `notes.rs` makes the requests, and `outage.rs` retries them. `bell.rs` notifies other processes of a change.
//!
//! This module depends on `time`.

mod batch;
pub(super) mod bell;
pub(super) mod companion;
pub(super) mod conflict;
pub(super) mod forgotten;
pub(super) mod gaps;
pub(super) mod history;
pub(super) mod holder;
pub(super) mod info;
pub(super) mod kept;
pub(super) mod logs;
mod misses;
pub(super) mod notes;
pub(super) mod outage;
pub(super) mod pages;
pub(super) mod pause;
pub(super) mod reruns;
pub(super) mod run_record;
pub(super) mod source;
pub(super) mod state;
pub(super) mod text;
pub(super) mod wake;
