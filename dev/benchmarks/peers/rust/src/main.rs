//! The Rust worker: `tenure`, `rslock`, and a bare `SET NX PX` without a lock library. See `docs/benchmarks.md`.
#![allow(clippy::disallowed_methods, reason = "a benchmark runs in real time")]

use std::io::{BufRead, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use redis::aio::MultiplexedConnection;
use rslock::LockManager;
use serde::Serialize;

const DELETE_OWN: &str = "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end return 0";

/// The client of the measured library. All tasks of the process share it.
#[derive(Clone)]
enum Client {
    Tenure { locks: tenure::Client, release: Release },
    Rslock(LockManager),
    Bare { connection: MultiplexedConnection, delete_own: Arc<str>, next_id: Arc<AtomicU64>, poll: Duration },
}

/// How a task ends its hold of a lock of tenure. Each way is a peer.
#[derive(Clone, Copy)]
enum Release {
    /// `tenure`: it waits until the store has answered.
    Await,
    /// `tenure-drop`: it drops the guard, and the client releases the lock in the background.
    Drop,
}

/// One task's lock.
enum Lock {
    Tenure(tenure::Lock, Release),
    Other { client: Client, key: String, ttl: Duration },
}

enum Guard {
    Tenure(tenure::Guard),
    Rslock(rslock::LockGuard),
    Bare { id: String },
}

impl Client {
    async fn open(peer: &str, poll: Option<Duration>) -> Self {
        let url = format!("redis://127.0.0.1:{}", number("PORT"));
        let names = std::env::var("NAMES").unwrap_or("prefixed".to_owned());
        match peer {
            "tenure" | "tenure-drop" => {
                let locks = tenure::open(&format!("{url}?names={names}")).await.expect("cannot open the store");
                Self::Tenure { locks, release: if peer == "tenure" { Release::Await } else { Release::Drop } }
            }
            "rslock" => {
                let mut manager = LockManager::new(vec![url]);
                if let Some(poll) = poll {
                    // rslock waits a random time between zero and this delay.
                    manager.set_retry(1_000_000, poll * 2);
                }
                Self::Rslock(manager)
            }
            "bare" => {
                let client = redis::Client::open(url).expect("invalid URL");
                let mut connection = client.get_multiplexed_async_connection().await.expect("cannot connect");
                let load = redis::cmd("SCRIPT").arg("LOAD").arg(DELETE_OWN).take();
                let sha: String = load.query_async(&mut connection).await.expect("cannot load the script");
                let next_id = Arc::new(AtomicU64::new(u64::from(std::process::id()) << 32));
                let poll = poll.unwrap_or(Duration::from_millis(1));
                Self::Bare { connection, delete_own: sha.into(), next_id, poll }
            }
            _ => panic!("unknown peer: {peer}"),
        }
    }

    fn lock(&self, key: String, ttl: Duration) -> Lock {
        match self {
            Self::Tenure { locks, release } => {
                Lock::Tenure(locks.lock(&*key).ttl(ttl).build().expect("invalid lock"), *release)
            }
            _ => Lock::Other { client: self.clone(), key, ttl },
        }
    }
}

impl Lock {
    async fn acquire(&mut self) -> Guard {
        let (client, key, ttl) = match self {
            Self::Tenure(lock, _) => return Guard::Tenure(lock.lock().await.expect("cannot acquire")),
            Self::Other { client, key, ttl } => (client, key, ttl),
        };
        match client {
            Client::Tenure { .. } => unreachable!("tenure has a lock type of its own"),
            Client::Rslock(manager) => {
                Guard::Rslock(manager.acquire(key.as_str(), *ttl).await.expect("cannot acquire"))
            }
            Client::Bare { connection, next_id, poll, .. } => {
                let id = format!("{:032x}", next_id.fetch_add(1, Relaxed));
                loop {
                    let mut set = redis::cmd("SET");
                    set.arg(&*key).arg(&id).arg("NX").arg("PX").arg(ttl.as_millis() as u64);
                    let reply: Option<String> = set.query_async(connection).await.expect("SET failed");
                    if reply.is_some() {
                        return Guard::Bare { id };
                    }
                    tokio::time::sleep(*poll).await;
                }
            }
        }
    }

    async fn release(&mut self, guard: Guard) {
        match guard {
            Guard::Tenure(guard) => match self {
                Self::Tenure(_, Release::Drop) => drop(guard),
                _ => guard.release().await.expect("cannot release"),
            },
            Guard::Rslock(guard) => guard.release().await,
            Guard::Bare { id } => {
                let Self::Other { client: Client::Bare { connection, delete_own, .. }, key, .. } = self else {
                    unreachable!("only a bare lock returns a bare guard")
                };
                let mut delete = redis::cmd("EVALSHA");
                delete.arg(&**delete_own).arg(1).arg(&*key).arg(&id);
                let deleted: u32 = delete.query_async(connection).await.expect("EVALSHA failed");
                assert_eq!(deleted, 1, "the lock was lost");
            }
        }
    }
}

/// The results of one task. All times are in nanoseconds.
#[derive(Default)]
struct TaskResults {
    /// The duration of each acquire and release together.
    durations: Vec<u64>,
    /// The times at which each hold was requested, was granted, and began its release.
    holds: Vec<[u64; 3]>,
}

async fn acquire_until(deadline: u64, mut lock: Lock, hold: Duration, away: u64) -> TaskResults {
    let mut results = TaskResults::default();
    loop {
        let start = now();
        if start >= deadline {
            return results;
        }
        let guard = lock.acquire().await;
        let granted = now();
        if !hold.is_zero() {
            // Tokio's timer is too coarse: it rounds to milliseconds.
            tokio::task::spawn_blocking(move || std::thread::sleep(hold)).await.expect("the sleep panicked");
        }
        let releasing = now();
        lock.release(guard).await;
        let end = now();
        // A long wait counts even if it ends late.
        if !hold.is_zero() {
            results.holds.push([start, granted, releasing]);
        }
        if end > deadline {
            return results;
        }
        results.durations.push(end - start);
        if away > 0 {
            tokio::time::sleep(Duration::from_millis(rand::random_range(0..=2 * away))).await;
        }
    }
}

/// The line that `drive.py` reads.
#[derive(Serialize)]
struct Report {
    /// The number of pairs of acquire and release of each task.
    pairs: Vec<usize>,
    p50_us: f64,
    p99_us: f64,
    holds: Vec<[u64; 3]>,
}

#[tokio::main]
async fn main() {
    let peer = std::env::var("PEER").expect("PEER is not set");
    let poll = Some(number("POLL")).filter(|&poll| poll > 0).map(Duration::from_millis);
    let client = Client::open(&peer, poll).await;
    let (tasks, ttl) = (number("TASKS"), Duration::from_millis(number("TTL")));
    if std::env::var("MODE").is_ok_and(|mode| mode == "crash") {
        return hold_until_killed(client, tasks, ttl).await;
    }
    let (shared, hold, away) = (number("SHARED"), Duration::from_millis(number("HOLD")), number("AWAY"));
    let run = async |seconds: u64, warm_up: bool| {
        let deadline = now() + seconds * 1_000_000_000;
        let start = |n| {
            let is_shared = shared == 1 && !warm_up;
            let key = if is_shared { "shared".to_owned() } else { format!("own {} {n}", std::process::id()) };
            let (hold, away) = if warm_up { (Duration::ZERO, 0) } else { (hold, away) };
            tokio::spawn(acquire_until(deadline, client.lock(key, ttl), hold, away))
        };
        let tasks: Vec<_> = (0..tasks).map(start).collect();
        let mut results = Vec::new();
        for task in tasks {
            results.push(task.await.expect("a task panicked"));
        }
        results
    };
    run(number("WARM"), true).await;
    // One second under contention, if that is what is measured.
    run(shared, false).await;
    wait_for_start();
    let results = run(number("SECONDS"), false).await;

    let mut durations: Vec<_> = results.iter().flat_map(|task| task.durations.iter().copied()).collect();
    durations.sort_unstable();
    let percentile = |share: f64| {
        let index = (durations.len() as f64 * share) as usize;
        durations.get(index).map_or(0.0, |&nanos| nanos as f64 / 1e3)
    };
    print_json(&Report {
        pairs: results.iter().map(|task| task.durations.len()).collect(),
        p50_us: percentile(0.5),
        p99_us: percentile(0.99),
        holds: results.iter().flat_map(|task| task.holds.iter().copied()).collect(),
    });
    read_line();
}

/// Acquires this number of locks, prints when each was granted, and holds them until the process is killed.
async fn hold_until_killed(client: Client, locks: u64, ttl: Duration) {
    let mut warm_up = client.lock(format!("warm {}", std::process::id()), ttl);
    let guard = warm_up.acquire().await;
    warm_up.release(guard).await;
    wait_for_start();
    let acquire = |n| {
        let mut lock = client.lock(format!("crash {n}"), ttl);
        tokio::spawn(async move {
            tokio::time::sleep(Duration::from_millis(n * 23)).await;
            let guard = lock.acquire().await;
            (now(), guard)
        })
    };
    let tasks: Vec<_> = (0..locks).map(acquire).collect();
    let (mut granted, mut guards) = (Vec::new(), Vec::new());
    for task in tasks {
        let (at, guard) = task.await.expect("a task panicked");
        granted.push(at);
        guards.push(guard);
    }
    print_json(&granted);
    // The runtime keeps renewing meanwhile.
    tokio::task::spawn_blocking(read_line).await.expect("reading panicked");
}

fn wait_for_start() {
    print_json(&"ready");
    read_line();
}

fn print_json(value: &impl Serialize) {
    println!("{}", serde_json::to_string(value).expect("not serializable"));
    std::io::stdout().flush().expect("cannot write");
}

/// Waits for a line, or for the end of the input.
fn read_line() {
    std::io::stdin().lock().read_line(&mut String::new()).expect("cannot read");
}

/// `CLOCK_MONOTONIC` in nanoseconds. All processes of the machine share this clock.
fn now() -> u64 {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    now.tv_sec as u64 * 1_000_000_000 + now.tv_nsec as u64
}

fn number(variable: &str) -> u64 {
    let value = std::env::var(variable).ok().and_then(|value| value.parse().ok());
    value.unwrap_or_else(|| panic!("{variable} is not a number"))
}
