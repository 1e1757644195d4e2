//! How a wait ends if nodes stall or are down.

use tenure::{ErrorKind, Fallback};

use crate::*;

#[tokio::test(start_paused = true)]
async fn a_stall_beyond_the_limit_of_the_nodes_leaves_a_lock_busy_for_a_second() {
    for (timeout, expected) in [(1_900, ErrorKind::Timeout), (2_200, ErrorKind::Unavailable)] {
        let nodes = nodes(3);
        let _guard = try_lock(&Peer::of(&nodes, 1), "a").await;
        let waiter = tokio::spawn(Peer::of(&nodes, 2).locks.lock("a").ttl(secs(5)).timeout(ms(timeout)).into_future());
        sleep(ms(900)).await;
        for node in &nodes {
            node.fault(Fault::Hang);
        }
        assert_eq!(waiter.await.unwrap().unwrap_err().kind(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_semaphore_without_votes_sends_only_semaphores_to_their_fallback() {
    let nodes = nodes(3);
    let peer = Peer::of(&nodes, 1);
    warm_up(&peer).await;
    peer.delay(ms(20));
    nodes[0].fault(Fault::Refuse);
    let client = &peer.locks;
    let build =
        |lock: tenure::LockBuilder| lock.ttl(secs(5)).fallback(async |_, _| Ok(Fallback::Unlocked)).build().unwrap();
    for (second, falls_back) in [(client.lock("b"), false), (client.semaphore("c", 4), true)] {
        // One failure ends the first wait, and its handler uses up the time.
        let first = client.semaphore("a", 4).ttl(secs(5)).retry_every(0, ms(1)).fallback(async |_, _| {
            sleep(ms(500)).await;
            Ok(Fallback::Unlocked)
        });
        let taken = client.lock_all(&[first.build().unwrap(), build(second)]).timeout(ms(500)).await;
        assert_eq!(taken.is_ok(), falls_back, "{taken:?}");
        warm_up(&peer).await;
    }
}
