//! One lock in the history: its holders, its waiters, and its fences.

use std::collections::{BTreeMap, BTreeSet};

use tenure::record::{Entry, Record, RequestId};
use tokio::time::Instant;

use crate::hold_view::HoldView;

#[derive(Default)]
pub(crate) struct Lock {
    pub(crate) holds: Vec<Held>,
    pub(crate) waiting: Vec<Wait>,
    pub(crate) calls: u64,
    /// How many requests may hold the lock although `holds` has no valid hold for them: parts of a `lock_all`, and leases.
    pub(crate) unseen: i32,
    /// The store's grants, with their fences. A request may get a second grant after the first one expired.
    pub(crate) grants: BTreeSet<(RequestId, u64)>,
    /// The fences, and how many others the store gave before each.
    pub(crate) order: BTreeMap<u64, usize>,
    /// The highest of them.
    pub(crate) newest: u64,
    /// The fences that holders got, with the owner, and whether the hold was exclusive.
    pub(crate) given: BTreeMap<u64, (Option<u8>, bool)>,
    /// For a process and a fence, the nodes at which the release of that process has ended the hold.
    pub(crate) released_at: BTreeMap<(usize, u64), BTreeSet<usize>>,
    /// The highest fence that the protected resource accepted, and its place in `order`.
    pub(crate) written: (u64, usize),
    /// When an operator last broke it, and the lowest fence that the store may grant afterwards.
    pub(crate) broken: Option<(Instant, u64)>,
    /// Since when nobody holds it, and no waiter gave up.
    pub(crate) idle_since: Option<Instant>,
    /// The last hold ended without a release.
    pub(crate) abandoned: bool,
}

/// Who requests how many permits, and how.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Requester {
    pub(crate) lock: usize,
    pub(crate) process: usize,
    pub(crate) task: usize,
    pub(crate) owner: Option<u8>,
    pub(crate) permits: u32,
    pub(crate) limit: u32,
    /// If the lock is busy, the request is queued.
    pub(crate) waits: bool,
    pub(crate) method: Method,
}

impl Requester {
    pub(crate) fn is_same_task(&self, other: &Self) -> bool {
        self.process == other.process && self.task == other.task
    }

    /// Whether it queues with the other tasks of its process, where that is on.
    pub(crate) fn is_local(&self) -> bool {
        self.permits == u32::MAX && self.owner.is_none() && self.method != Method::Lease
    }
}

/// The method of the client that sends the request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Method {
    Lock,
    LockAll,
    Lease,
}

pub(crate) struct Held {
    /// The number of its request.
    pub(crate) call: u64,
    pub(crate) view: HoldView,
    pub(crate) who: Requester,
    pub(crate) over: bool,
    /// The lock was broken. The holder may work on until it learns of it, which is at that time at the latest.
    pub(crate) over_by: Option<Instant>,
}

pub(crate) struct Wait {
    pub(crate) call: u64,
    pub(crate) process: usize,
    /// From when on later requests must not overtake it; `None` if it waits in its process, where others cannot see it.
    pub(crate) ordered_from: Option<Instant>,
    /// Since when its process has had a place in the queue, if it queues for its tasks.
    pub(crate) place_since: Option<Instant>,
    /// Later requests that were granted earlier, and when.
    pub(crate) overtaken: Vec<(Requester, Instant)>,
}

impl Lock {
    /// Checks the record that an operation left in the store, and returns what is wrong.
    pub(crate) fn check_record(&mut self, record: &Record) -> Option<String> {
        let (mut weights, mut ownerless) = (BTreeMap::new(), 0);
        for entry in &record.holders {
            let permits = u64::from(entry.permits);
            match &entry.owner {
                None => ownerless += permits,
                Some(owner) => {
                    let most: &mut u64 = weights.entry(owner).or_default();
                    *most = permits.max(*most);
                }
            }
        }
        let mut broken = None;
        let weight = ownerless + weights.values().sum::<u64>();
        if weight > u64::from(record.limit) {
            broken = Some(format!("the store granted {weight} permits of {}", record.limit));
        }
        for entry in &record.holders {
            if !self.grants.insert((entry.id, entry.fence)) {
                continue;
            }
            let same = |other: &&Entry| other.owner == entry.owner && other.fence == entry.fence;
            let shared = entry.owner.is_some() && record.holders.iter().filter(same).count() > 1;
            let before = self.newest.max(self.given.last_key_value().map_or(0, |(fence, _)| *fence));
            // The store learns the fence of a hold that was passed on later, with a renewal. The task that it was passed to may have
            // gone away. Then the store has granted the lock to nobody else since.
            let is_known = |fence| self.given.contains_key(&entry.fence) || fence == self.newest;
            let earlier = self.grants.iter().filter(|(id, fence)| *id == entry.id && *fence < entry.fence);
            let passed_on = earlier.into_iter().any(|(_, fence)| is_known(*fence));
            if entry.fence <= before && !shared && !passed_on {
                broken = Some(format!("the store granted with fence {} after {before}", entry.fence));
            }
            self.newest = self.newest.max(entry.fence);
            let place = self.order.len();
            self.order.entry(entry.fence).or_insert(place);
        }
        broken
    }

    /// Forgets dropped guards. Returns whether a lost hold is valid again.
    pub(crate) fn check_holds(&mut self) -> bool {
        self.holds.retain(|held| held.view.exists());
        let mut revived = false;
        for held in &mut self.holds {
            let is_held = held.view.is_held();
            revived |= held.over && is_held;
            held.over |= !is_held;
        }
        revived
    }

    /// Begins the idle time now, if nobody holds the lock.
    pub(crate) fn set_idle(&mut self) {
        let free = self.unseen == 0 && self.holds.iter().all(|held| held.over);
        self.idle_since = free.then(Instant::now);
    }

    /// Whether a holder did not learn in time that its lock was broken.
    pub(crate) fn is_break_unnoticed(&self) -> bool {
        let now = Instant::now();
        self.holds.iter().any(|held| !held.over && held.over_by.is_some_and(|by| by < now))
    }

    /// The permits that are held, without broken holds. The holds of one owner count as the largest of them.
    pub(crate) fn weight(&self) -> u64 {
        let held = || self.holds.iter().filter(|held| !held.over && held.over_by.is_none()).map(|held| held.who);
        let of = |owner| held().filter(move |who| who.owner == Some(owner)).map(|who| who.permits).max().unwrap_or(0);
        let ownerless = held().filter(|who| who.owner.is_none()).map(|who| who.permits);
        (0..3).map(of).chain(ownerless).map(u64::from).sum()
    }
}
