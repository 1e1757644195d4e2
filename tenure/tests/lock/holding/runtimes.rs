//! What happens to a hold if its guard is leaked or outlives its runtime, or if its holder panics.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use crate::common::{Fault, FaultyStore, client, crowd, ms, run_ready};
use tenure::internals::Env;
use tenure::record::{Op, Reply, RequestId};
use tenure::store::{Capabilities, Memory, Snapshot, Store, Watch};
use tenure::{Client, Guard, Key, Loss, block_on};
use tokio::runtime::{Builder, Runtime};
use tokio::time::{Instant, sleep, timeout};

#[tokio::test(start_paused = true)]
async fn a_leaked_guard_is_renewed_until_max_hold() {
    let (locks, store) = client();
    for (name, limit) in [("a", ms(60_000)), ("b", ms(10_000))] {
        let lock = locks.lock(name).ttl(ms(1_000)).max_hold(limit).build().unwrap();
        std::mem::forget(lock.lock().await.unwrap());
    }
    drop(locks);
    sleep(ms(9_900)).await;
    assert_eq!((crowd(&store, "a").await, crowd(&store, "b").await), ((1, 0), (1, 0)));
    sleep(ms(200)).await;
    assert_eq!((crowd(&store, "a").await, crowd(&store, "b").await), ((1, 0), (0, 0)));
}

#[tokio::test(start_paused = true)]
async fn a_panic_while_holding_releases() {
    let (locks, store) = client();
    let lock = locks.lock("a").build().unwrap();
    let holder = tokio::spawn(async move {
        let _guard = lock.lock().await.unwrap();
        panic!("this is the panic that the test is about");
    });
    assert!(holder.await.unwrap_err().is_panic());
    run_ready().await;
    assert_eq!(crowd(&store, "a").await, (0, 0));
}

#[tokio::test(start_paused = true)]
async fn a_guard_outlives_every_client_and_lock() {
    let (locks, store) = client();
    let guard = locks.lock("a").ttl(ms(300)).await.unwrap();
    drop(locks);
    sleep(ms(10_000)).await;
    assert!(guard.is_held() && crowd(&store, "a").await == (1, 0));
    let mut lost = std::pin::pin!(guard.lost());
    assert!(timeout(ms(1), &mut lost).await.is_err());
    drop(guard);
    run_ready().await;
    assert_eq!(crowd(&store, "a").await, (0, 0));
    assert!(timeout(ms(60_000), lost).await.is_err(), "what was released is never lost");
}

#[test]
#[ignore = "ci: a busy machine could miss its time limits"]
fn without_async_a_guard_is_renewed_and_released_in_the_background() {
    let client = block_on(tenure::open("memory:")).unwrap();
    let lock = renewed_often(&client);
    let guard = block_on(lock.lock()).unwrap();
    until_renewed(&guard);
    drop(guard);
    // This guard is renewed after a third of the term.
    let lease = block_on(lock.lease(ms(12_000)).timeout(PATIENCE / 2)).unwrap();
    let guard = lease.into_guard();
    until_renewed(&guard);
    block_on(guard.release()).unwrap();
    assert!(!block_on(lock.is_locked()).unwrap());
}

fn runtime() -> Runtime {
    Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap()
}

/// A client in real time: clocks cannot be paused across runtimes.
/// The limit against hanging, on the real clock.
const PATIENCE: Duration = Duration::from_secs(60);

/// A lock that outlasts a stall of the machine, and is renewed often.
fn renewed_often(client: &Client) -> tenure::Lock {
    client.lock("a").ttl(PATIENCE).watchdog_interval(PATIENCE / 100).op_timeout(PATIENCE).build().unwrap()
}

/// Blocks the thread until a renewal has moved the end of the hold.
fn until_renewed(guard: &Guard) {
    let end = guard.expires_at() + ms(300);
    testkit::eventually("it is renewed", || guard.expires_at() > end && guard.is_held());
}

fn real_client() -> (Client, FaultyStore) {
    let store = FaultyStore::new(Env::system());
    (crate::common::another(&store, &Env::system()), store)
}

fn hold(runtime: &Runtime, locks: &Client, ttl: Duration) -> Guard {
    let lock = locks.lock("a").ttl(ttl).build().unwrap();
    runtime.block_on(lock.lock().into_future()).unwrap()
}

/// Waits until nobody holds the lock.
async fn free(store: &FaultyStore) {
    let limit = Instant::now() + PATIENCE;
    while crowd(store, "a").await != (0, 0) {
        assert!(Instant::now() < limit, "it is still held");
        sleep(ms(2)).await;
    }
}

#[test]
fn a_guard_dropped_in_another_runtime_or_in_none_is_released_by_its_own() {
    let (locks, store) = real_client();
    let (its_own, other) = (runtime(), runtime());
    let guard = hold(&its_own, &locks, ms(600_000));
    other.block_on(async { drop(guard) });
    its_own.block_on(free(&store));
    let guard = hold(&its_own, &locks, ms(600_000));
    drop(guard);
    its_own.block_on(free(&store));
    let guard = hold(&its_own, &locks, ms(600_000));
    std::thread::spawn(move || drop(guard)).join().unwrap();
    its_own.block_on(free(&store));
}

#[test]
fn a_hold_whose_runtime_ended_is_reported_lost_and_expires() {
    let (locks, store) = real_client();
    let (its_own, other) = (runtime(), runtime());
    let start = Instant::now();
    let guard = hold(&its_own, &locks, ms(400));
    drop(its_own);
    assert!(guard.is_held() || start.elapsed() > ms(380), "it ends before its deadline");
    other.block_on(async {
        assert_eq!(timeout(PATIENCE, guard.lost()).await, Ok(Loss::Expired));
        assert!(!guard.is_held());
        free(&store).await;
    });
    assert_eq!(locks.metrics().lost, 1);
}

#[test]
fn another_runtime_takes_over_the_renewals() {
    let (locks, store) = real_client();
    let first = runtime();
    let guard = first.block_on(renewed_often(&locks).lock().into_future()).unwrap();
    // A renewal is in flight when the runtime ends.
    store.fault(Fault::Hang);
    let asked = || store.take_sends().iter().any(crate::common::Send::is_renewal);
    testkit::eventually("a renewal is sent", asked);
    drop(first);
    store.fault(Fault::None);
    let second = runtime();
    second.block_on(async { drop(locks.lock("b").await.unwrap()) });
    until_renewed(&guard);
}

#[test]
fn queued_tasks_whose_runtime_ended_block_nobody() {
    let (locks, store) = real_client();
    let (its_own, other) = (runtime(), runtime());
    let held = other.block_on(crate::common::another(&store, &Env::system()).write("a").into_future());
    let lock = locks.write("a").build().unwrap();
    for _ in 0..100 {
        its_own.spawn(lock.lock().into_future());
    }
    other.block_on(async {
        let limit = Instant::now() + PATIENCE;
        while crowd(&store, "a").await != (1, 1) {
            assert!(Instant::now() < limit, "none of them has a place");
            sleep(ms(2)).await;
        }
    });
    let behind = other.spawn(lock.lock().into_future());
    drop(its_own);
    other.block_on(async {
        drop(held.unwrap());
        drop(timeout(PATIENCE, behind).await.expect("its turn comes").unwrap().unwrap());
        free(&store).await;
    });
}

#[test]
fn a_release_that_was_under_way_in_a_runtime_that_ended_is_not_forgotten() {
    let (locks, store) = real_client();
    let first = runtime();
    let guard = hold(&first, &locks, ms(600_000));
    store.fault(Fault::Hang);
    store.take_sends();
    drop(guard);
    first.block_on(async {
        while store.take_sends().is_empty() {
            sleep(ms(1)).await;
        }
    });
    drop(first);
    store.fault(Fault::None);
    runtime().block_on(async {
        timeout(PATIENCE, locks.close()).await.expect("it is released, and so close ends");
        assert_eq!(crowd(&store, "a").await, (0, 0));
    });
}

#[test]
fn close_ends_although_the_runtime_that_releases_ends_meanwhile() {
    let (locks, store) = real_client();
    let (first, second) = (runtime(), runtime());
    let guard = hold(&first, &locks, ms(600_000));
    store.fault(Fault::Hang);
    drop(guard);
    let closing = second.spawn(async move { locks.close().await });
    second.block_on(async { sleep(ms(50)).await });
    drop(first);
    store.fault(Fault::None);
    second.block_on(async {
        timeout(PATIENCE, closing).await.expect("close ends").unwrap();
        assert_eq!(crowd(&store, "a").await, (0, 0));
    });
}

#[test]
fn a_release_from_a_runtime_that_rests_is_finished_by_the_one_that_renews() {
    let (locks, store) = real_client();
    let (first, resting) = (runtime(), Builder::new_current_thread().enable_all().build().unwrap());
    let guard = hold(&first, &locks, ms(600_000));
    store.delay(ms(50));
    resting.block_on(async { drop(guard) });
    first.block_on(async {
        timeout(PATIENCE, locks.close()).await.expect("it is released, and so close ends");
        assert_eq!(crowd(&store, "a").await, (0, 0));
    });
}

#[test]
fn a_guard_may_be_dropped_while_its_runtime_ends() {
    let (locks, store) = real_client();
    let first = runtime();
    let guard = hold(&first, &locks, ms(600_000));
    store.delay(ms(50));
    let dropped = Arc::new(AtomicBool::new(false));
    let has_dropped = dropped.clone();
    let (started, start) = std::sync::mpsc::channel();
    first.spawn_blocking(move || {
        started.send(()).unwrap();
        std::thread::sleep(ms(200));
        drop(guard);
        has_dropped.store(true, Relaxed);
    });
    // A runtime that ends does not run a task that has not started.
    start.recv().unwrap();
    drop(first);
    assert!(dropped.load(Relaxed), "it panicked");
    runtime().block_on(async {
        timeout(PATIENCE, locks.close()).await.expect("it is released, and so close ends");
        assert_eq!(crowd(&store, "a").await, (0, 0));
    });
}

/// A store that panics in its first renewal.
#[derive(Debug)]
struct Panicking(Memory, AtomicBool);

#[async_trait::async_trait]
impl Store for Panicking {
    async fn apply(&self, key: &Key, op: &Op) -> tenure::Result<Reply> {
        if matches!(op, Op::Renew(_)) && !self.1.swap(true, Relaxed) {
            std::panic::resume_unwind(Box::new("the test wants it"));
        }
        self.0.apply(key, op).await
    }

    async fn read(&self, key: &Key) -> tenure::Result<Snapshot> {
        self.0.read(key).await
    }

    async fn scan(&self) -> tenure::Result<Vec<Key>> {
        self.0.scan().await
    }

    fn watch(&self, key: &Key, id: RequestId) -> Watch {
        self.0.watch(key, id)
    }

    fn capabilities(&self) -> Capabilities {
        self.0.capabilities()
    }
}

#[tokio::test(start_paused = true)]
async fn a_panic_in_a_renewal_costs_no_hold() {
    let env = Env::simulated(7);
    let store = Arc::new(Panicking(Memory::with_env(env.clone()), false.into()));
    let client = Client::builder(store.clone()).env(env).ttl(ms(3_000)).build().unwrap();
    let guards = [client.lock("a").await.unwrap(), client.lock("b").await.unwrap()];
    sleep(ms(10_000)).await;
    assert!(store.1.load(Relaxed) && guards.iter().all(Guard::is_held));
}
