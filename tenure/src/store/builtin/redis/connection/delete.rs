//! The *conditional delete* of newer servers deletes a key only if it has a given value. That releases a lock without
//! the script.
//!
//! The command needs the whole value, and a hold does not keep it. So a session remembers the values of the latest
//! locks that it took, in a table of a fixed size. If the lock has another value by now, the command changes nothing,
//! and the script follows.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use redis::{Cmd, Value};

use super::role::Identity;
use crate::base::sync::{Mutex, MutexGuard};
use crate::record::RequestId;
use crate::store::builtin::redis::errors;

/// A longer value is not remembered.
const LONGEST_VALUE: usize = 512;
/// The table has one entry for each value of the last byte of a request's id.
const ENTRIES: usize = 256;

/// The conditional delete of one session.
pub(crate) struct ConditionalDelete {
    is_valkey: bool,
    /// The server has the command, and has not refused it.
    is_usable: AtomicBool,
    /// It is empty if the server lacks the command.
    table: Vec<Mutex<Entry>>,
}

#[derive(Default)]
struct Entry {
    /// The request that took a lock with this value; `None` if the entry is unused.
    id: Option<RequestId>,
    value: Vec<u8>,
}

impl ConditionalDelete {
    pub(crate) fn for_server(server: &Identity) -> Self {
        let version: Vec<u32> = server.version.split('.').map_while(|number| number.parse().ok()).collect();
        // Valkey has `DELIFEQ` since 9.0, and Redis has `DELEX` since 8.4.
        let first_version_with_command = if server.is_valkey() { vec![9, 0] } else { vec![8, 4] };
        let has_command = version >= first_version_with_command;

        let mut table = Vec::new();
        if has_command {
            table.resize_with(ENTRIES, Mutex::default);
        }
        Self { is_valkey: server.is_valkey(), is_usable: AtomicBool::new(has_command), table }
    }

    pub(crate) fn is_usable(&self) -> bool {
        self.is_usable.load(Relaxed)
    }

    /// The entry that this request shares with others. `None` if the command is not usable.
    fn entry(&self, id: RequestId) -> Option<MutexGuard<'_, Entry>> {
        if !self.is_usable() {
            return None;
        }
        let [.., last_byte] = *id.as_bytes();
        Some(self.table.get(usize::from(last_byte))?.lock())
    }

    pub(crate) fn remember_value_of(&self, id: RequestId, value: &[u8]) {
        if value.len() > LONGEST_VALUE {
            return;
        }
        if let Some(mut entry) = self.entry(id) {
            entry.id = Some(id);
            value.clone_into(&mut entry.value);
        }
    }

    /// Forgets a value that has changed. Then the release needs no second round trip.
    pub(crate) fn forget_value_of(&self, id: RequestId) {
        if let Some(mut entry) = self.entry(id)
            && entry.id == Some(id)
        {
            entry.id = None;
        }
    }

    /// The command that releases a lock, if its value is known. This forgets the value.
    pub(crate) fn take_command(&self, lock: &str, id: RequestId) -> Option<Cmd> {
        let mut entry = self.entry(id)?;
        // Requests share the entries of the table, so a later request may have overwritten this one's value.
        if entry.id != Some(id) {
            return None;
        }
        entry.id = None;

        let max_words = 4;
        let max_keyword_bytes = 16;
        let mut command = Cmd::with_capacity(max_words, max_keyword_bytes + lock.len() + entry.value.len());
        if self.is_valkey {
            command.arg("DELIFEQ").arg(lock).arg(&entry.value);
        } else {
            command.arg("DELEX").arg(lock).arg("IFEQ").arg(&entry.value);
        }
        Some(command)
    }

    /// Stops using the command if its reply shows that the server lacks the command, or that the user lacks the right.
    pub(crate) fn disable_if_refused(&self, reply: &Value) {
        let Value::ServerError(error) = reply else { return };
        let may_be_refusal = matches!(error.code(), "NOPERM" | "ERR") || errors::may_have_run(error);
        if may_be_refusal && !is_about_the_key(reply) {
            self.is_usable.store(false, Relaxed);
        }
    }
}

/// Whether the delete was refused because this key has another type, or is denied to the user.
pub(crate) fn is_about_the_key(reply: &Value) -> bool {
    let Value::ServerError(error) = reply else { return false };
    let detail = error.details().unwrap_or_default();
    detail.contains("string type") || (error.code() == "NOPERM" && detail.contains("to access"))
}
