//! Only a majority vouches for a lease: one that has ended stays ended, and one that lasts survives a minority.

use tenure::{ErrorKind, Lease, Ticket};

use crate::*;

/// Each kind of lock, with a number of nodes of which one may be down.
pub(super) const KINDS: [(&str, usize); 3] = [("mutex", 3), ("reader", 3), ("semaphore", 5)];

pub(super) fn lock_of(client: &Peer, kind: &str) -> Lock {
    let lock = match kind {
        "reader" => client.locks.read("a"),
        "semaphore" => client.locks.semaphore("a", 2),
        _ => client.locks.lock("a"),
    };
    lock.ttl(secs(5)).build().unwrap()
}

/// Ends the process as far as the nodes can tell.
pub(crate) fn exit(client: &Peer) {
    client.links.iter().for_each(|link| link.fault(Fault::Refuse));
}

/// What `tenure extend` does, in a process of its own.
async fn extend(nodes: &[Node], ticket: &Ticket, term: Duration) -> tenure::Result<Lease> {
    let client = Peer::of(nodes, 99);
    let extended = async {
        let mut lease = client.locks.resume(ticket.clone()).await?;
        lease.extend(term).await.map(|()| lease)
    };
    let extended = extended.await;
    exit(&client);
    extended
}

fn entries(nodes: &[Node]) -> usize {
    nodes.iter().map(|node| node.crowd("a")).map(|(holders, waiters)| holders + waiters).sum()
}

/// Only that node hears of an extension.
pub(super) fn extend_at(node: &Node) {
    let until = node.now() + LONGEST.as_micros() as u64;
    node.edit("a", |record| {
        record.holders[0].until = until;
        record.expires = record.expires.max(until);
    });
}

#[tokio::test(start_paused = true)]
async fn a_lease_that_has_ended_stays_ended_though_one_node_still_has_it() {
    for (kind, n) in KINDS {
        for is_released in [false, true] {
            for operation in ["resume", "refresh", "release", "guard"] {
                let case = format!("{operation} of a {kind}, released: {is_released}");
                let nodes = nodes(n);
                let (client, other) = (Peer::of(&nodes, 1), Peer::of(&nodes, 2));
                let mut lease = lock_of(&client, kind).lease(secs(6)).await.unwrap();
                sleep(ms(100)).await;
                if is_released {
                    other.links[0].fault(Fault::Refuse);
                    other.locks.resume(lease.ticket().clone()).await.unwrap().release().await.unwrap();
                    sleep(secs(2)).await;
                } else {
                    extend_at(&nodes[0]);
                    sleep(secs(6)).await;
                }
                assert_eq!(entries(&nodes), 1, "{case}");
                let (ticket, left_over) = (lease.ticket().clone(), nodes[0].record("a").holders);
                let error = match operation {
                    "resume" => extend(&nodes, lease.ticket(), secs(5)).await.map(drop),
                    "refresh" => lease.refresh().await,
                    "release" => lease.release().await,
                    _ => lease.into_guard().refresh().await,
                };
                assert_eq!(error.map_err(|error| error.kind()), Err(ErrorKind::Lost), "{case}");
                sleep(ms(100)).await;
                if matches!(operation, "resume" | "refresh") {
                    // Only a release may remove it.
                    assert_eq!((entries(&nodes), nodes[0].record("a").holders), (1, left_over), "{case}");
                } else {
                    assert_eq!(entries(&nodes), 0, "{case}");
                }
                assert_eq!(extend(&nodes, &ticket, secs(5)).await.unwrap_err().kind(), ErrorKind::Lost, "{case}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_lease_that_has_ended_does_not_queue_behind_a_later_holder() {
    let nodes = nodes(3);
    let mut lease = Peer::of(&nodes, 1).lock("a").lease(secs(1)).await.unwrap();
    sleep(ms(100)).await;
    extend_at(&nodes[0]);
    sleep(secs(1)).await;
    let later = try_lock(&Peer::of(&nodes, 2), "a").await;
    assert_eq!(extend(&nodes, lease.ticket(), LONGEST).await.unwrap_err().kind(), ErrorKind::Lost);
    assert!(nodes[1..].iter().all(|node| node.crowd("a") == (1, 0)), "it is in no queue");
    assert_eq!(lease.release().await.unwrap_err().kind(), ErrorKind::Lost);
    assert!(nodes.iter().all(|node| node.crowd("a") == (1, 0)), "the later holder has all nodes");
    later.release().await.unwrap();
    assert_eq!(entries(&nodes), 0);
}

/// The same answers would come for a lease that was released while the second node was down.
#[tokio::test(start_paused = true)]
async fn a_lease_is_unavailable_and_unchanged_while_a_majority_neither_has_nor_lacks_it() {
    for has_forgotten in [false, true] {
        let nodes = nodes(3);
        let client = Peer::of(&nodes, 1);
        client.quorum.init().await.unwrap();
        client.links[2].fault(Fault::Refuse);
        let lease = client.lock("a").lease(secs(5)).await.unwrap();
        exit(&client);
        if has_forgotten {
            nodes[0].restart_empty()
        } else {
            nodes[0].fault(Fault::Refuse)
        }
        let before = nodes[1].record("a").holders;
        let error = extend(&nodes, lease.ticket(), LONGEST).await.unwrap_err();
        assert!(error.kind() == ErrorKind::Unavailable && error.to_string().contains("node-0"), "{error}");
        assert_eq!((nodes[1].record("a").holders, nodes[2].crowd("a")), (before, (0, 0)));
        if !has_forgotten {
            nodes[0].fault(Fault::None);
            extend(&nodes, lease.ticket(), LONGEST).await.unwrap();
            assert_eq!(entries(&nodes), 3);
        }
    }
}

/// It fails if the nodes that did not have to vote get the lease only in the background.
#[tokio::test(start_paused = true)]
async fn a_lease_survives_any_one_node_though_its_process_ends_at_once() {
    for (kind, n) in KINDS {
        for down in 0..n {
            let nodes = nodes(n);
            let client = Peer::of(&nodes, 1);
            client.delay(ms(2));
            let lease = lock_of(&client, kind).lease(secs(5)).await.unwrap();
            exit(&client);
            nodes[down].fault(Fault::Hang);
            extend(&nodes, lease.ticket(), LONGEST).await.unwrap();
            Peer::of(&nodes, 2).locks.resume(lease.ticket().clone()).await.unwrap().release().await.unwrap();
        }
    }
}

/// In the end no node has the lease under the fence of its ticket.
#[tokio::test(start_paused = true)]
async fn a_lease_survives_a_rolling_restart_without_data_while_others_take_the_empty_nodes() {
    let nodes = nodes(3);
    let (client, other) = (Peer::of(&nodes, 1), Peer::of(&nodes, 2));
    let lease = client.lock("a").lease(LONGEST).await.unwrap();
    exit(&client);
    let waiting = tokio::spawn(other.lock("a").lock().into_future());
    for node in &nodes {
        node.restart_empty();
        for _ in 0..4 {
            assert!(Peer::of(&nodes, 3).lock("a").try_lock().await.unwrap().is_none());
            sleep(secs(3)).await;
            assert_eq!(extend(&nodes, lease.ticket(), LONGEST).await.unwrap().fence(), lease.fence());
        }
    }
    assert!(!waiting.is_finished());
    Peer::of(&nodes, 4).locks.resume(lease.ticket().clone()).await.unwrap().release().await.unwrap();
    assert!(waiting.await.unwrap().unwrap().fence() > lease.fence());
}

/// It fails if the process that was granted a lease goes on asking a node for it, whatever the others say.
#[tokio::test(start_paused = true)]
async fn a_node_that_was_down_does_not_get_a_lease_that_another_process_has_released() {
    let nodes = nodes(3);
    let (client, other) = (Peer::of(&nodes, 1), Peer::of(&nodes, 2));
    client.quorum.init().await.unwrap();
    nodes[2].fault(Fault::Refuse);
    let lease = client.lock("a").lease(LONGEST).await.unwrap();
    other.locks.resume(lease.ticket().clone()).await.unwrap().release().await.unwrap();
    exit(&other);
    nodes[2].fault(Fault::None);
    for _ in 0..10 {
        sleep(secs(1)).await;
        assert_eq!(entries(&nodes), 0);
    }
}

/// The process was paused between the check of its deadline and the renewal.
#[tokio::test(start_paused = true)]
async fn a_late_renewal_of_a_guard_does_not_bring_back_its_hold() {
    let nodes = nodes(3);
    let client = Peer::of(&nodes, 1);
    let fence = granted(&client.quorum, &stranger(7, secs(1), 0)).await;
    sleep(ms(100)).await;
    extend_at(&nodes[0]);
    sleep(secs(1)).await;
    let renewal = Op::Renew(tenure::record::Renew { id: id(7), ttl: secs(5), fence });
    let outcome = client.quorum.apply(&key("a"), &renewal).await.unwrap().outcome;
    assert!(matches!(outcome, Outcome::NotHeld { .. }), "{outcome:?}");
    assert_eq!(entries(&nodes), 0);
}

#[tokio::test(start_paused = true)]
async fn the_rest_of_an_ended_lease_at_one_node_keeps_no_waiter_from_the_lock() {
    for (kind, n) in KINDS {
        for node in 0..n {
            let nodes = nodes(n);
            let [client, first, second] = [1, 2, 3].map(|seed| Peer::of(&nodes, seed));
            let lease = lock_of(&client, kind).lease(secs(2)).await.unwrap();
            sleep(ms(100)).await;
            extend_at(&nodes[node]);
            let _other_permit =
                if kind == "semaphore" { lock_of(&client, kind).try_lock().await.unwrap() } else { None };
            let wait = async |waiter: &Peer| {
                let lock = if kind == "semaphore" { waiter.locks.semaphore("a", 2) } else { waiter.locks.lock("a") };
                let guard = lock.ttl(secs(5)).queue_ttl(secs(1)).timeout(secs(5)).await;
                let guard = guard.unwrap_or_else(|error| panic!("a {kind} at node {node}: {error}"));
                assert!(!lease.is_held() && guard.fence() > lease.fence());
            };
            tokio::join!(wait(&first), wait(&second));
        }
    }
}
