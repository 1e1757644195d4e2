//! The record of a mutex at one node, small enough to be copied into each state. Each operation expands it to a
//! [`Record`], and runs the real `Record::apply` in `tenure/src/record/rule.rs`.

use std::cell::RefCell;
use std::collections::HashMap;
use std::time::Duration;

use bytes::Bytes;
use tenure::store::{Acquire, Entry, Op, Outcome, Permits, Record, Release, Renew, RequestId, Tombstone};

/// The node's clock stands still, because clients propose the fences and expiry is an action.
const NOW: u64 = 1;
const TTL: Duration = Duration::from_secs(1);
/// The life of a tombstone, and the retention of a fence.
const FOREVER: Duration = Duration::from_secs(1_000_000);

/// A `RequestId`.
pub(crate) type Id = u8;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct MutexRecord {
    /// The last fence.
    pub(crate) fence: u8,
    pub(crate) holder: Option<Holder>,
    /// The ids that are refused, one bit each.
    pub(crate) tombstones: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct Holder {
    pub(crate) id: Id,
    /// For how many ttls the entry lasts.
    pub(crate) ttls: u8,
    pub(crate) fence: u8,
}

/// A node's `Outcome`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) enum Answer {
    /// The lock is granted under that fence.
    Held(u8),
    Refused,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Event {
    Acquire { id: Id, fence: u8 },
    Renew { id: Id, ttls: u8 },
    Release { id: Id, tombstone: bool },
    Expire,
}

impl MutexRecord {
    /// Requests the lock for one ttl. With the fence zero, the node chooses the fence.
    pub(crate) fn acquire(&mut self, id: Id, fence: u8) -> Answer {
        self.apply(Event::Acquire { id, fence })
    }

    pub(crate) fn renew(&mut self, id: Id, ttls: u8) -> Answer {
        self.apply(Event::Renew { id, ttls })
    }

    pub(crate) fn release(&mut self, id: Id, tombstone: bool) {
        self.apply(Event::Release { id, tombstone });
    }

    pub(crate) fn expire(&mut self) {
        self.apply(Event::Expire);
    }

    /// The rule's results are cached, because millions of states need the same few.
    fn apply(&mut self, event: Event) -> Answer {
        thread_local!(static CACHE: RefCell<HashMap<(MutexRecord, Event), (MutexRecord, Answer)>> = RefCell::default());
        let (record, answer) =
            CACHE.with_borrow_mut(|cache| *cache.entry((*self, event)).or_insert_with(|| self.after(event)));
        *self = record;
        answer
    }

    fn after(&self, event: Event) -> (Self, Answer) {
        let id = |id: Id| RequestId::new(id.into());
        let ttls = self.holder.map_or(0, |holder| holder.ttls);
        let (op, now) = match event {
            Event::Acquire { id: of, fence } => {
                let acquire = Acquire {
                    id: id(of),
                    permits: Permits::EXCLUSIVE,
                    ttl: TTL,
                    queue_ttl: Duration::ZERO,
                    owner: None,
                    owner_limit: 1,
                    retention: FOREVER,
                    meta: Bytes::new(),
                    fence: fence.into(),
                };
                (Op::Acquire(acquire), NOW)
            }
            Event::Renew { id: of, ttls } => (Op::Renew(Renew { id: id(of), ttl: TTL * ttls.into(), fence: 0 }), NOW),
            Event::Release { id: of, tombstone } => (
                Op::Release(Release {
                    id: id(of),
                    tombstone: if tombstone { FOREVER } else { Duration::ZERO },
                    fence: 0,
                }),
                NOW,
            ),
            // Any operation at that time removes the expired holder.
            Event::Expire => {
                let nobody = Release { id: id(Id::MAX), tombstone: Duration::ZERO, fence: 0 };
                (Op::Release(nobody), NOW + micros(TTL) * u64::from(ttls))
            }
        };

        let mut record = self.record();
        let (reply, _) = record.apply(&op, now, &"".into());
        let answer = match reply.outcome {
            Outcome::Held { fence, .. } => Answer::Held(fence as u8),
            _ => Answer::Refused,
        };
        (Self::of(&record), answer)
    }

    fn record(&self) -> Record {
        let entry = |holder: Holder| Entry {
            id: RequestId::new(holder.id.into()),
            owner: None,
            permits: Permits::ALL,
            since: NOW,
            until: NOW + micros(TTL) * u64::from(holder.ttls),
            fence: holder.fence.into(),
            inbox: "".into(),
            meta: Bytes::new(),
        };
        let tombstone = |id: Id| Tombstone { id: RequestId::new(id.into()), until: NOW + micros(FOREVER) };
        Record {
            fence: self.fence.into(),
            limit: Permits::ALL,
            retention: micros(FOREVER),
            expires: u64::MAX,
            holders: self.holder.map(entry).into_iter().collect(),
            tombstones: (0..8).filter(|id| self.tombstones >> id & 1 == 1).map(tombstone).collect(),
            ..Record::default()
        }
    }

    fn of(record: &Record) -> Self {
        assert!(record.holders.len() <= 1 && record.queue.is_empty(), "{record:?}");
        let id = |id: RequestId| id.as_bytes()[15];
        let holder = |entry: &Entry| Holder {
            id: id(entry.id),
            ttls: ((entry.until - NOW) / micros(TTL)) as u8,
            fence: entry.fence as u8,
        };
        Self {
            fence: record.fence as u8,
            holder: record.holders.first().map(holder),
            tombstones: record.tombstones.iter().fold(0, |all, tombstone| all | 1 << id(tombstone.id)),
        }
    }
}

fn micros(duration: Duration) -> u64 {
    duration.as_micros() as u64
}
