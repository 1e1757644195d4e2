//! Compares two things with what plain SQL takes in the same run:
//!
//! * to acquire and release a free lock, with an `INSERT` and a `DELETE` of a row;
//! * to hand a lock over to the next of 32 clients, with an `UPDATE` and a `NOTIFY` to the next of 32 sessions.
//!
//! It also compares a renewal among 10,000 holders of a lock with one among 10.
//!
//! The server writes to a disk, with `synchronous_commit = on`. A release turns that off for itself.

#![allow(clippy::disallowed_methods, reason = "benchmarks live in real time")]

use std::future::poll_fn;
use std::time::{Duration, Instant};

use tenure::store::{Acquire, Op, Outcome, Permits, Record, Renew, RequestId};
use tenure::store::{Postgres, Store};
use tenure::{Client, Key};
use testkit::bench::{Limit, figure, median};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_postgres::AsyncMessage;

const RUNS: usize = 15;
const PAIRS: usize = 200;
/// Clients that wait for one lock.
const WAITERS: usize = 32;

#[tokio::main]
async fn main() {
    tokio::spawn(compare()).await.expect("it does not panic");
}

async fn compare() {
    let server = testkit::Postgres::start_on_disk();
    server.psql(Postgres::MIGRATION);
    server.psql("CREATE TABLE plain (name text PRIMARY KEY, holder text)");
    let (database, connection) = tokio_postgres::connect(&server.url(), tokio_postgres::NoTls).await.expect("it is up");
    tokio::spawn(connection);
    let insert = database.prepare("INSERT INTO plain VALUES ($1, $2) ON CONFLICT DO NOTHING").await.expect("it is SQL");
    let delete = database.prepare("DELETE FROM plain WHERE name = $1 AND holder = $2").await.expect("it is SQL");
    let lock =
        Client::new(Postgres::connect(&server.url()).await.expect("it is up")).lock("a").build().expect("a name");

    let (mut locks, mut rows) = (Vec::new(), Vec::new());
    for _ in 0..RUNS {
        for _ in 0..PAIRS {
            let start = Instant::now();
            lock.lock().await.expect("it is free").release().await.expect("it is held");
            locks.push(start.elapsed().as_secs_f64() * 1e6);
        }
        for _ in 0..PAIRS {
            let start = Instant::now();
            for statement in [&insert, &delete] {
                assert_eq!(database.execute(statement, &[&"a", &"holder"]).await.expect("it is up"), 1);
            }
            rows.push(start.elapsed().as_secs_f64() * 1e6);
        }
    }
    let (locks, rows) = (median(locks), median(rows));
    let name = "latency of a free lock in Postgres, p50, against an INSERT and a DELETE";
    figure(name, locks / rows, Limit::AtMost(1.3), &format!("{locks:.0} against {rows:.0} µs"));

    let chain = bare_chain(&server).await;
    let mut clients = Vec::new();
    for _ in 0..WAITERS {
        clients.push(Client::new(Postgres::connect(&server.url()).await.expect("it is up")));
    }
    let mut hand_overs = Vec::new();
    for _ in 0..RUNS {
        let guard = lock.lock().await.expect("it is free");
        let wait = |client: &Client| {
            let waiting = client.lock("a").into_future();
            tokio::spawn(async { waiting.await.expect("it is granted").release().await })
        };
        let waiters: Vec<_> = clients.iter().map(wait).collect();
        while lock.info().await.expect("it is up").waiters.len() < WAITERS {}
        let start = Instant::now();
        guard.release().await.expect("it is held");
        for waiter in waiters {
            waiter.await.expect("no panic").expect("it is held");
        }
        hand_overs.push(start.elapsed().as_secs_f64() * 1e6 / WAITERS as f64);
    }
    let hand_over = median(hand_overs);
    let name = "hand-over of a lock in Postgres to the next of 32 clients, against an UPDATE and a NOTIFY";
    figure(name, hand_over / chain, Limit::AtMost(2.0), &format!("{hand_over:.0} against {chain:.0} µs"));

    drop(clients);
    let store = Postgres::connect(&server.url()).await.expect("it is up");
    let (few, many) = (renewal(&store, 10).await, renewal(&store, Record::MAX_REQUESTS).await);
    let name = "renewal in Postgres among 10,000 holders, p50, against one among 10";
    figure(name, many / few, Limit::AtMost(3.0), &format!("{many:.0} against {few:.0} µs"));
}

/// The time of one renewal while a semaphore has so many holders, which renew in turn.
async fn renewal(store: &Postgres, holders: usize) -> f64 {
    let (key, ttl) = (Key::new(format!("{holders} holders")).expect("a name"), Duration::from_secs(600));
    let ids = (1..=holders as u128).map(RequestId::new);
    let apply = async |op| {
        let start = Instant::now();
        assert!(matches!(store.apply(&key, &op).await.expect("it is up").outcome, Outcome::Held { .. }));
        start.elapsed().as_secs_f64() * 1e6
    };
    for id in ids.clone() {
        let (permits, none) = (Permits::new(1, 10_000).expect("it fits"), Duration::ZERO);
        let meta = vec![b'x'; 100].into();
        let request =
            Acquire { id, permits, ttl, queue_ttl: none, owner: None, owner_limit: 1, retention: none, meta, fence: 0 };
        apply(Op::Acquire(request)).await;
    }
    let mut times = Vec::new();
    for id in ids.cycle().take(RUNS * PAIRS) {
        times.push(apply(Op::Renew(Renew { id, ttl, fence: 0 })).await);
    }
    median(times)
}

/// The time in which one of as many sessions changes a row and notifies the next one. As the clients do, each has a second session
/// that listens: Postgres wakes all of these for each notification.
async fn bare_chain(server: &testkit::Postgres) -> f64 {
    let (done, mut dones) = mpsc::unbounded_channel();
    let (mut sessions, mut listeners) = (JoinSet::new(), Vec::new());
    for n in 0..WAITERS {
        let connect = async || tokio_postgres::connect(&server.url(), tokio_postgres::NoTls).await.expect("it is up");
        let (database, connection) = connect().await;
        tokio::spawn(connection);
        let statement = "WITH changed AS (UPDATE plain SET holder = $1 WHERE name = 'chain' RETURNING name) \
                         SELECT pg_notify($1, '') FROM changed";
        let statement = database.prepare(statement).await.expect("it is SQL");
        let (listener, mut connection) = connect().await;
        let done = done.clone();
        sessions.spawn(async move {
            while let Some(Ok(message)) = poll_fn(|context| connection.poll_message(context)).await {
                let AsyncMessage::Notification(_) = message else { continue };
                database.query(&statement, &[&format!("chain{}", n + 1)]).await.expect("it is up");
                if n + 1 == WAITERS {
                    done.send(()).expect("the benchmark runs");
                }
            }
        });
        listener.batch_execute(&format!("LISTEN chain{n}")).await.expect("it is SQL");
        listeners.push(listener);
    }
    server.psql("INSERT INTO plain VALUES ('chain', '')");
    let mut times = Vec::new();
    for _ in 0..RUNS {
        let start = Instant::now();
        server.psql("NOTIFY chain0");
        dones.recv().await.expect("the last session is there");
        times.push(start.elapsed().as_secs_f64() * 1e6 / WAITERS as f64);
    }
    median(times)
}
