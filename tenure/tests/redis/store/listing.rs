//! Listing locks, and plain names.

use tenure::ErrorKind;
use tenure::store::Store;

use crate::*;

#[tokio::test]
async fn a_listing_reads_less_than_500_bytes_for_each_lock() {
    for names in ["prefixed", "plain"] {
        let server = testkit::Redis::start();
        let client = open(&format!("{}?names={names}", server.url())).await;
        server.command(&["SET", "page", &"x".repeat(1 << 20)]);
        server.command(&["RPUSH", "list", "x"]);
        let mut guards = Vec::new();
        for n in 0..1_200 {
            guards.push(client.lock(format!("lock {n:04}")).ttl(secs(600)).await.unwrap());
        }
        let before = info(&server, "total_net_output_bytes");
        let listed = client.list().await.unwrap();
        let bytes = info(&server, "total_net_output_bytes") - before;
        assert!(listed.len() == 1_200 && bytes < 500 * 1_200, "{names}: {} locks, {bytes} bytes", listed.len());
        assert_eq!(listed[1_199].holders[0].fence, Some(guards[1_199].fence()));
    }
}

#[tokio::test]
async fn a_user_who_may_only_read_sees_the_locks_and_takes_none() {
    let server = testkit::Redis::start();
    hold(&connect(&server.url()).await, "a", 1).await;
    server.command(&["ACL", "SETUSER", "viewer", "on", ">pw", "~tenure:*", "+@read"]);
    let store = connect(&server.url().replace("//", "//viewer:pw@")).await;
    assert_eq!(store.scan().await.unwrap(), [key("a")]);
    assert_eq!(holders(&store, "a").await.len(), 1);
    assert_eq!(store.apply(&key("b"), &acquire(1)).await.unwrap_err().kind(), ErrorKind::Denied);
}

#[tokio::test]
async fn fences_of_a_plain_name_rise_across_prefixes() {
    let server = testkit::Redis::start();
    // A client of the release before only uses the clock of its own prefix.
    server.command(&["XADD", "one:clock", "4000000000000-0", "", ""]);
    let mut last = 4_000_000_000_000_000;
    for (id, prefix) in (1..).zip(["one", "two", "tenure", "one", "tenure", "two"]) {
        let store = connect(&format!("{}?names=plain&prefix={prefix}", server.url())).await;
        let fence = fence_of(done(&store, "a", acquire(id)).await);
        assert!(fence > std::mem::replace(&mut last, fence), "{prefix}: {fence}");
        done(&store, "a", release(id)).await;
    }
    server.command(&["ACL", "SETUSER", "one", "on", ">pw", "~one:*", "~a", "&*", "+@all"]);
    hold(&connect(&format!("{}?names=plain&prefix=one", server.url().replace("//", "//one:pw@"))).await, "a", 9).await;
}
