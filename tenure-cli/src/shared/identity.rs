//! The metadata that `tenure run` writes into the store with its request, for `tenure ls` and others.
//!
//! It has the fields of the library's own metadata, the user, and the program's name. It never has the program's arguments:
//! those may be secrets.

use std::ffi::OsStr;
use std::path::Path;

use nix::unistd::{Uid, User};
use serde::Deserialize;
use serde_json::json;
use tenure::Holder;

/// The program in the metadata of a lock across several steps.
pub(crate) const ACQUIRE: &str = "tenure acquire";

/// The metadata of this process, which is going to run `command`.
pub(crate) fn metadata(command: &OsStr, purpose: Option<&str>) -> String {
    let program = Path::new(command).file_name().unwrap_or(command).to_string_lossy();
    let (host, pid, user) = (host(), std::process::id(), user());
    json!({ "host": host, "pid": pid, "purpose": purpose, "user": user, "program": program }).to_string()
}

/// The name of the user that we run as.
pub(crate) fn user() -> String {
    let uid = Uid::effective();
    User::from_uid(uid).ok().flatten().map_or_else(|| uid.to_string(), |user| user.name)
}

/// The machine's name.
pub(crate) fn host() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

/// What [`metadata`] adds to the library's metadata; empty for holders and waiters that are no `tenure run`.
#[derive(Default, Deserialize)]
pub(crate) struct Program {
    pub(crate) user: Option<String>,
    pub(crate) program: Option<String>,
}

impl Program {
    pub(crate) fn of(holder: &Holder) -> Self {
        // The library does not parse metadata that is too long, so neither do we.
        let parsed = holder.pid.and_then(|_| serde_json::from_slice(&holder.meta).ok());
        parsed.unwrap_or_default()
    }
}
