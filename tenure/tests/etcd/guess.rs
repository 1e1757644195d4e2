//! A client that has just used a free lock writes without reading first.

use std::time::Instant;

use tenure::record::{Acquire, Op, Outcome, Refusal, Release, Role};
use tenure::store::{Etcd, Store};

use crate::common::requests::*;
use crate::proxy::Proxy;
use crate::terms::seconds_left;
use crate::{keys, leases};

pub(crate) async fn connect(port: u16) -> Etcd {
    within(Etcd::connect(&patient(&format!("etcd://127.0.0.1:{port}")))).await.unwrap()
}

/// Afterwards the store expects the next lock to be free.
pub(crate) async fn take_and_release(store: &Etcd, name: &str) {
    hold(store, name, 100).await;
    assert_eq!(done(store, name, release(100)).await, Outcome::NotHeld { was: Role::Holder });
    // The lock's clock may be ahead by a step for each change.
    tokio::time::sleep(ms(3)).await;
}

/// Notices whether a step took so long that a store may have abandoned a guess, which leaves its lease to expire.
#[derive(Default)]
struct Stopwatch {
    has_stalled: bool,
}

impl Stopwatch {
    async fn time<T>(&mut self, step: impl Future<Output = T>) -> T {
        let start = Instant::now();
        let output = step.await;
        self.has_stalled |= start.elapsed() >= ms(500);
        output
    }
}

/// Runs `steps` on a new server, and starts over if the machine stalled during one of them.
async fn without_stall(steps: impl AsyncFn(&Etcd, u16, &mut Stopwatch)) -> (testkit::Etcd, Etcd) {
    for _ in 0..20 {
        let server = testkit::Etcd::start();
        let store = connect(server.port()).await;
        let mut stopwatch = Stopwatch::default();
        steps(&store, server.port(), &mut stopwatch).await;
        if !stopwatch.has_stalled {
            return (server, store);
        }
    }
    panic!("a step took half a second in each of 20 attempts");
}

#[tokio::test]
async fn free_locks_in_a_row_need_no_reads_and_leave_no_leases() {
    let (server, _store) = without_stall(async |store, _port, stopwatch| {
        for _ in 0..100 {
            stopwatch.time(take_and_release(store, "a")).await;
        }
    })
    .await;
    let transactions = server.calls("Txn");
    assert!(transactions < 300, "{transactions}");
    until("no lease is left", async || leases(&server) == 0).await;
}

#[tokio::test]
async fn a_guess_overlooks_no_holder_waiter_tombstone_or_later_fence() {
    let server = testkit::Etcd::start();
    let (ours, theirs) = (connect(server.port()).await, connect(server.port()).await);
    take_and_release(&theirs, "ahead").await;
    let clock = keys(&server).remove(0);
    let ahead = server.etcdctl(&["get", &clock, "--print-value-only"]).trim().parse::<u64>().unwrap() + 3_600_000_000;
    server.etcdctl(&["put", &clock, &ahead.to_string()]);
    for name in ["held", "cancelled"] {
        hold(&theirs, name, 1).await;
    }
    done(&theirs, "cancelled", Op::Release(Release { id: request(1).id, tombstone: secs(600), fence: 0 })).await;
    let guess = async |name, id| {
        take_and_release(&ours, "free").await;
        done(&ours, name, try_acquire(id)).await
    };
    assert!(matches!(guess("ahead", 2).await, Outcome::Held { fence, .. } if fence > ahead));
    assert!(matches!(guess("held", 2).await, Outcome::Busy { .. }));
    assert_eq!(guess("cancelled", 1).await, Outcome::Refused(Refusal::AlreadyReleased));
    assert!(is_held(guess("free", 2).await));
    done(&theirs, "free", acquire(3)).await;
    done(&ours, "free", release(2)).await;
    assert_eq!(holders(&ours, "free").await, [request(3).id]);
}

#[tokio::test]
async fn a_guessed_hold_has_its_whole_ttl_and_outlives_the_end_of_another() {
    let (server, ours) = without_stall(async |ours, port, stopwatch| {
        let theirs = connect(port).await;
        for name in ["a", "b", "c"] {
            stopwatch.time(take_and_release(ours, name)).await;
        }
        stopwatch.time(done(ours, "c", Op::Acquire(Acquire { ttl: secs(600), ..request(1) }))).await;
        stopwatch.time(hold(ours, "a", 1)).await;
        stopwatch.time(done(&theirs, "a", release(1))).await;
        assert_eq!(stopwatch.time(done(ours, "a", release(1))).await, Outcome::NotHeld { was: Role::None });
        for _ in 0..2 {
            stopwatch.time(take_and_release(ours, "a")).await;
        }
        stopwatch.time(hold(ours, "b", 1)).await;
    })
    .await;
    until("only the leases of the two holds are left", async || leases(&server) <= 2).await;
    assert_eq!(leases(&server), 2);
    assert_eq!(holders(&ours, "b").await, [request(1).id]);
    assert!(seconds_left(&server, "c") > 500);
}

#[tokio::test]
async fn a_guess_on_a_connection_that_was_closed_does_not_fail() {
    let server = testkit::Etcd::start();
    let link = testkit::Link::to(server.port());
    let store = connect(link.port()).await;
    for _ in 0..2 {
        take_and_release(&store, "a").await;
    }
    link.close_at_next_use();
    hold(&store, "a", 1).await;
}

#[tokio::test]
async fn a_store_that_turns_slow_during_a_guess_gives_the_true_answer() {
    let server = testkit::Etcd::start();
    let link = testkit::Link::to(server.port());
    let store = connect(link.port()).await;
    hold(&store, "a", 1).await;
    link.delay(ms(350));
    assert_eq!(done(&store, "a", release(1)).await, Outcome::NotHeld { was: Role::Holder });
}

#[tokio::test]
async fn a_guess_that_a_full_etcd_has_refused_leaves_no_doubt() {
    use etcd_client::{AlarmAction, AlarmType};
    let server = testkit::Etcd::start();
    let proxy = Proxy::to(&server).await;
    let mut admin = etcd_client::Client::connect([format!("127.0.0.1:{}", server.port())], None).await.unwrap();
    for _ in 0..2 {
        take_and_release(&proxy.store, "a").await;
    }
    // The guess has its lease by then.
    let write = proxy.catch_write();
    let fill = async {
        let write = write.await;
        admin.alarm(AlarmAction::Activate, AlarmType::Nospace, None).await.unwrap();
        write.pass();
    };
    let (reply, ()) = tokio::join!(async { proxy.store.apply(&key("a"), &acquire(1)).await }, fill);
    assert!(!reply.unwrap_err().is_ambiguous());
}
