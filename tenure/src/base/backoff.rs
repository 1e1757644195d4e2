//! Retry delays.

use std::time::Duration;

use crate::base::env::Env;

/// Exponential backoff: the delay doubles with each consecutive failure. The default ranges from 10 ms to 1 s.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backoff {
    first: Duration,
    longest: Duration,
    failures: u32,
}

impl Backoff {
    /// Creates a backoff that starts at `first` and is capped at `longest`.
    pub const fn new(first: Duration, longest: Duration) -> Self {
        Self { first, longest, failures: 0 }
    }

    /// Sets the number of consecutive failures, for callers that keep their own count.
    #[must_use]
    pub const fn after_failures(self, failures: u32) -> Self {
        Self { failures, ..self }
    }

    /// Returns the number of consecutive failures.
    pub const fn failures(&self) -> u32 {
        self.failures
    }

    /// Counts a failure, and returns the delay before the next attempt.
    pub fn next_delay(&mut self) -> Duration {
        let factor = 2_u32.saturating_pow(self.failures);
        let delay = self.first.saturating_mul(factor);
        self.failures = self.failures.saturating_add(1);
        delay.min(self.longest)
    }

    /// Like [`next_delay`](Self::next_delay), but with jitter, so that clients that failed together don't all retry
    /// together.
    pub fn next_jittered_delay(&mut self, env: &Env) -> Duration {
        env.jitter(self.next_delay())
    }
}

impl Default for Backoff {
    fn default() -> Self {
        Self::new(Duration::from_millis(10), Duration::from_secs(1))
    }
}
