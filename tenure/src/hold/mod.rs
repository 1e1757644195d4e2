//! A *hold* is a granted lock until it ends. This layer keeps it held, and ends it.
//!
//! | file | |
//! | --- | --- |
//! | `state.rs` | decides what each event means for one hold, and has the diagram; begin here |
//! | `terms.rs`, `hold.rs` | a hold's options; the hold as a task sees it, which only reads |
//! | `holds.rs` | owns the holds of a client: it passes each event to its hold, and carries the decision out |
//! | `holds/renewing.rs`, `releasing.rs`, `passing.rs` | renewing a hold, releasing it, and passing it on within this process |
//! | `holds/releases_under_way.rs` | the releases that a new request for the same lock may have to wait for |
//! | `holds/task.rs`, `schedule.rs` | the renewal task, which sends what is due, and its timetable |
//!
//! It uses `base`, `record`, `telemetry` and `store`.

#[allow(clippy::module_inception)]
pub(crate) mod hold;
pub(crate) mod holds;
pub(crate) mod state;
pub(crate) mod terms;
