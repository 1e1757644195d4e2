//! The kinds of stores, and their server processes.

use std::time::Duration;

use tenure::store::{self, Memory};
use testkit::{Clock, Cluster, Etcd, Postgres, Redis, SentinelGroup};

use super::kubernetes::Namespace;

/// In milliseconds. A failover may lose locks, so a busy machine must not cause one.
const FAILOVER_AFTER: &str = "600000";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Memory,
    Sqlite,
    Postgres,
    Etcd,
    Kubernetes,
    Redis,
    Sentinel,
    Cluster,
    RedisQuorum,
    PostgresQuorum,
    Ring,
}

impl Kind {
    pub(crate) const ALL: [Self; 11] = [
        Self::Memory,
        Self::Sqlite,
        Self::Postgres,
        Self::Etcd,
        Self::Kubernetes,
        Self::Redis,
        Self::Sentinel,
        Self::Cluster,
        Self::RedisQuorum,
        Self::PostgresQuorum,
        Self::Ring,
    ];

    /// Its name in tests.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Memory => "memory",
            Self::Sqlite => "sqlite",
            Self::Postgres => "postgres",
            Self::Etcd => "etcd",
            Self::Kubernetes => "kubernetes",
            Self::Redis => "redis",
            Self::Sentinel => "sentinel",
            Self::Cluster => "cluster",
            Self::RedisQuorum => "quorum_of_redis",
            Self::PostgresQuorum => "quorum_of_postgres",
            Self::Ring => "ring",
        }
    }

    /// Whether it is a quorum or a ring.
    pub(crate) fn has_members(self) -> bool {
        matches!(self, Self::RedisQuorum | Self::PostgresQuorum | Self::Ring)
    }
}

/// How the servers of a store are set up.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Setup {
    pub(crate) kind: Kind,
    /// How many servers there are. A second one of [`Kind::Postgres`] is a synchronous standby.
    pub(crate) count: usize,
    /// How many more wait to become members.
    pub(crate) spare: usize,
    pub(crate) disk: Disk,
    /// Sentinels and a cluster replace a silent master by themselves.
    pub(crate) fails_over: bool,
    /// The `max_connections` of Postgres.
    pub(crate) connections: usize,
    /// Clients reach Postgres through PgBouncer in transaction mode.
    pub(crate) has_pooler: bool,
    /// All clients reach each server through the same link.
    pub(crate) has_network: bool,
    pub(crate) longest_ttl: Duration,
    pub(crate) members_ttl: Duration,
    pub(crate) retention: Duration,
    pub(crate) node_timeout: Duration,
}

/// The data that a Redis has after a restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Disk {
    /// All that it acknowledged.
    Always,
    /// All but the last second.
    Late,
    None,
}

pub(crate) enum Servers {
    Memory(Memory),
    Sqlite(tempfile::TempDir),
    /// One server, or the nodes of a quorum.
    Postgres(Vec<Postgres>),
    /// One server, or the nodes of a quorum or a ring.
    Redis(Vec<Redis>),
    Etcd(Vec<Etcd>),
    Kubernetes(Namespace),
    Sentinel(SentinelGroup),
    Cluster(Cluster),
}

impl Servers {
    /// The last servers go by these clocks.
    pub(super) fn start(setup: &Setup, clocks: &[Clock]) -> Self {
        let all = 0..setup.count + setup.spare;
        let clock = |n: usize| clocks.get((n + clocks.len()).checked_sub(setup.count)?);
        let redis = |n| match (clock(n), setup.disk) {
            (Some(clock), _) => Redis::start_by_clock(clock),
            (None, Disk::Always) => Redis::start_durable(),
            (None, Disk::Late) => Redis::start_with(&["--appendonly", "yes", "--appendfsync", "everysec"]),
            (None, Disk::None) => Redis::start(),
        };
        match setup.kind {
            Kind::Memory => Self::Memory(Memory::new()),
            Kind::Sqlite => Self::Sqlite(tempfile::tempdir().unwrap()),
            Kind::Postgres | Kind::PostgresQuorum => {
                let mut servers: Vec<_> = all.map(|n| postgres(setup.connections, clock(n))).collect();
                if let (Kind::Postgres, [primary, standby]) = (setup.kind, &mut *servers) {
                    primary.psql("ALTER SYSTEM SET wal_retrieve_retry_interval = '100ms'");
                    standby.follow(primary);
                }
                Self::Postgres(servers)
            }
            Kind::Redis | Kind::RedisQuorum | Kind::Ring => Self::Redis(all.map(redis).collect()),
            Kind::Etcd => Self::Etcd(Etcd::start_cluster(setup.count)),
            Kind::Kubernetes if setup.count > 1 => Self::Kubernetes(Namespace::on_two_servers()),
            Kind::Kubernetes => Self::Kubernetes(Namespace::on_shared_server()),
            Kind::Sentinel => Self::Sentinel(if setup.fails_over { SentinelGroup::start() } else { sentinels() }),
            Kind::Cluster => Self::Cluster(if setup.fails_over { Cluster::start() } else { cluster() }),
        }
    }

    /// The servers of Redis that have data.
    pub(crate) fn redis(&self) -> &[Redis] {
        match self {
            Self::Redis(nodes) | Self::Sentinel(SentinelGroup { nodes, .. }) | Self::Cluster(Cluster { nodes, .. }) => {
                nodes
            }
            _ => &[],
        }
    }

    /// The processes of the servers that have data, and of API servers.
    pub(crate) fn pids(&self) -> Vec<u32> {
        match self {
            Self::Postgres(servers) => servers.iter().map(Postgres::pid).collect(),
            Self::Etcd(members) => members.iter().map(Etcd::pid).collect(),
            Self::Kubernetes(namespace) => namespace.pids(),
            _ => self.redis().iter().map(Redis::pid).collect(),
        }
    }

    pub(crate) fn kill(&mut self, n: usize) {
        match self {
            Self::Postgres(servers) => servers[n].kill(),
            Self::Etcd(members) => members[n].kill(),
            Self::Kubernetes(namespace) => namespace.kill(n),
            Self::Redis(nodes) | Self::Sentinel(SentinelGroup { nodes, .. }) | Self::Cluster(Cluster { nodes, .. }) => {
                nodes[n].kill()
            }
            Self::Memory(_) | Self::Sqlite(_) => unreachable!("it has no server"),
        }
    }

    /// Kills a server if it still runs, and starts it again with its files.
    pub(crate) fn restart(&mut self, n: usize) {
        match self {
            Self::Postgres(servers) => servers[n].restart(),
            Self::Etcd(members) => members[n].restart(),
            Self::Kubernetes(namespace) => namespace.restart(n),
            Self::Redis(nodes) | Self::Sentinel(SentinelGroup { nodes, .. }) | Self::Cluster(Cluster { nodes, .. }) => {
                nodes[n].restart()
            }
            Self::Memory(_) | Self::Sqlite(_) => unreachable!("it has no server"),
        }
    }

    pub(super) fn ports(&self) -> Vec<u16> {
        let ports = |nodes: &[Redis]| nodes.iter().map(Redis::port).collect::<Vec<_>>();
        match self {
            Self::Memory(_) | Self::Sqlite(_) => Vec::new(),
            Self::Postgres(servers) => servers.iter().map(Postgres::port).collect(),
            Self::Redis(servers) => ports(servers),
            Self::Etcd(members) => members.iter().map(Etcd::port).collect(),
            Self::Sentinel(group) => group.sentinels.iter().map(|one| one.port()).chain(ports(&group.nodes)).collect(),
            Self::Kubernetes(namespace) => vec![namespace.port()],
            Self::Cluster(cluster) => ports(&cluster.nodes),
        }
    }
}

/// An operator's connection to the file in that folder.
pub(crate) fn sqlite(folder: &tempfile::TempDir) -> rusqlite::Connection {
    let connection = rusqlite::Connection::open(folder.path().join("locks.db")).unwrap();
    connection.busy_timeout(Duration::from_secs(60)).unwrap();
    connection
}

/// A server that has been in use: it has deleted an unused lock.
///
/// It trusts this system's user. The name of a member has no login, and an unoptimised build takes long to hash a password.
fn postgres(connections: usize, clock: Option<&Clock>) -> Postgres {
    let settings = ["fsync=off", &format!("max_connections={connections}")];
    let server =
        clock.map_or_else(|| Postgres::start_with(&settings), |clock| Postgres::start_by_clock(&settings, clock));
    let user = String::from_utf8(std::process::Command::new("id").arg("-un").output().unwrap().stdout).unwrap();
    if user.trim() != "postgres" {
        server.psql(&format!("CREATE ROLE \"{}\" SUPERUSER LOGIN", user.trim()));
    }
    std::fs::write(server.dir().join("data/pg_hba.conf"), "host all,replication all 127.0.0.1/32 trust\n").unwrap();
    server.psql("SELECT pg_reload_conf()");
    server.psql(store::Postgres::MIGRATION);
    server.psql("INSERT INTO tenure_lock VALUES ('unused', 1, tenure_now() - 120000000, 0); SELECT tenure_clean('')");
    server
}

fn sentinels() -> SentinelGroup {
    let group = SentinelGroup::start();
    for sentinel in &group.sentinels {
        assert_eq!(sentinel.command(&["SENTINEL", "SET", "mymaster", "down-after-milliseconds", FAILOVER_AFTER]), "");
    }
    group
}

fn cluster() -> Cluster {
    let cluster = Cluster::start_with_timeout(10_000);
    cluster.nodes.iter().for_each(never_fail_over);
    cluster
}

pub(crate) fn never_fail_over(node: &Redis) {
    assert_eq!(node.command(&["CONFIG", "SET", "cluster-node-timeout", FAILOVER_AFTER]), "");
}
