//! The set of jobs of a running `tenure cron`, which a reload changes. Each job has one future.

use std::collections::BTreeMap;
use std::rc::Rc;

use futures_util::future::LocalBoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use nix::sys::signal::Signal;
use tokio::sync::watch;

use super::crontab::Job;
use super::runner::{Runner, Wanted, reload_zones};

pub(super) struct Jobs<'a> {
    runner: &'a Runner<'a>,
    /// For each name, the channel that sends the job's latest line to its future.
    ///
    /// A name stays here until its future has ended, so a job that is removed and added again has only one future.
    lines: BTreeMap<String, watch::Sender<Wanted>>,
    /// Each future returns the name of its job.
    futures: FuturesUnordered<LocalBoxFuture<'a, String>>,
    /// Each looks for pauses among the jobs that a reload has removed.
    pause_checks: FuturesUnordered<LocalBoxFuture<'a, ()>>,
    /// Each reports alerts, and runs `--on-failure` for them.
    hooks: FuturesUnordered<LocalBoxFuture<'a, ()>>,
}

impl<'a> Jobs<'a> {
    pub(super) fn new(runner: &'a Runner<'a>) -> Self {
        Self {
            runner,
            lines: BTreeMap::new(),
            futures: FuturesUnordered::new(),
            pause_checks: FuturesUnordered::new(),
            hooks: FuturesUnordered::new(),
        }
    }

    /// Goes on with these jobs. A run that has begun is not disturbed.
    pub(super) fn replace(&mut self, jobs: Vec<Rc<Job>>) {
        let mut without_future: BTreeMap<String, _> = jobs.into_iter().map(|job| (job.name.clone(), job)).collect();
        let mut removed = Vec::new();
        reload_zones();
        for (name, line) in &self.lines {
            let new = without_future.remove(name);
            if new.is_none()
                && let Some(old) = &*line.borrow()
            {
                self.log_removal(name);
                removed.push(old.clone());
            }
            line.send_replace(new);
        }
        self.pause_checks.push(self.runner.warn_of_pauses(removed).boxed_local());
        for (name, job) in without_future {
            let (line, wanted) = watch::channel(Some(job));
            self.lines.insert(name.clone(), line);
            let future = self.runner.run_job(wanted).map(|()| name);
            self.futures.push(future.boxed_local());
        }
    }

    fn log_removal(&self, name: &str) {
        let message = format!(
            "{name} has left the file. When no machine has it, run `tenure jobs forget {name}`. Otherwise it becomes \
             overdue, and catches up its latest slot if its line returns"
        );
        self.runner.log.say("removed", Some(name), &message);
    }

    /// Starts no further run, and returns the number of those that have begun.
    pub(super) fn stop(&mut self) -> usize {
        self.pause_checks.clear();
        self.runner.alerts.stop();
        for line in self.lines.values() {
            line.send_replace(None);
        }
        self.runner.count_runs()
    }

    /// Sends a signal to all runs.
    pub(super) fn signal(&self, signal: Signal) {
        self.runner.signal_runs(signal);
    }

    /// Drives the jobs until none is left. Nothing is lost if the future is dropped.
    pub(super) async fn drive(&mut self) {
        loop {
            for hook in self.runner.alerts.take_futures() {
                self.hooks.push(hook.boxed_local());
            }
            if self.futures.is_empty() && self.pause_checks.is_empty() && self.hooks.is_empty() {
                return;
            }
            tokio::select! {
                Some(name) = self.futures.next() => {
                    self.lines.remove(&name);
                }
                Some(()) = self.pause_checks.next() => {}
                Some(()) = self.hooks.next() => {}
                // The next turn of the loop takes the new alert.
                () = self.runner.alerts.added.notified() => {}
                () = self.runner.probe_outage() => {}
            }
        }
    }
}
