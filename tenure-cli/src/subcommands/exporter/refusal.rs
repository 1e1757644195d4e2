//! Finds out whether a store that answers reads would refuse to grant locks.
//!
//! The exporter may only have the right to read, so it tries no write, and asks the servers about their state. A server that does not
//! tell counts as one that grants. Each check connects anew, as a client would that starts now.

use std::time::Duration;

use futures_util::future::{FutureExt, LocalBoxFuture, join_all, select_ok};
use tenure::internals::{Layout, PostgresServer, RedisValue, Server};
use tenure::store::PostgresClient;

use crate::shared::clock;

/// Why the store at `url` grants no locks. `limit` is the time for each server.
pub(super) async fn find(url: &str, limit: Duration) -> Option<String> {
    of(&Layout::of(url).ok()?, Some(url), limit).await
}

/// A node of a quorum or a ring has no `url` here.
fn of<'a>(layout: &'a Layout, url: Option<&'a str>, limit: Duration) -> LocalBoxFuture<'a, Option<String>> {
    async move {
        match layout {
            Layout::Server(server) => clock::timeout(limit, redis(server)).await?,
            Layout::Sentinels { sentinels, master, data } => {
                let question = ["SENTINEL", "get-master-addr-by-name", master];
                let master = at(data, &clock::timeout(limit, ask_any(sentinels, &question)).await??)?;
                clock::timeout(limit, redis(&master)).await?
            }
            Layout::Cluster(seeds) => {
                let ranges = clock::timeout(limit, ask_any(seeds, &["CLUSTER", "SLOTS"])).await??;
                let masters = ranges.items().iter().filter_map(|range| at(&seeds[0], range.items().get(2)?));
                let mut masters: Vec<Server> = masters.collect();
                masters.sort_by(|one, other| one.name().cmp(other.name()));
                masters.dedup_by(|one, other| one.name() == other.name());
                let refusals = join_all(masters.iter().map(|master| clock::timeout(limit, redis(master)))).await;
                refusals.into_iter().find_map(Option::flatten)
            }
            Layout::Quorum { nodes, .. } | Layout::Ring(nodes) => {
                let refusals = join_all(nodes.iter().map(|node| of(node.layout(), None, limit))).await;
                let refusals: Vec<String> = refusals.into_iter().flatten().collect();
                // Each node of a ring has locks of its own.
                let too_many = if matches!(layout, Layout::Ring(_)) { 1 } else { nodes.len().div_ceil(2) };
                (refusals.len() >= too_many).then(|| refusals.join("; "))
            }
            Layout::Postgres(_) => clock::timeout(limit, postgres(url?)).await?,
            #[cfg(feature = "etcd")]
            Layout::Etcd => {
                let health = clock::timeout(limit, tenure::internals::EtcdHealth::of(url?, false)).await?;
                Some(health.ok()?.alarm?.to_string())
            }
            _ => None,
        }
    }
    .boxed_local()
}

/// The answer of the server that gives one first.
async fn ask_any(servers: &[Server], question: &[&str]) -> Option<RedisValue> {
    let ask = async |server: &Server| {
        let answer = server.connect().await.map_err(drop)?.ask(question).await.map_err(drop)?;
        if answer.items().is_empty() { Err(()) } else { Ok(answer) }
    };
    select_ok(servers.iter().map(|server| ask(server).boxed_local())).await.ok().map(|(answer, _)| answer)
}

/// The server at an address, which is a list that begins with a host and a port.
fn at(login: &Server, address: &RedisValue) -> Option<Server> {
    let [host, port, ..] = address.items() else { return None };
    let port = if let RedisValue::Number(port) = port { port.to_string() } else { port.text() };
    Some(login.at(&host.text(), port.parse().ok()?))
}

async fn redis(server: &Server) -> Option<String> {
    let session = server.connect().await.ok()?;
    // Every user may ask for the role in this way. `INFO` takes a right of its own.
    let hello = if session.has_pushes() { session.ask(&["HELLO", "3"]).await.ok()? } else { RedisValue::Nil };
    let role = hello.items().chunks_exact(2).find(|pair| pair[0].text() == "role").map(|pair| pair[1].text());
    let info = session.ask(&["INFO"]).await.map(|info| info.text()).unwrap_or_default();
    let field = |name: &str| info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    let number = |name: &str| field(name).and_then(|text| text.parse::<u64>().ok()).unwrap_or(0);
    let used = number("used_memory").saturating_sub(number("mem_not_counted_for_evict"));
    let problem = if matches!(role.as_deref().or(field("role")), Some("replica" | "slave")) {
        "is a replica. Connect to its master, or use redis-sentinel://"
    } else if (1..used).contains(&number("maxmemory")) && field("maxmemory_policy") == Some("noeviction") {
        "is out of memory. Raise its maxmemory, or delete keys"
    } else if field("min_slaves_good_slaves") == Some("0") {
        "has fewer replicas than min-replicas-to-write. Start them"
    } else if matches!(session.ask(&["PING"]).await, Ok(RedisValue::Refused(why)) if why.starts_with("MISCONF")) {
        "cannot write to its disk. See its log"
    } else {
        return None;
    };
    Some(format!("Redis at {} {problem}", server.name()))
}

async fn postgres(url: &str) -> Option<String> {
    // A setting of the exporter's own user or connection says nothing about the clients.
    let statement = "SELECT 'is a standby. Connect to the primary' WHERE pg_is_in_recovery() UNION ALL \
                     SELECT 'accepts no writes. Set default_transaction_read_only = off' FROM pg_settings \
                     WHERE name = 'default_transaction_read_only' AND setting = 'on' \
                     AND source IN ('configuration file', 'command line', 'database')";
    let mut server = PostgresServer::new(url).ok()?;
    let problem = server.query(statement, &[]).await.ok()?.into_iter().next()?;
    Some(format!("{} {problem}", server.location()))
}
