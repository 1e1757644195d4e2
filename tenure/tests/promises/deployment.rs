//! The servers of each store, and how a client reaches them: directly, or through a network of its own.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use tenure::store::{self, Memory, Quorum, Store};
use tenure::{Result, block_on};
use testkit::{Clock, Cluster, Etcd, Link, Postgres, Redis, SentinelGroup};

use crate::incident::Incident;
use crate::kubernetes::Namespace;
use crate::world::patiently;

/// The `longest_ttl` of a quorum or a ring, unless a check waits for a change of members to end.
pub(crate) const LONGEST_TTL: Duration = Duration::from_secs(60);
/// Their `members_ttl` and their `retention`.
pub(crate) const MEMBERS_TTL: Duration = Duration::from_secs(3);
/// The lock whose time is ahead after [`Deployment::start_ahead`]. On etcd, that does not hold for all locks.
pub(crate) const LOCK_AHEAD: &str = "ahead";
/// A busy machine must not look like a server that is down.
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);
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

/// The time limits of a store itself.
#[derive(Clone, Copy)]
pub(crate) enum Limits {
    Long,
    Default,
}

impl Limits {
    fn url(self, with_long_limits: String) -> String {
        match self {
            Self::Long => with_long_limits,
            Self::Default => with_long_limits.replace(&format!("?response_timeout={REPLY_TIMEOUT:?}"), ""),
        }
    }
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

pub(crate) struct Deployment {
    pub(crate) kind: Kind,
    /// What happens to the servers, or has happened.
    pub(crate) incident: Option<Incident>,
    longest_ttl: Duration,
    /// Of all servers. Those that a URL names at first come first.
    pub(crate) ports: Vec<u16>,
    /// The servers that a URL names now, as indexes of `ports`.
    pub(crate) named: Mutex<Vec<usize>>,
    /// For Kubernetes. Clients also need it during an incident, which keeps `servers` locked.
    url_start: String,
    servers: Mutex<Servers>,
    /// It has to outlive its server.
    _wrong_clock: Option<Clock>,
}

impl Deployment {
    /// Starts the servers that the incident needs. The incident does not happen yet.
    pub(crate) fn start(kind: Kind, incident: Option<Incident>, longest_ttl: Duration) -> Self {
        let wrong_clock = (incident == Some(Incident::WrongClock)).then(a_day_ahead);
        let (count, spare) = size(kind, incident);
        let redis = |n: usize| match &wrong_clock {
            Some(clock) if n == count - 1 => Redis::start_by_clock(clock),
            _ if incident.is_some() => Redis::start_durable(),
            _ => Redis::start(),
        };
        let servers = match kind {
            Kind::Memory => Servers::Memory(Memory::new()),
            Kind::Sqlite => Servers::Sqlite(tempfile::tempdir().unwrap()),
            Kind::Postgres | Kind::PostgresQuorum => {
                Servers::Postgres((0..count + spare).map(|_| postgres(None)).collect())
            }
            Kind::Redis | Kind::RedisQuorum | Kind::Ring => Servers::Redis((0..count + spare).map(redis).collect()),
            Kind::Etcd => Servers::Etcd(Etcd::start_cluster(count)),
            Kind::Kubernetes if incident.is_some() => Servers::Kubernetes(Namespace::on_two_servers()),
            Kind::Kubernetes => Servers::Kubernetes(Namespace::on_shared_server()),
            Kind::Sentinel => Servers::Sentinel(sentinels()),
            Kind::Cluster => Servers::Cluster(cluster()),
        };
        Self::of(kind, incident, longest_ttl, servers, wrong_clock)
    }

    /// Two separate deployments that are as alike as the default settings make them.
    pub(crate) fn start_twins(kind: Kind) -> [Self; 2] {
        match kind {
            Kind::Etcd => {
                Etcd::start_twins().map(|one| Self::of(kind, None, LONGEST_TTL, Servers::Etcd(vec![one]), None))
            }
            _ => [(); 2].map(|()| Self::start(kind, None, LONGEST_TTL)),
        }
    }

    /// A deployment whose time is a day ahead. To the store, the clock of this process is a day behind.
    pub(crate) fn start_ahead(kind: Kind) -> Self {
        let (clock, count) = (a_day_ahead(), size(kind, None).0);
        let servers = match kind {
            Kind::Postgres | Kind::PostgresQuorum => {
                Servers::Postgres((0..count).map(|_| postgres(Some(&clock))).collect())
            }
            Kind::Redis | Kind::RedisQuorum | Kind::Ring => {
                Servers::Redis((0..count).map(|_| Redis::start_by_clock(&clock)).collect())
            }
            Kind::Etcd => Servers::Etcd(vec![etcd_ahead(&clock)]),
            Kind::Kubernetes => Servers::Kubernetes(Namespace::a_day_ahead()),
            _ => unreachable!("the catalog has an exception for {kind:?}"),
        };
        Self::of(kind, None, LONGEST_TTL, servers, Some(clock))
    }

    fn of(
        kind: Kind,
        incident: Option<Incident>,
        longest_ttl: Duration,
        servers: Servers,
        wrong_clock: Option<Clock>,
    ) -> Self {
        let deployment = Self {
            kind,
            incident,
            longest_ttl,
            ports: servers.ports(),
            named: Mutex::new((0..size(kind, incident).0).collect()),
            url_start: if let Servers::Kubernetes(namespace) = &servers {
                namespace.url_start()
            } else {
                String::new()
            },
            servers: Mutex::new(servers),
            _wrong_clock: wrong_clock,
        };
        if kind.has_members() {
            let init = async || Quorum::connect(&deployment.url()).await?.init().await;
            outside_of_async(|| block_on(patiently(init)).unwrap());
        }
        deployment
    }

    pub(crate) fn servers(&self) -> MutexGuard<'_, Servers> {
        self.servers.lock().unwrap()
    }

    pub(crate) fn url(&self) -> String {
        self.url_with(&self.ports)
    }

    /// One URL that names the servers of both deployments, ours first.
    pub(crate) fn url_beside(&self, other: &Self) -> String {
        self.url_of([self.named_of(&self.ports), other.named_of(&other.ports)].concat())
    }

    /// Opens the store as another process would.
    pub(crate) async fn open(&self) -> Result<Arc<dyn Store>> {
        if self.kind == Kind::Memory
            && let Servers::Memory(memory) = &*self.servers()
        {
            return Ok(Arc::new(memory.clone()));
        }
        store::open(&self.url()).await
    }

    /// A link to each server. Sentinels and the nodes of a cluster name each other by these links.
    pub(crate) fn links(&self) -> Vec<Link> {
        let links: Vec<_> = self.ports.iter().map(|port| Link::to(*port)).collect();
        if matches!(self.kind, Kind::Sentinel | Kind::Cluster) {
            for link in &links {
                self.ports.iter().zip(&links).for_each(|(port, other)| link.redirect(*port, other));
            }
        }
        links
    }

    pub(crate) async fn open_through(&self, links: &[Link], limits: Limits) -> Result<Arc<dyn Store>> {
        let ports: Vec<_> = links.iter().map(Link::port).collect();
        match self.kind {
            Kind::Memory | Kind::Sqlite => self.open().await,
            kind if kind.has_members() => Ok(Arc::new(self.members_through(&ports, limits).await?)),
            _ => store::open(&limits.url(self.url_with(&ports))).await,
        }
    }

    /// All clients must give the members the same names, although this one reaches them by other ports. A URL cannot say that.
    async fn members_through(&self, ports: &[u16], limits: Limits) -> Result<Quorum> {
        let nodes: Vec<_> =
            (0..ports.len()).map(|n| (self.member_name(n), limits.url(self.server_url(ports[n])))).collect();
        let mut builder = if self.kind == Kind::Ring { Quorum::ring() } else { Quorum::builder() };
        if let Limits::Long = limits {
            builder = builder.node_timeout(self.node_timeout());
        }
        builder = builder.longest_ttl(self.longest_ttl).members_ttl(MEMBERS_TTL).retention(MEMBERS_TTL);
        let named = self.named.lock().unwrap().clone();
        for (name, url) in named.into_iter().map(|n| &nodes[n]) {
            let node = match store::open(url).await {
                Ok(node) => node,
                // The builder only takes open stores, so this is one of a server that ends right away.
                Err(_) if self.incident == Some(Incident::MinorityDown) && *name == self.member_name(0) => {
                    let stand_in = Redis::start();
                    store::open(&stand_in.url()).await?
                }
                Err(error) => return Err(error),
            };
            builder = builder.node(name, node);
        }
        let open = move |name: String| {
            let url = nodes.iter().find(|node| node.0 == name).expect("it is one of the servers").1.clone();
            async move { store::open(&url).await }
        };
        builder.opener(open).build()
    }

    /// A quorum waits this long for a slow node, and renews nothing meanwhile if its members are due to be read. So it has to be a small
    /// part of the ttl, as it is by default.
    fn node_timeout(&self) -> Duration {
        self.longest_ttl / 12
    }

    /// The name of a server among the members of a quorum or a ring.
    pub(crate) fn member_name(&self, n: usize) -> String {
        match self.kind {
            Kind::PostgresQuorum => self.server_url(self.ports[n]),
            _ => format!("127.0.0.1:{}", self.ports[n]),
        }
    }

    /// The URL of one server of Postgres or Redis.
    pub(crate) fn server_url(&self, port: u16) -> String {
        match self.kind {
            Kind::Postgres | Kind::PostgresQuorum => format!("postgres://127.0.0.1:{port}/postgres"),
            _ => format!("redis://127.0.0.1:{port}?response_timeout={REPLY_TIMEOUT:?}"),
        }
    }

    fn url_with(&self, ports: &[u16]) -> String {
        self.url_of(self.named_of(ports))
    }

    fn named_of(&self, ports: &[u16]) -> Vec<u16> {
        self.named.lock().unwrap().iter().map(|n| ports[*n]).collect()
    }

    fn url_of(&self, ports: Vec<u16>) -> String {
        let hosts = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect::<Vec<_>>().join(",");
        let redis = format!("response_timeout={REPLY_TIMEOUT:?}");
        let members = format!(
            "node_timeout={:?}&longest_ttl={:?}&members_ttl={MEMBERS_TTL:?}&retention={MEMBERS_TTL:?}",
            self.node_timeout(),
            self.longest_ttl
        );
        match self.kind {
            Kind::Memory => "memory:".to_owned(),
            Kind::Sqlite => match &*self.servers() {
                Servers::Sqlite(folder) => format!("sqlite:{}/locks.db?busy_timeout=10s", folder.path().display()),
                _ => unreachable!("the servers are of the deployment's kind"),
            },
            Kind::Postgres | Kind::Redis => self.server_url(ports[0]),
            Kind::Etcd => format!("etcd://{hosts}"),
            Kind::Kubernetes => format!("{}{hosts}", self.url_start),
            Kind::Sentinel => format!("redis-sentinel://{hosts}/mymaster?{redis}"),
            Kind::Cluster => format!("redis-cluster://{hosts}?{redis}"),
            Kind::RedisQuorum => format!("redlock://{hosts}?{redis}&{members}"),
            Kind::Ring => format!("ring://{hosts}?{redis}&{members}"),
            Kind::PostgresQuorum => {
                let node = |port| format!("node={}&", utf8_percent_encode(&self.server_url(port), NON_ALPHANUMERIC));
                format!("redlock:?{}{members}", ports.into_iter().map(node).collect::<String>())
            }
        }
    }
}

impl Servers {
    fn ports(&self) -> Vec<u16> {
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

/// How many servers a URL names, and how many more wait to become members.
fn size(kind: Kind, incident: Option<Incident>) -> (usize, usize) {
    let named = match kind {
        Kind::Memory | Kind::Sqlite => 0,
        Kind::Postgres | Kind::Redis | Kind::Kubernetes => 1,
        Kind::Etcd if incident.is_none() => 1,
        _ => 3,
    };
    (named, usize::from(kind.has_members() && incident == Some(Incident::MembersChange)))
}

/// `block_on` panics in async code.
fn outside_of_async(work: impl FnOnce() + Send) {
    std::thread::scope(|scope| _ = scope.spawn(work));
}

/// A server that has been in use: it has deleted an unused lock.
///
/// It trusts this system's user. The name of a member has no login, and an unoptimised build takes long to hash a password.
fn postgres(clock: Option<&Clock>) -> Postgres {
    let settings = ["fsync=off", "max_connections=600"];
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

/// etcd has no time of its own. Its keys `tenure/clock/…` keep that of the clients, so this writes the time of a client with that clock.
fn etcd_ahead(clock: &Clock) -> Etcd {
    let etcd = Etcd::start();
    let take = async { tenure::open(&etcd.url()).await?.lock(LOCK_AHEAD).await?.release().await };
    outside_of_async(|| block_on(take).unwrap());
    let found = etcd.etcdctl(&["get", "--prefix", "tenure/clock/"]);
    let (key, time) = found.split_once('\n').expect("the lock has left its clock");
    etcd.etcdctl(&["put", key, &(time.parse::<i64>().unwrap() + clock.ahead()).to_string()]);
    etcd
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

fn a_day_ahead() -> Clock {
    let mut clock = Clock::new();
    clock.set(24 * 3600 * 1_000_000, 1.0);
    clock
}
