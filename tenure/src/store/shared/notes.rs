//! Notes: a small value beside a lock that does not expire, and whose version only rises. Jobs keep their state in
//! them.

use async_trait::async_trait;
use bytes::Bytes;

use crate::base::error::{Result, invalid};
use crate::base::key::Key;

/// A value that outlasts the holds of its lock.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Note {
    /// Only a note with a higher version replaces this one.
    pub version: u128,
    /// At most [`Note::MAX`] bytes. The store does not look into them.
    pub value: Bytes,
}

impl Note {
    /// The longest value, in bytes.
    pub const MAX: usize = 1024;

    /// A note with that version and value.
    ///
    /// # Errors
    ///
    /// [`Invalid`](crate::ErrorKind::Invalid) if the value is too long.
    pub fn new(version: u128, value: impl Into<Bytes>) -> Result<Self> {
        let value = value.into();
        if value.len() > Self::MAX {
            return Err(invalid(format!("the note has {} bytes: give it at most {}", value.len(), Self::MAX)));
        }
        Ok(Self { version, value })
    }
}

/// The notes of a store. See [`Store::note_store`](crate::store::Store::note_store).
///
/// A store keeps notes as durably as it can, and never reads them from a replica. Errors mean the same as those of a
/// [`Store`](crate::store::Store).
///
/// # Cancel safety
///
/// A write whose future is dropped is carried out as a whole, then or later, or never. Repeating it is safe.
#[async_trait]
pub trait NoteStore: Send + Sync {
    /// The note of that name.
    async fn get(&self, key: &Key) -> Result<Option<Note>>;

    /// The same for display. It never writes, so in a quorum a later call may return an earlier note, if a write was
    /// cut short.
    async fn peek(&self, key: &Key) -> Result<Option<Note>> {
        self.get(key).await
    }

    /// Writes the note, in one atomic step, if there is none or its version is higher. Returns the note that is stored
    /// now.
    async fn raise(&self, key: &Key, note: &Note) -> Result<Note>;

    /// The names of all notes, sorted.
    async fn list(&self) -> Result<Vec<Key>>;

    /// Deletes the note, if there is one.
    async fn remove(&self, key: &Key) -> Result<()>;
}
