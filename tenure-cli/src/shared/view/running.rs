//! Checks the jobs that machines say they're running against those jobs' locks.
//!
//! A daemon's entry lags by up to 5 s, and outlives a crashed daemon by 90 s. Another machine may have started the job
//! by then, and listing it on both would look as if the lock had failed.

use std::collections::{HashMap, HashSet};

use futures_util::{StreamExt, stream};
use tenure::job::MachineInfo;
use tenure::{Client, LockInfo};

const PARALLEL_READS: usize = 64;

/// Removes each job from the machines that don't hold its lock. A job stays if its lock can't be read.
pub(super) async fn remove_ended_runs(client: &Client, machines: &mut [MachineInfo]) {
    // Read each lock only once, so that a hand-off between two reads can't show two holders.
    let jobs: HashSet<String> = machines.iter().flat_map(|machine| machine.running.clone()).collect();
    let reads = stream::iter(jobs).map(async |job| client.info(job).await).buffer_unordered(PARALLEL_READS);
    let results: Vec<_> = reads.collect().await;
    let locks: HashMap<&str, &LockInfo> = results.iter().flatten().map(|lock| (lock.name.as_str(), lock)).collect();

    for machine in machines {
        let unnamed = machine.running_count.saturating_sub(machine.running.len());
        machine.running.retain(|job| locks.get(job.as_str()).is_none_or(|lock| is_held_on(lock, &machine.host)));
        machine.running_count = machine.running.len() + unnamed;
    }
}

fn is_held_on(lock: &LockInfo, host: &str) -> bool {
    lock.holders.iter().any(|holder| holder.host.as_deref() == Some(host))
}
