//! A lock as etcd has it: a clock, and a record for each request, of which the lock's record is made.

use std::collections::HashMap;

use etcd_client::{GetOptions, KeyValue, TxnOp, TxnOpResponse, TxnResponse};
use siphasher::sip::SipHasher13;

use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::Key;
use crate::record::{Entry, Micros, Op, Record, RequestId};

/// The keys of a lock.
#[derive(Clone)]
pub(crate) struct Keys {
    /// The keys of all requests begin with it.
    pub(crate) folder: String,
    pub(super) clock: String,
}

/// The number of clocks, which stay for ever. Locks with the same clock delay each other a little.
const CLOCKS: u64 = 1024;
/// How many requests of a lock an operation reads at first.
const SAMPLE: i64 = 32;
/// How many a renewal reads. It never reads more.
const RENEWAL_SAMPLE: i64 = 8;

impl Keys {
    pub(crate) fn new(prefix: &str, lock: &Key) -> Self {
        let name = lock.as_str().replace('%', "%25").replace('/', "%2F");
        let clock = SipHasher13::new().hash(lock.as_str().as_bytes()) % CLOCKS;
        Self { folder: format!("{prefix}/lock/{name}/"), clock: format!("{prefix}/clock/{clock}") }
    }

    pub(crate) fn request(&self, id: RequestId) -> String {
        format!("{}{id}", self.folder)
    }

    /// Reads the clock and all requests.
    pub(crate) fn read(&self) -> Vec<TxnOp> {
        vec![TxnOp::get(&*self.clock, None), TxnOp::get(&*self.folder, Some(GetOptions::new().with_prefix()))]
    }

    /// Reads the clock, the requests with the lowest ids, and that of the operation. Ids are random, so this is a random sample.
    pub(super) fn sample(&self, op: &Op) -> Vec<TxnOp> {
        let size = if let Op::Renew(_) = op { RENEWAL_SAMPLE } else { SAMPLE };
        let sample = GetOptions::new().with_prefix().with_limit(size);
        vec![TxnOp::get(&*self.clock, None), TxnOp::get(&*self.folder, Some(sample)), self.read_own(op.id())]
    }

    /// Reads the key of one request.
    pub(super) fn read_own(&self, id: RequestId) -> TxnOp {
        TxnOp::get(self.request(id), None)
    }
}

/// The name of a lock by the key of a request, without the folder of all locks.
pub(crate) fn name(key: &str) -> Option<Key> {
    Key::new(key.split_once('/')?.0.replace("%2F", "/").replace("%25", "%")).ok()
}

/// The reply to one reading request.
#[derive(Default)]
pub(crate) struct Found {
    pub(crate) keys: Vec<KeyValue>,
    /// How many keys there are, also beyond the request's limit.
    count: usize,
    revision: i64,
}

/// What was found for each of the reading requests in a transaction.
pub(crate) fn found(reply: &TxnResponse) -> impl Iterator<Item = Found> {
    let revision = reply.header().map_or(0, |header| header.revision());
    reply.op_responses().into_iter().map(move |range| match range {
        TxnOpResponse::Get(mut range) => {
            let keys = range.take_kvs();
            // Some versions stop counting at the limit.
            let count = (range.count() as usize).max(keys.len() + usize::from(range.more()));
            Found { keys, count, revision }
        }
        _ => Found::default(),
    })
}

/// The key of the request, from a reply whose last part answers [`Keys::read_own`].
pub(super) fn own_key(reply: &TxnResponse) -> Option<KeyValue> {
    found(reply).last()?.keys.pop()
}

/// A lock as it was read.
pub(crate) struct Lock {
    pub(crate) record: Record,
    pub(super) requests: HashMap<RequestId, Request>,
    /// Otherwise the requests are a sample.
    pub(super) is_whole: bool,
    /// How many requests etcd has.
    pub(super) count: usize,
    /// The time. It is later than each change of the lock.
    pub(crate) now: Micros,
    /// The revision of the clock.
    pub(super) clock: i64,
    /// The revision of etcd when the lock was read.
    pub(super) revision: i64,
}

pub(super) struct Request {
    pub(super) revision: i64,
    pub(super) created: i64,
    pub(crate) lease: i64,
    /// The ttl for which the lease was granted.
    pub(crate) ttl: Micros,
    limit: u32,
}

/// What etcd says about a lease, in whole seconds.
#[derive(Clone, Copy)]
pub(crate) struct LeaseTime {
    /// At least so much is left, and less than a second more.
    pub(crate) left: Micros,
    /// How long it lasted when it was new.
    pub(crate) whole: Micros,
}

/// The length of the lease for a ttl. etcd may make it longer.
pub(crate) fn seconds(ttl: Micros) -> u64 {
    ttl.div_ceil(1_000_000)
}

/// When somebody asks again about a request that should have expired.
const OVERDUE: Micros = 500_000;
/// The least time between two changes of a lock. Clients ignore notifications that are older than the last reply, in milliseconds.
/// The step also leaves room for the fences that a process gives out by itself: it passes a hold on 999 times at most.
pub(super) const STEP: Micros = 1_000;

impl Lock {
    /// The lock by the replies to [`Keys::read`] or [`Keys::sample`].
    pub(crate) fn new(mut found: impl Iterator<Item = Found>, wall: Micros) -> Result<Self> {
        let clock = found.next().and_then(|mut clock| clock.keys.pop());
        let time = |clock: &KeyValue| {
            let time = clock.value_str().ok().and_then(|time| time.parse().ok());
            time.filter(|time| *time < 1 << 53).ok_or_else(|| unreadable(ErrorKind::Corrupt, clock))
        };
        let last: Micros = clock.as_ref().map_or(Ok(0), time)?;
        let Found { mut keys, count, revision } = found.next().unwrap_or_default();
        let is_whole = keys.len() == count;
        keys.extend(found.flat_map(|own| own.keys));
        keys.sort_by(|one, other| (one.create_revision(), one.key()).cmp(&(other.create_revision(), other.key())));
        keys.dedup_by(|one, other| one.key() == other.key());
        let now = wall.max(last + STEP);
        let (mut record, mut requests) = (Record::default(), HashMap::new());
        for key in keys {
            let id = key.key_str().ok().and_then(|key| RequestId::parse(key.rsplit('/').next()?));
            let id = id.ok_or_else(|| unreadable(ErrorKind::Foreign, &key))?;
            let part = Record::from_bytes(key.value()).ok_or_else(|| unreadable(ErrorKind::Corrupt, &key))?;
            requests.insert(
                id,
                Request {
                    revision: key.mod_revision(),
                    created: key.create_revision(),
                    lease: key.lease(),
                    ttl: part.expires,
                    limit: part.limit,
                },
            );
            record.fence = record.fence.max(part.fence);
            record.holders.extend(part.holders);
            record.queue.extend(part.queue);
            record.tombstones.extend(part.tombstones);
        }
        record.holders.sort_by_key(|holder| holder.fence);
        // The lock may have got another limit just before a waiter joined. Such a waiter does not count, and is refused when it asks.
        let limit = |entry: &Entry| requests.get(&entry.id).map_or(0, |request: &Request| request.limit);
        record.limit = record.holders.first().or(record.queue.first()).map_or(0, limit);
        record.queue.retain(|waiter| limit(waiter) == record.limit);
        // Owners that hold the lock wait ahead of all others.
        let owners: Vec<_> = record.holders.iter().filter_map(|holder| holder.owner.clone()).collect();
        record.queue.sort_by_key(|waiter| waiter.owner.as_ref().is_none_or(|owner| !owners.contains(owner)));
        // While a key exists, its entry is valid. It expires with the key's lease, whatever the clients' clocks say.
        let entries = record.holders.iter_mut().chain(&mut record.queue).map(|entry| (entry.id, &mut entry.until));
        for (id, until) in entries.chain(record.tombstones.iter_mut().map(|one| (one.id, &mut one.until))) {
            let ttl = requests.get(&id).map_or(0, |request: &Request| request.ttl);
            *until = (*until).clamp(now + OVERDUE, now + ttl.max(OVERDUE));
        }
        record.expires = Micros::MAX;
        Ok(Self {
            record,
            requests,
            is_whole,
            count,
            now,
            clock: clock.map_or(0, |clock| clock.mod_revision()),
            revision,
        })
    }

    /// The lock after a write at that revision has left it with one holder.
    pub(super) fn alone(record: Record, now: Micros, revision: i64, lease: i64, ttl: Micros) -> Self {
        let request =
            |holder: &Entry| (holder.id, Request { revision, created: revision, lease, ttl, limit: record.limit });
        let requests = record.holders.iter().map(request).collect();
        Self { record, requests, is_whole: true, count: 1, now, clock: revision, revision }
    }

    /// The same lock at a later time, if none of its keys has changed or expired.
    pub(super) fn later(mut self, wall: Micros) -> Self {
        (self.now, self.record.expires) = (wall.max(self.now + STEP), Micros::MAX);
        self.record.holders.iter_mut().for_each(|holder| holder.until = self.now + OVERDUE);
        self
    }

    /// The entry of a holder or a waiter.
    pub(super) fn entry(&self, id: RequestId) -> Option<&Entry> {
        self.record.holders.iter().chain(&self.record.queue).find(|entry| entry.id == id)
    }
}

/// What is stored for one request, with the ttl of its lease as its expiry. `None` if the request is nothing to the lock.
pub(super) fn part(record: &Record, id: RequestId, ttl: Micros) -> Option<Vec<u8>> {
    let own = |entries: &[Entry]| entries.iter().filter(|entry| entry.id == id).cloned().collect();
    let tombstones = record.tombstones.iter().filter(|tombstone| tombstone.id == id).cloned().collect();
    let part = Record { expires: ttl, holders: own(&record.holders), queue: own(&record.queue), tombstones, ..*record };
    (!part.is_empty() || !part.tombstones.is_empty()).then(|| part.to_bytes())
}

pub(crate) fn unreadable(kind: ErrorKind, key: &KeyValue) -> Error {
    let what = if kind == ErrorKind::Foreign { "is not one of tenure" } else { "is damaged" };
    let key = String::from_utf8_lossy(key.key());
    Error::new(kind, format!("the key {key:?} in etcd {what}. It was left alone. Delete it, or use another prefix"))
}
