//! The names of locks, for a shell that completes an argument.

use std::time::Duration;

use clap_complete::engine::CompletionCandidate;

use crate::shared::clock;
use crate::shared::store::Choice;

/// How long a shell waits for the names of locks.
const LIMIT: Duration = Duration::from_secs(1);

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
