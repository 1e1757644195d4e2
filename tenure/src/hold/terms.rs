//! The options of a hold, which never change while it lasts.

use std::time::Duration;

use crate::base::env::{Moment, NEVER};
use crate::base::key::Key;
use crate::record::Permits;

/// The shortest and the longest ttl.
pub(crate) const TTL: (Duration, Duration) = (Duration::from_millis(10), Duration::from_secs(7 * 24 * 3600));

/// The options of a hold: its lock, its permits, its ttl, and how it is renewed.
#[derive(Clone, Debug)]
pub(crate) struct Terms {
    pub(crate) key: Key,
    pub(crate) permits: Permits,
    pub(crate) ttl: Duration,
    pub(crate) max_hold: Option<Duration>,
    pub(crate) renewal: Renewal,
    pub(crate) op_timeout: Duration,
    /// As a `Duration`, it would cost each held lock 16 more bytes of heap.
    pub(crate) keep_for_micros: u64,
}

/// When holds are renewed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Renewal {
    Off,
    /// In time for three attempts, as measured on the store.
    Adaptive,
    /// So long after the last renewal was sent.
    Every(Duration),
}

impl Terms {
    /// How long the process keeps the lock after its release, unless somebody else wants it.
    pub(crate) fn keep_for(&self) -> Duration {
        Duration::from_micros(self.keep_for_micros)
    }

    /// The ttl that a request for the lock asks for.
    pub(crate) fn first_ttl(&self) -> Duration {
        let age_of_new_hold = Duration::ZERO;
        self.ttl_at_age(age_of_new_hold)
    }

    /// The ttl that the store is asked for when the lock has been held for `age`. Without `keep_for` it is the whole
    /// ttl.
    ///
    /// With `keep_for`, the process may die while it keeps a lock that no task uses. Others must then wait for no
    /// longer than `keep_for`. So such a hold begins with `keep_for` as its ttl, and gets its whole ttl with its first
    /// renewal.
    pub(crate) fn ttl_at_age(&self, age: Duration) -> Duration {
        // The first renewal usually comes after a third of `keep_for`, and may be sent a little early.
        let is_before_first_renewal = age < self.keep_for() / 4;
        if is_before_first_renewal { self.keep_for() } else { self.ttl }
    }

    /// For how long the answer to a request is awaited, although the request is repeated meanwhile.
    pub(crate) fn longest_useful_wait(&self) -> Duration {
        self.ttl / 2
    }

    /// When a hold that began at `since` is over, however often it is renewed.
    pub(crate) fn max_hold_end(&self, since: Moment) -> Moment {
        self.max_hold.map_or(NEVER, |longest| since + longest)
    }

    /// How much sooner than planned a hold may be renewed, so that it goes together with others.
    pub(crate) fn renewal_leeway(&self) -> Duration {
        match self.renewal {
            Renewal::Off => Duration::ZERO,
            Renewal::Every(interval) => interval / 4,
            Renewal::Adaptive => self.ttl / 40,
        }
    }
}
