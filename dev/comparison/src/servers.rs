//! The servers of one run, and the links by which the service reaches them.

use std::io::Write;
use std::process::{Child, Stdio};

use etcd_client::{Txn, TxnOp};
use testkit::{Etcd, Haproxy, Link, Postgres, Redis};

use crate::case::{Case, Fault, Store};
use crate::version::Version;
use crate::witness::now;

pub(crate) struct Servers {
    /// One for each server.
    pub(crate) links: Vec<Link>,
    /// The URL of the service, which leads through the links.
    pub(crate) far_url: String,
    /// The arguments with which the rival reaches the servers directly.
    pub(crate) near: Vec<String>,
    /// It is only there if the case has the fault `repeat`.
    pub(crate) haproxy: Option<Haproxy>,
    kind: Kind,
}

enum Kind {
    Redis(Vec<Redis>),
    Postgres(Postgres),
    Etcd(Etcd),
}

/// The writes of the servers are paused until this is dropped.
pub(crate) enum Paused<'a> {
    Redis(&'a [Redis]),
    /// A `psql` whose transaction has locked the table.
    Postgres(Child),
    Etcd(&'a Etcd),
}

impl Servers {
    pub(crate) fn start(case: &Case, version: Version) -> Self {
        match case.store {
            Store::Redis => Self::redis(),
            Store::Quorum => Self::quorum(version),
            Store::Postgres => Self::postgres(version, ""),
            Store::Pooled => Self::postgres(version, "?pgbouncer=true"),
            Store::Etcd => Self::etcd(case),
        }
    }

    fn redis() -> Self {
        let server = Redis::start();
        let link = Link::to(server.port());
        Self {
            far_url: format!("redis://127.0.0.1:{}", link.port()),
            near: vec![server.url()],
            links: vec![link],
            haproxy: None,
            kind: Kind::Redis(vec![server]),
        }
    }

    fn quorum(version: Version) -> Self {
        let nodes = vec![Redis::start(), Redis::start(), Redis::start()];
        let links: Vec<_> = nodes.iter().map(|node| Link::to(node.port())).collect();
        let hosts: Vec<_> = links.iter().map(|link| format!("127.0.0.1:{}", link.port())).collect();
        let far_url = format!("redlock://{}", hosts.join(","));
        version.init_quorum(&far_url);
        // All clients have to give a node the same name.
        let near = hosts.iter().zip(&nodes).map(|(host, node)| format!("{host}={}", node.url())).collect();
        Self { links, far_url, near, haproxy: None, kind: Kind::Redis(nodes) }
    }

    fn postgres(version: Version, options: &str) -> Self {
        let server = Postgres::start_fast();
        version.migrate(&server.url());
        let link = Link::to(server.port());
        Self {
            far_url: server.url_through(link.port()) + options,
            near: vec![server.url()],
            links: vec![link],
            haproxy: None,
            kind: Kind::Postgres(server),
        }
    }

    fn etcd(case: &Case) -> Self {
        let server = Etcd::start();
        tenure::block_on(write_clocks(&server)).expect("etcd takes the keys");
        let haproxy = case.faults.contains(&Fault::Repeat).then(|| Haproxy::to(&server));
        let link = Link::to(haproxy.as_ref().map_or(server.port(), Haproxy::port));
        Self {
            far_url: format!("etcd://127.0.0.1:{}", link.port()),
            near: vec![server.url()],
            links: vec![link],
            haproxy,
            kind: Kind::Etcd(server),
        }
    }

    /// How many connections the service has open.
    pub(crate) fn connections(&self) -> usize {
        self.links.iter().map(Link::connections).sum()
    }

    pub(crate) fn pause_writes(&self) -> Paused<'_> {
        match &self.kind {
            Kind::Redis(nodes) => {
                for node in nodes {
                    node.command(&["CLIENT", "PAUSE", "600000", "WRITE"]);
                }
                Paused::Redis(nodes)
            }
            Kind::Postgres(server) => {
                let mut psql = server.client("psql").arg("-Xq").stdin(Stdio::piped()).spawn().expect("psql starts");
                let input = psql.stdin.as_mut().expect("it is a pipe");
                writeln!(input, "BEGIN; LOCK TABLE tenure_lock IN EXCLUSIVE MODE;").expect("psql reads its input");
                Paused::Postgres(psql)
            }
            // etcd cannot pause only its writes.
            Kind::Etcd(server) => {
                server.pause();
                Paused::Etcd(server)
            }
        }
    }
}

/// Writes the clocks for fences, which an etcd in use has. Without its clock, a client never takes a lock in the shortest way.
async fn write_clocks(server: &Etcd) -> Result<(), etcd_client::Error> {
    const CLOCKS: usize = 1_024;
    let mut client = etcd_client::Client::connect([format!("127.0.0.1:{}", server.port())], None).await?;
    let time = now().as_micros().to_string();
    let puts: Vec<_> = (0..CLOCKS).map(|number| TxnOp::put(format!("tenure/clock/{number}"), &*time, None)).collect();
    for some in puts.chunks(128) {
        client.txn(Txn::new().and_then(some)).await?;
    }
    Ok(())
}

impl Drop for Paused<'_> {
    fn drop(&mut self) {
        match self {
            Self::Redis(nodes) => {
                for node in *nodes {
                    node.command(&["CLIENT", "UNPAUSE"]);
                }
            }
            // This closes its input, which ends the transaction.
            Self::Postgres(psql) => assert!(psql.wait().is_ok_and(|status| status.success())),
            Self::Etcd(server) => server.resume(),
        }
    }
}
