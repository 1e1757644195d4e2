//! The Redis commands for lock operations, and how to interpret their replies.
//!
//! `take_free.rs` acquires a free lock without a script, and `lock_script.rs` calls the script for every other
//! operation. `votes.rs` selects the quorum operations that can share one script call. `commit.rs` writes the user's
//! keys under a held lock. `read.rs` lists and reads locks, using `legacy.rs` for records in the legacy format.

pub mod commit;
pub(super) mod legacy;
pub mod lock_script;
pub(super) mod read;
pub mod take_free;
pub mod votes;
