//! The set of jobs of a running `tenure cron`, which a reload changes. Each job has one future.
//!
//! A `Job` is one line of the crontab, and a reload may edit or remove that line. A run is the process that executes a job once. A hook is
//! the user's `--on-failure` command, which is started for each alert about a job.

use std::collections::BTreeMap;
use std::rc::Rc;

use futures_util::future::LocalBoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use nix::sys::signal::Signal;
use tokio::sync::watch;

use super::crontab::Job;
use super::runner::{LatestLine, Runner, reload_zones};

pub(super) struct Jobs<'a> {
    runner: &'a Runner<'a>,
    /// For each name, the channel that sends the job's latest line to its future.
    ///
    /// A name stays here until its future has ended, so a job that is removed and added again has only one future.
    line_senders: BTreeMap<String, watch::Sender<LatestLine>>,
    /// Each future returns the name of its job.
    job_futures: FuturesUnordered<LocalBoxFuture<'a, String>>,
    /// Each looks for pauses among the jobs that a reload has removed.
    pause_checks: FuturesUnordered<LocalBoxFuture<'a, ()>>,
    /// Each reports alerts, and runs `--on-failure` for them.
    hooks: FuturesUnordered<LocalBoxFuture<'a, ()>>,
}

impl<'a> Jobs<'a> {
    pub(super) fn new(runner: &'a Runner<'a>) -> Self {
        Self {
            runner,
            line_senders: BTreeMap::new(),
            job_futures: FuturesUnordered::new(),
            pause_checks: FuturesUnordered::new(),
            hooks: FuturesUnordered::new(),
        }
    }

    /// Replaces the set of jobs: it passes each edit or removal on to the job's future, and creates a future for each new job.
    ///
    /// A run that has begun is not disturbed.
    pub(super) fn replace(&mut self, jobs: Vec<Rc<Job>>) {
        // A reload also picks up an update of the system's time zone data.
        reload_zones();
        let mut jobs_by_name: BTreeMap<String, _> = jobs.into_iter().map(|job| (job.name.clone(), job)).collect();
        let mut removed = Vec::new();
        // Each existing future gets its job from `jobs_by_name`. Afterwards, that map only has the new jobs.
        for (name, line_sender) in &self.line_senders {
            // This is the job's line in the new crontab, or `None` if the line is gone.
            let new_line = jobs_by_name.remove(name);
            // We report a removal only once. If an earlier reload has removed the job already, the channel has no old line.
            if new_line.is_none()
                && let Some(old_line) = &*line_sender.borrow()
            {
                self.log_removal(name);
                removed.push(old_line.clone());
            }
            // This passes the line on to the job's future. `None` ends that future.
            line_sender.send_replace(new_line);
        }
        // This future asks the store whether an operator had paused one of the removed jobs, and warns that the pause no longer applies.
        self.pause_checks.push(self.runner.warn_of_pauses(removed).boxed_local());
        for (name, job) in jobs_by_name {
            let (line_sender, latest_line) = watch::channel(Some(job));
            self.line_senders.insert(name.clone(), line_sender);
            let future = self.runner.run_job(latest_line).map(|()| name);
            self.job_futures.push(future.boxed_local());
        }
    }

    fn log_removal(&self, name: &str) {
        let message = format!(
            "{name} has left the file. When no machine has it, run `tenure jobs forget {name}`. Otherwise it becomes \
             overdue, and catches up its latest slot if its line returns"
        );
        self.runner.log.job_event("removed", name, &message);
    }

    /// Starts no further run, and returns the number of those that have begun.
    pub(super) fn stop_scheduling(&mut self) -> usize {
        self.pause_checks.clear();
        self.runner.alerts.stop();
        for line_sender in self.line_senders.values() {
            line_sender.send_replace(None);
        }
        self.runner.count_runs()
    }

    /// Sends a signal to all runs.
    pub(super) fn signal_runs(&self, signal: Signal) {
        self.runner.signal_runs(signal);
    }

    /// Polls the futures of the jobs, the pause checks and the hooks, until none is left. Nothing is lost if this future is dropped.
    pub(super) async fn drive(&mut self) {
        loop {
            for hook in self.runner.alerts.take_futures() {
                self.hooks.push(hook.boxed_local());
            }
            if self.job_futures.is_empty() && self.pause_checks.is_empty() && self.hooks.is_empty() {
                return;
            }
            tokio::select! {
                // A job has ended, because it was removed or we are stopping.
                Some(name) = self.job_futures.next() => {
                    self.line_senders.remove(&name);
                }
                Some(()) = self.pause_checks.next() => {}
                Some(()) = self.hooks.next() => {}
                // There is a new alert. The top of the loop takes the future for its hook.
                () = self.runner.alerts.added.notified() => {}
                // During an outage, this asks the store once whether it is back. Otherwise it waits for an outage to begin.
                () = self.runner.probe_outage() => {}
            }
        }
    }
}
