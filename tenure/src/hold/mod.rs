//! What keeps a lock held: its deadline, its renewals, and releases in the background.
//!
//! | file | |
//! | --- | --- |
//! | `hold.rs` | the states of one hold, and the words for them; begin here |
//! | `renewal_task.rs`, `renewal_task/schedule.rs` | the background task, and its timetable |
//! | `renewal_task/renewal.rs` | one renewal, and what follows if it fails |
//! | `renewal_task/pending_release.rs`, `releasing.rs` | releases in the background |
//! | `renewal_task/passing.rs`, `keeping.rs` | a hold between two tasks of this process |
//!
//! It uses `base`, `record`, `telemetry` and `store`.

#[allow(clippy::module_inception)]
pub(crate) mod hold;
pub(crate) mod renewal_task;
