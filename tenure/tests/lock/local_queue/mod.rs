//! Tasks of one process that wait for the same mutex, under a paused clock.

mod keeping;
mod offers;
mod sharing;

use std::future::Future;
use std::pin::pin;
use std::task::Poll;

use crate::common::{Fault, FaultyStore, client, crowd, ms, run_ready, two_clients};
use crate::{mutex, waiter};
use tenure::record::Op;
use tenure::store::Store;
use tenure::{Fence, Key};
use tokio::time::Instant;

async fn fence_of_record(store: &FaultyStore) -> Fence {
    Fence::new(store.read(&Key::new("a").unwrap()).await.unwrap().record.fence)
}

#[tokio::test(start_paused = true)]
async fn a_thousand_tasks_are_one_waiter_in_the_store() {
    let (ours, theirs, store) = two_clients();
    let guard = mutex(&theirs).lock().await.unwrap();
    store.take_ops();
    let lock = mutex(&ours);
    let waiters: Vec<_> = (0..1_000).map(|_| waiter(&lock)).collect();
    tokio::time::sleep(ms(10_000)).await;
    assert_eq!(crowd(&store, "a").await, (1, 1));
    assert!(store.acquires() <= 11, "one asks now and then, not all: {}", store.acquires());
    assert!(format!("{:?}", store.memory).contains("waiting: 1"), "{store:?}");
    drop(guard);
    let mut last = Fence::NONE;
    for waiter in waiters {
        let guard = waiter.await.unwrap().unwrap();
        assert!(guard.fence() > last);
        last = guard.fence();
        tokio::time::sleep(ms(1)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_hold_passes_from_task_to_task_without_the_store() {
    let (locks, store) = client();
    let lock = mutex(&locks);
    let mut guard = lock.lock().await.unwrap();
    let waiters: Vec<_> = (0..50).map(|_| waiter(&lock)).collect();
    run_ready().await;
    store.take_ops();
    for waiter in waiters {
        tokio::time::sleep(ms(2)).await;
        let fence = guard.fence();
        guard.release().await.unwrap();
        guard = waiter.await.unwrap().unwrap();
        assert!(guard.fence() == Fence::new(fence.get() + 1) && guard.is_held());
    }
    assert_eq!(store.take_ops(), [], "the store was not asked");
    let last = guard.fence();
    guard.release().await.unwrap();
    assert_eq!(store.take_ops().len(), 1, "but for the release of the last one");
    assert!(lock.lock().await.unwrap().fence() > last);
    let metrics = locks.metrics();
    assert_eq!((metrics.acquired, metrics.passed_on), (52, 50));
}

#[tokio::test(start_paused = true)]
async fn a_renewal_stores_the_newest_fence() {
    let (locks, store) = client();
    let lock = mutex(&locks);
    let guard = lock.lock().await.unwrap();
    let next = waiter(&lock);
    tokio::time::sleep(ms(2)).await;
    drop(guard);
    let next = next.await.unwrap().unwrap();
    tokio::time::sleep(ms(10_100)).await;
    assert!(next.is_held() && next.remaining() > ms(29_000), "the keeper goes on with it: {:?}", next.remaining());
    assert_eq!(fence_of_record(&store).await, next.fence());
}

#[tokio::test(start_paused = true)]
async fn no_fence_is_ahead_of_the_stores_clock() {
    let (locks, store) = client();
    let lock = mutex(&locks);
    let mut guard = lock.lock().await.unwrap();
    let waiters: Vec<_> = (0..10).map(|_| waiter(&lock)).collect();
    run_ready().await;
    for waiter in waiters {
        // No time passes, so the next task has to wait until the store's clock has passed its fence.
        guard.release().await.unwrap();
        guard = waiter.await.unwrap().unwrap();
        let now = store.read(&Key::new("a").unwrap()).await.unwrap().now;
        assert!(guard.fence().get() < now, "{} at {now}", guard.fence());
    }
    assert!(locks.metrics().passed_on >= 9, "{:?}", locks.metrics());
}

#[tokio::test(start_paused = true)]
async fn the_next_task_does_not_wait_for_a_store_whose_clock_was_set_back() {
    let (locks, store) = client();
    let guard = mutex(&locks).lock().await.unwrap();
    let next = waiter(&mutex(&locks));
    let (fence, begun) = (guard.fence(), Instant::now());
    // The hold has to be renewed when it is passed on.
    tokio::time::sleep(guard.remaining() / 10).await;
    store.set_back(ms(3_600_000));
    drop(guard);
    assert!(next.await.unwrap().unwrap().fence() > fence);
    assert!(begun.elapsed() < ms(10_000), "{:?}", begun.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_crowded_local_queue_delays_other_processes_by_a_tenth_of_a_second_at_most() {
    for hold in [1, 5, 30, 250] {
        let (ours, theirs, _store) = two_clients();
        let lock = mutex(&ours);
        for _ in 0..1_000 {
            let lock = lock.clone();
            tokio::spawn(async move {
                let guard = lock.lock().await.unwrap();
                tokio::time::sleep(ms(hold)).await;
                drop(guard);
            });
        }
        tokio::time::sleep(ms(3)).await;
        for _ in 0..5 {
            let start = Instant::now();
            let guard = mutex(&theirs).lock().await.unwrap();
            assert!(start.elapsed() <= ms(100 + 2 * hold), "{:?} at holds of {hold} ms", start.elapsed());
            drop(guard);
            tokio::time::sleep(ms(1)).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_task_that_leaves_the_local_queue_passes_its_turn_on() {
    // It is dropped after `k` polls: before the release, between the release and its next poll, and after that.
    for release_at in 0..4 {
        for k in 0..5 {
            let (locks, store) = client();
            let lock = mutex(&locks);
            let guard = lock.lock().await.unwrap();
            tokio::time::sleep(ms(1)).await;
            let (mut guard, mut behind) = (Some(guard), None);
            {
                let mut leaving = pin!(lock.lock().into_future());
                for poll in 0..k {
                    if poll == release_at {
                        drop(guard.take());
                    }
                    let polled = std::future::poll_fn(|context| Poll::Ready(leaving.as_mut().poll(context))).await;
                    behind.get_or_insert_with(|| waiter(&lock));
                    run_ready().await;
                    if polled.is_ready() {
                        break;
                    }
                }
                drop(guard.take());
            }
            let behind = behind.unwrap_or_else(|| waiter(&lock));
            let got = tokio::time::timeout(ms(50), behind).await.expect("its turn comes").unwrap().unwrap();
            assert!(got.is_held(), "{release_at} {k}");
            drop(got);
            tokio::time::sleep(ms(10)).await;
            assert_eq!(crowd(&store, "a").await, (0, 0), "{release_at} {k}");
            assert!(lock.try_lock().await.unwrap().is_some(), "nobody is in line any more");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_process_does_not_ask_the_store_about_its_own_holds() {
    let (ours, theirs, store) = two_clients();
    let guard = mutex(&ours).lock().await.unwrap();
    store.take_ops();
    assert!(mutex(&ours).is_locked().await.unwrap());
    assert!(mutex(&ours).try_lock().await.unwrap().is_none());
    assert_eq!((store.take_ops().len(), store.take_reads()), (0, 0));
    assert!(mutex(&theirs).try_lock().await.unwrap().is_none());
    assert_eq!(store.take_ops().len(), 1, "who does not know has to ask");
    assert!(mutex(&theirs).is_locked().await.unwrap());
    assert_eq!(store.take_reads(), 1, "the same");
    guard.release().await.unwrap();
    assert!(!mutex(&ours).is_locked().await.unwrap());
    assert_eq!(store.take_reads(), 1, "nobody of this process holds it");
    assert!(mutex(&ours).try_lock().await.unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn a_lost_hold_does_not_block_the_local_queue() {
    let (locks, store) = client();
    let lock = locks.lock("a").ttl(ms(1_000)).build().unwrap();
    let zombie = lock.lock().await.unwrap();
    let next = waiter(&lock);
    run_ready().await;
    store.fault(Fault::Refuse);
    zombie.lost().await;
    store.fault(Fault::None);
    let start = Instant::now();
    let guard = next.await.unwrap().unwrap();
    assert!(start.elapsed() <= ms(100), "as soon as the store lets it in: {:?}", start.elapsed());
    let fence = guard.fence();
    drop(zombie);
    run_ready().await;
    assert!(guard.is_held() && guard.fence() == fence, "its guard's end is nobody's concern");
    assert!(lock.try_lock().await.unwrap().is_none());
}

#[tokio::test(start_paused = true)]
async fn a_hold_is_renewed_after_it_was_passed_on_during_a_renewal() {
    let (locks, store) = client();
    let lock = locks.lock("a").ttl(ms(6_000)).build().unwrap();
    let guard = lock.lock().await.unwrap();
    let next = waiter(&lock);
    // The renewal at four seconds hangs, shortly after a successful refresh.
    tokio::time::sleep(ms(3_950)).await;
    guard.refresh().await.unwrap();
    store.fault(Fault::Hang);
    tokio::time::sleep(ms(60)).await;
    store.take_ops();
    drop(guard);
    let next = next.await.unwrap().unwrap();
    assert_eq!(store.take_ops(), [], "it was handed on");
    store.fault(Fault::None);
    tokio::time::sleep(ms(5_500)).await;
    assert!(next.is_held() && next.remaining() > ms(2_000), "{:?}", next.remaining());
}

#[tokio::test(start_paused = true)]
async fn a_request_with_other_options_asks_the_store() {
    let (locks, store) = client();
    let guard = mutex(&locks).lock().await.unwrap();
    let lock = locks.lock("a").ttl(ms(5_000)).build().unwrap();
    let next = waiter(&lock);
    tokio::time::sleep(ms(1)).await;
    store.take_ops();
    drop(guard);
    let next = next.await.unwrap().unwrap();
    assert!(next.remaining() <= ms(5_000), "its own ttl: {:?}", next.remaining());
    assert!(matches!(store.take_ops()[..], [Op::Release(_), Op::Acquire(_)]), "it was queued there");
}

#[tokio::test(start_paused = true)]
async fn a_hold_without_renewal_is_not_passed_to_a_task_that_wants_renewal() {
    let (locks, _store) = client();
    let guard = locks.lock("a").watchdog(false).await.unwrap();
    let next = waiter(&mutex(&locks));
    tokio::time::sleep(ms(1)).await;
    drop(guard);
    let next = next.await.unwrap().unwrap();
    tokio::time::sleep(ms(100_000)).await;
    assert!(next.is_held());
}

#[tokio::test(start_paused = true)]
async fn an_outage_is_reported_to_the_whole_local_queue() {
    let (locks, store) = client();
    let lock = mutex(&locks);
    store.fault(Fault::Refuse);
    let start = Instant::now();
    let bounded: Vec<_> = (0..3).map(|_| tokio::spawn(lock.lock().timeout(ms(5_000)).into_future())).collect();
    let unbounded: Vec<_> = (0..5).map(|_| waiter(&lock)).collect();
    tokio::time::sleep(ms(2_100)).await;
    assert_eq!(lock.try_lock().await.unwrap_err().kind(), tenure::ErrorKind::Unavailable);
    for waiter in bounded {
        assert_eq!(waiter.await.unwrap().unwrap_err().kind(), tenure::ErrorKind::Unavailable);
    }
    assert_eq!(start.elapsed(), ms(5_000));
    store.fault(Fault::None);
    for waiter in unbounded {
        waiter.await.unwrap().unwrap().release().await.unwrap();
    }
    let guard = lock.try_lock().await.unwrap().expect("and nobody is in line any more");
    assert!(lock.try_lock().await.unwrap().is_none(), "it is busy now");
    drop(guard);
}

#[tokio::test(start_paused = true)]
async fn a_lock_that_is_passed_on_with_a_short_max_hold_is_renewed_in_time() {
    let (locks, store) = client();
    store.delay(ms(50));
    let lock = locks.lock("a").ttl(ms(30_000)).max_hold(ms(3_000)).build().unwrap();
    let task = |n: u64| {
        let lock = lock.clone();
        tokio::spawn(async move {
            for _ in 0..100 {
                let guard = lock.lock().await.unwrap();
                tokio::time::sleep(ms(95 + n)).await;
                guard.release().await.unwrap();
            }
        })
    };
    for task in [task(1), task(2), task(3)] {
        task.await.expect("no hold is lost");
    }
}

/// Each task would begin at the end of the store's queue, and give up before its turn.
#[tokio::test(start_paused = true)]
async fn tasks_with_short_timeouts_keep_the_place_of_their_process() {
    let (ours, theirs, _store) = two_clients();
    let others = (0..2).map(|_| {
        let lock = theirs.lock("a").local_queue(false).build().unwrap();
        tokio::spawn(async move {
            loop {
                let guard = lock.lock().await.unwrap();
                tokio::time::sleep(ms(300)).await;
                drop(guard);
            }
        })
    });
    let others: Vec<_> = others.collect();
    let lock = ours.lock("a").build().unwrap();
    let mut waiting = Vec::new();
    for _ in 0..100 {
        waiting.push(tokio::spawn({
            let lock = lock.clone();
            async move { lock.lock().timeout(ms(1_000)).await.is_ok() }
        }));
        tokio::time::sleep(ms(100)).await;
    }
    let mut granted = 0;
    for task in waiting {
        granted += u32::from(task.await.unwrap());
    }
    // A third of the time would be enough for 30 holds that take no time between those of the others.
    assert!(granted >= 15, "{granted} of 100");
    others.iter().for_each(|task| task.abort());
}

#[tokio::test(start_paused = true)]
async fn a_hold_that_is_passed_on_starts_with_its_whole_ttl() {
    for fault in [Fault::None, Fault::Refuse] {
        let (locks, store) = client();
        let guard = mutex(&locks).lock().await.unwrap();
        let next = waiter(&mutex(&locks));
        tokio::time::sleep(ms(4_000)).await;
        store.fault(fault);
        drop(guard);
        tokio::time::sleep(ms(50)).await;
        assert_eq!(next.is_finished(), fault == Fault::None);
        store.fault(Fault::None);
        let left = next.await.unwrap().unwrap().remaining();
        assert!(left > ms(29_000), "{fault:?}: {left:?}");
    }
}
