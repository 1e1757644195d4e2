//! Completions for shells, also of the locks' names, and the manual pages.

#[cfg(test)]
mod reference;

use std::path::Path;
use std::time::Duration;

use clap::Command;
use clap_complete::Shell;
use clap_complete::engine::CompletionCandidate;
use clap_complete::env::{CompleteEnv, Shells};

use crate::clock;
use crate::exit::{Failure, Result};
use crate::output::print;
use crate::store::Choice;

/// A shell sets it when it asks for completions.
const VARIABLE: &str = "TENURE_COMPLETE";
/// How long a shell waits for the names of locks.
const LIMIT: Duration = Duration::from_secs(1);

/// Answers a shell that asks for completions, and ends the process then.
pub(crate) fn answer(command: fn() -> Command) {
    CompleteEnv::with_factory(command).var(VARIABLE).complete();
}

/// Prints the script that makes a shell ask for completions.
pub(crate) fn script(shell: Shell) -> Result<u8> {
    let shells = Shells::builtins();
    let shell = shells.completer(&shell.to_string()).expect("all shells are built in");
    let mut script = Vec::new();
    let written = shell.write_registration(VARIABLE, "tenure", "tenure", "tenure", &mut script);
    written.map_err(|error| Failure::system("cannot write the script", error))?;
    print(&String::from_utf8_lossy(&script)).map(|()| 0)
}

/// The names of all locks in the store that is configured; none if it does not answer soon.
pub(crate) fn lock_names() -> Vec<CompletionCandidate> {
    let names = async { Choice::of(None).ok()?.open_existing().await.ok()??.store().scan().await.ok() };
    let names = tenure::block_on(clock::timeout(LIMIT, names)).flatten().unwrap_or_default();
    names
        .iter()
        .filter(|name| !name.as_str().contains(char::is_control))
        .map(|name| CompletionCandidate::new(name.as_str()))
        .collect()
}

/// Writes the manual pages into a folder.
pub(crate) fn manual(command: Command, folder: &Path) -> Result<u8> {
    let written = clap_mangen::generate_to(command, folder);
    written.map_err(|error| Failure::system(&format!("cannot write to {}", folder.display()), error))?;
    Ok(0)
}
