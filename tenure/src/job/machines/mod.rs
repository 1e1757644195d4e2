//! The list of `tenure cron` daemons, which `docs/design/machines.md` explains. Scheduling never depends on it.
//!
//! `roster.rs` names all machines, and `entry.rs` describes each one. `info.rs` reads them for display, and `forget.rs`
//! deletes a machine that is gone. A daemon keeps its own entry through `member.rs`, and watches the others through
//! `peers.rs`. It restores them from `copies.rs`, and notices in `twins.rs` that one has its name. `files.rs` remembers which generic file names are in use.
//!
//! This module depends on `operator`, `stored` and `time`.

#[cfg(feature = "internals")]
mod copies;
mod entry;
pub(super) mod files;
pub(super) mod forget;
pub(super) mod info;
#[cfg(feature = "internals")]
pub(super) mod member;
#[cfg(feature = "internals")]
mod peers;
pub(super) mod roster;
#[cfg(feature = "internals")]
mod twins;
