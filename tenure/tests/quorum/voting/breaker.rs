//! A breaker around a store with several nodes.

use tenure::store::{Breaker, BreakerState};

use crate::*;

#[tokio::test(start_paused = true)]
async fn a_breaker_refuses_only_the_locks_of_the_failing_node() {
    for dead in 0..3 {
        let nodes = nodes(3);
        let (ring, ..) = ring::ring(&nodes, 3, 1);
        let breaker = Breaker::builder(Arc::new(ring.clone())).failures(2).cool_down(secs(60));
        let breaker = breaker.env(Env::simulated(2)).build().unwrap();
        let at =
            |node: &Node| (0..99).map(|i| key(&i.to_string())).find(|key| ring.nodes_of(key) == [node.name()]).unwrap();
        let (failing, healthy) = (at(&nodes[dead]), at(&nodes[(dead + 1) % 3]));
        nodes[dead].fault(Fault::Refuse);
        for n in 1..=2 {
            breaker.apply(&failing, &stranger(n, secs(1), 0)).await.unwrap_err();
            breaker.scan().await.unwrap_err();
        }
        breaker.apply(&healthy, &stranger(3, secs(1), 0)).await.unwrap();
        assert_eq!(breaker.state_of(&healthy), BreakerState::Closed);
        assert!(matches!(breaker.state(), BreakerState::Open { .. }));

        let is_refused = |error: &tenure::Error| error.to_string().contains("circuit breaker");
        let read = breaker.read_many(&[failing.clone(), healthy.clone()]).await;
        assert!(read[0].as_ref().is_err_and(is_refused), "{read:?}");
        assert_eq!(read[1].as_ref().unwrap().record.holders.len(), 1);
        let notes = breaker.note_store().unwrap();
        assert!(is_refused(&notes.get(&failing).await.unwrap_err()));
        assert_eq!(notes.get(&healthy).await.unwrap(), None);
    }
}

#[tokio::test(start_paused = true)]
async fn a_semaphore_opens_a_breaker_only_if_a_mutex_lacks_votes_too() {
    let nodes = nodes(3);
    let peer = Peer::of(&nodes, 1);
    let breaker = Breaker::builder(Arc::new(peer.quorum.clone())).env(peer.env.clone()).build().unwrap();
    let client = Client::builder(Arc::new(breaker.clone())).env(peer.env.clone()).ttl(secs(5)).build().unwrap();
    let guard = client.semaphore("a", 4).await.unwrap();
    for (node, stays_closed) in nodes.iter().zip([true, false]) {
        node.fault(Fault::Refuse);
        for _ in 0..10 {
            guard.refresh().await.unwrap_err();
        }
        for _ in 0..10 {
            client.semaphore("a", 4).try_lock().await.unwrap_err();
        }
        assert_eq!(breaker.state() == BreakerState::Closed, stays_closed);
    }
}
