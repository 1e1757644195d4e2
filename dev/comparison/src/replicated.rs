//! A master with its replicas, and the steps of a failover.
//!
//! The manual allows a failover to lose what was acknowledged before a client could know of it. These failovers avoid
//! that loss, so the witness excuses nothing: replication has no delay, a planned switch first stops the writes, and a
//! frozen master returns only seconds after the promotion.

use std::thread::sleep;
use std::time::Duration;

use testkit::{Cluster, Link, Postgres, Redis, SentinelGroup};

use crate::case::Failover;
use crate::witness::now;

/// After this time, a master counts as dead. With less, a busy machine would cause further failovers.
const DETECTION: Duration = Duration::from_secs(3);
/// For so long, a master that has returned answers, unless its peers tell it of the failover.
const UNTIL_DEMOTED: Duration = Duration::from_secs(1);
const LONGEST_FAILOVER: Duration = Duration::from_secs(60);
/// The node of a cluster that replicates node 0.
const CLUSTER_REPLICA: usize = 3;

/// The first node is the master that gets replaced.
pub(crate) enum Replicated {
    Sentinel(SentinelGroup),
    Cluster(Cluster),
    Address { nodes: Vec<Redis>, rival_link: Link },
    TwoHosts(Vec<Postgres>),
}

impl Replicated {
    pub(crate) fn start_sentinels() -> SentinelGroup {
        let group = SentinelGroup::start();
        let millis = DETECTION.as_millis().to_string();
        for sentinel in &group.sentinels {
            assert_eq!(sentinel.command(&["SENTINEL", "SET", "mymaster", "down-after-milliseconds", &millis]), "");
        }
        group
    }

    pub(crate) fn start_cluster() -> Cluster {
        Cluster::start_with_timeout(DETECTION.as_millis() as u64)
    }

    /// Takes the master away, and returns when a client can find the new one. `links` are those of the service.
    pub(crate) fn replace_master(&mut self, failover: Failover, links: &[Link]) {
        match self {
            Self::Sentinel(group) => {
                stop_master(&mut group.nodes, failover);
                if failover == Failover::Switch {
                    group.fail_over();
                }
                wait_until("the Sentinels name another master", || group.master() != 0);
            }
            Self::Cluster(cluster) => {
                if failover == Failover::Switch {
                    // This command pauses the master by itself.
                    assert_eq!(cluster.nodes[CLUSTER_REPLICA].command(&["CLUSTER", "FAILOVER"]), "");
                } else {
                    stop_master(&mut cluster.nodes, failover);
                }
                let replica = &cluster.nodes[CLUSTER_REPLICA];
                wait_until("the replica takes over", || replica.command(&["ROLE"]).contains("master"));
            }
            Self::Address { nodes, rival_link } => {
                stop_master(nodes, failover);
                sleep(DETECTION);

                assert_eq!(nodes[1].command(&["REPLICAOF", "NO", "ONE"]), "");
                for link in links.iter().chain([&*rival_link]) {
                    link.move_to(nodes[1].port());
                }
            }
            Self::TwoHosts(nodes) => {
                match failover {
                    Failover::Kill => nodes[0].kill(),
                    Failover::Depose => nodes[0].pause(),
                    Failover::Switch => nodes[0].stop(),
                }
                sleep(DETECTION);
                nodes[1].promote();
            }
        }
    }

    /// Lets the old master answer what it has received meanwhile, unless it is dead.
    pub(crate) fn return_old_master(&mut self, failover: Failover) {
        match (self, failover) {
            (Self::Sentinel(group), Failover::Depose) => group.nodes[0].resume(),
            (Self::Sentinel(group), Failover::Switch) => demote(&group.nodes[0], &group.nodes[group.master()]),
            (Self::Cluster(cluster), Failover::Depose) => cluster.nodes[0].resume(),
            (Self::Address { nodes, .. }, Failover::Depose) => {
                nodes[0].resume();
                sleep(UNTIL_DEMOTED);
                demote(&nodes[0], &nodes[1]);
            }
            (Self::Address { nodes, .. }, Failover::Switch) => demote(&nodes[0], &nodes[1]),
            (Self::TwoHosts(nodes), Failover::Depose) => {
                nodes[0].resume();
                sleep(UNTIL_DEMOTED);
                nodes[0].kill();
            }
            (_, Failover::Kill) | (Self::Cluster(_) | Self::TwoHosts(_), Failover::Switch) => {}
        }
    }

    /// The master after the failover, if it is a Redis.
    pub(crate) fn final_redis(&self) -> Option<&Redis> {
        match self {
            Self::Sentinel(group) => Some(&group.nodes[group.master()]),
            Self::Cluster(cluster) => Some(&cluster.nodes[CLUSTER_REPLICA]),
            Self::Address { nodes, .. } => Some(&nodes[1]),
            Self::TwoHosts(_) => None,
        }
    }
}

fn stop_master(nodes: &mut [Redis], failover: Failover) {
    let (master, replicas) = nodes.split_first_mut().expect("there is a master");
    match failover {
        Failover::Kill => master.kill(),
        Failover::Depose => master.pause(),
        Failover::Switch => {
            assert_eq!(master.command(&["CLIENT", "PAUSE", "600000", "WRITE"]), "");
            let written = replication_offset(master);
            wait_until("the replicas catch up", || replicas.iter().all(|node| replication_offset(node) >= written));
        }
    }
}

fn demote(old: &Redis, new: &Redis) {
    old.command(&["REPLICAOF", "127.0.0.1", &new.port().to_string()]);
    old.command(&["CLIENT", "UNPAUSE"]);
}

fn replication_offset(node: &Redis) -> u64 {
    let info = node.command(&["INFO", "replication"]);
    let offset = info.lines().find_map(|line| line.strip_prefix("master_repl_offset:")?.parse().ok());
    offset.expect("INFO has the offset")
}

/// `testkit::eventually` asks so often that it would take processor time from the cases beside this one.
fn wait_until(what: &str, is_so: impl Fn() -> bool) {
    let end = now() + LONGEST_FAILOVER;
    while !is_so() {
        assert!(now() < end, "not within {LONGEST_FAILOVER:?}: {what}");
        sleep(Duration::from_millis(100));
    }
}
