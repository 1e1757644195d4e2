//! A `tenure cron` daemon as the CLI, the dashboard and the exporter show it.

use std::cmp::Ordering;
use std::collections::HashMap;

use serde::Serialize;
use tenure::Client;
use tenure::job::{MachineInfo, MachineState};

use super::running::remove_ended_runs;
use crate::shared::clock::timestamp;

pub(crate) struct Machine {
    pub(crate) info: MachineInfo,
    pub(crate) crontab: Crontab,
}

/// How common a machine's crontab is among the machines that are up with the same application and file name. The other
/// machines break a tie.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Crontab {
    Usual,
    Outnumbered,
    /// Another crontab is just as common, so there's no telling which one is right.
    Tied,
}

impl Machine {
    /// Reads the machines, in the order of [`Client::machines`].
    pub(crate) async fn list(client: &Client) -> tenure::Result<Vec<Self>> {
        let mut all = client.machines().await?;
        remove_ended_runs(client, &mut all).await;

        let crontabs: Vec<Crontab> = all.iter().map(|machine| Crontab::of(machine, &all)).collect();
        Ok(all.into_iter().zip(crontabs).map(|(info, crontab)| Self { info, crontab }).collect())
    }

    /// An ephemeral machine is expected to disappear.
    pub(crate) fn is_missing(&self) -> bool {
        !self.info.state.is_running() && !self.info.ephemeral
    }

    pub(crate) fn crontab_differs(&self) -> bool {
        self.crontab != Crontab::Usual
    }

    pub(crate) fn is_troubled(&self) -> bool {
        self.is_missing() || self.crontab_differs()
    }
}

impl Crontab {
    fn of(machine: &MachineInfo, all: &[MachineInfo]) -> Self {
        // A machine that is stopping no longer reloads its crontab, and starts no runs.
        if machine.state != MachineState::Up {
            return Self::Usual;
        }

        let peers = all.iter().filter(|other| other.app == machine.app && other.file == machine.file);
        let votes = peers.map(|peer| Vote { digest: &peer.crontab_digest, is_up: peer.state == MachineState::Up });
        Self::by_votes(&machine.crontab_digest, votes)
    }

    fn by_votes<'a>(digest: &'a str, votes: impl Iterator<Item = Vote<'a>>) -> Self {
        let mut counts: HashMap<&str, Count> = HashMap::new();
        for vote in votes {
            let count = counts.entry(vote.digest).or_default();
            if vote.is_up { count.up += 1 } else { count.others += 1 }
        }

        let own = counts.remove(digest).unwrap_or_default();
        let strongest_rival = counts.into_values().max().unwrap_or_default();
        match own.cmp(&strongest_rival) {
            Ordering::Greater => Self::Usual,
            Ordering::Less => Self::Outnumbered,
            Ordering::Equal => Self::Tied,
        }
    }
}

struct Vote<'a> {
    digest: &'a str,
    is_up: bool,
}

/// Compared in the order of its fields.
#[derive(Default, PartialEq, Eq, PartialOrd, Ord)]
struct Count {
    up: usize,
    others: usize,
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
    /// Also set in a tie.
    crontab_differs: bool,
    crontabs_disagree: bool,
    read_at: String,
}

impl<'a> From<&'a Machine> for MachineJson<'a> {
    fn from(machine: &'a Machine) -> Self {
        let info = &machine.info;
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
            crontab_differs: machine.crontab_differs(),
            crontabs_disagree: machine.crontab == Crontab::Tied,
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
        for (expected, fleets) in [
            (Crontab::Usual, &["a", "a a b", "a a b c", "a a! b", "a b! b!"][..]),
            (Crontab::Outnumbered, &["a b b", "a b b!", "a a! a! b b", "a b b c c"]),
            (Crontab::Tied, &["a b", "a b c!", "a a! b b!", "a a b b c"]),
        ] {
            for digests in fleets {
                assert_eq!(Crontab::by_votes("a", digests.split(' ').map(vote)), expected, "{digests}");
            }
        }
    }
}
