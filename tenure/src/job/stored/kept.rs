//! A locally cached [companion](super::companion), which lets a machine keep working while the store refuses writes.

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::companion::{Companion, Part, ReadFor};
use super::notes::{MAX_ROUNDS, contended};
use crate::base::error::Result;
use crate::base::key::Key;
use crate::base::sync::Mutex;
use crate::client::client::Client;

/// A companion plus our changes. If the store refuses them, we keep them until someone writes the note.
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
    /// Returns our copy without contacting the store.
    pub(in crate::job) fn local_copy(&self) -> T {
        self.local.lock().data.clone()
    }

    /// Reads the note, and writes our earlier changes if the store still lacks them.
    pub(in crate::job) async fn sync(&self, client: &Client, job: &Key, part: Part) -> Result<()> {
        self.change(client, job, part, |_| ()).await
    }

    /// Reads the note, changes it, and writes it back if it differs. Our copy gets the change even if the store fails.
    ///
    /// After a lost race, `change` is called again, and only the last call counts.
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

            // The write may fail, so save the change locally first.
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

    /// Returns our data if it has unwritten changes based on `version`.
    fn unwritten_changes_to(&self, version: u128) -> Option<T> {
        let local = self.local.lock();
        if local.is_unwritten && local.version == version { Some(local.data.clone()) } else { None }
    }
}
