//! Reads the state of jobs for display, which needs neither a schedule nor write permission.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures_util::{StreamExt, TryStreamExt, stream};
use tenure_fence::Fence;

use super::batch::{Batch, Lookup};
use super::companion::{Part, ReadFor, data_of, is_companion, unless_its_server_is_down};
use super::conflict::Conflict;
use super::holder;
use super::misses::keeps_missing_slots;
use super::notes::{is_unreadable, notes_of, unreadable};
use super::pause::{Pause, PauseInfo};
use super::run_record::{AttemptId, INTERRUPTED, Phase, RunRecord};
use super::source::Source;
use super::state::State;
use crate::base::error::Result;
use crate::base::key::Key;
use crate::client::client::Client;
use crate::client::info::to_system_time;
use crate::job::time::clock::Clock;
use crate::record::Micros;
use crate::store::{Store, WallClock, ask};

/// How many jobs a listing reads concurrently.
const PARALLEL_READS: usize = 64;
/// How many jobs are read in one [`Batch`].
const BATCH_SIZE: usize = 500;

/// A snapshot of a job's state.
///
/// All times are according to the store's clock, if it has one.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct JobInfo {
    /// The job's name, which is also the name of its lock.
    pub name: String,
    /// The schedule, such as `every 15m` or `30 1 * * * in Europe/Berlin`.
    pub schedule: String,
    /// The latest attempt, or `None` if the job has never run.
    pub last_run: Option<RunInfo>,
    /// When the last successful run finished.
    pub last_success: Option<SystemTime>,
    /// The first slot that hasn't started yet. This is in the past if the job is overdue.
    pub next_slot: Option<SystemTime>,
    /// How long after its time `next_slot` starts, because of the job's [`spread`](crate::job::Job::spread).
    pub spread: Duration,
    /// The job that the latest slot is waiting for: a [predecessor](crate::job::Job::after), or an earlier crontab line
    /// that is catching up.
    pub waiting_for: Option<String>,
    /// When the next attempt at the latest slot is due, after a failed attempt. A pause holds it back, and a retry or a
    /// trigger starts it sooner.
    ///
    /// This is `None` after an interrupted attempt, and after one that was made by tenure 0.1.
    pub next_attempt: Option<SystemTime>,
    /// Whether the next slot should have started by now, or the job is `blocked`. A paused job is never overdue.
    pub overdue: bool,
    /// Whether the last run's slot is in the future, because its machine's clock was wrong. Nothing runs until that
    /// time arrives or you [forget](crate::job::Job::forget) the job.
    pub blocked: bool,
    /// Whether the last ten slots have two separate [gaps](crate::job::Gap) of missed slots, and no three slots in a row
    /// have succeeded since.
    ///
    /// Without the `calendar` feature, this is always `false` for a schedule that needs the feature.
    pub keeps_missing_slots: bool,
    /// The two applications whose `tenure cron` daemons keep taking this job's slots from each other, because both use
    /// its name.
    ///
    /// This is empty unless that has recurred after an hour or more, and again once a slot has passed without it.
    pub conflicting_apps: Vec<String>,
    /// The other jobs that ran the same crontab line in this job's latest slot, usually because one machine has the name
    /// mistyped.
    ///
    /// Only [`Client::jobs`] fills this in. It leaves out paused jobs, and pairs that predate tenure 0.3.
    pub duplicates: Vec<String>,
    /// The current pause, if the job is paused.
    pub paused: Option<PauseInfo>,
    /// Whether an attempt requested with [`retry`](crate::job::Job::retry) has yet to start.
    pub retry_pending: bool,
    /// Why the previous attempt failed, if it did. This is only set while an attempt is running, and after a
    /// [rerun](crate::job::Job::rerun) of an earlier slot has succeeded.
    pub previous_failure: Option<String>,
    /// The job's crontab line, if it's scheduled by `tenure cron`.
    pub source: Option<Source>,
    /// When this snapshot was taken.
    pub read_at: SystemTime,
    /// Why the job's state couldn't be read. If this is set, `name` is the only other meaningful field.
    pub unreadable: Option<String>,
}

/// The record of one attempt at a slot.
///
/// Treat its strings as untrusted: anyone with write access to the store could have written them.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RunInfo {
    /// The scheduled time or, for a triggered run that isn't a rerun, the time it started.
    pub slot: SystemTime,
    /// Whether the run was started by a [trigger](crate::job::Job::trigger) rather than by the schedule.
    pub triggered: bool,
    /// Whether the triggered run is a [rerun](crate::job::Job::rerun) of `slot`.
    pub rerun: bool,
    /// The attempt number, starting at 1.
    pub attempt: u32,
    /// The number of attempts allowed by the machine that ran this one.
    pub attempts: u32,
    /// The host name of the machine that ran the attempt.
    pub host: String,
    /// The ID of the process that ran the attempt.
    pub pid: u32,
    /// The fencing token that the attempt ran under.
    pub fence: Fence,
    /// When the attempt started.
    pub started: SystemTime,
    /// How long the attempt took, or `None` if it hasn't recorded an end time.
    pub duration: Option<Duration>,
    /// The attempt's result.
    pub result: RunResult,
    /// The exit code, if the attempt was run by `tenure run`.
    pub exit_code: Option<u8>,
    /// Why the attempt failed, truncated to 200 characters.
    pub error: Option<String>,
    /// The tail of the attempt's output. This is only set for the latest failure in a [`History`](crate::job::History),
    /// and only if it was run with `tenure run --keep-output`. It's empty if the attempt printed nothing.
    pub output: Option<String>,
    /// The [`warn_after`](crate::job::Job::warn_after) limit of the attempt. This is only set while it's running.
    pub warn_after: Option<Duration>,
    /// Who asked to [stop](crate::job::Job::stop_run) the attempt. This is only set while it's running.
    pub stop_requested_by: Option<String>,
}

/// The result of an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RunResult {
    /// The attempt hasn't finished, and still holds the lock.
    Running,
    /// The work succeeded.
    Succeeded,
    /// The work failed or was stopped.
    Failed,
    /// The attempt no longer holds the lock, but never recorded a result. Its process died or was cut off from the
    /// store, or its lock was broken, so there's no way to tell how far it got.
    Interrupted,
}

impl RunResult {
    /// Returns `"running"`, `"succeeded"`, `"failed"` or `"interrupted"`.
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
    /// Returns `true` if the most recent attempt to end either failed or was interrupted.
    ///
    /// A new attempt doesn't affect this until it ends, and neither does the success of an earlier slot's rerun.
    pub fn has_failed(&self) -> bool {
        self.previous_failure.is_some() || self.last_run.as_ref().is_some_and(|run| run.cause().is_some())
    }

    /// Returns `true` if an attempt is running, and has taken longer than its [`warn_after`](RunInfo::warn_after) limit.
    pub fn is_slow(&self) -> bool {
        let Some(run) = &self.last_run else { return false };
        let running_for = self.read_at.duration_since(run.started).unwrap_or_default();
        run.warn_after.is_some_and(|limit| running_for >= limit)
    }

    pub(in crate::job) async fn list(client: &Client) -> Result<Vec<Self>> {
        let list = |store: Arc<dyn Store>| async move { notes_of(&*store)?.list().await };
        let keys = ask::list(&client.core.store, client.options.op_timeout, list).await?;
        let (companions, jobs): (Vec<Key>, Vec<Key>) = keys.into_iter().partition(is_companion);
        let mut jobs = Self::read_all(client, &jobs, &companions.into_iter().collect()).await?;
        find_duplicates(&mut jobs);
        Ok(jobs)
    }

    /// Returns `None` if the job doesn't exist.
    pub(in crate::job) async fn read_one(client: &Client, key: Key) -> Result<Option<Self>> {
        let common_clock = None;
        Self::read(client, key, &Batch::default(), common_clock).await
    }

    /// Reads these jobs in order, omitting any that have no state.
    async fn read_all(client: &Client, keys: &[Key], companions: &BTreeSet<Key>) -> Result<Vec<Self>> {
        let Some(first) = keys.first() else { return Ok(Vec::new()) };
        // One clock reading serves all jobs, unless each uses its own node's clock.
        let common_clock = match client.core.store.properties.wall_clock {
            WallClock::PerNode => None,
            WallClock::Common | WallClock::None => Some(clock_of(client, first).await?),
        };
        let common_clock = common_clock.as_ref();

        let mut infos = Vec::new();
        for keys in keys.chunks(BATCH_SIZE) {
            let batch = Batch::read(client, keys, companions).await?;
            let reads = stream::iter(keys.to_vec()).map(|key| Self::read(client, key, &batch, common_clock));
            let found: Vec<Option<Self>> = reads.buffered(PARALLEL_READS).try_collect().await?;
            infos.extend(found.into_iter().flatten());
        }
        Ok(infos)
    }

    /// Reads one job, or returns `None` if it doesn't exist. A damaged job isn't an error, but has `unreadable` set.
    async fn read(client: &Client, key: Key, batch: &Batch, common_clock: Option<&Clock>) -> Result<Option<Self>> {
        let now = match common_clock {
            Some(clock) => clock.now(),
            None => clock_of(client, &key).await?.now(),
        };

        let mut info = match Self::read_without_source(client, &key, batch, now).await {
            Ok(Some(info)) => info,
            Ok(None) => return Ok(None),
            Err(error) if is_unreadable(&error) => Self::of_unreadable(&key, error.to_string(), now),
            Err(error) => return Err(error),
        };

        info.source = match batch.companion(&key, Part::Source) {
            Lookup::Found(note) => data_of::<Option<Source>>(note).flatten(),
            Lookup::Missing => None,
            Lookup::Unread => Source::read(client, &key).await,
        };
        Ok(Some(info))
    }

    async fn read_without_source(client: &Client, key: &Key, batch: &Batch, now: Micros) -> Result<Option<Self>> {
        let observed = match batch.uninterrupted_state(key) {
            Some(state) => Some(Observed { state, is_interrupted: false }),
            None => observe(client, key).await?,
        };
        let Some(Observed { state, is_interrupted }) = observed else { return Ok(None) };
        let pause = match batch.companion(key, Part::Pause) {
            Lookup::Found(note) => data_of::<Pause>(note).ok_or_else(|| unreadable(key))?,
            Lookup::Missing => Pause::of_copy(&state),
            Lookup::Unread => Pause::read(client, key, &state, ReadFor::Display).await?,
        };
        let read_misses = || keeps_missing_slots(client, key, &state, batch, now);
        let keeps_missing_slots = unless_its_server_is_down(client, key, read_misses).await?.unwrap_or(false);
        let conflicting_apps = match batch.companion(key, Part::Conflict) {
            Lookup::Found(note) => Conflict::apps_at(data_of::<Option<Conflict>>(note).flatten(), now),
            Lookup::Missing => Vec::new(),
            Lookup::Unread => {
                let read = || Conflict::read_apps(client, key, now);
                unless_its_server_is_down(client, key, read).await?.unwrap_or_default()
            }
        };

        let next_attempt = state.next_attempt(now).map(to_system_time);
        let blocked = state.has_future_run(now);
        let overdue = pause.is_job_overdue(&state, now);
        let paused = pause.active_at(now);
        let is_waiting = state.is_waiting_at(now) && paused.is_none();
        let waiting_for = if is_waiting { state.timetable.waiting.map(|waiting| waiting.job) } else { None };
        // An attempt clears `previous_failure` when it records its end, which an interrupted one never did.
        let previous_failure = if is_interrupted { None } else { state.previous_failure };
        Ok(Some(Self {
            name: key.as_str().to_owned(),
            schedule: state.timetable.schedule,
            last_run: state.run.map(|run| RunInfo::new(run, is_interrupted)),
            last_success: state.success.map(to_system_time),
            next_slot: Some(to_system_time(state.timetable.next)),
            spread: Duration::from_micros(state.timetable.spread),
            waiting_for,
            next_attempt,
            overdue,
            blocked,
            keeps_missing_slots,
            conflicting_apps,
            duplicates: Vec::new(),
            paused,
            retry_pending: state.retry,
            previous_failure,
            source: None,
            read_at: to_system_time(now),
            unreadable: None,
        }))
    }

    fn of_unreadable(key: &Key, why: String, now: Micros) -> Self {
        Self {
            name: key.as_str().to_owned(),
            schedule: String::new(),
            last_run: None,
            last_success: None,
            next_slot: None,
            spread: Duration::ZERO,
            waiting_for: None,
            next_attempt: None,
            overdue: false,
            blocked: false,
            keeps_missing_slots: false,
            conflicting_apps: Vec::new(),
            duplicates: Vec::new(),
            paused: None,
            retry_pending: false,
            previous_failure: None,
            source: None,
            read_at: to_system_time(now),
            unreadable: Some(why),
        }
    }
}

/// Fills in [`JobInfo::duplicates`].
fn find_duplicates(jobs: &mut [JobInfo]) {
    let mut by_line_and_slot: BTreeMap<(u32, SystemTime), Vec<usize>> = BTreeMap::new();
    for (index, job) in jobs.iter().enumerate().filter(|(_, job)| job.paused.is_none()) {
        if let Some(hash) = job.source.as_ref().and_then(|source| source.line_hash)
            && let Some(run) = job.last_run.as_ref().filter(|run| !run.triggered)
        {
            by_line_and_slot.entry((hash, run.slot)).or_default().push(index);
        }
    }

    let is_established = |job: &JobInfo| job.source.as_ref().is_some_and(|source| source.is_established);
    for group in by_line_and_slot.values() {
        for &index in group {
            let others = group.iter().filter(|other| **other != index).map(|other| &jobs[*other]);
            let mistakes = others.filter(|other| !(is_established(other) && is_established(&jobs[index])));
            jobs[index].duplicates = mistakes.map(|other| other.name.clone()).collect();
        }
    }
}

/// The store's clock, or our own if the job's lock is unreadable.
async fn clock_of(client: &Client, key: &Key) -> Result<Clock> {
    match Clock::of_store(client, key).await {
        Err(error) if is_unreadable(&error) => Ok(Clock::own(client)),
        clock => clock,
    }
}

/// A job's state, with what its lock says about the latest attempt.
pub(in crate::job) struct Observed {
    pub(in crate::job) state: State,
    /// Whether the latest attempt has recorded no end, and no longer holds the lock.
    pub(in crate::job) is_interrupted: bool,
}

impl Observed {
    pub(in crate::job) fn into_latest_run(self) -> Option<RunInfo> {
        let run = self.state.run?;
        Some(RunInfo::new(run, self.is_interrupted))
    }
}

/// Reads the job's state and checks whether its latest attempt was interrupted. Returns `None` if there's no such job.
pub(in crate::job) async fn observe(client: &Client, key: &Key) -> Result<Option<Observed>> {
    let Some(state) = State::peek(client, key).await? else { return Ok(None) };
    observe_run(client, key, state).await
}

/// Like [`observe`], for a `state` that the caller has just read. Returns `None` if the job has since been deleted.
pub(in crate::job) async fn observe_run(client: &Client, key: &Key, state: State) -> Result<Option<Observed>> {
    let seems_interrupted = match &state.run {
        Some(run) if !run.has_ended() => !holder::holds_lock(client, key, run).await?,
        _ => false,
    };
    if !seems_interrupted {
        return Ok(Some(Observed { state, is_interrupted: false }));
    }

    // The attempt may have ended and released the lock since we read the state, so read it again.
    let Some(again) = State::peek(client, key).await? else { return Ok(None) };
    let is_unchanged = again.run == state.run;
    Ok(Some(Observed { state: again, is_interrupted: is_unchanged }))
}

/// Whether the attempt, or its leftovers, may still be running under the job's lock.
pub(in crate::job) async fn is_running(client: &Client, key: &Key, run: &RunRecord) -> Result<bool> {
    let may_work = !run.has_ended() || run.has_leftovers();
    Ok(may_work && holder::holds_lock(client, key, run).await?)
}

impl RunInfo {
    /// Returns a description of why the attempt failed or counts as interrupted.
    ///
    /// Returns `None` if the attempt succeeded or is still running.
    pub fn cause(&self) -> Option<&str> {
        match self.result {
            RunResult::Interrupted => Some(self.error.as_deref().unwrap_or(INTERRUPTED)),
            _ => self.error.as_deref(),
        }
    }

    pub(in crate::job) fn id(&self) -> AttemptId {
        AttemptId { fence: self.fence.get(), attempt: self.attempt }
    }

    /// An attempt that is no longer running. If it has no recorded end, it was interrupted.
    pub(in crate::job) fn of_past(run: RunRecord) -> Self {
        let is_interrupted = !run.has_ended();
        Self::new(run, is_interrupted)
    }

    pub(in crate::job) fn new(run: RunRecord, is_interrupted: bool) -> Self {
        let result = match run.phase {
            Phase::Begun { .. } if is_interrupted => RunResult::Interrupted,
            Phase::Begun { .. } => RunResult::Running,
            Phase::Succeeded(_) => RunResult::Succeeded,
            Phase::Failed { .. } => RunResult::Failed,
        };

        let is_running = result == RunResult::Running;
        let shown = run.shown_numbers();
        Self {
            slot: to_system_time(shown.slot),
            triggered: run.is_triggered(),
            rerun: run.rerun.is_some(),
            attempt: shown.attempt,
            attempts: shown.attempts,
            host: run.host.clone(),
            pid: run.pid,
            fence: Fence::new(run.fence),
            started: to_system_time(run.started),
            duration: run.duration().map(Duration::from_micros),
            result,
            exit_code: run.end().and_then(|end| end.exit_code),
            // A break stores its cause ahead of time.
            error: run.error().filter(|_| !is_running).map(str::to_owned),
            output: None,
            warn_after: run.warn_after.filter(|_| is_running).map(Duration::from_micros),
            stop_requested_by: run.stop.filter(|_| is_running).map(|stop| stop.by),
        }
    }
}
