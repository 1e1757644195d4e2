//! What happens to the servers of a store: failures that it has to bear, and the maintenance that its page describes.
//!
//! All functions here block their thread.

use std::collections::BTreeSet;
use std::process::Command;

use tenure::block_on;
use tenure::store::{ChangeStep, Quorum};
use testkit::{Cluster, Etcd, Redis, SentinelGroup, eventually};
use tokio::sync::Notify;

use super::servers::never_fail_over;
use super::{Deployment, Kind, MEMBERS_TTL, Servers};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Incident {
    /// The first server dies. If it is a master of Redis, a replica that has all its data takes over.
    MinorityDown,
    /// Each server is killed and started again with its data, one after the other.
    RollingRestart,
    /// A quorum or a ring replaces a member, etcd removes one, and a cluster moves the locks of one shard to another.
    MembersChange,
    /// The clock of the last server is a day ahead, and the first server dies.
    WrongClock,
}

impl Incident {
    pub(crate) const ALL: [Self; 4] = [Self::MinorityDown, Self::RollingRestart, Self::MembersChange, Self::WrongClock];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::MinorityDown => "a_minority_down",
            Self::RollingRestart => "a_rolling_restart",
            Self::MembersChange => "a_change_of_members",
            Self::WrongClock => "a_wrong_clock",
        }
    }

    pub(crate) fn can_happen_to(self, kind: Kind) -> bool {
        match self {
            Self::MinorityDown => kind.has_members() || matches!(kind, Kind::Etcd | Kind::Sentinel | Kind::Cluster),
            Self::RollingRestart => !matches!(kind, Kind::Memory | Kind::Sqlite),
            Self::MembersChange => kind.has_members() || matches!(kind, Kind::Etcd | Kind::Cluster),
            Self::WrongClock => kind == Kind::RedisQuorum,
        }
    }

    /// As [`happen`](Self::happen), but a quorum or a ring stays in the middle of its change, where both groups have to agree.
    pub(crate) fn begin(self, deployment: &Deployment) {
        if self != Self::MembersChange || !deployment.kind.has_members() {
            return self.happen(deployment);
        }
        let is_joint = Notify::new();
        block_on(async {
            tokio::select! {
                () = change_members(deployment, replaced(deployment), |_| is_joint.notify_one()) => unreachable!("it takes a minute"),
                () = is_joint.notified() => {}
            }
        });
        std::thread::sleep(MEMBERS_TTL);
    }

    pub(crate) fn happen(self, deployment: &Deployment) {
        if self == Self::MembersChange && deployment.kind.has_members() {
            return block_on(change_members(deployment, replaced(deployment), drop));
        }
        match (self, &mut *deployment.servers()) {
            (Self::MinorityDown, Servers::Sentinel(group)) => {
                group.sentinels[2].kill();
                replace_the_master(group);
            }
            (Self::MinorityDown, Servers::Cluster(cluster)) => {
                promote(cluster, 3);
                cluster.nodes[0].kill();
            }
            (Self::MinorityDown | Self::WrongClock, servers) => servers.kill(0),
            (Self::RollingRestart, Servers::Sentinel(group)) => restart_behind_sentinels(group),
            (Self::RollingRestart, Servers::Cluster(cluster)) => restart_cluster(cluster),
            (Self::RollingRestart, servers) => (0..servers.pids().len()).for_each(|n| servers.restart(n)),
            (Self::MembersChange, Servers::Etcd(members)) => remove_the_first(members),
            (Self::MembersChange, Servers::Cluster(cluster)) => empty_the_first_shard(cluster),
            _ => unreachable!("{self:?} cannot happen to {:?}", deployment.kind),
        }
    }

    /// Brings back the server that has left a quorum or a ring, with the data that it had.
    pub(crate) fn undo(self, deployment: &Deployment) {
        match self {
            _ if !deployment.kind.has_members() => {}
            Self::MembersChange => block_on(change_members(deployment, (0..deployment.setup.count).collect(), drop)),
            Self::MinorityDown | Self::WrongClock => deployment.servers().restart(0),
            Self::RollingRestart => {}
        }
    }
}

/// The members with the spare server in place of the last one.
fn replaced(deployment: &Deployment) -> Vec<usize> {
    (0..deployment.setup.count - 1).chain([deployment.setup.count]).collect()
}

async fn change_members(deployment: &Deployment, members: Vec<usize>, progress: impl Fn(ChangeStep) + Send + Sync) {
    let names: Vec<String> = members.iter().map(|n| deployment.member_name(*n)).collect();
    let quorum = Quorum::connect(&deployment.url()).await.unwrap();
    quorum.change_members(&names.iter().map(String::as_str).collect::<Vec<_>>(), progress).await.unwrap();
    *deployment.named.lock().unwrap() = members;
}

/// Kills the first node when its replicas have all of its data, and promotes one of them.
fn replace_the_master(group: &mut SentinelGroup) {
    assert_eq!(group.nodes[0].command(&["CLIENT", "PAUSE", "60000", "WRITE"]), "");
    group.nodes[1..].iter().for_each(|replica| until_in_step(&group.nodes[0], replica));
    group.nodes[0].kill();
    eventually("another node is the master", || {
        group.fail_over();
        group.master() != 0
    });
}

fn restart_behind_sentinels(group: &mut SentinelGroup) {
    for replica in [1, 2] {
        group.nodes[replica].restart();
        until_in_step(&group.nodes[0], &group.nodes[replica]);
    }
    replace_the_master(group);
    group.nodes[0].restart();
    until_in_step(&group.nodes[group.master()], &group.nodes[0]);
}

/// Waits until a replica follows the master, and has what the master had when this was called.
fn until_in_step(master: &Redis, replica: &Redis) {
    let number = |info: &str, field: &str| info.lines().find_map(|line| line.strip_prefix(field)?.parse::<u64>().ok());
    let offset = number(&replication(master), "master_repl_offset:");
    eventually("a replica is in step", || {
        let info = replication(replica);
        let follows =
            info.contains("master_link_status:up") && number(&info, "master_port:") == Some(master.port().into());
        follows && number(&info, "slave_repl_offset:") >= offset
    });
}

/// Empty if the connection fails: Sentinels close those of a node when they change its role.
fn replication(node: &Redis) -> String {
    node.try_command(&["INFO", "replication"]).unwrap_or_default()
}

/// Makes a replica the master when it has all writes. An election could fail, and with our long node timeout not be repeated.
fn promote(cluster: &Cluster, replica: usize) {
    let (old, new) = (&cluster.nodes[replica - 3], &cluster.nodes[replica]);
    assert_eq!(old.command(&["CLIENT", "PAUSE", "60000", "WRITE"]), "");
    until_in_step(old, new);
    assert_eq!(new.command(&["CLUSTER", "FAILOVER", "TAKEOVER"]), "");
    eventually("the old master is a replica", || replication(old).contains("role:slave"));
    assert_eq!(old.command(&["CLIENT", "UNPAUSE"]), "");
    cluster.until_whole();
}

fn restart_cluster(cluster: &mut Cluster) {
    let restart = |cluster: &mut Cluster, node: usize| {
        cluster.nodes[node].restart();
        never_fail_over(&cluster.nodes[node]);
        cluster.until_whole();
    };
    for master in 0..3 {
        restart(cluster, master + 3);
        promote(cluster, master + 3);
        restart(cluster, master);
    }
}

fn empty_the_first_shard(cluster: &Cluster) {
    let keys = cluster.nodes[0].command(&["KEYS", "*"]);
    let slots: BTreeSet<u16> = keys.lines().skip(2).step_by(2).map(|key| cluster.slot(key)).collect();
    for slot in slots {
        cluster.begin_move(slot, 0, 1);
        cluster.move_keys(slot, 0, 1);
        cluster.end_move(slot, 0, 1);
    }
}

fn remove_the_first(members: &mut [Etcd]) {
    let list = members[1].etcdctl(&["member", "list"]);
    let id = list.lines().find(|line| line.contains("member-0")).and_then(|line| line.split(',').next()).unwrap();
    // etcd refuses this until its members have been connected for 5 s.
    eventually("etcd removes the member", || {
        let endpoint = format!("--endpoints=127.0.0.1:{}", members[1].port());
        std::thread::sleep(std::time::Duration::from_millis(500));
        Command::new("etcdctl").env("ETCDCTL_API", "3").args([&endpoint, "member", "remove", id]).output().unwrap();
        !members[1].etcdctl(&["member", "list"]).contains("member-0")
    });
    members[0].kill();
}
