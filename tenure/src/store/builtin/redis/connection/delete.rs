//! Newer servers can delete a key only if it has a given value. That releases a lock without the script.
//!
//! The command needs the whole value, and a hold does not keep it. So a session remembers the values of the latest locks that it
//! took, in a table of a fixed size. If the lock has another value by now, the command changes nothing, and the script follows.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use redis::{Cmd, Value};

use super::role::Identity;
use crate::base::sync::{Mutex, MutexGuard};
use crate::record::RequestId;

/// A longer value is not remembered.
const LONGEST: usize = 512;

/// The conditional delete of one session.
pub(crate) struct Delete {
    is_valkey: bool,
    /// The server has the command, and has not refused it.
    is_usable: AtomicBool,
    values: Vec<Mutex<(Option<RequestId>, Vec<u8>)>>,
}

impl Delete {
    pub(crate) fn of(server: &Identity) -> Self {
        let version: Vec<u32> = server.version.split('.').map_while(|number| number.parse().ok()).collect();
        let is_usable = version >= if server.is_valkey { vec![9, 0] } else { vec![8, 4] };
        let values = (0..if is_usable { 256 } else { 0 }).map(|_| Mutex::default()).collect();
        Self { is_valkey: server.is_valkey, is_usable: is_usable.into(), values }
    }

    pub(crate) fn is_usable(&self) -> bool {
        self.is_usable.load(Relaxed)
    }

    fn entry(&self, id: RequestId) -> Option<MutexGuard<'_, (Option<RequestId>, Vec<u8>)>> {
        let entry = self.values.get(usize::from(id.as_bytes()[15])).filter(|_| self.is_usable())?;
        Some(entry.lock())
    }

    /// Remembers the value with which a request takes a lock.
    pub(crate) fn remember(&self, id: RequestId, value: &[u8]) {
        if let Some(mut entry) = self.entry(id).filter(|_| value.len() <= LONGEST) {
            entry.0 = Some(id);
            value.clone_into(&mut entry.1);
        }
    }

    /// Forgets a value that has changed. Then the release needs no second round trip.
    pub(crate) fn forget(&self, id: RequestId) {
        if let Some(mut entry) = self.entry(id) {
            entry.0.take_if(|known| *known == id);
        }
    }

    /// The command that releases a lock, if its value is known.
    pub(crate) fn command(&self, lock: &str, id: RequestId) -> Option<Cmd> {
        let mut entry = self.entry(id)?;
        entry.0.take_if(|known| *known == id)?;
        let mut command = Cmd::with_capacity(4, 16 + lock.len() + entry.1.len());
        match self.is_valkey {
            true => command.arg("DELIFEQ").arg(lock).arg(&entry.1),
            false => command.arg("DELEX").arg(lock).arg("IFEQ").arg(&entry.1),
        };
        Some(command)
    }

    /// Whether the command has deleted the key. If the server lacks the command, or the user the right, the session stops using it.
    pub(crate) fn has_deleted(&self, reply: &Value) -> bool {
        if let Value::ServerError(error) = reply {
            let is_about_the_key =
                error.details().is_some_and(|why| why.contains("string type") || why.contains("to access"));
            if matches!(error.code(), "NOPERM" | "ERR") && !is_about_the_key {
                self.is_usable.store(false, Relaxed);
            }
        }
        *reply == Value::Int(1)
    }
}
