//! The server's cache of the store: the latest snapshot, whether the store is down, and recent holds and waits.

use std::cmp::Reverse;
use std::collections::HashSet;
use std::hash::{BuildHasher, RandomState};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use tenure::job::JobInfo;
use tenure::leader::Leader;
use tenure::{Client, Holder, LockInfo};

use super::history::Log;
use super::runs::{Entry, Runs};
use crate::shared::reader::{Contents, Sample, is_troubled};
use crate::shared::view::lock::{describe_holder, kind_text};

/// How many of each sample's most contended locks have their waits recorded.
const CONTENDED: usize = 30;
/// A holder's description is truncated to this many characters.
const WHO_MAX: usize = 120;

#[derive(Default)]
pub(super) struct Board {
    pub(super) picture: Option<Picture>,
    /// Set by every read, even a failed one. Cleared while the reader is idle because no browser is polling.
    pub(super) is_being_updated: bool,
    /// Why the last read failed.
    pub(super) down: Option<String>,
    /// The reader's client, while the store is up.
    pub(super) client: Option<Client>,
    /// Each ended hold, as it was last seen.
    pub(super) ended: Log<Hold>,
    /// The combined wait of a lock's waiters between two samples.
    pub(super) waits: Log<Duration>,
    /// The intervals between compared samples. These entries have no lock name.
    pub(super) sampled: Log<Duration>,
    pub(super) runs: Runs,
}

/// The last successful read. Locks with the most waiters come first, as do jobs that need attention.
pub(super) struct Picture {
    pub(super) contents: Contents<Lock>,
    pub(super) at: Instant,
    /// The time until the next read.
    pub(super) interval: Duration,
}

pub(super) struct Lock {
    pub(super) info: LockInfo,
    pub(super) leader: Option<Leader>,
    /// Searchable text, in addition to the name.
    pub(super) words: String,
}

pub(super) struct Hold {
    pub(super) who: String,
    pub(super) held: Duration,
}

impl Board {
    /// Records a sample and the job histories read with it. If the read failed, the previous picture is kept.
    pub(super) fn add(&mut self, sample: Sample<Lock>, histories: Vec<(String, Entry)>, client: Option<Client>) {
        self.down = sample.contents.as_ref().err().map(|failure| failure.message.clone());
        self.client = client;
        let follows_previous_read = self.is_being_updated;
        self.is_being_updated = true;
        let Ok(mut contents) = sample.contents else { return };

        if let Ok(locks) = &mut contents.locks {
            locks.sort_by_key(|lock| Reverse((lock.blocked_waiters().len(), lock.info.unreadable.is_some())));
        }
        if let Ok(jobs) = &mut contents.jobs {
            self.runs.add(histories);
            self.runs.retain(jobs);
            // Don't sort by failure time, or failing jobs would swap places on every run.
            let has_ever_failed = |job: &JobInfo| self.runs.last_failure(job).is_some();
            jobs.sort_by_cached_key(|job| {
                (Reverse((is_troubled(job), job.paused.is_some(), has_ever_failed(job))), job.name.clone())
            });
        }

        let picture = Picture { contents, at: sample.began, interval: sample.next_read - sample.began };
        let previous = self.picture.take();
        // After an idle period, we can't tell what happened between the two pictures.
        if follows_previous_read && let Some(previous) = previous {
            self.remember_ended_holds(&previous, &picture);
            self.remember_waits(&previous, &picture);
        }
        self.picture = Some(picture);
    }

    /// The jobs whose runs a page is waiting for, and a client to read them. `None` if there are none or the store is
    /// down.
    pub(super) fn missing_runs(&self) -> Option<(Client, Vec<JobInfo>)> {
        let jobs = self.runs.missing(self.picture.as_ref()?.jobs());
        if jobs.is_empty() {
            return None;
        }
        Some((self.client.clone()?, jobs))
    }

    fn remember_ended_holds(&mut self, before: &Picture, now: &Picture) {
        let present: HashSet<_> = now.holders().map(|(lock, holder)| (&lock.info.name, holder.id)).collect();
        for (lock, holder) in before.holders() {
            if !present.contains(&(&lock.info.name, holder.id)) {
                self.ended.push(before.at, &lock.info.name, lock.hold(holder));
            }
        }
    }

    /// Records each of the most contended locks' combined waiting time since `before`.
    fn remember_waits(&mut self, before: &Picture, now: &Picture) {
        let between_pictures = now.at - before.at;
        self.sampled.push(now.at, "", between_pictures);
        // A picture's locks are sorted by their number of waiters.
        for lock in now.locks().iter().take(CONTENDED).filter(|lock| !lock.blocked_waiters().is_empty()) {
            // Only the part of each wait since the previous picture is new.
            let waits = lock.blocked_waiters().iter().filter_map(|waiter| lock.age(waiter));
            let waited = waits.map(|wait| wait.min(between_pictures)).sum();
            self.waits.push(now.at, &lock.info.name, waited);
        }
    }
}

impl Picture {
    pub(super) fn locks(&self) -> &[Lock] {
        self.contents.locks.as_deref().unwrap_or_default()
    }

    pub(super) fn jobs(&self) -> &[JobInfo] {
        self.contents.jobs.as_deref().unwrap_or_default()
    }

    pub(super) fn holders(&self) -> impl Iterator<Item = (&Lock, &Holder)> {
        self.locks().iter().flat_map(|lock| lock.info.holders.iter().map(move |holder| (lock, holder)))
    }
}

impl From<LockInfo> for Lock {
    fn from(info: LockInfo) -> Self {
        let leader = Leader::of(&info);
        let mut words: Vec<String> = info.holders.iter().chain(&info.waiters).map(describe_holder).collect();
        words.push(kind(&info));
        words.extend(info.unreadable.clone());
        if let Some(leader) = &leader
            && let Some(address) = &leader.address
        {
            words.push(address.clone());
        }
        Self { words: words.join("\n"), leader, info }
    }
}

impl Lock {
    /// The waiters, except in a leader election, where candidates are supposed to wait.
    pub(super) fn blocked_waiters(&self) -> &[Holder] {
        if self.leader.is_some() { &[] } else { &self.info.waiters }
    }

    /// How long `entry` has held the lock or waited for it.
    pub(super) fn age(&self, entry: &Holder) -> Option<Duration> {
        Some(self.info.read_at.duration_since(entry.since?).unwrap_or_default())
    }

    pub(super) fn hold(&self, holder: &Holder) -> Hold {
        Hold {
            who: describe_holder(holder).chars().take(WHO_MAX).collect(),
            held: self.age(holder).unwrap_or_default(),
        }
    }
}

/// Other subcommands say "2 of 5 slots", but on the dashboard a slot is a job's scheduled time.
pub(super) fn kind(info: &LockInfo) -> String {
    kind_text(info, "permits")
}

/// An opaque holder ID for the browser. The request ID must not leak, because it's enough to release a lease.
pub(super) fn handle(holder: &Holder) -> String {
    static KEY: LazyLock<RandomState> = LazyLock::new(RandomState::new);
    format!("{:016x}", KEY.hash_one(holder.id))
}
