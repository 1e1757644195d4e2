//! Commits during a failover: each is kept or lost as a whole, and `resolve` says which.

use tenure::Lock;
use testkit::SentinelGroup;

use super::*;

/// Without and with replicas that must acknowledge.
const OPTIONS: [&str; 2] = ["", "?replicas=1"];

async fn open(group: &SentinelGroup, options: &str) -> Client {
    patient_client(connect_hastily(&(group.url() + options)).await)
}

fn account(locks: &Client) -> Lock {
    locks.lock("account").ttl(secs(60)).build().unwrap()
}

/// The node's value of `count`.
fn count(node: &testkit::Redis) -> String {
    node.command(&["GET", "count"]).lines().nth(1).unwrap_or_default().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn holds_and_commits_survive_planned_failovers_and_fences_rise() {
    for options in OPTIONS {
        let group = SentinelGroup::start();
        let locks = open(&group, options).await;
        let guard = account(&locks).lock().await.unwrap();
        let (mut ids, mut fence) = (Vec::new(), cycle(&locks, None).await);
        for failovers in 0..3 {
            let old = group.master();
            // A failover may lose what no replica has.
            group.nodes[old].wait_for_replicas(2);
            let start = Instant::now();
            while failovers > 0 && group.master() == old {
                assert!(start.elapsed() < secs(60), "there was no failover");
                group.fail_over();
                fence = cycle(&locks, fence).await;
            }
            fence = cycle(&locks, fence).await;
            let mut tx = guard.begin_transaction().unwrap();
            ids.push(tx.incr("count", 1).id().clone());
            tx.commit().await.unwrap_or_else(|error| panic!("{options:?} {error}"));
        }
        assert_eq!(count(&group.nodes[group.master()]), "3", "{options:?}");
        for id in ids {
            assert!(retry(async || locks.resolve(&id).await).await, "{options:?} {id}");
        }
        guard.release().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_that_reached_a_replica_is_resolved_as_committed_after_a_failover() {
    let mut group = SentinelGroup::start();
    let locks = open(&group, "?replicas=2").await;
    let guard = locks.lock("account").op_timeout(secs(2)).await.unwrap();
    let mut tx = guard.begin_transaction().unwrap();
    let id = tx.incr("count", 1).id().clone();
    // One replica has it, and the reply waits for the other one.
    group.nodes[2].pause();
    let commit = tokio::spawn(tx.commit());
    until("a replica has it", async || count(&group.nodes[1]) == "1").await;
    group.nodes[0].kill();
    assert_eq!(group.master_after(0), 1);
    assert!(within(commit).await.unwrap().unwrap_err().is_ambiguous());
    group.nodes[2].resume();
    let theirs = open(&group, "?replicas=1").await;
    assert!(retry(async || theirs.resolve(&id).await).await);
    assert_eq!(count(&group.nodes[1]), "1");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_that_a_failover_loses_is_resolved_as_rolled_back() {
    for options in OPTIONS {
        let group = SentinelGroup::start_behind_link();
        let locks = open(&group, options).await;
        let lock = locks.lock("account").ttl(secs(60)).op_timeout(ms(200)).build().unwrap();
        let guard = lock.lock().await.unwrap();
        group.nodes[0].wait_for_replicas(2);
        let mut tx = guard.begin_transaction().unwrap();
        let id = tx.incr("count", 1).id().clone();
        // From now on neither the replicas nor the Sentinels nor we hear from the master.
        group.link.as_ref().unwrap().hold_replies();
        let error = within(tx.commit()).await.unwrap_err();
        assert!(error.is_ambiguous(), "{options:?} {error}");
        until("the master has carried it out", async || count(&group.nodes[0]) == "1").await;

        let master = group.master_after(0);
        let theirs = open(&group, options).await;
        assert!(!retry(async || theirs.resolve(&id).await).await, "{options:?}");
        assert_eq!(count(&group.nodes[master]), "", "{options:?}");
    }
}
