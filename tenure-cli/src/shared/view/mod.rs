//! Locks and jobs as the subcommands show them.

pub(crate) mod job;
pub(crate) mod lock;
