//! The store of a command. Begin with `choice.rs`, which chooses it and uses the other files: `opening.rs` opens a URL,
//! `name.rs` shows it without its password, and `paths.rs` resolves its files.
//!
//! The *default store* is a SQLite file of the user, for when nothing names a store.

mod choice;
mod config;
mod folders;
pub(crate) mod kubernetes;
mod name;
pub(crate) mod op_timeout;
mod opening;
mod paths;
pub(crate) mod pin;
mod url;

pub(crate) use self::choice::{StoreChoice, open_without_creating};
pub(crate) use self::name::{StoreName, without_password};
