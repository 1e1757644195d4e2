//! Reads the state of jobs for display. That needs no schedule and no right to write.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures_util::{StreamExt, TryStreamExt, stream};
use tenure_fence::Fence;

use super::clock::Clock;
use super::companion::{Part, Purpose, is_companion};
use super::holder;
use super::pause::{Pause, PauseInfo};
use super::source::Source;
use super::state::{INTERRUPTED, Record, State, is_unreadable, notes_of};
use crate::base::error::Result;
use crate::base::key::Key;
use crate::client::client::Client;
use crate::client::info::time;
use crate::store::{Store, WallClock, ask};

/// How many jobs are read at the same time for a list.
const READS: usize = 64;

/// Says whether a job may have that companion.
type MayHave<'a> = &'a (dyn Fn(&Key, Part) -> bool + Sync);

/// The state of a job. All times are on the store's clock, if it has one.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct JobInfo {
    /// The job's name, which is also that of its lock.
    pub name: String,
    /// The schedule, such as `every 15m` or `30 1 * * * in Europe/Berlin`.
    pub schedule: String,
    /// The latest attempt; `None` before the first one.
    pub last_run: Option<RunInfo>,
    /// When the last successful run ended.
    pub last_success: Option<SystemTime>,
    /// The first slot that has not begun. It is in the past if the job is overdue.
    pub next_slot: Option<SystemTime>,
    /// Whether the next slot should have begun by now, or the job is `blocked`. A paused job is never overdue.
    pub overdue: bool,
    /// Whether the last run had a wrong clock, so that its slot is in the future. Nothing starts until then, or until the job is
    /// [forgotten](super::Job::forget).
    pub blocked: bool,
    /// The pause, while it lasts.
    pub paused: Option<PauseInfo>,
    /// Whether a [retry](super::Job::retry) has allowed an attempt that has not begun yet.
    pub retry_pending: bool,
    /// While an attempt runs: why the attempt before it failed, if it did.
    pub previous_failure: Option<String>,
    /// The line of the crontab, if `tenure cron` keeps the job.
    pub source: Option<Source>,
    /// The time at which this was read.
    pub read_at: SystemTime,
    /// Why the state could not be read. Only the name means something then.
    pub unreadable: Option<String>,
}

/// One attempt at a slot. Anybody who can write to the store can have written its texts.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RunInfo {
    /// The scheduled time, or the start of a triggered run.
    pub slot: SystemTime,
    /// Whether a [trigger](super::Job::trigger) has started it, outside the schedule.
    pub triggered: bool,
    /// The number of the attempt, from 1.
    pub attempt: u32,
    /// How many attempts its machine allows.
    pub attempts: u32,
    /// The machine.
    pub host: String,
    /// The process id.
    pub pid: u32,
    /// The fence of its lock.
    pub fence: Fence,
    /// When it began.
    pub started: SystemTime,
    /// How long it took; `None` if no end is recorded.
    pub duration: Option<Duration>,
    /// How it ended.
    pub result: RunResult,
    /// The exit code, if `tenure run` ran it.
    pub exit_code: Option<u8>,
    /// Why it failed, in at most 200 characters.
    pub error: Option<String>,
    /// The end of its output. Only the latest failure in a [`History`](super::History) has it, after `tenure run --keep-output`.
    pub output: Option<String>,
}

/// How an attempt ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RunResult {
    /// It has not ended, and holds the lock.
    Running,
    /// The work succeeded.
    Succeeded,
    /// The work failed, or was stopped.
    Failed,
    /// It no longer holds the lock, and recorded no end. Its process died or was cut off, so nobody knows how far it got.
    Interrupted,
}

impl RunResult {
    /// `running`, `succeeded`, `failed` or `interrupted`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Succeeded => "succeeded",
            Self::Failed => "failed",
            Self::Interrupted => "interrupted",
        }
    }
}

impl JobInfo {
    /// Whether the latest attempt that is over failed or was interrupted. A new attempt changes this only when it ends.
    pub fn has_failed(&self) -> bool {
        self.previous_failure.is_some() || self.last_run.as_ref().is_some_and(|run| run.cause().is_some())
    }

    pub(super) async fn list(client: &Client) -> Result<Vec<Self>> {
        let list = |store: Arc<dyn Store>| async move { notes_of(&*store)?.list().await };
        let keys = ask::list(&client.client.store, client.options.op_timeout, list).await?;
        let (companions, jobs): (Vec<Key>, Vec<Key>) = keys.into_iter().partition(is_companion);
        // Only the companions that exist are read.
        let is_shown = |key: &Key| [":pause", ":source"].iter().any(|part| key.as_str().ends_with(part));
        let shown: BTreeSet<Key> = companions.into_iter().filter(is_shown).collect();
        Self::read_all(client, jobs, &|job, part| !shown.is_empty() && shown.contains(&part.key(job))).await
    }

    /// Leaves out names that have no state.
    pub(super) async fn read_all(client: &Client, keys: Vec<Key>, may_have: MayHave<'_>) -> Result<Vec<Self>> {
        let Some(first) = keys.first() else { return Ok(Vec::new()) };
        let common = &match client.client.store.properties.wall_clock {
            WallClock::PerNode => None,
            WallClock::Common | WallClock::None => Some(clock_of(client, first).await?),
        };
        let read = |key| {
            Self::read(client, [Part::Pause, Part::Source].map(|part| may_have(&key, part)), key, common.as_ref())
        };
        let infos = stream::iter(keys).map(read).buffered(READS);
        infos.try_filter_map(|info| std::future::ready(Ok(info))).try_collect().await
    }

    async fn read(
        client: &Client,
        [may_be_paused, may_have_source]: [bool; 2],
        key: Key,
        clock: Option<&Clock>,
    ) -> Result<Option<Self>> {
        let now = match clock {
            Some(clock) => clock.now(),
            None => clock_of(client, &key).await?.now(),
        };
        let seen = async {
            let Some((state, is_interrupted)) = observe(client, &key).await? else { return Ok(None) };
            let pause =
                if may_be_paused { Pause::read(client, &key, &state, Purpose::Show).await? } else { Pause::default() };
            Ok(Some((state, is_interrupted, pause)))
        };
        let ((state, is_interrupted, pause), unreadable) = match seen.await {
            Ok(Some(seen)) => (seen, None),
            Ok(None) => return Ok(None),
            Err(error) if is_unreadable(&error) => (Default::default(), Some(error.to_string())),
            Err(error) => return Err(error),
        };
        let (blocked, overdue) = (state.is_blocked(now), unreadable.is_none() && pause.leaves_overdue(&state, now));
        let source = if may_have_source { Source::read(client, &key).await } else { None };
        Ok(Some(Self {
            name: key.as_str().to_owned(),
            schedule: state.timetable.schedule,
            last_run: state.run.map(|run| RunInfo::new(run, is_interrupted)),
            last_success: state.success.map(time),
            next_slot: unreadable.is_none().then(|| time(state.timetable.next)),
            overdue,
            blocked,
            paused: pause.at(now),
            source,
            retry_pending: state.retry,
            previous_failure: state.previous_failure.filter(|_| !is_interrupted),
            read_at: time(now),
            unreadable,
        }))
    }
}

async fn clock_of(client: &Client, key: &Key) -> Result<Clock> {
    match Clock::shared(client, key, Clock::own(client)).await {
        Err(error) if is_unreadable(&error) => Ok(Clock::own(client)),
        clock => clock,
    }
}

/// The job's state, and whether its last run was interrupted.
pub(super) async fn observe(client: &Client, key: &Key) -> Result<Option<(State, bool)>> {
    let Some(state) = State::peek(client, key).await? else { return Ok(None) };
    observe_run(client, key, state).await
}

/// The same for a state that the caller has just read.
pub(super) async fn observe_run(client: &Client, key: &Key, state: State) -> Result<Option<(State, bool)>> {
    let Some(run) = state.run.as_ref().filter(|run| run.ended.is_none()) else { return Ok(Some((state, false))) };
    if is_running(client, key, run).await? {
        return Ok(Some((state, false)));
    }
    // It may have ended and released the lock between the two reads.
    let Some(again) = State::peek(client, key).await? else { return Ok(None) };
    let is_interrupted = again.run == state.run;
    Ok(Some((again, is_interrupted)))
}

/// Whether the attempt has no end, and holds the job's lock.
pub(super) async fn is_running(client: &Client, key: &Key, run: &Record) -> Result<bool> {
    Ok(run.ended.is_none() && holder::holds(client, key, run).await?)
}

impl RunInfo {
    /// Why it failed or counts as interrupted, in words; `None` if it runs or has succeeded.
    pub fn cause(&self) -> Option<&str> {
        if self.result == RunResult::Interrupted { Some(INTERRUPTED) } else { self.error.as_deref() }
    }

    pub(super) fn new(run: Record, is_interrupted: bool) -> Self {
        let result = match run.ended {
            None if is_interrupted => RunResult::Interrupted,
            None => RunResult::Running,
            Some(_) if run.has_succeeded() => RunResult::Succeeded,
            Some(_) => RunResult::Failed,
        };
        let ((slot, attempt, attempts), triggered) = (run.shown(), run.is_triggered());
        let Record { fence, host, pid, started, ended, exit_code, error, .. } = run;
        let duration = ended.map(|ended| Duration::from_micros(ended.saturating_sub(started)));
        let (slot, started, fence) = (time(slot), time(started), Fence::new(fence));
        Self {
            slot,
            triggered,
            attempt,
            attempts,
            host,
            pid,
            fence,
            started,
            duration,
            result,
            exit_code,
            error,
            output: None,
        }
    }
}
