//! Notes, at the nodes that decide about the lock of their name.
//!
//! A node never replaces a note by another one of the same version. So at most one value of a version is ever at a majority, and
//! only its writer gets its own note back. A reader takes the highest note of a majority, and writes it back
//! to the nodes that lack it. One that only displays the note writes nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::{BoxFuture, try_join_all};

use super::locks::read::SCAN_TIMEOUT;
use super::members::View;
use super::members::stored::{Membership, members_key};
use super::voters::{Group, Voters};
use super::{Inner, Quorum};
use crate::base::env;
use crate::base::error::{Error, ErrorKind, Result, invalid};
use crate::base::key::Key;
use crate::record::Permits;
use crate::store::shared::{Note, NoteStore, Store};

/// How often a change of members tries to copy the notes, and its pause in between. That is longer than a node rests.
const COPY: (u32, Duration) = (3, Duration::from_millis(2_100));

/// How often a write follows higher notes that others write meanwhile.
const ROUNDS: u32 = 8;

#[async_trait]
impl NoteStore for Quorum {
    async fn get(&self, key: &Key) -> Result<Option<Note>> {
        let voters = self.0.voters(&*self.0.checked_view().await?, key, Permits::ALL);
        let answers = self.0.ask_all(&voters, |store| async move { notes(&*store)?.get(key).await }).await?;
        let found = answers.iter().filter_map(|(node, note)| Some((*node, note.clone()?))).collect();
        let Some(note) = highest(&found, |_| true) else { return Ok(None) };
        if answers.iter().all(|(_, other)| other.as_ref() == Some(note)) {
            return Ok(Some(note.clone()));
        }
        // Otherwise a later reader might find an earlier note.
        let stored = self.0.raise_at(&voters, key, note.clone()).await?;
        Ok(highest(&stored, |_| true).cloned())
    }

    async fn peek(&self, key: &Key) -> Result<Option<Note>> {
        let voters = self.0.voters(&*self.0.checked_view().await?, key, Permits::ALL);
        Ok(highest(&self.0.notes_at(&voters, key).await?, |_| true).cloned())
    }

    async fn raise(&self, key: &Key, note: &Note) -> Result<Note> {
        let inner = &self.0;
        let voters = inner.voters_now(key, Permits::ALL).await?;
        // All writers ask the same node first, and go on with its note. So rivals do not split the nodes among them.
        let mut first = note.clone();
        if voters.nodes().len() > 1
            && let Some(home) = inner.home(inner.by_preference(&inner.view(), key, voters.0[0].members.clone()))
            && let Ok(stored) = inner.query(home, |store| async move { notes(&*store)?.raise(key, note).await }).await
        {
            first = stored;
        }
        let stored = inner.raise_at(&voters, key, first).await?;
        if voters.agree(|node| stored.get(&node) == Some(note)) && highest(&stored, |_| true) == Some(note) {
            return Ok(note.clone());
        }
        highest(&stored, |other| other != note).cloned().ok_or_else(|| unsettled(key))
    }

    async fn list(&self) -> Result<Vec<Key>> {
        let (inner, view) = (&self.0, self.0.checked_view().await?);
        let list = |store: Arc<dyn Store>| async move { notes(&*store)?.list().await };
        let mut names = BTreeSet::new();
        for (node, keys) in inner.ask_all_within(SCAN_TIMEOUT, &inner.voters_for_all_keys(), list).await? {
            // A node of a ring keeps its copies of the notes that have moved on.
            names.extend(keys.into_iter().filter(|key| inner.voters(&view, key, Permits::ALL).nodes().contains(&node)));
        }
        Ok(names.into_iter().collect())
    }

    /// It needs all members, because a single copy would bring the note back. While one is down, it removes nothing.
    async fn remove(&self, key: &Key) -> Result<()> {
        let (inner, what) = (&self.0, "a note is only removed if all members answer");
        let view = inner.read_members(Duration::ZERO).await?;
        view.options.check()?;
        let all = view.voters(|members| members);
        inner.insist(&all);
        let up = inner.ask_all(&all, |store| async move { store.ping().await }).await;
        up.map_err(|error| Error::with_source(error.kind(), format!("{what}: {error}"), error))?;
        let removed = inner.ask_all(&all, |store| async move { notes(&*store)?.remove(key).await }).await;
        removed.map(drop).map_err(|error| partly(what, error))
    }
}

impl Inner {
    async fn checked_view(self: &Arc<Self>) -> Result<Arc<View>> {
        let view = self.fresh_view().await?;
        view.options.check().map(|()| view)
    }

    /// The note at each node that has one, if enough nodes answer.
    async fn notes_at(&self, voters: &Voters, key: &Key) -> Result<BTreeMap<usize, Note>> {
        let found = self.ask_all(voters, |store| async move { notes(&*store)?.get(key).await }).await?;
        Ok(found.into_iter().filter_map(|(node, note)| Some((node, note?))).collect())
    }

    /// Writes the note, or a higher one that a node has, until enough nodes have the highest version. Returns what they have.
    async fn raise_at(&self, voters: &Voters, key: &Key, mut note: Note) -> Result<BTreeMap<usize, Note>> {
        for _ in 0..ROUNDS {
            let written = &note;
            let stored = self.ask_all(voters, |store| async move { notes(&*store)?.raise(key, written).await }).await;
            let stored = BTreeMap::from_iter(stored.map_err(|error| partly("the note may not be stored", error))?);
            note = highest(&stored, |_| true).cloned().unwrap_or(note);
            if voters.agree(|node| stored.get(&node).is_some_and(|other| other.version == note.version)) {
                return Ok(stored);
            }
        }
        Err(unsettled(key))
    }

    /// Deletes the notes of a former member that joins again. They may have been removed since, and would come back.
    pub(super) async fn clear_notes(self: &Arc<Self>, node: usize) -> Result<()> {
        let keys = self.node(node).query(&self.env, SCAN_TIMEOUT, list_if_any).await?;
        let Some(first) = keys.first() else { return Ok(()) };
        if !self.record_at(node, &members_key()).await?.record.holders.iter().any(|one| Membership::read(one).is_some())
        {
            let name = &self.node(node).name;
            return Err(invalid(format!(
                "{name} cannot become a member, because it has the state of jobs such as {first:?}, which would mix with ours. Use \
                 an empty server, or run `tenure jobs forget` on that one"
            )));
        }
        for key in &keys {
            // This process may have been held up while another one added the node.
            if self.fresh_view().await?.nodes().contains(&node) {
                break;
            }
            self.query(node, |store| async move { notes(&*store)?.remove(key).await }).await?;
        }
        Ok(())
    }

    /// Copies all notes to the nodes that have them after a change. Clients write to both groups meanwhile.
    pub(super) fn copy_notes<'a>(&'a self, both: &'a View, after: &'a View) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let mut sources = if self.is_ring { both.voters(|members| members) } else { both.majority() };
            for _ in 1..COPY.0 {
                match self.copy_from(&sources, after).await {
                    Err(error) if error.is_transient() => self.env.sleep(COPY.1).await,
                    result => return result,
                }
            }
            if self.is_ring {
                // A dead node must be able to leave. One that stays gives up keys only to nodes that join.
                let staying = after.nodes();
                let is_joined = both.groups.iter().any(|group| staying.iter().any(|node| !group.contains(node)));
                let is_needed = |node: &usize| self.node(*node).is_well() || (is_joined && staying.contains(node));
                let (needed, dead): (Vec<usize>, Vec<usize>) = both.nodes().into_iter().partition(is_needed);
                for node in dead {
                    let (node, line) =
                        (self.node(node).name.clone(), "the notes of a node that does not answer were not copied");
                    env::log(tracing::Level::WARN, move || tracing::warn!(%node, "{line}"));
                }
                sources = all_of(needed);
            }
            self.copy_from(&sources, after).await
        })
    }

    async fn copy_from(&self, sources: &Voters, after: &View) -> Result<()> {
        let mut found: BTreeMap<Key, Vec<usize>> = BTreeMap::new();
        for (node, keys) in self.ask_all_within(SCAN_TIMEOUT, sources, list_if_any).await? {
            keys.into_iter().for_each(|key| found.entry(key).or_default().push(node));
        }
        while !found.is_empty() {
            let some = std::iter::from_fn(|| found.pop_first()).take(16);
            let copies: Vec<_> = some.map(|(key, nodes)| self.copy_note(key, nodes, after)).collect();
            try_join_all(copies).await?;
        }
        Ok(())
    }

    async fn copy_note(&self, key: Key, from: Vec<usize>, after: &View) -> Result<()> {
        let found = self.notes_at(&all_of(from), &key).await?;
        let Some(note) = highest(&found, |_| true) else { return Ok(()) };
        self.raise_at(&self.voters(after, &key, Permits::ALL), &key, note.clone()).await.map(drop)
    }
}

async fn list_if_any(store: Arc<dyn Store>) -> Result<Vec<Key>> {
    let Some(notes) = store.note_store() else { return Ok(Vec::new()) };
    // A database may have no table for notes yet.
    notes.list().await.or_else(|error| if error.kind() == ErrorKind::Missing { Ok(Vec::new()) } else { Err(error) })
}

fn all_of(members: Vec<usize>) -> Voters {
    Voters(vec![Group { votes: members.len(), members }])
}

fn notes(store: &dyn Store) -> Result<&dyn NoteStore> {
    store.note_store().ok_or_else(|| Error::new(ErrorKind::Unsupported, "this store has no notes, which jobs need"))
}

/// The note with the highest version. Among rivals, it is the one that most nodes have.
fn highest(notes: &BTreeMap<usize, Note>, counts: impl Fn(&Note) -> bool) -> Option<&Note> {
    let copies = |note: &Note| notes.values().filter(|other| *other == note).count();
    notes.values().filter(|note| counts(note)).max_by_key(|note| (note.version, copies(note)))
}

/// The error of a write that some nodes may have carried out.
fn partly(what: &str, error: Error) -> Error {
    let kind = if error.is_transient() { ErrorKind::NoReply } else { error.kind() };
    Error::with_source(kind, format!("{what}: {error}"), error)
}

fn unsettled(key: &Key) -> Error {
    Error::new(
        ErrorKind::NoReply,
        format!("the note {key:?} may not be stored, because others keep writing it. Try again"),
    )
}
