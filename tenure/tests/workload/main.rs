//! One random workload for every real store. Unlike the simulation, it runs the stores' own code under delays and cuts.
//!
//! * `round.rs` draws what three clients do with one lock, and what their networks do to them.
//! * `judge.rs` has the promises.
//! * `servers.rs` starts the stores, and gives each client a network of its own.
//!
//! `TENURE_CASES` is the number of rounds, and `TENURE_SEED` the seed of the first. A seed repeats the choices of a round, but not its
//! timing.

#![allow(missing_docs, clippy::disallowed_methods, reason = "tests live in real time")]
#![cfg(all(feature = "etcd", feature = "redis", feature = "sqlite", feature = "sqlx"))]

mod judge;
mod round;
mod servers;

use futures_util::{StreamExt, stream};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::servers::Servers;

/// Rounds wait more than they work.
const AT_ONCE: usize = 3;

async fn play(servers: Servers, rounds: u64) {
    // Each connection through a link takes seven files.
    let files = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files }).unwrap();
    let number = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().expect("a number"));
    let (first, rounds) = (number("TENURE_SEED").unwrap_or(0), number("TENURE_CASES").unwrap_or(rounds));
    let played = stream::iter(first..first + rounds).map(|seed| round::play(&servers, seed));
    let mut verdicts = played.buffer_unordered(AT_ONCE);
    let (mut grants, mut broken) = (0, Vec::new());
    while let Some(verdict) = verdicts.next().await {
        grants += verdict.grants;
        broken.extend(verdict.broken);
    }
    println!("{rounds} rounds, {grants} grants");
    assert!(broken.is_empty(), "\n{}\nTo repeat a round, set its TENURE_SEED and TENURE_CASES=1", broken.join("\n"));
}

#[tokio::test]
async fn workload_on_redis() {
    play(Servers::Redis(testkit::Redis::start()), 6).await;
}

#[tokio::test]
async fn workload_on_sentinel() {
    play(Servers::sentinel(), 3).await;
}

#[tokio::test]
async fn workload_on_cluster() {
    play(Servers::cluster(), 3).await;
}

#[tokio::test]
async fn workload_on_quorum() {
    play(Servers::group(tenure::store::Quorum::builder()).await, 3).await;
}

#[tokio::test]
async fn workload_on_ring() {
    play(Servers::group(tenure::store::Quorum::ring()).await, 3).await;
}

#[tokio::test]
async fn workload_on_postgres() {
    play(Servers::postgres(), 6).await;
}

#[tokio::test]
async fn workload_on_etcd() {
    play(Servers::Etcd(testkit::Etcd::start()), 3).await;
}

#[tokio::test]
async fn workload_on_sqlite() {
    play(Servers::Sqlite(tempfile::tempdir().unwrap()), 3).await;
}
