//! The transactions and sagas that this process is running. Recovery leaves them alone.

use std::collections::BTreeSet;

use tenure::Guard;
use tenure::internals::client_address;
use tenure::internals::{Mutex, MutexGuard};

/// For each, the address of the client that holds its lock, and its id.
static ALL: Mutex<BTreeSet<(usize, String)>> = Mutex::new(BTreeSet::new());

/// A transaction or the run of a saga that lasts until this is dropped.
pub(crate) struct Running((usize, String));

impl Running {
    pub(crate) fn new(guard: &Guard, id: String) -> Self {
        let entry = (client_address(guard), id);
        all().insert(entry.clone());
        Self(entry)
    }

    pub(crate) fn includes(guard: &Guard, id: String) -> bool {
        all().contains(&(client_address(guard), id))
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        all().remove(&self.0);
    }
}

fn all() -> MutexGuard<'static, BTreeSet<(usize, String)>> {
    ALL.lock()
}
