//! A command's processes: how they start, and the signals that they and we receive.

pub(crate) mod child;
pub(crate) mod exec;
pub(crate) mod init;
mod limit_mark;
pub(crate) mod orphans;
pub(crate) mod processes;
pub(crate) mod signals;
