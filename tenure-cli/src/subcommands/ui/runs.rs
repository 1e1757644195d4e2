//! The latest runs of each job. A history takes about eight reads of the store, so it is only read again after its job has run,
//! or while a page shows all of it.

use std::cell::RefCell;
use std::collections::{HashMap, HashSet};
use std::time::{Duration, SystemTime};

use futures_util::{StreamExt, stream};
use tenure::Client;
use tenure::job::{History, JobInfo, RunInfo};

use crate::shared::clock;

/// The most runs that are kept of a job.
const KEPT: usize = 20;
/// A sample reads this many histories, or those of an eighth of the jobs if that is more. An eighth costs as much as listing all jobs.
const PER_SAMPLE: usize = 200;
/// How many histories are read at the same time.
const READS: usize = 8;
/// A machine stores the output of a failure after its result. So a history that was read this soon after a failure is read again.
const SETTLING: Duration = Duration::from_secs(15);

#[derive(Default)]
pub(super) struct Runs {
    by_job: HashMap<String, Entry>,
    /// The jobs that a page has shown since the last sample. Their histories are read first.
    shown: RefCell<HashSet<String>>,
    /// Those of them whose own page is open. It lists missed slots, which are recorded without a run.
    opened: RefCell<HashSet<String>>,
}

pub(super) struct Entry {
    /// The job's last run, and the store's time, when the history was read.
    last_run: Option<RunInfo>,
    read_at: SystemTime,
    pub(super) history: Result<History, String>,
}

impl Runs {
    pub(super) fn of(&self, job: &JobInfo) -> Option<&Entry> {
        self.by_job.get(&job.name)
    }

    /// The job's runs, the newest first; empty until they were read.
    pub(super) fn list(&self, job: &JobInfo) -> &[RunInfo] {
        self.history(job).map_or(&[], |history| &history.runs)
    }

    /// The job's latest failure, however old it is.
    pub(super) fn last_failure<'a>(&'a self, job: &'a JobInfo) -> Option<&'a RunInfo> {
        let listed = job.last_run.as_ref().filter(|run| run.cause().is_some());
        let stored = self.history(job).and_then(|history| history.last_failure.as_ref());
        // Of two copies of one run, this takes the second, which has the output.
        listed.into_iter().chain(stored).max_by_key(|run| (run.fence, run.attempt))
    }

    fn history(&self, job: &JobInfo) -> Option<&History> {
        self.of(job)?.history.as_ref().ok()
    }

    pub(super) fn mark_as_shown(&self, job: &JobInfo) {
        self.shown.borrow_mut().insert(job.name.clone());
    }

    pub(super) fn mark_as_opened(&self, job: &JobInfo) {
        self.opened.borrow_mut().insert(job.name.clone());
    }

    /// The jobs whose histories the next sample reads: first those on a page, and then those that were read longest ago.
    pub(super) fn due<'a>(&self, jobs: &'a [JobInfo]) -> Vec<&'a JobInfo> {
        let (shown, opened) = (self.shown.take(), self.opened.take());
        let has_run =
            |job: &&JobInfo| job.last_run.is_some() && !self.of(job).is_some_and(|entry| entry.is_current(job));
        let mut due: Vec<&JobInfo> = jobs.iter().filter(|job| has_run(job) || opened.contains(&job.name)).collect();
        due.sort_by_cached_key(|job| (!shown.contains(&job.name), self.of(job).map(|entry| entry.read_at)));
        due.truncate(PER_SAMPLE.max(jobs.len() / 8));
        due
    }

    /// The jobs on a page whose histories were never read. In a large store, the next sample may be many seconds away.
    pub(super) fn missing(&self, jobs: &[JobInfo]) -> Vec<JobInfo> {
        let shown = self.shown.borrow();
        let is_missing = |job: &&JobInfo| shown.contains(&job.name) && job.last_run.is_some() && self.of(job).is_none();
        jobs.iter().filter(is_missing).take(PER_SAMPLE).cloned().collect()
    }

    pub(super) fn add(&mut self, read: Vec<(String, Entry)>) {
        self.by_job.extend(read);
    }

    /// Forgets all other jobs.
    pub(super) fn retain(&mut self, jobs: &[JobInfo]) {
        // A job that was forgotten and stored again must not show its old runs.
        let is_same = |job: &&JobInfo| job.last_run.is_some() || self.list(job).is_empty();
        let names: HashSet<&String> = jobs.iter().filter(is_same).map(|job| &job.name).collect();
        self.by_job.retain(|name, _| names.contains(name));
    }
}

impl Entry {
    fn is_current(&self, job: &JobInfo) -> bool {
        let is_settled = |run: &RunInfo| {
            let age = self.read_at.duration_since(run.started).unwrap_or_default();
            run.error.is_none() || age > run.duration.unwrap_or_default().saturating_add(SETTLING)
        };
        self.history.is_ok() && self.last_run == job.last_run && job.last_run.as_ref().is_none_or(is_settled)
    }
}

/// Reads the histories of these jobs, as many as it can within `limit`.
pub(super) async fn read<'a>(client: &Client, jobs: Vec<&'a JobInfo>, limit: Duration) -> Vec<(String, Entry)> {
    let read_one = |job: &'a JobInfo| async move {
        let mut history = client.job(job.name.as_str()).history().await.transpose()?.map_err(|error| error.to_string());
        if let Ok(history) = &mut history {
            history.runs.truncate(KEPT);
            history.runs.shrink_to_fit();
        }
        Some((job.name.clone(), Entry { last_run: job.last_run.clone(), read_at: job.read_at, history }))
    };
    let entries = stream::iter(jobs).map(read_one).buffer_unordered(READS);
    entries.take_until(clock::sleep(limit)).filter_map(std::future::ready).collect().await
}
