//! Keys are spread evenly, few of them move, and no hold is lost or granted twice when they do.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use crate::*;

/// A ring that begins with the first `n` nodes, and can reach all of them.
pub(crate) fn ring(nodes: &[Node], n: usize, seed: u64) -> (Quorum, Client, Vec<SimulatedLink>) {
    let env = Env::simulated(seed);
    env.skew(nodes[0].elapsed().as_micros() as i64);
    let links: Vec<SimulatedLink> = nodes.iter().map(|node| SimulatedLink::to(node, seed)).collect();
    let mut builder = builder(Quorum::ring(), &env, &links);
    for link in &links[..n] {
        builder = builder.node(link.node.name(), Arc::new(link.clone()));
    }
    let ring = builder.build().unwrap();
    let locks = Client::builder(Arc::new(ring.clone())).env(env).build().unwrap();
    (ring, locks, links)
}

fn home(ring: &Quorum, i: usize) -> String {
    ring.nodes_of(&key(&format!("lock {i}"))).into_iter().next().unwrap()
}

#[tokio::test(start_paused = true)]
async fn all_stores_have_the_same_share_of_the_keys() {
    let (ring, ..) = ring(&nodes(4), 4, 1);
    let mut shares: HashMap<String, u32> = HashMap::new();
    (0..10_000).for_each(|i| *shares.entry(home(&ring, i)).or_default() += 1);
    assert!(shares.len() == 4 && shares.values().all(|share| share.abs_diff(2_500) < 150), "{shares:?}");
}

#[tokio::test(start_paused = true)]
async fn a_ping_fails_if_any_node_of_a_ring_or_the_majority_of_a_quorum_is_down() {
    for down in 0..3 {
        let (ring_nodes, quorum_nodes) = (nodes(3), nodes(3));
        let (on_ring, on_quorum) = (ring(&ring_nodes, 3, 1).1, Peer::of(&quorum_nodes, 2).locks);
        on_ring.ping().await.unwrap();
        ring_nodes[down].fault(Fault::Refuse);
        assert!(on_ring.ping().await.unwrap_err().is_transient());

        quorum_nodes[down].fault(Fault::Refuse);
        on_quorum.ping().await.unwrap();
        quorum_nodes[(down + 1) % 3].fault(Fault::Hang);
        assert!(on_quorum.ping().await.unwrap_err().is_transient());
    }
}

#[tokio::test(start_paused = true)]
async fn one_store_more_takes_its_share_from_all_and_nothing_else_moves() {
    for n in [2, 4, 8] {
        let nodes = nodes(n + 1);
        let (before, ..) = ring(&nodes, n, 1);
        let (after, ..) = ring(&nodes, n + 1, 2);
        let moved: Vec<usize> = (0..10_000).filter(|i| home(&before, *i) != home(&after, *i)).collect();
        assert!(moved.iter().all(|i| home(&after, *i) == format!("node-{n}")));
        let (share, fair) = (moved.len() as f64 / 10_000.0, 1.0 / (n as f64 + 1.0));
        assert!((share - fair).abs() < 0.02, "{share} of the keys moved to one of {}", n + 1);
    }
}

/// It fails if a key that moves has only one home at a time, or if the new home does not get the holds.
#[test]
#[ignore = "ci, weight 4: it needs much CPU time"]
fn holds_stay_and_do_not_overlap_while_their_keys_move() {
    seeds(2, |seed| async move {
        let (nodes, history) = (nodes(4), History::default());
        let (changer, locks, _) = ring(&nodes, 3, seed * 100);
        let lock = |locks: &Client, i: usize| locks.lock(format!("lock {i}")).ttl(secs(5)).build().unwrap();
        let mut held = Vec::new();
        for i in 0..20 {
            held.push(history.try_lock(&lock(&locks, i), 1).await.unwrap().unwrap());
        }
        let is_over = Arc::new(AtomicBool::new(false));
        let contend = (0..12).map(|i| {
            let (history, is_over) = (history.clone(), is_over.clone());
            let (_, locks, links) = ring(&nodes, 3, seed * 100 + 1 + i);
            links.iter().zip(0..).for_each(|(link, j)| link.delay(ms(1 + (i + j) % 4)));
            tokio::spawn(async move {
                let mut round = i as usize;
                while !is_over.load(Relaxed) {
                    round += 1;
                    release(history.lock(&lock(&locks, 20 + round % 10), 1, secs(30)).await.unwrap()).await;
                    assert!(history.try_lock(&lock(&locks, round % 20), 1).await.unwrap().is_none());
                    sleep(ms(50)).await;
                }
            })
        });
        let contend: Vec<_> = contend.collect();
        sleep(secs(1)).await;
        let before: Vec<String> = (0..20).map(|i| home(&changer, i)).collect();
        changer.change_members(&["node-0", "node-1", "node-2", "node-3"], |_| ()).await.unwrap();
        changer.change_members(&["node-1", "node-2", "node-3"], |_| ()).await.unwrap();
        let moved = (0..20).filter(|i| home(&changer, *i) != before[*i]).count();
        assert!(moved > 2, "{moved} moved");
        nodes[0].fault(Fault::Hang);
        sleep(secs(10)).await;
        is_over.store(true, Relaxed);
        for task in contend {
            task.await.unwrap();
        }
        for (i, guard) in held.into_iter().enumerate() {
            let has_it = |node: &&Node| node.crowd(&format!("lock {i}")).0 == 1;
            let at: Vec<&str> = nodes[1..].iter().filter(has_it).map(Node::name).collect();
            assert!(guard.is_held() && at.contains(&home(&changer, i).as_str()), "lock {i} is at {at:?}");
            release(guard).await;
        }
    });
}

#[tokio::test(start_paused = true)]
async fn any_dead_store_can_be_replaced() {
    for dead in 0..3 {
        let nodes = nodes(4);
        let (ring, locks, _) = ring(&nodes, 3, 1);
        let is_free = async |name: String| {
            let lock = locks.lock(name).ttl(secs(5)).build().unwrap();
            lock.try_lock().await.unwrap().expect("it is free").release().await.unwrap();
        };
        is_free("a".to_owned()).await;
        nodes[dead].fault(Fault::Refuse);
        let names = nodes.iter().enumerate().filter(|(i, _)| *i != dead).map(|(_, node)| node.name());
        ring.change_members(&names.collect::<Vec<_>>(), |_| ()).await.unwrap();
        for i in 0..20 {
            is_free(format!("lock {i}")).await;
        }
    }
}

/// Those who waited before the change and those who come during it must not wait for each other.
#[tokio::test(start_paused = true)]
async fn a_lock_that_moves_is_handed_over_at_once() {
    let nodes = nodes(2);
    let (changer, locks, _) = ring(&nodes, 1, 1);
    let (after, ..) = ring(&nodes, 2, 2);
    let name = (0..).find(|i| home(&after, *i) == "node-1").map(|i| format!("lock {i}")).unwrap();
    let lock = |locks: &Client| locks.lock(&*name).ttl(secs(5)).build().unwrap();
    let guard = lock(&locks).lock().await.unwrap();
    let waiter = |seed| {
        let (_, locks, _) = ring(&nodes, 1, seed);
        let lock = lock(&locks);
        tokio::spawn(async move { lock.lock().await.unwrap().release().await.unwrap() })
    };
    let mut waiting: Vec<_> = (10..13).map(waiter).collect();
    sleep(ms(100)).await;
    let change = tokio::spawn(async move { changer.change_members(&["node-0", "node-1"], |_| ()).await });
    sleep(MEMBERS_TTL + secs(1)).await;
    waiting.extend((20..23).map(waiter));
    sleep(ms(100)).await;
    guard.release().await.unwrap();
    let start = Instant::now();
    for task in waiting {
        task.await.unwrap();
    }
    assert!(start.elapsed() < secs(1), "{:?}", start.elapsed());
    change.abort();
}

#[tokio::test(start_paused = true)]
async fn a_client_that_was_built_while_a_store_was_no_member_gets_its_notifications_when_it_is_back() {
    let nodes = nodes(2);
    let (ring, operator, _) = ring(&nodes, 2, 1);
    ring.change_members(&["node-0"], |_| ()).await.unwrap();
    let holder = Client::builder(Arc::new(ring.clone())).env(Env::simulated(2)).build().unwrap();
    ring.change_members(&["node-0", "node-1"], |_| ()).await.unwrap();
    let name = (0..).find(|i| home(&ring, *i) == "node-1").map(|i| format!("lock {i}")).unwrap();
    let guard = holder.lock(&*name).ttl(LONGEST).await.unwrap();

    operator.break_lock(&name).await.unwrap();

    let before_the_next_renewal = secs(1);
    assert_eq!(tokio::time::timeout(before_the_next_renewal, guard.lost()).await, Ok(tenure::Loss::Gone));
}

#[tokio::test(start_paused = true)]
async fn a_job_follows_its_predecessor_while_the_node_with_that_ones_history_is_down() {
    let nodes = nodes(3);
    let (ring, locks, _) = ring(&nodes, 3, 1);
    let survives = |name: &String| ring.nodes_of(&key(name))[0] != nodes[0].name();
    // With this many names, some have their history on the first node.
    let names: Vec<String> = (0..24).map(|number| format!("job {number}")).filter(survives).collect();

    for pair in names.as_chunks::<2>().0 {
        let extract = locks.job(&pair[0]).every(secs(1)).ttl(secs(2));
        let _success = extract.run_once(|_| async { Ok(()) }).await.unwrap();
        sleep(secs(1)).await;
        let later_slot = extract.run_once(|_| async { Err("no luck".into()) }).await;
        assert!(matches!(later_slot, Ok(tenure::job::Outcome::Failed(_))), "{later_slot:?}");

        nodes[0].fault(Fault::Refuse);
        let report = locks.job(&pair[1]).every(secs(600)).ttl(secs(2)).after(&pair[0]).timeout(secs(5));
        let outcome = report.run_once(|_| async { Ok(()) }).await;
        assert!(matches!(outcome, Ok(tenure::job::Outcome::Succeeded)), "{pair:?}: {outcome:?}");
        nodes[0].fault(Fault::None);
        sleep(secs(5)).await;
    }
}
