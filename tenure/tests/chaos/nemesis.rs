//! What is done to a deployment, where it can be done, and whether holds may overlap then.

use std::fmt;
use std::time::Duration;

use testkit::Clock;

use crate::deployment::routine::Routine;
use crate::deployment::{Deployment, Disk, Kind, Servers, Setup};
use crate::topology::Topology;

/// How long a hold lasts without renewal in most runs.
pub(crate) const TTL: Duration = Duration::from_secs(1);

/// A loopback address that clients don't take for a local server.
const NOT_LOCAL: &str = "127.0.0.2";

/// A kind of trouble.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Nemesis {
    Calm,
    StopNode,
    StopMinority,
    StopClientShort,
    StopClientLong,
    KillKeep,
    KillStale,
    KillEmpty,
    RestartEmpty,
    PartitionFull,
    PartitionOneway,
    PartitionMinority,
    PartitionSplit,
    LoseReply,
    Delay,
    ClockJump,
    ClockRate,
    ScriptFlush,
    Members,
    Failover,
    FailoverLagging,
    MasterReturns,
    SlotMigration,
    RollingRestart,
    Slow,
    Full,
    PoolMode,
    Upkeep(Routine),
    Restore,
    Delete,
}

use Nemesis::*;

const KINDS: &[(Nemesis, &str, &str)] = &[
    (Calm, "calm", "nothing at all"),
    (StopNode, "stop-node", "SIGSTOP of one node, or a transaction that keeps SQLite's file, for up to twice the ttl"),
    (StopMinority, "stop-minority", "SIGSTOP of as many nodes as may fail"),
    (StopClientShort, "stop-client-short", "SIGSTOP of a process of clients, for less than the ttl"),
    (StopClientLong, "stop-client-long", "the same for longer than the ttl"),
    (KillKeep, "kill-keep", "kill -9 of a node, restarted with all that it acknowledged"),
    (KillStale, "kill-stale", "kill -9 of a node, restarted with an older copy of its files"),
    (KillEmpty, "kill-empty", "kill -9 of a node, restarted with nothing"),
    (RestartEmpty, "restart-empty", "the same for a server at a non-local address, whose holders all see it crash"),
    (PartitionFull, "partition-full", "one node cannot be reached, nor answer"),
    (PartitionOneway, "partition-oneway", "one node's requests or its replies do not come through"),
    (PartitionMinority, "partition-minority", "as many nodes as may fail cannot be reached, nor answer"),
    (PartitionSplit, "partition-split", "every other connection to each node hangs: clients see different nodes fail"),
    (LoseReply, "lose-reply", "replies are lost after the node carried out the request, with their connection"),
    (Delay, "delay", "everything takes longer, up to twice the ttl"),
    (ClockJump, "clock-jump", "a node's clock is set a minute ahead, a minute behind and right again"),
    (ClockRate, "clock-rate", "a node's clock goes at 0.5 to 2 times the right rate"),
    (ScriptFlush, "script-flush", "SCRIPT FLUSH on every node"),
    (Members, "members", "a node replaces a member, which then comes back, while locks are held"),
    (Failover, "failover", "a replica takes over in order, as an administrator asks for it"),
    (FailoverLagging, "failover-lagging", "a master is killed while a replica has not heard of its last second"),
    (MasterReturns, "master-returns", "a master stands still until another one has taken over, and goes on"),
    (SlotMigration, "slot-migration", "the slot of a lock moves to another master, key by key"),
    (RollingRestart, "rolling-restart", "each node is killed and restarted in turn"),
    (Slow, "slow", "each operation is answered, but later than the clients' op_timeout"),
    (Full, "full", "a node accepts no further connection, and some connections break"),
    (PoolMode, "pool-mode", "the pooler switches from session mode to transaction mode and back, under its clients"),
    (Upkeep(Routine::Vacuum), "vacuum", "VACUUM FULL, or VACUUM on SQLite"),
    (Upkeep(Routine::Reindex), "reindex", "REINDEX, on Postgres also CONCURRENTLY"),
    (Upkeep(Routine::Migrate), "migrate", "the migration runs again"),
    (Upkeep(Routine::Compact), "compact", "etcd is compacted and defragmented"),
    (Upkeep(Routine::Reapply), "reapply", "a manifest that has the Leases without a holder is applied again"),
    (Upkeep(Routine::Reload), "reload", "every node saves its data and loads it again"),
    (Restore, "restore", "a dump that is a second or two old is restored"),
    (Delete, "delete", "the Leases of the locks are deleted"),
];

impl Nemesis {
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        KINDS.iter().map(|(nemesis, ..)| *nemesis)
    }

    pub(crate) fn named(name: &str) -> Option<Self> {
        Self::all().find(|nemesis| nemesis.name() == name)
    }

    fn row(self) -> &'static (Nemesis, &'static str, &'static str) {
        KINDS.iter().find(|(nemesis, ..)| *nemesis == self).expect("each has a row")
    }

    pub(crate) fn name(self) -> &'static str {
        self.row().1
    }

    pub(crate) fn does(self) -> &'static str {
        self.row().2
    }

    /// Whether it can be done to such a deployment.
    pub(crate) fn fits(self, topology: Topology) -> bool {
        match self {
            StopMinority | PartitionMinority => topology.minority() > 0,
            Members => topology.kind().has_members(),
            Failover | FailoverLagging | MasterReturns => topology.is_group() || topology == Topology::Standby,
            PoolMode => topology == Topology::PgBouncer,
            SlotMigration => topology == Topology::Cluster,
            Calm | StopNode | StopClientShort | StopClientLong | Slow => true,
            ScriptFlush => topology.is_plain_redis() || topology.is_group(),
            KillStale | KillEmpty => topology.is_plain_redis(),
            RestartEmpty => topology == Topology::Single,
            ClockJump | ClockRate => topology.is_plain_redis() || topology == Topology::Postgres,
            Full => !matches!(topology.kind(), Kind::Etcd | Kind::Kubernetes | Kind::Sqlite),
            Upkeep(routine) => routine.can_happen_to(topology.kind()),
            Delete => topology == Topology::Kubernetes,
            // The servers of a group know each other by their own ports, and keep nothing on disk.
            Restore => !topology.is_group(),
            RollingRestart => !topology.is_group() && topology.nodes() > 1,
            KillKeep | PartitionFull | PartitionOneway | PartitionSplit | LoseReply | Delay => {
                !topology.is_group() && topology != Topology::Sqlite
            }
        }
    }

    /// Starts the servers that it needs for a run of that length.
    pub(crate) fn deploy(self, topology: Topology, length: Duration) -> Deployment {
        // A quorum's fences need clocks within its retention. A jump is a minute, and a rate gains at most its time.
        let most_skew = match self {
            ClockJump | ClockRate => Duration::from_secs(90) + length,
            _ => Duration::ZERO,
        };
        let setup = Setup {
            kind: topology.kind(),
            count: topology.nodes(),
            spare: usize::from(self == Members),
            disk: match self {
                KillStale => Disk::Late,
                KillEmpty | RestartEmpty => Disk::None,
                _ => Disk::Always,
            },
            fails_over: !self.keeps_holds(),
            // In session mode, each of the clients' connections takes one.
            connections: if self == PoolMode { 100 } else { 50 },
            has_pooler: topology == Topology::PgBouncer,
            has_network: self != RestartEmpty && (!topology.is_group() || matches!(self, Slow | Full)),
            longest_ttl: 2 * self.ttl(topology),
            members_ttl: self.ttl(topology),
            retention: self.ttl(topology) + most_skew,
            // Only the operator has this limit.
            node_timeout: Duration::from_secs(60),
        };
        let clocks = if matches!(self, ClockJump | ClockRate) { setup.count } else { 0 };
        let deployment = Deployment::start_with(setup, (0..clocks).map(|_| Clock::new()).collect());
        if self == RestartEmpty
            && let Servers::Redis(servers) = &mut *deployment.servers()
        {
            servers[0].restart_empty(&["--bind", "127.0.0.1", NOT_LOCAL]);
        }
        if self == PoolMode
            && let Some(pooler) = &deployment.pooler
        {
            pooler.reload("pool_mode = session\ndefault_pool_size = 80");
        }
        deployment
    }

    /// The clients' URL.
    pub(crate) fn url(self, topology: Topology, deployment: &Deployment) -> String {
        let url = topology.url(deployment);
        if self == RestartEmpty { url.replace("127.0.0.1", NOT_LOCAL) } else { url }
    }

    pub(crate) fn ttl(self, topology: Topology) -> Duration {
        match self {
            // An operation may take a quarter of the ttl.
            Slow | PoolMode | Upkeep(_) => 8 * TTL,
            // Regular renewals must often be too late to end a lost hold before the next one begins.
            RestartEmpty => 12 * TTL,
            // The checker has to tell the next renewal from the deadline.
            Restore | Delete => 4 * TTL,
            _ => topology.pace() * TTL,
        }
    }

    /// Whether no hold may be lost.
    pub(crate) fn keeps_holds(self) -> bool {
        matches!(self, Slow | PoolMode | Upkeep(_))
    }

    /// Whether a fence may be given out again right after it has struck. The clock of Kubernetes counts whole seconds.
    pub(crate) fn repeats_fences(self, topology: Topology) -> bool {
        (self, topology) == (Restore, Topology::Kubernetes)
    }

    /// How much longer than others it waits before it strikes again.
    pub(crate) fn calm_after(self, topology: Topology) -> Duration {
        match self {
            // A node that has lost its memory has no vote for the longest ttl.
            KillStale | KillEmpty if topology.kind().has_members() => 3 * TTL,
            // Grants wait for up to three seconds, and there have to be new holders to lose.
            RestartEmpty => 4 * TTL,
            // The store has to show that it is safe again.
            Restore | Delete => 2 * self.ttl(topology),
            _ => Duration::ZERO,
        }
    }

    /// Why holds may overlap, where it breaks what the topology assumes.
    pub(crate) fn breaks(self, topology: Topology) -> Option<&'static str> {
        match (self, topology) {
            (KillStale | KillEmpty, Topology::Single) => Some("the server loses what it acknowledged"),
            (StopNode | FailoverLagging | MasterReturns, Topology::SentinelAsync | Topology::Cluster)
            | (Failover, Topology::SentinelAsync) => Some("a replica need not have what was acknowledged"),
            // The old master goes on for as long as the replica that follows it still.
            (StopNode | Failover | FailoverLagging | MasterReturns, Topology::SentinelOne) => {
                Some("another replica may have acknowledged it than the one that takes over")
            }
            (ClockJump | ClockRate, _) => Some("a node's clock is not right to a hundredth of a ttl"),
            _ => None,
        }
    }
}

impl fmt::Display for Nemesis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
