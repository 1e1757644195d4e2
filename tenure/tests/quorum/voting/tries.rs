//! A try that has won its home votes again.

use futures_util::future::join_all;

use crate::*;

/// The nodes with the lock's home first. Only the home gets the `queue_ttl` of a request.
async fn home_first(peer: &Peer, mut nodes: Vec<Node>) -> Vec<Node> {
    peer.lock("a").lock().await.unwrap().release().await.unwrap();
    let queues = |op: &Op| matches!(op, Op::Acquire(acquire) if acquire.queue_ttl == secs(1));
    nodes.sort_by_cached_key(|node| !node.take_done().iter().any(queues));
    nodes
}

#[test]
fn one_of_several_tries_gets_a_free_lock() {
    seeds(120, async |seed| {
        let nodes = nodes(if seed % 4 == 0 { 5 } else { 3 });
        let peers: Vec<_> = (0..3).map(|number| Peer::of(&nodes, 10 * seed + number)).collect();
        warm_up(&peers[0]).await;
        if seed % 2 == 1 {
            nodes[seed as usize % 3].fault(Fault::Refuse);
        }
        let distance = [1, 5, 20][seed as usize / 4 % 3];
        for peer in &peers {
            peer.locks.info("a").await.unwrap();
            warm_up(peer).await;
            for link in &peer.links {
                link.delay(ms(distance + peer.env.random_bits() as u64 % (distance / 2 + 2)));
            }
        }
        let tries = join_all(peers.iter().map(async |peer| peer.lock("a").try_lock().await.unwrap())).await;
        assert_eq!(tries.iter().flatten().count(), 1);
    });
}

#[tokio::test(start_paused = true)]
async fn a_try_of_a_lock_that_its_home_has_missed_says_busy_and_leaves_nothing() {
    for (distance, limit, others_fail, expected_rounds) in
        [(1, 2_000, false, 4), (40, 2_000, false, 4), (40, 150, false, 1), (100, 800, false, 1), (20, 2_000, true, 2)]
    {
        let nodes = nodes(3);
        let peer = Peer::of(&nodes, 1);
        let nodes = home_first(&peer, nodes).await;
        for node in &nodes[1..] {
            node.apply_now(&key("a"), &stranger(1, secs(5), 0));
        }
        peer.delay(ms(distance));
        nodes[0].take_done();

        let tried = tokio::spawn(peer.locks.lock("a").ttl(secs(5)).op_timeout(ms(limit)).try_lock());
        if others_fail {
            sleep(ms(distance + 10)).await;
            for node in &nodes[1..] {
                node.fault(Fault::Refuse);
            }
        }
        assert!(tried.await.unwrap().unwrap().is_none(), "{distance} ms");
        assert_eq!(nodes[0].crowd("a"), (0, 0));
        let rounds = nodes[0].take_done().iter().filter(|op| matches!(op, Op::Acquire(_))).count();
        assert_eq!(rounds, expected_rounds, "{distance} ms away, with a limit of {limit} ms");
    }
}
