//! The promises for one lock. The judge only uses what the holders were told, so a slow machine cannot mislead it.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::time::{Duration, Instant};

use tenure::{Error, Fence, Lease, Ticket};

pub(crate) struct Judge {
    seed: u64,
    limit: u32,
    begun: Instant,
    holders: RefCell<Vec<Weak<Holder>>>,
    /// The highest fence so far, by the number of its holder's permits.
    fences: RefCell<BTreeMap<u32, Fence>>,
    grants: Cell<u64>,
    /// The leases that must not come back.
    ended: RefCell<Vec<Ticket>>,
    /// By then the store has dropped all holds that were left to expire.
    expired_at: Cell<Instant>,
    /// The first case of each broken promise.
    broken: RefCell<BTreeMap<&'static str, String>>,
}

/// It counts until it is dropped, or its time has passed.
#[derive(Debug)]
pub(crate) struct Holder {
    what: String,
    permits: u32,
    /// A verified transaction has no deadline.
    pub(crate) until: Cell<Option<Instant>>,
}

impl Judge {
    pub(crate) fn new(seed: u64, limit: u32) -> Self {
        let (begun, (holders, fences, grants, ended, broken)) = (Instant::now(), Default::default());
        Self { seed, limit, begun, holders, fences, grants, ended, expired_at: Cell::new(begun), broken }
    }

    /// Checks a new hold.
    pub(crate) fn grant(
        &self,
        permits: u32,
        fence: Fence,
        ttl: Duration,
        remaining: impl Fn() -> Duration,
    ) -> Rc<Holder> {
        self.grants.set(self.grants.get() + 1);
        let left = remaining();
        // No request was sent before the round began. The margin is less than a twentieth.
        if left + self.begun.elapsed() < ttl - ttl / 20 {
            self.blame("a hold starts with its whole ttl", format!("fence {fence} has {left:?} of {ttl:?}"));
        }
        if !left.is_zero() {
            let mut fences = self.fences.borrow_mut();
            let excluded = fences.range(self.limit - permits + 1..).map(|(_, fence)| *fence);
            if let Some(before) = excluded.max().filter(|before| *before >= fence) {
                self.blame("fences rise", format!("{fence} for {permits} permits came after {before}"));
            }
            fences.entry(permits).and_modify(|last| *last = fence.max(*last)).or_insert(fence);
        }
        self.enter(format!("fence {fence}"), permits, remaining)
    }

    /// Counts somebody who was told that it holds the lock.
    pub(crate) fn enter(&self, what: String, permits: u32, remaining: impl Fn() -> Duration) -> Rc<Holder> {
        let now = Instant::now();
        let holder = Rc::new(Holder { what, permits, until: Cell::new(Some(now + remaining())) });
        let mut holders = self.holders.borrow_mut();
        holders.push(Rc::downgrade(&holder));
        let holds = |holder: &Rc<Holder>| holder.until.get().is_none_or(|until| now < until);
        let inside: Vec<_> = holders.iter().filter_map(Weak::upgrade).filter(holds).collect();
        if inside.iter().map(|holder| holder.permits).sum::<u32>() > self.limit {
            let describe = |holder: &Rc<Holder>| {
                let verified = if holder.until.get().is_none() { ", verified" } else { "" };
                format!("{} ({} permits{verified})", holder.what, holder.permits)
            };
            self.blame("holders exclude each other", inside.iter().map(describe).collect::<Vec<_>>().join(" beside "));
        }
        holder
    }

    /// A hold is left to expire, and the store must have dropped it by then.
    pub(crate) fn expires_by(&self, time: Instant) {
        self.expired_at.set(self.expired_at.get().max(time));
    }

    pub(crate) fn expired_at(&self) -> Instant {
        self.expired_at.get()
    }

    /// A lease was released, or its time has certainly passed.
    pub(crate) fn has_ended(&self, ticket: Ticket) {
        self.ended.borrow_mut().push(ticket);
    }

    pub(crate) fn ended_leases(&self) -> Vec<Ticket> {
        self.ended.borrow().clone()
    }

    /// Checks the result of resuming a lease that has ended.
    pub(crate) fn resumed_after_its_end(&self, result: Result<Lease, Error>) {
        if let Ok(lease) = result {
            self.blame("what has ended stays ended", format!("{lease:?} was resumed"));
        }
    }

    /// Checks the result of a step that must not lose a lock. Only the network and other holders may make it fail.
    pub(crate) fn step<T>(&self, step: &str, result: Result<T, Error>) -> Option<T> {
        match result {
            Ok(value) => return Some(value),
            Err(error) if error.is_transient() || error.is_timeout() => {}
            Err(error) if error.is_lost() => self.blame("no healthy hold is lost", format!("{step}: {error}")),
            Err(error) => self.blame("errors have a cause", format!("{step}: {error:?}")),
        }
        None
    }

    pub(crate) fn blame(&self, promise: &'static str, case: String) {
        let line = format!("TENURE_SEED={} broke \"{promise}\" after {:.1?}: {case}", self.seed, self.begun.elapsed());
        self.broken.borrow_mut().entry(promise).or_insert(line);
    }

    /// The broken promises.
    pub(crate) fn verdict(self) -> Vec<String> {
        if self.grants.get() == 0 {
            self.blame("progress", "nobody got the lock".to_owned());
        }
        self.broken.into_inner().into_values().collect()
    }
}
