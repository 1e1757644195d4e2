//! Keeps this daemon on the list that `tenure machines` shows. The library's `Member` does the work.

use std::collections::BTreeSet;
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::signal::kill;
use nix::unistd::Pid;
use tenure::job::internals::{Description, Member, Report};
use tokio::sync::watch;

use super::Cron;
use super::lines::Lines;
use super::runner::Runner;
use crate::shared::clock;
use crate::shared::store::op_timeout;

/// An unresponsive store delays our exit by `--op-timeout`, but no longer than this.
const EXIT_LIMIT: Duration = Duration::from_secs(10);
/// How long a store that responds gets to delete what we leave behind.
const CLEAN_UP_LIMIT: Duration = Duration::from_secs(20);

pub(super) struct Listing<'a> {
    runner: &'a Runner<'a>,
    description: watch::Sender<Description>,
    /// The `--each-host` jobs of machines that are absent.
    pub(super) unattended: watch::Sender<BTreeSet<String>>,
}

impl<'a> Listing<'a> {
    pub(super) fn new(runner: &'a Runner<'a>, options: &Cron, tags: &[String]) -> Self {
        let description = Description {
            // The directory may change with each release.
            file: options.file().file_name().unwrap_or_default().to_string_lossy().into_owned(),
            tags: tags.to_vec(),
            is_ephemeral: options.ephemeral,
            ..Description::default()
        };
        Self { runner, description: watch::Sender::new(description), unattended: watch::Sender::default() }
    }

    pub(super) fn new_member(&self) -> Member {
        Member::new(&self.runner.client, is_other_process)
    }

    pub(super) fn load(&self, lines: &Lines) {
        let host_jobs = lines.own.iter().filter(|job| job.options.placement.is_each_host);
        self.description.send_modify(|description| {
            description.host = lines.identity.host.clone();
            description.app = lines.identity.app.clone();
            description.crontab_digest = lines.identity.digest.clone();
            // An ephemeral machine has to delete a job even if its line was removed before the next heartbeat.
            if !description.is_ephemeral {
                description.host_jobs.clear();
            }
            description.host_jobs.extend(host_jobs.map(|job| job.name.clone()));
        });
    }

    pub(super) fn begin_stop(&self) {
        self.description.send_modify(|description| description.is_stopping = true);
    }

    pub(super) async fn keep(&self, member: &mut Member) -> ! {
        tokio::select! {
            never = member.run(self.description.subscribe(), |report| self.handle(report)) => never,
            never = self.follow_runs() => never,
        }
    }

    async fn follow_runs(&self) -> ! {
        let mut running = self.runner.attempting.subscribe();
        loop {
            let names = running.borrow_and_update().iter().cloned().collect();
            self.description.send_modify(|description| description.running = names);
            // The runner outlives us, so this can't fail.
            let _ = running.changed().await;
        }
    }

    fn handle(&self, report: Report) {
        let log = self.runner.log;
        match report {
            Report::Unlisted(why) => {
                let message = format!(
                    "this machine runs its jobs, but `tenure machines` won't show it, and no other machine will notice \
                     if its --each-host jobs stop: {why}"
                );
                log.event("unlisted", &message);
            }
            Report::Deleted(name) => {
                log.job_event("deleted", &name, &format!("deleted {name}, because its ephemeral machine is gone"));
            }
            Report::Unattended(names) => {
                self.unattended.send_replace(names);
            }
        }
    }

    /// If this fails, the machine shows as down, and the others clean up after it.
    pub(super) async fn leave(&self, member: &mut Member) {
        let description = self.description.borrow().clone();
        let limit = op_timeout::given_or(op_timeout::DEFAULT).min(EXIT_LIMIT);
        if let Some(Ok(true)) = clock::timeout(limit, member.record_exit(&description)).await {
            clock::timeout(CLEAN_UP_LIMIT, member.clean_up(&description)).await;
        }
    }
}

fn is_other_process(pid: u32) -> bool {
    // The number comes from the store, and `kill` treats zero or less as a process group.
    let Some(pid) = i32::try_from(pid).ok().filter(|pid| *pid > 0).map(Pid::from_raw) else { return false };
    pid != Pid::this() && kill(pid, None) != Err(Errno::ESRCH)
}
