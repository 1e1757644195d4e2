//! An owner that acquires a lock again, from another process, gets the same fence.

use tenure::record::Owner;

use crate::*;

/// A request of the owner from a client of its own. Returns the fence.
async fn enter(client: &Peer, n: u128) -> u64 {
    let owned = Acquire { id: id(n), ttl: secs(8), owner: Some(Owner::new("owner")), owner_limit: 9, ..request(n) };
    granted(&client.quorum, &Op::Acquire(owned)).await
}

/// A client that has read the members, and has another delay to each node, of up to 30 ms.
async fn far_away(nodes: &[Node], seed: u64) -> Peer {
    let client = Peer::of(nodes, seed);
    warm_up(&client).await;
    for (i, link) in client.links.iter().enumerate() {
        link.delay(ms((seed * 7 + i as u64 * 11) % 30));
    }
    client
}

/// It fails if the client proposes a new fence although a node has named the owner's, or if it does not wait for a slow node that
/// knows the owner.
#[test]
#[ignore = "ci, weight 4: it needs much CPU time"]
fn an_owner_gets_one_fence_whichever_nodes_are_slow_or_down() {
    seeds(600, |seed| async move {
        let nodes = nodes(5);
        let [first, second, third] = [0, 1, 2].map(|i| far_away(&nodes, seed * 3 + i));
        let (first, second, third) = (first.await, second.await, third.await);
        let n = seed as usize / 3;
        let (a, b) = (n % 5, (n % 5 + 1 + n / 5 % 4) % 5);
        let fence = match seed % 3 {
            0 => enter(&first, 1).await,
            // Only a bare majority knows the owner.
            1 => {
                [a, b].into_iter().for_each(|node| nodes[node].fault(Fault::Refuse));
                let fence = enter(&first, 1).await;
                [a, b].into_iter().for_each(|node| nodes[node].fault(Fault::None));
                fence
            }
            // One of the nodes that know it goes down.
            _ => {
                let fence = enter(&first, 1).await;
                let knowing: Vec<&Node> = nodes.iter().filter(|node| node.crowd("a").0 == 1).collect();
                knowing[n % knowing.len()].fault([Fault::Refuse, Fault::Hang][n % 2]);
                fence
            }
        };
        assert_eq!(enter(&second, 2).await, fence);
        assert_eq!(enter(&third, 3).await, fence);
    });
}

/// This is not guaranteed: of three nodes that know the owner only one answers, and it may know a failed attempt.
#[tokio::test(start_paused = true)]
async fn if_too_few_nodes_that_know_the_owner_answer_the_fence_is_a_later_one() {
    let nodes = nodes(5);
    let (first, again) = (far_away(&nodes, 1).await, far_away(&nodes, 2).await);
    nodes[3..].iter().for_each(|node| node.fault(Fault::Refuse));
    let fence = enter(&first, 1).await;
    nodes[3..].iter().for_each(|node| node.fault(Fault::None));
    nodes[..2].iter().for_each(|node| node.fault(Fault::Refuse));
    let later = enter(&again, 2).await;
    assert!(later > fence);
    assert_eq!(enter(&far_away(&nodes, 3).await, 3).await, later);
}

/// The same under load: a rival's failed attempt has left a later fence at the third node, and another node stalls.
#[tokio::test(start_paused = true)]
async fn if_one_of_two_nodes_that_know_the_fence_stalls_the_fence_is_a_later_one() {
    let nodes = nodes(3);
    let (first, again) = (far_away(&nodes, 1).await, far_away(&nodes, 2).await);
    nodes[2].fault(Fault::Refuse);
    let fence = enter(&first, 1).await;
    let rival = Acquire { id: id(7), fence: fence + 1, retention: LONGEST, ..request(7) };
    nodes[2].apply_now(&key("a"), &Op::Acquire(rival));
    nodes[2].apply_now(&key("a"), &stranger_leaves(7));
    nodes[2].fault(Fault::None);
    assert_eq!(enter(&again, 2).await, fence);

    nodes[1].fault(Fault::Hang);
    assert!(enter(&again, 3).await > fence + 1);
}

/// A request of the owner, who may have only one.
fn only_request(n: u128) -> Acquire {
    Acquire { id: id(n), ttl: secs(8), owner: Some(Owner::new("owner")), owner_limit: 1, ..request(n) }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_missed_a_release_does_not_put_the_owner_at_its_limit() {
    for behind in 0..3 {
        let nodes = nodes(3);
        let client = far_away(&nodes, 1).await;
        nodes[behind].apply_now(&key("a"), &Op::Acquire(only_request(1)));
        let guard = try_lock(&Peer::of(&nodes, 2), "a").await;
        let reply = client.quorum.apply(&key("a"), &Op::Acquire(only_request(2))).await.unwrap();
        assert!(matches!(reply.outcome, Outcome::Busy { .. }), "{reply:?}");
        guard.release().await.unwrap();
        granted(&client.quorum, &Op::Acquire(only_request(3))).await;
        let reply = client.quorum.apply(&key("a"), &Op::Acquire(only_request(4))).await.unwrap();
        assert_eq!(reply.outcome, Outcome::Refused(tenure::record::Refusal::OwnerLimit));
    }
}

/// A semaphore of two permits needs all three nodes. So one node can refuse an attempt that overtook the release of the last one.
#[test]
fn an_earlier_attempt_of_a_request_does_not_put_its_owner_at_its_limit() {
    seeds(12, |seed| async move {
        let nodes = nodes(3);
        let client = far_away(&nodes, seed).await;
        client.delay(ms(40));
        let permits = |count| tenure::record::Permits::new(count, 2).unwrap();
        let holder = Acquire { id: id(1), ttl: secs(2), permits: permits(2), ..request(1) };
        nodes[seed as usize % 3].apply_now(&key("a"), &Op::Acquire(holder));
        let op = Op::Acquire(Acquire { permits: permits(1), queue_ttl: secs(1), ..only_request(2) });
        loop {
            match client.quorum.apply(&key("a"), &op).await.unwrap().outcome {
                Outcome::Held { .. } => break,
                outcome => assert!(matches!(outcome, Outcome::Busy { .. }), "{outcome:?}"),
            }
        }
    });
}

#[tokio::test(start_paused = true)]
async fn an_owner_whose_other_requests_outbid_it_in_every_round_waits_and_sees_no_outage() {
    let nodes = nodes(3);
    let client = Peer::of(&nodes, 1);
    warm_up(&client).await;
    client.delay(ms(5));
    let owned = |n| Acquire { id: id(n), ttl: secs(1), owner: Some(Owner::new("owner")), owner_limit: 9, ..request(n) };
    let keep_outbidding = async {
        for lead in (1..500).map(|millis| millis * 1_000) {
            for (n, node) in (1..).zip(&nodes) {
                node.apply_now(&key("a"), &Op::Acquire(Acquire { fence: node.now() + lead + n as u64, ..owned(n) }));
            }
            sleep(ms(1)).await;
        }
    };

    let (name, waiter) = (key("a"), Op::Acquire(Acquire { queue_ttl: secs(1), ..owned(7) }));
    let ((), reply) = tokio::join!(keep_outbidding, client.quorum.apply(&name, &waiter));
    assert!(matches!(reply.unwrap().outcome, Outcome::Busy { .. }));
    granted(&client.quorum, &waiter).await;
}
