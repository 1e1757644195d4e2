//! A job's further notes: its pause, its history, its alerts and its source.
//!
//! Their version counts their writes, so a write only succeeds if nobody has written since the note was read. Clients of 5b34e3f
//! list every note as a job. For them, each companion is also the state of a job that has never run and is never overdue.

use futures_util::future::try_join_all;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use siphasher::sip128::SipHasher13;

use super::state::{MAX_TEXT, ROUNDS, State, contended, raise, with_notes};
use crate::base::error::{Error, Result};
use crate::base::key::Key;
use crate::base::sync::{Mutex, MutexGuard};
use crate::client::client::Client;
use crate::record::Micros;
use crate::store::Note;

const PREFIX: &str = "tenure-job:";
/// A time in the year 2255.
const NEVER: Micros = 9_000_000_000_000_000;
/// The most pages of a history.
pub(super) const PAGES: usize = 6;

#[derive(Clone, Copy, Debug)]
pub(super) enum Part {
    Pause,
    Failure,
    Page(usize),
    Gaps,
    /// The claims of a8ea089 to alerts. This version only reads them.
    Claims,
    /// The alerts that a hook has reported, or else a log.
    Reported {
        by_hook: bool,
    },
    Source,
    /// The one note that all jobs share.
    Changes,
}

impl Part {
    /// `tenure-job:NAME:HASH:pause`. Only the hash identifies the job, because a whole name may not fit.
    pub(super) fn key(self, job: &Key) -> Key {
        let (name, hash) = (job.as_str(), hash(job));
        let part = match self {
            Self::Pause => "pause".to_owned(),
            Self::Failure => "failure".to_owned(),
            Self::Page(number) => format!("runs{number}"),
            Self::Gaps => "gaps".to_owned(),
            Self::Claims => "alerts".to_owned(),
            Self::Reported { by_hook } => if by_hook { "reported" } else { "logged" }.to_owned(),
            Self::Source => "source".to_owned(),
            Self::Changes => "changes".to_owned(),
        };
        Key::new(format!("{PREFIX}{name:.48}:{hash:032x}:{part}")).expect("48 characters have at most 192 bytes")
    }
}

pub(super) fn hash(job: &Key) -> u128 {
    SipHasher13::new().hash(job.as_str().as_bytes()).as_u128()
}

/// Whether the name has the form of a companion's, with any part.
pub(super) fn is_companion(key: &Key) -> bool {
    let hash = key.as_str().strip_prefix(PREFIX).and_then(|rest| rest.rsplit(':').nth(1));
    hash.is_some_and(|hash| hash.len() == 32 && hash.bytes().all(|digit| digit.is_ascii_hexdigit()))
}

pub(super) async fn remove_all(client: &Client, job: &Key) -> Result<()> {
    let [reported, logged] = [true, false].map(|by_hook| Part::Reported { by_hook });
    let parts = [Part::Pause, Part::Failure, Part::Gaps, Part::Claims, reported, logged, Part::Source];
    let keys: Vec<Key> = parts.into_iter().chain((0..PAGES).map(Part::Page)).map(|part| part.key(job)).collect();
    try_join_all(keys.iter().map(|key| remove(client, key))).await.map(drop)
}

pub(super) async fn remove(client: &Client, key: &Key) -> Result<()> {
    with_notes(client, key, |notes, key| notes.remove(key)).await
}

/// The result of a request for a companion, or `None` if only its server is down. In a ring or a cluster, a companion may be on
/// another server than its job, and that server must not stop the job.
pub(super) async fn unless_its_server_is_down<T, F>(
    client: &Client,
    job: &Key,
    ask: impl Fn() -> F,
) -> Result<Option<T>>
where
    F: Future<Output = Result<T>>,
{
    for _ in 0..2 {
        let answer = ask().await;
        if !answer.as_ref().is_err_and(Error::is_transient) {
            return answer.map(Some);
        }
        // This fails if the whole store is down.
        State::peek(client, job).await?;
    }
    Ok(None)
}

/// The same for a write to the job's history. The job goes on without its history, so only an outage of the whole store is an error.
pub(super) async fn write_history<T, F>(client: &Client, job: &Key, write: impl Fn() -> F) -> Result<Option<T>>
where
    F: Future<Output = Result<T>>,
{
    let error = match unless_its_server_is_down(client, job, write).await {
        Ok(None) => "its server is down".to_owned(),
        Err(error) if !error.is_transient() => error.to_string(),
        written => return written,
    };
    tracing::warn!(lock = job.as_str(), %error, "the job's history may be incomplete");
    Ok(None)
}

/// Whether a read decides something, or is only shown. The second kind needs no right to write.
#[derive(Clone, Copy, Debug)]
pub(super) enum Purpose {
    Decide,
    Show,
}

/// A companion as it was read.
#[derive(Debug)]
pub(super) struct Companion<T> {
    key: Key,
    version: u128,
    /// The default if the note does not exist or is damaged.
    pub(super) data: T,
    pub(super) is_damaged: bool,
}

#[derive(Serialize)]
struct Written<'a, T> {
    schedule: &'static str,
    since: Micros,
    next: Micros,
    overdue: Micros,
    revision: u32,
    data: &'a T,
}

#[derive(Deserialize)]
struct Read<T> {
    data: T,
}

fn encode<T: Serialize>(revision: u32, data: &T) -> Vec<u8> {
    let written = Written { schedule: "(data of a job)", since: 0, next: NEVER, overdue: NEVER, revision, data };
    serde_json::to_vec(&written).expect("text and numbers can be encoded")
}

/// Whether the data fits into a companion, with so many bytes to spare.
pub(super) fn fits(data: &impl Serialize, spare: usize) -> bool {
    encode(u32::MAX, data).len() + spare <= Note::MAX
}

/// The data with the longest texts that fit into a companion. `shortened` gets the most characters of a text.
pub(super) fn fit<T: Serialize>(shortened: impl Fn(usize) -> T, spare: usize) -> T {
    (1..=MAX_TEXT).rev().step_by(4).map(&shortened).find(|data| fits(data, spare)).unwrap_or_else(|| shortened(0))
}

/// `None` if the note is damaged.
pub(super) fn data_of<T: DeserializeOwned>(note: &Note) -> Option<T> {
    serde_json::from_slice(&note.value).ok().map(|read: Read<T>| read.data)
}

impl<T: Default + Serialize + DeserializeOwned> Companion<T> {
    pub(super) async fn read(client: &Client, job: &Key, part: Part, purpose: Purpose) -> Result<Self> {
        let key = part.key(job);
        let note = match purpose {
            Purpose::Decide => with_notes(client, &key, |notes, key| notes.get(key)).await?,
            Purpose::Show => with_notes(client, &key, |notes, key| notes.peek(key)).await?,
        };
        let mut this = Self { key, version: 0, data: T::default(), is_damaged: false };
        if let Some(note) = &note {
            this.decode(note);
        }
        Ok(this)
    }

    pub(super) fn exists(&self) -> bool {
        self.version > 0 || self.is_damaged
    }

    fn decode(&mut self, note: &Note) {
        let data = data_of::<T>(note);
        (self.version, self.is_damaged, self.data) = (note.version, data.is_none(), data.unwrap_or_default());
    }

    /// The note that [`replace`](Self::replace) has written.
    pub(super) fn note(&self) -> Result<Note> {
        Note::new(self.version, encode(self.version as u32, &self.data))
    }

    /// Writes what `change` makes of the data, unless that is `None`. If another write comes first, it calls `change` again.
    pub(super) async fn update(&mut self, client: &Client, job: &Key, change: impl Fn(&T) -> Option<T>) -> Result<()> {
        for _ in 0..ROUNDS {
            let Some(new) = change(&self.data) else { return Ok(()) };
            if self.replace(client, &new).await? {
                return Ok(());
            }
        }
        Err(contended(job))
    }

    /// Writes the data, and returns `false` if another write came first. Afterwards `self` has what is stored.
    pub(super) async fn replace(&mut self, client: &Client, data: &T) -> Result<bool> {
        let revision = u32::try_from(self.version).ok().and_then(|version| version.checked_add(1));
        // Clients of 5b34e3f cannot read a higher version, so the count begins again.
        if revision.is_none() {
            remove(client, &self.key).await?;
        }
        let revision = revision.unwrap_or(1);
        let note = Note::new(revision.into(), encode(revision, data))?;
        let stored = raise(client, &self.key, note.clone()).await?;
        self.decode(&stored);
        Ok(stored == note)
    }
}

/// A companion with our changes to it. If the store refuses them, they stay until somebody writes the note.
#[derive(Debug, Default)]
pub(super) struct Kept<T>(Mutex<Local<T>>);

#[derive(Debug, Default)]
struct Local<T> {
    version: u128,
    data: T,
    /// Whether the store lacks our changes.
    is_unwritten: bool,
}

impl<T: Clone + Default + PartialEq + Serialize + DeserializeOwned> Kept<T> {
    pub(super) fn get(&self) -> T {
        self.lock().data.clone()
    }

    /// Reads the note, changes it, and writes it if it differs. Of several calls of `change`, the last one counts.
    pub(super) async fn change(
        &self,
        client: &Client,
        job: &Key,
        part: Part,
        mut change: impl FnMut(&mut T),
    ) -> Result<()> {
        let mut stored = match Companion::<T>::read(client, job, part, Purpose::Decide).await {
            Ok(stored) => stored,
            Err(error) => {
                let mut local = self.lock();
                change(&mut local.data);
                local.is_unwritten = true;
                return Err(error);
            }
        };
        for _ in 0..ROUNDS {
            let mut new = self.unwritten(stored.version).unwrap_or_else(|| stored.data.clone());
            change(&mut new);
            *self.lock() = Local { version: stored.version, data: new.clone(), is_unwritten: true };
            if new == stored.data || stored.replace(client, &new).await? {
                *self.lock() = Local { version: stored.version, data: new, is_unwritten: false };
                return Ok(());
            }
        }
        Err(contended(job))
    }

    /// Our data, if it has changes to that version which the store lacks.
    fn unwritten(&self, version: u128) -> Option<T> {
        let local = self.lock();
        (local.is_unwritten && local.version == version).then(|| local.data.clone())
    }

    fn lock(&self) -> MutexGuard<'_, Local<T>> {
        self.0.lock()
    }
}
