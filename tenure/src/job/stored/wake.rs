//! Wakes the schedulers of a job after an operator has changed it.
//!
//! One note lists the most recently changed jobs. Each client polls that note once for all of its jobs, and keeps the
//! latest copy in `note_watch`. A scheduler that misses a change still reads its job once a minute.

use std::time::Duration;

use tokio::sync::Notify;

use super::companion::{Companion, Part, ReadFor, data_of, key_for_all_jobs, short_hash};
use super::notes::notes_of;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::Key;
use crate::base::one_line::OneLine;
use crate::client::client::Client;
use crate::store::{Note, ask, attempt};

/// Users filter their logs by this name, so it doesn't follow the module path.
const LOG_TARGET: &str = "tenure::job::wake";

/// The maximum time between reads of a job. The store's clock may be adjusted, a run may be interrupted, and we may
/// miss an operator's change.
pub(in crate::job) const MAX_SLEEP: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How often a running attempt checks for a stop. A client that has an idle job reads the note more often anyway.
pub(in crate::job) const STOP_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// How many changes the note lists. If there are more between two reads, all schedulers wake.
const MAX_LISTED: usize = 64;
/// How long to retry after losing a race. All jobs share the note, so a fixed number of rounds isn't enough.
const RETRY_WRITE_FOR: Duration = Duration::from_secs(5);

/// The hashes of the changed jobs, newest first.
type Changes = Vec<u32>;

async fn read_changes(client: &Client) -> Result<Companion<Changes>> {
    Companion::read(client, &key_for_all_jobs(), Part::Changes, ReadFor::Decision).await
}

/// Tells the job's schedulers to reread its state. The change itself is already stored, so errors are only logged.
pub(in crate::job) async fn announce(client: &Client, key: &Key) {
    if let Err(error) = try_announce(client, key).await {
        tracing::warn!(
            target: LOG_TARGET, lock = key.as_str(), error = %OneLine(error),
            "the job's machines may need a minute to notice"
        );
    }
}

/// Puts the job at the front of the note's list, which wakes its schedulers.
pub(in crate::job) async fn try_announce(client: &Client, key: &Key) -> Result<()> {
    write_changes(client, &|changes| changes.insert(0, short_hash(key))).await
}

/// Wakes the schedulers of all jobs with one write. A scheduler that can't find a change in the list assumes that it
/// was about its own job.
pub(in crate::job) async fn announce_to_all(client: &Client) {
    if let Err(error) = write_changes(client, &Vec::clear).await {
        tracing::warn!(target: LOG_TARGET, error = %OneLine(error), "the jobs' machines may need a minute to notice");
    }
}

async fn write_changes(client: &Client, edit: &(dyn Fn(&mut Changes) + Sync)) -> Result<()> {
    let store = &client.core.store;
    let mut stored = read_changes(client).await?;
    let give_up_at = store.env.now() + RETRY_WRITE_FOR;
    while store.env.now() < give_up_at {
        let mut changes = stored.data.clone();
        edit(&mut changes);
        changes.truncate(MAX_LISTED);

        let is_written = stored.write_and_reload(client, &changes).await?;
        if is_written {
            // This client's schedulers don't have to wait for its next poll.
            store.note_watch.set(Some(stored.note()?));
            return Ok(());
        }
    }
    Err(Error::new(ErrorKind::Unavailable, "too many jobs were changed at the same time"))
}

/// Whether a sleeper wakes up when it cannot read the note.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(in crate::job) enum OnFailure {
    Sleep,
    Wake,
}

/// Lets one scheduler sleep until its job is changed.
#[derive(Clone, Debug, Default)]
pub(in crate::job) struct Sleeper {
    seen: Option<u128>,
    was_job_changed: bool,
}

impl Sleeper {
    /// Sleeps for `pause`, but wakes early if the job is changed or the client is closed. With [`OnFailure::Wake`], it
    /// also wakes when its read of the note fails.
    pub(in crate::job) async fn sleep(&mut self, client: &Client, key: &Key, pause: Duration, on_failure: OnFailure) {
        let store = &client.core.store;
        let note_key = Part::Changes.key(&key_for_all_jobs());
        let read_failed = Notify::new();
        let read = || async {
            client.core.check_open()?;
            let note = peek(client, &note_key).await;
            if note.is_err() {
                read_failed.notify_one();
            }
            note
        };

        tokio::select! {
            biased;
            () = self.until_changed(client, key) => {}
            () = client.core.closed() => {}
            () = read_failed.notified(), if on_failure == OnFailure::Wake => {}
            () = store.note_watch.sleep(&store.env, pause, POLL_INTERVAL, read) => {}
        }
    }

    /// Sleeps until the job is changed, for [`MAX_SLEEP`] at most. This is for a running attempt, so it also
    /// works while the client is closing.
    pub(in crate::job) async fn sleep_during_run(&mut self, client: &Client, key: &Key) {
        let store = &client.core.store;
        let note_key = Part::Changes.key(&key_for_all_jobs());
        let patience = STOP_POLL_INTERVAL - POLL_INTERVAL;
        let poll = store.note_watch.keep_reading(&store.env, POLL_INTERVAL, patience, || peek(client, &note_key));

        tokio::select! {
            biased;
            () = self.until_changed(client, key) => {}
            () = store.env.sleep(MAX_SLEEP) => {}
            never = poll => never,
        }
    }

    /// Waits until a poll by any task of the client shows that the job was changed. This sends no requests.
    pub(in crate::job) async fn until_changed(&mut self, client: &Client, key: &Key) {
        let mut latest_note = client.core.store.note_watch.subscribe();
        let _ = latest_note.wait_for(|note| self.mark_seen_and_check_job_changed(key, note.as_ref())).await;
        self.was_job_changed = true;
    }

    /// Returns whether a change to the job has cut a sleep short.
    pub(in crate::job) fn has_change(&self) -> bool {
        self.was_job_changed
    }

    /// Like [`has_change`](Self::has_change), and resets it.
    pub(in crate::job) fn take_change(&mut self) -> bool {
        std::mem::take(&mut self.was_job_changed)
    }

    /// Marks the note as seen, and returns whether the job may be among the new changes.
    fn mark_seen_and_check_job_changed(&mut self, key: &Key, note: Option<&Note>) -> bool {
        let Some(note) = note else {
            // If the store has lost this note, it has probably lost the job too. The next one starts again at version 1.
            return self.seen.take().is_some();
        };

        let changes: Changes = data_of(note).unwrap_or_default();
        let listed_count = changes.len() as u128;
        let unseen_count = match self.seen {
            // Each change increments the version, so the difference is the number of unseen changes. If the version
            // went down, this wraps around to a huge number and we return `true` below.
            Some(seen) => note.version.wrapping_sub(seen),
            None => listed_count.max(1),
        };
        self.seen = Some(note.version);

        if unseen_count > listed_count {
            // Some of those changes have dropped off the list, and may have included our job.
            return true;
        }
        changes[..unseen_count as usize].contains(&short_hash(key))
    }
}

async fn peek(client: &Client, name: &Key) -> Result<Option<Note>> {
    let limit = client.options.op_timeout;
    let request = ask::read_or_write(&client.core.store, attempt::Purpose::Hint, name, limit, |store, name| {
        Box::pin(async move { notes_of(store)?.poll(name).await })
    });
    request.await
}
