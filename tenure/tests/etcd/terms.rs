//! How long the lease of etcd lasts after a renewal that is shorter than the term before it.

use std::time::Duration;

use tenure::record::{Acquire, Op, Outcome, Renew};
use tenure::store::{Etcd, Store};

use crate::client;
use crate::common::requests::*;

/// The whole seconds that are left, by etcd, to the only request of a lock.
pub(crate) fn seconds_left(server: &testkit::Etcd, name: &str) -> u64 {
    let number = |args: &[&str], field: &str| {
        let fields = server.etcdctl(&[args, &["--write-out=fields"]].concat());
        fields.lines().find_map(|line| line.strip_prefix(field)?.parse::<u64>().ok()).expect(&fields)
    };
    let lease = number(&["get", "--prefix", &format!("tenure/lock/{name}/")], "\"Lease\" : ");
    number(&["lease", "timetolive", &format!("{lease:x}")], "\"TTL\" : ")
}

fn renew_for(ttl: Duration) -> Op {
    Op::Renew(Renew { id: request(1).id, ttl, fence: 0 })
}

#[tokio::test(flavor = "multi_thread")]
async fn resuming_only_reads_and_tells_the_time_that_is_left_whatever_the_clocks_say() {
    let server = testkit::Etcd::start();
    let ours = client(&server.url()).await;
    let lease = within(ours.lock("a").build().unwrap().lease(secs(600))).await.unwrap();
    let clock = crate::keys(&server).into_iter().find(|key| key.starts_with("tenure/clock/")).unwrap();
    until("a part of the term has passed", async || seconds_left(&server, "a") < 598).await;
    for ahead in [0, 3_600_000_000] {
        server.etcdctl(&["put", &clock, &(lease.fence().get() + ahead).to_string()]);
        let (revision, most) = (server.revision(), seconds_left(&server, "a"));
        let left = ours.resume(lease.ticket().clone()).await.unwrap().remaining();
        assert!(secs(500) < left && left <= secs(most) * 99 / 100, "{left:?} of {most} s");
        assert!(server.revision() == revision && seconds_left(&server, "a") <= most);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shorter_renewal_neither_shortens_a_term_nor_begins_it_again() {
    let server = testkit::Etcd::start();
    let store = within(Etcd::connect(&patient(&server.url()))).await.unwrap();
    let ask = |ttl| Op::Acquire(Acquire { ttl, ..request(1) });
    done(&store, "a", ask(secs(600))).await;
    until("a part of the term has passed", async || seconds_left(&server, "a") < 597).await;
    for op in [renew_for(secs(1)), ask(secs(1))] {
        let reply = store.apply(&key("a"), &op).await.unwrap();
        let Outcome::Held { until, .. } = reply.outcome else { panic!("{reply:?}") };
        assert!((500..597).contains(&((until - reply.now) / 1_000_000)), "{reply:?}");
        assert!((500..597).contains(&seconds_left(&server, "a")));
    }
    // This is shorter than the term, but longer than its rest.
    done(&store, "a", renew_for(secs(598))).await;
    let ends = server.etcdctl(&["lease", "list"]);
    let granted = |lease| server.etcdctl(&["lease", "timetolive", lease]).contains("TTL(598s)");
    assert!(ends.lines().skip(1).any(granted) && seconds_left(&server, "a") < 598, "{ends}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lease_ends_although_it_is_resumed_all_the_time() {
    let server = testkit::Etcd::start();
    let ours = client(&server.url()).await;
    let lease = within(ours.lock("a").build().unwrap().lease(secs(1))).await.unwrap();
    until("it has ended", async || {
        tokio::time::sleep(ms(100)).await;
        ours.resume(lease.ticket().clone()).await.is_err_and(|error| error.is_lost())
    })
    .await;
}
