//! An owner acquires a lock that it holds, under a paused clock.

use crate::common::{Fault, client, crowd, ms, run_ready, two_clients};
use tenure::{ErrorKind, LockBuilder};

#[tokio::test(start_paused = true)]
async fn a_reentry_needs_no_request_and_the_last_guard_releases() {
    // In every order of three.
    for order in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
        let (locks, store) = client();
        let lock = locks.lock("a").reentrant(3).build().unwrap();
        let first = lock.lock().await.unwrap();
        store.take_ops();
        let (second, third) = (lock.lock().await.unwrap(), lock.try_lock().await.unwrap().unwrap());
        assert_eq!((store.take_ops().len(), second.fence(), third.fence()), (0, first.fence(), first.fence()));
        let error = lock.lock().await.unwrap_err();
        assert_eq!((error.kind(), store.take_ops().len()), (ErrorKind::ReentryLimit, 0), "{error}");

        let mut guards = [Some(first), Some(second), Some(third)];
        for (n, i) in order.into_iter().enumerate() {
            assert_eq!(crowd(&store, "a").await, (1, 0));
            match n {
                1 => drop(guards[i].take()),
                _ => guards[i].take().unwrap().release().await.unwrap(),
            }
            run_ready().await;
        }
        assert_eq!((store.take_ops().len(), crowd(&store, "a").await), (1, (0, 0)), "{order:?}");
        let metrics = locks.metrics();
        assert_eq!((metrics.acquired, metrics.released), (3, 3));
        assert!(lock.try_lock().await.unwrap().is_some(), "and begins anew");
    }
}

#[tokio::test(start_paused = true)]
async fn an_owner_shares_its_hold_between_locks_and_processes() {
    let (ours, theirs, store) = two_clients();
    let guard = ours.owner("ann").lock("a").await.unwrap();
    store.take_ops();
    let again = ours.owner("ann").lock("a").try_lock().await.unwrap().expect("the same owner");
    assert_eq!(store.take_ops().len(), 0);
    let reading = ours.owner("ann").read("a").try_lock().await.unwrap().expect("reads what it writes");
    assert!(ours.owner("bob").lock("a").try_lock().await.unwrap().is_none());
    assert!(ours.lock("a").try_lock().await.unwrap().is_none());
    let elsewhere = theirs.owner("ann").lock("a").try_lock().await.unwrap();
    assert_eq!(elsewhere.as_ref().expect("in any process").fence(), guard.fence());
    assert_eq!(crowd(&store, "a").await, (3, 0), "a hold for each process, and one for the reader");
    drop((guard, again, reading));
    run_ready().await;
    assert_eq!(crowd(&store, "a").await, (1, 0));
}

#[tokio::test(start_paused = true)]
async fn an_upgrade_asks_the_store() {
    let (ours, theirs, _store) = two_clients();
    let ann = ours.owner("ann");
    let (reader, writer) = (ann.read("a").build().unwrap(), ann.write("a").build().unwrap());
    let reading = reader.lock().await.unwrap();
    let other = theirs.read("a").await.unwrap();
    assert!(writer.try_lock().await.unwrap().is_none(), "somebody else reads");
    drop(other);
    run_ready().await;
    let writing = writer.try_lock().await.unwrap().expect("nobody else does");
    assert!(writing.fence() > reading.fence());
    drop(reading);
    run_ready().await;
    assert!(theirs.read("a").try_lock().await.unwrap().is_none(), "it still writes");
}

#[tokio::test(start_paused = true)]
async fn all_guards_of_a_shared_hold_are_lost_together() {
    let (locks, store) = client();
    let lock = locks.lock("a").ttl(ms(1_000)).reentrant(2).build().unwrap();
    let (one, two) = (lock.lock().await.unwrap(), lock.lock().await.unwrap());
    store.fault(Fault::Refuse);
    tokio::join!(one.lost(), two.lost());
    assert!(!one.is_held() && !two.is_held());
    store.fault(Fault::None);
    tokio::time::sleep(ms(100)).await;
    let (new, more) = (lock.lock().await.unwrap(), lock.lock().await.unwrap());
    assert!(new.is_held() && new.fence() > one.fence() && more.fence() == new.fence());
    drop((one, two));
    run_ready().await;
    assert!(new.is_held() && crowd(&store, "a").await == (1, 0), "the end of the lost is nobody's concern");
    drop((new, more));
    run_ready().await;
    assert_eq!(crowd(&store, "a").await, (0, 0));
}

#[tokio::test(start_paused = true)]
async fn a_refresh_extends_all_guards_of_a_shared_hold() {
    let (locks, _store) = client();
    let lock = locks.lock("a").reentrant(2).build().unwrap();
    let (one, two) = (lock.lock().await.unwrap(), lock.lock().await.unwrap());
    tokio::time::sleep(ms(5_000)).await;
    two.refresh().await.unwrap();
    assert_eq!(one.remaining(), two.remaining());
    assert!(one.remaining() > ms(29_000));
}

#[tokio::test(start_paused = true)]
async fn a_lease_and_a_hold_without_a_watchdog_are_separate_requests() {
    let (locks, store) = client();
    let builder = || locks.owner("ann").lock("a").ttl(ms(10_000));
    let lock = builder().build().unwrap();
    let guard = lock.lock().await.unwrap();
    let mut lease = lock.lease(ms(10_000)).await.unwrap();
    let unwatched = builder().watchdog(false).await.unwrap();
    assert!(guard.is_held() && lease.is_held() && unwatched.is_held());
    assert_eq!(crowd(&store, "a").await, (3, 0));
    drop(guard);
    run_ready().await;
    assert_eq!(crowd(&store, "a").await, (2, 0), "the others' holds are there");
    drop(unwatched);
    lease.release().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn the_release_of_a_shared_hold_that_was_lost_is_an_error() {
    let (ours, theirs, _store) = two_clients();
    let lock = ours.owner("ann").lock("a").build().unwrap();
    let (one, two) = (lock.lock().await.unwrap(), lock.lock().await.unwrap());
    theirs.break_lock("a").await.unwrap();
    one.lost().await;
    assert!(one.release().await.unwrap_err().is_lost() && two.release().await.unwrap_err().is_lost());
}

#[tokio::test(start_paused = true)]
async fn is_locked_asks_the_store_only_if_this_process_does_not_know() {
    let (locks, store) = client();
    // How often the first lock reads the store while the second one is held.
    let seen = async |asks: LockBuilder, holds: LockBuilder| {
        let (asks, guard) = (asks.build().unwrap(), holds.await.unwrap());
        store.take_reads();
        assert!(asks.is_locked().await.unwrap());
        let reads = store.take_reads();
        guard.release().await.unwrap();
        assert!(!asks.is_locked().await.unwrap());
        reads
    };
    let (mutex, of) = (|| locks.lock("a"), |owner: &str| locks.owner(owner).lock("a"));
    assert_eq!(seen(mutex(), locks.write("a")).await, 0, "in line");
    assert_eq!(seen(of("ann"), mutex()).await, 0, "whoever asks");
    assert_eq!(seen(of("ann"), of("ann")).await, 0, "the owner's");
    assert_eq!(seen(of("ann"), locks.owner("ann").read("a")).await, 0, "of any kind");
    assert_eq!(seen(of("bob"), of("ann")).await, 1, "another owner's");
    assert_eq!(seen(mutex(), of("ann")).await, 1);
    assert_eq!(seen(mutex(), locks.read("a")).await, 1);
    assert_eq!(seen(mutex(), mutex().local_queue(false)).await, 1);
    assert_eq!(seen(mutex(), mutex().retry(|| [ms(10)])).await, 1);
}

#[test]
fn an_owners_hold_without_a_runtime_ends_with_its_ttl() {
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let first = runtime();
    let (lock, guard) = first.block_on(async {
        let locks = tenure::open("memory:").await.unwrap();
        let lock = locks.owner("ann").lock("a").ttl(ms(200)).build().unwrap();
        let guard = lock.lock().await.unwrap();
        (lock, guard)
    });
    // The task that would report the loss ends with the runtime.
    drop(first);
    // The client counts the ttl from its request, and the store from its grant. Both came before this line.
    std::thread::sleep(ms(210));
    assert!(!guard.is_held());
    assert!(!runtime().block_on(lock.is_locked()).unwrap());
}

#[tokio::test(start_paused = true)]
async fn the_bound_counts_the_guards_of_a_client_and_the_holds_in_the_store() {
    let (ours, theirs, _store) = two_clients();
    let lock = |client: &tenure::Client, ttl| client.owner("ann").lock("a").reentrant(2).ttl(ms(ttl));
    let _shared = (lock(&ours, 9_000).await.unwrap(), lock(&ours, 9_000).await.unwrap());
    assert_eq!(lock(&ours, 8_000).await.unwrap_err().kind(), ErrorKind::ReentryLimit, "a third guard");
    let _second_hold = lock(&theirs, 9_000).await.unwrap();
    assert_eq!(lock(&theirs, 8_000).await.unwrap_err().kind(), ErrorKind::ReentryLimit, "a third hold");
}
