//! `tenure run --every` and `--cron`: the steps of a slot before and after the command.

use std::io::{Write, stdout};
use std::pin::pin;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tenure::Guard;
use tenure::job::Skip;
use tenure::job::internals::{Attempt, Plan, Schedule, Skipped, Slot};

use super::args::Job;
use crate::shared::attempt::{Began, slot_name};
use crate::shared::clock::{self, ms};
use crate::shared::exit::{End, Result, signalled};
use crate::shared::hook::FailedAttempt;
use crate::shared::locking::acquire::{Stop, unless_signalled};
use crate::shared::locking::report::{Event, Level, Reporter};
use crate::shared::output;
use crate::shared::process::child;
use crate::shared::process::signals::Signals;
use crate::shared::supervisor::Ending;

/// How long a job without --wait waits for a store that is down at its start. A misspelt host must not hang for a day.
pub(crate) const OUTAGE: Duration = Duration::from_secs(60);
/// For this long, a signal does not end the recording of a result. The signal that ended the command may come a second time.
const UNDISTURBED: Duration = Duration::from_secs(2);
/// A start so long after a fixed time suggests that cron has another time zone.
const OTHER_ZONE: Duration = Duration::from_secs(59 * 60);

/// The slot that this process was started for.
pub(super) struct Due<'a> {
    pub(super) slot: Slot<'a>,
    /// When this process was started; `None` if `tenure cron` chose the slot, and has given all warnings itself.
    started: Option<SystemTime>,
    is_other_schedule: bool,
}

impl<'a> Due<'a> {
    /// Chooses the slot.
    pub(super) async fn find(
        plan: &'a Plan,
        options: &Job,
        started: SystemTime,
        retry_for: Duration,
    ) -> Result<Self, Stop> {
        let (mut slot, started) = match options.exact_slot {
            Some(slot) => (Slot::exact(plan, UNIX_EPOCH + Duration::from_micros(slot), retry_for).await?, None),
            None => (Slot::of_caller(plan, started, clock::wall(), retry_for).await?, Some(started)),
        };
        slot.is_triggered = options.triggered;
        Ok(Self { slot, started, is_other_schedule: false })
    }

    /// Stops unless the slot is still to be run, and this machine can run it.
    pub(super) async fn check(&mut self, retry_for: Duration, reporter: Reporter<'_>) -> Result<(), Stop> {
        let mut warning = None;
        let checked = self.slot.check(retry_for, |message| warning = self.started.and(Some(message))).await;
        self.is_other_schedule = warning.is_some();
        if let Some(message) = warning {
            reporter.say(&Event::OtherSchedule { message });
        }
        if let Some(skipped) = checked? {
            return Err(self.skip(skipped, reporter).await);
        }
        // Otherwise a machine that can start nothing would use up the attempts of the others.
        let Err(failure) = child::probe() else { return Ok(()) };
        self.slot.give_up(Some(&failure.message)).await;
        Err(failure.into())
    }

    /// Claims the next attempt at the latest slot, unless another machine has dealt with it while we waited.
    pub(super) async fn begin(&mut self, guard: &Guard, reporter: Reporter<'_>) -> Result<Attempt<'_>, Stop> {
        self.slot.catch_up(clock::wall())?;
        let attempt = match self.slot.begin(guard).await? {
            Ok(attempt) => attempt,
            Err(skipped) => return Err(self.skip(skipped, reporter).await),
        };
        if attempt.number() == 1 {
            self.doubt_the_zone(reporter);
        }
        reporter.say(&Event::Began { slot: slot_name(attempt.slot()), attempt: attempt.number() });
        Ok(attempt)
    }

    /// Says why the slot is skipped, unless all is well with it.
    async fn skip(&self, skipped: Skipped, reporter: Reporter<'_>) -> Stop {
        let (slot, skip) = (slot_name(self.slot.time()), skipped.skip);
        let level = if self.is_other_schedule { Level::Error } else { Level::Info };
        reporter.say_at(level, &Event::Skipped { slot: slot.clone(), reason: skip.to_string() });
        if skip == Skip::TooLate {
            self.doubt_the_zone(reporter);
        }
        if self.started.is_none() {
            return Stop::End(End::Code(0));
        }
        if let Some(pause) = skipped.pause {
            reporter.say(&Event::Paused { slot, reason: pause.reason, until: pause.until.map(clock::timestamp) });
        } else if let Ok(Some(run)) = self.slot.final_failure(skipped).await {
            let (cause, host) = (run.cause().unwrap_or_default().to_owned(), Some(run.host));
            reporter.say(&Event::Failed { slot, attempt: run.attempt, attempts: run.attempts, cause, host });
        }
        Stop::End(End::Code(0))
    }

    fn doubt_the_zone(&self, reporter: Reporter<'_>) {
        let late = self.started.and_then(|started| started.duration_since(self.slot.time()).ok()).unwrap_or_default();
        if self.slot.is_fixed() && late >= OTHER_ZONE {
            reporter.say(&Event::FarFromSlot { slot: slot_name(self.slot.time()), late_ms: ms(late) });
        }
    }
}

/// Says what is doubtful about the job, before the store is opened.
pub(super) fn warn(schedule: &Schedule, reporter: Reporter<'_>) {
    for message in schedule.warnings() {
        reporter.say(&Event::DoubtfulSchedule { message: message.clone() });
    }
}

/// Tells `tenure cron` that the attempt has begun, or why it could not. The attempt goes on if `tenure cron` has died.
pub(super) fn announce(attempt: Result<&Attempt<'_>, &str>) {
    let began = |attempt: &Attempt<'_>| Began {
        slot: attempt.slot(),
        attempt: attempt.number(),
        attempts: attempt.last_number(),
        delay: attempt.delay(),
    };
    let _ = writeln!(
        stdout(),
        "{}",
        attempt.map_or_else(|error| output::json(&error), |attempt| output::json(&began(attempt)))
    );
}

/// The variables that the command of an attempt gets.
pub(super) fn environment(attempt: &Attempt<'_>) -> Vec<(&'static str, String)> {
    vec![("TENURE_SLOT", slot_name(attempt.slot())), ("TENURE_ATTEMPT", attempt.number().to_string())]
}

/// Records how the command ended, and reports a failure. Returns that failure, and whether the store has it.
pub(super) async fn end(
    attempt: Attempt<'_>,
    ending: &Result<Ending>,
    output: Option<String>,
    reporter: Reporter<'_>,
    signals: &mut Signals,
) -> Option<(FailedAttempt, bool)> {
    let (cause, code) = match ending.as_ref().map(|ending| (ending.to_string(), ending.end())) {
        Ok((cause, End::Code(code))) => ((code != 0).then_some(cause), code),
        Ok((cause, End::Signal(signal))) => (Some(cause), signalled(signal)),
        Err(failure) => (Some(failure.message.clone()), failure.code),
    };
    let (slot, number, attempts) = (attempt.slot(), attempt.number(), attempt.last_number());
    if let Some(cause) = cause.clone() {
        reporter.say(&match attempt.is_triggered() {
            true => Event::TriggeredRunFailed { cause },
            false => Event::Failed { slot: slot_name(slot), attempt: number, attempts, cause, host: None },
        });
    }
    let recorded = record(attempt.end(cause.as_deref(), Some(code), output.as_deref()), reporter, signals).await;
    match &recorded {
        Ok(None) => {}
        Ok(Some(error)) => reporter.say(&Event::NoHistory { error: error.to_string() }),
        Err(error) => reporter.say(&Event::NotRecorded { error: error.clone() }),
    }
    cause.map(|cause| (FailedAttempt { slot, attempt: number, attempts, cause }, recorded.is_ok()))
}

async fn record<T>(
    record: impl Future<Output = tenure::Result<T>>,
    reporter: Reporter<'_>,
    signals: &mut Signals,
) -> Result<T, String> {
    let mut record = pin!(record);
    let recorded = match clock::timeout(UNDISTURBED, &mut record).await {
        Some(recorded) => recorded,
        None => {
            reporter.say(&Event::Recording);
            unless_signalled(signals, record).await.map_err(|_| "a signal ended the wait for the store")?
        }
    };
    recorded.map_err(|error| error.to_string())
}
