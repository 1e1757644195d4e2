//! The Rust worker. `dev/benchmarks/peers/README.md` describes its input and output.
#![allow(clippy::disallowed_methods, reason = "a benchmark runs in real time")]

mod libraries;

use std::collections::HashMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::runtime::Builder;

use crate::libraries::{Client, Lock, Settings};

#[derive(Deserialize)]
struct Order {
    client: Settings,
    keys: Vec<String>,
    keep: bool,
    run_ms: u64,
    hold_ms: u64,
    away_ms: u64,
}

#[derive(Default, Serialize)]
struct TaskReport {
    locks: u64,
    holds: Vec<Hold>,
}

#[derive(Serialize)]
struct Hold {
    asked: u64,
    granted: u64,
    releasing: u64,
}

fn main() {
    let is_current_thread = std::env::args().any(|argument| argument == "--current-thread");
    let mut runtime = if is_current_thread { Builder::new_current_thread() } else { Builder::new_multi_thread() };
    runtime.enable_all().build().expect("cannot start a runtime").block_on(carry_out_orders());
}

async fn carry_out_orders() {
    let mut clients = HashMap::new();
    // Reading blocks this thread, but only between orders.
    for line in std::io::stdin().lines() {
        let order: Order = serde_json::from_str(&line.expect("cannot read")).expect("invalid order");
        if !clients.contains_key(&order.client) {
            clients.insert(order.client.clone(), Client::open(&order.client).await);
        }
        let client = &clients[&order.client];
        let locks = order.keys.iter().map(|key| client.lock(key, &order.client)).collect();

        let report = if order.keep {
            json!({ "granted": spawn_each(locks, keep).await })
        } else {
            let deadline = now() + order.run_ms * 1_000_000;
            let hold = Duration::from_millis(order.hold_ms);
            json!({ "tasks": spawn_each(locks, |lock| cycle(lock, deadline, hold, order.away_ms)).await })
        };
        println!("{report}");
    }
}

async fn spawn_each<F>(locks: Vec<Lock>, work: impl Fn(Lock) -> F) -> Vec<F::Output>
where
    F: Future<Output: Send> + Send + 'static,
{
    let mut tasks = Vec::new();
    for lock in locks {
        tasks.push(tokio::spawn(work(lock)));
    }
    let mut outputs = Vec::new();
    for task in tasks {
        outputs.push(task.await.expect("a task panicked"));
    }
    outputs
}

async fn cycle(mut lock: Lock, deadline: u64, hold: Duration, away_ms: u64) -> TaskReport {
    let mut report = TaskReport::default();
    loop {
        let asked = now();
        let work = async {
            if !hold.is_zero() {
                let granted = now();
                // Tokio's timer is too coarse: it rounds to milliseconds.
                tokio::task::spawn_blocking(move || std::thread::sleep(hold)).await.expect("the sleep panicked");
                report.holds.push(Hold { asked, granted, releasing: now() });
            }
        };
        lock.hold(work).await;
        if now() > deadline {
            return report;
        }
        report.locks += 1;
        if away_ms > 0 {
            tokio::time::sleep(Duration::from_millis(rand::random_range(0..=2 * away_ms))).await;
        }
    }
}

/// Acquires the lock, never releases it, and returns when it was granted.
async fn keep(mut lock: Lock) -> u64 {
    let (report, granted) = tokio::sync::oneshot::channel();
    let work = async move {
        report.send(now()).expect("nobody waits for the grant");
        std::future::pending().await
    };
    tokio::spawn(async move { lock.hold(work).await });
    granted.await.expect("cannot acquire")
}

/// `CLOCK_MONOTONIC` in nanoseconds. All processes of the machine share this clock.
fn now() -> u64 {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    now.tv_sec as u64 * 1_000_000_000 + now.tv_nsec as u64
}
