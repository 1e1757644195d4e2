//! Crowds on one lock, under a paused clock. These tests count operations.

use std::sync::{Arc, Mutex};

use futures_util::future::join_all;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tenure::internals::Env;
use tenure::record::{Entry, Op, Outcome, Record, Refusal, RequestId};
use tenure::{Client, LockBuilder};
use tokio::time::{Instant, sleep};

use crate::common::{Fault, FaultyStore, another, client, crowd, ms, run_ready, two_clients};
use crate::{request, waiter};

/// The ways in which the nth task may ask for the lock.
const KINDS: [fn(&Client, usize) -> LockBuilder; 6] = [
    |client, _| client.lock("a"),
    |client, _| client.semaphore("a", 8),
    |client, n| if n % 4 == 0 { client.write("a") } else { client.read("a") },
    |client, n| client.lock("a").purpose(format!("order {n}")),
    |client, n| client.owner(format!("job {n}")).lock("a"),
    |client, _| client.lock("a").retry_every(1_000, ms(1_000)),
];

#[tokio::test(start_paused = true)]
async fn the_work_for_a_task_does_not_grow_with_the_crowd() {
    for (kind, lock) in KINDS.iter().enumerate() {
        for tasks in [50, 500] {
            let (client, store) = client();
            store.delay(ms(1));
            let task = async |lock: LockBuilder, store: FaultyStore| {
                let guard = lock.await.unwrap();
                sleep(ms(10)).await;
                let waiters = crowd(&store, "a").await.1;
                guard.release().await.unwrap();
                waiters
            };
            let ends = join_all((0..tasks).map(|n| tokio::spawn(task(lock(&client, n), store.clone())))).await;
            let (waiters, ops) = (ends.into_iter().map(Result::unwrap).max().unwrap(), store.take_ops().len());
            assert!(
                waiters <= 16 && ops <= 5 * tasks,
                "kind {kind}, {tasks} tasks: {waiters} waiters, {ops} operations"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_crowd_does_not_starve_another_process() {
    for (kind, lock) in KINDS.iter().enumerate() {
        let (ours, theirs, _store) = two_clients();
        for lock in (0..300).map(|n| lock(&ours, n)) {
            tokio::spawn(async move { lock.await.unwrap().protect(sleep(ms(10))).await });
        }
        sleep(ms(25)).await;
        assert!(lock(&theirs, 1_000).timeout(ms(120)).await.is_ok(), "kind {kind}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_far_crowd_gets_free_permits_in_few_round_trips() {
    let (client, store) = client();
    store.delay(ms(20));
    let lock = client.semaphore("a", 500).build().unwrap();
    let guards = join_all((0..500).map(|_| lock.lock().timeout(ms(4 * 20 + 1)).into_future())).await;
    assert!(guards.iter().all(Result::is_ok));
}

#[tokio::test(start_paused = true)]
async fn ten_thousand_readers_share_a_few_holds_and_keep_them() {
    let env = Env::simulated(7);
    let store = FaultyStore::new(env.clone());
    let mut guards = Vec::new();
    for client in (0..10).map(|_| another(&store, &env)) {
        for _ in 0..1_000 {
            guards.push(client.read("a").await.unwrap());
        }
    }
    sleep(ms(100_000)).await;
    assert!(guards.iter().all(|guard| guard.is_held()));
    assert_eq!(crowd(&store, "a").await, (80, 0));
    let last = guards.pop().unwrap();
    drop(guards);
    sleep(ms(10)).await;
    assert!(last.is_held() && crowd(&store, "a").await == (1, 0), "the last guard keeps a shared hold");
}

#[tokio::test(start_paused = true)]
async fn readers_that_share_holds_do_not_starve_a_writer() {
    let (ours, theirs, _store) = two_clients();
    let mut first = Vec::new();
    for _ in 0..8 {
        first.push(ours.read("a").await.unwrap());
    }
    let writing = waiter(&theirs.write("a").build().unwrap());
    sleep(ms(100)).await;
    assert!(ours.read("a").try_lock().await.unwrap().is_none());
    drop(first);
    assert!(writing.await.unwrap().unwrap().is_held());
}

#[tokio::test(start_paused = true)]
async fn an_owner_does_not_wait_behind_a_crowd_that_waits_for_it() {
    let (ours, theirs, _store) = two_clients();
    let (_reading, other) = (theirs.owner("ann").read("a").await.unwrap(), theirs.read("a").await.unwrap());
    let _crowd: Vec<_> = (0..50).map(|n| waiter(&KINDS[4](&ours, n).build().unwrap())).collect();
    sleep(ms(10)).await;
    drop(ours.owner("ann").read("a").timeout(ms(10)).await.expect("it enters again"));
    let upgrade = tokio::spawn(ours.owner("ann").write("a").timeout(ms(50)).into_future());
    sleep(ms(10)).await;
    drop(other);
    assert!(upgrade.await.unwrap().is_ok());
}

/// The task at the front always has less time left than a round trip takes.
#[tokio::test(start_paused = true)]
async fn more_impatient_tasks_than_a_far_lock_can_serve_keep_it_in_use() {
    let (client, store) = client();
    store.delay(ms(20));
    let mut tasks = Vec::new();
    for _ in 0..2_000 {
        let lock = client.semaphore("a", 1).timeout(ms(100));
        tasks.push(tokio::spawn(async move { lock.await?.protect(sleep(ms(10))).await }));
        sleep(ms(1)).await;
    }
    let done = join_all(tasks).await.into_iter().filter(|end| matches!(end, Ok(Ok(())))).count();
    let ops = store.take_ops().len();
    assert!(done >= 35 && ops <= 6 * done, "{done} of about 40 possible holds, with {ops} operations");
}

#[tokio::test(start_paused = true)]
async fn a_storm_of_cancelled_waits_costs_the_store_little() {
    let (ours, theirs, store) = two_clients();
    let _guard = theirs.write("a").await.unwrap();
    store.delay(ms(1));
    let waiters: Vec<_> = (0..10_000).map(|_| waiter(&ours.read("a").build().unwrap())).collect();
    sleep(ms(10)).await;
    waiters.iter().for_each(|waiter| waiter.abort());
    sleep(ms(10)).await;
    assert_eq!((store.take_ops().len(), crowd(&store, "a").await), (1 + 4 + 4, (1, 0)));
}

#[tokio::test(start_paused = true)]
async fn a_flood_of_requests_does_not_delay_a_holder() {
    let (client, store) = client();
    let guard = client.lock("leader").ttl(ms(3_000)).await.unwrap();
    store.cost(ms(1));
    let flood: Vec<_> = (0..5_000).map(|n| tokio::spawn(client.lock(format!("order {n}")).try_lock())).collect();
    sleep(ms(3_500)).await;
    guard.release().await.unwrap();
    assert!(join_all(flood).await.into_iter().all(|tried| matches!(tried, Ok(Ok(Some(_))))));
}

#[tokio::test(start_paused = true)]
async fn a_store_that_has_moved_far_away_still_serves_many_tasks_at_once() {
    let (client, store) = client();
    client.lock("near").await.unwrap().release().await.unwrap();
    store.delay(ms(600));
    let burst = async || {
        let begun = Instant::now();
        let lock = async |n: u32| client.lock(n.to_string()).await.unwrap().release().await.unwrap();
        join_all((0..400).map(lock)).await;
        begun.elapsed()
    };
    burst().await;
    let took = burst().await;
    assert!(took <= 5 * ms(600), "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn requests_that_nobody_polls_do_not_block_other_locks() {
    let (client, store) = client();
    store.delay(ms(1));
    let mut forgotten: Vec<_> = (0..300).map(|n| client.lock(format!("order {n}")).into_future()).collect();
    for wait in &mut forgotten {
        assert!(futures_util::poll!(wait).is_pending());
    }
    assert!(client.lock("a").timeout(ms(300)).await.is_ok());
    assert!(client.lock("b").timeout(ms(5)).await.is_ok(), "only the first one waits for them");
}

#[tokio::test(start_paused = true)]
async fn a_waiter_keeps_its_place_while_its_client_is_flooded() {
    let (ours, theirs, store) = two_clients();
    let guard = theirs.lock("a").await.unwrap();
    let waiter = tokio::spawn(ours.lock("a").into_future());
    sleep(ms(100)).await;
    store.delay(ms(300));
    let _flood: Vec<_> = (0..20_000).map(|n| tokio::spawn(ours.lock(n.to_string()).into_future())).collect();
    sleep(ms(100)).await;
    guard.release().await.unwrap();
    assert!(tokio::time::timeout(ms(1_000), waiter).await.expect("it confirms its grant at once").unwrap().is_ok());
}

#[tokio::test(start_paused = true)]
async fn waiters_far_back_ask_rarely_and_leave_together_when_they_die() {
    let (ours, theirs, store) = two_clients();
    let guard = theirs.lock("a").await.unwrap();
    let mut waits = join_all((0..200).map(|_| ours.lock("a").local_queue(false).into_future()));
    for _ in 0..2 {
        store.take_ops();
        assert!(tokio::time::timeout(ms(20_000), &mut waits).await.is_err());
    }
    assert_eq!(crowd(&store, "a").await, (1, 200));
    assert!(store.acquires() <= 16 * 20 + 184 * 2, "{}", store.acquires());
    // From here on nobody polls them, as if their processes had died.
    drop(guard);
    run_ready().await;
    let start = Instant::now();
    let _guard = theirs.lock("a").await.unwrap();
    assert!(start.elapsed() <= ms(16_000), "{:?}", start.elapsed());
}

#[test]
fn a_full_lock_refuses_new_requests_and_serves_those_that_it_has() {
    let ask =
        |record: &mut Record, id| record.apply(&Op::Acquire(request(id, ms(100), ms(100))), 1, &"".into()).0.outcome;
    let mut record = Record::default();
    ask(&mut record, 0);
    let (holder, most) = (record.holders[0].clone(), Record::MAX_REQUESTS as u128);
    record.queue = (1..most - 1).map(|id| Entry { id: RequestId::new(id), fence: 0, ..holder.clone() }).collect();
    assert!(matches!(ask(&mut record, most - 1), Outcome::Busy { .. }));
    assert_eq!(ask(&mut record, most), Outcome::Refused(Refusal::Full));
    assert!(matches!(
        (ask(&mut record, 0), ask(&mut record, 1)),
        (Outcome::Held { .. }, Outcome::Busy { ahead: 0, .. })
    ));
}

/// The simulation has few tasks in a process. Here many read, write, give up and are cancelled, while the store fails at times.
#[tokio::test(start_paused = true)]
async fn a_random_crowd_never_overlaps_and_leaves_nothing() {
    for seed in 0..20 {
        let (mut rng, (ours, theirs, store)) = (StdRng::seed_from_u64(seed), two_clients());
        store.delay(ms(rng.random_range(0..10)));
        // How many read, whether one writes, and the last writer's fence.
        let inside = Arc::new(Mutex::new((0, false, 0)));
        let mut tasks = Vec::new();
        for n in 0..300 {
            let (client, writes) = (if n % 3 == 0 { &theirs } else { &ours }, rng.random_bool(seed as f64 / 40.0));
            let lock = if writes { KINDS[[0, 3, 4, 5][n % 4]](client, n) } else { client.read("a") };
            let [timeout, cancel] =
                [(); 2].map(|()| ms(if rng.random_bool(0.3) { rng.random_range(0..200) } else { 60_000 }));
            let (inside, work) = (inside.clone(), ms(rng.random_range(0..20)));
            tasks.push(tokio::spawn(async move {
                let Ok(Ok(guard)) = tokio::time::timeout(cancel, lock.timeout(timeout)).await else {
                    return assert!(timeout.min(cancel) < ms(200), "a patient task got no lock");
                };
                let ((readers, is_written, last), fence) = (*inside.lock().unwrap(), guard.fence().get());
                assert!(!is_written && (readers == 0 || !writes) && fence > last);
                *inside.lock().unwrap() = if writes { (0, true, fence) } else { (readers + 1, false, last) };
                guard.protect(sleep(work)).await.unwrap();
                let mut inside = inside.lock().unwrap();
                *inside = (inside.0 - u32::from(!writes), false, inside.2);
            }));
            if rng.random_bool(0.2) {
                let faults = [Fault::Refuse, Fault::LoseReply, Fault::Hang];
                store.fault(faults.get(rng.random_range(0..30)).copied().unwrap_or(Fault::None));
                sleep(ms(rng.random_range(0..10))).await;
            }
        }
        store.fault(Fault::None);
        assert!(join_all(tasks).await.iter().all(Result::is_ok), "seed {seed}");
        tokio::join!(ours.close(), theirs.close());
        assert_eq!(crowd(&store, "a").await, (0, 0), "seed {seed}");
    }
}
