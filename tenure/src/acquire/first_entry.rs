//! Decides whether a waiter may start on the notification of its grant, which saves the round trip that confirms it.
//!
//! A grant inherits the expiry of its queue entry, and nothing shortens either. So however late the notification is,
//! the hold is certain for as long as the entry that the request first asked for.

use std::time::Duration;

use crate::base::env::Moment;
use crate::base::margin::{certain_for, certain_until, nearly_all_of};
use crate::hold::state::ClockReading;
use crate::hold::terms::{Renewal, Terms};
use crate::record::Permits;
use crate::store::ClientStore;

/// The queue entry that a request asked for in its first operation.
#[derive(Clone, Copy)]
pub(super) struct FirstEntry {
    sent: Moment,
    queue_ttl: Duration,
    /// From the reply to that operation.
    pub(super) store_clock: Option<ClockReading>,
}

impl FirstEntry {
    pub(super) fn new(sent: Moment, queue_ttl: Duration) -> Self {
        Self { sent, queue_ttl, store_clock: None }
    }

    pub(super) fn deadline(&self) -> Moment {
        certain_until(self.sent, self.queue_ttl)
    }

    pub(super) fn can_start_hold(&self, store: &ClientStore, terms: &Terms, now: Moment) -> bool {
        // A hold that isn't renewed would never get the rest of its term, and one with `keep_for` has its own first TTL.
        let is_renewed_as_usual = terms.renewal != Renewal::Off && terms.keep_for().is_zero();
        // Other readers may join the hold a little later, and would start with even less.
        let is_reader = terms.permits == Permits::SHARED;
        let has_enough_time = self.deadline() - now >= nearly_all_of(certain_for(terms.ttl));
        // A later connection may have reached a server that has lost the grant.
        let is_trusted = || store.trusted_since().is_some_and(|since| since < self.sent);
        is_renewed_as_usual && !is_reader && has_enough_time && is_trusted()
    }
}
