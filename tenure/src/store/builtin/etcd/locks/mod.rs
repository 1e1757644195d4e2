//! The operations on locks. `operation.rs` has the steps of one: it reads the lock (`stored.rs`), and writes the
//! changes that the rule makes (`plan.rs`). `traffic.rs` limits how many operations run at once.

pub(super) mod operation;
pub(super) mod plan;
pub(super) mod stored;
pub(super) mod traffic;
