//! A [companion](super::companion) of which this machine keeps a copy, so that it can go on while the store refuses its
//! writes.

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::companion::{Companion, Part, ReadFor};
use super::state::{MAX_ROUNDS, contended};
use crate::base::error::Result;
use crate::base::key::Key;
use crate::base::sync::Mutex;
use crate::client::client::Client;

/// A companion with our changes to it. If the store refuses them, they stay until somebody writes the note.
#[derive(Debug, Default)]
pub(in crate::job) struct Kept<T> {
    local: Mutex<Local<T>>,
}

#[derive(Debug, Default)]
struct Local<T> {
    /// The version of the note on which `data` is based.
    version: u128,
    data: T,
    /// Whether the store lacks our changes.
    is_unwritten: bool,
}

impl<T: Clone + Default + PartialEq + Serialize + DeserializeOwned> Kept<T> {
    /// Our copy. It does not ask the store.
    pub(in crate::job) fn local_copy(&self) -> T {
        self.local.lock().data.clone()
    }

    /// Reads the note, and writes our earlier changes if the store still lacks them.
    pub(in crate::job) async fn sync(&self, client: &Client, job: &Key, part: Part) -> Result<()> {
        self.change(client, job, part, |_| ()).await
    }

    /// Reads the note, changes it, and writes it if it differs. Our copy has the change even if the store fails.
    ///
    /// If another write comes first, it calls `change` again, and only the last call counts.
    pub(in crate::job) async fn change(
        &self,
        client: &Client,
        job: &Key,
        part: Part,
        mut change: impl FnMut(&mut T),
    ) -> Result<()> {
        let mut stored = match Companion::<T>::read(client, job, part, ReadFor::Decision).await {
            Ok(stored) => stored,
            Err(error) => {
                // A later call writes the change.
                let mut local = self.local.lock();
                change(&mut local.data);
                local.is_unwritten = true;
                return Err(error);
            }
        };

        for _ in 0..MAX_ROUNDS {
            let mut new = self.unwritten_changes_to(stored.version()).unwrap_or_else(|| stored.data.clone());
            change(&mut new);

            // The write may fail, so we first save the change in our copy.
            *self.local.lock() = Local { version: stored.version(), data: new.clone(), is_unwritten: true };
            if new != stored.data {
                let is_written = stored.write_and_reload(client, &new).await?;
                if !is_written {
                    continue;
                }
            }

            *self.local.lock() = Local { version: stored.version(), data: new, is_unwritten: false };
            return Ok(());
        }
        Err(contended(job))
    }

    /// Our data, if it has changes to that version which the store lacks.
    fn unwritten_changes_to(&self, version: u128) -> Option<T> {
        let local = self.local.lock();
        if local.is_unwritten && local.version == version { Some(local.data.clone()) } else { None }
    }
}
