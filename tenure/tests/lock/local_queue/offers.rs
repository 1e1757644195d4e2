//! The local queue passes a hold to a task whose future is not polled any more; under a paused clock.

use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use crate::common::{FaultyStore, another, client, ms, run_ready, two_clients};
use crate::waiter;
use tenure::internals::Env;
use tenure::record::{Op, Release};
use tenure::store::Store;
use tenure::{Client, Fence, Guard, Key, Lock, Loss};
use tokio::time::Instant;

/// How long the lock was held, in ms. After two milliseconds the hold itself is passed on, before that only the turn to ask.
const HOLD: u64 = 2;
const TURN: u64 = 0;

type Wait = Pin<Box<dyn Future<Output = tenure::Result<Guard>> + Send>>;

/// It is renewed every two seconds, and a waiter stays queued for three.
fn mutex(locks: &Client) -> Lock {
    locks.lock("a").ttl(ms(6_000)).build().unwrap()
}

/// The guard of a wait that must end soon.
async fn soon(wait: impl IntoFuture<Output = Result<tenure::Result<Guard>, tokio::task::JoinError>>) -> Guard {
    tokio::time::timeout(ms(60_000), wait.into_future()).await.expect("its turn comes").unwrap().unwrap()
}

/// A wait that is polled once.
async fn forgotten(lock: &Lock) -> Wait {
    let mut wait = Box::pin(lock.lock().into_future());
    assert!(futures_util::poll!(wait.as_mut()).is_pending());
    wait
}

/// A wait that was polled once, and then got the hold or the turn.
async fn given(lock: &Lock, after: u64) -> Wait {
    let guard = lock.lock().await.unwrap();
    let wait = forgotten(lock).await;
    tokio::time::sleep(ms(after)).await;
    drop(guard);
    wait
}

fn renewals(store: &FaultyStore) -> usize {
    store.take_ops().iter().filter(|op| matches!(op, Op::Renew(_))).count()
}

#[tokio::test(start_paused = true)]
async fn a_hold_that_is_passed_to_a_future_that_is_not_polled_is_released() {
    let (ours, theirs, store) = two_clients();
    let lock = mutex(&ours);
    let wait = given(&lock, HOLD).await;
    let start = Instant::now();
    store.take_ops();
    let guard = mutex(&theirs).lock().await.unwrap();
    assert!(start.elapsed() >= ms(2_900) && start.elapsed() <= ms(3_100), "{:?}", start.elapsed());
    assert_eq!(renewals(&store), 0, "nobody renews what nobody took");
    let health = ours.health();
    assert_eq!(health[0].holds, 0);
    drop(guard);
    let guard = wait.await.unwrap();
    assert!(guard.is_held() && guard.fence() > Fence::NONE, "it may have it yet");
    drop(guard);
    run_ready().await;
    let metrics = ours.metrics();
    assert_eq!((metrics.acquired, metrics.passed_on, metrics.released, metrics.lost), (2, 1, 1, 0));
}

#[tokio::test(start_paused = true)]
async fn a_skipped_task_keeps_its_position() {
    for given_is in [HOLD, TURN] {
        let (locks, _store) = client();
        let lock = mutex(&locks);
        let first = lock.lock().await.unwrap();
        let (one, two) = (forgotten(&lock).await, forgotten(&lock).await);
        let behind = waiter(&lock);
        tokio::time::sleep(ms(given_is)).await;
        drop(first);
        let start = Instant::now();
        let guard = soon(behind).await;
        assert!(start.elapsed() <= ms(9_100), "{:?}", start.elapsed());
        let late = waiter(&lock);
        run_ready().await;
        // They get the lock in the order of their requests, not of their polls.
        let two = tokio::spawn(two);
        run_ready().await;
        let one = tokio::spawn(one);
        run_ready().await;
        let mut last = guard.fence();
        drop(guard);
        for next in [one, two, late] {
            let guard = soon(next).await;
            assert!(guard.fence() > last && guard.is_held());
            last = guard.fence();
            tokio::time::sleep(ms(1)).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_hold_that_is_taken_late_is_renewed_as_any_other() {
    let (locks, store) = client();
    let wait = given(&mutex(&locks), HOLD).await;
    store.take_ops();
    tokio::time::sleep(ms(2_900)).await;
    let guard = wait.await.unwrap();
    assert!(matches!(store.take_ops()[..], [Op::Renew(_)]), "it is the same hold");
    assert!(guard.remaining() > ms(5_800), "it was overdue: {:?}", guard.remaining());
    tokio::time::sleep(ms(60_000)).await;
    assert!(guard.is_held());
}

#[tokio::test(start_paused = true)]
async fn a_skipped_task_that_is_dropped_releases_nothing() {
    for given_is in [HOLD, TURN] {
        let (locks, store) = client();
        let lock = mutex(&locks);
        let wait = given(&lock, given_is).await;
        let guard = lock.lock().await.unwrap();
        drop(wait);
        let behind = forgotten(&lock).await;
        tokio::time::sleep(ms(10_000)).await;
        assert!(guard.is_held());
        guard.release().await.unwrap();
        drop(behind);
        tokio::time::sleep(ms(10)).await;
        assert_eq!(crate::common::crowd(&store, "a").await, (0, 0));
        assert!(lock.try_lock().await.unwrap().is_some(), "nobody is in line any more");
    }
}

#[tokio::test(start_paused = true)]
async fn a_hold_that_expires_before_it_is_taken_is_not_taken() {
    let (locks, _store) = client();
    let lock = locks.lock("a").ttl(ms(1_000)).build().unwrap();
    let wait = given(&lock, HOLD).await;
    // The renewal task does not run before the wait is polled.
    let start = Instant::now();
    tokio::time::advance(ms(2_000)).await;
    let guard = wait.await.unwrap();
    assert!(guard.remaining() > ms(900), "a hold of its own: {:?} after {:?}", guard.remaining(), start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_failed_renewal_ends_the_hold_of_the_task_that_has_it_now() {
    let env = Env::simulated(7);
    let store = FaultyStore::new(env.clone());
    let locks = another(&store, &env);
    let lock = locks.lock("a").ttl(ms(5_000)).watchdog_interval(ms(50)).build().unwrap();
    let guard = lock.lock().await.unwrap();
    let next = waiter(&lock);
    store.delay(ms(30));
    tokio::time::sleep(ms(60)).await;
    // The renewal at 50 ms is in flight. The store loses the hold before, and notifies nobody.
    let release = Op::Release(Release { id: guard.id(), tombstone: Duration::ZERO, fence: 0 });
    store.memory.apply(&Key::new("a").unwrap(), &release).await.unwrap();
    tokio::time::sleep(ms(5)).await;
    let start = Instant::now();
    drop(guard);
    let next = next.await.unwrap().unwrap();
    assert_eq!(start.elapsed(), ms(0), "it was handed on");
    assert_eq!(next.lost().await, Loss::Gone);
    assert!(start.elapsed() < ms(30), "not by a renewal of its own: {:?}", start.elapsed());
}
