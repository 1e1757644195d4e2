//! Locks in a real Postgres: transactions that verify a lock, notifications, PgBouncer, migration and upkeep.
//!
//! Tier: ci, weight 2.

#![cfg(feature = "postgres")]
#![allow(clippy::disallowed_methods, reason = "tests live in real time")]

mod advisory;
mod backup;
#[cfg(unix)]
mod cancel;
#[path = "../common/mod.rs"]
mod common;
mod connections;
mod crowd;
mod joined;
mod migration;
mod notes;
mod outcomes;
mod poolers;
mod repair;
mod row_security;
mod slow;
mod standby;
mod store;
#[cfg(target_os = "linux")]
mod thread_limit;
mod twins;
mod verify;
mod verify_work;

use std::sync::{Arc, LazyLock};

use common::requests::*;
use tenure::record::{Acquire, Op, Permits};
use tenure::store::Postgres;
use tenure::{Client, ErrorKind};

/// The migration of 0.1.0, whose clients applied the rule themselves.
const EARLIER: &str = include_str!("b513435.sql");
/// The migration of 0.1.1, the first release with the rule in the server.
static LATEST: LazyLock<String> = LazyLock::new(|| {
    let fixture: serde_json::Value =
        serde_json::from_str(include_str!("../../../dev/compat/fixtures/5b34e3f/postgres.json")).unwrap();
    let lines = fixture["rows"].as_array().unwrap().iter().flat_map(|line| line.as_str());
    lines.filter(|line| !line.starts_with("INSERT INTO")).collect::<Vec<_>>().join("\n")
});

/// A server with the table for locks.
fn server() -> testkit::Postgres {
    server_with(Postgres::MIGRATION)
}

/// A server whose functions wait for a row for longer than any test.
fn server_without_lock_timeout() -> testkit::Postgres {
    assert!(Postgres::MIGRATION.contains("lock_timeout = '3s'"));
    server_with(&Postgres::MIGRATION.replace("lock_timeout = '3s'", "lock_timeout = '1h'"))
}

fn server_with(statements: &str) -> testkit::Postgres {
    let server = testkit::Postgres::start_fast();
    server.psql(statements);
    server
}

async fn client(server: &testkit::Postgres) -> Client {
    patient_client(within(Postgres::connect(&patient(&server.url()))).await.unwrap())
}

/// A connection of the program's own.
async fn database(server: &testkit::Postgres) -> tokio_postgres::Client {
    let (client, connection) = tokio_postgres::connect(&server.url(), tokio_postgres::NoTls).await.unwrap();
    tokio::spawn(connection);
    client
}

async fn store(url: &str) -> Postgres {
    within(Postgres::connect(&patient(url))).await.unwrap()
}

/// Waits for the end of the upkeep that begins with a store's first lock.
async fn until_cleaned(server: &testkit::Postgres) {
    let cleaned =
        "SELECT count(*) FROM pg_stat_activity WHERE state = 'idle' AND query LIKE 'DELETE FROM tenure_request%'";
    until("the upkeep is over", async || server.psql(cleaned) == "1").await;
}

async fn assert_refused(url: &str, kind: ErrorKind, words: &str) {
    let error = within(Postgres::connect(&patient(url))).await.unwrap_err();
    assert!(error.kind() == kind && error.to_string().contains(words), "{error:?}");
}

/// Returns the URL of a user with rights on `tenure_lock` alone.
fn add_user(server: &testkit::Postgres, name: &str, rights: &str) -> String {
    server.psql(&format!("CREATE USER {name} PASSWORD '{name}'; GRANT {rights} ON tenure_lock TO {name}"));
    format!("postgres://{name}:{name}@127.0.0.1:{}/postgres", server.port())
}

/// Takes a free lock for ten minutes, with the function that every schema has.
fn hold_by_sql(server: &testkit::Postgres, name: &str, id: u128) {
    let id = tenure::record::RequestId::new(id);
    let answer = server.psql(&format!("SELECT * FROM tenure_acquire('{name}', '{id}', 600000000, '\\x0a')"));
    assert!(answer.starts_with('t'), "{answer}");
}

/// Queues requests with ids from 1,001 behind a lone holder, faster than operations would.
fn add_waiters(server: &testkit::Postgres, name: &str, count: usize) {
    server.psql(&format!(
        "INSERT INTO tenure_request
         SELECT id || '{name}', '{name}', id, 'waiter', tenure_now() + 600000000, false, n, NULL, {all}, {all}, 1, 0, '', ''
         FROM generate_series(1, {count}) n, lpad(to_hex(1000 + n), 32, '0') id",
        all = Permits::ALL
    ));
}

/// Asks for a read lock, and does not queue.
fn read(id: u128) -> Op {
    Op::Acquire(Acquire { permits: Permits::SHARED, ..request(id) })
}
