//! Deletes a machine that is gone, along with its `--each-host` jobs.

use std::collections::BTreeSet;

use super::entry::{self, Id, read_host_jobs};
use super::info::{Listed, read_clock, read_host};
use super::roster::Roster;
use crate::base::error::{Result, invalid};
use crate::base::key::Key;
use crate::client::client::Client;
use crate::job::operator::bulk::{concurrently, forget_all};
use crate::job::operator::forget::forget;
use crate::job::stored::companion::ReadFor;
use crate::job::stored::forgotten;
use crate::job::stored::info::is_running;
use crate::job::stored::notes::is_unreadable;
use crate::job::stored::pause::Pause;
use crate::job::stored::state::State;
use crate::job::time::clock::Clock;

/// What [`Client::forget_machine`] did with the machine's `--each-host` jobs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ForgottenMachine {
    /// The jobs that were deleted.
    pub deleted_jobs: Vec<String>,
    /// The jobs that were kept, because they're paused, are still running, or also belong to a daemon that is running
    /// on that host.
    pub kept_jobs: Vec<String>,
}

pub(in crate::job) async fn forget_host(client: &Client, host: &str) -> Result<ForgottenMachine> {
    let mut roster = Roster::read(client, ReadFor::Decision).await?;
    let now = read_clock(client).await?.now();
    let daemons = read_host(client, &roster, now, host).await?;
    if daemons.is_empty() {
        return Err(invalid(format!(
            "there is no machine {host:?}: `tenure machines` lists the machines of this store"
        )));
    }
    if daemons.iter().all(|daemon| daemon.state.is_running()) {
        return Err(invalid(format!(
            "the machine {host:?} is still running. Stop its `tenure cron` first, or wait until `tenure machines` shows it \
             as down"
        )));
    }

    let in_use = jobs_of_running(client, &daemons).await?;
    let mut done = ForgottenMachine::default();
    for daemon in daemons.iter().filter(|daemon| !daemon.state.is_running()) {
        let jobs = read_host_jobs(client, daemon.id).await?;
        done.kept_jobs.extend(jobs.intersection(&in_use).cloned());
        delete_jobs(client, &(&jobs - &in_use), &mut done).await?;
        // Otherwise the other machines could write it back.
        forgotten::add(client, &[daemon.id.key()]).await?;
        remove_machine(client, &mut roster, daemon.id).await?;
    }
    Ok(done)
}

/// The `--each-host` jobs of the running daemons.
pub(super) async fn jobs_of_running(client: &Client, daemons: &[Listed]) -> Result<BTreeSet<String>> {
    let mut jobs = BTreeSet::new();
    for daemon in daemons.iter().filter(|daemon| daemon.state.is_running()) {
        jobs.extend(read_host_jobs(client, daemon.id).await?);
    }
    Ok(jobs)
}

/// Deletes the jobs that are neither paused nor running, and records what became of each.
pub(super) async fn delete_jobs(client: &Client, names: &BTreeSet<String>, done: &mut ForgottenMachine) -> Result<()> {
    let keys: Vec<Key> = names.iter().filter_map(|name| Key::new(name.as_str()).ok()).collect();
    let findings = concurrently(&keys, |key| find_job(client, key)).await;
    let mut idle = Vec::new();
    for (key, found) in keys.iter().zip(findings) {
        match found {
            Ok(Found::Nothing) => {}
            Ok(Found::Idle) => idle.push(key.clone()),
            Ok(Found::PausedOrRunning) => done.kept_jobs.push(key.as_str().to_owned()),
            // A damaged job may be paused too.
            Err(error) if is_unreadable(&error) => done.kept_jobs.push(key.as_str().to_owned()),
            Err(error) => return Err(error),
        }
    }

    let results = match &idle[..] {
        [] => Vec::new(),
        // Unlike `forget_all`, this doesn't wake the schedulers of all other jobs.
        [only] => vec![forget(client, only).await],
        several => forget_all(client, several).await,
    };
    let deleted = idle.iter().zip(&results).filter(|(_, result)| result.is_ok());
    done.deleted_jobs.extend(deleted.map(|(key, _)| key.as_str().to_owned()));
    results.into_iter().collect()
}

enum Found {
    Nothing,
    Idle,
    PausedOrRunning,
}

async fn find_job(client: &Client, key: &Key) -> Result<Found> {
    let Some(state) = State::read(client, key).await? else { return Ok(Found::Nothing) };
    if let Some(run) = &state.run
        && is_running(client, key, run).await?
    {
        return Ok(Found::PausedOrRunning);
    }

    let now = Clock::of_store(client, key).await?.now();
    let pause = Pause::read(client, key, &state, ReadFor::Decision).await?;
    Ok(if pause.active_at(now).is_some() { Found::PausedOrRunning } else { Found::Idle })
}

/// The roster comes last, so that another machine can finish the deletion if it's interrupted.
pub(super) async fn remove_machine(client: &Client, roster: &mut Roster, id: Id) -> Result<()> {
    entry::remove(client, id).await?;
    roster.remove(client, id).await
}
