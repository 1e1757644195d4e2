//! Stopping a single attempt.
//!
//! The request is the `stop` field in the attempt's own record. A later attempt's record has a higher version, so a
//! late request changes nothing. The attempt's [listener](crate::job::running::listener) accepts the request.
//!
//! Only the attempt may make itself the last one of its slot. That raises its record's position, so an attempt of an
//! earlier release could no longer record its result if the operator did it.

use std::time::Duration;

use tenure_fence::Fence;

use crate::base::duration::text;
use crate::base::error::{Error, ErrorKind, Result, invalid};
use crate::base::key::Key;
use crate::client::client::Client;
use crate::client::info::Holder;
use crate::job::stored::history::History;
use crate::job::stored::holder::{self, HeldBy};
use crate::job::stored::info::{Observed, RunInfo, RunResult, observe_run};
use crate::job::stored::outage::repeat_in_outage;
use crate::job::stored::run_record::{RunRecord, StopRequest};
use crate::job::stored::state::State;
use crate::job::stored::text::shorten;
use crate::job::stored::wake;
use crate::job::time::clock::{Clock, micros};

/// The grace period if neither the operator nor the attempt asks for a longer one.
pub(in crate::job) const DEFAULT_GRACE: Duration = Duration::from_secs(10);
pub(in crate::job) const MAX_GRACE: Duration = Duration::from_secs(86_400);
/// How long the attempt has to accept the request. We also wait this long for a store that is failing.
const WAIT_FOR_MACHINE: Duration = Duration::from_secs(10);
/// How long the attempt has to release its lock after the grace period. `tenure run` needs up to 5 s to hear of a
/// shortened grace period, and records processes that survive KILL after another 10 s.
const WAIT_AFTER_GRACE: Duration = Duration::from_secs(17);
/// How long a verified transaction may outlive its attempt. A dropped one rolls back at once, unless it's in a statement.
const WAIT_FOR_TRANSACTION: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(250);
/// The maximum length of an operator's name, in characters. The state has to fit into a note.
const MAX_NAME: usize = 64;

/// The outcome of [`Job::stop_run`](crate::job::Job::stop_run).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[must_use = "the job may still be running"]
pub enum Stopped {
    /// The attempt was stopped: its work has returned or its processes are gone, and it has released the lock. Its slot
    /// gets no further attempt.
    Stopped(RunInfo),
    /// The work didn't return within the grace period, so its future was cancelled. The attempt has released the lock,
    /// and its slot gets no further attempt.
    ///
    /// **Threads and tasks that the work started may still be running**, even during the job's next run. To avoid this,
    /// have the work return when [`Run::stopping`](crate::job::Run::stopping) completes.
    Cancelled(RunInfo),
    /// The attempt ended by itself before it could be stopped. Its slot gets no further attempt.
    EndedFirst(RunInfo),
    /// No attempt was running, and the latest one's slot gets no further attempt.
    NotRunning,
    /// This attempt has ended, but its slot may get another one, or already has. Use
    /// [`pause`](crate::job::Job::pause) to keep attempts from starting.
    BetweenAttempts(RunInfo),
    /// This attempt is running, and was left alone because it has a different fencing token than the one you gave.
    OtherAttempt(RunInfo),
    /// This attempt has lost its lock, and its work may still be running.
    LockLost(RunInfo),
}

impl Stopped {
    /// Returns `true` if the attempt no longer holds the lock and its slot gets no further attempt.
    ///
    /// A later slot may already have started, and [cancelled](Self::Cancelled) work may have left a thread running.
    pub fn is_final(&self) -> bool {
        matches!(self, Self::Stopped(_) | Self::Cancelled(_) | Self::EndedFirst(_) | Self::NotRunning)
    }

    /// Returns the attempt that the outcome is about.
    pub fn run(&self) -> Option<&RunInfo> {
        match self {
            Self::Stopped(run)
            | Self::Cancelled(run)
            | Self::EndedFirst(run)
            | Self::BetweenAttempts(run)
            | Self::OtherAttempt(run)
            | Self::LockLost(run) => Some(run),
            Self::NotRunning => None,
        }
    }
}

/// The first half of a stop.
#[derive(Debug)]
pub enum Requested {
    /// There was nothing to stop.
    Over(Stopped),
    /// The request is stored.
    Pending(PendingStop),
}

/// Asks the running attempt to stop, without waiting for it. With a `fence`, it only asks the attempt that has it.
///
/// # Errors
///
/// See [`Job::stop_run`](crate::job::Job::stop_run).
///
/// # Cancel safety
///
/// If the future is dropped, the attempt may still stop.
pub async fn request_stop(
    client: &Client,
    name: &str,
    fence: Option<Fence>,
    grace: Option<Duration>,
) -> Result<Requested> {
    let key = &Key::new(name)?;
    if let Some(grace) = grace.filter(|grace| *grace > MAX_GRACE) {
        return Err(invalid(format!("a grace period of {} is too long: use at most a day", text(grace))));
    }

    State::read_existing(client, key).await?;
    // A machine may be about to record an attempt.
    if !holder::until_lock_free_or_attempt_recorded(client, key).await {
        let lock = holder::lock_info(client, key).await?;
        return Err(held_without_attempt(key, lock.holders.first()));
    }

    let state = State::read_existing(client, key).await?;
    let Some(target) = state.run.clone() else { return Ok(Requested::Over(Stopped::NotRunning)) };
    let start_over = || Box::pin(request_stop(client, name, fence, grace));
    match HeldBy::read(client, key, &target).await? {
        HeldBy::Attempt => {}
        // The attempt has just ended.
        HeldBy::Transaction(_) => return start_over().await,
        HeldBy::Neither => {
            return match outcome_without_request(client, key, state).await? {
                Some(outcome) => Ok(Requested::Over(outcome)),
                // The next attempt has just started.
                None => start_over().await,
            };
        }
    }
    if fence.is_some_and(|fence| fence.get() != target.fence) {
        let is_interrupted = false;
        return Ok(Requested::Over(Stopped::OtherAttempt(RunInfo::new(target, is_interrupted))));
    }

    let request = StopRequest {
        by: shorten(&client.describe_process(), MAX_NAME),
        grace_ms: grace.map(|grace| grace.as_millis() as u64),
        is_accepted: false,
    };
    // An earlier operator may have been cut off between storing its request and announcing it.
    if target.stop.as_ref().is_some_and(|earlier| !earlier.is_accepted) {
        wake::announce(client, key).await;
    }
    let pending = PendingStop { client: client.clone(), key: key.clone(), target, request };
    pending.ensure_requested(state).await?;
    Ok(Requested::Pending(pending))
}

/// The outcome if the latest attempt in `state` doesn't hold the lock. Returns `None` if another one does by now.
async fn outcome_without_request(client: &Client, key: &Key, state: State) -> Result<Option<Stopped>> {
    let Some(Observed { state, is_interrupted }) = observe_run(client, key, state).await? else {
        return Ok(Some(Stopped::NotRunning));
    };
    let Some(record) = state.run.clone() else { return Ok(Some(Stopped::NotRunning)) };

    let may_still_work = record.may_still_work() || state.lost == Some(record.fence);
    let run = RunInfo::new(record, is_interrupted);
    Ok(match run.result {
        RunResult::Running => None,
        _ if may_still_work => Some(Stopped::LockLost(run)),
        _ if may_get_another_attempt(client, key, &state).await? => Some(Stopped::BetweenAttempts(run)),
        _ => Some(Stopped::NotRunning),
    })
}

/// Whether another attempt may start at the slot of the latest attempt, which has ended.
///
/// We don't know the machines' `late` and `attempt_delay` options, which may still prevent it.
async fn may_get_another_attempt(client: &Client, key: &Key, state: &State) -> Result<bool> {
    let Some(run) = &state.run else { return Ok(false) };
    let has_attempts_left = !run.has_succeeded() && run.attempts_left() > 0;
    if !has_attempts_left && !state.retry {
        return Ok(false);
    }
    Ok(Clock::of_store(client, key).await?.now() < state.timetable.next)
}

/// Whether the future of a stopped attempt was dropped.
fn was_cancelled(run: &RunInfo, state: &State) -> bool {
    match state.last_stop {
        Some(stop) if stop.fence == run.fence.get() => stop.was_cancelled,
        // Up to storage format 9, only the cause shows it.
        _ => run.cause().is_some_and(|cause| cause.ends_with("(the work was cancelled)")),
    }
}

fn held_by_transaction(key: &Key, transaction: &str) -> Error {
    Error::new(ErrorKind::Timeout, format!("the lock of the job {key:?} is still held by {transaction}"))
}

fn held_without_attempt(key: &Key, holder: Option<&Holder>) -> Error {
    if let Some(transaction) = holder.and_then(holder::describe_transaction) {
        return held_by_transaction(key, &transaction);
    }
    let message = match holder {
        Some(holder) => format!("the lock of the job {key:?} is held by {holder}, which is not one of its attempts"),
        None => format!("the lock of the job {key:?} was held, but not by one of its attempts. Try again"),
    };
    Error::new(ErrorKind::Timeout, message)
}

/// A stored request whose attempt may still hold the lock.
#[derive(Debug)]
pub struct PendingStop {
    client: Client,
    key: Key,
    target: RunRecord,
    request: StopRequest,
}

impl PendingStop {
    /// Waits until the attempt no longer holds the lock.
    ///
    /// # Errors
    ///
    /// See [`Job::stop_run`](crate::job::Job::stop_run).
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the request stays in effect.
    pub async fn wait(self) -> Result<Stopped> {
        let Self { client, key, target, .. } = &self;
        let env = &client.core.store.env;
        let mut give_up_at = env.now() + WAIT_FOR_MACHINE;
        let mut is_accepted = false;
        let mut transaction_seen_at = None;
        loop {
            // An attempt records its end before it releases the lock, so we have to read the lock first.
            let held_by = repeat_in_outage(client, WAIT_FOR_MACHINE, || HeldBy::read(client, key, target)).await?;
            let mut state = repeat_in_outage(client, WAIT_FOR_MACHINE, || self.read_state()).await?;
            let Some(run) = state.same_run_mut(target).cloned() else { return self.outcome(&state, is_accepted).await };

            if let Some(request) = run.stop.as_ref().filter(|request| request.is_accepted && !is_accepted) {
                is_accepted = true;
                let grace = request.grace_ms.map_or(DEFAULT_GRACE, Duration::from_millis).min(MAX_GRACE);
                give_up_at = env.now() + grace + WAIT_AFTER_GRACE;
            }
            match held_by {
                HeldBy::Neither => return self.outcome(&state, is_accepted).await,
                HeldBy::Attempt if env.now() >= give_up_at => return Err(self.timed_out(&run, is_accepted)),
                HeldBy::Attempt => {}
                HeldBy::Transaction(transaction) => {
                    let seen_at = *transaction_seen_at.get_or_insert(env.now());
                    if env.now() - seen_at >= WAIT_FOR_TRANSACTION {
                        return Err(held_by_transaction(key, &transaction));
                    }
                }
            }

            // Another write may have come first, or an earlier release may have dropped the request.
            repeat_in_outage(client, WAIT_FOR_MACHINE, || self.ensure_requested(state.clone())).await?;
            env.sleep(POLL).await;
        }
    }

    async fn read_state(&self) -> Result<State> {
        let key = &self.key;
        let forgotten = || invalid(format!("the job {key:?} was forgotten, so its attempt can't be stopped any more"));
        State::read(&self.client, key).await?.ok_or_else(forgotten)
    }

    /// Writes the request unless `state` has it. If there's an earlier request, this can only shorten its grace period.
    async fn ensure_requested(&self, mut state: State) -> Result<()> {
        let Some(run) = state.same_run_mut(&self.target) else { return Ok(()) };
        if !run.may_still_work() {
            return Ok(());
        }

        match (&mut run.stop, self.request.grace_ms) {
            (None, _) => run.stop = Some(self.request.clone()),
            (Some(earlier), Some(grace)) if grace < earlier.grace_ms.unwrap_or(DEFAULT_GRACE.as_millis() as u64) => {
                earlier.grace_ms = Some(grace);
            }
            (Some(_), _) => return Ok(()),
        }
        state.write_revision(&self.client, &self.key).await?;
        wake::announce(&self.client, &self.key).await;
        Ok(())
    }

    /// Works out how the attempt ended. `state` was read after it had lost or released the lock.
    async fn outcome(&self, state: &State, is_accepted: bool) -> Result<Stopped> {
        let Self { client, key, target, .. } = self;
        let read_history = || History::read(client, key);
        let history = repeat_in_outage(client, WAIT_FOR_MACHINE, read_history).await?;
        let runs = history.map(|history| history.runs).unwrap_or_default();
        // The ids wouldn't match for a triggered run, whose record has a different attempt number.
        let Some(run) = runs.iter().find(|run| run.fence.get() == target.fence).cloned() else {
            let message = format!("the attempt of the job {key:?} no longer holds the lock, but its result is unknown");
            return Err(Error::new(ErrorKind::Unavailable, message));
        };

        let record = state.run.as_ref().filter(|latest| latest.fence == target.fence);
        if record.is_some_and(RunRecord::may_still_work) || state.lost == Some(target.fence) || run.duration.is_none() {
            return Ok(Stopped::LockLost(run));
        }

        let is_later_at_same_slot = |other: &RunInfo| other.fence > run.fence && micros(other.slot) == target.slot;
        let is_next_planned = record.is_some() && may_get_another_attempt(client, key, state).await?;
        if is_next_planned || runs.iter().any(is_later_at_same_slot) {
            return Ok(Stopped::BetweenAttempts(run));
        }

        let was_stopped = state.stopped.contains(&target.fence) || (is_accepted && run.result == RunResult::Failed);
        Ok(if !was_stopped {
            Stopped::EndedFirst(run)
        } else if was_cancelled(&run, state) {
            Stopped::Cancelled(run)
        } else {
            Stopped::Stopped(run)
        })
    }

    fn timed_out(&self, run: &RunRecord, is_accepted: bool) -> Error {
        let attempt = format!("the attempt of the job {:?} on {:?} (process {})", self.key, run.host, run.pid);
        let message = match run.error() {
            Some(cause) if is_accepted && run.has_leftovers() => format!(
                "{attempt} is still running: {cause}. Its slot gets no further attempt. Terminate those processes on \
                 that machine"
            ),
            _ if is_accepted => format!(
                "{attempt} has accepted the stop, but still holds the lock and may still be running. Its slot gets no \
                 further attempt"
            ),
            _ => format!(
                "{attempt} didn't confirm the request within {}, and may still be running. Either it can't read the \
                 request from the store, or its process is frozen, gone or too old to support stops. The request stays in \
                 effect, but the slot may get another attempt unless you pause the job",
                text(WAIT_FOR_MACHINE)
            ),
        };
        Error::new(ErrorKind::Timeout, message)
    }
}
