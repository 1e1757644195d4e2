//! The operations on locks. `operation.rs` has the steps of one: it reads the lock (`stored.rs`), and writes the
//! changes that the rule makes (`plan.rs`). The operations on one lock share some steps (`crowd.rs`), and a
//! free lock skips some (`recent.rs`).

pub(super) mod crowd;
pub(super) mod operation;
pub(super) mod plan;
pub(super) mod recent;
pub(super) mod stored;
