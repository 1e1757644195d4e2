//! A quorum and a ring under a paused clock, in a network that fails as the test says. `redlock/` has real servers.
//!
//! Some tests run with many seeds. A failure prints its seed: `TENURE_SEED=7 cargo xtask test --
//! name_of_the_test` repeats it.
//!
//! Tier: quick, weight 2.

#![allow(clippy::disallowed_methods, reason = "tests have their time and their tasks from tokio")]

mod history;
mod holds;
mod members;
mod network;
mod notes;
#[cfg(feature = "redis")]
mod redlock;
#[path = "../common/requests.rs"]
mod requests;
mod ring;
mod voting;

use std::sync::Arc;
use std::time::Duration;

use history::{History, release};
use network::{Fault, Node, SimulatedLink};
use requests::{key, ms, request, secs};
use tenure::internals::Env;
use tenure::record::{Acquire, Op, Outcome, RequestId};
use tenure::store::{Quorum, QuorumBuilder, Store};
use tenure::{Client, Guard, Lock};
use tokio::time::{Instant, sleep};

/// The time limit for a node's answer.
const LIMIT: Duration = Duration::from_millis(250);
/// The longest ttl, and the longest retention.
const LONGEST: Duration = Duration::from_secs(10);
const MEMBERS_TTL: Duration = Duration::from_secs(2);

fn nodes(n: usize) -> Vec<Node> {
    (0..n).map(|i| Node::new(format!("node-{i}"))).collect()
}

/// One process: its quorum, its clock and its links.
#[derive(Clone)]
struct Peer {
    locks: Client,
    quorum: Quorum,
    env: Env,
    links: Vec<SimulatedLink>,
}

impl Peer {
    /// A client of these nodes. Its randomness comes from the seed.
    fn of(nodes: &[Node], seed: u64) -> Self {
        Self::knowing(nodes, nodes, seed, |builder| builder)
    }

    /// A client that begins with `members`, and can reach all `nodes`.
    fn knowing(members: &[Node], nodes: &[Node], seed: u64, set: impl Fn(QuorumBuilder) -> QuorumBuilder) -> Self {
        let env = Env::simulated(seed);
        // The clocks agree, unless the test changes one.
        env.skew(nodes[0].elapsed().as_micros() as i64);
        let links: Vec<SimulatedLink> =
            nodes.iter().enumerate().map(|(i, node)| SimulatedLink::to(node, seed * 100 + i as u64)).collect();
        let mut builder = set(builder(Quorum::builder(), &env, &links));
        let is_member = |link: &&SimulatedLink| members.iter().any(|member| member.name() == link.node.name());
        for link in links.iter().filter(is_member) {
            builder = builder.node(link.node.name(), Arc::new(link.clone()));
        }
        let quorum = builder.build().unwrap();
        let locks = Client::builder(Arc::new(quorum.clone())).env(env.clone()).build().unwrap();
        Self { locks, quorum, env, links }
    }

    fn lock(&self, name: &str) -> Lock {
        self.locks.lock(name).ttl(secs(5)).queue_ttl(secs(1)).build().unwrap()
    }

    fn delay(&self, delay: Duration) {
        self.links.iter().for_each(|link| link.delay(delay));
    }
}

/// The options that all clients have. A client can open every node that it has a link to.
fn builder(builder: QuorumBuilder, env: &Env, links: &[SimulatedLink]) -> QuorumBuilder {
    let links = links.to_vec();
    let opener = move |name: String| {
        let link = links.iter().find(|link| link.node.name() == name).cloned();
        async move { Ok(Arc::new(link.expect("it is a node of the test")) as Arc<dyn Store>) }
    };
    let builder = builder.node_timeout(LIMIT).longest_ttl(LONGEST).retention(LONGEST).members_ttl(MEMBERS_TTL);
    builder.env(env.clone()).opener(opener)
}

/// The id of a request that the test itself makes. The last byte numbers the attempts of a request.
fn id(n: u128) -> RequestId {
    RequestId::new(n << 8)
}

/// An exclusive request that does not queue, as another client sends it to a node.
fn stranger(n: u128, ttl: Duration, fence: u64) -> Op {
    Op::Acquire(Acquire { id: id(n), ttl, fence, ..request(n) })
}

fn stranger_leaves(n: u128) -> Op {
    requests::release(n << 8)
}

/// Sends an operation, which must be granted. Returns the fence.
async fn granted(quorum: &Quorum, op: &Op) -> u64 {
    match quorum.apply(&key("a"), op).await.unwrap().outcome {
        Outcome::Held { fence, .. } => fence,
        other => panic!("{other:?}"),
    }
}

async fn try_lock(client: &Peer, name: &str) -> Guard {
    client.lock(name).try_lock().await.unwrap().expect("it is free")
}

/// Acquires and releases another lock, so that the client has read the members.
async fn warm_up(client: &Peer) {
    try_lock(client, "another").await.release().await.unwrap();
}

/// Waits until `is_so`, while the paused clock goes on.
async fn until(what: &str, limit: Duration, mut is_so: impl FnMut() -> bool) {
    let start = Instant::now();
    while !is_so() {
        assert!(start.elapsed() < limit, "after {limit:?} it is still not so: {what}");
        sleep(ms(1)).await;
    }
}

/// Prints how to repeat a test that fails.
struct Seed(u64);

impl Drop for Seed {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let name = std::thread::current().name().unwrap_or_default().to_owned();
            eprintln!("again: TENURE_SEED={} cargo xtask test -- {name}", self.0);
        }
    }
}

/// Runs a test with many seeds, or only with `TENURE_SEED`. Each run has its own runtime with a paused clock.
fn seeds<F: Future<Output = ()>>(count: u64, play: impl Fn(u64) -> F) {
    let one: Option<u64> = std::env::var("TENURE_SEED").ok().map(|seed| seed.parse().expect("a seed is a number"));
    for seed in one.map_or(1..count + 1, |seed| seed..seed + 1) {
        let _seed = Seed(seed);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
        runtime.block_on(play(seed));
    }
}
