//! Like `mutex_record.rs`, but with several holders and a queue. With a limit of one permit, it is a mutex with a
//! queue.

use std::cell::RefCell;
use std::collections::HashMap;
use std::time::Duration;

use bytes::Bytes;
use tenure::store::{Acquire, Entry, Op, Outcome, Permits, Record, Release, RequestId};

use crate::mutex_record::Id;

/// The limit of the holders, and that of the waiters.
const MAX_ENTRIES: usize = 3;
/// The node's clock stands still, because expiry is an action.
const NOW: u64 = 1;
const TTL: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct SemaphoreRecord {
    /// The last fence.
    pub(crate) fence: u8,
    /// Each with its fence.
    holders: [Option<(Id, u8)>; MAX_ENTRIES],
    queue: [Option<Id>; MAX_ENTRIES],
}

/// A node's `Outcome`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) enum Answer {
    /// The lock is granted under that fence.
    Held(u8),
    Queued,
    Refused,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Event {
    Acquire { id: Id, fence: u8, waits: bool },
    Release { id: Id },
}

impl SemaphoreRecord {
    /// Requests one permit out of `limit`. With the fence zero, the node chooses the fence.
    pub(crate) fn acquire(&mut self, limit: u32, id: Id, fence: u8, waits: bool) -> Answer {
        self.apply(limit, Event::Acquire { id, fence, waits })
    }

    /// Also stands for an expiry.
    pub(crate) fn release(&mut self, limit: u32, id: Id) {
        self.apply(limit, Event::Release { id });
    }

    /// The fence of that request, if it is a holder.
    pub(crate) fn fence_of(&self, id: Id) -> Option<u8> {
        self.holders.iter().flatten().find(|(other, _)| *other == id).map(|(_, fence)| *fence)
    }

    /// The holders and the waiters.
    pub(crate) fn ids(&self) -> impl Iterator<Item = Id> {
        let holders = self.holders.into_iter().flatten().map(|(id, _)| id);
        holders.chain(self.queue.into_iter().flatten())
    }

    /// The rule's results are cached, because millions of states need the same few.
    fn apply(&mut self, limit: u32, event: Event) -> Answer {
        type Cache = HashMap<(SemaphoreRecord, u32, Event), (SemaphoreRecord, Answer)>;
        thread_local!(static CACHE: RefCell<Cache> = RefCell::default());
        let (record, answer) = CACHE
            .with_borrow_mut(|cache| *cache.entry((*self, limit, event)).or_insert_with(|| self.after(limit, event)));
        *self = record;
        answer
    }

    fn after(&self, limit: u32, event: Event) -> (Self, Answer) {
        let permits = Permits::new(1, limit).expect("one permit is in any limit");
        let op = match event {
            Event::Acquire { id, fence, waits } => Op::Acquire(Acquire {
                id: RequestId::new(id.into()),
                permits: if limit == 1 { Permits::EXCLUSIVE } else { permits },
                ttl: TTL,
                queue_ttl: if waits { TTL } else { Duration::ZERO },
                owner: None,
                owner_limit: 1,
                retention: TTL,
                meta: Bytes::new(),
                fence: fence.into(),
            }),
            Event::Release { id } => {
                Op::Release(Release { id: RequestId::new(id.into()), tombstone: Duration::ZERO, fence: 0 })
            }
        };

        let mut record = self.record(limit);
        let (reply, _) = record.apply(&op, NOW, &"".into());
        let answer = match (reply.outcome, event) {
            (Outcome::Held { fence, .. }, _) => Answer::Held(fence as u8),
            (Outcome::Busy { .. }, Event::Acquire { waits: true, .. }) => Answer::Queued,
            _ => Answer::Refused,
        };
        (Self::of(&record), answer)
    }

    fn record(&self, limit: u32) -> Record {
        let permits = if limit == 1 { Permits::ALL } else { 1 };
        let entry = |(id, fence): (Id, u8)| Entry {
            id: RequestId::new(id.into()),
            owner: None,
            permits,
            since: NOW,
            until: NOW + TTL.as_micros() as u64,
            fence: fence.into(),
            inbox: "".into(),
            meta: Bytes::new(),
        };
        Record {
            fence: self.fence.into(),
            limit: if limit == 1 { Permits::ALL } else { limit },
            expires: u64::MAX,
            holders: self.holders.into_iter().flatten().map(entry).collect(),
            queue: self.queue.into_iter().flatten().map(|id| (id, 0)).map(entry).collect(),
            ..Record::default()
        }
    }

    fn of(record: &Record) -> Self {
        assert!(record.holders.len() <= MAX_ENTRIES && record.queue.len() <= MAX_ENTRIES, "{record:?}");
        let id = |entry: &Entry| entry.id.as_bytes()[15];
        let mut compact = Self { fence: record.fence as u8, ..Self::default() };
        for (slot, entry) in compact.holders.iter_mut().zip(&record.holders) {
            *slot = Some((id(entry), entry.fence as u8));
        }
        for (slot, entry) in compact.queue.iter_mut().zip(&record.queue) {
            *slot = Some(id(entry));
        }

        // The order of the holders does not matter.
        compact.holders.sort_unstable();
        compact
    }
}
