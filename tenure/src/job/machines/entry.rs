//! The notes of one machine: the *entry* that it rewrites at each heartbeat, and the names of its `--each-host` jobs.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;

use crate::base::error::Result;
use crate::base::key::Key;
use crate::client::client::Client;
use crate::job::stored::companion::{self, Companion, Part, ReadFor, fits, shorten_to_fit};
use crate::job::stored::notes::is_unreadable;
use crate::job::stored::text::shorten;
use crate::job::time::clock::possible_skew;
use crate::record::Micros;

/// How often a machine rewrites its entry.
pub(super) const HEARTBEAT: Duration = Duration::from_secs(30);
/// An entry this old has missed a heartbeat.
pub(super) const LATE: Duration = Duration::from_secs(45);
/// A machine is down once its entry is this old.
pub(super) const DOWN_AFTER: Duration = Duration::from_secs(90);

/// Identifies a daemon across restarts. The first half only depends on the host, so that a host's daemons can be found
/// without reading every entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Id(u64);

impl Id {
    const HALF_BITS: u32 = 20;

    pub(super) fn of(host: &str, app: Option<&str>, file: &str) -> Self {
        let app = app.unwrap_or_default();
        Self((Self::half(host) << Self::HALF_BITS) | Self::half(&format!("{host}\n{app}\n{file}")))
    }

    fn half(text: &str) -> u64 {
        SipHasher13::new().hash(text.as_bytes()) >> (u64::BITS - Self::HALF_BITS)
    }

    pub(super) fn may_be_on(self, host: &str) -> bool {
        self.0 >> Self::HALF_BITS == Self::half(host)
    }

    pub(super) fn parse(text: &str) -> Option<Self> {
        u64::from_str_radix(text, 16).ok().map(Self)
    }

    pub(super) fn to_text(self) -> String {
        format!("{:010x}", self.0)
    }

    /// A machine's notes are stored as companions of this made-up job, so that no release lists them as jobs.
    pub(super) fn key(self) -> Key {
        Key::new(format!("machine-{}", self.to_text())).expect("the name is valid")
    }
}

/// What a daemon is doing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum MachineState {
    /// It's scheduling its jobs.
    #[default]
    Up,
    /// It has been told to stop, and is waiting for its last runs.
    Stopping,
    /// It has exited cleanly, leaving `--each-host` jobs behind.
    Stopped,
    /// It hasn't sent a heartbeat for 90 seconds, because it has died or can't reach the store.
    Down,
}

impl MachineState {
    /// Returns `"up"`, `"stopping"`, `"stopped"` or `"down"`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Up => "up",
            Self::Stopping => "stopping",
            Self::Stopped => "stopped",
            Self::Down => "down",
        }
    }

    /// Returns `true` if the daemon is up or stopping.
    pub fn is_running(self) -> bool {
        matches!(self, Self::Up | Self::Stopping)
    }
}

/// A daemon's description of itself. Later versions may add fields.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Entry {
    pub(super) host: String,
    pub(super) app: Option<String>,
    pub(super) file: String,
    pub(super) pid: u32,
    /// A random number that tells two daemons apart, even if both are the first process of their container.
    pub(super) instance: u32,
    /// Identifies the kernel's current boot, which tells two machines apart.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) boot: Option<String>,
    pub(super) version: String,
    pub(super) digest: String,
    pub(super) tags: Vec<String>,
    #[serde(rename = "ephemeral")]
    pub(super) is_ephemeral: bool,
    /// Never `Down`, which readers infer from the entry's age.
    pub(super) state: MachineState,
    pub(super) started: Micros,
    pub(super) seen: Micros,
    pub(super) runs: usize,
    /// The names of as many of the `runs` as fit.
    pub(super) running: Vec<String>,
}

pub(super) type StoredEntry = Companion<Option<Entry>>;

impl Entry {
    pub(super) async fn read_note(client: &Client, id: Id, purpose: ReadFor) -> Result<StoredEntry> {
        Companion::read(client, &id.key(), Part::Machine, purpose).await
    }

    /// Returns `None` if the entry is missing or damaged, so that one bad note doesn't hide the other machines.
    pub(super) async fn read(client: &Client, id: Id, purpose: ReadFor) -> Result<Option<Self>> {
        match Self::read_note(client, id, purpose).await {
            Ok(stored) => Ok(stored.data),
            Err(error) if is_unreadable(&error) => Ok(None),
            Err(error) => Err(error),
        }
    }

    pub(super) fn age_at(&self, now: Micros) -> Duration {
        Duration::from_micros(now.saturating_sub(self.seen))
    }

    /// Whether the entry is older than `limit`, whichever clock dated it.
    pub(super) fn is_older_than(&self, limit: Duration, client: &Client, now: Micros) -> bool {
        self.age_at(now) > limit + possible_skew(client)
    }

    /// Adds the running jobs, leaving out whatever doesn't fit into a note.
    pub(super) fn with_runs(self, running: &[String]) -> Self {
        let mut entry = shorten_to_fit(|max_chars| Self {
            app: self.app.as_ref().map(|app| shorten(app, max_chars)),
            file: shorten(&self.file, max_chars),
            tags: self.tags.iter().take(max_chars).cloned().collect(),
            runs: running.len(),
            ..self.clone()
        });
        for name in running {
            entry.running.push(name.clone());
            if !fits(&entry) {
                entry.running.pop();
                break;
            }
        }
        entry
    }
}

/// One of the notes that list a machine's `--each-host` jobs. The list ends before the first note that is missing.
type JobsPage = Companion<Vec<String>>;

async fn read_job_pages(client: &Client, id: Id) -> Result<Vec<JobsPage>> {
    let mut pages = Vec::new();
    loop {
        let page = JobsPage::read(client, &id.key(), Part::HostJobs(pages.len()), ReadFor::Decision).await?;
        if !page.exists() {
            return Ok(pages);
        }
        pages.push(page);
    }
}

/// Deletes the last page first, so that an interruption can't orphan the later pages.
async fn remove_job_pages(client: &Client, id: Id, numbers: Range<usize>) -> Result<()> {
    for number in numbers.rev() {
        companion::remove(client, &Part::HostJobs(number).key(&id.key())).await?;
    }
    Ok(())
}

pub(super) async fn read_host_jobs(client: &Client, id: Id) -> Result<BTreeSet<String>> {
    Ok(read_job_pages(client, id).await?.into_iter().flat_map(|page| page.data).collect())
}

pub(super) async fn write_host_jobs(client: &Client, id: Id, names: &BTreeSet<String>) -> Result<()> {
    let key = id.key();
    let stored_count = read_job_pages(client, id).await?.len();
    let pages = split_into_pages(names);
    for (number, names) in pages.iter().enumerate() {
        let mut page = JobsPage::read(client, &key, Part::HostJobs(number), ReadFor::Decision).await?;
        page.write_unless(client, &key, names, |stored| stored == names).await?;
    }
    remove_job_pages(client, id, pages.len()..stored_count).await
}

fn split_into_pages(names: &BTreeSet<String>) -> Vec<Vec<String>> {
    let mut pages: Vec<Vec<String>> = Vec::new();
    // Only a name with well over a hundred control characters is too long for a page of its own.
    for name in names.iter().filter(|name| fits(&[name])) {
        match pages.last_mut() {
            Some(page) if fits(&page.iter().chain([name]).collect::<Vec<_>>()) => page.push(name.clone()),
            _ => pages.push(vec![name.clone()]),
        }
    }
    pages
}

/// Deletes the machine's notes, but not its jobs.
pub(super) async fn remove(client: &Client, id: Id) -> Result<()> {
    write_host_jobs(client, id, &BTreeSet::new()).await?;
    companion::remove(client, &Part::Machine.key(&id.key())).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_keeps_its_stored_form() {
        let stored = concat!(
            r#"{"host":"web1","app":"shop","file":"crontab","pid":1,"instance":2,"version":"0.2.0","digest":"0a1b2c3d","#,
            r#""tags":["db"],"ephemeral":true,"state":"stopping","started":3,"seen":4,"runs":2,"running":["ship@web1"]}"#
        );
        let entry: Entry = serde_json::from_str(stored).unwrap();
        assert_eq!((entry.state, entry.is_ephemeral), (MachineState::Stopping, true));
        assert_eq!(serde_json::to_string(&entry).unwrap(), stored);
    }
}
