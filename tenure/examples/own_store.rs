//! A store of your own, in one file on the disk: load the record, apply the operation, write it back.
//!
//! Run it with `cargo run -p tenure --example own_store`. `tests/stores` checks every promise of a store on it.

#![allow(clippy::disallowed_methods, reason = "an example takes the time from the system")]

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::PathBuf;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use async_trait::async_trait;
use tenure::store::{
    Acquire, Capabilities, Entry, Hub, Inbox, Micros, Op, Outcome, Permits, Record, Reply, RequestId, Snapshot, Store,
    Watch,
};
use tenure::{Client, Error, ErrorKind, Key, Result};

/// All records in one file, for the processes of one machine. Each change writes the whole file, so it is for a few locks.
#[derive(Debug)]
pub(crate) struct OneFile {
    path: PathBuf,
    hub: Hub,
}

type Records = BTreeMap<String, Record>;

impl OneFile {
    pub(crate) fn new(path: impl Into<PathBuf>) -> Self {
        Self { path: path.into(), hub: Hub::new() }
    }

    /// Loads all records. The file is always replaced as a whole, so reading needs no lock.
    fn load(&self) -> Result<Records> {
        match fs::read(&self.path) {
            Ok(bytes) => rmp_serde::from_slice(&bytes).map_err(|error| self.failed(error)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Records::new()),
            Err(error) => Err(self.failed(error)),
        }
    }

    fn save(&self, records: &Records) -> Result<()> {
        let new = self.path.with_extension("new");
        let bytes = rmp_serde::to_vec(records).map_err(|error| self.failed(error))?;
        fs::write(&new, bytes).and_then(|()| fs::rename(&new, &self.path)).map_err(|error| self.failed(error))
    }

    /// Excludes other processes until the returned file is closed, also by the end of this process.
    fn exclude_others(&self) -> Result<File> {
        let file = File::create(self.path.with_extension("lock")).map_err(|error| self.failed(error))?;
        file.lock().map_err(|error| self.failed(error))?;
        Ok(file)
    }

    fn failed(&self, error: impl std::error::Error + Send + Sync + 'static) -> Error {
        Error::with_source(ErrorKind::Unavailable, format!("{}: {error}", self.path.display()), error)
    }
}

fn now() -> Micros {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_micros() as Micros
}

#[async_trait]
impl Store for OneFile {
    async fn apply(&self, key: &Key, op: &Op) -> Result<Reply> {
        let lock = self.exclude_others()?;
        let (mut records, now) = (self.load()?, now());
        records.retain(|_, record| record.expires > now);
        let record = records.entry(key.as_str().to_owned()).or_default();
        // Other processes cannot be notified here, so the inbox is empty.
        let (reply, grants) = record.apply(op, now, &Inbox::from(""));
        self.save(&records)?;
        drop(lock);
        grants.iter().for_each(|grant| self.hub.deliver(grant));
        Ok(reply)
    }

    async fn read(&self, key: &Key) -> Result<Snapshot> {
        let now = now();
        let record = self.load()?.remove(key.as_str()).unwrap_or_default().snapshot_at(now);
        Ok(Snapshot { record, now })
    }

    async fn scan(&self) -> Result<Vec<Key>> {
        let now = now();
        let records = self.load()?.into_iter().filter(|(_, record)| record.expires > now);
        records.map(|(name, _)| Key::new(name)).collect()
    }

    fn watch(&self, _key: &Key, id: RequestId) -> Watch {
        self.hub.watch(id)
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities { notifications: false, ..Capabilities::new("one-file") }
    }
}

#[tokio::main]
async fn main() -> Result<()> {
    let client = Client::new(OneFile::new(std::env::temp_dir().join("tenure-example")));
    let guard = client.lock("nightly-report").ttl(Duration::from_secs(30)).await?;
    println!("held under fence {}", guard.fence());

    // You can also try a store without a client: read a record, and send an operation.
    let (store, key) = (client.store(), Key::new("nightly-report")?);
    for Entry { id, until, .. } in store.read(&key).await?.record.holders {
        println!("the request {id} holds the lock until {until}");
    }
    let rival = Acquire::new(RequestId::new(1), Permits::EXCLUSIVE, Duration::from_secs(1));
    match store.apply(&key, &Op::Acquire(rival)).await?.outcome {
        Outcome::Busy { retry_in, .. } => println!("a rival should ask again in {retry_in:?}"),
        other => println!("a rival got {other:?}"),
    }
    guard.release().await
}
