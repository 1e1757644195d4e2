//! Crowds on one lock, on every store, beside tokio's semaphore, Redisson, etcd's own mutex and the advisory locks of Postgres.
//!
//! `STORES=redis,postgres` limits the stores. A run on all of them draws the chart `crowds.svg` in cargo's `target/tmp`.

#![allow(clippy::disallowed_methods, reason = "benchmarks live in real time")]

#[path = "crowds/chart.rs"]
mod chart;
#[path = "crowds/peers.rs"]
mod peers;
#[path = "crowds/redisson.rs"]
mod redisson;
#[path = "crowds/servers.rs"]
mod servers;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use tenure::Client;
use testkit::bench::{Limit, figure};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::sleep;

use self::chart::Line;
use self::redisson::Redisson;
use self::servers::{STORES, Servers};

/// What a task does under the lock.
const WORK: Duration = Duration::from_millis(10);
const PERMITS: u32 = 8;

#[tokio::main]
async fn main() {
    servers::allow_many_connections();
    let only = std::env::var("STORES").ok();
    let mut lines = Vec::new();
    for store in STORES.into_iter().filter(|store| only.as_ref().is_none_or(|only| only.contains(store))) {
        let servers = Servers::start(store).await;
        let redisson = (store == "redis").then(|| Redisson::build(&servers.url));
        tasks(&servers, redisson.as_ref()).await;
        readers(&servers, redisson.as_ref()).await;
        trying_readers(&servers).await;
        impatient(&servers).await;
        far(&servers).await;
        lines.push(waiters(&servers).await);
        lines.extend(peers::waiters(&servers, redisson.as_ref()).await);
    }
    if only.is_none() {
        let file = concat!(env!("CARGO_TARGET_TMPDIR"), "/crowds.svg");
        std::fs::write(file, chart::draw(&lines)).expect("the folder can be written");
    }
}

/// The seconds that so many tasks take together.
async fn time<F: Future<Output = ()> + Send + 'static>(tasks: usize, task: impl Fn() -> F) -> f64 {
    let start = Instant::now();
    (0..tasks).map(|_| task()).collect::<JoinSet<()>>().join_all().await;
    start.elapsed().as_secs_f64()
}

/// Tasks of one process work under a semaphore. The process holds another lock meanwhile.
async fn tasks(servers: &Servers, redisson: Option<&Redisson>) {
    let (store, client) = (servers.store, servers.client().await);
    let other = client.lock("leader").ttl(Duration::from_secs(3)).await.expect("it is free");
    let sizes: &[usize] = if store == "redis" { &[1_000, 10_000] } else { &[1_000] };
    for &n in sizes {
        let semaphore = Arc::new(Semaphore::new(PERMITS as usize));
        let local = time(n, || {
            let permit = semaphore.clone().acquire_owned();
            async {
                let _permit = permit.await;
                sleep(WORK).await;
            }
        });
        let ours = time(n, || {
            let lock = client.semaphore("tasks", PERMITS);
            async { lock.await.expect("it is granted").protect(sleep(WORK)).await.expect("it stays held") }
        });
        let (local, ours) = (local.await, ours.await);
        let (name, limit) = (format!("{store}, {n} tasks under a semaphore"), if store == "redis" { 1.3 } else { 2.0 });
        figure(
            &format!("{name}, against tokio's"),
            ours / local,
            Limit::AtMost(limit),
            &format!("{ours:.2} against {local:.2} s"),
        );
        if let Some(theirs) = redisson.filter(|_| n == 1_000).map(|redisson| redisson.run("semaphore", n)) {
            let absolutes = format!("{ours:.2} against {theirs:.2} s");
            figure(&format!("{name}, against Redisson"), ours / theirs, Limit::AtMost(1.0), &absolutes);
        }
    }
    other.release().await.expect("the other lock stays held");
}

/// Ten clients each take a thousand read locks, one after the other, and hold them for longer than their ttl.
async fn readers(servers: &Servers, redisson: Option<&Redisson>) {
    let (clients, ttl) = (servers.clients(10).await, Duration::from_secs(3));
    let read = async |client: &Client, name: &str| {
        let mut guards = Vec::new();
        for _ in 0..1_000 {
            guards.push(client.read(name).ttl(ttl).await.expect("nobody writes"));
        }
        guards
    };
    let start = Instant::now();
    let guards = join_all(clients.iter().map(|client| read(client, "readers"))).await;
    let absolutes = format!("granted in {:.2?}", start.elapsed());
    sleep(ttl + ttl / 3).await;
    let lost = guards.into_iter().flatten().filter(|guard| !guard.is_held()).count();
    figure(&format!("{}, lost holds of 10,000 readers", servers.store), lost as f64, Limit::AtMost(0.0), &absolutes);
    if let Some(theirs) = redisson.map(|redisson| redisson.run("readers", 1_000)) {
        let start = Instant::now();
        let _guards = read(&clients[0], "more readers").await;
        let ours = start.elapsed().as_secs_f64();
        let absolutes = format!("{ours:.3} against {theirs:.3} s");
        figure("redis, time to grant 1000 readers, against Redisson", ours / theirs, Limit::AtMost(1.0), &absolutes);
    }
    join_all(clients.iter().map(Client::close)).await;
}

/// Six readers only try. Nobody writes, so the lock is never busy.
async fn trying_readers(servers: &Servers) {
    let refused = join_all(servers.clients(6).await.into_iter().map(async |client| {
        let mut refused = 0.0;
        for _ in 0..200 {
            match client.read("tried").try_lock().await {
                Ok(Some(guard)) => guard.release().await.expect("it is held"),
                _ => refused += 1.0,
            }
        }
        refused
    }));
    figure(
        &format!("{}, readers refused by readers", servers.store),
        refused.await.iter().sum(),
        Limit::AtMost(0.0),
        "of 1,200",
    );
}

/// Twelve tasks of three clients want one of two permits again and again, and wait for 100 ms at most.
async fn impatient(servers: &Servers) {
    let (clients, done, mut tasks) = (servers.clients(3).await, Arc::<AtomicU64>::default(), JoinSet::new());
    for client in clients.iter().cycle().take(12) {
        let (client, done) = (client.clone(), done.clone());
        tasks.spawn(async move {
            loop {
                if let Ok(_guard) = client.semaphore("impatient", 2).timeout(10 * WORK).await {
                    sleep(WORK).await;
                    done.fetch_add(1, Relaxed);
                }
            }
        });
    }
    sleep(200 * WORK).await;
    let (name, done) = (format!("{}, use of a semaphore by impatient tasks", servers.store), done.load(Relaxed));
    figure(&name, done as f64 / 400.0, Limit::AtLeast(0.5), &format!("{done} holds in 2 s"));
}

/// A client that is 20 ms away reads and then writes, while two near ones read again and again.
async fn far(servers: &Servers) {
    let round_trip = Duration::from_millis(20);
    let Some((_link, far)) = servers.far_client(round_trip).await else { return };
    let mut near = JoinSet::new();
    for client in servers.clients(2).await {
        near.spawn(async move {
            while let Ok(_guard) = client.read("far").await {
                sleep(WORK / 2).await;
            }
        });
    }
    let reading = far.read("far").ttl(Duration::from_secs(2)).await.expect("nobody writes");
    sleep(Duration::from_secs(3)).await;
    reading.release().await.expect("a far reader keeps its hold");
    let start = Instant::now();
    let _writing = far.write("far").timeout(Duration::from_secs(20)).await.expect("a far writer gets its turn");
    let (name, waited) = (format!("{}, wait of a far writer, in round trips", servers.store), start.elapsed());
    figure(&name, waited.div_duration_f64(round_trip), Limit::AtMost(10.0), &format!("{waited:.0?}"));
}

/// Clients take one lock in turns.
async fn waiters(servers: &Servers) -> Line {
    let mut line = Line { name: format!("tenure on {}", servers.store), points: Vec::new() };
    for &n in servers.crowds() {
        let (clients, done, mut tasks) = (servers.clients(n).await, Arc::<AtomicU64>::default(), JoinSet::new());
        for client in &clients {
            let (lock, done) = (client.lock(format!("waiters {n}")).build().expect("it is a name"), done.clone());
            tasks.spawn(async move {
                loop {
                    // A thousand clients that start at once can keep each other from their answers.
                    let released = lock.lock().await.expect("it is granted").release().await;
                    assert!(released.as_ref().err().is_none_or(tenure::Error::is_transient), "{released:?}");
                    done.fetch_add(1, Relaxed);
                }
            });
        }
        line.points.push((n, servers.cost_of_each(&done).await));
        assert!(tasks.try_join_next().is_none(), "a client failed");
        tasks.shutdown().await;
        join_all(clients.iter().map(Client::close)).await;
    }
    let ((few, least), (many, most)) = (line.points[0], line.points[line.points.len() - 1]);
    let name = format!("{}, CPU of a hand-over among {many} against {few}", servers.store);
    figure(&name, most / least, Limit::AtMost(3.0), &line.to_string());
    line
}
