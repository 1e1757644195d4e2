//! The slot that a job's `tenure run` was started for.
//!
//! Under the system's cron, we choose it from the current time. `tenure cron` passes it explicitly.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tenure::internals::job::{Notice, Plan, Skipped, Slot};
use tenure::job::Skip;

use super::args::Job;
use crate::shared::attempt::slot_name;
use crate::shared::clock::{self, ms};
use crate::shared::exit::{End, Result};
use crate::shared::locking::acquire::Stop;
use crate::shared::locking::report::{Event, Level, Reporter};
use crate::shared::process::child;

/// Starting this long after a fixed time suggests that cron uses a different time zone.
const SUSPICIOUS_DELAY: Duration = Duration::from_secs(59 * 60);

pub(super) struct Due {
    pub(super) slot: Slot,
    chosen_by: ChosenBy,
    /// Whether we've warned that the store had a different schedule for the job.
    has_warned_of_schedule: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ChosenBy {
    /// `tenure cron`, which prints all warnings itself.
    Scheduler,
    /// This process, based on its start time.
    Us { started: SystemTime },
}

impl Due {
    /// Chooses the slot that `tenure cron` passed, or else the one in which this process `started`. Asks the store for
    /// the time, retrying for up to `retry_for`.
    pub(super) async fn find(
        plan: &Arc<Plan>,
        options: &Job,
        started: SystemTime,
        retry_for: Duration,
    ) -> Result<Self, Stop> {
        let mut slot = match options.exact_slot {
            Some(micros) => Slot::exact(plan, UNIX_EPOCH + Duration::from_micros(micros), retry_for).await?,
            None => Slot::of_caller(plan, started, clock::wall(), retry_for).await?,
        };
        slot.is_triggered = options.triggered;
        slot.set_waited_for(options.waited_for);
        let chosen_by = if options.exact_slot.is_some() { ChosenBy::Scheduler } else { ChosenBy::Us { started } };
        Ok(Self { slot, chosen_by, has_warned_of_schedule: false })
    }

    /// Returns `Ok` if the slot is still pending and this machine can run it. Otherwise, reports why not and stops the
    /// run.
    pub(super) async fn stop_unless_runnable(
        &mut self,
        retry_for: Duration,
        reporter: Reporter<'_>,
    ) -> Result<(), Stop> {
        // `check` overwrites a different stored schedule with ours.
        let report = |notice| match notice {
            Notice::OtherSchedule(message) => {
                self.has_warned_of_schedule = true;
                reporter.say(&Event::OtherSchedule { message });
            }
            Notice::MayRepeat(message) => reporter.say(&Event::MayRepeat { message }),
            _ => {}
        };
        // `tenure cron` has just checked the slot.
        let needs_check = self.chosen_by != ChosenBy::Scheduler;
        if needs_check && let Some(skipped) = self.slot.check(retry_for, report).await? {
            return Err(self.report_skip(skipped, reporter).await);
        }

        // A machine that can't spawn commands must not start an attempt, or it would use up the other machines'
        // attempts.
        if let Err(failure) = child::check_can_start() {
            // Store our error, so that the history can show it as the cause if no other machine runs the slot.
            self.slot.give_up(Some(&failure.message)).await;
            return Err(Stop::Failure(failure));
        }
        Ok(())
    }

    /// Reports why the slot is skipped, and returns a [`Stop`] with the exit code 0.
    pub(super) async fn report_skip(&self, skipped: Skipped, reporter: Reporter<'_>) -> Stop {
        let slot = slot_name(self.slot.time());
        // Skipping is normal, so it's usually only shown with `--verbose`. But after a warning about a different stored
        // schedule, the user should also learn that nothing ran, so use that warning's level, which even `--quiet`
        // shows.
        let level = if self.has_warned_of_schedule { Level::Error } else { Level::Info };
        reporter.say_at(level, &Event::Skipped { slot: slot.clone(), reason: skipped.skip.to_string() });
        if skipped.skip == Skip::TooLate
            && let Some(warning) = self.lateness_warning()
        {
            reporter.say(&warning);
        }

        // `tenure cron` prints all warnings itself.
        if self.chosen_by == ChosenBy::Scheduler {
            return Stop::End(End::Code(0));
        }

        if let Some(pause) = skipped.pause {
            reporter.say(&Event::Paused { slot, reason: pause.reason, until: pause.until.map(clock::timestamp) });
        } else if let Ok(Some(last_attempt)) = self.slot.final_failure(skipped).await {
            let cause = last_attempt.cause().unwrap_or_default().to_owned();
            reporter.say(&Event::Failed {
                slot,
                attempt: last_attempt.attempt,
                attempts: last_attempt.attempts,
                cause,
                host: Some(last_attempt.host),
                delay_outlasts_slot: false,
                is_lock_kept: false,
                next_attempt_in_ms: None,
            });
        }
        Stop::End(End::Code(0))
    }

    /// Returns a warning if we started so long after the slot that cron may be using a different time zone.
    pub(super) fn lateness_warning(&self) -> Option<Event> {
        let ChosenBy::Us { started } = self.chosen_by else { return None };
        let late = started.duration_since(self.slot.time()).unwrap_or_default();
        // A slot is fixed if the schedule names times of day. A plain period doesn't depend on cron's time zone.
        let is_suspicious = self.slot.is_fixed() && late >= SUSPICIOUS_DELAY;
        is_suspicious.then(|| Event::FarFromSlot { slot: slot_name(self.slot.time()), late_ms: ms(late) })
    }
}
