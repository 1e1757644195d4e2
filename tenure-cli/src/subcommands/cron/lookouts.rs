//! Raises the alerts of jobs whose own machines can't, because they're gone or have never existed.
//!
//! That covers the `--on` lines for other machines, the `--each-host` jobs of machines that are absent, and our own from
//! when we had other tags.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::{AbortHandle, abortable, join_all};
use futures_util::stream::FuturesUnordered;
use tenure::internals::job::{IfMissing, Lookout, Plan};
use tenure::job::{MAX_MACHINES, MachineInfo};
use tokio::sync::watch;

use super::crontab::Job;
use super::lines::Lines;
use super::runner::Runner;
use crate::shared::clock;

/// The waits before each search for a machine that matches an `--each-host` line. The second is longer than a heartbeat,
/// in case the store has just lost the list.
const WAITS_FOR_MATCH: [Duration; 2] = [Duration::from_secs(10), Duration::from_secs(45)];
/// A machine that had just finished its search when we started creates the placeholder some seconds later.
const UNTIL_PLACEHOLDERS_EXIST: Duration = Duration::from_secs(20);
const AFTER_ERROR: Duration = Duration::from_secs(60);

/// Watches the jobs until the future is dropped. `unattended` has the jobs of the absent machines.
pub(super) async fn watch_jobs(
    runner: &Runner<'_>,
    lines: Rc<Lines>,
    unattended: watch::Receiver<BTreeSet<String>>,
) -> ! {
    let (host_lines, shared_lines): (Vec<_>, Vec<_>) =
        lines.others.iter().partition(|line| line.options.placement.is_each_host);
    let watch_shared = |line: &Rc<Job>| watch_job(runner, lines.stand_in(line, &line.name), IfMissing::Create);
    let (never, ..) = tokio::join!(
        watch_unattended(runner, &lines, unattended),
        join_all(shared_lines.into_iter().map(watch_shared)),
        join_all(host_lines.into_iter().map(|line| watch_own(runner, line))),
        watch_unmatched(runner, &lines),
        async {
            forget_placeholders(runner, &lines).await;
            clock::sleep(UNTIL_PLACEHOLDERS_EXIST).await;
            forget_placeholders(runner, &lines).await;
        },
    );
    never
}

async fn watch_job(runner: &Runner<'_>, job: Rc<Job>, if_missing: IfMissing) {
    watch_with(runner, job, |plan| Lookout::new(plan, if_missing)).await;
}

/// Watches this host's job for a line that doesn't match it. The job only exists if the line once did.
async fn watch_own(runner: &Runner<'_>, line: &Rc<Job>) {
    let cause = format!(
        "its host no longer matches --on {}. Give it the tag back, or run `tenure jobs forget {}`",
        line.options.placement.on.join(","),
        line.name
    );
    watch_with(runner, line.clone(), |plan| Lookout::new(plan, IfMissing::Stop).with_cause(cause)).await;
}

async fn watch_with(runner: &Runner<'_>, job: Rc<Job>, lookout_for: impl FnOnce(&Arc<Plan>) -> Lookout) {
    // The name may be invalid, if it comes from the store or is a placeholder's.
    let Ok(plan) = job.plan(&runner.client, job.schedule.clone()).map(Arc::new) else { return };
    let _alerts_end_on_drop = runner.alerts.follow_history(plan.clone(), job);
    lookout_for(&plan).keep_watching(&runner.lookout_turn).await;
}

async fn watch_unattended(runner: &Runner<'_>, lines: &Lines, mut unattended: watch::Receiver<BTreeSet<String>>) -> ! {
    let mut watched: BTreeMap<String, AbortHandle> = BTreeMap::new();
    let mut lookouts = FuturesUnordered::new();
    loop {
        let mut earlier = std::mem::take(&mut watched);
        for name in unattended.borrow_and_update().iter() {
            // We may have replaced that daemon, under another file name.
            let is_own = lines.own.iter().any(|job| job.name == *name);
            if let Some(handle) = earlier.remove(name) {
                watched.insert(name.clone(), handle);
            } else if !is_own && let Some(job) = lines.for_host_job(name) {
                let (lookout, handle) = abortable(watch_job(runner, job, IfMissing::Ignore));
                lookouts.push(lookout);
                watched.insert(name.clone(), handle);
            }
        }
        for handle in earlier.into_values() {
            handle.abort();
        }

        tokio::select! {
            Ok(()) = unattended.changed() => {}
            Some(_) = lookouts.next() => {}
            else => std::future::pending().await,
        }
    }
}

/// An `--each-host` line that matches no machine has no job that could become overdue, so it gets a *placeholder*.
async fn watch_unmatched(runner: &Runner<'_>, lines: &Lines) {
    let mut unmatched: Vec<_> = lines.others.iter().filter_map(|line| Some((line, placeholder_name(line)?))).collect();
    for wait in WAITS_FOR_MATCH {
        if unmatched.is_empty() {
            return;
        }
        clock::sleep(wait).await;
        let machines = list_machines(runner).await;
        let may_be_incomplete = machines.len() >= MAX_MACHINES;
        let is_match = |line: &Job, machine: &MachineInfo| {
            machine.app == lines.identity.app && line.options.placement.matches(&machine.host, &machine.tags)
        };
        unmatched.retain(|(line, _)| !may_be_incomplete && !machines.iter().any(|machine| is_match(line, machine)));
    }

    for (line, name) in &unmatched {
        let message = format!(
            "{}:{}: no machine matches --on {}, so the job {name} stands in for this line, and will miss its slots. Start \
             such a machine, or correct the line and run `tenure jobs forget {name}`",
            line.file,
            line.line,
            line.options.placement.on.join(",")
        );
        runner.log.job_event("no-machine", name, &message);
    }
    let watch =
        |(line, name): &(&Rc<Job>, String)| watch_job(runner, lines.stand_in(line, name), IfMissing::CreateOnce);
    join_all(unmatched.iter().map(watch)).await;
}

async fn list_machines(runner: &Runner<'_>) -> Vec<MachineInfo> {
    loop {
        match runner.client.machines().await {
            Ok(machines) => return machines,
            Err(_) => clock::sleep(AFTER_ERROR).await,
        }
    }
}

/// Deletes the placeholders of the lines that this machine matches.
async fn forget_placeholders(runner: &Runner<'_>, lines: &Lines) {
    for name in lines.own.iter().filter_map(|line| placeholder_name(line)) {
        let job = runner.client.job(name);
        let forget_unless_paused = async || match job.info().await? {
            Some(info) if info.paused.is_none() => job.forget().await,
            _ => Ok(()),
        };
        while forget_unless_paused().await.is_err_and(|error: tenure::Error| error.is_transient()) {
            clock::sleep(AFTER_ERROR).await;
        }
    }
}

/// Such as `ship@tag:web`, which can't be the job of a host. Only a line with `--each-host` and `--on` has one.
fn placeholder_name(line: &Job) -> Option<String> {
    let name = line.name_without_host()?;
    let tags = &line.options.placement.on;
    (!tags.is_empty()).then(|| format!("{name}@tag:{}", tags.join(",")))
}
