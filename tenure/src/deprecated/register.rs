//! A store made of a compare-and-swap.

use std::fmt::Debug;

use async_trait::async_trait;

use crate::record::{Inbox, Micros, Notification, NotificationKind, Op, Record, Reply, RequestId};
use crate::store::shared::{Capabilities, Hub, Snapshot, Store, Watch};
use crate::{Error, ErrorKind, Key, Result};

/// How often others may be faster before an operation fails.
const RACES: usize = 1_000;

#[async_trait]
pub trait Register: Debug + Send + Sync + 'static {
    async fn load(&self, key: &Key) -> Result<Loaded>;
    async fn swap(&self, key: &Key, version: u64, value: Vec<u8>, expires: Micros) -> Result<bool>;
    async fn keys(&self) -> Result<Vec<Key>>;
    fn inbox(&self) -> Inbox;
    fn hub(&self) -> &Hub;
    fn push(&self, grant: &Notification);
    async fn ping(&self) -> Result<()>;
    fn traits(&self) -> Traits;
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Loaded {
    pub value: Option<Vec<u8>>,
    pub version: u64,
    pub now: Micros,
}

impl Loaded {
    fn record(&self, key: &Key) -> Result<Record> {
        self.value.as_deref().map_or(Some(Record::default()), Record::from_bytes).ok_or_else(|| {
            let message =
                format!("lock {key:?}: its record is damaged, or of another version. Let it expire, or delete it");
            Error::new(ErrorKind::Corrupt, message)
        })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Traits {
    pub kind: &'static str,
    pub queue: bool,
    pub fence: bool,
    pub push: bool,
    pub durable: bool,
    pub transaction: bool,
    pub stale_reads: bool,
    pub kept_since: u64,
    pub members: u64,
}

#[derive(Debug)]
pub struct Atomic<R>(R);

impl<R> Atomic<R> {
    pub fn new(register: R) -> Self {
        Self(register)
    }
}

#[async_trait]
impl<R: Register> Store for Atomic<R> {
    async fn apply(&self, key: &Key, op: &Op) -> Result<Reply> {
        for _ in 0..RACES {
            let loaded = self.0.load(key).await?;
            let before = loaded.record(key)?;
            let mut record = before.clone();
            let (reply, notifications) = record.apply(op, loaded.now, &self.0.inbox());
            if record == before || self.0.swap(key, loaded.version, record.to_bytes(), record.expires).await? {
                let grants = notifications.iter().filter(|one| matches!(one.kind, NotificationKind::Granted(_)));
                grants.for_each(|grant| self.0.push(grant));
                return Ok(reply);
            }
        }
        Err(Error::new(
            ErrorKind::Unavailable,
            format!("lock {key:?}: others changed it first, {RACES} times. Try again"),
        ))
    }

    async fn read(&self, key: &Key) -> Result<Snapshot> {
        let loaded = self.0.load(key).await?;
        Ok(Snapshot { record: loaded.record(key)?.snapshot_at(loaded.now), now: loaded.now })
    }

    async fn scan(&self) -> Result<Vec<Key>> {
        let mut keys = self.0.keys().await?;
        keys.sort();
        Ok(keys)
    }

    async fn ping(&self) -> Result<()> {
        self.0.ping().await
    }

    fn watch(&self, _key: &Key, id: RequestId) -> Watch {
        self.0.hub().watch(id)
    }

    fn capabilities(&self) -> Capabilities {
        let Traits { kind, queue, fence, push: notifications, durable, stale_reads, kept_since, members, .. } =
            self.0.traits();
        Capabilities {
            queue,
            fence,
            notifications,
            durable,
            stale_reads,
            kept_since,
            members,
            ..Capabilities::new(kind)
        }
    }
}
