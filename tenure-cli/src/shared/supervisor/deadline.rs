//! When to stop a command whose lock can no longer be renewed.
//!
//! The *grace* is the time that the command gets to end by itself after TERM.
//!
//! ```text
//!     last renewal                             grace        margin
//!   ──────┼──────────────────────────────────────┼────────────┼────┤ our deadline ┆ the lock expires in the store
//!         │        a renewal failed:             │            │
//!         │        wait for the next             TERM         KILL
//! ```

use std::time::Duration;

use tenure::Loss;

/// What to do about the deadline now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Nothing. Check again after this time.
    CheckAfter(Duration),
    /// Stop the command. Its processes must be gone after this time.
    StopWithin(Duration),
}

/// The longest time between two checks: timers stop while the machine is suspended, but the lock expires.
const CHECK: Duration = Duration::from_secs(1);
/// The time between two checks while little is left.
const CHECK_OFTEN: Duration = Duration::from_millis(10);

/// Decides whether to stop the command now, or when to check again. The lock is certainly held for `remaining`, and
/// `is_failing` says that the last renewal has failed.
pub(crate) fn next_step(remaining: Duration, is_failing: bool, grace: Duration) -> Step {
    if remaining > grace {
        let until_grace = remaining - grace;
        // A renewal moves the deadline, but the watchdog only learns of that at our next check. Until then it would
        // kill the command at the old deadline. So the next check must come long before `remaining` is over.
        let until_watchdog_update = remaining / 2;
        return Step::CheckAfter(CHECK.min(until_grace).min(until_watchdog_update));
    }

    // The grace has begun. If no renewal has failed, this process was probably suspended, and a renewal is under way
    // now. We give that renewal the first half of the grace.
    let half_of_grace = grace / 2;
    if is_failing || remaining <= half_of_grace {
        return Step::StopWithin(time_to_kill(remaining, grace));
    }
    Step::CheckAfter(CHECK_OFTEN.min(remaining - half_of_grace))
}

/// When to send KILL: a little before the deadline, because the kernel may need a moment to end the processes.
pub(crate) fn time_to_kill(remaining: Duration, grace: Duration) -> Duration {
    let wanted_margin = (grace / 10).clamp(Duration::from_millis(5), Duration::from_millis(200));
    let margin = wanted_margin.min(grace / 2);
    remaining.saturating_sub(margin)
}

/// How long a command gets to end after its lock is lost: the grace, but at most a second.
///
/// `was_stopped` says that we have already told the command to end. If the lock has expired after that, the command has
/// had its grace, and gets no more time.
pub(crate) fn time_after_loss(loss: Loss, was_stopped: bool, grace: Duration) -> Duration {
    if was_stopped && loss == Loss::Expired { Duration::ZERO } else { grace.min(Duration::from_secs(1)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_is_stopped_when_its_grace_begins_and_killed_before_the_deadline() {
        let ms = Duration::from_millis;
        for (remaining, is_failing, expected) in [
            (20_000, true, Step::CheckAfter(CHECK)),
            (6_100, true, Step::CheckAfter(ms(100))),
            // A renewal may fail until then.
            (6_100, false, Step::CheckAfter(ms(100))),
            (6_000, true, Step::StopWithin(ms(5_800))),
            (250, true, Step::StopWithin(ms(50))),
            (0, true, Step::StopWithin(ms(0))),
            // A renewal is under way.
            (5_000, false, Step::CheckAfter(CHECK_OFTEN)),
            (3_000, false, Step::StopWithin(ms(2_800))),
        ] {
            assert_eq!(next_step(ms(remaining), is_failing, ms(6_000)), expected, "{remaining} ms, {is_failing}");
        }
    }

    #[test]
    fn a_command_whose_lock_is_gone_gets_a_second_at_most() {
        for (loss, was_stopped, grace, expected) in
            [(Loss::Expired, false, 6_000, 1_000), (Loss::Expired, true, 6_000, 0), (Loss::Gone, true, 200, 200)]
        {
            assert_eq!(time_after_loss(loss, was_stopped, Duration::from_millis(grace)).as_millis(), expected);
        }
    }

    #[test]
    fn the_watchdog_gets_its_next_order_long_before_it_would_kill() {
        let remaining = Duration::from_secs(1);
        for grace in [0, 10, 200].map(Duration::from_millis) {
            let Step::CheckAfter(time) = next_step(remaining, false, grace) else { panic!("all is well") };
            assert!(time + remaining / 3 < time_to_kill(remaining, grace), "{time:?} with a grace of {grace:?}");
        }
    }
}
