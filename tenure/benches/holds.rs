//! Holds 100,000 locks with a ttl of 6 s in one process: is any lost, and how much CPU time and memory does it take? Then
//! measures what 1,000,000 released locks leave behind in the server.
//!
//! It measures the renewals for 30 s, or for five minutes with `FULL=1 cargo bench --bench holds`.

#![allow(clippy::disallowed_methods, reason = "benchmarks live in real time")]

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use tenure::{Client, Guard};
use testkit::Redis;
use testkit::bench::{Limit, Stopwatch, figure, resident_bytes};

const HOLDS: usize = 100_000;
const NAMES: usize = 1_000_000;
/// How many are acquired at the same time.
const TASKS: usize = 64;
/// So short that the first renewals are due while locks are still being taken.
const TTL: Duration = Duration::from_secs(6);
/// The default ttl, which the limit on this process's CPU is for.
const USUAL_TTL: Duration = Duration::from_secs(30);

fn main() {
    let full = std::env::var_os("FULL").is_some();
    let time = Duration::from_secs(if full { 300 } else { 30 });
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    let runtime = runtime.worker_threads(1).enable_all().build().expect("a runtime can be built");
    runtime.block_on(async {
        hold(time).await;
        leave().await;
        leave_in_quorum().await;
    });
}

async fn hold(time: Duration) {
    let server = Redis::start();
    let client = open(&server).await;
    let before = resident_bytes();
    let guards = acquire(&client, HOLDS, Some).await;
    let each = (resident_bytes() - before) as f64 / HOLDS as f64;
    // This is resident memory, so it includes the spare capacity of the client's tables and of the allocator.
    let limit = Limit::AtMost(1.15);
    figure("memory of a held lock in its process, KiB", each / 1024.0, limit, &format!("{each:.0} bytes"));

    // The first renewal of a lock costs the server more than the later ones. `instructions` counts it.
    tokio::time::sleep(TTL).await;
    let renewed_before = client.metrics().renewals;

    let stopwatch = Stopwatch::start();
    let server_before = server.cpu_micros();
    tokio::time::sleep(time).await;
    let cost = stopwatch.stop();
    let renewed = (client.metrics().renewals - renewed_before) as f64;
    let later = (server.cpu_micros() - server_before) as f64 / renewed;

    let lost = guards.iter().filter(|guard| !guard.is_held()).count();
    assert_eq!((lost, client.metrics().lost), (0, 0), "none is lost in {renewed} renewals");
    let ours = cost.cpu / renewed;
    let absolutes = format!("{ours:.1} µs for each of {renewed} renewals, and {later:.1} µs of the server's");
    let share = cost.cpu / cost.time * TTL.div_duration_f64(USUAL_TTL);
    figure("CPU of 100,000 held locks at a ttl of 30 s, share of a core", share, Limit::AtMost(0.1), &absolutes);
}

async fn leave() {
    let server = Redis::start();
    let client = open(&server).await;
    let before = memory(&server);
    acquire(&client, NAMES, |guard| {
        drop(guard);
        None
    })
    .await;
    client.close().await;
    tokio::time::sleep(Duration::from_secs(5)).await;
    let left = memory(&server).saturating_sub(before) as f64 / 1e6;
    figure(
        "memory of the server 5 s after 1,000,000 locks, MB",
        left,
        Limit::AtMost(10.0),
        "each locked and released once",
    );
}

/// A node remembers the last fence of each name for the `retention`.
async fn leave_in_quorum() {
    const NAMES: usize = 20_000;
    let nodes = [(); 3].map(|()| Redis::start());
    let hosts = nodes.each_ref().map(|node| format!("127.0.0.1:{}", node.port())).join(",");
    let quorum = tenure::store::Quorum::connect(&format!("redlock://{hosts}")).await.expect("the nodes answer");
    quorum.init().await.expect("the quorum is new");
    let client = Client::new(quorum);

    let before = memory(&nodes[0]);
    for n in 0..NAMES {
        client.lock(format!("lock {n}")).await.expect("it is free").release().await.expect("it is held");
    }
    let keys: f64 = nodes[0].command(&["DBSIZE"]).trim().trim_start_matches(':').parse().expect("a number");
    let each = (memory(&nodes[0]) - before) as f64 / keys;
    figure(
        "memory of a released name at a node of a quorum, KiB",
        each / 1024.0,
        Limit::AtMost(0.3),
        &format!("{each:.0} bytes"),
    );
}

async fn open(server: &Redis) -> Client {
    tenure::open(&server.url()).await.expect("the server can be connected to")
}

fn memory(server: &Redis) -> u64 {
    let info = server.command(&["INFO", "memory"]);
    let used = info.lines().find_map(|line| line.strip_prefix("used_memory:"));
    used.and_then(|used| used.parse().ok()).expect("a number")
}

/// Acquires locks of different names, and returns the guards that `keep` keeps.
async fn acquire(client: &Client, count: usize, keep: fn(Guard) -> Option<Guard>) -> Vec<Guard> {
    let next = Arc::new(AtomicUsize::new(0));
    let tasks = [(); TASKS].map(|()| {
        let (client, next) = (client.clone(), next.clone());
        tokio::spawn(async move {
            let mut kept = Vec::new();
            loop {
                let n = next.fetch_add(1, Relaxed);
                if n >= count {
                    return kept;
                }
                let lock = client.lock(format!("lock {n}")).ttl(TTL).build().expect("it is a name");
                kept.extend(keep(lock.lock().await.expect("the server answers")));
            }
        })
    });
    let mut guards = Vec::new();
    for task in tasks {
        guards.extend(task.await.expect("no task panics"));
    }
    guards
}
