//! Fenced commits on real servers: all or nothing, only while the locks are held, decided once.

mod cancelled;
mod holders;
mod random;
mod refused;
mod replies;
mod reports;
mod writes;

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use tenure::store::{CommitStore, Store};
use tenure::{Client, ErrorKind, Guard, Key, Transaction};
use testkit::{Link, cancelled_after};

use crate::*;

async fn client(url: &str) -> Client {
    patient_client(connect(url).await)
}

/// A server, and a client of it.
async fn start() -> (testkit::Redis, Client) {
    let server = testkit::Redis::start();
    let client = client(&server.url()).await;
    (server, client)
}

/// A server, and a client that reaches it through a link.
async fn start_behind_link() -> (testkit::Redis, Link, Client) {
    let server = testkit::Redis::start();
    let link = Link::to_redis(server.port());
    let client = client(&link.redis_url()).await;
    // It subscribes after its first grant. That reply must not be the one that a test loses.
    lock(&client, "first").await.release().await.unwrap();
    until("it has subscribed", async || server.command(&["PUBSUB", "CHANNELS"]).contains("inbox")).await;
    client.info("first").await.unwrap();
    (server, link, client)
}

async fn lock(client: &Client, name: &str) -> Guard {
    within(client.lock(name)).await.unwrap()
}

fn begin(guard: &Guard) -> Transaction {
    guard.begin_transaction().unwrap()
}

/// The kind of the error.
#[track_caller]
fn kind<T>(result: tenure::Result<T>) -> ErrorKind {
    result.err().expect("it should have failed").kind()
}

/// The string under a key; empty if there is none.
fn get(server: &testkit::Redis, key: &str) -> String {
    text(&server.command(&["GET", key]))
}

/// The text of a bulk reply.
fn text(reply: &str) -> String {
    if reply.starts_with("$-1") || reply.starts_with('_') {
        return String::new();
    }
    reply.trim_end().lines().nth(1).unwrap_or(reply).to_owned()
}

fn exists(server: &testkit::Redis, key: &str) -> bool {
    server.command(&["EXISTS", key]).contains('1')
}

/// The server's clock, in microseconds.
fn clock(server: &testkit::Redis) -> u64 {
    let time = server.command(&["TIME"]);
    let number = |line| time.lines().nth(line).unwrap().parse::<u64>().unwrap();
    number(2) * 1_000_000 + number(4)
}

/// The keys with outcomes of transactions.
fn outcomes(server: &testkit::Redis) -> Vec<String> {
    let keys = server.command(&["KEYS", "tenure:tx:*"]);
    keys.lines().filter(|line| line.starts_with("tenure:")).map(str::to_owned).collect()
}

fn commit_store(client: &Client) -> &dyn CommitStore {
    client.store().commit_store().expect("Redis has fenced commits")
}

/// Polls it once. It must not be ready.
async fn poll_once<F: Future>(mut future: std::pin::Pin<&mut F>) {
    std::future::poll_fn(|context| {
        assert!(future.as_mut().poll(context).is_pending());
        std::task::Poll::Ready(())
    })
    .await;
}
