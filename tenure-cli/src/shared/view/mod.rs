//! Formats locks, jobs and machines for the subcommands' output.

pub(crate) mod job;
pub(crate) mod lock;
pub(crate) mod machine;
mod running;
