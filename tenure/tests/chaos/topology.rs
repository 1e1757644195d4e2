//! The deployments that are tried: real servers, each behind a network of its own.

use std::fmt;
use std::time::Duration;

use crate::deployment::{Deployment, Kind, Limits};

/// How the store is made up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Topology {
    Single,
    Quorum3,
    Quorum5,
    Ring3,
    /// A master and two replicas, both of which have what is granted: `replicas=2`.
    Sentinel,
    /// The same where one of the two has it: `replicas=1`.
    SentinelOne,
    /// The same where none has to have it.
    SentinelAsync,
    /// Three masters with a replica each.
    Cluster,
    Postgres,
    PgBouncer,
    /// A primary of Postgres and its synchronous standby.
    Standby,
    Etcd,
    Kubernetes,
    Sqlite,
}

/// Each topology with its name, its store, and the number of its servers that can fail.
const ROWS: [(Topology, &str, Kind, usize); 14] = [
    (Topology::Single, "single", Kind::Redis, 1),
    (Topology::Quorum3, "quorum3", Kind::RedisQuorum, 3),
    (Topology::Quorum5, "quorum5", Kind::RedisQuorum, 5),
    (Topology::Ring3, "ring3", Kind::Ring, 3),
    (Topology::Sentinel, "sentinel", Kind::Sentinel, 3),
    (Topology::SentinelOne, "sentinel-one", Kind::Sentinel, 3),
    (Topology::SentinelAsync, "sentinel-async", Kind::Sentinel, 3),
    (Topology::Cluster, "cluster", Kind::Cluster, 6),
    (Topology::Postgres, "postgres", Kind::Postgres, 1),
    (Topology::PgBouncer, "pgbouncer", Kind::Postgres, 1),
    (Topology::Standby, "standby", Kind::Postgres, 2),
    (Topology::Etcd, "etcd", Kind::Etcd, 3),
    (Topology::Kubernetes, "kubernetes", Kind::Kubernetes, 2),
    (Topology::Sqlite, "sqlite", Kind::Sqlite, 1),
];

impl Topology {
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        ROWS.iter().map(|row| row.0)
    }

    pub(crate) fn name(self) -> &'static str {
        ROWS[self as usize].1
    }

    pub(crate) fn named(name: &str) -> Option<Self> {
        Self::all().find(|topology| topology.name() == name)
    }

    pub(crate) fn kind(self) -> Kind {
        ROWS[self as usize].2
    }

    pub(crate) fn nodes(self) -> usize {
        ROWS[self as usize].3
    }

    /// How many nodes may fail without anybody noticing.
    pub(crate) fn minority(self) -> usize {
        match self {
            Self::Quorum3 | Self::Quorum5 => (self.nodes() - 1) / 2,
            _ => 0,
        }
    }

    /// Whether it has servers of Redis that know nothing of each other.
    pub(crate) fn is_plain_redis(self) -> bool {
        matches!(self.kind(), Kind::Redis | Kind::RedisQuorum | Kind::Ring)
    }

    /// Whether it has replicas of Redis that take over.
    pub(crate) fn is_group(self) -> bool {
        matches!(self.kind(), Kind::Sentinel | Kind::Cluster)
    }

    /// How many round trips an operation takes without a conflict.
    pub(crate) fn round_trips(self) -> u32 {
        match self {
            Self::Etcd => 3,
            Self::Kubernetes => 2,
            _ => 1,
        }
    }

    /// How many times longer than elsewhere a ttl and a fault last. These stores count whole seconds, and let holds expire late.
    pub(crate) fn pace(self) -> u32 {
        if matches!(self, Self::Etcd | Self::Kubernetes) { 3 } else { 1 }
    }

    /// How long it may take after healing until everybody has had a lock.
    pub(crate) fn recovers_in(self, ttl: Duration) -> Duration {
        let more = match self.kind() {
            // A restarted node has no vote for the longest ttl.
            Kind::RedisQuorum | Kind::Ring => 2 * ttl + Duration::from_secs(2),
            // Replicas have to take over, a leader has to be elected, or each hand-over takes a second.
            Kind::Sentinel | Kind::Cluster | Kind::Etcd | Kind::Kubernetes => Duration::from_secs(10),
            _ => Duration::ZERO,
        };
        // A ttl for what is left of former holds, and twice a wait.
        ttl + Duration::from_secs(10) + more
    }

    /// The clients' URL, with the store's default time limits.
    pub(crate) fn url(self, deployment: &Deployment) -> String {
        let replicas = match self {
            Self::Sentinel => "?replicas=2",
            Self::SentinelOne => "?replicas=1",
            _ => "",
        };
        Limits::Default.url(deployment.url()) + replicas
    }
}

impl fmt::Display for Topology {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
