//! The servers of each store, and how a client reaches them: directly, or through a network of its own.
//!
//! The promises and the chaos runs share this folder. `servers.rs` and `kubernetes.rs` start the servers, `incident.rs` has their
//! failures, and `routine.rs` has the everyday work of their operators.

#![allow(dead_code, reason = "each of the two programs uses a part")]

pub(crate) mod incident;
mod kubernetes;
pub(crate) mod routine;
pub(crate) mod servers;

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use tenure::store::{self, Quorum, Store};
use tenure::{Result, block_on};
use testkit::{Clock, Etcd, Link, PgBouncer, Redis, eventually};

use self::incident::Incident;
use self::kubernetes::Namespace;
pub(crate) use self::servers::{Disk, Kind, Servers, Setup};

/// The `longest_ttl` of a quorum or a ring, unless a check waits for a change of members to end.
pub(crate) const LONGEST_TTL: Duration = Duration::from_secs(60);
/// Their `members_ttl`, and usually their `retention`.
pub(crate) const MEMBERS_TTL: Duration = Duration::from_secs(3);
/// The lock whose time is ahead after [`Deployment::start_ahead`]. On etcd, that does not hold for all locks.
pub(crate) const LOCK_AHEAD: &str = "ahead";
/// A busy machine must not look like a server that is down.
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// The time limits of a store itself.
#[derive(Clone, Copy)]
pub(crate) enum Limits {
    Long,
    Default,
}

impl Limits {
    pub(crate) fn url(self, with_long_limits: String) -> String {
        match self {
            Self::Long => with_long_limits,
            Self::Default => {
                let (start, options) = with_long_limits.split_once('?').unwrap_or((&with_long_limits, ""));
                let options: Vec<_> = options.split('&').filter(|option| !option.contains("_timeout=")).collect();
                format!("{start}?{}", options.join("&")).trim_end_matches('?').to_owned()
            }
        }
    }
}

pub(crate) struct Deployment {
    pub(crate) kind: Kind,
    /// What happens to the servers, or has happened.
    pub(crate) incident: Option<Incident>,
    pub(crate) setup: Setup,
    /// Of all servers. Those that a URL names at first come first.
    pub(crate) ports: Vec<u16>,
    /// The servers that a URL names now, as indexes of `ports`.
    pub(crate) named: Mutex<Vec<usize>>,
    /// For Kubernetes. Clients also need it during an incident, which keeps `servers` locked.
    url_start: String,
    /// The links of [`Setup::has_network`], which `ports` then names.
    pub(crate) network: Vec<Link>,
    pub(crate) pooler: Option<PgBouncer>,
    servers: Mutex<Servers>,
    /// They have to outlive their servers.
    pub(crate) clocks: Vec<Clock>,
}

impl Deployment {
    /// Starts the servers that the incident needs. The incident does not happen yet.
    pub(crate) fn start(kind: Kind, incident: Option<Incident>, longest_ttl: Duration) -> Self {
        let wrong_clock = (incident == Some(Incident::WrongClock)).then(a_day_ahead);
        Self { incident, ..Self::start_with(setup(kind, incident, longest_ttl), wrong_clock.into_iter().collect()) }
    }

    /// The `retention` of a quorum or a ring is far longer than its `node_timeout`, as it is by default.
    pub(crate) fn start_with_long_retention(kind: Kind) -> Self {
        Self::start_with(Setup { retention: LONGEST_TTL, ..setup(kind, None, LONGEST_TTL) }, Vec::new())
    }

    /// The last servers go by these clocks.
    pub(crate) fn start_with(setup: Setup, clocks: Vec<Clock>) -> Self {
        Self::of(setup, Servers::start(&setup, &clocks), clocks)
    }

    /// Two separate deployments that are as alike as the default settings make them.
    pub(crate) fn start_twins(kind: Kind) -> [Self; 2] {
        match kind {
            Kind::Etcd => Etcd::start_twins()
                .map(|one| Self::of(setup(kind, None, LONGEST_TTL), Servers::Etcd(vec![one]), Vec::new())),
            _ => [(); 2].map(|()| Self::start(kind, None, LONGEST_TTL)),
        }
    }

    /// A deployment whose time is a day ahead. To the store, the clock of this process is a day behind.
    pub(crate) fn start_ahead(kind: Kind) -> Self {
        let setup = setup(kind, None, LONGEST_TTL);
        match kind {
            Kind::Etcd => Self::of(setup, Servers::Etcd(vec![etcd_ahead(&a_day_ahead())]), Vec::new()),
            Kind::Kubernetes => Self::of(setup, Servers::Kubernetes(Namespace::a_day_ahead()), Vec::new()),
            _ => Self::start_with(setup, (0..setup.count).map(|_| a_day_ahead()).collect()),
        }
    }

    fn of(setup: Setup, servers: Servers, clocks: Vec<Clock>) -> Self {
        let pooler = match &servers {
            // By default, PgBouncer leaves a server alone for 15 s after a failure.
            Servers::Postgres(servers) if setup.has_pooler => {
                Some(PgBouncer::start_with(&servers[0], "server_login_retry = 1"))
            }
            _ => None,
        };
        let ports = pooler.as_ref().map_or_else(|| servers.ports(), |pooler| vec![pooler.port()]);
        let mut deployment = Self {
            kind: setup.kind,
            incident: None,
            setup,
            named: Mutex::new((0..setup.count.min(ports.len())).collect()),
            ports,
            url_start: if let Servers::Kubernetes(namespace) = &servers {
                namespace.url_start()
            } else {
                String::new()
            },
            network: Vec::new(),
            pooler,
            servers: Mutex::new(servers),
            clocks,
        };
        if setup.has_network {
            deployment.network = deployment.links();
            deployment.ports = deployment.network.iter().map(Link::port).collect();
        }
        if setup.kind.has_members() {
            let init = async || Quorum::connect(&deployment.url()).await?.init().await;
            let is_done = || block_on(init()).inspect_err(|error| assert!(error.is_transient(), "{error}")).is_ok();
            outside_of_async(|| eventually("the members are set up", is_done));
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
            builder = builder.node_timeout(self.setup.node_timeout);
        }
        builder = builder.longest_ttl(self.setup.longest_ttl).members_ttl(MEMBERS_TTL).retention(self.setup.retention);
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
        let Setup { node_timeout, longest_ttl, members_ttl, retention, .. } = self.setup;
        let members = format!(
            "node_timeout={node_timeout:?}&longest_ttl={longest_ttl:?}&members_ttl={members_ttl:?}&retention={retention:?}"
        );
        match self.kind {
            Kind::Memory => "memory:".to_owned(),
            Kind::Sqlite => match &*self.servers() {
                Servers::Sqlite(folder) => format!("sqlite:{}/locks.db?busy_timeout=10s", folder.path().display()),
                _ => unreachable!("the servers are of the deployment's kind"),
            },
            Kind::Postgres => format!("postgres://{hosts}/postgres"),
            Kind::Redis => self.server_url(ports[0]),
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

fn setup(kind: Kind, incident: Option<Incident>, longest_ttl: Duration) -> Setup {
    let count = match kind {
        Kind::Memory | Kind::Sqlite => 0,
        Kind::Postgres | Kind::Redis => 1,
        Kind::Etcd | Kind::Kubernetes if incident.is_none() => 1,
        Kind::Kubernetes => 2,
        _ => 3,
    };
    Setup {
        kind,
        count,
        spare: usize::from(kind.has_members() && incident == Some(Incident::MembersChange)),
        disk: if incident.is_some() { Disk::Always } else { Disk::None },
        fails_over: false,
        connections: 600,
        has_pooler: false,
        has_network: false,
        longest_ttl,
        members_ttl: MEMBERS_TTL,
        retention: MEMBERS_TTL,
        // A quorum waits this long for a slow node, and renews nothing meanwhile if its members are due to be read. So it has to be a
        // small part of the ttl, as it is by default.
        node_timeout: longest_ttl / 12,
    }
}

/// `block_on` panics in async code.
fn outside_of_async(work: impl FnOnce() + Send) {
    std::thread::scope(|scope| _ = scope.spawn(work));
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

fn a_day_ahead() -> Clock {
    let mut clock = Clock::new();
    clock.set(24 * 3600 * 1_000_000, 1.0);
    clock
}
