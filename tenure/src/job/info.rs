//! Did it run? The state of jobs as anybody can read it.

use std::time::{Duration, SystemTime};

use futures_util::{StreamExt, TryStreamExt, stream};
use tenure_fence::Fence;

use super::clock::Clock;
use super::state::{LastRun, State, notes};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::Key;
use crate::client::client::Client;
use crate::client::info::time;
use crate::record::RequestId;
use crate::store::WallClock;

/// How many jobs are read at the same time for a list.
const READS: usize = 64;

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
    /// Whether the next slot should have begun by now.
    pub overdue: bool,
    /// The time at which this was read.
    pub read_at: SystemTime,
    /// Why the state could not be read. Only the name means something then.
    pub unreadable: Option<String>,
}

/// One attempt at a slot. Anybody who can write to the store can have written its texts.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RunInfo {
    /// The scheduled time.
    pub slot: SystemTime,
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
    /// Whether the latest attempt failed or was interrupted.
    pub fn has_failed(&self) -> bool {
        self.last_run.as_ref().is_some_and(|run| matches!(run.result, RunResult::Failed | RunResult::Interrupted))
    }

    pub(super) async fn list(client: &Client) -> Result<Vec<Self>> {
        let limit = 10 * client.options.op_timeout;
        let silent = || Error::new(ErrorKind::Unavailable, format!("the store did not list its jobs within {limit:?}"));
        let keys = client.client.store.env.timeout(limit, notes(client)?.list()).await.ok_or_else(silent)??;
        Self::read_all(client, keys).await
    }

    /// Leaves out names that have no state.
    pub(super) async fn read_all(client: &Client, keys: Vec<Key>) -> Result<Vec<Self>> {
        let Some(first) = keys.first() else { return Ok(Vec::new()) };
        let common = &match client.client.store.properties.wall_clock {
            WallClock::PerNode => None,
            WallClock::Common | WallClock::None => Some(clock_of(client, first).await?),
        };
        let infos = stream::iter(keys).map(|key| Self::read(client, key, common.as_ref())).buffered(READS);
        infos.try_filter_map(|info| std::future::ready(Ok(info))).try_collect().await
    }

    async fn read(client: &Client, key: Key, clock: Option<&Clock>) -> Result<Option<Self>> {
        let now = match clock {
            Some(clock) => clock.now(),
            None => clock_of(client, &key).await?.now(),
        };
        let ((state, is_interrupted), unreadable) = match observe(client, &key).await {
            Ok(Some(seen)) => (seen, None),
            Ok(None) => return Ok(None),
            Err(error) if is_unreadable(&error) => (Default::default(), Some(error.to_string())),
            Err(error) => return Err(error),
        };
        Ok(Some(Self {
            name: key.as_str().to_owned(),
            schedule: state.schedule,
            last_run: state.run.map(|run| RunInfo::new(run, is_interrupted)),
            last_success: state.success.map(time),
            next_slot: unreadable.is_none().then(|| time(state.next)),
            overdue: unreadable.is_none() && now > state.overdue,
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

fn is_unreadable(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::Corrupt | ErrorKind::Foreign)
}

/// The job's state, and whether its last run was interrupted.
async fn observe(client: &Client, key: &Key) -> Result<Option<(State, bool)>> {
    let Some(state) = State::peek(client, key).await? else { return Ok(None) };
    let Some(run) = state.run.as_ref().filter(|run| run.ended.is_none()) else { return Ok(Some((state, false))) };
    let request = RequestId::parse(&run.request).map(RequestId::without_attempt);
    if client.info(key.as_str()).await?.holders.iter().any(|holder| Some(holder.id.without_attempt()) == request) {
        return Ok(Some((state, false)));
    }
    // It may have ended and released the lock between the two reads.
    let Some(again) = State::peek(client, key).await? else { return Ok(None) };
    let is_interrupted = again.run == state.run;
    Ok(Some((again, is_interrupted)))
}

impl RunInfo {
    fn new(run: LastRun, is_interrupted: bool) -> Self {
        let result = match run.ended {
            None if is_interrupted => RunResult::Interrupted,
            None => RunResult::Running,
            Some(_) if run.has_succeeded() => RunResult::Succeeded,
            Some(_) => RunResult::Failed,
        };
        let LastRun { slot, attempt, attempts, fence, host, pid, started, ended, exit_code, error, .. } = run;
        let duration = ended.map(|ended| Duration::from_micros(ended.saturating_sub(started)));
        let (slot, started, fence) = (time(slot), time(started), Fence::new(fence));
        Self { slot, attempt, attempts, host, pid, fence, started, duration, result, exit_code, error }
    }
}
