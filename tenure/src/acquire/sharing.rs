//! Guards that share one hold, without the store: an owner that enters again, and a crowd of readers.
//!
//! The last guard releases the hold. A request for other permits than the hold has, or with other options, asks the
//! store. So an owner that writes and reads has two holds, and keeps only the smaller one when it ends its writing.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use crate::acquire::request::Request;
use crate::base::env::Moment;
use crate::base::error::Result;
use crate::base::key::Key;
use crate::base::sync::modelled::{Mutex, MutexGuard};
use crate::hold::hold::{Hold, HoldState};
use crate::record::{Owner, Permits, Refusal};

/// So many readers of a process get a hold and a fence of their own.
pub(super) const FEW_READERS: usize = 8;
/// For how long after its grant further readers may share a hold, if that is a small part of its ttl. Then the next
/// reader asks the store, because a writer may be waiting.
const OPEN_TO_READERS: Duration = Duration::from_millis(100);

/// The holds that guards may share.
#[derive(Debug, Default)]
pub(crate) struct Sharing(Mutex<Holds>);

/// By lock and owner, in the order of their grants. Those without an owner are of readers.
type Holds = HashMap<(Key, Option<Owner>), Vec<Entry>>;

#[derive(Debug)]
struct Entry {
    request: Arc<Request>,
    hold: Hold,
    guards: u32,
}

impl Sharing {
    /// Adds a guard to a hold that serves the request, if there is one. The task has waited since `begun`.
    ///
    /// # Errors
    ///
    /// [`ReentryLimit`](crate::ErrorKind::ReentryLimit) if the owner has as many guards as it may have.
    pub(crate) fn enter(&self, request: &Request, begun: Moment, now: Moment) -> Result<Option<Hold>> {
        let Some(group) = group_of(request) else { return Ok(None) };
        let mut holds = self.lock();
        let Some(entries) = holds.get_mut(&group) else { return Ok(None) };
        if request.owner.is_none() {
            let is_crowd = entries.len() >= FEW_READERS;
            let latest = entries.last_mut().filter(|entry| is_crowd && entry.admits_reader(begun, now));
            let hold = latest.and_then(|entry| entry.enter(request, now));
            return Ok(hold.map(|hold| Hold { since: now, ..hold }));
        }
        let guards: u32 = entries.iter().filter(|entry| entry.hold.is_held(now)).map(|entry| entry.guards).sum();
        if guards >= request.reentry_limit {
            return Err(request.refused(Refusal::OwnerLimit));
        }
        Ok(entries.iter_mut().find_map(|entry| entry.enter(request, now)))
    }

    /// Whether the owner of this request certainly holds the lock.
    pub(crate) fn is_held(&self, request: &Request, now: Moment) -> bool {
        let Some(group) = group_of(request).filter(|_| request.owner.is_some()) else { return false };
        self.lock().get(&group).is_some_and(|entries| entries.iter().any(|entry| entry.hold.is_held(now)))
    }

    /// Lets later guards share a hold that the store granted.
    pub(crate) fn share(&self, request: &Arc<Request>, hold: &Hold) {
        let Some(group) = group_of(request) else { return };
        let entry = Entry { request: request.clone(), hold: hold.clone(), guards: 1 };
        self.lock().entry(group).or_insert_with(|| Vec::with_capacity(1)).push(entry);
    }

    /// Removes a guard. False if other guards keep the hold.
    pub(crate) fn leave(&self, owner: Option<&Owner>, hold: &Hold) -> bool {
        if owner.is_none() && hold.shared.terms.permits != Permits::SHARED {
            return true;
        }
        let (mut holds, group) = (self.lock(), (hold.key().clone(), owner.cloned()));
        let Some(entries) = holds.get_mut(&group) else { return true };
        let Some(at) = entries.iter().position(|entry| entry.hold.is_same(hold)) else { return true };
        entries[at].guards -= 1;
        if entries[at].guards > 0 {
            return false;
        }
        entries.remove(at);
        if entries.is_empty() {
            holds.remove(&group);
        }
        true
    }

    fn lock(&self) -> MutexGuard<'_, Holds> {
        self.0.lock()
    }
}

/// With whom a request may share a hold.
fn group_of(request: &Request) -> Option<(Key, Option<Owner>)> {
    let is_reader = request.terms.permits == Permits::SHARED && request.local_queue;
    (is_reader || request.owner.is_some()).then(|| (request.key().clone(), request.owner.clone()))
}

impl Entry {
    fn enter(&mut self, request: &Request, now: Moment) -> Option<Hold> {
        let is_same = self.request.terms.permits == request.terms.permits && self.request.is_like(request);
        (is_same && request.can_be_shared() && self.hold.state(now) == HoldState::Held).then(|| {
            self.guards += 1;
            self.hold.clone()
        })
    }

    /// If others are queued in the store, only readers that waited for this grant may share it.
    fn admits_reader(&self, begun: Moment, now: Moment) -> bool {
        let is_open = now - self.hold.since < OPEN_TO_READERS.min(self.request.terms.ttl / 20);
        is_open && (begun < self.hold.since || !self.hold.shared.is_wanted())
    }
}

#[cfg(all(test, loom))]
#[path = "../loom/sharing.rs"]
mod model;
