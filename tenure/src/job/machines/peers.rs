//! Watches the other machines, at a cost that doesn't grow with the fleet.
//!
//! The machines form a ring in the order of their ids. Each one is responsible for its successors, up to and including
//! the first that is present: it marks a silent one as absent, and deletes one that won't return. The others learn of
//! an absence from the roster.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::entry::{Entry, Id, LATE, MachineState, read_host_jobs};
use super::forget::{ForgottenMachine, delete_jobs, jobs_of_running, remove_machine};
use super::info::read_host;
use super::roster::{Roster, Standing};
use crate::base::env::Moment;
use crate::base::error::Result;
use crate::base::key::Key;
use crate::client::client::Client;
use crate::job::stored::companion::ReadFor;
use crate::job::stored::state::State;
use crate::job::time::clock::Clock;

/// A machine is only deleted once we have seen no heartbeat from it for this many of our own, without an error.
///
/// An entry's age isn't enough. After an outage, a restore from a backup or a jump of the clock, every entry looks old.
const ROUNDS_UNTIL_GONE: u64 = 4;
/// How often we read an absent machine again, when there's nothing to do about it for now.
const ROUNDS_UNTIL_RECHECK: u64 = 20;
/// A permanent machine that has no jobs left is dropped from the list after this long.
const KEEP_FOR: Duration = Duration::from_secs(7 * 86_400);
/// We leave the remaining machines for the next round after this long, or our own heartbeat would be late.
const MAX_CHECK_TIME: Duration = Duration::from_secs(10);

/// What we last read about another machine.
#[derive(Debug, Default)]
struct Peer {
    entry: Option<Entry>,
    /// The round in which we first read this version of the entry. An error resets it.
    unchanged_since: Option<u64>,
    /// When we first found this version of the entry late.
    late_since: Option<Moment>,
    read_in: u64,
    /// `None` unless it's absent.
    host_jobs: Option<BTreeSet<String>>,
    /// Whether we have tried to delete it since its entry last changed.
    was_kept: bool,
}

/// One of our own heartbeats.
pub(super) struct Round<'a> {
    pub(super) client: &'a Client,
    pub(super) clock: &'a Clock,
    pub(super) number: u64,
    pub(super) own_id: Id,
    /// Whether this round has a request to spare for our successor.
    pub(super) reads_successor: bool,
}

#[derive(Debug, Default)]
pub(super) struct Peers {
    known: BTreeMap<Id, Peer>,
}

impl Peers {
    /// Reads the machines that are due, and adds the jobs that it deletes to `deleted`.
    pub(super) async fn check(
        &mut self,
        round: &Round<'_>,
        roster: &mut Roster,
        deleted: &mut Vec<String>,
    ) -> Result<()> {
        self.known.retain(|id, _| roster.standing(*id).is_some());
        let successors = roster.successors_of(round.own_id);

        let give_up_at = round.clock.moment() + MAX_CHECK_TIME;
        let mut is_ours = true;
        for (id, standing) in successors {
            if standing == Standing::Present && !is_ours {
                self.known.remove(&id);
                continue;
            }
            if round.clock.moment() > give_up_at {
                break;
            }

            let peer = self.known.entry(id).or_default();
            if standing == Standing::Present {
                peer.host_jobs = None;
                let is_silent = round.reads_successor && peer.read_and_check_silence(round, id).await?;
                if !is_silent {
                    is_ours = false;
                    continue;
                }
                roster.mark(round.client, id, Standing::Absent).await?;
            }

            let awaits_deletion = is_ours && !peer.was_kept && peer.is_disposable(round);
            if peer.host_jobs.is_some() && !awaits_deletion && round.number < peer.read_in + ROUNDS_UNTIL_RECHECK {
                continue;
            }
            peer.read(round, id).await?;
            if peer.host_jobs.is_none() {
                peer.host_jobs = Some(read_host_jobs(round.client, id).await?);
            }
            if is_ours && peer.is_disposable(round) && peer.silent_rounds(round) >= ROUNDS_UNTIL_GONE {
                delete_if_unused(round, roster, id, peer.entry.as_ref(), deleted).await?;
                peer.was_kept = true;
            }
        }
        Ok(())
    }

    /// Call this after any error, since the others may not have been able to reach the store either.
    pub(super) fn forget_silences(&mut self) {
        for peer in self.known.values_mut() {
            peer.unchanged_since = None;
        }
    }

    /// The machine's entry, if we have read it.
    pub(super) fn entry_of(&self, id: Id) -> Option<&Entry> {
        self.known.get(&id)?.entry.as_ref()
    }

    /// The machine's `--each-host` jobs, if it's absent and we have read them.
    pub(super) fn host_jobs_of(&self, id: Id) -> Option<&BTreeSet<String>> {
        self.known.get(&id)?.host_jobs.as_ref()
    }
}

impl Peer {
    async fn read(&mut self, round: &Round<'_>, id: Id) -> Result<()> {
        let entry = Entry::read(round.client, id, ReadFor::Decision).await?;
        if entry != self.entry {
            *self = Self { entry, ..Self::default() };
        }
        self.unchanged_since.get_or_insert(round.number);
        self.read_in = round.number;
        Ok(())
    }

    async fn read_and_check_silence(&mut self, round: &Round<'_>, id: Id) -> Result<bool> {
        self.read(round, id).await?;
        let has_stopped = self.entry.as_ref().is_some_and(|entry| entry.state == MachineState::Stopped);
        Ok(has_stopped || self.silent_rounds(round) > 1 || self.check_lateness(round))
    }

    fn check_lateness(&mut self, round: &Round<'_>) -> bool {
        let is_late =
            self.entry.as_ref().is_some_and(|entry| entry.is_older_than(LATE, round.client, round.clock.now()));
        if !is_late {
            return false;
        }

        // Every entry is late after an outage. If we marked them all, each machine would then read all the others. But
        // some requests may keep failing, as on a ring with a dead node, so we only wait for one heartbeat.
        let now = round.clock.moment();
        let late_since = *self.late_since.get_or_insert(now);
        let recovered_at = round.client.core.store.health.recovered_at();
        let follows_outage = recovered_at.is_some_and(|moment| now - moment < LATE);
        !follows_outage || now - late_since >= LATE
    }

    fn silent_rounds(&self, round: &Round<'_>) -> u64 {
        self.unchanged_since.map_or(0, |since| round.number - since)
    }

    fn is_disposable(&self, round: &Round<'_>) -> bool {
        self.entry.as_ref().is_none_or(|entry| entry.is_ephemeral || entry.age_at(round.clock.now()) > KEEP_FOR)
    }
}

/// Deletes an ephemeral machine's jobs unless its host is still running, and then any machine that has no jobs left.
async fn delete_if_unused(
    round: &Round<'_>,
    roster: &mut Roster,
    id: Id,
    entry: Option<&Entry>,
    deleted: &mut Vec<String>,
) -> Result<()> {
    let client = round.client;
    // Our copy may be minutes old, and lack a daemon that has since started on the same host.
    *roster = Roster::read(client, ReadFor::Decision).await?;
    let Some(entry) = entry else { return remove_machine(client, roster, id).await };

    let mut neighbours = read_host(client, roster, round.clock.now(), &entry.host).await?;
    let has_returned = neighbours.iter().any(|daemon| daemon.id == id && daemon.entry != *entry);
    if has_returned {
        return Ok(());
    }
    neighbours.retain(|daemon| daemon.id != id);

    let jobs = &read_host_jobs(client, id).await? - &jobs_of_running(client, &neighbours).await?;
    let is_host_running = neighbours.iter().any(|daemon| daemon.state.is_running());
    let has_jobs_left = if entry.is_ephemeral && !is_host_running {
        let mut done = ForgottenMachine::default();
        let result = delete_jobs(client, &jobs, &mut done).await;
        deleted.append(&mut done.deleted_jobs);
        result?;
        !done.kept_jobs.is_empty()
    } else {
        has_any(client, &jobs).await?
    };
    if has_jobs_left { Ok(()) } else { remove_machine(client, roster, id).await }
}

async fn has_any(client: &Client, jobs: &BTreeSet<String>) -> Result<bool> {
    for key in jobs.iter().filter_map(|name| Key::new(name.as_str()).ok()) {
        match State::peek(client, &key).await {
            Ok(None) => {}
            Err(error) if error.is_transient() => return Err(error),
            Ok(Some(_)) | Err(_) => return Ok(true),
        }
    }
    Ok(false)
}
