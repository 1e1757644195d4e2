//! One note that many tasks of a client wait for. Only one of them reads the store, so the traffic does not grow with their number.

use std::convert::Infallible;
use std::future::pending;
use std::time::Duration;

use tokio::sync::{Mutex, watch};

use crate::base::env::{Env, Moment};
use crate::base::error::Result;
use crate::store::shared::Note;

#[derive(Debug, Default)]
pub(crate) struct NoteWatch {
    latest: watch::Sender<Option<Note>>,
    /// The task that holds this mutex reads the store.
    next_read: Mutex<Moment>,
    is_shared_by_all: bool,
}

impl NoteWatch {
    /// A watch that all clients of a store share. It learns of each write by [`set`](Self::set), and never reads the store.
    pub(crate) fn shared_by_all() -> Self {
        Self { is_shared_by_all: true, ..Self::default() }
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<Option<Note>> {
        self.latest.subscribe()
    }

    pub(crate) fn set(&self, note: Option<Note>) {
        self.latest.send_if_modified(|latest| std::mem::replace(latest, note) != *latest);
    }

    /// Reads the note at that interval, unless another task does. When this future is dropped, another task takes over.
    pub(crate) async fn poll<F>(&self, env: &Env, interval: Duration, read: impl Fn() -> F) -> Infallible
    where
        F: Future<Output = Result<Option<Note>>>,
    {
        if self.is_shared_by_all {
            return pending().await;
        }
        let mut next_read = self.next_read.lock().await;
        loop {
            env.sleep_until(*next_read).await;
            if let Ok(note) = read().await {
                self.set(note);
            }
            *next_read = env.now() + interval;
        }
    }
}
