//! `tenure run --every` and `--cron`: the steps of a slot before and after the command.

use std::pin::pin;
use std::time::{Duration, SystemTime};

use jiff::Timestamp;
use tenure::Guard;
use tenure::job::Skip;
use tenure::job::internals::{Attempt, Plan, Slot};

use crate::shared::clock;
use crate::shared::exit::{End, Result, signalled};
use crate::shared::locking::acquire::{Stop, unless_signalled};
use crate::shared::locking::report::{Event, Reporter};
use crate::shared::process::signals::Signals;

/// How long a job without --wait waits for a store that is down at its start. A misspelt host must not hang for a day.
pub(crate) const OUTAGE: Duration = Duration::from_secs(60);
/// How long signals wait for the record of a result. One that has ended the command may come a second time.
const UNDISTURBED: Duration = Duration::from_secs(2);

/// The slot that this process was started for, if it is still to be run.
pub(super) async fn due<'a>(
    plan: &'a Plan,
    started: SystemTime,
    patience: Duration,
    reporter: Reporter<'_>,
) -> Result<Slot<'a>, Stop> {
    let slot = plan.slot(started, clock::wall(), patience).await?;
    match slot.check(patience, |message| reporter.say(&Event::OtherSchedule { message })).await? {
        Some(skip) => Err(skipped(&slot, skip, reporter)),
        None => Ok(slot),
    }
}

/// Claims the slot's next attempt.
pub(super) async fn begin<'a>(slot: &'a Slot<'_>, guard: &Guard, reporter: Reporter<'_>) -> Result<Attempt<'a>, Stop> {
    let attempt = slot.begin(guard).await?.map_err(|skip| skipped(slot, skip, reporter))?;
    reporter.say(&Event::Began { slot: name(slot), attempt: attempt.number() });
    Ok(attempt)
}

/// Records how the command ended.
pub(super) async fn end(attempt: Attempt<'_>, end: &Result<End, Stop>, reporter: Reporter<'_>, signals: &mut Signals) {
    let (error, code) = match end {
        Ok(End::Code(code)) | Err(Stop::End(End::Code(code))) => {
            ((*code != 0).then(|| format!("exit code {code}")), *code)
        }
        Ok(End::Signal(signal)) | Err(Stop::End(End::Signal(signal))) => {
            (Some(format!("signal {signal}")), signalled(*signal))
        }
        Err(Stop::Failure(failure)) => (Some(failure.message.clone()), failure.code),
    };
    let mut record = pin!(attempt.end(error, Some(code)));
    let recorded = match clock::timeout(UNDISTURBED, &mut record).await {
        Some(recorded) => Ok(recorded),
        None => {
            reporter.say(&Event::Recording);
            unless_signalled(signals, record).await
        }
    };
    let error = match recorded {
        Ok(Ok(())) => return,
        Ok(Err(error)) => error.to_string(),
        Err(_) => "a signal ended the wait for the store".to_owned(),
    };
    reporter.say(&Event::NotRecorded { error });
}

fn skipped(slot: &Slot<'_>, skip: Skip, reporter: Reporter<'_>) -> Stop {
    reporter.say(&Event::Skipped { slot: name(slot), reason: skip.to_string() });
    Stop::End(End::Code(0))
}

/// RFC 3339, in UTC.
pub(super) fn name(slot: &Slot<'_>) -> String {
    Timestamp::try_from(slot.time()).unwrap_or(Timestamp::MAX).to_string()
}
