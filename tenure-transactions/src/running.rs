//! The transactions and sagas that this process is running. Recovery leaves them alone.

use std::collections::BTreeSet;

use tenure::Guard;
use tenure::internals::{Mutex, client_address};

static ALL: Mutex<BTreeSet<Key>> = Mutex::new(BTreeSet::new());

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    /// The address of the client that holds the lock.
    client: usize,
    /// The id of the transaction, or of the saga's run.
    id: String,
}

impl Key {
    fn new(guard: &Guard, id: String) -> Self {
        Self { client: client_address(guard), id }
    }
}

/// Marks a transaction or the run of a saga as running, until this is dropped.
pub(crate) struct Running(Key);

impl Running {
    pub(crate) fn new(guard: &Guard, id: String) -> Self {
        let key = Key::new(guard, id);
        ALL.lock().insert(key.clone());
        Self(key)
    }

    /// Whether the client of `guard` is running the transaction or the saga's run with this id.
    pub(crate) fn includes(guard: &Guard, id: String) -> bool {
        ALL.lock().contains(&Key::new(guard, id))
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        ALL.lock().remove(&self.0);
    }
}
