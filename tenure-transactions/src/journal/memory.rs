use std::collections::BTreeMap;
use std::sync::Arc;

use async_trait::async_trait;
use tenure::Result;
use tenure::internals::Env;
use tenure::internals::Mutex;

use super::{Entry, Journal, Keep, Written};
use crate::micros;

/// A journal in the memory of this process, for tests. Clones share it.
#[derive(Clone, Debug)]
pub struct MemoryJournal {
    env: Env,
    /// With the times at which they expire.
    entries: Arc<Mutex<Entries>>,
}

type Entries = BTreeMap<String, (Entry, Option<u64>)>;

impl MemoryJournal {
    /// An empty journal.
    pub fn new() -> Self {
        Self { env: Env::system(), entries: Arc::default() }
    }

    /// An empty journal with this clock.
    #[cfg(feature = "internals")]
    pub fn with_env(env: Env) -> Self {
        Self { env, entries: Arc::default() }
    }

    /// Runs `work` on the entries that have not expired, with the time.
    fn with<T>(&self, work: impl FnOnce(&mut Entries, u64) -> T) -> T {
        let now = self.env.wall();
        let mut entries = self.entries.lock();
        entries.retain(|_, (_, expires)| expires.is_none_or(|expires| now < expires));
        work(&mut entries, now)
    }
}

impl Default for MemoryJournal {
    fn default() -> Self {
        Self::new()
    }
}

#[async_trait]
impl Journal for MemoryJournal {
    async fn load(&self, id: &str) -> Result<Option<Entry>> {
        Ok(self.with(|entries, _| entries.get(id).map(|(entry, _)| entry.clone())))
    }

    async fn write(&self, id: &str, expected: Option<u64>, value: &[u8], keep: Keep) -> Result<Written> {
        Ok(self.with(|entries, now| {
            let present = entries.get(id).map(|(entry, _)| entry.version);
            if present != expected {
                return Written::Conflict;
            }
            let version = present.unwrap_or(0) + 1;
            let expires = match keep {
                Keep::UntilForgotten => None,
                Keep::For(time) => Some(now.saturating_add(micros(time))),
            };
            let entry = Entry { id: id.to_owned(), version, value: value.to_vec() };
            entries.insert(id.to_owned(), (entry, expires));
            Written::Done(version)
        }))
    }

    async fn forget(&self, id: &str, expected: u64) -> Result<bool> {
        Ok(self.with(|entries, _| {
            let found = entries.get(id).is_some_and(|(entry, _)| entry.version == expected);
            found && entries.remove(id).is_some()
        }))
    }

    async fn list(&self) -> Result<Vec<Entry>> {
        Ok(self.with(|entries, _| entries.values().map(|(entry, _)| entry.clone()).collect()))
    }

    async fn unsettled(&self) -> Result<Vec<Entry>> {
        let unsettled = |entries: &mut Entries, _| {
            entries.values().filter(|(_, expires)| expires.is_none()).map(|(entry, _)| entry.clone()).collect()
        };
        Ok(self.with(unsettled))
    }

    /// This project's tests need no disk.
    #[cfg(feature = "internals")]
    async fn require_durable(&self) -> Result<()> {
        Ok(())
    }

    fn location(&self) -> String {
        "memory".to_owned()
    }
}
