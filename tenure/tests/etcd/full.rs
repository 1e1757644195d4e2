//! A full etcd grants no leases, so a renewal keeps the old lease alive. A former leader could still end that lease.

use tenure::store::Store;

use crate::common::requests::*;
use crate::guess::connect;

#[tokio::test(flavor = "multi_thread")]
async fn a_full_etcd_renews_without_an_election_also_after_a_wait_and_a_new_connection() {
    let server = testkit::Etcd::start_small();
    let link = testkit::Link::to(server.port());
    let ours = connect(link.port()).await;
    let theirs = connect(server.port()).await;
    hold(&theirs, "a", 1).await;
    assert!(!is_held(done(&ours, "a", acquire(2)).await));
    done(&theirs, "a", release(1)).await;
    hold(&ours, "a", 2).await;
    server.fill();
    for _ in 0..2 {
        assert!(is_held(done(&ours, "a", renew(2)).await));
        link.close_at_next_use();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_etcd_renews_no_hold_from_before_an_election() {
    let mut server = testkit::Etcd::start_small();
    let store = connect(server.port()).await;
    hold(&store, "earlier", 1).await;
    // The member elects itself again.
    server.restart();
    retry(async || store.ping().await).await;
    hold(&store, "later", 2).await;
    server.fill();
    let error = store.apply(&key("earlier"), &renew(1)).await.unwrap_err();
    assert!(error.is_transient() && error.to_string().contains("etcdctl alarm disarm"), "{error}");
    assert!(is_held(done(&store, "later", renew(2)).await));
    server.make_room();
    assert!(is_held(done(&store, "earlier", renew(1)).await));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_etcd_lets_another_client_release_a_hold_but_not_renew_it() {
    let server = testkit::Etcd::start_small();
    let ours = connect(server.port()).await;
    let theirs = connect(server.port()).await;
    hold(&theirs, "a", 1).await;
    server.fill();
    assert!(ours.apply(&key("a"), &renew(1)).await.unwrap_err().is_transient());
    done(&ours, "a", release(1)).await;
    assert_eq!(holders(&ours, "a").await, []);
}
