//! A short hold is released while its copy at the third node is still unanswered.

use crate::*;

/// How many milliseconds an operation takes to arrive, and how many its answer takes.
type Times = [u64; 2];

/// Holds a lock for 10 ms, checks that no node keeps an entry, and returns how many releases the third node gets. The
/// other nodes answer the release after `others` ms, which is about when the call returns.
async fn releases_at_third_node(copy: Times, release: Times, others: u64) -> usize {
    let nodes = nodes(3);
    let client = Peer::of(&nodes, 1);
    warm_up(&client).await;
    sleep(ms(100)).await;
    let last = client.quorum.nodes_of(&key("a")).pop().unwrap();
    let third = nodes.iter().position(|node| node.name() == last).unwrap();
    for (node, link) in client.links.iter().enumerate() {
        let times = if node == third { [copy, release] } else { [[0, 0], [0, others]] };
        link.timetable(&times.map(|times| times.map(ms)));
    }
    nodes[third].take_done();

    let guard = client.locks.lock("a").ttl(LONGEST).await.unwrap();
    sleep(ms(10)).await;
    guard.release().await.unwrap();
    sleep(secs(3)).await;
    for node in &nodes {
        assert_eq!(node.crowd("a"), (0, 0), "copy {copy:?}, release {release:?}, others {others}");
    }
    nodes[third].take_done().iter().filter(|op| matches!(op, Op::Release(_))).count()
}

#[tokio::test(start_paused = true)]
async fn a_release_that_follows_the_copy_is_sent_once() {
    assert_eq!(releases_at_third_node([0, 50], [0, 80], 150).await, 1);
}

#[tokio::test(start_paused = true)]
async fn a_release_that_reports_a_missed_copy_is_sent_again() {
    assert_eq!(releases_at_third_node([50, 0], [0, 80], 150).await, 2);
}

#[tokio::test(start_paused = true)]
async fn a_release_that_is_unanswered_when_the_call_returns_is_sent_again() {
    assert_eq!(releases_at_third_node([50, 0], [0, 200], 100).await, 2);
}

/// A late "busy" from the first round makes the client send a copy to a node that has granted the second round.
#[tokio::test(start_paused = true)]
async fn a_release_that_finds_an_earlier_vote_and_overtakes_the_copy_is_sent_again() {
    let nodes = nodes(3);
    let client = Peer::of(&nodes, 1);
    warm_up(&client).await;
    sleep(ms(100)).await;
    assert_eq!(client.quorum.nodes_of(&key("a")), ["node-0", "node-1", "node-2"]);

    // The second node outbids the first round, and the third is busy during it.
    let outbidding = Acquire { id: id(7), fence: nodes[1].now() + 1_000_000, retention: LONGEST, ..request(7) };
    nodes[1].apply_now(&key("a"), &Op::Acquire(outbidding));
    nodes[1].apply_now(&key("a"), &stranger_leaves(7));
    nodes[2].apply_now(&key("a"), &stranger(8, ms(4), 1));
    let timetables: [&[Times]; 3] =
        [&[[0, 0], [0, 0], [0, 200]], &[[0, 0], [0, 100], [0, 200]], &[[0, 60], [0, 0], [80, 0], [0, 120]]];
    for (link, timetable) in client.links.iter().zip(timetables) {
        link.timetable(&Vec::from_iter(timetable.iter().map(|times| times.map(ms))));
    }
    nodes[2].take_done();

    let guard = try_lock(&client, "a").await;
    sleep(ms(130)).await;
    guard.release().await.unwrap();
    sleep(secs(1)).await;
    let is_release = Vec::from_iter(nodes[2].take_done().iter().map(|op| matches!(op, Op::Release(_))));
    assert_eq!(is_release, [false, false, true, false, true]);
    assert_eq!(nodes[2].crowd("a"), (0, 0));
}

/// If a lock is broken before the grant, the request retries with the same ID after the quorum has forgotten it.
#[tokio::test(start_paused = true)]
async fn a_release_that_finds_the_entry_of_a_forgotten_request_and_overtakes_the_copy_is_sent_again() {
    let nodes = nodes(3);
    let client = Peer::of(&nodes, 1);
    warm_up(&client).await;
    sleep(ms(100)).await;
    assert_eq!(client.quorum.nodes_of(&key("a")), ["node-0", "node-1", "node-2"]);

    // The third node gets the first copy after its release, and the release that undoes that copy is slow.
    let quick: &[Times] = &[[0, 0], [0, 0], [0, 0], [0, 200]];
    let timetables = [quick, quick, &[[30, 0], [0, 0], [150, 0], [150, 0], [0, 180]]];
    for (link, timetable) in client.links.iter().zip(timetables) {
        link.timetable(&Vec::from_iter(timetable.iter().map(|times| times.map(ms))));
    }
    nodes[2].take_done();

    for _ in 0..2 {
        client.quorum.apply(&key("a"), &Op::Acquire(Acquire { id: id(7), ttl: LONGEST, ..request(7) })).await.unwrap();
        sleep(ms(10)).await;
        client.quorum.apply(&key("a"), &stranger_leaves(7)).await.unwrap();
        sleep(ms(40)).await;
    }
    sleep(secs(1)).await;
    let is_release = Vec::from_iter(nodes[2].take_done().iter().map(|op| matches!(op, Op::Release(_))));
    assert_eq!(is_release, [true, false, true, true, false, true]);
    assert_eq!(nodes[2].crowd("a"), (0, 0));
}

#[tokio::test(start_paused = true)]
#[ignore = "ci, weight 4: it needs much CPU time"]
async fn no_order_of_the_copy_the_release_and_their_answers_leaves_an_entry() {
    const NEVER: u64 = 3_600_000;
    // The node's time limit is 250 ms.
    let delays = [0, 40, 130, 400, NEVER];
    let all_times = || delays.into_iter().flat_map(|there| delays.map(|back| [there, back]));
    for copy in all_times() {
        for release in all_times() {
            for others in [0, 100, 200] {
                releases_at_third_node(copy, release, others).await;
            }
        }
    }
}
