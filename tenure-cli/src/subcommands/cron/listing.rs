//! Keeps this daemon on the list that `tenure machines` shows. The library's `Member` does the work.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::signal::kill;
use nix::unistd::Pid;
use tenure::internals::job::{Description, Member, Report};
use tenure::internals::set_host_name;
use tenure::job::AlertReason;
use tokio::sync::watch;

use super::Cron;
use super::alerts::Topic;
use super::lines::{HostName, Lines};
use super::runner::Runner;
use crate::shared::hook::HookEvent;
use crate::shared::store::op_timeout;
use crate::shared::{clock, identity};

/// An unresponsive store delays our exit by `--op-timeout`, but no longer than this.
const EXIT_LIMIT: Duration = Duration::from_secs(10);
/// How long a store that responds gets to delete what we leave behind.
const CLEAN_UP_LIMIT: Duration = Duration::from_secs(20);

pub(super) struct Listing<'a> {
    runner: &'a Runner<'a>,
    options: &'a Cron,
    tags: &'a [String],
    description: watch::Sender<Description>,
    lines: RefCell<Rc<Lines>>,
    /// The `--each-host` jobs of machines that are absent.
    pub(super) unattended: watch::Sender<BTreeSet<String>>,
    /// When this changes, the daemon has to load its lines again.
    pub(super) host_name: watch::Sender<HostName>,
}

impl<'a> Listing<'a> {
    pub(super) fn new(runner: &'a Runner<'a>, options: &'a Cron, tags: &'a [String], lines: Rc<Lines>) -> Self {
        let description = Description {
            // The directory may change with each release.
            file: options.file().file_name().unwrap_or_default().to_string_lossy().into_owned(),
            boot: identity::boot(),
            ..Description::default()
        };
        Self {
            runner,
            options,
            tags,
            description: watch::Sender::new(description),
            lines: RefCell::new(lines),
            unattended: watch::Sender::default(),
            host_name: watch::Sender::new(HostName::Plain),
        }
    }

    pub(super) fn new_member(&self) -> Member {
        Member::new(&self.runner.client, is_other_process)
    }

    pub(super) fn lines(&self) -> Rc<Lines> {
        self.lines.borrow().clone()
    }

    /// Describes the machine with the lines of its crontab, and returns them under its current host name.
    pub(super) fn load(&self, loaded: &Lines) -> Rc<Lines> {
        let name = self.host_name.borrow().clone();
        let lines = Rc::new(loaded.under(&name));
        let plain = lines.identity.host.clone();
        let (host, plain_host) = if let HostName::Alias(alias) = name { (alias, Some(plain)) } else { (plain, None) };
        set_host_name(&host);

        let host_jobs = lines.own.iter().filter(|job| job.options.placement.is_each_host);
        self.description.send_modify(|description| {
            // An ephemeral machine has to delete a job even if its line was removed before the next heartbeat.
            if !description.is_ephemeral || description.host != host {
                description.host_jobs.clear();
            }
            description.host_jobs.extend(host_jobs.map(|job| job.name.clone()));
            description.is_ephemeral = self.options.ephemeral || plain_host.is_some();
            description.tags = self.tags.iter().chain(&plain_host).cloned().collect();
            description.host = host;
            description.plain_host = plain_host;
            description.app = lines.identity.app.clone();
            description.crontab_digest = lines.identity.digest.clone();
        });
        self.lines.replace(lines.clone());
        lines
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
        let mut running = self.runner.runs.attempting.subscribe();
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
            Report::UncleanExit => {
                for job in &self.lines().own {
                    self.runner.alerts.resolve_inherited_outage(job);
                }
            }
            Report::SharedName(pid) => self.report_shared_name(pid),
            Report::NameIsOurs => self.runner.alerts.withdraw_topic(Topic::SameHost),
            Report::Rename(alias) => {
                let message = format!(
                    "another machine has had the host name {} for longer, so this one runs its --each-host lines as {alias} \
                     until that machine is gone. If both are meant to stay, give each its own --hostname",
                    identity::host()
                );
                log.event("host-renamed", &message);
                self.host_name.send_replace(HostName::Alias(alias));
            }
            Report::NameIsFree => {
                let HostName::Alias(alias) = self.host_name.borrow().clone() else { return };
                let plain = self.options.host();
                log.event(
                    "host-renamed",
                    &format!("the other machine named {plain} is gone, so this one takes the name back"),
                );
                self.host_name.send_replace(HostName::Regained(alias));
            }
        }
    }

    fn report_shared_name(&self, pid: u32) {
        let host = identity::host();
        let cause = format!(
            "another `tenure cron` (process {pid}) also has the host name {host}, so each slot of an --each-host line runs \
             in only one of the two. Stop one of them, or give each its own --hostname"
        );
        self.runner.log.event("same-host", &cause);

        let alerts = self.runner.alerts;
        let mut told = BTreeSet::new();
        for job in self.lines().own.iter().filter(|job| job.options.placement.is_each_host) {
            alerts.open(job, Topic::SameHost, format!("tenure:host:{host}"), AlertReason::SameHost, &cause);
            if told.insert(job.options.on_failure.clone()) {
                let event =
                    HookEvent::of_daemon(AlertReason::SameHost, clock::wall(), job.options.attempts, cause.clone());
                alerts.raise_unrecorded(job.clone(), event);
            }
        }
    }

    /// If this fails, the machine shows as down, and the others clean up after it.
    pub(super) async fn leave(&self, member: &mut Member) {
        let description = self.description.borrow().clone();
        let limit = op_timeout::given_or(op_timeout::DEFAULT).min(EXIT_LIMIT);
        let record_exit = async {
            // Our successor resolves these unless it finds them too. If the store is down, it sees no clean exit instead.
            self.runner.alerts.incidents.update_list(&self.runner.client).await?;
            member.record_exit(&description).await
        };
        if let Some(Ok(true)) = clock::timeout(limit, record_exit).await {
            clock::timeout(CLEAN_UP_LIMIT, member.clean_up(&description)).await;
        }
    }
}

fn is_other_process(pid: u32) -> bool {
    // The number comes from the store, and `kill` treats zero or less as a process group.
    let Some(pid) = i32::try_from(pid).ok().filter(|pid| *pid > 0).map(Pid::from_raw) else { return false };
    pid != Pid::this() && kill(pid, None) != Err(Errno::ESRCH)
}
