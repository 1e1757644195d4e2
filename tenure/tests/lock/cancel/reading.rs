//! Cancelling a call that reads changes nothing. Cancelling a call that listens loses nothing.

use std::cell::Cell;

use tenure::record::{Release, RequestId};
use tenure::store::{Memory, Wakeup};
use tenure::{Event, EventKind, Events, Key};

use super::*;
use crate::request;

/// Cancels a call that only reads while the lock is held.
async fn looks(call: impl AsyncFn(&Client)) {
    let kept = Cell::new(None);
    // The holder is a lease, so that this process has to ask the store.
    let begin = async |locks: &Client| {
        let lease = mutex(locks).lease(ms(60_000)).await.unwrap();
        kept.set(Some(lease));
    };
    let check = async |_: &Client, store: &FaultyStore| {
        settle().await;
        assert_eq!(crowd(store, "a").await, (1, 0));
        let ops = store.take_ops();
        assert!(matches!(ops[..], [Op::Acquire(_)]), "nothing was sent but the claim before: {ops:?}");
        kept.take().unwrap().release().await.unwrap();
        assert!(format!("{:?}", store.memory).contains("waiting: 0"), "{store:?}");
    };
    at_every_point(Fault::None, begin, async |locks, ()| call(locks).await, check).await;
}

#[tokio::test(start_paused = true)]
async fn is_locked() {
    looks(async |locks| assert!(mutex(locks).is_locked().await.unwrap())).await;
}

#[tokio::test(start_paused = true)]
async fn info_of_a_lock_and_by_its_name() {
    looks(async |locks| assert_eq!(mutex(locks).info().await.unwrap().holders.len(), 1)).await;
    looks(async |locks| assert_eq!(locks.info("a").await.unwrap().holders.len(), 1)).await;
}

#[tokio::test(start_paused = true)]
async fn list() {
    looks(async |locks| assert_eq!(locks.list().await.unwrap().len(), 1)).await;
}

/// Acquires and releases `n` times. Each time sends two events.
async fn turns(locks: &Client, n: usize) {
    for _ in 0..n {
        hold(locks).await.release().await.unwrap();
    }
}

/// The next event, for a reader that drops its future after `k` polls and calls `recv` again.
async fn next(k: usize, events: &mut Events) -> Event {
    for _ in 0..1_000 {
        match poll_times(k, events.recv()).await {
            Some(event) => return event.expect("the client lives"),
            None => tokio::task::yield_now().await,
        }
    }
    panic!("the event was sent, and nobody received it");
}

#[tokio::test(start_paused = true)]
async fn recv_loses_no_event() {
    for k in 1..8 {
        let (locks, store) = client();
        store.yields(2);
        let mut events = locks.events();
        let task = tokio::spawn(async move { turns(&locks, 5).await });
        for turn in 0..5 {
            let [first, second] = [next(k, &mut events).await.kind, next(k, &mut events).await.kind];
            let is_turn = matches!((&first, &second), (EventKind::Acquired { .. }, EventKind::Released { .. }));
            assert!(is_turn, "k {k} turn {turn}: {first:?}, {second:?}");
        }
        assert_eq!(events.skipped(), 0);
        task.await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_reader_that_fell_behind_knows_how_many_events_it_skipped() {
    let (locks, _store) = client();
    let mut events = locks.events();
    assert!(poll_times(3, events.recv()).await.is_none());
    turns(&locks, 700).await;
    for _ in 0..1_024 {
        next(1, &mut events).await;
    }
    assert_eq!(events.skipped(), 1_400 - 1_024);
    assert!(poll_times(3, events.recv()).await.is_none(), "and that was all");
}

#[tokio::test(start_paused = true)]
async fn a_watch_loses_no_notification() {
    let (key, first, second) = (Key::new("a").unwrap(), 1 << 8, 2 << 8);
    let acquire = |id, queue_ttl| Op::Acquire(request(id, ms(60_000), ms(queue_ttl)));
    // The notification comes before the first poll, and after each.
    for polls in 0..4 {
        let store = Memory::with_env(tenure::internals::Env::simulated(7));
        store.apply(&key, &acquire(first, 0)).await.unwrap();
        let mut watch = store.watch(&key, RequestId::new(second));
        store.apply(&key, &acquire(second, 60_000)).await.unwrap();
        {
            let mut next = Box::pin(watch.next());
            assert!(poll_times(polls, next.as_mut()).await.is_none());
            store
                .apply(&key, &Op::Release(Release { id: RequestId::new(first), tombstone: ms(0), fence: 0 }))
                .await
                .unwrap();
        }
        let notification = poll_times(1, watch.next()).await.expect("it was kept");
        let fence = store.read(&key).await.unwrap().record.fence;
        assert!(
            matches!(notification, Wakeup::Granted(granted) if granted == fence),
            "{notification:?} after {polls} polls"
        );
        assert!(poll_times(3, watch.next()).await.is_none(), "and comes once");
        drop(watch);
        assert!(format!("{store:?}").contains("waiting: 0"), "{store:?}");
    }
}
