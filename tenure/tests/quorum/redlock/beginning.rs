//! New quorums, and servers that begin again without their data.

use tenure::store::Store;

use super::*;

/// A server that writes to disk has a vote after a restart, unless its disk is another one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_whose_disk_was_lost_has_no_vote_for_the_longest_ttl() {
    let mut servers = durable(3);
    let locks = client(&url(&servers)).await;
    let lock = |locks: &Client| locks.lock("a").ttl(secs(60)).watchdog(false).build().unwrap();
    servers[2].kill();
    let held = within(lock(&locks).lock()).await.unwrap();
    servers[2].restart();
    servers[0].kill();
    std::fs::remove_dir_all(servers[0].dir().join("appendonlydir")).unwrap();
    servers[0].restart();
    let newcomer = within(tenure::open(&url(&servers))).await.unwrap();
    for locks in [&locks, &newcomer] {
        let start = Instant::now();
        while start.elapsed() < secs(2) {
            assert!(!matches!(lock(locks).try_lock().await, Ok(Some(_))), "beside {held:?}");
        }
    }
}

/// It fails if the second client relies on what the server reported when it connected.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_client_notices_that_a_running_server_was_flushed() {
    let servers = durable(3);
    let url = url(&servers);
    let (first, second) = tokio::join!(Quorum::connect(&url), Quorum::connect(&url));
    let (first, second) = (first.unwrap(), second.unwrap());
    within(first.init()).await.unwrap();
    let has_vote = async |client: &Quorum| {
        within(client.members()).await.unwrap();
        client.status().await[0].votes
    };
    assert!(has_vote(&second).await);
    servers[0].command(&["FLUSHALL"]);
    soon(async || Ok((!has_vote(&first).await).then_some(()))).await;
    // The first client writes the marker, the members and the options again.
    soon(async || Ok(servers[0].command(&["DBSIZE"]).contains('3').then_some(()))).await;
    assert!(!has_vote(&second).await);
}

/// Its marker is old: it does not know what the other master granted meanwhile.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_master_that_comes_back_after_two_failovers_has_no_vote_at_once() {
    let group = SentinelGroup::start();
    let first = group.master();
    group.nodes[(first + 2) % 3].command(&["CONFIG", "SET", "replica-priority", "0"]);
    let store = within(tenure::store::Redis::connect(&testkit::patient(&group.url()))).await.unwrap();
    store.mark(true).await.unwrap();
    assert_eq!(store.capabilities().kept_since, 0);
    for is_back in [false, true] {
        let (before, mut tries) = (store.capabilities().kept_since, 0);
        // A slow group may go back before the client has noticed. Then it has to move again.
        while (group.master() == first) != is_back || store.capabilities().kept_since <= before {
            if (group.master() == first) != is_back || tries % 10 == 9 {
                group.fail_over();
            }
            tries += 1;
            tokio::time::sleep(ms(500)).await;
            let _ = store.ping().await;
        }
    }
    let back = store.capabilities().kept_since;
    // Another failover may still be under way.
    soon(async || Ok(store.mark(false).await.ok())).await;
    assert!(store.capabilities().kept_since >= back);
    let newcomer = soon(async || Ok(tenure::store::Redis::connect(&group.url()).await.ok())).await;
    assert!(newcomer.capabilities().kept_since >= back);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_quorum_grants_locks_once_it_was_initialised() {
    let servers: Vec<Redis> = (0..3).map(|_| Redis::start()).collect();
    let locks = within(tenure::open(&url(&servers))).await.unwrap();
    let error = mutex(&locks, "a").try_lock().await.unwrap_err();
    assert!(error.is_transient() && error.to_string().contains("tenure quorum init"), "{error}");
    let waiting = tokio::spawn(mutex(&locks, "a").lock().into_future());
    let quorum = within(Quorum::connect(&url(&servers))).await.unwrap();
    within(quorum.init()).await.unwrap();
    within(waiting).await.unwrap().unwrap().release().await.unwrap();
    within(quorum.init()).await.unwrap();

    // A server with locks is not new.
    let used = within(tenure::open(&format!("{}?prefix=other", servers[1].url()))).await.unwrap();
    let _held = used.lock("b").into_future().await.unwrap();
    let other = within(Quorum::connect(&format!("{}&prefix=other", url(&servers)))).await.unwrap();
    let error = within(other.init()).await.unwrap_err();
    assert!(error.to_string().contains(&format!("127.0.0.1:{} has locks", servers[1].port())), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quorum_is_open_as_soon_as_a_majority_has_answered() {
    let servers = durable(3);
    servers[0].pause();
    within(tenure::open(&format!("{}&connect_timeout=600s&response_timeout=600s", hasty_url(&servers)))).await.unwrap();
    servers[0].resume();
}
