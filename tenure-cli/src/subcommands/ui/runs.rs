//! Caches each job's recent runs. A history costs about eight store reads, so it's only refreshed after the job has
//! run, or while the job's own page is open.
//!
//! Histories that are due are read after each sample. Stored output is only read for a job whose own page is open.

use std::cell::RefCell;
use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant, SystemTime};

use futures_util::{StreamExt, stream};
use tenure::Client;
use tenure::internals::job::{Log, has_logs, read_log};
use tenure::job::{History, JobInfo, RunInfo, RunResult};

use crate::shared::clock;

/// The maximum number of runs kept per job.
const MAX_RUNS: usize = 20;
/// The limit on histories per sample. A large store gets a higher one; see [`Runs::take_due`].
const PER_SAMPLE: usize = 200;
/// A history takes about as many reads of the store as listing this many jobs.
const READS_PER_HISTORY: usize = 8;
const PARALLEL_READS: usize = 8;
/// A failure's output is stored after its result, so a history read this soon after a failure is read again.
const SETTLING: Duration = Duration::from_secs(15);
/// A job's page counts as open for this long after a request. Requests and samples aren't synchronized, so a sample
/// that only served the requests since the previous one would often skip the output.
const OPEN_FOR: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(super) struct Runs {
    by_job: HashMap<String, Entry>,
    /// The jobs that a page has shown since the last sample. Their histories are read first.
    shown: RefCell<HashSet<String>>,
    /// When each job's own page last polled. That page shows output and missed slots, which change without a new run.
    opened: RefCell<HashMap<String, Instant>>,
}

pub(super) struct Entry {
    /// The job's last run, and the store's time, when the history was read.
    last_run: Option<RunInfo>,
    pub(super) read_at: SystemTime,
    pub(super) history: Result<History, String>,
    /// The attempts that `tenure jobs logs` can show, newest first. `None` unless the job's own page was open.
    pub(super) outputs: Option<Vec<RunOutput>>,
}

pub(super) struct RunOutput {
    pub(super) run: RunInfo,
    /// `None` if the run has stored none, or if it couldn't be read this time.
    pub(super) log: Option<Log>,
    /// Whether the job is known to have never had `--keep-output=all`.
    pub(super) lacks_option: bool,
}

pub(super) struct Due<'a> {
    job: &'a JobInfo,
    /// Whether its own page is open.
    is_opened: bool,
}

impl Runs {
    pub(super) fn of(&self, job: &JobInfo) -> Option<&Entry> {
        self.by_job.get(&job.name)
    }

    /// The job's runs, newest first. Empty until they've been read.
    pub(super) fn list(&self, job: &JobInfo) -> &[RunInfo] {
        self.history(job).map_or(&[], |history| &history.runs)
    }

    /// The job's latest failure, however old it is.
    pub(super) fn last_failure<'a>(&'a self, job: &'a JobInfo) -> Option<&'a RunInfo> {
        // Only a failed run has a cause.
        let last_run_if_failed = job.last_run.as_ref().filter(|run| run.cause().is_some());
        let from_history = self.history(job).and_then(|history| history.last_failure.as_ref());
        let Some(last_run) = last_run_if_failed else { return from_history };
        let Some(from_history) = from_history else { return Some(last_run) };

        // A later run has a higher fencing token or attempt. On a tie, prefer the history's copy, which has the output.
        let is_history_outdated = (last_run.fence, last_run.attempt) > (from_history.fence, from_history.attempt);
        if is_history_outdated { Some(last_run) } else { Some(from_history) }
    }

    fn history(&self, job: &JobInfo) -> Option<&History> {
        self.of(job)?.history.as_ref().ok()
    }

    pub(super) fn mark_as_shown(&self, job: &JobInfo) {
        self.shown.borrow_mut().insert(job.name.clone());
    }

    pub(super) fn mark_as_opened(&self, job: &JobInfo) {
        self.opened.borrow_mut().insert(job.name.clone(), clock::now());
    }

    fn is_opened(&self, job: &JobInfo) -> bool {
        self.opened.borrow().contains_key(&job.name)
    }

    pub(super) fn due<'a>(&self, job: &'a JobInfo) -> Due<'a> {
        Due { job, is_opened: self.is_opened(job) }
    }

    /// Picks the histories to read now: those that are outdated, or whose job's own page is open.
    ///
    /// Also resets the "shown" marks and expires old "opened" ones. Each page renews them with its next request.
    pub(super) fn take_due<'a>(&self, jobs: &'a [JobInfo]) -> Vec<Due<'a>> {
        let shown = self.shown.take();
        let is_due = |job: &&JobInfo| self.is_outdated(job) || self.is_opened(job);
        let mut due: Vec<&JobInfo> = jobs.iter().filter(is_due).collect();

        // Visible jobs first, then those never read (`None`), then the least recently read.
        due.sort_by_cached_key(|job| {
            let is_shown = shown.contains(&job.name);
            let read_at = self.of(job).map(|entry| entry.read_at);
            (Reverse(is_shown), read_at)
        });

        // In a large store, the sample itself costs about one read per job. Give the histories the same budget.
        let limit_in_large_store = jobs.len() / READS_PER_HISTORY;
        due.truncate(PER_SAMPLE.max(limit_in_large_store));
        let due = due.into_iter().map(|job| self.due(job)).collect();

        self.opened.borrow_mut().retain(|_, asked_at| clock::now() - *asked_at < OPEN_FOR);
        due
    }

    fn is_outdated(&self, job: &JobInfo) -> bool {
        let has_current_history = self.of(job).is_some_and(|entry| entry.is_current(job));
        job.last_run.is_some() && !has_current_history
    }

    /// Visible jobs whose history or output was never read. In a large store, the next sample may be many seconds away.
    pub(super) fn missing(&self, jobs: &[JobInfo]) -> Vec<JobInfo> {
        let shown = self.shown.borrow();
        let is_unread = |job: &JobInfo| self.of(job).is_none_or(|entry| entry.outputs.is_none() && self.is_opened(job));
        let is_missing = |job: &&JobInfo| shown.contains(&job.name) && job.last_run.is_some() && is_unread(job);
        jobs.iter().filter(is_missing).take(PER_SAMPLE).cloned().collect()
    }

    pub(super) fn add(&mut self, read: Vec<(String, Entry)>) {
        self.by_job.extend(read);
    }

    pub(super) fn retain(&mut self, jobs: &[JobInfo]) {
        // A job that was forgotten and recreated has no last run, and must not show its old runs.
        let was_forgotten = |job: &JobInfo| job.last_run.is_none() && !self.list(job).is_empty();
        let names: HashSet<&String> = jobs.iter().filter(|job| !was_forgotten(job)).map(|job| &job.name).collect();
        self.by_job.retain(|name, _| names.contains(name));
    }
}

impl Entry {
    fn is_current(&self, job: &JobInfo) -> bool {
        self.history.is_ok() && self.last_run == job.last_run && !self.may_lack_output()
    }

    /// Whether the history was read so soon after a failure that the output may not have been stored yet.
    fn may_lack_output(&self) -> bool {
        let Some(run) = &self.last_run else { return false };
        let since_start = self.read_at.duration_since(run.started).unwrap_or_default();
        let until_settled = run.duration.unwrap_or_default().saturating_add(SETTLING);
        run.error.is_some() && since_start <= until_settled
    }
}

/// Reads as many of the histories as possible within `limit`, keyed by job name.
pub(super) async fn read(client: &Client, jobs: Vec<Due<'_>>, limit: Duration) -> Vec<(String, Entry)> {
    let reads = stream::iter(jobs).map(|job| read_one(client, job)).buffer_unordered(PARALLEL_READS);
    let results: Vec<_> = reads.take_until(clock::sleep(limit)).collect().await;
    results.into_iter().flatten().collect()
}

/// Returns `None` if the job no longer exists. A store error is recorded in the entry.
async fn read_one(client: &Client, Due { job, is_opened }: Due<'_>) -> Option<(String, Entry)> {
    let history = match client.job(job.name.as_str()).history().await {
        Ok(None) => return None,
        Ok(Some(mut history)) => {
            history.runs.truncate(MAX_RUNS);
            history.runs.shrink_to_fit();
            Ok(history)
        }
        Err(error) => Err(error.to_string()),
    };
    let outputs = match &history {
        _ if !is_opened => None,
        Ok(history) => Some(read_outputs(client, &job.name, history).await),
        Err(_) => Some(Vec::new()),
    };
    Some((job.name.clone(), Entry { last_run: job.last_run.clone(), read_at: job.read_at, history, outputs }))
}

/// Reads the output of the latest attempt, the latest finished one and the latest failure. A failed read is retried
/// with the next sample.
async fn read_outputs(client: &Client, name: &str, history: &History) -> Vec<RunOutput> {
    let finished = history.runs.iter().find(|run| run.result != RunResult::Running);
    let mut runs: Vec<&RunInfo> =
        history.runs.first().into_iter().chain(finished).chain(&history.last_failure).collect();
    runs.dedup_by_key(|run| run.fence);

    let mut outputs = Vec::new();
    for run in runs {
        let log = read_log(client, name, run).await.ok().flatten();
        let lacks_option = log.is_none() && matches!(has_logs(client, name).await, Ok(false));
        outputs.push(RunOutput { run: run.clone(), log, lacks_option });
    }
    outputs
}
