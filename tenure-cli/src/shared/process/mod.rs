//! A command's processes: how and where they start, and the signals that they and we receive. `systemd.rs` reports our
//! own start.

pub(crate) mod child;
pub(crate) mod exec;
pub(crate) mod folder;
pub(crate) mod init;
mod limit_mark;
pub(crate) mod orphans;
pub(crate) mod processes;
pub(crate) mod signals;
pub(crate) mod systemd;
