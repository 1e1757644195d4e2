//! Releases reach every node, and never end a newer hold.

use crate::*;

/// Whether no node has a holder or a waiter.
fn is_clear(nodes: &[Node], name: &str) -> bool {
    nodes.iter().all(|node| node.crowd(name) == (0, 0))
}

/// It fails if only those nodes are released that granted the request in time.
#[tokio::test(start_paused = true)]
async fn a_failed_attempt_is_released_at_nodes_that_answer_late_or_never() {
    for fault in [Fault::LoseReply, Fault::Late(ms(900))] {
        let nodes = nodes(5);
        let client = Peer::of(&nodes, 1);
        warm_up(&client).await;
        nodes[..3].iter().for_each(|node| _ = node.apply_now(&key("a"), &stranger(7, secs(9), 1)));
        nodes[4].fault(fault);
        assert!(client.lock("a").try_lock().await.unwrap().is_none());
        assert_eq!(nodes[3].crowd("a"), (0, 0));
        sleep(LIMIT).await;
        nodes[4].fault(Fault::None);
        sleep(secs(3)).await;
        assert!(is_clear(&nodes[3..], "a"), "{fault:?}: {:?}", nodes[4].record("a"));
    }

    // One node grants it within its time, but after the others have refused.
    let nodes = nodes(5);
    let client = Peer::of(&nodes, 1);
    warm_up(&client).await;
    nodes[..4].iter().for_each(|node| _ = node.apply_now(&key("a"), &stranger(7, secs(4), 1)));
    client.links[4].delay(ms(100));
    assert!(client.lock("a").try_lock().await.unwrap().is_none());
    until("the last one grants it", ms(120), || nodes[4].crowd("a").0 == 1).await;
    sleep(ms(300)).await;
    assert!(is_clear(&nodes[4..], "a"));
}

#[tokio::test(start_paused = true)]
async fn a_failed_attempt_does_not_wait_for_a_node_that_refuses_its_release() {
    let nodes = nodes(3);
    let client = Peer::of(&nodes, 1);
    warm_up(&client).await;
    nodes[..2].iter().for_each(|node| _ = node.apply_now(&key("a"), &stranger(7, secs(9), 1)));
    client.links[..2].iter().for_each(|link| link.delay(ms(20)));
    let (start, lock) = (Instant::now(), client.lock("a"));
    let refuse_after_the_grant = async {
        sleep(ms(15)).await;
        assert_eq!(nodes[2].crowd("a"), (1, 0));
        nodes[2].fault(Fault::Refuse);
    };
    assert!(tokio::join!(lock.try_lock(), refuse_after_the_grant).0.unwrap().is_none());
    assert!(start.elapsed() < LIMIT, "{:?}", start.elapsed());
    nodes[2].fault(Fault::None);
    until("the release is repeated", secs(2), || is_clear(&nodes[2..], "a")).await;
}

/// Otherwise the client's work grows with each second of an outage, and the nodes get all of it when they return.
#[tokio::test(start_paused = true)]
async fn the_attempts_of_a_release_do_not_pile_up_during_an_outage() {
    // The client and the quorum each repeat the release. If a node is silent, the later attempts also have a tombstone.
    for (fault, most) in [(Fault::Refuse, 2), (Fault::Hang, 3)] {
        let nodes = nodes(3);
        let client = Peer::of(&nodes, 1);
        let guard = client.locks.lock("a").ttl(LONGEST).await.unwrap();
        until("all nodes have it", secs(1), || nodes.iter().all(|node| node.crowd("a").0 == 1)).await;
        nodes.iter().for_each(|node| node.fault(fault));
        drop(guard);
        sleep(secs(6)).await;
        nodes.iter().for_each(|node| node.fault(Fault::None));
        sleep(secs(3)).await;
        assert!(is_clear(&nodes, "a"));
        for node in &nodes {
            let releases = node.take_done().iter().filter(|op| matches!(op, Op::Release(_))).count();
            assert!(releases <= most, "{fault:?}: {releases} releases");
        }
    }
}

/// Waits for a lock that only two of five nodes have free. So the request is granted there and released, again and again. Returns
/// the wait, and the one of these nodes where it is not queued.
async fn wait_for_a_majority(nodes: &[Node], lock: Lock) -> (tokio::task::JoinHandle<tenure::Result<Guard>>, usize) {
    nodes.iter().for_each(|node| _ = node.apply_now(&key("a"), &stranger(7, secs(600), 1)));
    let waiting = tokio::spawn(async move { lock.lock().timeout(secs(300)).await });
    until("it is queued", secs(1), || nodes.iter().any(|node| node.crowd("a").1 == 1)).await;
    let home = nodes.iter().position(|node| node.crowd("a").1 == 1).unwrap();
    let another = (home + 1) % 5;
    nodes[another].take_done();
    [home, another].into_iter().for_each(|node| _ = nodes[node].apply_now(&key("a"), &stranger_leaves(7)));
    (waiting, another)
}

/// It fails if all attempts of a request have the same id.
#[tokio::test(start_paused = true)]
async fn a_late_release_of_a_failed_attempt_does_not_end_the_next_one() {
    let nodes = nodes(5);
    let client = Peer::of(&nodes, 1);
    warm_up(&client).await;
    let (waiting, another) = wait_for_a_majority(&nodes, client.lock("a")).await;
    let is_released = || nodes[another].take_done().iter().any(|op| matches!(op, Op::Release(_)));
    until("an attempt has failed", secs(5), is_released).await;
    client.links[another].fault(Fault::LateReleases(ms(3_000)));
    sleep(ms(500)).await;
    client.links[another].fault(Fault::None);
    nodes.iter().for_each(|node| _ = node.apply_now(&key("a"), &stranger_leaves(7)));
    let guard = waiting.await.unwrap().unwrap();
    let all_hold_it = || nodes.iter().all(|node| node.crowd("a").0 == 1);
    until("all nodes have granted it", secs(4), all_hold_it).await;
    for _ in 0..4_000 {
        sleep(ms(1)).await;
        assert!(guard.is_held() && all_hold_it());
    }
}

/// It fails if an attempt gets the id of an earlier one, which the node still refuses.
#[tokio::test(start_paused = true)]
async fn a_request_goes_on_waiting_after_hundreds_of_failed_attempts() {
    let nodes = nodes(5);
    let client = Peer::knowing(&nodes, &nodes, 1, |builder| builder.longest_ttl(secs(600)));
    warm_up(&client).await;
    let lock = client.locks.lock("a").ttl(secs(600)).queue_ttl(secs(1)).build().unwrap();
    let (waiting, another) = wait_for_a_majority(&nodes, lock).await;
    // The client cannot know whether these attempts will still arrive, so it has them refused.
    nodes[another].fault(Fault::LoseReply);
    sleep(secs(1)).await;
    nodes[another].fault(Fault::None);
    let mut attempts = 0;
    while attempts < 600 {
        sleep(ms(100)).await;
        attempts += nodes[another].take_done().iter().filter(|op| matches!(op, Op::Acquire(_))).count();
        assert!(!waiting.is_finished(), "after {attempts} attempts");
    }
    nodes.iter().for_each(|node| _ = node.apply_now(&key("a"), &stranger_leaves(7)));
    drop(waiting.await.unwrap().unwrap());
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_wait_leaves_all_queues() {
    for cancel_at in [0, 5, 15, 25, 40, 260, 900] {
        let nodes = nodes(3);
        let (holder, client) = (Peer::of(&nodes, 1), Peer::of(&nodes, 2));
        let guard = try_lock(&holder, "a").await;
        client.delay(ms(20));
        let _ = tokio::time::timeout(ms(cancel_at), client.lock("a").lock()).await;
        until("nobody waits", secs(2), || nodes.iter().all(|node| node.crowd("a") == (1, 0))).await;
        guard.release().await.unwrap();
        sleep(ms(100)).await;
        assert!(is_clear(&nodes, "a"), "cancelled after {cancel_at} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn a_released_lock_is_free_at_all_nodes_and_forgotten_after_the_retention() {
    let nodes = nodes(5);
    let client = Peer::of(&nodes, 1);
    for i in 0..50 {
        let guard = try_lock(&client, &format!("lock {i}")).await;
        nodes[i % 5].fault(if i % 2 == 0 { Fault::LoseReply } else { Fault::Hang });
        let _ = guard.release().await;
        nodes[i % 5].fault(Fault::None);
        sleep(secs(2)).await;
    }
    sleep(secs(5)).await;
    assert!((0..50).all(|i| is_clear(&nodes, &format!("lock {i}"))));
    sleep(secs(130)).await;
    assert!(nodes.iter().all(|node| node.locks().is_empty()), "{:?}", nodes[0].locks());
}

#[tokio::test(start_paused = true)]
async fn a_release_succeeds_though_one_of_the_nodes_that_granted_the_lock_is_down() {
    let nodes = nodes(3);
    let guard = Peer::of(&nodes, 1).lock("a").lock().await.unwrap();
    let has_it = |node: &&Node| node.crowd("a").0 == 1;
    assert_eq!(nodes.iter().filter(has_it).count(), 2);
    nodes.iter().find(has_it).unwrap().fault(Fault::Refuse);
    guard.release().await.unwrap();
}

/// It fails if the background releases a node that has not answered yet: the process may end before.
#[test]
fn a_process_that_ends_after_its_release_leaves_nothing_at_a_slow_node() {
    seeds(30, |seed| async move {
        let nodes = nodes(3);
        let client = Peer::of(&nodes, seed);
        client.quorum.init().await.unwrap();
        warm_up(&client).await;
        client.delay(ms(2));
        client.links[seed as usize % 3].delay(ms(100));
        let guard = client.lock("a").lock().await.unwrap();
        // Here a request can overtake another one. On a connection it cannot.
        sleep(ms(50)).await;
        let start = Instant::now();
        guard.release().await.unwrap();
        assert!(start.elapsed() < ms(10), "it waits for the slow node: {:?}", start.elapsed());
        client.links.iter().for_each(|link| link.fault(Fault::Refuse));
        sleep(ms(200)).await;
        assert!(is_clear(&nodes, "a"));
    });
}

#[tokio::test(start_paused = true)]
async fn with_a_node_down_a_release_waits_for_all_that_the_next_request_needs() {
    let nodes = nodes(3);
    let client = Peer::of(&nodes, 1);
    warm_up(&client).await;
    nodes[0].fault(Fault::Refuse);
    client.links[2].delay(ms(30));
    for _ in 0..20 {
        client.lock("a").try_lock().await.unwrap().expect("it was released").release().await.unwrap();
        assert!(is_clear(&nodes[1..], "a"));
    }
}

/// Over a pool of connections, a release can overtake the request that gives the hold to a further node.
#[tokio::test(start_paused = true)]
async fn a_release_does_not_count_a_node_at_which_it_overtook_the_request() {
    let nodes = nodes(3);
    let client = Peer::of(&nodes, 1);
    let guard = try_lock(&client, "a").await;
    let last = nodes.iter().position(|node| node.crowd("a").0 == 0).unwrap();
    let (further, slow) = (&client.links[last], &client.links[(last + 1) % 3]);
    guard.release().await.unwrap();
    sleep(ms(10)).await;

    further.delay(ms(40));
    let guard = try_lock(&client, "a").await;
    sleep(ms(2)).await;
    further.delay(ms(0));
    slow.delay(ms(120));
    let slow_again = async {
        sleep(ms(4)).await;
        further.delay(ms(100));
    };
    tokio::join!(guard.release(), slow_again).0.unwrap();
    sleep(ms(40)).await;
    assert!(Peer::of(&nodes, 2).lock("a").try_lock().await.unwrap().is_some());
}

#[test]
fn with_a_node_down_a_task_that_drops_its_guard_finds_the_lock_free() {
    seeds(12, |seed| async move {
        let nodes = nodes(3);
        let client = Peer::of(&nodes, seed);
        warm_up(&client).await;
        nodes[seed as usize % 3].fault(Fault::Refuse);
        client.links.iter().zip(seed / 3..).for_each(|(link, n)| link.delay(ms(2 + 20 * (n % 2))));
        for _ in 0..20 {
            drop(client.lock("a").try_lock().await.unwrap().expect("nobody else wants it"));
        }
    });
}

/// The release of the first attempt fails. Before the background repeats it, the second attempt enters the lock as the same owner.
#[tokio::test(start_paused = true)]
async fn a_lock_is_free_after_its_release_though_an_earlier_attempt_could_not_be_undone() {
    for (count, outage) in [1, 3].into_iter().flat_map(|count| (7..40).map(move |steps| (count, ms(20 * steps)))) {
        let nodes = nodes(count);
        let client = Peer::of(&nodes, 1);
        warm_up(&client).await;
        let set = |fault| client.links.iter().for_each(|link| link.fault(fault));
        set(Fault::LoseReply);
        let faults = async {
            sleep(LIMIT / 2).await;
            set(Fault::Refuse);
            sleep(outage).await;
            set(Fault::None);
        };
        let (guard, ()) = tokio::join!(client.locks.owner("alice").lock("a").ttl(LONGEST).into_future(), faults);
        guard.unwrap().release().await.unwrap();
        let free = nodes.iter().filter(|node| node.crowd("a") == (0, 0)).count();
        assert!(free > count / 2, "{free} of {count} nodes are free after an outage of {outage:?}");
    }
}

/// The nodes answer a repeat of the request while its slow release is on the way.
#[tokio::test(start_paused = true)]
async fn a_repeated_request_does_not_make_its_release_report_a_loss() {
    let nodes = nodes(3);
    let client = Peer::of(&nodes, 1);
    let name = key("a");
    let request = stranger(1, secs(5), 0);
    granted(&client.quorum, &request).await;
    client.delay(ms(10));
    tokio::time::timeout(ms(1), client.quorum.apply(&name, &request)).await.unwrap_err();

    client.delay(ms(100));
    let release = Op::Release(tenure::record::Release { id: id(1), tombstone: secs(5), fence: 0 });
    let speed_up = async {
        sleep(ms(1)).await;
        client.delay(ms(1));
    };
    let (released, ()) = tokio::join!(client.quorum.apply(&name, &release), speed_up);
    assert_eq!(released.unwrap().outcome, Outcome::NotHeld { was: tenure::record::Role::Holder });
    sleep(ms(200)).await;
    assert!(nodes.iter().all(|node| node.crowd("a") == (0, 0)));
}
