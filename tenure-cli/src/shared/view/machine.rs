//! A `tenure cron` daemon as the CLI, the dashboard and the exporter show it.

use std::collections::HashMap;

use serde::Serialize;
use tenure::job::{MachineInfo, MachineState};

use crate::shared::clock::timestamp;

pub(crate) struct Machine {
    pub(crate) info: MachineInfo,
    /// Whether its crontab isn't the most common one among the machines that are up with the same application and file
    /// name. The other machines break a tie. If they can't, there's no telling which one is right, so all of them differ.
    pub(crate) crontab_differs: bool,
}

impl Machine {
    /// Compares the machines' crontabs, and keeps their order.
    pub(crate) fn compare(all: Vec<MachineInfo>) -> Vec<Self> {
        let differences: Vec<bool> = all.iter().map(|machine| crontab_differs(machine, &all)).collect();
        all.into_iter().zip(differences).map(|(info, crontab_differs)| Self { info, crontab_differs }).collect()
    }

    /// An ephemeral machine is expected to disappear.
    pub(crate) fn is_missing(&self) -> bool {
        !self.info.state.is_running() && !self.info.ephemeral
    }

    pub(crate) fn is_troubled(&self) -> bool {
        self.is_missing() || self.crontab_differs
    }
}

fn crontab_differs(machine: &MachineInfo, all: &[MachineInfo]) -> bool {
    let peers = all.iter().filter(|other| other.app == machine.app && other.file == machine.file);
    let votes = peers.map(|peer| Vote { digest: &peer.crontab_digest, is_up: peer.state == MachineState::Up });
    // A machine that is stopping no longer reloads its crontab, and starts no runs.
    machine.state == MachineState::Up && !is_most_common(&machine.crontab_digest, votes)
}

struct Vote<'a> {
    digest: &'a str,
    is_up: bool,
}

/// Compared in the order of its fields.
#[derive(Default, PartialEq, PartialOrd)]
struct Count {
    up: usize,
    others: usize,
}

/// Whether `digest` has more votes than any other one.
fn is_most_common<'a>(digest: &'a str, votes: impl Iterator<Item = Vote<'a>>) -> bool {
    let mut counts: HashMap<&str, Count> = HashMap::new();
    for vote in votes {
        let count = counts.entry(vote.digest).or_default();
        if vote.is_up { count.up += 1 } else { count.others += 1 }
    }
    let own = counts.remove(digest).unwrap_or_default();
    counts.values().all(|other| *other < own)
}

#[derive(Serialize)]
pub(crate) struct MachineJson<'a> {
    host: &'a str,
    app: Option<&'a str>,
    file: &'a str,
    pid: u32,
    tags: &'a [String],
    version: &'a str,
    state: &'static str,
    ephemeral: bool,
    started: String,
    last_heartbeat: String,
    running: &'a [String],
    running_count: usize,
    crontab_digest: &'a str,
    crontab_differs: bool,
    read_at: String,
}

impl<'a> From<&'a Machine> for MachineJson<'a> {
    fn from(Machine { info, crontab_differs }: &'a Machine) -> Self {
        Self {
            host: &info.host,
            app: info.app.as_deref(),
            file: &info.file,
            pid: info.pid,
            tags: &info.tags,
            version: &info.version,
            state: info.state.as_str(),
            ephemeral: info.ephemeral,
            started: timestamp(info.started),
            last_heartbeat: timestamp(info.last_heartbeat),
            running: &info.running,
            running_count: info.running_count,
            crontab_digest: &info.crontab_digest,
            crontab_differs: *crontab_differs,
            read_at: timestamp(info.read_at),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_crontab_that_outnumbers_each_other_one_is_the_usual_one() {
        // A digest that ends in `!` is that of a machine that is down.
        let vote = |digest: &'static str| Vote { digest: digest.trim_end_matches('!'), is_up: !digest.ends_with('!') };
        for digests in ["a", "a a b", "a a b c", "a a! b", "a b! b!"] {
            assert!(is_most_common("a", digests.split(' ').map(vote)), "{digests}");
        }
        for digests in ["a b", "a b b", "a b b!", "a a! a! b b", "a b c!"] {
            assert!(!is_most_common("a", digests.split(' ').map(vote)), "{digests}");
        }
    }
}
