//! The steps of one attempt, for programs and for `tenure run`: record its start, run the work, record the result and
//! store the output.

use std::time::Duration;

use super::attempt::{Attempt, AttemptEnd, Recorded};
use super::begin::{Beginning, begin};
use super::slot::{Skipped, Slot};
use crate::base::error::Error;
use crate::client::guard::Guard;
use crate::job::stored::bell;
use crate::job::stored::logs::{Log, LogWriter};

/// Recording a result can't be given up before this. The signal that killed a command may arrive a second time.
pub(super) const SLOW_RECORDING: Duration = Duration::from_secs(2);
/// The timeout for storing the final output, or for deleting that of earlier attempts.
const FINAL_LOG_LIMIT: Duration = Duration::from_secs(2);

/// What an attempt runs: a program's future, or a supervised command.
pub trait Work {
    /// Why no attempt was made.
    type Error: From<Error>;

    /// Completes if the attempt should no longer begin.
    fn until_cancelled(&mut self) -> impl Future<Output = Self::Error>;

    /// Runs the work, and listens for a stop meanwhile.
    fn run(&mut self, attempt: &mut Attempt) -> impl Future<Output = Worked>;

    /// Called once recording the result has turned out to be slow. Completes with the reason if we should give up.
    fn until_given_up(&mut self, end: &AttemptEnd) -> impl Future<Output = String>;

    /// Reports the result, and whether it was recorded.
    fn report(&mut self, attempt: &Attempt, end: &AttemptEnd, recorded: &Result<Recorded, String>);
}

/// The result of [`Work::run`].
#[derive(Debug, Default)]
pub struct Worked {
    /// How the work ended.
    pub end: AttemptEnd,
    /// Set if the work has already recorded its failure, because its leftovers kept running. It's `true` if the lock
    /// lasted until they were gone.
    pub has_outlasted_leftovers: Option<bool>,
    /// The writer that has stored the output so far.
    pub log_writer: Option<LogWriter>,
    /// The final output, if it's to be stored.
    pub log: Option<Log>,
}

/// The result of [`attempt`].
#[derive(Debug)]
pub enum Turn {
    /// The work has run.
    Worked {
        /// Whether its result is in the job's state.
        is_stored: bool,
        /// Why its final output isn't.
        log_error: Option<String>,
    },
    /// The slot shouldn't run.
    Skipped(Skipped),
    /// The next attempt has to wait this long.
    Delayed(Duration),
}

/// Makes the slot's next attempt, if it still needs one. The caller holds the job's lock, and releases it afterwards.
///
/// # Errors
///
/// See [`begin`]. Once the work has started, nothing is an error.
///
/// # Cancel safety
///
/// If the future is dropped, the attempt may count as interrupted.
pub async fn attempt<W: Work>(slot: &mut Slot, guard: &Guard, work: &mut W) -> Result<Turn, W::Error> {
    let beginning = tokio::select! {
        biased;
        cancelled = work.until_cancelled() => return Err(cancelled),
        beginning = begin(slot, guard) => beginning?,
    };
    let mut attempt = match beginning {
        Beginning::Begun(attempt) => attempt,
        Beginning::Skipped(skipped) => return Ok(Turn::Skipped(skipped)),
        Beginning::Delayed(time) => return Ok(Turn::Delayed(time)),
    };

    let Worked { end, has_outlasted_leftovers, log_writer, log } = work.run(&mut attempt).await;
    let is_stored = match has_outlasted_leftovers {
        // If this fails, the store still has the failure, with an earlier end and less output.
        Some(was_held) => matches!(attempt.record_end_of_leftovers(&end, was_held).await, Ok(true)),
        None => record(&mut attempt, &end, work).await,
    };

    if is_stored && end.error.is_none() && attempt.may_be_unexpected() {
        bell::ring(&slot.plan.client, &slot.plan.key).await;
    }

    // Without output of its own, an attempt still deletes that of earlier ones. If this fails, the next one tries again.
    let mut log_error = None;
    if is_stored && let Some(writer) = log_writer.or_else(|| attempt.log_writer()) {
        let finish = Box::pin(writer.finish(log, end.error.is_none()));
        log_error = match slot.plan.env().timeout(FINAL_LOG_LIMIT, finish).await {
            Some(finished) => finished.err().map(|error| error.to_string()),
            None => Some("the store does not answer".to_owned()),
        };
    }
    Ok(Turn::Worked { is_stored, log_error })
}

/// Returns whether the result is in the job's state.
async fn record(attempt: &mut Attempt, end: &AttemptEnd, work: &mut impl Work) -> bool {
    let env = attempt.plan.env().clone();
    let give_up = async {
        env.sleep(SLOW_RECORDING).await;
        work.until_given_up(end).await
    };
    let recorded = tokio::select! {
        biased;
        recorded = attempt.record_end(end) => recorded.map_err(|error| error.to_string()),
        why = give_up => Err(why),
    };
    // Only now do we know whether a stop has ruled out the next attempt.
    work.report(attempt, end, &recorded);
    matches!(recorded, Ok(Recorded::Fully | Recorded::WithoutHistory(_)))
}
