//! The tries of the service. They come at times that the seed draws, also while earlier ones hang. So each version gets the same number.

use std::collections::VecDeque;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;

use crate::witness::{Time, now};

/// The tries of one burst come within this time.
const BURST_LENGTH: Duration = Duration::from_millis(100);

/// How many tries a burst has, and how often one comes.
#[derive(Clone, Copy)]
pub(crate) struct Pace {
    tries: usize,
    period: Duration,
}

impl Pace {
    pub(crate) const STOPPED: Self = Self { tries: 0, ..Self::CALM };
    /// One connection is enough for this.
    pub(crate) const CALM: Self = Self { tries: 1, period: Duration::from_millis(800) };
    /// Several tries are under way at once, so a pool wants more connections.
    pub(crate) const BURSTS: Self = Self { tries: 8, period: Duration::from_millis(800) };
    /// Tries and releases alternate closely, so etcd's client guesses that a lock is free.
    pub(crate) const STEADY: Self = Self { tries: 1, period: Duration::from_millis(70) };
}

pub(crate) struct Load {
    random: StdRng,
    pace: Pace,
    next_burst: Time,
    planned: VecDeque<Time>,
    /// How many tries the service has got.
    pub(crate) sent: usize,
}

impl Load {
    pub(crate) fn new(random: StdRng) -> Self {
        Self { random, pace: Pace::CALM, next_burst: now(), planned: VecDeque::new(), sent: 0 }
    }

    /// Begins that pace now, and forgets the tries that were planned.
    pub(crate) fn begin(&mut self, pace: Pace) {
        self.pace = pace;
        self.next_burst = now();
        self.planned.clear();
    }

    /// The order for the service, if a try is due. It names a free lock.
    pub(crate) fn next_due(&mut self) -> Option<String> {
        if self.planned.is_empty() && self.next_burst <= now() {
            self.plan_burst();
        }
        if *self.planned.front()? > now() {
            return None;
        }
        self.planned.pop_front();
        self.sent += 1;
        // With the default ttl, renewals would rarely meet other operations.
        let verb = if self.sent.is_multiple_of(3) { "try-and-refresh" } else { "try" };
        Some(format!("{verb} free-{}", self.sent))
    }

    fn plan_burst(&mut self) {
        for _ in 0..self.pace.tries {
            self.planned.push_back(self.next_burst + BURST_LENGTH.mul_f64(self.random.random()));
        }
        self.planned.make_contiguous().sort();
        self.next_burst += self.pace.period;
    }
}
