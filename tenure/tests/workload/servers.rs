//! The stores, and clients that reach them through links.

use std::cell::Cell;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tenure::Client;
use tenure::store::{self, Postgres, Quorum, QuorumBuilder, Store};
use testkit::Link;

use crate::round::PATIENCE;

pub(crate) enum Servers {
    Redis(testkit::Redis),
    Sentinel(testkit::SentinelGroup),
    Cluster(testkit::Cluster),
    /// A quorum or a ring.
    Group(Vec<testkit::Redis>, QuorumBuilder),
    Postgres(testkit::Postgres),
    Etcd(testkit::Etcd),
    Sqlite(tempfile::TempDir),
}

/// A client, and its link to each server.
pub(crate) struct Machine {
    pub(crate) client: Client,
    pub(crate) links: Vec<Link>,
    /// No further fault begins before, so that the client gets some work done.
    pub(crate) calm_until: Cell<Instant>,
}

/// In milliseconds. A failover may lose locks, so a busy machine must not cause one.
const FAILOVER_AFTER: &str = "600000";

impl Servers {
    pub(crate) fn sentinel() -> Self {
        let group = testkit::SentinelGroup::start();
        for sentinel in &group.sentinels {
            assert_eq!(
                sentinel.command(&["SENTINEL", "SET", "mymaster", "down-after-milliseconds", FAILOVER_AFTER]),
                ""
            );
        }
        Self::Sentinel(group)
    }

    pub(crate) fn cluster() -> Self {
        let cluster = testkit::Cluster::start_with_timeout(5_000);
        for node in &cluster.nodes {
            assert_eq!(node.command(&["CONFIG", "SET", "cluster-node-timeout", FAILOVER_AFTER]), "");
        }
        Self::Cluster(cluster)
    }

    pub(crate) async fn group(builder: QuorumBuilder) -> Self {
        let nodes: Vec<_> = (0..3).map(|_| testkit::Redis::start()).collect();
        let ports: Vec<_> = nodes.iter().map(testkit::Redis::port).collect();
        quorum(&builder, &ports).await.unwrap().init().await.unwrap();
        Self::Group(nodes, builder)
    }

    pub(crate) fn postgres() -> Self {
        let server = testkit::Postgres::start_with(&["fsync=off", "max_connections=500"]);
        server.psql(Postgres::MIGRATION);
        Self::Postgres(server)
    }

    /// With `polls`, a client of Postgres uses a pool without notifications.
    pub(crate) async fn connect(&self, polls: bool) -> Machine {
        let ports = self.ports();
        let links: Vec<_> = ports.iter().map(|port| Link::to(*port)).collect();
        if matches!(self, Self::Sentinel(_) | Self::Cluster(_)) {
            for link in &links {
                ports.iter().zip(&links).for_each(|(port, other)| link.redirect(*port, other));
            }
        }
        let (ports, begun): (Vec<_>, _) = (links.iter().map(Link::port).collect(), Instant::now());
        let store = loop {
            match self.open(&ports, polls).await {
                // The machine may be busy.
                Err(error) if error.is_transient() && begun.elapsed() < PATIENCE => {}
                opened => break opened.unwrap(),
            }
        };
        Machine { client: Client::builder(store).build().unwrap(), links, calm_until: Cell::new(begun) }
    }

    /// The servers that a URL names come first.
    fn ports(&self) -> Vec<u16> {
        let ports = |nodes: &[testkit::Redis]| nodes.iter().map(testkit::Redis::port).collect::<Vec<_>>();
        match self {
            Self::Redis(server) => vec![server.port()],
            Self::Sentinel(group) => group.sentinels.iter().map(|one| one.port()).chain(ports(&group.nodes)).collect(),
            Self::Cluster(cluster) => ports(&cluster.nodes),
            Self::Group(nodes, _) => ports(nodes),
            Self::Postgres(server) => vec![server.port()],
            Self::Etcd(server) => vec![server.port()],
            Self::Sqlite(_) => Vec::new(),
        }
    }

    async fn open(&self, ports: &[u16], polls: bool) -> tenure::Result<Arc<dyn Store>> {
        let hosts = ports.iter().take(3).map(|port| format!("127.0.0.1:{port}")).collect::<Vec<_>>().join(",");
        let url = match self {
            Self::Redis(_) => format!("redis://{hosts}"),
            Self::Sentinel(_) => format!("redis-sentinel://{hosts}/mymaster"),
            Self::Cluster(_) => format!("redis-cluster://{hosts}"),
            Self::Group(_, builder) => return Ok(Arc::new(quorum(builder, ports).await?)),
            Self::Postgres(server) if polls => {
                let pool = sqlx_postgres::PgPool::connect_lazy(&server.url_through(ports[0])).unwrap();
                return Ok(Arc::new(Postgres::over(pool).open().await?));
            }
            Self::Postgres(server) => server.url_through(ports[0]),
            Self::Etcd(_) => format!("etcd://{hosts}"),
            Self::Sqlite(folder) => format!("sqlite:{}", folder.path().join("locks.db").display()),
        };
        store::open(&url).await
    }
}

/// All clients must give the members the same names, although each reaches them by other ports.
async fn quorum(builder: &QuorumBuilder, ports: &[u16]) -> tenure::Result<Quorum> {
    let mut builder = builder.clone().node_timeout(Duration::from_secs(1));
    for (n, port) in ports.iter().enumerate() {
        builder = builder.node(format!("node-{n}"), store::open(&format!("redis://127.0.0.1:{port}")).await?);
    }
    builder.build()
}
