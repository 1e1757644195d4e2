//! The transactions and sagas that this process is running. Recovery leaves them alone.

use std::collections::BTreeSet;

use tenure::Guard;
use tenure::internals::{Mutex, client_address};

static RUNNING: Mutex<BTreeSet<Key>> = Mutex::new(BTreeSet::new());

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    /// The memory address of the client that holds the lock. It distinguishes the clients of this process.
    client: usize,
    /// The id of the transaction, or of the saga's run.
    id: String,
}

impl Key {
    fn new(guard: &Guard, id: String) -> Self {
        Self { client: client_address(guard), id }
    }
}

/// The mark that a transaction or the run of a saga is running. Dropping it removes the mark.
pub(crate) struct Running(Key);

impl Running {
    pub(crate) fn mark(guard: &Guard, id: String) -> Self {
        let key = Key::new(guard, id);
        RUNNING.lock().insert(key.clone());
        Self(key)
    }

    /// Whether the client of `guard` is running the transaction or the saga's run with this id.
    pub(crate) fn is_marked(guard: &Guard, id: String) -> bool {
        RUNNING.lock().contains(&Key::new(guard, id))
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        RUNNING.lock().remove(&self.0);
    }
}
