//! A daemon's place on the list of machines: its heartbeats, its watch over the others, and its exit.
//!
//! Each *round* costs an idle daemon one write for its entry, and one read, of the roster and of its successor in turn.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::watch;

use super::copies::Copies;
use super::entry::{DOWN_AFTER, Entry, HEARTBEAT, Id, MachineState, StoredEntry, read_host_jobs, write_host_jobs};
use super::forget::{ForgottenMachine, delete_jobs, remove_machine};
use super::info::{read_clock, read_host};
use super::peers::{Peers, Round};
use super::roster::{MAX_MACHINES, Roster, Standing};
use super::twins::{Elder, Remedy, Sightings, Twin};
use crate::base::env::{Env, Moment};
use crate::base::error::Result;
use crate::client::client::Client;
use crate::job::stored::companion::ReadFor;
use crate::job::stored::notes::{MAX_ROUNDS, contended};
use crate::job::time::clock::Clock;
use crate::record::Micros;
use crate::store::WallClock;

/// A change is written this much later, so that a brief run costs no write.
const WRITE_DELAY: Duration = Duration::from_secs(1);
/// The minimum interval between writes that changes trigger.
const WRITE_INTERVAL: Duration = Duration::from_secs(5);
/// The maximum backoff before retrying to join a roster that many machines are writing at once.
const RETRY: Duration = Duration::from_secs(5);
/// How long we reuse one reading of the store's clock to timestamp our heartbeats.
const CLOCK_MAX_AGE: Duration = Duration::from_secs(600);
/// A daemon whose last heartbeat is younger than this had no time to report an outage before it died.
const MIN_OUTAGE: Duration = Duration::from_secs(10);

/// What a daemon says about itself. See [`MachineInfo`](super::info::MachineInfo) for the fields.
#[derive(Clone, Debug, Default, PartialEq)]
#[expect(missing_docs, reason = "`MachineInfo` documents them")]
pub struct Description {
    pub host: String,
    /// The host name that it has given up for `host`, after a [`Report::Rename`].
    pub plain_host: Option<String>,
    /// Identifies the kernel's current boot, in hex digits.
    pub boot: Option<String>,
    pub app: Option<String>,
    pub file: String,
    pub tags: Vec<String>,
    pub crontab_digest: String,
    pub is_ephemeral: bool,
    pub is_stopping: bool,
    /// The names of its `--each-host` jobs.
    pub host_jobs: BTreeSet<String>,
    pub running: Vec<String>,
}

impl Description {
    fn id(&self) -> Id {
        Id::of(&self.host, self.app.as_deref(), &self.file)
    }
}

/// What a [`Member`] has to tell its daemon.
#[derive(Clone, Debug, PartialEq)]
pub enum Report {
    /// This machine isn't on the list. Contains the reason.
    Unlisted(String),
    /// We have deleted this job, because its ephemeral machine is gone.
    Deleted(String),
    /// These are now the `--each-host` jobs whose machines are absent, so each needs a lookout.
    Unattended(BTreeSet<String>),
    /// Our predecessor has died, or couldn't reach the store when it exited.
    UncleanExit,
    /// Another daemon has our host name, and may be on this very machine. Contains its process ID.
    SharedName(u32),
    /// That daemon is gone.
    NameIsOurs,
    /// Another machine has had our host name for longer, so we must continue under this one.
    Rename(String),
    /// That machine is gone, so we must take the plain name back.
    NameIsFree,
}

/// Keeps one daemon on the list of machines.
#[derive(Debug)]
pub struct Member {
    client: Client,
    is_process_running: fn(u32) -> bool,
    instance: u32,
    started: Option<Micros>,
    clock: Option<(Clock, Moment)>,
    roster: Roster,
    listing: Option<Listing>,
    /// An ephemeral machine also lists the jobs of lines that it no longer has, so that they're deleted with it.
    host_jobs: BTreeSet<String>,
    twin: Option<Twin>,
    sightings: Sightings,
    is_name_shared: bool,
    elder: Elder,
    peers: Peers,
    copies: Copies,
    /// Reports that arise between rounds wait for the next one.
    reports: Vec<Report>,
    rounds: u64,
    reported_problem: bool,
    reported_unattended: BTreeSet<String>,
}

/// Our notes, as we last left them.
#[derive(Debug)]
struct Listing {
    id: Id,
    host: String,
    entry: StoredEntry,
    has_written: bool,
    host_jobs: Option<BTreeSet<String>>,
    incarnation: Option<u64>,
}

impl Member {
    /// `is_process_running` says whether another process on this machine has that ID.
    pub fn new(client: &Client, is_process_running: fn(u32) -> bool) -> Self {
        Self {
            client: client.clone(),
            is_process_running,
            instance: client.core.store.env.random_bits() as u32,
            started: None,
            clock: None,
            roster: Roster::default(),
            listing: None,
            host_jobs: BTreeSet::new(),
            twin: None,
            sightings: Sightings::default(),
            is_name_shared: false,
            elder: Elder::default(),
            peers: Peers::default(),
            copies: Copies::default(),
            reports: Vec::new(),
            rounds: 0,
            reported_problem: false,
            reported_unattended: BTreeSet::new(),
        }
    }

    /// Makes a [round](Self::round) at each heartbeat, and writes any change of the description in between.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn run(&mut self, mut latest: watch::Receiver<Description>, mut report: impl FnMut(Report)) -> ! {
        let env = self.env().clone();
        loop {
            let mut written = latest.borrow_and_update().clone();
            let result = self.round(&written, &mut report).await;
            let may_join_soon = self.listing.is_none() && result.is_err_and(|error| error.is_transient());
            let next_round = env.now() + if may_join_soon { env.jitter(RETRY) } else { HEARTBEAT };

            let mut next_write = env.now();
            loop {
                let change = async {
                    if latest.changed().await.is_err() {
                        std::future::pending::<()>().await;
                    }
                    env.sleep_until(next_write.max(env.now() + WRITE_DELAY)).await;
                };
                tokio::select! {
                    biased;
                    () = env.sleep_until(next_round) => break,
                    () = change => {}
                }

                let description = latest.borrow_and_update().clone();
                if description != written {
                    // If this fails, the next round writes it.
                    let _ = self.announce(&description).await;
                    written = description;
                    next_write = env.now() + WRITE_INTERVAL;
                }
            }
        }
    }

    /// Sends a heartbeat, and checks on the other machines. Their silence is counted in calls of this method.
    ///
    /// # Errors
    ///
    /// If the store fails.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn round(&mut self, description: &Description, mut report: impl FnMut(Report)) -> Result<()> {
        let mut deleted = Vec::new();
        let result = self.send_heartbeat_and_check_peers(description, &mut deleted).await;
        for news in deleted.into_iter().map(Report::Deleted).chain(self.reports.drain(..)) {
            report(news);
        }
        if result.is_err() {
            self.peers.forget_silences();
            self.elder = Elder::default();
        }

        let problem = match &result {
            Ok(()) if self.listing.is_none() => Some(format!(
                "the list already has its maximum of {MAX_MACHINES} machines. Remove those that are gone with `tenure \
                 machines forget`, or use a separate store or prefix for some applications"
            )),
            Err(error) if !error.is_transient() && !self.is_listed() => Some(error.to_string()),
            _ => None,
        };
        if let Some(problem) = problem
            && !self.reported_problem
        {
            self.reported_problem = true;
            report(Report::Unlisted(problem));
        }

        let unattended = self.copies.unattended_jobs(description.app.as_deref(), &description.file);
        if unattended != self.reported_unattended {
            self.reported_unattended = unattended.clone();
            report(Report::Unattended(unattended));
        }
        result
    }

    fn is_listed(&self) -> bool {
        self.listing.as_ref().is_some_and(|listing| listing.has_written)
    }

    fn send_heartbeat_and_check_peers<'a>(
        &'a mut self,
        description: &'a Description,
        deleted: &'a mut Vec<String>,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let number = self.rounds;
            self.rounds += 1;
            let reads_successor = number.is_multiple_of(2);
            // On a ring, the roster's server may be down while ours is up, which must not stop our heartbeats.
            let refreshed = if reads_successor { Ok(()) } else { self.roster.refresh(&self.client).await };
            self.announce(description).await?;
            self.check_name(description).await?;
            refreshed?;

            let clock = self.clock().await?;
            let round =
                Round { client: &self.client, clock: &clock, number, own_id: description.id(), reads_successor };
            self.copies.restore(&round, &mut self.roster).await?;
            self.peers.check(&round, &mut self.roster, deleted).await?;
            self.copies.update(&round, &self.roster, &self.peers, &description.crontab_digest).await
        })
    }

    /// Reports a twin that splits our `--each-host` jobs, and the end of that. Call this after each heartbeat.
    async fn check_name(&mut self, description: &Description) -> Result<()> {
        let was_lasting = self.sightings.is_lasting();
        self.sightings.end_round();
        if was_lasting && !self.sightings.is_lasting() {
            // It has fallen silent, so it doesn't need our entry.
            self.twin.take_if(|twin| twin.entry.state == MachineState::Up);
        }
        if description.is_stopping {
            return Ok(());
        }

        let own = self.listing.as_ref().and_then(|listing| listing.entry.data.as_ref());
        let splits_our_jobs = self.sightings.is_lasting() && !description.host_jobs.is_empty();
        let twin = if splits_our_jobs { self.twin.as_ref() } else { None };
        let remedy = own.zip(twin).map(|(own, twin)| (Remedy::of(own, &twin.entry), twin.entry.pid));
        let was_shared = std::mem::replace(&mut self.is_name_shared, matches!(remedy, Some((Remedy::Page, _))));
        match remedy {
            Some((Remedy::Page, pid)) if !was_shared => self.reports.push(Report::SharedName(pid)),
            Some((Remedy::Rename(name), _)) if description.plain_host.is_none() => {
                self.reports.push(Report::Rename(name))
            }
            _ => {}
        }
        if was_shared && !self.is_name_shared {
            self.reports.push(Report::NameIsOurs);
        }

        let Some(plain_host) = &description.plain_host else { return Ok(()) };
        let elder = Id::of(plain_host, description.app.as_deref(), &description.file);
        if self.elder.is_gone(Entry::read(&self.client, elder, ReadFor::Decision).await?) {
            self.reports.push(Report::NameIsFree);
        }
        Ok(())
    }

    /// Writes our entry, after joining the roster if necessary.
    fn announce<'a>(&'a mut self, description: &'a Description) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let id = description.id();
            // A reload can rename the application, and a twin the host.
            if let Some(old) = self.listing.as_ref().filter(|listing| listing.id != id) {
                if !self.sightings.is_lasting() {
                    remove_machine(&self.client, &mut self.roster, old.id).await?;
                }
                if old.host != description.host {
                    self.host_jobs.clear();
                }
                self.listing = None;
                self.twin = None;
                self.sightings = Sightings::default();
                self.elder = Elder::default();
            }

            let is_intact = self.listing.as_ref().is_some_and(|listing| listing.incarnation == self.incarnation());
            if !is_intact || self.roster.standing(id) != Some(Standing::Present) {
                self.join(description).await?;
            }
            let state = if description.is_stopping { MachineState::Stopping } else { MachineState::Up };
            self.write_notes(description, state).await
        })
    }

    /// Adds us to the roster, and reads what a predecessor has left. There's no listing afterwards if the roster is full.
    async fn join(&mut self, description: &Description) -> Result<()> {
        let id = description.id();
        let has_no_room = self.roster.is_full() && self.roster.standing(id).is_none();
        let has_written = self.is_listed();
        if has_written {
            self.copies.doubt_all();
        }
        // If the rest fails, the next call has to start over.
        self.listing = None;
        if has_no_room || !self.roster.enrol(&self.client, id).await? {
            return Ok(());
        }

        let incarnation = self.incarnation();
        if description.is_ephemeral {
            self.host_jobs.extend(read_host_jobs(&self.client, id).await?);
        }
        let entry = Entry::read_note(&self.client, id, ReadFor::Decision).await?;
        if let Some(predecessor) =
            entry.data.as_ref().filter(|entry| self.started.is_none() && entry.state.is_running())
            && predecessor.age_at(self.clock().await?.now()) >= MIN_OUTAGE
            && (predecessor.boot != description.boot || !(self.is_process_running)(predecessor.pid))
        {
            self.reports.push(Report::UncleanExit);
        }
        let host = description.host.clone();
        self.listing = Some(Listing { id, host, entry, has_written, host_jobs: None, incarnation });
        self.reported_problem &= !has_written;
        Ok(())
    }

    /// Writes our notes, unless we are on our way out and a twin still needs them.
    async fn write_notes(&mut self, description: &Description, state: MachineState) -> Result<()> {
        if !description.is_ephemeral {
            self.host_jobs.clear();
        }
        self.host_jobs.extend(description.host_jobs.iter().cloned());
        let now = self.clock().await?.now();
        let entry = Some(self.entry(description, state, now));

        for _ in 0..MAX_ROUNDS {
            self.look_for_twin(description);
            if state != MachineState::Up && self.has_twin(now) {
                return Ok(());
            }

            let Some(listing) = &mut self.listing else { return Ok(()) };
            // The jobs come first, so that whoever sees our entry can find them.
            if listing.host_jobs.as_ref() != Some(&self.host_jobs) {
                write_host_jobs(&self.client, listing.id, &self.host_jobs).await?;
                listing.host_jobs = Some(self.host_jobs.clone());
            }
            if listing.entry.write_and_reload(&self.client, &entry).await? {
                listing.has_written = true;
                return Ok(());
            }
        }
        Err(contended(&description.id().key()))
    }

    fn entry(&mut self, description: &Description, state: MachineState, now: Micros) -> Entry {
        let entry = Entry {
            host: description.host.clone(),
            app: description.app.clone(),
            file: description.file.clone(),
            pid: std::process::id(),
            instance: self.instance,
            boot: description.boot.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            digest: description.crontab_digest.clone(),
            tags: description.tags.clone(),
            is_ephemeral: description.is_ephemeral,
            state,
            started: *self.started.get_or_insert(now),
            seen: now,
            ..Entry::default()
        };
        entry.with_runs(&description.running)
    }

    fn look_for_twin(&mut self, description: &Description) {
        let Some(listing) = &self.listing else { return };
        let Some(entry) = listing.entry.data.as_ref().filter(|entry| entry.instance != self.instance) else { return };
        if self.twin.as_ref().is_none_or(|twin| twin.entry != *entry) {
            let is_other_machine = entry.boot.is_some() && entry.boot != description.boot;
            let was_visible = !is_other_machine && (self.is_process_running)(entry.pid);
            let twin = Twin { entry: entry.clone(), was_visible, is_concurrent: listing.has_written };
            self.sightings.note(&twin);
            self.twin = Some(twin);
        }
    }

    fn has_twin(&self, now: Micros) -> bool {
        let Some(twin) = &self.twin else { return false };
        let may_exist = if twin.was_visible { (self.is_process_running)(twin.entry.pid) } else { twin.is_concurrent };
        may_exist && twin.entry.state.is_running() && !twin.entry.is_older_than(DOWN_AFTER, &self.client, now)
    }

    /// Records a clean exit. Returns `false` if another daemon has taken over our entry, or we never had one.
    ///
    /// # Errors
    ///
    /// If the store fails.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe. The machine may then show as down.
    pub async fn record_exit(&mut self, description: &Description) -> Result<bool> {
        // A reload just before the exit may have renamed the application.
        if self.listing.as_ref().is_none_or(|listing| listing.id != description.id()) {
            self.announce(description).await?;
        }
        Box::pin(self.write_notes(description, MachineState::Stopped)).await?;
        let entry = self.listing.as_ref().and_then(|listing| listing.entry.data.as_ref());
        Ok(entry.is_some_and(|entry| entry.instance == self.instance && entry.state == MachineState::Stopped))
    }

    /// After [`record_exit`](Self::record_exit), deletes what an ephemeral host leaves behind. Our entry only stays if
    /// jobs are waiting for us to return.
    ///
    /// # Errors
    ///
    /// If the store fails.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe. Another machine then does the rest.
    pub fn clean_up<'a>(&'a mut self, description: &'a Description) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let now = self.clock().await?.now();
            let Self { client, roster, .. } = self;
            *roster = Roster::read(client, ReadFor::Decision).await?;
            let daemons = read_host(client, roster, now, &description.host).await?;

            // Each daemon records its exit before it reads the others, so the host's last one sees them all stopped.
            let has_host_stopped = daemons.iter().all(|daemon| daemon.state == MachineState::Stopped);
            for daemon in daemons.iter().filter(|daemon| daemon.state == MachineState::Stopped) {
                let jobs = read_host_jobs(client, daemon.id).await?;
                let mut has_jobs_left = !jobs.is_empty();
                if daemon.entry.is_ephemeral && has_host_stopped {
                    let mut done = ForgottenMachine::default();
                    delete_jobs(client, &jobs, &mut done).await?;
                    has_jobs_left = !done.kept_jobs.is_empty();
                }

                if has_jobs_left {
                    roster.mark(client, daemon.id, Standing::Absent).await?;
                } else {
                    remove_machine(client, roster, daemon.id).await?;
                }
            }
            Ok(())
        })
    }

    /// The store's clock, which the daemon's jobs have usually just read.
    async fn clock(&mut self) -> Result<Clock> {
        let now = self.env().now();
        let clock = match (Clock::recent(&self.client), &self.clock) {
            (Some(recent), _) => recent,
            (None, Some((clock, read_at))) if now - *read_at < CLOCK_MAX_AGE && has_wall_clock(&self.client) => {
                return Ok(clock.clone());
            }
            (None, Some((clock, _))) => read_clock(&self.client).await.unwrap_or_else(|_| clock.clone()),
            (None, None) => read_clock(&self.client).await?,
        };
        self.clock = Some((clock.clone(), now));
        Ok(clock)
    }

    /// This changes when the store's server has restarted, and may have lost our notes.
    fn incarnation(&self) -> Option<u64> {
        self.client.store().capabilities().incarnation.map(|server| server.id)
    }

    fn env(&self) -> &Env {
        &self.client.core.store.env
    }
}

/// Without one, reading the clock is free.
fn has_wall_clock(client: &Client) -> bool {
    client.core.store.properties.wall_clock != WallClock::None
}
