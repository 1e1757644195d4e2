//! Reads ahead for a listing, so that a store that can batch reads gets two requests for hundreds of jobs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::companion::Part;
use super::notes::notes_of;
use super::state::State;
use crate::base::error::Result;
use crate::base::key::Key;
use crate::client::client::Client;
use crate::client::info::LockInfo;
use crate::store::{Note, Store, ask};

/// The companions that a job's display starts from.
const PARTS: [Part; 4] = [Part::Pause, Part::Source, Part::Gaps, Part::Conflict];

/// What is already known about some jobs. The default knows nothing.
#[derive(Default)]
pub(super) struct Batch {
    notes: BTreeMap<Key, Option<Note>>,
    /// The states whose latest attempt has either ended or was seen holding the lock.
    uninterrupted: BTreeMap<Key, State>,
}

/// What a [`Batch`] knows about one note.
pub(super) enum Lookup<'a> {
    Found(&'a Note),
    Missing,
    /// The caller has to ask the store.
    Unread,
}

impl Batch {
    /// `companions` are all the companions that the store has listed. The others count as missing without a read.
    pub(super) async fn read(client: &Client, jobs: &[Key], companions: &BTreeSet<Key>) -> Result<Self> {
        let mut batch = Self::default();
        let mut wanted = jobs.to_vec();
        for job in jobs {
            for key in PARTS.map(|part| part.key(job)) {
                if companions.contains(&key) {
                    wanted.push(key);
                } else {
                    batch.notes.insert(key, None);
                }
            }
        }

        let wanted = Arc::<[Key]>::from(wanted);
        let peek = move |store: Arc<dyn Store>| {
            let wanted = wanted.clone();
            async move { notes_of(&*store)?.peek_batch(&wanted).await }
        };
        batch.notes.extend(ask::list(&client.core.store, client.options.op_timeout, peek).await?);
        batch.find_uninterrupted(client, jobs).await?;
        Ok(batch)
    }

    /// Leaves out a damaged state and an attempt that seems interrupted, because both need a closer look.
    async fn find_uninterrupted(&mut self, client: &Client, jobs: &[Key]) -> Result<()> {
        let mut unfinished = BTreeMap::new();
        for job in jobs {
            let Some(Some(note)) = self.notes.get(job) else { continue };
            let Ok(state) = State::decode(job, note) else { continue };
            if state.run.as_ref().is_some_and(|run| !run.has_ended()) {
                unfinished.insert(job.clone(), state);
            } else {
                self.uninterrupted.insert(job.clone(), state);
            }
        }
        if unfinished.is_empty() {
            return Ok(());
        }

        let keys = unfinished.keys().cloned().collect();
        let locks = LockInfo::read_batch(&client.core.store, keys, client.options.op_timeout).await?;
        for lock in locks.into_iter().flatten() {
            let Some((job, state)) = unfinished.remove_entry(&Key::new(lock.name.as_str())?) else { continue };
            let attempt = state.run.as_ref().and_then(|run| run.holder());
            if lock.holders.iter().any(|holder| Some(holder.id.without_attempt()) == attempt) {
                self.uninterrupted.insert(job, state);
            }
        }
        Ok(())
    }

    pub(super) fn uninterrupted_state(&self, job: &Key) -> Option<State> {
        self.uninterrupted.get(job).cloned()
    }

    pub(super) fn companion(&self, job: &Key, part: Part) -> Lookup<'_> {
        match self.notes.get(&part.key(job)) {
            Some(Some(note)) => Lookup::Found(note),
            Some(None) => Lookup::Missing,
            None => Lookup::Unread,
        }
    }
}
