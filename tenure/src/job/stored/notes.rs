//! Requests for a job's notes, and the errors that they share.

use futures_util::future::BoxFuture;

use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::Key;
use crate::client::client::Client;
use crate::store::{Note, NoteStore, Store, ask};

/// How many times a change is tried if it keeps losing to other writes.
pub(in crate::job) const MAX_ROUNDS: u32 = 16;

/// Runs `operation` on the store's notes for `key`, and a second time if the server closes the connection. The timeout
/// is the client's `op_timeout`, extended while the store is slow. Fails if the store doesn't support notes.
pub(in crate::job) fn with_notes<'a, T: Send + 'static>(
    client: &'a Client,
    key: &'a Key,
    operation: impl for<'b> Fn(&'b dyn NoteStore, &'b Key) -> BoxFuture<'b, Result<T>> + Send + Sync + 'static,
) -> BoxFuture<'a, Result<T>> {
    let limit = client.options.op_timeout;
    let client_store = &client.core.store;
    ask::for_job_with_timeout(client_store, key, limit, move |store, key| {
        let notes = notes_of(store);
        match notes {
            Ok(notes) => operation(notes, key),
            Err(unsupported) => Box::pin(async { Err(unsupported) }),
        }
    })
}

/// Calls [`NoteStore::poll`] [in the background](ask::in_background).
pub(in crate::job) fn poll_note<'a>(client: &'a Client, key: &'a Key) -> BoxFuture<'a, Result<Option<Note>>> {
    ask::in_background(&client.core.store, key, client.options.op_timeout, |store, key| {
        Box::pin(async move { notes_of(store)?.poll(key).await })
    })
}

pub(in crate::job) async fn raise_note(client: &Client, key: &Key, note: Note) -> Result<Note> {
    with_notes(client, key, move |notes, key| {
        let note = note.clone();
        Box::pin(async move { notes.raise(key, &note).await })
    })
    .await
}

pub(in crate::job) fn unreadable(key: &Key) -> Error {
    let fix = "If no newer version of tenure wrote it, delete it with `tenure jobs forget`";
    Error::new(ErrorKind::Corrupt, format!("the state of the job {key:?} cannot be read. {fix}"))
}

pub(in crate::job) fn is_unreadable(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::Corrupt | ErrorKind::Foreign)
}

/// The error for a change that lost to other writes [`MAX_ROUNDS`] times.
pub(in crate::job) fn contended(key: &Key) -> Error {
    let message = format!("the job {key:?} was not changed, because others keep changing it. Try again");
    Error::new(ErrorKind::Unavailable, message)
}

pub(in crate::job) fn check_has_notes(client: &Client) -> Result<()> {
    notes_of(&**client.store())?;
    Ok(())
}

pub(in crate::job) fn notes_of(store: &dyn Store) -> Result<&dyn NoteStore> {
    store.note_store().ok_or_else(|| {
        let fix = "Use another store, or implement `Store::note_store`";
        let kind = store.capabilities().kind;
        Error::new(ErrorKind::Unsupported, format!("jobs need notes, and this {kind} store has none. {fix}"))
    })
}
