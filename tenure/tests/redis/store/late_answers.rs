//! A late answer counts, unless another server has taken over. A long `op_timeout` does not delay the way to that server.

use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering::Relaxed};

use tenure::store::{Breaker, BreakerState, Store};
use testkit::{Gateway, Link};

use crate::*;

/// One address for a master, which can move to its replica. Open connections stay where they are.
struct MovingAddress {
    old: testkit::Redis,
    new: testkit::Redis,
    target: Arc<AtomicU16>,
    gateway: Gateway,
}

impl MovingAddress {
    fn start() -> Self {
        let old = testkit::Redis::start_with(&["--repl-diskless-sync-delay", "0"]);
        let new = testkit::Redis::start_with(&["--replicaof", &format!("127.0.0.1 {}", old.port())]);
        let target = Arc::new(AtomicU16::new(old.port()));
        let chosen = target.clone();
        Self { old, new, target, gateway: Gateway::balancer(move || chosen.load(Relaxed)) }
    }

    fn url(&self) -> String {
        format!("redis://127.0.0.1:{}", self.gateway.port())
    }

    fn fail_over(&self) {
        self.new.command(&["REPLICAOF", "NO", "ONE"]);
        self.target.store(self.new.port(), Relaxed);
    }
}

#[tokio::test]
async fn the_grant_of_a_deposed_master_does_not_count() {
    let address = MovingAddress::start();
    let store = connect(&format!("{}?{NO_TIMEOUTS}", address.url())).await;
    address.old.pause();
    address.fail_over();
    let grant = async { within(store.apply(&key("a"), &acquire(1))).await };
    let thaw = async {
        retry(async || store.ping().await).await;
        address.old.resume();
    };
    let (grant, ()) = tokio::join!(grant, thaw);
    assert!(grant.unwrap_err().is_ambiguous());
}

#[tokio::test]
async fn a_commit_with_a_long_op_timeout_finds_a_master_that_takes_over_late() {
    let address = MovingAddress::start();
    let client = patient_client(connect_hastily(&format!("{}?connect_timeout=2s", address.url())).await);
    let guard = client.lock("a").op_timeout(secs(300)).await.unwrap();
    until("the replica has the lock", async || address.new.command(&["EXISTS", "tenure:{a}"]) == ":1\r\n").await;
    let mut transaction = guard.begin_transaction().unwrap();
    transaction.incr("balance", 1);

    address.old.pause();
    let fail_over = async {
        // The first attempt to connect again has failed by then.
        tokio::time::sleep(secs(5)).await;
        address.fail_over();
    };
    let (committed, ()) = tokio::join!(within(transaction.commit()), fail_over);
    committed.unwrap();
    assert_eq!(address.new.command(&["GET", "balance"]), "$1\r\n1\r\n");
}

#[tokio::test]
async fn a_new_master_gets_a_write_that_was_repeated_on_the_old_one() {
    let fail_over_with = async |right: &str| {
        let address = MovingAddress::start();
        for server in [&address.old, &address.new] {
            server.command(&["ACL", "SETUSER", "locks", "on", ">pw", "~*", "&*", "+@all", right]);
        }
        let client = open(&address.url().replace("redis://", "redis://locks:pw@")).await;
        address.old.command(&["CLIENT", "PAUSE", "600000", "WRITE"]);
        let fail_over = async {
            until("the write is repeated", async || info(&address.old, "blocked_clients") >= 2).await;
            client.info("b").await.unwrap();
            address.old.pause();
            address.fail_over();
        };
        // The first connection stays open for longer than this limit.
        let (guard, ()) = tokio::join!(client.lock("a").op_timeout(secs(20)).try_lock(), fail_over);
        assert!(guard.unwrap().is_some(), "{right}");
    };
    // Without `INFO`, the client cannot tell the new master from the old one.
    tokio::join!(fail_over_with("+info"), fail_over_with("-info"));
}

#[tokio::test]
async fn a_breaker_stays_closed_while_a_call_waits_out_a_stall() {
    let server = testkit::Redis::start();
    let link = Link::to(server.port());
    let breaker = Breaker::builder(Arc::new(connect(&link.redis_url()).await)).failures(1).build().unwrap();
    let client = patient_client(breaker.clone());
    let before = calls(&server, "ping");
    link.hold_replies();
    let end_stall = async {
        until("the first ping is given up", async || calls(&server, "ping") >= before + 2).await;
        assert_eq!(breaker.state(), BreakerState::Closed);
        link.deliver();
    };
    let (guard, ()) = tokio::join!(client.lock("a").try_lock(), end_stall);
    assert!(guard.unwrap().is_some());
}

#[tokio::test]
async fn a_write_on_a_dead_connection_is_sent_on_the_new_one_within_its_op_timeout() {
    let server = testkit::Redis::start();
    let link = Link::to(server.port());
    // The dead connection itself stays open for longer than this limit.
    let lock = open(&link.redis_url()).await.lock("a").op_timeout(secs(20)).build().unwrap();
    link.silence_present();
    let guard = lock.try_lock().await.unwrap().unwrap();
    link.silence_present();
    guard.refresh().await.unwrap();
}

#[tokio::test]
async fn a_first_copy_that_arrives_after_the_release_takes_no_lock() {
    let server = testkit::Redis::start();
    let link = Link::to(server.port());
    let lock = open(&link.redis_url()).await.lock("a").op_timeout(secs(20)).build().unwrap();
    link.hold_present_requests();
    lock.try_lock().await.unwrap().unwrap().release().await.unwrap();

    let before = calls(&server, "set");
    link.deliver();
    until("the first copy has arrived", async || calls(&server, "set") > before).await;
    assert!(!lock.is_locked().await.unwrap());
}

#[tokio::test]
async fn a_slow_server_gets_no_repeat() {
    let server = testkit::Redis::start();
    let link = Link::to(server.port());
    let client = open(&link.redis_url()).await;
    link.hang_new();
    link.delay(ms(1_500));
    let guard = client.lock("a").try_lock().await.unwrap().unwrap();
    link.heal();
    guard.release().await.unwrap();
    assert_eq!(calls(&server, "set"), 1);
}

#[tokio::test]
async fn a_release_during_a_pause_still_reports_a_loss() {
    let server = testkit::Redis::start();
    let guard = open(&server.url()).await.lock("a").await.unwrap();
    server.command(&["DEL", "tenure:{a}"]);
    server.command(&["CLIENT", "PAUSE", "3000", "WRITE"]);
    assert!(guard.release().await.unwrap_err().is_lost());
}
