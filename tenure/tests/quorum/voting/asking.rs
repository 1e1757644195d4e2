//! Which nodes are asked, and how long a silent node delays the client.

use futures_util::FutureExt;
use tenure::ErrorKind;

use crate::*;

#[tokio::test(start_paused = true)]
async fn the_nodes_that_are_needed_are_asked_at_once() {
    let client = Peer::of(&nodes(5), 1);
    warm_up(&client).await;
    client.delay(ms(20));
    let start = Instant::now();
    let _guard = try_lock(&client, "a").await;
    assert!(start.elapsed() <= ms(41), "{:?}", start.elapsed());
}

/// It fails if what is still under way for the last hold delays the next one.
#[tokio::test(start_paused = true)]
async fn a_free_lock_takes_one_round_trip_each_time() {
    let client = Peer::of(&nodes(5), 1);
    warm_up(&client).await;
    client.delay(ms(2));
    for _ in 0..50 {
        let start = Instant::now();
        let guard = try_lock(&client, "a").await;
        assert!(start.elapsed() <= ms(4), "{:?}", start.elapsed());
        guard.release().await.unwrap();
    }
}

/// It fails if a node that is tried again becomes a home before it has answered, or if reading the members waits for it.
#[tokio::test(start_paused = true)]
async fn a_silent_node_delays_the_client_once() {
    let nodes = nodes(5);
    for silent in &nodes {
        let client = Peer::of(&nodes, 1);
        warm_up(&client).await;
        silent.fault(Fault::Hang);
        let mut cost = Duration::ZERO;
        // The silent node is the home of some of these locks.
        for i in 0..400 {
            let start = Instant::now();
            let guard = try_lock(&client, &format!("lock {i}")).await;
            cost += start.elapsed();
            guard.release().await.unwrap();
            sleep(ms(if i % 50 == 49 { 3_000 } else { 50 })).await;
        }
        assert!(cost <= LIMIT, "{cost:?} for 400 acquisitions while {} is silent", silent.name());
        silent.fault(Fault::None);
        let start = Instant::now();
        loop {
            let guard = try_lock(&client, "again").await;
            sleep(ms(50)).await;
            if silent.crowd("again").0 == 1 {
                break;
            }
            guard.release().await.unwrap();
            assert!(start.elapsed() < secs(5), "{} gets no locks again", silent.name());
        }
        client.locks.close().await;
    }
}

#[tokio::test(start_paused = true)]
async fn without_a_majority_a_request_fails_in_time_and_leaves_nothing() {
    let nodes = nodes(5);
    let client = Peer::of(&nodes, 1);
    warm_up(&client).await;
    for (fault, limit) in [(Fault::Refuse, ms(1)), (Fault::Hang, 3 * LIMIT)] {
        nodes[..3].iter().for_each(|node| node.fault(fault));
        let start = Instant::now();
        let error = client.lock("a").try_lock().await.unwrap_err();
        assert!(start.elapsed() <= limit, "{:?}", start.elapsed());
        assert_eq!(error.kind(), ErrorKind::Unavailable);
        assert!((0..3).all(|i| error.to_string().contains(&format!("node-{i}"))), "{error}");
        until("nothing is left", secs(3), || nodes[3..].iter().all(|node| node.crowd("a") == (0, 0))).await;
        nodes.iter().for_each(|node| node.fault(Fault::None));
        sleep(secs(3)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_late_answer_ends_the_rest_of_a_node() {
    for stall in [8, 9, 10].map(secs) {
        let nodes = nodes(3);
        let client = Peer::of(&nodes, 1);
        warm_up(&client).await;
        let end = Instant::now() + stall;
        for i in 0.. {
            let left = end - Instant::now();
            if left < 4 * LIMIT {
                break;
            }
            nodes.iter().for_each(|node| node.fault(Fault::SlowWrites(left)));
            client.lock(&format!("lock {i}")).try_lock().await.unwrap_err();
            sleep(ms(100)).await;
        }
        tokio::time::sleep_until(end).await;
        nodes.iter().for_each(|node| node.fault(Fault::None));
        sleep(ms(10)).await;
        let _guard = try_lock(&client, "afterwards").await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_short_gap_between_two_silences_saves_the_holds() {
    let nodes = nodes(3);
    let client = Peer::of(&nodes, 1);
    let mut guards = Vec::new();
    for i in 0..8 {
        guards.push(client.locks.lock(format!("lock {i}")).ttl(secs(9)).await.unwrap());
    }
    for (fault, time) in [(Fault::Hang, secs(7)), (Fault::None, LIMIT + ms(50)), (Fault::Hang, secs(4))] {
        nodes.iter().for_each(|node| node.fault(fault));
        sleep(time).await;
    }
    assert!(guards.iter().all(|guard| guard.is_held()), "{guards:?}");
}

/// With a majority for each holder, there could be more holders than permits.
#[tokio::test(start_paused = true)]
async fn a_semaphore_needs_more_votes_than_a_majority() {
    for (n, permits, needed) in [(5, 1, 3), (5, 2, 4), (7, 2, 5), (3, 2, 3), (5, 4, 5)] {
        for votes in [needed - 1, needed] {
            let nodes = nodes(n);
            let client = Peer::of(&nodes, 1);
            warm_up(&client).await;
            nodes[votes..].iter().for_each(|node| node.fault(Fault::Refuse));
            let lock = client.locks.semaphore("a", permits).ttl(secs(5)).build().unwrap();
            let guard = lock.try_lock().await;
            assert_eq!(guard.is_ok(), votes == needed, "{permits} permits, {votes} of {n} votes: {guard:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_ttl_longer_than_the_longest_is_refused() {
    let client = Peer::of(&nodes(3), 1);
    let lock = |ttl| client.locks.lock("a").ttl(ttl).build().unwrap();
    let error = lock(LONGEST + ms(1)).try_lock().await.unwrap_err();
    assert!(error.kind() == ErrorKind::Invalid && error.to_string().contains("longest_ttl"), "{error}");
    assert!(lock(LONGEST).try_lock().await.unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn the_health_of_each_node_is_reported() {
    let nodes = nodes(5);
    let client = Peer::of(&nodes, 1);
    client.delay(ms(3));
    let guard = client.lock("a").lock().await.unwrap();
    nodes[4].fault(Fault::Hang);
    // Renewals ask all nodes.
    sleep(secs(20)).await;
    let health = client.locks.health();
    let names: Vec<&str> = health.iter().map(|node| node.node.as_str()).collect();
    assert_eq!(names, ["node-0", "node-1", "node-2", "node-3", "node-4"]);
    let [up @ .., silent] = &health[..] else { panic!("there are five") };
    assert!(up.iter().all(|node| node.up && node.failures == 0 && node.holds == 1), "{up:?}");
    assert!(up.iter().all(|node| node.latency >= ms(3) && node.soonest_deadline <= Some(secs(5))), "{up:?}");
    assert!(!silent.up && silent.failures > 2, "{silent:?}");
    guard.release().await.unwrap();
    assert!(client.locks.health().iter().all(|node| node.holds == 0 && node.soonest_deadline.is_none()));
}

/// The pause after a failure grows up to 2 s. It ends when the node answers.
#[test]
#[ignore = "ci, weight 4: it needs much CPU time"]
fn after_a_failure_a_node_is_left_alone_and_then_asked_by_one_request() {
    seeds(3, |seed| async move {
        let nodes = nodes(5);
        let client = Peer::of(&nodes, seed);
        let node = &nodes[3];
        let lock = client.locks.lock("a").ttl(LONGEST).watchdog(false).build().unwrap();
        let guard = lock.try_lock().await.unwrap().unwrap();
        // Each renewal asks every node that is not left alone.
        let renew = async || {
            node.take_asked();
            futures_util::future::join_all((0..3).map(|_| guard.refresh())).await.into_iter().for_each(Result::unwrap);
            node.take_asked()
        };
        assert!(renew().await >= 3);
        node.fault(Fault::Refuse);
        renew().await;
        sleep(ms(1)).await;
        let (start, mut tried) = (Instant::now(), Vec::new());
        while start.elapsed() < secs(20) {
            match renew().await {
                0 => {}
                1 => tried.push(start.elapsed()),
                many => panic!("{many} requests at once"),
            }
            sleep(ms(if start.elapsed() < ms(40) { 5 } else { 20 })).await;
        }
        assert!((10..40).contains(&tried.len()) && tried[0] >= ms(40), "{tried:?}");
        let pauses: Vec<Duration> = tried.windows(2).map(|two| two[1] - two[0]).collect();
        assert!(pauses[5..].iter().all(|pause| (ms(950)..ms(2_050)).contains(pause)), "{pauses:?}");
        node.fault(Fault::None);
        until("it is asked again", secs(3), || {
            renew().now_or_never();
            node.take_asked() > 0
        })
        .await;
        sleep(ms(5)).await;
        assert!(renew().await >= 3);
    });
}

/// A server with many keys takes longer to list its locks than it may take for an operation.
#[tokio::test(start_paused = true)]
async fn listing_the_locks_takes_its_time_and_no_node_counts_as_failed() {
    let nodes = nodes(3);
    let client = Peer::of(&nodes, 1);
    let guard = client.lock("a").lock().await.unwrap();
    assert_eq!(client.locks.list().await.unwrap().len(), 1);
    assert!(client.quorum.status().await.iter().all(|node| node.up));
    guard.release().await.unwrap();
}

/// The list is the first request after the node has rested, and does not wait for it.
#[tokio::test(start_paused = true)]
async fn a_list_that_leaves_a_node_out_does_not_keep_others_from_asking_it() {
    let nodes = nodes(3);
    let client = Peer::of(&nodes, 1);
    client.lock("a").lock().await.unwrap().release().await.unwrap();
    nodes[2].fault(Fault::Refuse);
    client.lock("a").lock().await.unwrap().release().await.unwrap();
    client.quorum.status().await;
    sleep(ms(200)).await;
    nodes[2].fault(Fault::None);
    client.locks.list().await.unwrap();
    sleep(ms(600)).await;
    assert!(client.quorum.status().await.iter().all(|node| node.up));
}

/// The caller gives up sooner than the dead node counts as failed.
#[tokio::test(start_paused = true)]
async fn a_silent_node_does_not_stop_a_client_with_a_short_op_timeout() {
    let nodes = nodes(3);
    Peer::of(&nodes, 1).lock("a").lock().await.unwrap().release().await.unwrap();
    nodes[2].fault(Fault::Hang);
    let lock = Peer::of(&nodes, 2).locks.lock("a").ttl(secs(5)).op_timeout(LIMIT / 2).timeout(secs(5)).await;
    assert!(lock.unwrap().is_held());
}

#[tokio::test(start_paused = true)]
async fn requests_share_one_reading_of_the_members_that_takes_longer_than_the_members_ttl() {
    let nodes = nodes(3);
    let client = Peer::knowing(&nodes, &nodes, 1, |builder| builder.members_ttl(ms(50)));
    warm_up(&client).await;
    client.delay(ms(100));
    sleep(secs(1)).await;
    let start = Instant::now();
    let names: Vec<String> = (0..40).map(|n| format!("lock {n}")).collect();
    let _guards = futures_util::future::join_all(names.iter().map(|name| try_lock(&client, name))).await;
    assert!(start.elapsed() < secs(2), "each request read the members: {:?}", start.elapsed());
}
