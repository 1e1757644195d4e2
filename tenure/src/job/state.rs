//! A job's lasting state, and how it is kept in a note.
//!
//! ```text
//!   version:  slot (64 bits) │ step (32) │ revision (32)
//!   steps:    attempt 1 began < attempt 1 failed < attempt 2 began < … < succeeded
//! ```
//!
//! The store only takes a higher version. So one machine wins each attempt, even if the lock fails. The revision records a new
//! schedule between two runs.

use serde::{Deserialize, Serialize};

use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::Key;
use crate::client::client::Client;
use crate::record::Micros;
use crate::store::{Note, NoteStore};

/// The most attempts for a slot.
pub(super) const MAX_ATTEMPTS: u32 = 1_000;

/// The value of a job's note, as JSON. Later versions may add fields.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct State {
    pub(super) schedule: String,
    /// A scheduler begins with the first slot after this time.
    pub(super) since: Micros,
    /// The first slot that has not begun. With this and `overdue`, a reader needs no calendar.
    pub(super) next: Micros,
    pub(super) overdue: Micros,
    pub(super) run: Option<LastRun>,
    /// When the last successful run ended.
    pub(super) success: Option<Micros>,
    pub(super) revision: u32,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct LastRun {
    pub(super) slot: Micros,
    pub(super) attempt: u32,
    pub(super) attempts: u32,
    /// The id of the request that holds the lock for it.
    pub(super) request: String,
    pub(super) fence: u64,
    pub(super) host: String,
    pub(super) pid: u32,
    pub(super) started: Micros,
    pub(super) ended: Option<Micros>,
    pub(super) exit_code: Option<u8>,
    /// Why it failed.
    pub(super) error: Option<String>,
}

impl LastRun {
    pub(super) fn has_succeeded(&self) -> bool {
        self.ended.is_some() && self.error.is_none()
    }
}

impl State {
    fn version(&self) -> u128 {
        let (slot, step) = match &self.run {
            None => (0, 0),
            Some(run) if run.has_succeeded() => (run.slot, u32::MAX),
            Some(run) => (run.slot, 2 * run.attempt.min(MAX_ATTEMPTS) + u32::from(run.ended.is_some())),
        };
        u128::from(slot) << 64 | u128::from(step) << 32 | u128::from(self.revision)
    }

    /// Shortens the error until the note fits.
    fn encode(mut self) -> Result<Note> {
        loop {
            let note = Note::new(self.version(), serde_json::to_vec(&self).expect("text and numbers can be encoded"));
            if note.is_ok() || self.run.as_mut().and_then(|run| run.error.as_mut()?.pop()).is_none() {
                return note;
            }
        }
    }

    fn decode(key: &Key, note: &Note) -> Result<Self> {
        serde_json::from_slice(&note.value).ok().filter(|state: &Self| state.version() == note.version).ok_or_else(
            || {
                let fix = "If no newer version of tenure wrote it, delete it with `tenure jobs forget`";
                Error::new(ErrorKind::Corrupt, format!("the state of the job {key:?} cannot be read. {fix}"))
            },
        )
    }

    pub(super) async fn read(client: &Client, key: &Key) -> Result<Option<Self>> {
        let note = client.client.store.measured(notes(client)?.get(key), client.options.op_timeout).await?;
        note.map(|note| Self::decode(key, &note)).transpose()
    }

    /// The same for display. It needs no right to write.
    pub(super) async fn peek(client: &Client, key: &Key) -> Result<Option<Self>> {
        let note = client.client.store.measured(notes(client)?.peek(key), client.options.op_timeout).await?;
        note.map(|note| Self::decode(key, &note)).transpose()
    }

    /// Writes it, unless the store has a later state. Returns what is stored now.
    pub(super) async fn raise(&self, client: &Client, key: &Key) -> Result<Self> {
        let note = self.clone().encode()?;
        let stored = client.client.store.measured(notes(client)?.raise(key, &note), client.options.op_timeout).await?;
        Self::decode(key, &stored)
    }
}

pub(super) fn notes(client: &Client) -> Result<&dyn NoteStore> {
    client.store().note_store().ok_or_else(|| {
        let fix = "Use another store, or implement `Store::note_store`";
        let kind = client.client.store.kind;
        Error::new(ErrorKind::Unsupported, format!("jobs need notes, and this {kind} store has none. {fix}"))
    })
}
