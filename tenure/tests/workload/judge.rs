//! The promises for one lock. The judge only uses what the holders were told, so a slow machine cannot mislead it.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::time::{Duration, Instant};

use tenure::{Error, Fence};

pub(crate) struct Judge {
    seed: u64,
    limit: u32,
    begun: Instant,
    holders: RefCell<Vec<Weak<Holder>>>,
    /// The highest fence so far, by the number of its holder's permits.
    fences: RefCell<BTreeMap<u32, Fence>>,
    grants: Cell<u64>,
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

pub(crate) struct Verdict {
    pub(crate) grants: u64,
    pub(crate) broken: Vec<String>,
}

impl Judge {
    pub(crate) fn new(seed: u64, limit: u32) -> Self {
        let (holders, fences, grants, broken) = Default::default();
        Self { seed, limit, begun: Instant::now(), holders, fences, grants, broken }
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

    pub(crate) fn verdict(self) -> Verdict {
        Verdict { grants: self.grants.get(), broken: self.broken.into_inner().into_values().collect() }
    }
}
