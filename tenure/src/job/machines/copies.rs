//! A daemon's copies of other machines' notes, which it writes back if the store loses them.
//!
//! A running machine lists itself again, but a dead one would vanish, and its `--each-host` jobs would never raise an
//! alert. Every daemon has a copy of each absent machine, and of a few present ones in case they die with the store.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::entry::{Entry, Id, read_host_jobs, write_host_jobs};
use super::peers::{Peers, Round};
use super::roster::{Roster, Standing};
use crate::base::error::Result;
use crate::base::key::Key;
use crate::client::client::Client;
use crate::job::stored::companion::ReadFor;
use crate::job::stored::state::{Start, State, Timetable};
use crate::job::stored::{forgotten, wake};
use crate::job::time::clock::MAX_SKEW;
use crate::job::time::schedule::Schedule;
use crate::record::Micros;

/// How many of our present successors we copy. This many neighbours can die together with the store.
const PRESENT_COPIES: usize = 8;
/// How long a machine that was present gets to list itself again.
const ROUNDS_TO_RETURN: u64 = 3;
/// How old our view of the roster may be. A machine that was forgotten since then isn't written back.
const MAX_ROSTER_AGE: Duration = Duration::from_secs(600);

#[derive(Clone, Debug)]
struct Machine {
    entry: Entry,
    standing: Standing,
    /// Its `--each-host` jobs. While it's present, this also has their schedules, as no lookout has a copy of the jobs.
    jobs: BTreeMap<String, Option<String>>,
    /// The digest of our own crontab when we made the copy. The machines' crontabs usually change together.
    own_digest: String,
}

#[derive(Debug, Default)]
pub(super) struct Copies {
    listed: BTreeMap<Id, Machine>,
    /// The machines that may have been lost, and the round from which we write each back.
    doubtful: BTreeMap<Id, (Machine, Option<u64>)>,
}

impl Copies {
    /// Call this when our own listing wasn't as we had left it.
    pub(super) fn doubt_all(&mut self) {
        // A machine without jobs may simply have left, and an ephemeral one is meant to vanish.
        let matters = |machine: &Machine| {
            !machine.entry.is_ephemeral && (machine.standing == Standing::Absent || !machine.jobs.is_empty())
        };
        for (id, machine) in self.listed.iter().filter(|(_, machine)| matters(machine)) {
            self.doubtful.entry(*id).or_insert_with(|| (machine.clone(), None));
        }
    }

    /// Writes back the doubtful machines that are missing.
    pub(super) async fn restore(&mut self, round: &Round<'_>, roster: &mut Roster) -> Result<()> {
        let mut due = Vec::new();
        for (id, (machine, due_in)) in &mut self.doubtful {
            let wait = if machine.standing == Standing::Present { ROUNDS_TO_RETURN } else { 0 };
            if *due_in.get_or_insert(round.number + wait) <= round.number {
                due.push((*id, machine.clone()));
            }
        }
        if due.is_empty() {
            return Ok(());
        }

        *roster = Roster::read(round.client, ReadFor::Decision).await?;
        let mut has_restored = false;
        for (id, machine) in due {
            if roster.standing(id).is_none() {
                has_restored |= machine.write_back(round, roster, id).await?;
            }
            self.doubtful.remove(&id);
        }
        if has_restored {
            // The lookouts have the better copies of the jobs.
            wake::announce_to_all(round.client).await;
        }
        Ok(())
    }

    /// Takes over what `peers` has read, and copies at most one present machine.
    pub(super) async fn update(
        &mut self,
        round: &Round<'_>,
        roster: &Roster,
        peers: &Peers,
        own_digest: &str,
    ) -> Result<()> {
        // The roster may have been lost, which our next heartbeat finds out.
        if roster.standing(round.own_id) != Some(Standing::Present) {
            return Ok(());
        }
        self.listed.retain(|id, _| roster.standing(*id).is_some());

        let mut present = Vec::new();
        for (id, standing) in roster.successors_of(round.own_id) {
            if standing == Standing::Present {
                // A copy of an absent machine is outdated once it's back.
                if self.listed.get(&id).is_some_and(|copy| copy.standing != standing) {
                    self.listed.remove(&id);
                }
                present.push(id);
            } else if let Some((entry, jobs)) = peers.entry_of(id).zip(peers.host_jobs_of(id)) {
                let jobs = jobs.iter().map(|name| (name.clone(), None)).collect();
                self.listed
                    .insert(id, Machine { entry: entry.clone(), standing, jobs, own_digest: own_digest.to_owned() });
            }
        }

        let is_outdated =
            |id: &Id| self.listed.get(id).is_none_or(|copy| copy.is_outdated(peers.entry_of(*id), own_digest));
        if round.reads_successor
            && let Some(id) = present.into_iter().take(PRESENT_COPIES).find(is_outdated)
            && let Some(copy) = Machine::read(round.client, id, peers.entry_of(id), own_digest).await?
        {
            self.listed.insert(id, copy);
        }
        Ok(())
    }

    /// The `--each-host` jobs of the application's absent machines, unless those are ephemeral.
    pub(super) fn unattended_jobs(&self, app: Option<&str>, file: &str) -> BTreeSet<String> {
        let needs_alerts = |Machine { entry, standing, .. }: &&Machine| {
            let is_same_app = entry.app.as_deref() == app && (app.is_some() || entry.file == file);
            is_same_app && !entry.is_ephemeral && *standing == Standing::Absent
        };
        self.listed.values().filter(needs_alerts).flat_map(|machine| machine.jobs.keys().cloned()).collect()
    }
}

impl Machine {
    /// Copies a present machine. `entry` is what we have just read of it, if anything.
    async fn read(client: &Client, id: Id, entry: Option<&Entry>, own_digest: &str) -> Result<Option<Self>> {
        let entry = match entry {
            Some(entry) => Some(entry.clone()),
            None => Entry::read(client, id, ReadFor::Decision).await?,
        };
        let Some(entry) = entry else { return Ok(None) };

        let mut jobs = BTreeMap::new();
        let names = if entry.is_ephemeral { BTreeSet::new() } else { read_host_jobs(client, id).await? };
        for key in names.iter().filter_map(|name| Key::new(name.as_str()).ok()) {
            let state = match State::peek(client, &key).await {
                Err(error) if error.is_transient() => return Err(error),
                state => state.ok().flatten(),
            };
            jobs.insert(key.as_str().to_owned(), state.map(|state| state.timetable.schedule));
        }
        Ok(Some(Self { entry, standing: Standing::Present, jobs, own_digest: own_digest.to_owned() }))
    }

    /// `latest` is the machine's entry, if we read it regularly.
    fn is_outdated(&self, latest: Option<&Entry>, own_digest: &str) -> bool {
        let has_reloaded =
            latest.is_some_and(|latest| latest.instance != self.entry.instance || latest.digest != self.entry.digest);
        // A machine that has only just started may not have stored its jobs yet.
        let was_too_early = self.entry.seen == self.entry.started && self.jobs.values().any(Option::is_none);
        has_reloaded || was_too_early || self.own_digest != own_digest
    }

    /// Returns `false` if the machine was forgotten. The roster comes last, so that whoever sees it finds the rest.
    async fn write_back(&self, round: &Round<'_>, roster: &mut Roster, id: Id) -> Result<bool> {
        let client = round.client;
        let now = round.clock.now();
        if forgotten::since(client, &id.key(), now.saturating_sub(MAX_ROSTER_AGE.as_micros() as Micros)).await? {
            return Ok(false);
        }

        for (name, schedule) in &self.jobs {
            if let Some(schedule) = schedule.as_deref().and_then(Schedule::from_stored) {
                create_job(client, &Key::new(name.as_str())?, &schedule, now).await?;
            }
        }
        let mut stored = Entry::read_note(client, id, ReadFor::Decision).await?;
        if !stored.exists() {
            write_host_jobs(client, id, &self.jobs.keys().cloned().collect()).await?;
            stored.write_and_reload(client, &Some(self.entry.clone())).await?;
        }
        roster.add(client, id, Standing::Absent).await
    }
}

/// Stores a job that expects its next slot. This has the lowest version, so it never replaces a stored job.
async fn create_job(client: &Client, key: &Key, schedule: &Schedule, now: Micros) -> Result<()> {
    let (slot, next) = schedule.around(now)?;
    let overdue = next + (next - slot).min(MAX_SKEW.as_micros() as Micros);
    let timetable =
        Timetable { schedule: schedule.to_string(), start: Start::after(slot), next, overdue, ..Timetable::default() };
    State { timetable, ..State::default() }.write_revision(client, key).await?;
    Ok(())
}
