//! Detects an unresponsive connection. This is a pure state machine, with no locking or clock.
//!
//! ```text
//!   a reply is due ├─── SILENT ───┤ look for another connection
//!                  ├─── response_timeout, or longer on a slow server ───┤ overdue
//! ```

use std::time::Duration;

use crate::base::env::Moment;

/// After this long, or a shorter `response_timeout`, the connection may be dead. No option or latency extends it.
const SILENT: Duration = Duration::from_millis(1_500);

/// Whether a connection is delivering its outstanding replies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Standing {
    #[default]
    Answering,
    /// Dead or just slow. It accepts commands until another connection replaces it.
    Silent,
    /// It accepts no commands until it replies. Callers without their own timeout get an error.
    Overdue,
}

#[derive(Debug)]
pub(super) struct Silence {
    silent_after: Duration,
    standing: Standing,
    /// The number of tasks waiting for replies.
    under_way: usize,
    /// When the server went quiet with a reply outstanding.
    quiet_since: Moment,
    timed: Option<TimedRequest>,
}

/// The request whose round trip is being measured. There is only one at a time.
#[derive(Clone, Copy, Debug)]
struct TimedRequest {
    sent: Moment,
    /// Its 1-based position among the waiting tasks.
    position: usize,
}

impl Silence {
    pub(super) fn new(response_timeout: Duration) -> Self {
        let silent_after = response_timeout.min(SILENT);
        Self { silent_after, standing: Standing::Answering, under_way: 0, quiet_since: Moment::default(), timed: None }
    }

    pub(super) fn standing(&self) -> Standing {
        self.standing
    }

    pub(super) fn under_way(&self) -> usize {
        self.under_way
    }

    /// How long a reply has been outstanding without any data arriving.
    pub(super) fn quiet_for(&self, now: Moment) -> Duration {
        if self.under_way == 0 { Duration::ZERO } else { now - self.quiet_since }
    }

    /// Counts a request, and times it unless another is being timed. `now` is lazy because most calls don't need it.
    pub(super) fn record_request(&mut self, now: impl FnOnce() -> Moment) {
        self.under_way += 1;
        if self.timed.is_none() {
            let sent = now();
            self.timed = Some(TimedRequest { sent, position: self.under_way });
            // With nothing else in flight, the wait for the server starts now. Such a request always gets here, since
            // no other can be the timed one.
            if self.under_way == 1 {
                self.quiet_since = sent;
            }
        }
    }

    /// Records that data arrived and completed `answered_tasks` requests. Returns the timed request's round trip, if it
    /// was one of them.
    pub(super) fn record_replies(&mut self, answered_tasks: usize, now: Moment) -> Option<Duration> {
        // A timer calls `update_standing` after `silent_after` of quiet. If we're still `Answering` after twice that,
        // the timer never ran, so this process must have been suspended.
        let was_process_suspended =
            self.standing == Standing::Answering && now - self.quiet_since > 2 * self.silent_after;
        self.standing = Standing::Answering;
        self.quiet_since = now;
        self.under_way -= answered_tasks;

        let timed = self.timed?;
        if was_process_suspended {
            // The measurement would include the suspension, and say nothing about the server.
            self.timed = None;
            return None;
        }

        // Replies arrive in request order.
        let is_still_unanswered = timed.position > answered_tasks;
        if is_still_unanswered {
            self.timed = Some(TimedRequest { position: timed.position - answered_tasks, ..timed });
            return None;
        }

        self.timed = None;
        Some(now - timed.sent)
    }

    /// Returns when to call this again, or `None` if no reply is outstanding.
    pub(super) fn update_standing(&mut self, overdue_after: Duration, now: Moment) -> Option<Moment> {
        if self.under_way == 0 {
            return None;
        }

        let silent_at = self.quiet_since + self.silent_after;
        let overdue_at = self.quiet_since + overdue_after;
        if now < silent_at {
            return Some(silent_at);
        }

        // The server may reply at any moment and go silent again, and a reply doesn't wake the timer. Check again
        // within `silent_after` to catch that in time.
        let next_check_by = now + self.silent_after;
        // `overdue_after` may have grown since the last call, but an overdue connection stays overdue until the server
        // answers.
        let is_overdue = now >= overdue_at || self.standing == Standing::Overdue;
        if is_overdue {
            self.standing = Standing::Overdue;
            Some(next_check_by)
        } else {
            self.standing = Standing::Silent;
            Some(overdue_at.min(next_check_by))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;
    use crate::base::env::Env;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn a_freeze_is_not_taken_for_a_slow_answer() {
        for (is_noticed, expected) in [(true, Some(20_000 * MS)), (false, None)] {
            let mut silence = Silence::new(SILENT);
            silence.record_request(Moment::default);
            if is_noticed {
                silence.update_standing(SILENT, Moment::default() + SILENT);
            }
            assert_eq!(silence.record_replies(1, Moment::default() + 20_000 * MS), expected);
        }
    }

    /// Requests and replies arrive at random times, and the timer fires only when the state machine asks for it.
    #[tokio::test(start_paused = true)]
    async fn neither_an_option_nor_slowness_delays_the_notice_of_a_silence() {
        for seed in 0..100 {
            let env = Env::steady(seed);
            let draw = |choices: &[u32]| choices[env.random_bits() as usize % choices.len()] * MS;
            let response_timeout = draw(&[200, 1_500, 300_000]);
            let overdue_after = response_timeout.max(draw(&[0, 4_000, 60_000]));
            let mut silence = Silence::new(response_timeout);
            let mut replies_at = VecDeque::<Moment>::new();
            let mut owed_since = Moment::default();
            let mut timer = None;
            for step in 0..2_000 {
                let now = Moment::default() + step * 50 * MS;
                while replies_at.front().is_some_and(|at| *at <= now) {
                    replies_at.pop_front();
                    silence.record_replies(1, now);
                    owed_since = now;
                }
                if env.random_bits().is_multiple_of(40) && silence.standing() != Standing::Overdue {
                    if replies_at.is_empty() {
                        owed_since = now;
                    }
                    replies_at.push_back(now + draw(&[50, 50, 1_000, 3_000, 20_000]));
                    silence.record_request(|| now);
                    timer.get_or_insert(now);
                }
                if timer.is_some_and(|at| at <= now) {
                    timer = silence.update_standing(overdue_after, now);
                }
                let owed_for = if replies_at.is_empty() { Duration::ZERO } else { now - owed_since };
                let expected = if owed_for >= overdue_after {
                    Standing::Overdue
                } else if owed_for >= response_timeout.min(SILENT) {
                    Standing::Silent
                } else {
                    Standing::Answering
                };
                assert_eq!(silence.standing(), expected, "seed {seed}, after {owed_for:?}");
            }
        }
    }
}
