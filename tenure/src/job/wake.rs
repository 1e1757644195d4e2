//! Wakes the schedulers of a job after a retry, a resume or a trigger.
//!
//! One note of the store lists the jobs that were changed last. Each client polls it once for all of its jobs. A scheduler that
//! misses a change still reads its job once a minute.

use std::time::Duration;

use tokio::sync::Notify;

use super::companion::{Companion, Part, Purpose, data_of, hash};
use super::state::notes_of;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::Key;
use crate::client::client::Client;
use crate::leader::work::rest;
use crate::store::{Note, ask, attempt};

const POLL: Duration = Duration::from_secs(2);
/// How many changes the note lists. After more than these between two reads, all schedulers wake.
const LISTED: usize = 64;
/// How long we write the note again while others come first. All jobs share it, so a fixed number of rounds is not enough.
const LONGEST_WRITE: Duration = Duration::from_secs(5);

/// The hashes of the changed jobs, the newest first.
type Changes = Vec<u32>;

/// The note has the form of a companion, so that earlier releases do not take it for a job.
fn all_jobs() -> Key {
    Key::new("*").expect("the name is valid")
}

/// Tells the job's schedulers to read its state. The change itself is stored already, so an error is only logged.
pub(super) async fn announce(client: &Client, key: &Key) {
    if let Err(error) = try_announce(client, key).await {
        tracing::warn!(lock = key.as_str(), %error, "the job's machines may need a minute to notice");
    }
}

/// The same for a caller that needs the error.
pub(super) async fn try_announce(client: &Client, key: &Key) -> Result<()> {
    let store = &client.client.store;
    let mut stored = Companion::<Changes>::read(client, &all_jobs(), Part::Changes, Purpose::Decide).await?;
    let give_up_at = store.env.now() + LONGEST_WRITE;
    while store.env.now() < give_up_at {
        let changes = [hash(key) as u32].into_iter().chain(stored.data.iter().copied()).take(LISTED).collect();
        if stored.replace(client, &changes).await? {
            store.note_watch.set(Some(stored.note()?));
            return Ok(());
        }
    }
    Err(Error::new(ErrorKind::Unavailable, "too many jobs were changed at the same time"))
}

/// Whether a sleeper wakes up when it cannot read the note.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum OnFailure {
    Sleep,
    Wake,
}

/// Lets one scheduler sleep until its job is changed.
#[derive(Debug, Default)]
pub(super) struct Sleeper {
    /// The version of the note that we saw last.
    seen: Option<u128>,
}

impl Sleeper {
    /// Sleeps for that long, unless the job is changed or the client is closed.
    pub(super) async fn sleep(&mut self, client: &Client, key: &Key, pause: Duration, on_failure: OnFailure) {
        let failure = Notify::new();
        let (store, name) = (&client.client.store, Part::Changes.key(&all_jobs()));
        let read = || async {
            client.client.check_open()?;
            let limit = client.options.op_timeout;
            let peeked = ask::read_or_write(store, attempt::Purpose::Hint, &name, limit, |store, name| {
                Box::pin(async move { notes_of(store)?.peek(name).await })
            });
            let note = peeked.await;
            if note.is_err() {
                failure.notify_one();
            }
            note
        };
        let poll = async {
            // A scheduler that reads its job soon would only drop the request.
            if pause < POLL {
                return std::future::pending().await;
            }
            store.note_watch.poll(&store.env, POLL, read).await
        };
        let mut latest = store.note_watch.subscribe();
        tokio::select! {
            biased;
            () = async { drop(latest.wait_for(|note| self.concerns(key, note.as_ref())).await) } => {}
            () = rest(client, pause) => {}
            () = failure.notified(), if on_failure == OnFailure::Wake => {}
            never = poll => match never {},
        }
    }

    /// Whether the job may be among the changes that we have not seen.
    fn concerns(&mut self, key: &Key, note: Option<&Note>) -> bool {
        let Some(note) = note else {
            // A store that has lost the note counts its versions from 1 again.
            self.seen = None;
            return false;
        };
        let changes: Changes = data_of(note).unwrap_or_default();
        let new = self.seen.replace(note.version).map_or(changes.len() as u128, |seen| note.version.wrapping_sub(seen));
        new > changes.len() as u128 || changes[..new as usize].contains(&(hash(key) as u32))
    }
}
