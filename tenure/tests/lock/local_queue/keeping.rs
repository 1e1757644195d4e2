//! A released lock that its process keeps for its next task, under a paused clock.

use crate::common::{Fault, FaultyStore, another, client, crowd, ms, run_ready, two_clients};
use tenure::internals::Env;
use tenure::{Client, Fence, Lock};
use tokio::time::Instant;

fn keeping(client: &Client) -> Lock {
    client.lock("a").keep_for(ms(1_000)).build().unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_kept_lock_is_taken_again_without_the_store() {
    let (locks, store) = client();
    let (lock, mut last) = (keeping(&locks), Fence::NONE);
    for n in 0..100 {
        let guard =
            if n % 2 == 0 { lock.lock().await.unwrap() } else { lock.try_lock().await.unwrap().expect("it is free") };
        assert!(guard.is_held() && guard.fence() > last);
        last = guard.fence();
        guard.release().await.unwrap();
        assert!(!lock.is_locked().await.unwrap());
    }
    assert_eq!((store.take_ops().len(), store.take_reads()), (1, 0));
    tokio::time::sleep(ms(1_000)).await;
    assert_eq!(crowd(&store, "a").await, (0, 0), "it is free in the end");
    assert!(lock.lock().await.unwrap().fence() > last);
}

#[tokio::test(start_paused = true)]
async fn another_process_gets_a_kept_lock_as_soon_as_it_asks() {
    let (ours, theirs, _store) = two_clients();
    let (ours, theirs, start) = (keeping(&ours), keeping(&theirs), Instant::now());
    for _ in 0..5 {
        drop(ours.lock().await.unwrap());
        drop(theirs.try_lock().await.unwrap().expect("it is only kept"));
        drop(ours.lock().await.unwrap());
        drop(theirs.lock().await.unwrap());
    }
    assert!(start.elapsed() <= ms(100), "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_process_that_dies_while_it_keeps_a_lock_delays_others_by_that_time_at_most() {
    for held in [0, 100, 400, 2_000] {
        let env = Env::simulated(7);
        let (ours, mut theirs) = (FaultyStore::new(env.clone()), FaultyStore::new(env.clone()));
        theirs.memory = ours.memory.clone();
        let (dying, living) = (another(&ours, &env), another(&theirs, &env));
        let guard = keeping(&dying).lock().await.unwrap();
        tokio::time::sleep(ms(held)).await;
        assert!(guard.is_held());
        drop(guard);
        run_ready().await;
        ours.fault(Fault::Hang);
        let start = Instant::now();
        drop(keeping(&living).lock().await.unwrap());
        assert!(start.elapsed() <= ms(1_010), "{:?} after it was held for {held} ms", start.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn a_lock_is_not_kept_while_a_renewal_is_under_way() {
    // The renewal asks for the whole ttl. If the process died then, others would wait for all of it.
    let (locks, store) = client();
    let guard = keeping(&locks).lock().await.unwrap();
    store.delay(ms(200));
    tokio::time::sleep(ms(400)).await;
    store.take_ops();
    drop(guard);
    tokio::time::sleep(ms(210)).await;
    assert_eq!(crowd(&store, "a").await, (0, 0));
}

#[tokio::test(start_paused = true)]
async fn a_kept_lock_that_was_broken_is_not_given_out() {
    let (ours, theirs, _store) = two_clients();
    drop(keeping(&ours).lock().await.unwrap());
    run_ready().await;
    assert_eq!(theirs.break_lock("a").await.unwrap().len(), 1);
    run_ready().await;
    let guard = keeping(&ours).lock().await.unwrap();
    tokio::time::sleep(ms(10)).await;
    assert!(guard.is_held());
}

#[tokio::test(start_paused = true)]
async fn a_lock_whose_fence_is_ahead_of_the_clock_is_not_kept() {
    // The next task would have to wait until the store's clock has passed the fence.
    let (theirs, ours) = (Env::simulated(1), Env::simulated(2));
    let client = another(&FaultyStore::new(theirs.clone()), &ours);
    tokio::time::sleep(ms(10_000)).await;
    drop(client.lock("a").await.unwrap());
    run_ready().await;
    theirs.shift(-5_000_000);
    drop(keeping(&client).lock().await.unwrap());
    let start = Instant::now();
    drop(keeping(&client).lock().timeout(ms(100)).await.unwrap());
    assert!(start.elapsed() <= ms(10), "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_client_that_closes_keeps_nothing() {
    let (locks, store) = client();
    drop(keeping(&locks).lock().await.unwrap());
    run_ready().await;
    assert_eq!(crowd(&store, "a").await, (1, 0));
    locks.close().await;
    assert_eq!(crowd(&store, "a").await, (0, 0));
}

#[tokio::test(start_paused = true)]
async fn several_locks_at_once_include_one_that_is_kept() {
    let (locks, _store) = client();
    let (kept, other) = (keeping(&locks), locks.lock("b").build().unwrap());
    drop(kept.lock().await.unwrap());
    for _ in 0..2 {
        let both = locks.try_lock_all(&[other.clone(), kept.clone()]).await.unwrap().expect("both are free");
        both.release().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_hold_that_lasts_gets_its_whole_ttl() {
    let (locks, _store) = client();
    let guard = keeping(&locks).lock().await.unwrap();
    tokio::time::sleep(ms(1_000)).await;
    assert!(guard.remaining() > ms(19_000), "{:?}", guard.remaining());
}

#[tokio::test(start_paused = true)]
async fn a_hold_that_cannot_be_kept_gets_its_whole_ttl_at_once() {
    let (locks, _store) = client();
    let lease = keeping(&locks).lease(ms(20_000)).await.unwrap();
    assert!(lease.remaining() > ms(19_000), "{:?}", lease.remaining());
    let builders = [
        locks.lock("unwatched").watchdog(false),
        locks.lock("direct").local_queue(false),
        locks.read("shared"),
        locks.owner("me").lock("owned"),
    ];
    for builder in builders {
        let guard = builder.keep_for(ms(1_000)).ttl(ms(20_000)).await.unwrap();
        assert!(guard.remaining() > ms(19_000), "{}: {:?}", guard.name(), guard.remaining());
    }
}

#[tokio::test(start_paused = true)]
async fn a_lock_that_is_used_all_the_time_is_left_free_now_and_then() {
    // Other libraries ask again after a while, and nobody notifies the holder of them.
    let (locks, store) = client();
    store.polled();
    let lock = keeping(&locks);
    let busy = tokio::spawn(async move {
        loop {
            let guard = lock.lock().await.unwrap();
            tokio::time::sleep(ms(1)).await;
            drop(guard);
        }
    });
    tokio::time::sleep(ms(10)).await;
    let start = Instant::now();
    while crowd(&store, "a").await.0 > 0 {
        tokio::time::sleep(ms(10)).await;
        assert!(start.elapsed() <= ms(5_500), "no other library would get it");
    }
    let start = Instant::now();
    while crowd(&store, "a").await.0 == 0 {
        tokio::time::sleep(ms(10)).await;
    }
    // Redlock for Node asks again after 200 to 300 ms.
    assert!(start.elapsed() > ms(300), "{:?}", start.elapsed());
    busy.abort();
}

#[tokio::test(start_paused = true)]
async fn a_lock_that_one_task_held_for_long_is_free_at_once() {
    let (locks, store) = client();
    store.polled();
    let lock = locks.lock("a").build().unwrap();
    let guard = lock.lock().await.unwrap();
    tokio::time::sleep(ms(20_000)).await;
    drop(guard);
    let start = Instant::now();
    drop(lock.lock().timeout(ms(200)).await.unwrap());
    assert_eq!(start.elapsed(), ms(0));
}

#[tokio::test(start_paused = true)]
async fn a_refresh_is_for_a_whole_ttl() {
    let (locks, _store) = client();
    let guard = locks.lock("a").ttl(ms(30_000)).keep_for(ms(1_000)).await.unwrap();
    guard.refresh().await.unwrap();
    assert!(guard.remaining() > ms(29_000), "{:?}", guard.remaining());
}

#[tokio::test(start_paused = true)]
async fn the_time_for_which_a_lock_was_kept_is_not_part_of_the_next_hold() {
    let (locks, _store) = client();
    let lock = locks.lock("a").keep_for(ms(10_000)).max_hold(ms(10_000)).build().unwrap();
    drop(lock.lock().await.unwrap());
    tokio::time::sleep(ms(6_000)).await;
    let guard = lock.lock().await.unwrap();
    assert!(guard.held_for() < ms(100), "{:?}", guard.held_for());
    tokio::time::sleep(ms(9_000)).await;
    assert!(guard.is_held());
    tokio::time::sleep(ms(1_100)).await;
    assert!(!guard.is_held());
}

#[tokio::test(start_paused = true)]
async fn a_lock_that_this_client_keeps_can_be_leased_at_once() {
    let (locks, _store) = client();
    let lock = keeping(&locks);
    drop(lock.lock().await.unwrap());
    assert!(lock.try_lease(ms(5_000)).await.unwrap().is_some());
}
