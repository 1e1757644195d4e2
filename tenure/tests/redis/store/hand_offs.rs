//! A waiter starts on the notification of its grant if that is as good as a reply, and confirms the grant otherwise.

use std::fmt::Debug;
use std::pin::{Pin, pin};
use std::slice::from_ref;

use tenure::store::Store;
use tenure::{Client, Guard, Lock};

use super::replicas::deployment;
use crate::wrapper::Naive;
use crate::*;

/// A waiter also confirms if the server's role was last checked over a second ago, as happens on a busy machine.
const ROUNDS: usize = 10;

/// A lock whose queue entry covers its TTL, however slow the test is.
fn covered(client: &Client) -> Lock {
    client.lock("a").ttl(secs(600)).queue_ttl(secs(600)).build().unwrap()
}

struct HandOff {
    guard: Guard,
    was_confirmed: bool,
}

/// Polls `wait` until `is_so`. The lock must stay held.
async fn wait_until<F: Future<Output: Debug>>(wait: Pin<&mut F>, what: &str, is_so: impl AsyncFnMut() -> bool) {
    tokio::select! {
        early = wait => panic!("the lock is held: {early:?}"),
        () = until(what, is_so) => {}
    }
}

async fn wait_until_queued<F: Future<Output: Debug>>(wait: Pin<&mut F>, waiter: &Lock) {
    wait_until(wait, "it is queued", async || waiter.info().await.unwrap().waiters.len() == 1).await;
}

/// Releases the lock, and returns once the waiter's client has been notified.
async fn release_and_notify(guard: Guard, waiter: &Lock) {
    guard.release().await.unwrap();
    // This reply follows the notification.
    waiter.info().await.unwrap();
}

async fn finish_wait(servers: &[testkit::Redis], wait: impl Future<Output = tenure::Result<Guard>>) -> HandOff {
    let script_calls = || servers.iter().map(|server| calls(server, "evalsha")).sum::<u64>();
    let calls_before = script_calls();
    let guard = within(wait).await.unwrap();
    HandOff { guard, was_confirmed: script_calls() > calls_before }
}

/// Hands the lock to `waiter`, whose task only runs again once it has been notified and `meanwhile` has finished.
async fn hand_off(
    servers: &[testkit::Redis],
    holder: &Client,
    waiter: &Lock,
    meanwhile: impl AsyncFnOnce(),
) -> HandOff {
    let first = within(holder.lock("a")).await.unwrap();
    let mut wait = pin!(waiter.lock().into_future());
    wait_until_queued(wait.as_mut(), waiter).await;
    release_and_notify(first, waiter).await;
    meanwhile().await;
    finish_wait(servers, wait).await
}

/// A client subscribes during its first wait, and then asks again at a moment that the tests can't tell.
async fn subscribe(holder: &Client, waiter: &Lock) {
    hand_off(&[], holder, waiter, async || {}).await.guard.release().await.unwrap();
}

async fn count_unconfirmed(server: &testkit::Redis, waiter: &Lock, meanwhile: impl AsyncFn()) -> usize {
    let holder = open(&server.url()).await;
    subscribe(&holder, waiter).await;
    let mut unconfirmed = 0;
    for _ in 0..ROUNDS {
        let HandOff { guard, was_confirmed } = hand_off(from_ref(server), &holder, waiter, &meanwhile).await;
        unconfirmed += usize::from(!was_confirmed);
        guard.release().await.unwrap();
    }
    unconfirmed
}

async fn assert_ends_before_its_entry(guard: &Guard, store: &Redis) {
    let stored = store.read(&key("a")).await.unwrap();
    let [entry] = &stored.record.holders[..] else { panic!("{stored:?}") };
    assert_eq!(guard.fence().get(), entry.fence);
    let left = guard.remaining();
    assert!(left.as_micros() < u128::from(entry.until - stored.now), "{left:?} of {stored:?}");
}

#[tokio::test]
async fn a_waiter_whose_entry_covers_its_ttl_starts_on_the_notification() {
    let server = testkit::Redis::start();
    let (holder, store) = (open(&server.url()).await, connect(&server.url()).await);
    let waiter = patient_client(store.clone()).lock("a").ttl(secs(30)).queue_ttl(secs(30)).build().unwrap();
    subscribe(&holder, &waiter).await;
    // This is more than the deadline's margin.
    let polls_late = async || tokio::time::sleep(ms(350)).await;
    let mut unconfirmed = 0;
    for _ in 0..ROUNDS {
        let HandOff { guard, was_confirmed } = hand_off(from_ref(&server), &holder, &waiter, &polls_late).await;
        unconfirmed += usize::from(!was_confirmed);
        assert_ends_before_its_entry(&guard, &store).await;
        guard.refresh().await.unwrap();
        guard.release().await.unwrap();
        assert!(holders(&store, "a").await.is_empty());
    }
    assert!(unconfirmed > 0);
}

#[tokio::test]
async fn a_waiter_confirms_if_it_would_start_with_too_little_time() {
    let server = testkit::Redis::start();
    let client = open(&server.url()).await;
    let with_defaults = client.lock("a").ttl(secs(30)).build().unwrap();
    let with_short_entry = client.lock("a").ttl(secs(600)).queue_ttl(secs(560)).build().unwrap();
    let without_watchdog = client.lock("a").queue_ttl(secs(600)).watchdog(false).build().unwrap();
    let with_max_hold = client.lock("a").queue_ttl(secs(60)).max_hold(secs(30)).build().unwrap();
    for lock in [with_defaults, with_short_entry, without_watchdog, with_max_hold] {
        assert_eq!(count_unconfirmed(&server, &lock, async || {}).await, 0, "{lock:?}");
    }

    let late = client.lock("a").ttl(secs(10)).queue_ttl(secs(10)).build().unwrap();
    assert_eq!(count_unconfirmed(&server, &late, async || tokio::time::sleep(ms(500)).await).await, 0);
    let kept = client.lock("a").queue_ttl(secs(600)).keep_for(ms(500)).build().unwrap();
    assert_eq!(count_unconfirmed(&server, &kept, async || {}).await, 0);
}

#[tokio::test]
async fn a_waiter_confirms_if_a_reply_may_say_more_than_the_notification() {
    let (server, [_replica]) = deployment();
    let with_replicas = open(&format!("{}?replicas=1", server.url())).await;
    let wrapped = patient_client(Naive(connect(&server.url()).await));
    let for_notifications = redis::Client::open(server.url()).unwrap();
    let over_own_connection = Redis::over(own_connection(&server.url()).await).notifications(&for_notifications);
    let over_own_connection = patient_client(within(over_own_connection.open()).await.unwrap());
    for (what, client) in [("replicas", with_replicas), ("wrapper", wrapped), ("connection", over_own_connection)] {
        assert_eq!(count_unconfirmed(&server, &covered(&client), async || {}).await, 0, "{what}");
    }

    // As a replica this server would accept writes, so its role is checked with each one.
    server.command(&["CONFIG", "SET", "replica-read-only", "no"]);
    assert_eq!(count_unconfirmed(&server, &covered(&open(&server.url()).await), async || {}).await, 0);
}

#[tokio::test]
async fn a_waiter_confirms_a_grant_that_may_be_gone() {
    let server = testkit::Redis::start();
    let client = open(&server.url()).await;
    let reconnect = async || {
        server.command(&["CLIENT", "KILL", "TYPE", "pubsub"]);
        until("it has reconnected", async || client.info("a").await.is_ok()).await;
    };
    assert_eq!(count_unconfirmed(&server, &covered(&client), reconnect).await, 0);

    let operator = open(&server.url()).await;
    let holder = open(&server.url()).await;
    for _ in 0..ROUNDS {
        let waiter = covered(&client);
        let first = within(holder.lock("a")).await.unwrap();
        let mut wait = pin!(waiter.lock().into_future());
        wait_until_queued(wait.as_mut(), &waiter).await;
        first.release().await.unwrap();
        assert_eq!(operator.break_lock("a").await.unwrap().len(), 1);
        waiter.info().await.unwrap();
        let error = within(wait).await.expect_err("it has started on a grant that was broken");
        assert!(error.is_lost(), "{error}");
    }
}

#[tokio::test]
async fn a_waiter_does_not_start_on_a_grant_that_a_restart_has_lost() {
    let mut server = testkit::Redis::start();
    let (holder, client) = (open(&server.url()).await, open(&server.url()).await);
    let waiter = covered(&client);
    subscribe(&holder, &waiter).await;
    let first = within(holder.lock("a")).await.unwrap();
    let mut wait = pin!(waiter.lock().into_future());
    wait_until_queued(wait.as_mut(), &waiter).await;
    release_and_notify(first, &waiter).await;

    server.restart_empty(&[]);
    let _rival = within(holder.lock("a")).await.unwrap();
    // Afterwards, the new session is as trustworthy as the old one was.
    within(client.lock("other")).await.unwrap().release().await.unwrap();
    wait_until_queued(wait, &waiter).await;
}

#[tokio::test]
async fn a_waiter_confirms_after_a_failover() {
    let group = testkit::SentinelGroup::start();
    let (holder, client) = (open(&group.url()).await, open(&group.url()).await);
    let waiter = covered(&client);
    subscribe(&holder, &waiter).await;
    let follow_failover = async || {
        group.fail_over();
        let new_master = &group.nodes[group.master_after(0)];
        let is_on_new_master = async || {
            let Ok(Some(_guard)) = client.lock("other").try_lock().await else { return false };
            new_master.command(&["EXISTS", "tenure:{other}"]) == ":1\r\n"
        };
        until("the client has followed", is_on_new_master).await;
    };
    assert!(hand_off(&group.nodes, &holder, &waiter, follow_failover).await.was_confirmed);
}

#[tokio::test]
async fn a_waiter_in_a_cluster_confirms() {
    let (cluster, _turn) = crate::cluster::cluster().await;
    let (holder, client) = (open(&cluster.url()).await, open(&cluster.url()).await);
    for _ in 0..ROUNDS {
        let HandOff { guard, was_confirmed } = hand_off(&cluster.nodes, &holder, &covered(&client), async || {}).await;
        assert!(was_confirmed);
        guard.release().await.unwrap();
    }
}

#[tokio::test]
async fn a_waiter_confirms_once_it_has_asked_twice() {
    let server = testkit::Redis::start();
    let (holder, client) = (open(&server.url()).await, open(&server.url()).await);
    subscribe(&holder, &covered(&client)).await;
    let waiter = client.lock("a").queue_ttl(secs(600)).retry(|| [ms(10), secs(600)]).build().unwrap();
    for _ in 0..ROUNDS {
        let first = within(holder.lock("a")).await.unwrap();
        let calls_before = calls(&server, "evalsha");
        let mut wait = pin!(waiter.lock().into_future());
        wait_until(wait.as_mut(), "it has asked twice", async || calls(&server, "evalsha") >= calls_before + 2).await;
        // Let it take in the second reply, which would otherwise be what it finds first.
        waiter.info().await.unwrap();
        assert!(futures_util::poll!(&mut wait).is_pending());

        release_and_notify(first, &waiter).await;
        let HandOff { guard, was_confirmed } = finish_wait(from_ref(&server), wait).await;
        assert!(was_confirmed);
        guard.release().await.unwrap();
    }
}

#[tokio::test]
async fn an_inherited_request_counts_its_deadline_from_its_first_send() {
    let server = testkit::Redis::start();
    let (holder, store) = (open(&server.url()).await, connect(&server.url()).await);
    let client = patient_client(store.clone());
    let waiter = client.lock("a").ttl(secs(30)).queue_ttl(secs(30)).build().unwrap();
    subscribe(&holder, &waiter).await;
    let first = within(holder.lock("a")).await.unwrap();
    let mut abandoned = Box::pin(waiter.lock().into_future());
    wait_until_queued(abandoned.as_mut(), &waiter).await;
    let request = waiter.info().await.unwrap().waiters[0].id;

    // This is more than the deadline's margin.
    tokio::time::sleep(ms(350)).await;
    let mut wait = pin!(waiter.lock().into_future());
    assert!(futures_util::poll!(&mut wait).is_pending());
    drop(abandoned);
    release_and_notify(first, &waiter).await;

    let guard = within(wait).await.unwrap();
    assert_eq!(guard.id(), request);
    assert_ends_before_its_entry(&guard, &store).await;
}

#[tokio::test]
async fn a_short_stall_after_a_hand_off_costs_no_lock() {
    let server = testkit::Redis::start();
    let (holder, client) = (open(&server.url()).await, open(&server.url()).await);
    for queue_ttl in [secs(3), secs(30)] {
        let waiter = client.lock("a").ttl(secs(30)).queue_ttl(queue_ttl).build().unwrap();
        subscribe(&holder, &waiter).await;
        let guard = hand_off(from_ref(&server), &holder, &waiter, async || {}).await.guard;

        server.command(&["CLIENT", "PAUSE", "4000"]);
        let mut same_server = own_connection(&server.url()).await;
        let work = redis::cmd("INCR").arg("work").exec_async(&mut same_server).await;
        work.unwrap();
        assert!(guard.is_held() && holder.lock("a").try_lock().await.unwrap().is_none(), "{queue_ttl:?}");
        guard.release().await.unwrap();
    }
}
