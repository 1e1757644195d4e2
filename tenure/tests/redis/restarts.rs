//! A server that restarts without its locks: holders find out at once, and new grants wait for them to stop.
//!
//! The clients' first regular renewal is due long after each test's time limit.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use tenure::store::{Redis, Store};
use tenure::{Client, ErrorKind, Fallback, Guard};

use crate::wrapper::Naive;
use crate::*;

const HOLD_BACK: Duration = Duration::from_secs(2);

async fn take(client: &Client, name: &str) -> Guard {
    within(client.lock(name)).await.unwrap()
}

/// Keeps the server down for long enough that a single attempt to reconnect isn't enough.
async fn crash(server: &mut testkit::Redis) {
    server.kill();
    tokio::time::sleep(ms(500)).await;
    server.restart();
}

#[tokio::test]
async fn a_holder_learns_of_its_loss_when_it_reconnects() {
    let mut server = testkit::Redis::start_with(&["--user", "blind", "on", ">pw", "~*", "&*", "+@all", "-info"]);
    let url = server.url();
    let clients = [
        open(&url).await,
        open(&format!("{url}?protocol=2")).await,
        open(&url.replace("//", "//blind:pw@")).await,
        patient_client(Naive(connect(&url).await)),
        patient_client(Naive(Redis::builder(patient(&url)).lazy().unwrap())),
    ];
    let mut guards = Vec::new();
    for (number, client) in clients.iter().enumerate() {
        guards.push(take(client, &number.to_string()).await);
    }

    crash(&mut server).await;
    within(join_all(guards.iter().map(Guard::lost))).await;
}

#[tokio::test]
async fn a_holder_keeps_a_lock_that_has_survived_the_restart() {
    let mut server = testkit::Redis::start_durable();
    let client = open(&server.url()).await;
    let guard = take(&client, "a").await;
    let mut events = client.events();

    crash(&mut server).await;
    within(async { while !matches!(events.recv().await.unwrap().kind, tenure::EventKind::Renewed { .. }) {} }).await;
    assert!(guard.is_held());
}

#[tokio::test]
async fn a_holder_behind_a_proxy_that_closes_its_connection_learns_of_its_loss() {
    let mut server = testkit::Redis::start();
    let port = server.port();
    let proxy = testkit::Gateway::balancer(move || port);
    let client = open(&format!("redis://127.0.0.1:{}", proxy.port())).await;
    let guard = take(&client, "a").await;

    crash(&mut server).await;
    within(guard.lost()).await;
}

#[cfg(feature = "tls")]
#[tokio::test]
async fn over_tls_a_holder_learns_of_its_loss_and_the_next_grant_waits() {
    let mut server = testkit::TlsRedis::start();
    let client = open(&format!("{}?ca={}", server.url(), server.ca().display())).await;
    check_restart(&client, server.redis_mut()).await;
}

#[tokio::test]
async fn behind_sentinels_a_holder_learns_of_its_loss_and_the_next_grant_waits() {
    // Without a replica there is no failover, so the master itself comes back.
    let mut group = testkit::SentinelGroup::start_with_replicas(0);
    let client = open(&group.url()).await;
    check_restart(&client, &mut group.nodes[0]).await;
}

#[tokio::test]
async fn in_a_cluster_a_holder_learns_of_its_loss_and_the_next_grant_waits() {
    let mut cluster = testkit::Cluster::start();
    let client = open(&cluster.url()).await;
    let master = cluster.master_of(cluster.slot("tenure:{a}"));
    // No replica may take over, so that the master itself comes back.
    for node in &cluster.nodes {
        node.command(&["CONFIG", "SET", "cluster-replica-no-failover", "yes"]);
    }
    let took = check_restart(&client, &mut cluster.nodes[master]).await;
    assert!(took >= 2 * HOLD_BACK, "the node refuses its holders' renewals at first");
}

#[tokio::test]
async fn behind_a_naive_wrapper_a_holder_learns_of_its_loss_and_the_next_grant_waits() {
    let mut server = testkit::Redis::start();
    let client = patient_client(Naive(connect(&server.url()).await));
    check_restart(&client, &mut server).await;
}

#[tokio::test]
async fn the_next_grant_also_waits_for_a_durable_server_that_has_lost_its_files() {
    let mut server = testkit::Redis::start_durable();
    let client = open(&server.url()).await;
    let guard = take(&client, "a").await;
    server.kill();
    let killed_at = Instant::now();
    std::fs::remove_dir_all(server.dir().join("appendonlydir")).unwrap();
    server.restart();

    within(guard.lost()).await;
    drop(take(&client, "a").await);
    assert!(killed_at.elapsed() >= HOLD_BACK);
}

#[tokio::test]
async fn the_next_grant_waits_from_the_moment_at_which_a_late_route_returns() {
    let mut server = testkit::Redis::start();
    let link = testkit::Link::to(server.port());
    let (holder, waiter) = (open(&link.redis_url()).await, open(&link.redis_url()).await);
    let guard = within(holder.lock("a").ttl(secs(3_600))).await.unwrap();
    let next = tokio::spawn(async move { waiter.lock("a").await.map(|_| Instant::now()) });
    until("it waits", async || holder.info("a").await.unwrap().waiters.len() == 1).await;

    link.refuse_new();
    server.kill();
    server.restart();
    // By then, the server is too old for its age alone to hold a grant back.
    tokio::time::sleep(secs(32)).await;
    let returned_at = Instant::now();
    link.accept_new();

    within(guard.lost()).await;
    let granted_at = within(next).await.unwrap().unwrap();
    assert!(granted_at - returned_at >= HOLD_BACK);
}

#[tokio::test]
async fn a_wait_that_is_too_short_for_a_restarted_server_reaches_the_fallback_handler_as_an_outage() {
    let mut server = testkit::Redis::start();
    let client = open(&server.url()).await;
    let short_wait = |name: &str| client.lock(name).timeout(ms(500));
    let with_handler = |name| {
        short_wait(name).fallback(async |_, error: tenure::Error| {
            assert_eq!(error.kind(), ErrorKind::Unavailable);
            // Any other outage doesn't count for this test.
            if error.to_string().contains("just started") { Ok(Fallback::Unlocked) } else { Err(error.into()) }
        })
    };

    // A stall of this machine can outlast the hold-back, in which case the server restarts again.
    until("the waits have met the hold-back", async || {
        let guard = take(&client, "held").await;
        server.kill();
        server.restart();
        within(guard.lost()).await;

        let (one, all, plain) = tokio::join!(with_handler("a"), client.lock_all([with_handler("b")]), short_wait("c"));
        let is_held_back = |error: &tenure::Error| error.to_string().contains("just started");
        for error in [one.as_ref().err(), all.as_ref().err()].into_iter().flatten() {
            assert!(!is_held_back(error), "the handler was skipped: {error}");
        }
        let has_timed_out = plain.is_err_and(|error| is_held_back(&error) && error.is_timeout());
        has_timed_out && one.is_ok_and(|guard| guard.is_degraded()) && all.is_ok()
    })
    .await;
}

/// Returns the time from the crash to the next grant.
async fn check_restart(client: &Client, server: &mut testkit::Redis) -> Duration {
    let guard = take(client, "a").await;
    server.kill();
    let killed_at = Instant::now();
    server.restart();

    within(guard.lost()).await;
    drop(guard);
    drop(take(client, "a").await);
    let took = killed_at.elapsed();
    assert!(took >= HOLD_BACK);
    took
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_newcomer_waits_for_a_young_server_that_is_not_local() {
    let before_start = Instant::now();
    let server = testkit::Redis::start_with(&["--bind", "127.0.0.1", "127.0.0.2"]);
    let url = server.url().replace("127.0.0.1", "127.0.0.2");
    let clients = [open(&url).await, patient_client(Naive(connect(&url).await))];

    let tries = clients.iter().enumerate().map(async |(number, client)| {
        assert!(client.lock(number.to_string()).try_lock().await.unwrap().is_some());
        assert!(before_start.elapsed() >= HOLD_BACK, "client {number}");
    });
    within(join_all(tries)).await;
}

#[tokio::test]
async fn a_first_connection_to_a_local_server_does_not_wait() {
    let server = testkit::Redis::start();
    let socket = format!("unix://{}", server.socket().display());
    for (number, url) in [server.url(), server.url().replace("127.0.0.1", "localhost"), socket].iter().enumerate() {
        let reply = connect(url).await.apply(&key(&number.to_string()), &acquire(1)).await.unwrap();
        assert!(is_held(reply.outcome), "{url}: {reply:?}");
    }
}
