//! The raft term in which each lease of this client was granted. Each election begins a new term.

use std::collections::HashMap;
use std::time::Duration;

use crate::base::env::{Env, Moment};

/// How often the leases that have expired are forgotten.
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct RaftTerms {
    /// The term in the last reply to a transaction.
    pub(super) last_seen: u64,
    leases: HashMap<i64, Granted>,
    next_sweep: Moment,
}

struct Granted {
    raft_term: u64,
    expires: Moment,
}

impl RaftTerms {
    /// Remembers a lease that lasts for `ttl` from now on. From time to time, this also forgets the leases that have
    /// expired.
    pub(super) fn remember(&mut self, lease: i64, raft_term: u64, ttl: Duration) {
        let now = Env::system().now();
        if self.next_sweep <= now {
            self.leases.retain(|_, granted| granted.expires > now);
            self.next_sweep = now + SWEEP_INTERVAL;
        }

        self.leases.insert(lease, Granted { raft_term, expires: now + ttl });
    }

    pub(super) fn forget(&mut self, lease: i64) {
        self.leases.remove(&lease);
    }

    /// The term in which the lease was granted. `None` for the lease of another client.
    pub(super) fn of(&self, lease: i64) -> Option<u64> {
        self.leases.get(&lease).map(|granted| granted.raft_term)
    }
}
