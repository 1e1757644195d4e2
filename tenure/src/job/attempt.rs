//! An attempt that has begun, and the record of its end.

#![cfg_attr(not(feature = "internals"), expect(unreachable_pub, reason = "`internals` exports some of this"))]

use std::time::{Duration, SystemTime};

use futures_util::TryFutureExt;

use super::clock::Clock;
use super::history::Pages;
use super::info::RunInfo;
use super::plan::{Plan, repeat};
use super::state::{MAX_TEXT, Record, State, shorten};
use crate::base::error::{Error, ErrorKind, Result};
use crate::client::info::time;

/// How long the end of an attempt is written again while the store fails.
const RECORD: Duration = Duration::from_secs(30);

/// An attempt that is this caller's to make.
#[derive(Debug)]
pub struct Attempt<'a> {
    pub(super) plan: &'a Plan,
    pub(super) clock: Clock,
    pub(super) run: Record,
    /// The state that its beginning has stored.
    pub(super) state: State,
    pub(super) history: Pages,
    pub(super) interrupted: Option<Record>,
}

impl Attempt<'_> {
    /// The first one is 1.
    pub fn number(&self) -> u32 {
        self.run.shown().1
    }

    /// The number of the last attempt that the slot may get without a further retry.
    #[cfg(feature = "internals")]
    pub fn last_number(&self) -> u32 {
        self.run.shown().2
    }

    /// Whether it is outside the schedule.
    #[cfg(feature = "internals")]
    pub fn is_triggered(&self) -> bool {
        self.run.is_triggered()
    }

    /// How long after its slot it has begun.
    #[cfg(feature = "internals")]
    pub fn delay(&self) -> Duration {
        Duration::from_micros(self.run.started.saturating_sub(self.run.shown().0))
    }

    /// The attempt before this one, if it recorded no end.
    pub fn interrupted(&self) -> Option<RunInfo> {
        self.interrupted.clone().map(|run| RunInfo::new(run, true))
    }

    /// Its slot. For a retry after a change of the schedule, that is a slot of the earlier schedule.
    pub fn slot(&self) -> SystemTime {
        time(self.run.shown().0)
    }

    /// Records the end: a success, unless there is an `error`. It needs no lock, so a late success still counts. The end of
    /// `output` is kept with a failure. If the job was forgotten during the run, it records nothing. Returns the error
    /// of a history that could not be written.
    ///
    /// # Errors
    ///
    /// If the store keeps failing. The attempt then counts as interrupted.
    ///
    /// # Cancel safety
    ///
    /// The end may have been recorded.
    pub async fn end(self, error: Option<&str>, exit_code: Option<u8>, output: Option<&str>) -> Result<Option<Error>> {
        let Self { plan: Plan { client, key, .. }, clock, run, state, mut history, .. } = self;
        let (ended, error) = (Some(clock.now()), error.map(|error| shorten(error, MAX_TEXT)));
        let run = Record { ended, exit_code, error, ..run };
        let record = || async {
            // Another machine may have stored a new schedule during the run.
            let Some(stored) = State::read(client, key).await? else { return Ok(None) };
            let is_new = stored.version() < state.version();
            let latest = if is_new { state.clone() } else { stored };
            let mut new = State { run: Some(run.clone()), previous_failure: None, ..latest };
            if run.has_succeeded() {
                (new.success, new.retry) = (ended, false);
            }
            // A repetition after a lost reply must not overwrite a retry that came in between.
            State { revision: 0, ..new }.raise(client, key).await.map(|_| Some(is_new))
        };
        // The store accepted the attempt's beginning, so a denial may be a password or a certificate in rotation.
        let passing = |error: Error| if error.is_denial() { error.with_kind(ErrorKind::Unavailable) } else { error };
        let Some(is_new) = repeat(client, RECORD, || record().map_err(passing)).await? else { return Ok(None) };
        if is_new {
            // The job was forgotten and scheduled again. Writing the pages that we read before would restore its history.
            history = Pages::default();
        }
        let error = history.add(client, key, &run, output).await.err();
        Ok(error
            .inspect(|error| tracing::warn!(lock = key.as_str(), %error, "this attempt is not in the job's history")))
    }
}
