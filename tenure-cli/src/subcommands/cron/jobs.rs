//! The daemon's set of jobs, which changes on reload. Each job has one future.

use std::collections::BTreeMap;

use futures_util::future::LocalBoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use nix::sys::signal::Signal;
use tokio::sync::watch;

use super::lines::Lines;
use super::runner::{LatestLine, Runner};
use super::zone;

pub(super) struct Jobs<'a> {
    runner: &'a Runner<'a>,
    /// For each name, the channel that sends the job's latest line to its future.
    ///
    /// A name stays here until its future has ended, so a job that is removed and added again has only one future.
    line_senders: BTreeMap<String, watch::Sender<LatestLine>>,
    /// Each future returns the name of its job.
    job_futures: FuturesUnordered<LocalBoxFuture<'a, String>>,
    /// Each checks whether any of the jobs that a reload removed were paused.
    pause_checks: FuturesUnordered<LocalBoxFuture<'a, ()>>,
}

impl<'a> Jobs<'a> {
    pub(super) fn new(runner: &'a Runner<'a>) -> Self {
        Self {
            runner,
            line_senders: BTreeMap::new(),
            job_futures: FuturesUnordered::new(),
            pause_checks: FuturesUnordered::new(),
        }
    }

    /// Forwards each edit or removal to the job's future, and creates a future for each new job.
    ///
    /// Runs in progress are unaffected.
    pub(super) fn replace(&mut self, lines: &Lines) {
        // A reload also picks up an update of the system's time zone data.
        zone::reload_data();

        let mut jobs_by_name: BTreeMap<String, _> =
            lines.own.iter().map(|job| (job.name.clone(), job.clone())).collect();
        let mut removed = Vec::new();
        for (name, line_sender) in &self.line_senders {
            let new_line = jobs_by_name.remove(name);
            // Report each removal only once. The channel is empty if an earlier reload already removed the job.
            if new_line.is_none()
                && let Some(old_line) = &*line_sender.borrow()
                && !lines.own.iter().any(|job| job.namesake.as_ref().is_some_and(|namesake| namesake.name() == name))
            {
                if lines.others.iter().any(|line| line.name == *name && !line.options.placement.is_each_host) {
                    self.runner.log.job_event("moved", name, &format!("{name} now only runs on other machines"));
                } else {
                    self.log_removal(name);
                    removed.push(old_line.clone());
                }
            }
            line_sender.send_replace(new_line);
        }
        self.pause_checks.push(self.runner.warn_of_pauses(removed).boxed_local());

        for (name, job) in jobs_by_name {
            let (line_sender, latest_line) = watch::channel(Some(job));
            self.line_senders.insert(name.clone(), line_sender);
            let runner = self.runner;
            let future = async move {
                runner.run_job(&name, latest_line).await;
                name
            };
            self.job_futures.push(future.boxed_local());
        }
    }

    fn log_removal(&self, name: &str) {
        let message = format!(
            "{name} is no longer in the file. Once it is gone from every machine, run `tenure jobs forget {name}`. \
             Otherwise it becomes overdue, and catches up its latest slot if its line returns"
        );
        self.runner.log.job_event("removed", name, &message);
    }

    /// Stops starting runs, and returns how many are still in progress.
    pub(super) fn stop_scheduling(&mut self) -> usize {
        self.pause_checks.clear();
        self.runner.alerts.stop();
        for line_sender in self.line_senders.values() {
            line_sender.send_replace(None);
        }
        self.runner.runs.count()
    }

    pub(super) fn signal_runs(&self, signal: Signal) {
        self.runner.runs.signal(signal);
    }

    /// Polls the jobs and pause checks until none are left. Cancel safe.
    pub(super) async fn drive(&mut self) {
        while !self.job_futures.is_empty() || !self.pause_checks.is_empty() {
            tokio::select! {
                Some(name) = self.job_futures.next() => {
                    self.line_senders.remove(&name);
                }
                Some(()) = self.pause_checks.next() => {}
                () = self.runner.outage.probe(&self.runner.client) => {}
            }
        }
    }

    /// Like [`drive`](Self::drive), and then waits for the last hooks.
    pub(super) async fn finish(&mut self) {
        self.drive().await;
        self.runner.alerts.until_finished().await;
    }
}
