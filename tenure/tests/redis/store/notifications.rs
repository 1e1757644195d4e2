//! Notifications of grants. The store subscribes to them when its first request is queued.

use tenure::record::{Outcome, RequestId};
use tenure::store::{Store, Wakeup, Watch};
use testkit::Link;

use crate::*;

fn subscribers(server: &testkit::Redis) -> usize {
    server.command(&["PUBSUB", "CHANNELS", "tenure:inbox:*"]).matches("tenure:inbox:").count()
}

/// `holder` acquires the lock as request 1, and `waiter` queues behind it as request 2 and is subscribed.
async fn queue(server: &testkit::Redis, holder: &Redis, waiter: &Redis) -> Watch {
    hold(holder, "a", 1).await;
    let mut watch = waiter.watch(&key("a"), RequestId::new(2));
    let outcome = done(waiter, "a", acquire(2)).await;
    assert!(matches!(outcome, Outcome::Busy { ahead: 0, .. }), "{outcome:?}");
    until("the inbox is subscribed to", async || subscribers(server) == 1).await;
    // A notification may have been missed before the subscription.
    assert_eq!(within(watch.next()).await, Wakeup::Changed);
    watch
}

#[tokio::test]
async fn a_release_notifies_the_next_waiter_and_only_waiters_subscribe() {
    let server = testkit::Redis::start();
    let (holder, waiter) = (connect(&server.url()).await, connect(&server.url()).await);
    hold(&holder, "b", 1).await;
    assert!(!is_held(done(&waiter, "b", try_acquire(2)).await));
    assert_eq!(subscribers(&server), 0, "a request that does not queue needs no notification");

    let mut watch = queue(&server, &holder, &waiter).await;
    done(&holder, "a", release(1)).await;
    let fence = granted(&mut watch).await;
    let outcome = done(&waiter, "a", acquire(2)).await;
    assert!(matches!(outcome, Outcome::Held { fence: held, .. } if held == fence), "{outcome:?}");

    drop((watch, holder, waiter));
    until("a dropped store leaves no connection", async || connections(&server) == 0).await;
    assert_eq!(subscribers(&server), 0);
}

#[tokio::test]
async fn notifications_work_again_after_connections_were_killed_and_after_a_restart() {
    let end_connections = |server: &mut testkit::Redis| {
        server.command(&["CLIENT", "KILL", "TYPE", "normal", "SKIPME", "yes"]);
        server.command(&["CLIENT", "KILL", "TYPE", "pubsub", "SKIPME", "yes"]);
    };
    for disturb in [end_connections, testkit::Redis::restart] {
        let mut server = testkit::Redis::start();
        let (holder, waiter) = (connect(&server.url()).await, connect(&server.url()).await);
        let mut watch = queue(&server, &holder, &waiter).await;
        disturb(&mut server);
        // Nobody sends anything: the store connects again because somebody waits.
        assert_eq!(within(watch.next()).await, Wakeup::Changed);
        assert_eq!(subscribers(&server), 1);
        until("the holder is connected again", async || holder.ping().await.is_ok()).await;
        hold(&holder, "a", 1).await;
        done(&waiter, "a", acquire(2)).await;
        done(&holder, "a", release(1)).await;
        granted(&mut watch).await;
    }
}

#[tokio::test]
async fn waiters_poll_until_the_server_allows_the_subscription() {
    let server = testkit::Redis::start();
    server.command(&["ACL", "SETUSER", "locks", "on", "nopass", "~*", "+@all", "resetchannels", "&*"]);
    let theirs = open(&server.url()).await;
    let ours = open(&server.url().replace("redis://", "redis://locks:any@")).await;
    for may_subscribe in [false, true] {
        let guard = theirs.lock("a").into_future().await.unwrap();
        // A waiter that relies on notifications asks again only after 200 s.
        let waiting = tokio::spawn(ours.lock("a").queue_ttl(secs(600)).into_future());
        until("both clients are subscribed", async || subscribers(&server) == 2).await;
        if !may_subscribe {
            // This ends the connection, too.
            server.command(&["ACL", "SETUSER", "locks", "resetchannels"]);
            until("the subscription has ended", async || subscribers(&server) == 1).await;
        }
        guard.release().await.unwrap();
        let guard = within(waiting).await.unwrap().unwrap();
        server.command(&["ACL", "SETUSER", "locks", "&*"]);
        guard.release().await.unwrap();
    }
    assert_eq!(ours.metrics().lost, 0);
}

#[tokio::test]
async fn waiters_are_woken_when_a_silent_connection_is_replaced() {
    let server = testkit::Redis::start();
    let link = Link::to_redis(server.port());
    let holder = connect(&server.url()).await;
    let waiter = connect(&format!("{}?connect_timeout=60s&response_timeout=5s", link.redis_url())).await;
    let mut watch = queue(&server, &holder, &waiter).await;
    link.hold_replies();
    done(&holder, "a", release(1)).await;
    assert!(waiter.apply(&key("a"), &acquire(2)).await.unwrap_err().is_ambiguous());
    link.close_present();
    link.deliver();
    assert_eq!(within(watch.next()).await, Wakeup::Changed);
    hold(&waiter, "a", 2).await;
}

#[tokio::test]
async fn a_store_on_a_connection_of_the_program_subscribes_again_after_an_outage() {
    let mut server = testkit::Redis::start();
    let client = redis::Client::open(server.url()).unwrap();
    let connection = redis::aio::ConnectionManager::new_with_config(client.clone(), patient_manager()).await.unwrap();
    let store = within(Redis::over(connection).notifications(&client).open()).await.unwrap();
    let locks = patient_client(store);
    drop(locks.lock("a").await.unwrap());
    until("it is subscribed", async || subscribers(&server) == 1).await;
    server.kill();
    // Longer than two attempts to connect take.
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    server.restart();
    until("it is subscribed again", async || subscribers(&server) == 1).await;
}
