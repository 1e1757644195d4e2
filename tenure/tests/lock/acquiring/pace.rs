//! How often a waiting client asks the store, under a paused clock: after the given delays, and not more often if a process
//! ahead of it died.

use crate::common::{FaultyStore, client, crowd, ms, run_ready, two_clients};
use crate::{request, waiter};
use tenure::record::Op;
use tenure::store::Store;
use tenure::{Client, ErrorKind, Guard, Key};
use tokio::task::JoinHandle;
use tokio::time::Instant;

#[tokio::test(start_paused = true)]
async fn retries_are_counted_and_spaced() {
    let (ours, theirs, store) = two_clients();
    let _guard = ours.lock("a").await.unwrap();
    // A delay of zero is a millisecond, so that no client asks in a loop.
    for (delays, attempts) in [([200; 3], [0, 200, 400, 600]), ([10, 40, 90], [0, 10, 50, 140]), ([0; 3], [0, 1, 2, 3])]
    {
        let lock = theirs.lock("a").retry(move || delays.map(ms)).build().unwrap();
        for _ in 0..2 {
            store.take_sends();
            let start = Instant::now();
            assert_eq!(lock.lock().await.unwrap_err().kind(), ErrorKind::Timeout);
            let mut sends = store.take_sends();
            sends.retain(|send| matches!(send.ops[0], Op::Acquire(_)));
            let asked: Vec<_> = sends.iter().map(|send| (send.at - start).as_millis()).collect();
            assert_eq!(asked, attempts);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_grant_between_two_retries_is_used_at_once() {
    let (ours, theirs, store) = two_clients();
    let guard = ours.lock("a").await.unwrap();
    let waiter = tokio::spawn(theirs.lock("a").retry(|| [ms(10_000); 3]).into_future());
    tokio::time::sleep(ms(500)).await;
    store.take_ops();
    let start = Instant::now();
    guard.release().await.unwrap();
    let next = waiter.await.unwrap().unwrap();
    assert_eq!((start.elapsed(), store.acquires()), (ms(0), 1), "one request confirms the grant");
    assert!(next.is_held());
}

/// Sends the request of a process that dies before it sends another.
async fn dies(store: &FaultyStore, ttl: u64, queue_ttl: u64) {
    let acquire = Op::Acquire(request(1 << 8, ms(ttl), ms(queue_ttl)));
    store.memory.apply(&Key::new("a").unwrap(), &acquire).await.unwrap();
}

/// Tasks of one process that wait for the lock, with or without the local queue.
fn waiters(locks: &Client, n: usize, in_line: bool) -> Vec<JoinHandle<tenure::Result<Guard>>> {
    let lock = locks.lock("a").local_queue(in_line).build().unwrap();
    (0..n).map(|_| waiter(&lock)).collect()
}

/// With the local queue, and the number of waiters in the store. Each asks once a second, a third of its queue ttl.
const PLACES: [(bool, usize); 2] = [(false, 5), (true, 1)];

#[tokio::test(start_paused = true)]
async fn behind_a_dead_holder_the_store_is_asked_at_a_third_of_the_queue_ttl() {
    for (in_line, places) in PLACES {
        let (locks, store) = client();
        dies(&store, 30_000, 0).await;
        let start = Instant::now();
        let mut waiters = waiters(&locks, 5, in_line).into_iter();
        let first = waiters.next().unwrap().await.unwrap().unwrap();
        assert!((ms(30_000)..=ms(30_010)).contains(&start.elapsed()), "{:?}", start.elapsed());
        assert!(store.acquires() <= 32 * places, "in line: {in_line}, asked {} times", store.acquires());
        first.release().await.unwrap();
        for waiter in waiters {
            waiter.await.unwrap().unwrap().release().await.unwrap();
        }
        assert_eq!(start.elapsed().as_secs(), 30, "and nobody else waited for anything");
    }
}

#[tokio::test(start_paused = true)]
async fn behind_a_dead_waiter_the_store_is_asked_at_a_third_of_the_queue_ttl() {
    for (in_line, places) in PLACES {
        let (ours, theirs, store) = two_clients();
        let guard = ours.lock("a").await.unwrap();
        dies(&store, 30_000, 20_000).await;
        let start = Instant::now();
        let mut waiters = waiters(&theirs, 5, in_line).into_iter();
        run_ready().await;
        assert_eq!(crowd(&store, "a").await, (1, 1 + places));
        // The dead waiter is granted the lock, which expires with its queue ttl.
        tokio::time::sleep(ms(5_500)).await;
        guard.release().await.unwrap();
        let first = waiters.next().unwrap().await.unwrap().unwrap();
        assert!((ms(20_000)..=ms(20_010)).contains(&start.elapsed()), "{:?}", start.elapsed());
        assert!(store.acquires() <= 23 * places + 1, "in line: {in_line}, asked {} times", store.acquires());
        first.release().await.unwrap();
        for waiter in waiters {
            waiter.await.unwrap().unwrap().release().await.unwrap();
        }
        assert_eq!(start.elapsed().as_secs(), 20, "and nobody else waited for anything");
    }
}

#[tokio::test(start_paused = true)]
async fn the_plain_form_retries_so_many_times_at_the_interval() {
    let (ours, theirs, store) = two_clients();
    let _guard = ours.lock("a").await.unwrap();
    for times in [0, 1, 5] {
        store.take_ops();
        let start = Instant::now();
        assert!(theirs.lock("a").retry_every(times, ms(200)).await.unwrap_err().is_timeout());
        assert_eq!((store.acquires(), start.elapsed()), (times as usize + 1, times * ms(200)));
    }
}
