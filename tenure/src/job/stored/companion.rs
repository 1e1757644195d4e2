//! A job's additional notes, or *companions*: its pause, history, alerts, output and source.
//!
//! A companion's version counts its writes, so a write only succeeds if nobody else has written since the read.

use std::sync::Arc;

use futures_util::future::{BoxFuture, try_join_all};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use siphasher::sip128::SipHasher13;

use super::notes::{MAX_ROUNDS, contended, raise_note, with_notes};
use super::state::State;
use super::text::MAX_TEXT;
use crate::base::error::Result;
use crate::base::key::Key;
use crate::base::one_line::OneLine;
use crate::client::client::Client;
use crate::store::Note;

/// Users filter their logs by this name, so it doesn't follow the module path.
const LOG_TARGET: &str = "tenure::job::companion";

const PREFIX: &str = "tenure-job:";
/// A 0.2.0 client adds up to this many bytes when it rewrites a companion, and the result must still fit in a note.
const HEADROOM: usize = 112;
/// The maximum number of history pages.
pub(in crate::job) const PAGES: usize = 6;
/// How many times a companion's server must fail, while its job's server responds, before it counts as down.
const FAILURES_UNTIL_DOWN: u32 = 2;

#[derive(Clone, Copy, Debug)]
pub(in crate::job) enum Part {
    Pause,
    Failure,
    Page(usize),
    Gaps,
    /// The alert claims of storage format 5. They are only ever deleted.
    Claims,
    /// The marks of the alerts that a hook has reported.
    Reported,
    /// The marks of the alerts that machines without a hook have logged.
    Logged,
    /// The last report to the change hook.
    Condition,
    Source,
    Conflict,
    Reruns,
    /// The [output](super::logs) of the running attempt, the latest success and the latest failure.
    RunningLog,
    SuccessLog,
    FailureLog,
    /// The notes that all jobs share, under [`key_for_all_jobs`].
    Changes,
    Forgotten,
    Closing(usize),
    Roster(usize),
    /// The notes of a [machine](crate::job::machines), which belong to no job.
    Machine,
    HostJobs(usize),
    FileInUse,
    /// The [names](super::source) that one crontab line has.
    LineNames,
}

impl Part {
    /// The name of this companion's note, such as `tenure-job:NAME:HASH:pause`. Keys have a length limit, so `NAME` is
    /// only the first 48 characters of the job's name, and the hash identifies the job.
    pub(in crate::job) fn key(self, job: &Key) -> Key {
        let name = job.as_str();
        let hash = hash(job);
        let part = match self {
            Self::Pause => "pause".to_owned(),
            Self::Failure => "failure".to_owned(),
            Self::Page(number) => format!("runs{number}"),
            Self::Gaps => "gaps".to_owned(),
            Self::Claims => "alerts".to_owned(),
            Self::Reported => "reported".to_owned(),
            Self::Logged => "logged".to_owned(),
            Self::Condition => "condition".to_owned(),
            Self::Source => "source".to_owned(),
            Self::Conflict => "conflict".to_owned(),
            Self::Reruns => "reruns".to_owned(),
            Self::RunningLog => "log-running".to_owned(),
            Self::SuccessLog => "log-success".to_owned(),
            Self::FailureLog => "log-failure".to_owned(),
            Self::Changes => "changes".to_owned(),
            Self::Forgotten => "forgotten".to_owned(),
            Self::Closing(number) => format!("closing{number}"),
            Self::LineNames => "names".to_owned(),
            Self::Roster(number) => format!("roster{number}"),
            Self::Machine => "machine".to_owned(),
            Self::HostJobs(number) => format!("host-jobs{number}"),
            Self::FileInUse => "file-in-use".to_owned(),
        };

        Key::new(format!("{PREFIX}{name:.48}:{hash:032x}:{part}")).expect("48 characters have at most 192 bytes")
    }
}

pub(in crate::job) fn hash(job: &Key) -> u128 {
    SipHasher13::new().hash(job.as_str().as_bytes()).as_u128()
}

/// Identifies a job in the notes that all jobs share.
pub(in crate::job) fn short_hash(job: &Key) -> u32 {
    hash(job) as u32
}

/// Shared notes are stored as companions of this made-up job, so that they aren't listed as jobs.
pub(in crate::job) fn key_for_all_jobs() -> Key {
    Key::new("*").expect("the name is valid")
}

/// Whether the name looks like that of any companion.
pub(in crate::job) fn is_companion(key: &Key) -> bool {
    let Some(rest) = key.as_str().strip_prefix(PREFIX) else { return false };
    let Some(hash) = rest.rsplit(':').nth(1) else { return false };
    hash.len() == 32 && hash.bytes().all(|digit| digit.is_ascii_hexdigit())
}

/// Deletes the job's companions, apart from [`Part::Condition`], which may have to outlive it.
pub(in crate::job) async fn remove_all(client: &Client, job: &Key) -> Result<()> {
    let parts = [
        Part::Pause,
        Part::Failure,
        Part::Gaps,
        Part::Claims,
        Part::Reported,
        Part::Logged,
        Part::Source,
        Part::Conflict,
        Part::Reruns,
    ];
    let pages = (0..PAGES).map(Part::Page);
    let logs = [Part::RunningLog, Part::SuccessLog, Part::FailureLog];
    let mut keys: Vec<Key> = parts.into_iter().chain(pages).chain(logs).map(|part| part.key(job)).collect();

    // Most companions don't exist, so one read saves most of the deletions.
    if client.core.store.properties.batches_reads {
        let wanted = Arc::<[Key]>::from(keys.as_slice());
        let read = with_notes(client, job, move |notes, _| {
            let wanted = wanted.clone();
            Box::pin(async move { notes.peek_batch(&wanted).await })
        });
        let known = read.await?;
        keys.retain(|key| known.get(key).is_none_or(Option::is_some));
    }
    try_join_all(keys.iter().map(|key| remove(client, key))).await?;
    Ok(())
}

pub(in crate::job) async fn remove(client: &Client, key: &Key) -> Result<()> {
    with_notes(client, key, |notes, key| notes.remove(key)).await
}

/// Returns the result of a request for a companion, or `None` if only its server is down. In a ring or a cluster, a
/// companion may be on a different server from its job, and losing that server must not stop the job.
pub(in crate::job) async fn unless_its_server_is_down<T, F>(
    client: &Client,
    job: &Key,
    ask: impl Fn() -> F,
) -> Result<Option<T>>
where
    F: Future<Output = Result<T>>,
{
    for _ in 0..FAILURES_UNTIL_DOWN {
        match ask().await {
            Ok(answer) => return Ok(Some(answer)),
            Err(error) if !error.is_transient() => return Err(error),
            Err(_) => {}
        }

        // This read only tests the job's own server. If it fails too, the whole store is down.
        let _state = State::peek(client, job).await?;
    }
    Ok(None)
}

/// Calls `write` to store part of the job's history. On failure, logs a warning and returns `None`, because the job can
/// run without its history. Only an outage of the whole store is an error.
pub(in crate::job) async fn try_write_history<T, F>(
    client: &Client,
    job: &Key,
    write: impl Fn() -> F,
) -> Result<Option<T>>
where
    F: Future<Output = Result<T>>,
{
    let error = match unless_its_server_is_down(client, job, write).await {
        Ok(Some(written)) => return Ok(Some(written)),
        // A transient error only gets here if the job's own server is down too, and then the job can't continue.
        Err(outage) if outage.is_transient() => return Err(outage),
        Ok(None) => "its server is down".to_owned(),
        Err(error) => error.to_string(),
    };

    let error = OneLine(error);
    tracing::warn!(target: LOG_TARGET, lock = job.as_str(), %error, "the job's history may be incomplete");
    Ok(None)
}

/// What the caller does with the value that it reads.
#[derive(Clone, Copy, Debug)]
pub(in crate::job) enum ReadFor {
    /// The caller acts on the value.
    Decision,
    /// The caller only displays the value. This needs no write permission.
    Display,
}

/// A companion as it was read.
#[derive(Clone, Debug)]
pub(in crate::job) struct Companion<T> {
    key: Key,
    version: u128,
    /// The default if the note does not exist or is damaged.
    pub(in crate::job) data: T,
    pub(in crate::job) is_damaged: bool,
}

/// A companion's stored value. Notes of storage formats up to 10 have other fields too, which mean nothing.
#[derive(Serialize, Deserialize)]
struct Stored<T> {
    data: T,
}

fn encode<T: Serialize>(data: &T) -> Vec<u8> {
    serde_json::to_vec(&Stored { data }).expect("text and numbers can be encoded")
}

/// Whether the data fits in a companion.
pub(in crate::job) fn fits(data: &impl Serialize) -> bool {
    fits_with_spare(data, 0)
}

/// Like [`fits`], but leaves `spare` bytes free.
pub(in crate::job) fn fits_with_spare(data: &impl Serialize, spare: usize) -> bool {
    encode(data).len() + HEADROOM + spare <= Note::MAX
}

/// Returns the data with the longest texts that fit in a companion. `shortened` builds it for a given character limit
/// per text.
pub(in crate::job) fn shorten_to_fit<T: Serialize>(shortened: impl Fn(usize) -> T) -> T {
    shorten_to_fit_with_spare(shortened, 0)
}

/// Like [`shorten_to_fit`], but leaves `spare` bytes free.
pub(in crate::job) fn shorten_to_fit_with_spare<T: Serialize>(shortened: impl Fn(usize) -> T, spare: usize) -> T {
    for max_chars in (1..=MAX_TEXT).rev().step_by(4) {
        let data = shortened(max_chars);
        if fits_with_spare(&data, spare) {
            return data;
        }
    }
    shortened(0)
}

/// `None` if the note is damaged.
pub(in crate::job) fn data_of<T: DeserializeOwned>(note: &Note) -> Option<T> {
    let stored: Stored<T> = serde_json::from_slice(&note.value).ok()?;
    Some(stored.data)
}

fn read_note<'a>(client: &'a Client, key: &'a Key, purpose: ReadFor) -> BoxFuture<'a, Result<Option<Note>>> {
    // In a multi-node store, an earlier write may have reached only some nodes. `get` completes that write, so it needs
    // write permission. `peek` never writes, but a later read may then return an older note.
    match purpose {
        ReadFor::Decision => with_notes(client, key, |notes, key| notes.get(key)),
        ReadFor::Display => with_notes(client, key, |notes, key| notes.peek(key)),
    }
}

impl<T: Default + Serialize + DeserializeOwned> Companion<T> {
    pub(in crate::job) async fn read(client: &Client, job: &Key, part: Part, purpose: ReadFor) -> Result<Self> {
        let key = part.key(job);
        let note = read_note(client, &key, purpose).await?;

        let mut companion = Self { key, version: 0, data: T::default(), is_damaged: false };
        if let Some(note) = &note {
            companion.set_from(note);
        }
        Ok(companion)
    }

    /// 0 if the note does not exist.
    pub(in crate::job) fn version(&self) -> u128 {
        self.version
    }

    pub(in crate::job) fn exists(&self) -> bool {
        self.version > 0 || self.is_damaged
    }

    fn set_from(&mut self, note: &Note) {
        let data = data_of::<T>(note);
        self.version = note.version;
        self.is_damaged = data.is_none();
        self.data = data.unwrap_or_default();
    }

    /// The note that [`write_and_reload`](Self::write_and_reload) has written.
    pub(in crate::job) fn note(&self) -> Result<Note> {
        Note::new(self.version, encode(&self.data))
    }

    /// Writes the data unless `should_stay` returns `true` for the stored data, which is rechecked after a lost race.
    pub(in crate::job) async fn write_unless(
        &mut self,
        client: &Client,
        job: &Key,
        data: &T,
        should_stay: impl Fn(&T) -> bool,
    ) -> Result<()> {
        for _ in 0..MAX_ROUNDS {
            if should_stay(&self.data) {
                return Ok(());
            }
            let is_written = self.write_and_reload(client, data).await?;
            if is_written {
                return Ok(());
            }
        }
        Err(contended(job))
    }

    /// Writes the data, and returns `false` if another write came first. Either way, `self` then holds what's stored.
    pub(in crate::job) async fn write_and_reload(&mut self, client: &Client, data: &T) -> Result<bool> {
        let next_version = match self.version.checked_add(1) {
            Some(next_version) => next_version,
            // Only a damaged note has the highest version.
            None => {
                remove(client, &self.key).await?;
                1
            }
        };

        let note = Note::new(next_version, encode(data))?;
        let stored = raise_note(client, &self.key, note.clone()).await?;
        self.set_from(&stored);
        Ok(stored == note)
    }
}
