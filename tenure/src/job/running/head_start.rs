//! How long a machine leaves the next attempt to the others after its own failure, because it may be the broken one.
//!
//! The *head start* is what it waits on top of the delay that applies to all machines. It doubles with each of the
//! machine's failures in the slot, so that even a machine far from the store gets a turn. But there may be no other
//! machine, so a longer head start only uses time that the slot's attempts don't need.

use std::time::Duration;

use crate::job::delay::{Delay, FIRST_HEAD_START, HANDOVER};

/// Caps the head start at 8 s.
const MAX_DOUBLINGS: u32 = 4;
/// The maximum time reserved between the end of a wait and storing the attempt's start.
const MAX_START_TIME: Duration = Duration::from_secs(5);

/// What follows a job's schedule. We assume that the other machines are of the same kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// A program queues for the job's lock, and gives up after a permanent error.
    Program,
    /// A daemon polls the lock, because its runs take it themselves, and never gives up.
    Daemon,
}

/// This machine's attempt, which has just failed.
pub(super) struct OwnFailure<'a> {
    pub(super) delay: &'a Delay,
    pub(super) mode: Mode,
    pub(super) attempt: u32,
    pub(super) attempts: u32,
    /// This machine's failures in the slot, including this one.
    pub(super) failures: u32,
    /// How long the slowest of them took, including store requests.
    pub(super) slowest: Duration,
    /// How long the job has been busy with the slot.
    pub(super) busy_for: Duration,
    /// How much longer the slot can start an attempt.
    pub(super) time_left: Duration,
}

impl OwnFailure<'_> {
    /// How long this machine waits before its next attempt.
    pub(super) fn wait(&self) -> Duration {
        let delay = self.delay.after(self.attempt, self.time_left);
        let shortest_wait = self.shortest_wait(self.attempt, Duration::ZERO);

        // We can't know how long later attempts will take, so every attempt that fits in the best case must still fit
        // if they're much slower than the earlier ones.
        let last_at_best = self.last_attempt_that_fits(shortest_wait, Duration::ZERO);
        let slow_attempt = 2 * self.slowest + HANDOVER;

        let most_doublings = self.failures.saturating_sub(1).min(MAX_DOUBLINGS);
        for doublings in (1..=most_doublings).rev() {
            let head_start = FIRST_HEAD_START * 2_u32.pow(doublings);
            let wait = delay.saturating_add(head_start).max(shortest_wait);
            if self.last_attempt_that_fits(wait, slow_attempt) >= last_at_best {
                return wait;
            }
        }
        shortest_wait
    }

    /// The wait with the first head start, after an attempt that fails `from_now`.
    fn shortest_wait(&self, attempt: u32, from_now: Duration) -> Duration {
        let time_left = self.time_left.saturating_sub(from_now);
        let wait = self.delay.after_own(attempt, time_left);
        match self.mode {
            Mode::Program => wait,
            Mode::Daemon => {
                let two_reads_of_lock = 2 * lock_poll_interval(self.busy_for + from_now);
                wait.max(two_reads_of_lock.min(time_left / 2))
            }
        }
    }

    /// Returns the number of the last attempt that a lone machine would start in the slot, if it waited for
    /// `first_wait` now and for the minimum afterwards.
    fn last_attempt_that_fits(&self, first_wait: Duration, each_takes: Duration) -> u32 {
        let beginning = each_takes.min(MAX_START_TIME);
        let mut from_now = first_wait;
        let mut attempt = self.attempt;
        while attempt < self.attempts && from_now.saturating_add(beginning) <= self.time_left {
            attempt += 1;
            from_now += each_takes;
            from_now = from_now.saturating_add(self.shortest_wait(attempt, from_now));
        }
        attempt
    }
}

/// Returns the poll interval for a busy lock, which grows with the length of the run.
pub(super) fn lock_poll_interval(busy_for: Duration) -> Duration {
    (busy_for / 10).clamp(Duration::from_millis(500), Duration::from_secs(4))
}
