//! The steps of one slot: choose it, check whether it is still to do, record that an attempt began, and record its end.
//!
//! The caller takes the job's lock after the check, and holds it until the end is recorded.

#![cfg_attr(not(feature = "internals"), expect(unreachable_pub, reason = "`internals` exports some of this"))]

use std::fmt;
use std::time::{Duration, SystemTime};

use futures_util::TryFutureExt;

use super::clock::{Clock, MAX_SKEW, micros};
use super::schedule::Schedule;
use super::state::{LastRun, MAX_ATTEMPTS, State, notes};
use crate::base::backoff::Backoff;
use crate::base::env::Env;
use crate::base::error::{Error, ErrorKind, Result, invalid};
use crate::base::key::Key;
use crate::client::client::Client;
use crate::client::guard::Guard;
use crate::client::info::{Meta, time};
use crate::record::Micros;

/// How long the end of an attempt is written again while the store fails.
const RECORD: Duration = Duration::from_secs(30);

/// A job with valid options.
#[derive(Debug)]
pub struct Plan {
    pub(super) client: Client,
    pub(super) key: Key,
    pub(super) schedule: Schedule,
    attempts: u32,
    late: Option<Duration>,
}

impl Plan {
    /// Checks the options.
    ///
    /// # Errors
    ///
    /// If one is invalid, or the store has no notes.
    pub fn new(client: &Client, name: &str, schedule: Schedule, attempts: u32, late: Option<Duration>) -> Result<Self> {
        if !(1..=MAX_ATTEMPTS).contains(&attempts) {
            return Err(invalid(format!("{attempts} attempts are out of range: give 1 to {MAX_ATTEMPTS}")));
        }
        if late.is_some_and(|late| late.is_zero()) {
            return Err(invalid("with `late` of 0s, every run would be too late: give more than the clocks differ"));
        }
        notes(client)?;
        Ok(Self { client: client.clone(), key: Key::new(name)?, schedule, attempts, late })
    }

    pub(super) fn env(&self) -> &Env {
        &self.client.client.store.env
    }

    /// The slot of a caller that was `started` by its own clock, which says `now` meanwhile. It waits until the store's clock
    /// has reached the slot.
    ///
    /// The caller's clock chooses, because cron reads the same one. By the store's clock, a machine that is a second ahead would
    /// get the slot before.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Mismatch`] if the clocks are too far apart. Another kind if the store fails for longer than `patience`.
    ///
    /// # Cancel safety
    ///
    /// It only reads.
    pub async fn slot(&self, started: SystemTime, now: SystemTime, patience: Duration) -> Result<Slot<'_>> {
        let own = Clock::at(self.env(), micros(now));
        let clock = self.repeat(patience, || Clock::shared(&self.client, &self.key, own.clone())).await?;
        let (ours, theirs) = (own.now() / 1_000_000, clock.now() / 1_000_000);
        if ours.abs_diff(theirs) > MAX_SKEW.as_secs() {
            let (key, skew, side) =
                (&self.key, ours.abs_diff(theirs), if ours > theirs { "ahead of" } else { "behind" });
            let message = format!(
                "the job {key:?} was not started: this machine's clock (Unix time {ours}) is {skew}s {side} the store's \
                 ({theirs}). Set the wrong one: they may differ by {MAX_SKEW:?}"
            );
            return Err(Error::new(ErrorKind::Mismatch, message));
        }
        let slot = self.slot_at(micros(started), clock)?;
        self.env().sleep(slot.clock.until(slot.at)).await;
        Ok(slot)
    }

    pub(super) fn slot_at(&self, time: Micros, clock: Clock) -> Result<Slot<'_>> {
        let (at, next) = self.schedule.around(time)?;
        Ok(Slot { plan: self, at, next, clock })
    }

    /// Repeats a request while the store fails, for that long at most.
    async fn repeat<T, F: Future<Output = Result<T>>>(&self, patience: Duration, ask: impl Fn() -> F) -> Result<T> {
        let (env, mut backoff) = (self.env(), Backoff::default());
        let give_up = env.now() + patience;
        loop {
            match ask().await {
                Err(error) if error.is_transient() && env.now() < give_up => env.sleep(backoff.failed(env)).await,
                answer => return answer,
            }
        }
    }

    /// A warning, if the job was last run or scheduled with another schedule.
    pub(super) fn disagreement(&self, state: &State) -> Option<String> {
        let (key, ours, theirs) = (&self.key, self.schedule.to_string(), &state.schedule);
        let host = state.run.as_ref().map(|run| format!(", and last ran on {:?}", run.host)).unwrap_or_default();
        (ours != *theirs).then(|| {
            format!(
                "the job {key:?} has the schedule {ours:?} here, but {theirs:?} in the store{host}. Give all machines the same \
                 one: until then it runs by both"
            )
        })
    }
}

/// Why a machine does not run a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Skip {
    /// It has succeeded.
    Done,
    /// Its last attempt has begun. That one may still run, or have failed.
    NoAttemptsLeft,
    /// A later slot has begun.
    Superseded,
    /// It is older than [`late`](super::Job::late) allows.
    TooLate,
}

impl fmt::Display for Skip {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Done => "done",
            Self::NoAttemptsLeft => "no attempts left",
            Self::Superseded => "superseded",
            Self::TooLate => "too late",
        })
    }
}

/// One scheduled time of a job.
#[derive(Debug)]
pub struct Slot<'a> {
    plan: &'a Plan,
    pub(super) at: Micros,
    pub(super) next: Micros,
    pub(super) clock: Clock,
}

impl Slot<'_> {
    /// The scheduled time.
    pub fn time(&self) -> SystemTime {
        time(self.at)
    }

    /// Why the slot is not to be run, if so. `warn` gets a message if the store has another schedule.
    ///
    /// # Errors
    ///
    /// If the store fails for longer than `patience`, or the job's state is damaged or from the future.
    ///
    /// # Cancel safety
    ///
    /// The schedule of a new job may have been stored.
    pub async fn check(&self, patience: Duration, warn: impl FnOnce(String)) -> Result<Option<Skip>> {
        let plan @ Plan { client, key, .. } = self.plan;
        let state = match plan.repeat(patience, || State::read(client, key)).await? {
            Some(state) => state,
            // A job that is always too late, or never gets its lock, must still become overdue.
            None => {
                let new = State { since: self.at, revision: 1, ..self.scheduled(Duration::ZERO) };
                plan.repeat(patience, || new.raise(client, key)).await?
            }
        };
        if let Some(message) = plan.disagreement(&state) {
            warn(message);
        }
        Ok(self.next_attempt(&state)?.err())
    }

    /// The number of the attempt that may begin.
    fn next_attempt(&self, state: &State) -> Result<Result<u32, Skip>> {
        Ok(match state.run.as_ref().filter(|run| run.slot >= self.at) {
            // Without this error, the job would be skipped silently until then.
            Some(LastRun { slot, host, .. }) if self.clock.until(*slot) > MAX_SKEW => {
                let (key, ahead) = (&self.plan.key, self.clock.until(*slot).as_secs());
                let message = format!(
                    "the job {key:?} was not started: {host:?} has run a slot that is {ahead}s in the future. Check the \
                     clocks. If that run had the wrong time, use `tenure jobs forget`"
                );
                return Err(Error::new(ErrorKind::Mismatch, message));
            }
            Some(run) if run.slot > self.at => Err(Skip::Superseded),
            Some(run) if run.has_succeeded() => Err(Skip::Done),
            Some(run) if run.attempt >= self.plan.attempts => Err(Skip::NoAttemptsLeft),
            _ if self.plan.late.is_some_and(|late| self.clock.since(self.at) > late) => Err(Skip::TooLate),
            run => Ok(run.map_or(1, |run| run.attempt + 1)),
        })
    }

    /// Records that the next attempt begins, unless the slot is no longer to be run.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Lost`] if the lock is lost meanwhile, and those of [`check`](Self::check). The attempt may be used up then.
    ///
    /// # Cancel safety
    ///
    /// The attempt may be used up.
    pub async fn begin(&self, guard: &Guard) -> Result<Result<Attempt<'_>, Skip>> {
        let (Plan { client, key, .. }, patience) = (self.plan, guard.remaining());
        let begin = async {
            let mut stored = self.plan.repeat(patience, || State::read(client, key)).await?.unwrap_or_default();
            loop {
                let number = match self.next_attempt(&stored)? {
                    Ok(number) => number,
                    Err(skip) => return Ok(Err(skip)),
                };
                let state = self.began(number, guard, stored.success);
                // After a lost reply, the same write finds out whether the attempt is ours.
                stored = self.plan.repeat(patience, || state.raise(client, key)).await?;
                if stored.run == state.run {
                    return Ok(Ok(Attempt { slot: self, number, state }));
                }
            }
        };
        guard.protect(begin).await?
    }

    fn began(&self, attempt: u32, guard: &Guard, success: Option<Micros>) -> State {
        let Meta { host, pid, .. } = Meta::here(None);
        let run = LastRun {
            slot: self.at,
            attempt,
            attempts: self.plan.attempts,
            request: guard.id().to_string(),
            fence: guard.fence().get(),
            host,
            pid,
            started: self.clock.now(),
            ended: None,
            exit_code: None,
            error: None,
        };
        // A daily job that cron starts at 03:00 is not overdue at 00:05.
        let lag = if self.plan.schedule.is_period() { self.clock.since(self.at) } else { Duration::ZERO };
        State { run: Some(run), success, ..self.scheduled(lag) }
    }

    /// The state of a job that has never run. The next slot is expected to begin with that lag.
    pub(super) fn scheduled(&self, lag: Duration) -> State {
        let period = Duration::from_micros(self.next - self.at);
        let tolerance = self.plan.late.unwrap_or(lag).min(period) + period.min(MAX_SKEW);
        let overdue = self.next + tolerance.as_micros() as Micros;
        State { schedule: self.plan.schedule.to_string(), next: self.next, overdue, ..State::default() }
    }
}

/// An attempt that is this caller's to make.
#[derive(Debug)]
pub struct Attempt<'a> {
    slot: &'a Slot<'a>,
    number: u32,
    state: State,
}

impl Attempt<'_> {
    /// The first one is 1.
    pub fn number(&self) -> u32 {
        self.number
    }

    /// Records the end: a success, unless there is an `error`. It needs no lock, so a late success still counts.
    ///
    /// # Errors
    ///
    /// If the store keeps failing. The attempt then counts as interrupted.
    ///
    /// # Cancel safety
    ///
    /// The end may have been recorded.
    pub async fn end(self, error: Option<String>, exit_code: Option<u8>) -> Result<()> {
        let Self { slot: Slot { plan, clock, .. }, mut state, .. } = self;
        let (ended, error) = (Some(clock.now()), error.map(|error| format!("{error:.200}")));
        if error.is_none() {
            state.success = ended;
        }
        state.run = state.run.map(|run| LastRun { ended, exit_code, error, ..run });
        // The store accepted the attempt's beginning, so a denial may be a password in rotation.
        let passing = |error: Error| match error.kind() {
            ErrorKind::Denied => Error::with_source(ErrorKind::Unavailable, error.to_string(), error),
            _ => error,
        };
        plan.repeat(RECORD, || state.raise(&plan.client, &plan.key).map_err(passing)).await.map(drop)
    }
}
