//! Fences rise strictly, and none is granted twice, whatever the clocks say and the nodes forget.

use tenure::record::{Permits, Renew};

use crate::*;

/// Acquires and releases the lock, and checks the fence.
async fn cycle(history: &History, client: &Peer) -> u64 {
    let guard = history.lock(&client.lock("a"), 1, secs(20)).await.unwrap();
    let fence = guard.fence().get();
    release(guard).await;
    fence
}

/// A request to read, as a client sends it to a node.
fn reader(n: u128, fence: u64) -> Op {
    Op::Acquire(Acquire { id: id(n), permits: Permits::SHARED, ttl: secs(8), fence, ..request(n) })
}

/// It fails if a client proposes the latest fence of the nodes alone, if a node grants its last fence again, or if the client does
/// not need a majority for one fence.
#[test]
#[ignore = "ci, weight 4: it needs much CPU time"]
fn fences_rise_whatever_the_clients_clocks_say() {
    seeds(30, |seed| async move {
        let (nodes, history) = (nodes(5), History::default());
        let clients: Vec<Peer> = (0..3).map(|i| Peer::of(&nodes, seed * 10 + i)).collect();
        for (client, skew) in clients.iter().zip([0, -3_600_000_000, 3_600_000_000 - seed as i64 * 1_000]) {
            client.env.skew(skew);
        }
        for i in 0..40 {
            // Each time, another two nodes are missing.
            let draw = (seed as usize).wrapping_mul(31).wrapping_add(i * 7);
            nodes[draw % 5].fault(Fault::Refuse);
            nodes[draw / 5 % 5].fault(Fault::Hang);
            cycle(&history, &clients[(draw + i) % 3]).await;
            nodes.iter().for_each(|node| node.fault(Fault::None));
            sleep(ms(draw as u64 * 37 % 3_000)).await;
        }
        assert_eq!(history.grants(), 40);
    });
}

#[tokio::test(start_paused = true)]
async fn a_fence_that_nodes_refuse_as_too_old_is_raised_in_the_next_round() {
    let nodes = nodes(3);
    let client = Peer::of(&nodes, 1);
    cycle(&History::default(), &client).await;
    let rounds = client.quorum.rounds();
    let ahead = nodes[1].now() + 3_600_000_000;
    for (node, fence) in nodes[1..].iter().zip([ahead, ahead + 10]) {
        node.apply_now(&key("a"), &stranger(7, secs(1), fence));
        node.apply_now(&key("a"), &stranger_leaves(7));
    }
    let fence = cycle(&History::default(), &client).await;
    assert_eq!((fence, client.quorum.rounds() - rounds), (ahead + 12, 2));
    assert!(nodes.iter().all(|node| node.record("a").fence == fence));
}

/// Nodes report the request's own fence. They may have granted later ones to others since.
#[tokio::test(start_paused = true)]
async fn a_request_that_nodes_hold_under_different_old_fences_is_granted_under_a_new_one() {
    let nodes = nodes(3);
    let client = Peer::of(&nodes, 1);
    let old = nodes[0].now();
    for (i, node) in (0..).zip(&nodes) {
        node.apply_now(&key("a"), &reader(7, old + i));
        node.apply_now(&key("a"), &reader(8, old + 1_000));
    }
    sleep(ms(10)).await;
    let fence = granted(&client.quorum, &reader(7, old)).await;
    assert!(fence > old + 1_000, "{fence}");
}

/// Readers do not reach all nodes in the same order.
#[tokio::test(start_paused = true)]
async fn a_reader_that_a_node_has_under_an_older_fence_survives_the_failure_of_another_node() {
    let nodes = nodes(3);
    let client = Peer::of(&nodes, 1);
    let old = nodes[0].now();
    nodes[0].apply_now(&key("a"), &reader(7, old));
    nodes[0].apply_now(&key("a"), &reader(8, old + 2_000));
    for node in &nodes[1..] {
        node.apply_now(&key("a"), &reader(9, old + 1_000));
    }
    let fence = granted(&client.quorum, &reader(7, old)).await;
    assert_eq!(fence, old + 1_001);
    sleep(secs(1)).await;
    nodes[1].fault(Fault::Refuse);
    assert_eq!(granted(&client.quorum, &Op::Renew(Renew { id: id(7), ttl: secs(8), fence })).await, fence);
}

/// A client may hear late that it was granted the lock at its home. Then it proposes an old fence, when the nodes have already
/// forgotten the later ones.
#[tokio::test(start_paused = true)]
async fn an_old_fence_is_not_granted_after_a_later_one_that_nodes_forgot() {
    let nodes = nodes(3);
    let client = Peer::of(&nodes, 1);
    let old = nodes[0].now();
    sleep(secs(1)).await;
    let later = cycle(&History::default(), &client).await;
    sleep(LONGEST + secs(1)).await;
    let fence = granted(&client.quorum, &stranger(7, secs(8), old)).await;
    assert!(fence > later, "{fence} after {later}");
}

/// It fails if the readers refuse each other's fences without end.
#[test]
#[ignore = "ci, weight 4: it needs much CPU time"]
fn readers_that_come_at_once_all_get_the_lock() {
    seeds(10, |seed| async move {
        let (nodes, history) = (nodes(5), History::default());
        let tasks = (0..32).map(|i| {
            let (client, history) = (Peer::of(&nodes, seed * 100 + i), history.clone());
            client.delay(ms(5));
            tokio::spawn(async move {
                let lock = client.locks.read("a").ttl(secs(5)).build().unwrap();
                let guard = history.lock(&lock, 32, secs(4)).await.unwrap();
                sleep(secs(6)).await;
                assert!(guard.is_held());
            })
        });
        for task in tasks.collect::<Vec<_>>() {
            task.await.unwrap();
        }
    });
}

#[tokio::test(start_paused = true)]
async fn a_node_that_lost_its_data_has_no_vote_until_all_holds_that_it_knew_are_over() {
    let nodes = nodes(5);
    let (one, two) = (Peer::of(&nodes, 1), Peer::of(&nodes, 2));
    one.quorum.init().await.unwrap();
    nodes[3..].iter().for_each(|node| node.fault(Fault::Refuse));
    let mut held = Vec::new();
    for i in 0..10 {
        let lock = one.locks.lock(format!("lock {i}")).ttl(LONGEST).watchdog(false).build().unwrap();
        held.push(lock.try_lock().await.unwrap().unwrap());
    }
    let start = Instant::now();
    nodes[3..].iter().for_each(|node| node.fault(Fault::None));
    // Three nodes have the holds. One of them forgets, and one is silent. With a vote, the first would make a majority.
    nodes[2].restart_empty();
    nodes[0].fault(Fault::Hang);
    let history = History::default();
    let mut granted = std::collections::BTreeSet::new();
    while granted.len() < held.len() {
        for (i, held) in held.iter().enumerate() {
            let lock = two.locks.lock(format!("lock {i}")).ttl(secs(5)).build().unwrap();
            if let Ok(Some(guard)) = history.try_lock(&lock, 1).await {
                assert!(!held.is_held(), "lock {i} after {:?}", start.elapsed());
                granted.insert(i);
                release(guard).await;
            }
        }
        sleep(ms(100)).await;
        assert!(start.elapsed() < LONGEST + secs(5), "it gets no vote again");
    }
}

#[tokio::test(start_paused = true)]
async fn a_lock_of_a_new_quorum_is_waited_for_until_its_nodes_have_a_vote() {
    let nodes = nodes(3);
    nodes.iter().for_each(Node::restart_empty);
    let client = Peer::knowing(&nodes, &nodes, 1, |builder| builder.longest_ttl(secs(60)));
    let start = Instant::now();
    let _guard = client.lock("a").lock().await.unwrap();
    assert!((secs(60)..secs(63)).contains(&start.elapsed()), "{:?}", start.elapsed());
}

/// It fails if a node that lost its data votes as others do after the longest ttl: it does not know the last fence.
#[test]
fn a_node_that_lost_its_data_learns_the_last_fence_from_others() {
    seeds(20, |seed| async move {
        let (nodes, history) = (nodes(5), History::default());
        let (ahead, behind) = (Peer::of(&nodes, seed * 2), Peer::of(&nodes, seed * 2 + 1));
        ahead.env.skew(3_600_000_000);
        // Three nodes know the fence, and two of them forget it.
        nodes[3..].iter().for_each(|node| node.fault(Fault::Refuse));
        cycle(&history, &ahead).await;
        nodes[3..].iter().for_each(|node| node.fault(Fault::None));
        nodes[..2].iter().for_each(Node::restart_empty);
        sleep(LONGEST + secs(1)).await;
        match seed % 3 {
            0 => {
                nodes[2].fault(Fault::Hang);
                assert!(behind.lock("a").try_lock().await.is_err(), "no node that answers knows it");
                nodes[2].fault(Fault::None);
                sleep(secs(3)).await;
            }
            // One refuses the request, but still reports its last fence.
            1 => _ = nodes[4].apply_now(&key("a"), &stranger(9, secs(9), 1)),
            _ => {}
        }
        cycle(&history, &behind).await;
    });
}

/// Nodes restart with nothing or with old data, and their clocks jump.
#[test]
#[ignore = "ci, weight 4: it needs much CPU time"]
fn fences_rise_through_restarts() {
    seeds(30, |seed| async move {
        let (nodes, history) = (nodes(5), History::default());
        let clients: Vec<Peer> = (0..2).map(|i| Peer::of(&nodes, seed * 10 + i)).collect();
        // Less than the pause below, because no node remembers a fence for longer than the longest retention.
        clients[0].env.skew(30_000_000);
        let mut stale = nodes[0].snapshot();
        for i in 0..30 {
            let node = &nodes[(seed as usize + i * 3) % 5];
            match (seed as usize + i) % 4 {
                0 => node.restart_empty(),
                1 => stale = node.snapshot(),
                2 => node.restart_with(std::mem::take(&mut stale)),
                _ => node.skew(((i as i64 * 17) % 120 - 60) * 1_000_000),
            }
            cycle(&history, &clients[i % 2]).await;
            // So that no more than a minority forgets at a time.
            sleep(secs(51)).await;
        }
        assert_eq!(history.grants(), 30);
    });
}
