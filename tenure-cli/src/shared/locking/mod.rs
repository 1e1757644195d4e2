//! Takes a lock for a subcommand: the options that describe it, the wait for it, and the events that are reported.

pub(crate) mod acquire;
pub(crate) mod report;
pub(crate) mod request;
pub(crate) mod waiting;
