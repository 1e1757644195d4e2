//! Crowds: the work for each grant does not grow with them, and holders come first.

use futures_util::future::join_all;
use tenure::record::{Entry, Record, Refusal};

use crate::*;

fn asked(nodes: &[Node]) -> usize {
    nodes.iter().map(Node::take_asked).sum()
}

/// The node in whose queue clients wait for that lock.
fn home(nodes: &[Node], name: &str) -> usize {
    let preferred = ring::ring(nodes, nodes.len(), 1).0.nodes_of(&key(name));
    nodes.iter().position(|node| preferred == [node.name()]).unwrap()
}

/// Each client takes the lock once. Its home answers last, as it does under load. Returns the number of operations.
async fn operations(is_ring: bool, clients: u64) -> usize {
    let (nodes, history) = (nodes(3), History::default());
    let mut locks = Vec::new();
    for seed in 1..=clients {
        let (client, links) = if is_ring {
            let (_, client, links) = ring::ring(&nodes, 3, seed);
            (client, links)
        } else {
            let peer = Peer::of(&nodes, seed);
            (peer.locks, peer.links)
        };
        let lock = client.lock("a").ttl(LONGEST).queue_ttl(LONGEST).build().unwrap();
        lock.lock().await.unwrap().release().await.unwrap();
        locks.push((lock, links));
    }
    let held = locks[0].0.lock().await.unwrap();
    let home = home(&nodes, "a");
    locks.iter().for_each(|(_, links)| links[home].delay(ms(8)));
    nodes.iter().for_each(|node| drop(node.take_done()));
    let all =
        join_all(locks.iter().map(async |(lock, _)| release(history.lock(lock, 1, secs(600)).await.unwrap()).await));
    let first = async {
        sleep(ms(200)).await;
        assert!(nodes[home].crowd("a").1 as u64 >= clients - 1, "waiters are queued, and do not poll");
        held.release().await.unwrap();
    };
    tokio::join!(all, first);
    nodes.iter().map(|node| node.take_done().len()).sum()
}

#[tokio::test(start_paused = true)]
#[ignore = "ci, weight 4: it needs much CPU time"]
async fn ten_times_the_waiting_clients_are_about_ten_times_the_work() {
    for is_ring in [false, true] {
        let (few, many) = (operations(is_ring, 20).await, operations(is_ring, 200).await);
        assert!(many <= 13 * few, "{few} operations for 20 clients, {many} for 200");
    }
}

/// A burst of requests makes some clients miss an answer of the home, and they queue at the next node.
#[test]
#[ignore = "ci, weight 4: it needs much CPU time"]
fn clients_that_missed_the_home_return_to_its_queue() {
    seeds(5, |seed| async move {
        let (nodes, history) = (nodes(3), History::default());
        let (peers, home): (Vec<_>, _) =
            ((0..40).map(|n| Peer::of(&nodes, 100 * seed + n)).collect(), home(&nodes, "a"));
        for peer in &peers {
            warm_up(peer).await;
            peer.delay(ms(1));
        }
        let held = try_lock(&peers[0], "a").await;
        peers[20..].iter().for_each(|peer| peer.links[home].fault(Fault::Hang));
        let all = join_all(peers.iter().map(async |peer| {
            for _ in 0..3 {
                release(history.lock(&peer.lock("a"), 1, secs(600)).await.unwrap()).await;
            }
        }));
        let first = async {
            sleep(secs(2)).await;
            assert!(nodes.iter().filter(|node| node.crowd("a").1 >= 15).count() == 2, "there are two queues");
            peers.iter().for_each(|peer| peer.links[home].fault(Fault::None));
            sleep(secs(3)).await;
            nodes.iter().for_each(|node| drop(node.take_done()));
            held.release().await.unwrap();
        };
        tokio::join!(all, first);
        let operations: usize = nodes.iter().map(|node| node.take_done().len()).sum();
        // A grant takes six operations, and each of twenty clients moves once.
        assert!(operations <= 8 * 3 * peers.len(), "{operations} operations");
    });
}

#[test]
#[ignore = "ci, weight 4: it needs much CPU time"]
fn readers_and_free_permits_are_never_refused_however_far_away_they_are() {
    seeds(4, |seed| async move {
        let (nodes, history) = (nodes(3 + seed as usize / 3 * 2), History::default());
        let end = Instant::now() + ms(500);
        let read = async |i: u64| {
            let client = Peer::of(&nodes, seed * 20 + i);
            client.delay(ms(if i == 0 { 20 } else { 2 }));
            let lock = if seed % 2 == 0 { client.locks.read("a") } else { client.locks.semaphore("a", 20) };
            let lock = lock.ttl(secs(5)).build().unwrap();
            while Instant::now() < end {
                release(history.try_lock(&lock, 12).await.unwrap().expect("nobody excludes it")).await;
            }
        };
        join_all((0..12).map(read)).await;
        sleep(ms(100)).await;
        history.try_lock(&Peer::of(&nodes, 999).lock("a"), 1).await.unwrap().expect("all have left");
    });
}

#[tokio::test(start_paused = true)]
async fn a_storm_of_cancelled_waits_makes_no_release_fail() {
    let nodes = nodes(3);
    let client = Peer::of(&nodes, 1);
    let held = join_all((0..20).map(async |i| try_lock(&client, &i.to_string()).await)).await;
    nodes.iter().for_each(|node| node.serve_in(Duration::from_micros(200)));
    asked(&nodes);
    let wait = |n: u128| {
        let lock = client.locks.lock((n % 20).to_string()).ttl(secs(5)).local_queue(false);
        tokio::spawn(async move { drop(lock.timeout(ms(50)).await) })
    };
    let waits: Vec<_> = (1..=10_000).map(wait).collect();
    for guard in held {
        sleep(ms(5)).await;
        guard.refresh().await.unwrap();
        guard.release().await.unwrap();
    }
    join_all(waits).await.into_iter().for_each(Result::unwrap);
    sleep(ms(500)).await;
    assert!(asked(&nodes) < 10_000, "most of them never reach a node");
    assert!(nodes.iter().all(|node| (0..20).all(|i| node.crowd(&i.to_string()) == (0, 0))));
}

#[tokio::test(start_paused = true)]
async fn a_holder_is_not_kept_from_nodes_that_failed_for_others() {
    let nodes = nodes(3);
    let client = Peer::of(&nodes, 1);
    granted(&client.quorum, &stranger(1, secs(5), 0)).await;
    nodes.iter().for_each(|node| node.fault(Fault::Refuse));
    for n in 2..5 {
        let error = client.quorum.apply(&key("b"), &stranger(n, secs(5), 0)).await.unwrap_err();
        assert!(error.to_string().contains("the test refuses"), "the cause is lost: {error}");
    }
    nodes.iter().for_each(|node| node.fault(Fault::None));
    client.quorum.apply(&key("a"), &stranger_leaves(1)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_full_queue_refuses_a_request_and_is_not_overtaken() {
    let nodes = nodes(3);
    let (client, home) = (Peer::of(&nodes, 1), &nodes[home(&nodes, "a")]);
    warm_up(&client).await;
    // The other nodes are free, as they are between two holders.
    _ = home.apply_now(&key("a"), &stranger(1, secs(5), 0));
    home.edit("a", |record| {
        let waiter = |n| Entry { id: id(n as u128), fence: 0, ..record.holders[0].clone() };
        record.queue = (2..=Record::MAX_REQUESTS).map(waiter).collect();
    });
    let op = Op::Acquire(Acquire { id: id(77_777), ttl: secs(5), queue_ttl: secs(1), ..request(1) });
    assert_eq!(client.quorum.apply(&key("a"), &op).await.unwrap().outcome, Outcome::Refused(Refusal::Full));
    sleep(ms(10)).await;
    assert_eq!(nodes.iter().map(|node| node.crowd("a").0).sum::<usize>(), 1);
}

#[tokio::test(start_paused = true)]
async fn many_locks_are_read_with_one_request_to_each_node() {
    for is_ring in [false, true] {
        let nodes = nodes(3);
        let store = if is_ring { ring::ring(&nodes, 3, 1).0 } else { Peer::of(&nodes, 1).quorum };
        let keys: Vec<_> = (1..=100).map(|n| key(&n.to_string())).collect();
        for (key, n) in keys.iter().zip(1..) {
            store.apply(key, &stranger(n, secs(5), 0)).await.unwrap();
        }
        sleep(ms(10)).await;
        asked(&nodes);
        nodes[0].fault(Fault::Refuse);
        for ((key, read), n) in keys.iter().zip(store.read_many(&keys).await).zip(1..) {
            let expected = (store.nodes_of(key) != ["node-0"]).then_some(id(n));
            assert_eq!(read.ok().map(|snapshot| snapshot.record.holders[0].id), expected);
        }
        assert_eq!(asked(&nodes), 3);
    }
}

/// A client with the default options, which holds twenty locks with a ttl of 3 s.
async fn holder_of_twenty(nodes: &[Node], node_timeout: Duration) -> (Peer, Vec<Guard>) {
    let options = |builder: QuorumBuilder| builder.node_timeout(node_timeout).members_ttl(secs(10));
    let client = Peer::knowing(nodes, nodes, 1, options);
    client.delay(ms(1));
    let held = join_all((0..20).map(async |i| client.locks.lock(i.to_string()).ttl(secs(3)).await.unwrap())).await;
    (client, held)
}

#[tokio::test(start_paused = true)]
async fn the_releases_of_a_crowd_of_queued_waiters_make_no_renewal_fail() {
    let nodes = nodes(3);
    let (client, held) = holder_of_twenty(&nodes, LIMIT).await;
    let wait = |n: u32| client.locks.lock((n % 20).to_string()).ttl(secs(5)).local_queue(false).into_future();
    let waits: Vec<_> = (0..1_000).map(|n| tokio::spawn(wait(n))).collect();
    sleep(ms(500)).await;
    nodes.iter().for_each(|node| node.serve_in(ms(1)));
    waits.iter().for_each(|wait| wait.abort());
    sleep(ms(5)).await;
    join_all(held.iter().map(Guard::refresh)).await.into_iter().for_each(Result::unwrap);
}

/// Each node needs a millisecond for each request, so the flood is more than the nodes can answer within the shorter timeout.
#[tokio::test(start_paused = true)]
#[ignore = "ci, weight 4: it needs much CPU time"]
async fn holders_and_a_flood_of_requests_outlast_a_pause_of_all_nodes() {
    for node_timeout in [secs(2), LIMIT] {
        let nodes = nodes(3);
        let (client, held) = holder_of_twenty(&nodes, node_timeout).await;
        // One request takes each node a second.
        sleep(ms(10)).await;
        nodes.iter().for_each(|node| node.serve_in(secs(1)));
        client.links.iter().cloned().for_each(|link| drop(tokio::spawn(async move { link.ping().await })));
        sleep(ms(3)).await;
        nodes.iter().for_each(|node| node.serve_in(ms(1)));
        let take = |n: u32| {
            let wait = client.locks.lock(format!("lock {n}")).ttl(LONGEST).timeout(secs(30));
            tokio::spawn(async move { _ = wait.await.unwrap().release().await })
        };
        join_all((0..1_500).map(take)).await.into_iter().for_each(Result::unwrap);
        assert!(held.iter().all(|guard| guard.state() != tenure::HoldState::Lost), "{node_timeout:?}");
    }
}
