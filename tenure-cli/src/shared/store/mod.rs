//! Selects and opens the store. Start with `choice.rs`, which makes the selection using the other files: `opening.rs`
//! opens a URL, `name.rs` displays it without its password, and `paths.rs` resolves the file paths in it.
//!
//! There is no default store, because a per-machine file wouldn't exclude other machines. `local.rs` provides that file
//! for users who ask for it.

mod choice;
mod config;
mod folders;
pub(crate) mod kubernetes;
mod local;
mod name;
pub(crate) mod op_timeout;
mod opening;
mod paths;
pub(crate) mod pin;
mod url;

pub(crate) use self::choice::{StoreChoice, not_configured, open_without_creating};
pub(crate) use self::folders::state_folder;
pub(crate) use self::name::{StoreName, without_password};
