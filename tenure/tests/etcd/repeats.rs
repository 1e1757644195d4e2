//! A proxy sends a transaction twice. The store gets the reply to one copy, and the other copy arrives earlier or later.

use tenure::record::{Acquire, Op, Outcome, Permits, Release, Role};

use crate::common::requests::*;
use crate::guess::{connect, take_and_release};
use crate::proxy::{Call, Proxy};
use crate::{keys, leases};

/// Carries out an operation whose first write arrives twice. It is cancelled if it begins a second write, and then has no outcome.
async fn repeated(proxy: &Proxy, name: &str, op: Op) -> Option<Outcome> {
    let first_write = proxy.catch_write();
    let repeat = async {
        let write = first_write.await;
        write.call.deliver().await;
        let second_write = proxy.catch_write();
        write.pass();
        second_write.await
    };
    tokio::select! {
        outcome = done(&proxy.store, name, op) => Some(outcome),
        _ = repeat => None,
    }
}

/// Carries out an operation, and returns a copy of its first write.
async fn with_copy(proxy: &Proxy, name: &str, op: Op) -> (Outcome, Call) {
    let write = proxy.catch_write();
    tokio::join!(done(&proxy.store, name, op), async { write.await.pass() })
}

#[tokio::test]
async fn a_repeated_write_has_the_effect_and_the_reply_of_one() {
    let server = testkit::Etcd::start();
    let proxy = Proxy::to(&server).await;
    assert!(repeated(&proxy, "a", acquire(1)).await.is_some_and(is_held));
    assert!(repeated(&proxy, "a", renew(1)).await.is_some_and(is_held));
    for (id, place) in [(2, 0), (3, 1)] {
        let outcome = repeated(&proxy, "a", acquire(id)).await;
        assert!(matches!(outcome, Some(Outcome::Busy { ahead, .. }) if ahead == place), "{outcome:?}");
    }
    proxy.deliver_revocations().await;
    assert_eq!(leases(&server), 3);

    let released = Some(Outcome::NotHeld { was: Role::Holder });
    assert_eq!(repeated(&proxy, "a", release(1)).await, released);
    let with_tombstone = Op::Release(Release { id: request(2).id, tombstone: secs(60), fence: 0 });
    assert_eq!(repeated(&proxy, "a", with_tombstone).await, released);
    proxy.deliver_revocations().await;
    assert_eq!(holders(&proxy.store, "a").await, [request(3).id]);
}

#[tokio::test]
async fn a_repeated_renewal_costs_no_hold_however_it_ends() {
    let server = testkit::Etcd::start();
    let proxy = Proxy::to(&server).await;
    hold(&proxy.store, "a", 1).await;
    repeated(&proxy, "a", renew(1)).await;
    proxy.deliver_revocations().await;
    assert_eq!(holders(&proxy.store, "a").await, [request(1).id]);
}

#[tokio::test]
async fn a_repeated_guess_costs_no_other_lock_its_hold() {
    let server = testkit::Etcd::start();
    let proxy = Proxy::to(&server).await;
    for name in ["a", "b", "c"] {
        take_and_release(&proxy.store, name).await;
    }
    repeated(&proxy, "a", acquire(1)).await;
    hold(&proxy.store, "a", 1).await;
    take_and_release(&proxy.store, "c").await;
    hold(&proxy.store, "b", 2).await;
    proxy.deliver_revocations().await;
    assert_eq!(holders(&proxy.store, "a").await, [request(1).id]);
    assert_eq!(holders(&proxy.store, "b").await, [request(2).id]);
}

#[tokio::test]
async fn a_late_copy_of_a_refused_guess_leaves_no_key_and_costs_no_other_lock_its_hold() {
    let server = testkit::Etcd::start();
    let proxy = Proxy::to(&server).await;
    let theirs = connect(server.port()).await;
    let mut admin = etcd_client::Client::connect([format!("127.0.0.1:{}", server.port())], None).await.unwrap();
    hold(&theirs, "a", 9).await;
    for name in ["b", "c"] {
        take_and_release(&proxy.store, name).await;
    }
    // A request that is refused after a read writes too, because it tells the holder that the lock is wanted.
    let (outcome, late) = with_copy(&proxy, "a", try_acquire(1)).await;
    assert!(matches!(outcome, Outcome::Busy { .. }), "{outcome:?}");
    take_and_release(&proxy.store, "c").await;
    hold(&proxy.store, "b", 2).await;
    // The holder expires, which leaves the lock's clock as it is.
    admin.delete(format!("tenure/lock/a/{}", request(9).id), None).await.unwrap();
    late.deliver().await;
    proxy.deliver_revocations().await;
    let left = holders(&theirs, "a").await;
    done(&theirs, "a", release(1)).await;
    assert_eq!(left, [], "{:?}", keys(&server));
    assert_eq!(holders(&theirs, "b").await, [request(2).id]);
}

#[tokio::test]
async fn a_late_copy_of_a_refused_renewal_costs_no_hold() {
    let server = testkit::Etcd::start();
    let proxy = Proxy::to(&server).await;
    let theirs = connect(server.port()).await;
    let permit = |id| Op::Acquire(Acquire { permits: Permits::new(1, 2).unwrap(), queue_ttl: secs(60), ..request(id) });
    let expire = |id| server.etcdctl(&["del", &format!("tenure/lock/a/{}", request(id).id)]);
    for id in 1..=3 {
        done(&theirs, "a", permit(id)).await;
    }
    expire(2);
    // The renewal also grants the free permit to the waiter. A new key in the lock makes it fail, but only while that key exists.
    let first_write = proxy.catch_write();
    let refuse = async {
        let write = first_write.await;
        let mut admin = etcd_client::Client::connect([format!("127.0.0.1:{}", server.port())], None).await.unwrap();
        let empty = tenure::record::Record::default().to_bytes();
        admin.put(format!("tenure/lock/a/{}", request(4).id), empty, None).await.unwrap();
        let second_write = proxy.catch_write();
        let late = write.pass();
        (late, second_write.await)
    };
    let (late, _) = tokio::select! {
        outcome = done(&proxy.store, "a", renew(1)) => panic!("it was not refused: {outcome:?}"),
        writes = refuse => writes,
    };
    expire(4);
    late.deliver().await;
    proxy.deliver_revocations().await;
    assert_eq!(holders(&theirs, "a").await, [request(1).id, request(3).id]);
}

#[tokio::test]
async fn a_refused_write_leaves_no_lease() {
    let server = testkit::Etcd::start();
    let proxy = Proxy::to(&server).await;
    let theirs = connect(server.port()).await;
    // Another client takes the lock first, and then another client renews it first.
    for (ours, faster) in [(try_acquire(2), acquire(1)), (renew(1), renew(1))] {
        let write = proxy.catch_write();
        let overtake = async {
            let write = write.await;
            done(&theirs, "a", faster).await;
            write.pass();
        };
        tokio::join!(done(&proxy.store, "a", ours), overtake);
        proxy.deliver_revocations().await;
        until("only the holder's lease is left", async || leases(&server) == 1).await;
    }
}

/// Version 0.1.4 uses the lease for another lock after its release.
#[tokio::test]
async fn a_release_that_comes_second_revokes_no_lease() {
    let server = testkit::Etcd::start();
    let proxy = Proxy::to(&server).await;
    let theirs = connect(server.port()).await;
    hold(&theirs, "a", 1).await;
    let write = proxy.catch_write();
    let overtake = async {
        let write = write.await;
        server.etcdctl(&["del", "--prefix", "tenure/lock/a/"]);
        write.pass();
    };
    tokio::join!(done(&proxy.store, "a", release(1)), overtake);
    proxy.deliver_revocations().await;
    assert_eq!(leases(&server), 1);
}
