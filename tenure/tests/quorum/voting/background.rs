//! The nodes that have not granted a lock at first are asked in the background until they have it, but never after its release.

use crate::*;

fn holders(nodes: &[Node], name: &str) -> usize {
    nodes.iter().filter(|node| node.crowd(name).0 == 1).count()
}

async fn until_all_hold(nodes: &[Node]) {
    until("all nodes have it", secs(5), || holders(nodes, "a") == nodes.len()).await;
}

/// This node has granted the lock before, under a fence of the next hour.
fn set_fence_ahead(node: &Node) {
    node.apply_now(&key("a"), &stranger(7, secs(1), node.now() + 3_600_000_000));
    node.apply_now(&key("a"), &stranger_leaves(7));
}

#[tokio::test(start_paused = true)]
async fn a_hold_that_a_bare_majority_granted_survives_the_loss_of_others() {
    let nodes = nodes(5);
    let client = Peer::of(&nodes, 1);
    client.quorum.init().await.unwrap();
    nodes[3..].iter().for_each(|node| node.fault(Fault::Refuse));
    let guard = try_lock(&client, "a").await;
    assert_eq!(holders(&nodes, "a"), 3);
    nodes[3..].iter().for_each(|node| node.fault(Fault::None));
    until_all_hold(&nodes).await;
    nodes[..2].iter().for_each(|node| node.fault(Fault::Hang));
    sleep(secs(20)).await;
    assert!(guard.is_held());
    let fence = guard.fence().get();
    assert!(nodes[2..].iter().all(|node| node.record("a").holders[0].fence == fence));
    guard.release().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_node_with_a_later_fence_counts_for_renewals() {
    let nodes = nodes(3);
    let client = Peer::of(&nodes, 1);
    client.quorum.init().await.unwrap();
    set_fence_ahead(&nodes[2]);
    nodes[2].fault(Fault::Refuse);
    let guard = try_lock(&client, "a").await;
    let fence = guard.fence();
    nodes[2].fault(Fault::None);
    until_all_hold(&nodes).await;
    nodes[0].fault(Fault::Hang);
    sleep(secs(20)).await;
    assert!(guard.is_held() && guard.fence() == fence);
    nodes[0].fault(Fault::None);
    guard.release().await.unwrap();
    assert!(try_lock(&client, "a").await.fence() > fence);
}

#[tokio::test(start_paused = true)]
async fn a_hold_survives_the_restart_of_all_nodes_one_after_the_other() {
    let nodes = nodes(3);
    let client = Peer::of(&nodes, 1);
    let guard = try_lock(&client, "a").await;
    for node in &nodes {
        node.restart_empty();
        sleep(LONGEST + secs(2)).await;
        assert!(guard.is_held() && holders(&nodes, "a") == 3);
    }
    nodes[..2].iter().for_each(Node::restart_empty);
    let loss = tokio::time::timeout(secs(6), guard.lost()).await;
    assert!(loss.is_ok(), "two of three have no vote");
}

/// It fails if a release does not wait for a background request, or does not undo it.
#[test]
fn a_background_request_does_not_bring_back_a_released_hold() {
    seeds(60, |seed| async move {
        let nodes = nodes(3);
        let client = Peer::of(&nodes, seed);
        client.quorum.init().await.unwrap();
        nodes[2].fault(Fault::Refuse);
        let lock = client.locks.lock("a").ttl(LONGEST).watchdog(false).build().unwrap();
        let guard = Arc::new(lock.try_lock().await.unwrap().unwrap());
        sleep(secs(2)).await;
        nodes[2].fault(Fault::None);
        client.delay(ms(20));
        let refreshing = {
            let guard = guard.clone();
            tokio::spawn(async move { guard.refresh().await })
        };
        // By now the background request is under way or answered. Or its answer gets lost, or it arrives late.
        sleep(ms(seed)).await;
        let fault = [Fault::None, Fault::LoseReply, Fault::Late(ms(400))][seed as usize % 3];
        client.links[2].fault(fault);
        refreshing.await.unwrap().unwrap();
        release(guard).await;
        sleep(ms(500)).await;
        client.links[2].fault(Fault::None);
        sleep(secs(2)).await;
        assert_eq!(holders(&nodes, "a"), 0, "{fault:?}");
    });
}

/// It fails if a renewal reports the time that is left at one node: another one may have granted the lock earlier.
#[test]
fn a_lease_is_certain_for_no_longer_than_enough_nodes_have_it() {
    seeds(30, |seed| async move {
        let nodes = nodes([3, 5][seed as usize % 2]);
        let clients = [Peer::of(&nodes, seed * 2), Peer::of(&nodes, seed * 2 + 1)];
        clients[0].quorum.init().await.unwrap();
        clients.iter().for_each(|client| client.delay(ms(5)));
        let late = &nodes[seed as usize % nodes.len()];
        late.fault(Fault::Refuse);
        let start = Instant::now();
        let lease = clients[0].lock("a").lease(secs(5)).await.unwrap();
        late.fault(Fault::None);
        let mut resumed = Vec::new();
        for time in [2, 1] {
            sleep(secs(time)).await;
            resumed.push(clients[0].locks.resume(lease.ticket().clone()).await.unwrap());
        }
        assert!(resumed.iter().all(|lease| start.elapsed() + lease.remaining() > ms(4_930)), "{resumed:?}");
        let guard = clients[1].lock("a").lock().await.unwrap();
        assert!(!resumed.iter().any(tenure::Lease::is_held), "{resumed:?} beside {guard:?}");
    });
}

/// It fails if the other nodes are asked only with the first renewal.
#[test]
fn all_nodes_hold_the_lock_right_after_the_grant_so_that_one_wrong_clock_does_no_harm() {
    seeds(60, |seed| async move {
        let n = seed as usize;
        let nodes = nodes([3, 5][n % 2]);
        let clients: Vec<Peer> = (0..3).map(|i| Peer::of(&nodes, seed * 3 + i)).collect();
        let owned = |client: &Peer| client.locks.owner("me").lock("a").ttl(secs(5)).reentrant(2).build().unwrap();
        warm_up(&clients[0]).await;
        warm_up(&clients[1]).await;
        clients.iter().for_each(|client| client.delay(ms(10)));
        if n % 4 == 3 {
            nodes[n % nodes.len()].restart_empty();
        }
        let start = Instant::now();
        let (guard, before) = match n / 4 % 3 {
            // The lock is free.
            0 => {
                let guard = clients[0].lock("a").lock().await.unwrap();
                assert!(start.elapsed() <= ms(43), "it waits for the other nodes: {:?}", start.elapsed());
                (guard, None)
            }
            // A waiter gets it from the last holder.
            1 => {
                let before = clients[1].lock("a").lock().await.unwrap();
                let waiting = tokio::spawn(clients[0].lock("a").lock().into_future());
                until("it waits", secs(1), || nodes.iter().any(|node| node.crowd("a").1 == 1)).await;
                before.release().await.unwrap();
                (waiting.await.unwrap().unwrap(), None)
            }
            // Its owner has it already.
            _ => {
                let before = owned(&clients[1]).lock().await.unwrap();
                (owned(&clients[0]).lock().await.unwrap(), Some(before))
            }
        };
        sleep(ms(100)).await;
        for node in &nodes {
            let fences: Vec<u64> = node.record("a").holders.iter().map(|holder| holder.fence).collect();
            assert_eq!(fences, vec![guard.fence().get(); 1 + usize::from(before.is_some())], "{}", node.name());
        }
        nodes[n / 2 % nodes.len()].skew(60_000_000);
        assert!(clients[2].lock("a").try_lock().await.unwrap().is_none());
        assert!(guard.is_held());
    });
}

/// A lease has no renewals that would ask the node again.
#[test]
fn a_node_that_failed_at_the_grant_holds_a_lease_soon_after_it_is_back() {
    seeds(36, |seed| async move {
        let nodes = nodes(3);
        let clients = [Peer::of(&nodes, seed * 2), Peer::of(&nodes, seed * 2 + 1)];
        clients[0].quorum.init().await.unwrap();
        warm_up(&clients[0]).await;
        clients.iter().for_each(|client| client.delay(ms(5)));
        let (n, faults) = (seed as usize, [Fault::Refuse, Fault::Hang, Fault::LoseReply, Fault::Late(secs(3))]);
        let fault = faults[n / 3 % 4];
        nodes[n % 3].fault(fault);
        warm_up(&clients[0]).await;
        let mut lease = clients[0].lock("a").lease(LONGEST).await.unwrap();
        sleep(secs(1)).await;
        nodes[n % 3].fault(Fault::None);
        until_all_hold(&nodes).await;
        nodes[(n + 1) % 3].skew(60_000_000);
        assert!(clients[1].lock("a").try_lock().await.unwrap().is_none(), "{fault:?}");
        // It may fail: by its clock, one node has no holder any more.
        let _ = lease.release().await;
        sleep(secs(5)).await;
        assert_eq!(holders(&nodes, "a"), 0, "{fault:?}");
    });
}

#[tokio::test(start_paused = true)]
async fn a_node_that_is_down_is_asked_seldom_and_only_while_the_lock_is_held() {
    let nodes = nodes(3);
    let client = Peer::of(&nodes, 1);
    client.quorum.init().await.unwrap();
    nodes[2].fault(Fault::Refuse);
    for i in 0..100 {
        let mut lease = client.lock(&format!("lock {i}")).lease(LONGEST).await.unwrap();
        if i % 2 == 0 {
            lease.release().await.unwrap();
        }
    }
    nodes[2].take_asked();
    sleep(LONGEST).await;
    assert!(nodes[2].take_asked() < 20, "for all locks together");
    sleep(secs(5)).await;
    nodes[2].take_asked();
    sleep(secs(30)).await;
    assert_eq!(nodes[2].take_asked(), 0);
}

/// It fails if a client that has only the ticket needs a majority of nodes with the same fence.
#[tokio::test(start_paused = true)]
async fn a_lease_is_resumed_though_one_node_is_down_and_another_has_a_later_fence() {
    for down in 0..2 {
        let nodes = nodes(3);
        let clients = [Peer::of(&nodes, 1), Peer::of(&nodes, 2)];
        clients[0].quorum.init().await.unwrap();
        set_fence_ahead(&nodes[2]);
        nodes[2].fault(Fault::Refuse);
        let lease = clients[0].lock("a").lease(secs(5)).await.unwrap();
        nodes[2].fault(Fault::None);
        sleep(secs(1)).await;
        clients[0].locks.resume(lease.ticket().clone()).await.unwrap();
        until_all_hold(&nodes).await;
        nodes[down].fault(Fault::Hang);
        let mut resumed = clients[1].locks.resume(lease.ticket().clone()).await.unwrap();
        resumed.refresh().await.unwrap();
        assert_eq!((resumed.fence(), resumed.is_held()), (lease.fence(), true));
    }
}

/// A node without a vote answers, and so has no error.
#[tokio::test(start_paused = true)]
async fn the_error_of_a_renewal_names_each_node_and_its_reason() {
    let nodes = nodes(3);
    let client = Peer::of(&nodes, 1);
    let guard = client.locks.lock("a").ttl(LONGEST).watchdog(false).build().unwrap().lock().await.unwrap();
    sleep(ms(100)).await;
    nodes[..2].iter().for_each(Node::restart_empty);
    let error = guard.refresh().await.unwrap_err().to_string();
    assert!(error.contains("renew the lock: node-0, node-1: has no vote"), "{error}");
}
