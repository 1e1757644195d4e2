//! The store as a whole: several operations at once, reading, and what is left behind.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, future::select, stream::FuturesUnordered};

use super::Subject;
use super::grants::odd_names;
use super::lock::{Expiry, LONG, Lock, SHORT, With, eventually, mutex, new_id, new_key, permits};
use crate::base::env::{Env, Moment, spawn};
use crate::base::key::Key;
use crate::record::{Acquire, Micros, Op, Outcome, Owner, Refusal, Release, Reply, Role};

/// The operation was carried out or not. A release with a tombstone ends it in both cases, and calls of others go on.
///
/// It fails if there is no tombstone, and in most runs if a store ends when nobody takes an answer.
pub(super) async fn a_dropped_call_does_no_harm(subject: Subject) {
    let (here, there) = Lock::two_handles(&subject).await;
    for round in 0..200 {
        let request = mutex();
        let op = Op::Acquire(request.clone());
        let call = here.store.apply(&here.key, &op);
        // The first call is never polled, the second once, and each further one for longer.
        if round > 0 {
            let give_up = pin!(async {
                for _ in 1..round * 2 {
                    tokio::task::yield_now().await;
                }
            });
            drop(select(call, give_up).await);
        }
        here.release_with_tombstone(request.id, LONG).await;
        assert_eq!(here.acquire(&request).await.outcome, Outcome::Refused(Refusal::AlreadyReleased));
        let other = mutex();
        there.must_get(&other).await;
        assert_eq!(there.release(other.id).await, Role::Holder);
    }
    here.until_unused().await;
}

/// An operation that is refused does not affect the others.
///
/// It fails if the replies have another order, or if the store stops at the first refusal.
pub(super) async fn many_operations_are_answered_in_order(subject: Subject) {
    let store = subject.open().await;
    assert!(store.apply_many(&[]).await.is_empty());
    let keys: Vec<Key> = (0..60).map(|_| new_key("many-")).collect();
    for key in keys.iter().step_by(3) {
        Lock::of(store.clone(), key.clone()).must_get(&permits(1, 2)).await;
    }
    let apply_many = async |ops: Vec<Op>| {
        let ops: Vec<(Key, Op)> = keys.iter().cloned().zip(ops).collect();
        let replies = store.apply_many(&ops).await.into_iter();
        replies.map(|reply| reply.unwrap_or_else(|error| panic!("{error}")).outcome).collect::<Vec<Outcome>>()
    };
    let requests: Vec<Acquire> = keys.iter().map(|_| mutex()).collect();
    let outcomes = apply_many(requests.iter().cloned().map(Op::Acquire).collect()).await;
    assert_eq!(outcomes.len(), keys.len());
    for (i, outcome) in outcomes.into_iter().enumerate() {
        match outcome {
            Outcome::Refused(refusal) if i % 3 == 0 => assert_eq!(refusal, Refusal::LimitMismatch { limit: 2 }),
            Outcome::Held { .. } if i % 3 != 0 => {}
            other => panic!("operation {i}: {other:?}"),
        }
    }
    // One third releases requests that nobody made.
    let ids = requests.iter().enumerate().map(|(i, request)| if i % 3 == 1 { new_id() } else { request.id });
    let releases = ids.map(|id| Op::Release(Release { id, tombstone: Duration::ZERO, fence: 0 }));
    let outcomes = apply_many(releases.collect()).await;
    let was = |i: usize| if i % 3 == 2 { Role::Holder } else { Role::None };
    assert_eq!(outcomes, (0..keys.len()).map(|i| Outcome::NotHeld { was: was(i) }).collect::<Vec<_>>());
}

/// Anybody can read them: in order, with owner, permits, times, fence, and their metadata byte for byte.
///
/// It fails if metadata is read as text, if waiters are missing, or if a waiter is shown that has expired.
pub(super) async fn reading_shows_holders_and_waiters(subject: Subject) {
    let (here, there) = Lock::two_handles(&subject).await;
    let every_byte: Bytes = (0..=255).collect();
    let owner = Owner::new("an owner: \u{1f512} \0 \"'");
    let first = Acquire { meta: every_byte.clone(), ..permits(2, 3).of(&owner, 5) };
    let second = Acquire { meta: Bytes::from_static(b"second"), ..permits(1, 3) };
    let third = Acquire { meta: every_byte.clone(), ..permits(3, 3).waiting(LONG).of(&Owner::new("third"), 1) };
    let (a, b) = (here.must_get(&first).await, there.must_get(&second).await);
    let asked = here.acquire(&third).await.now;
    here.must_not_get(&permits(1, 3).waiting(SHORT)).await;

    eventually("the last waiter expires", || async { (there.requests().await.1 == [third.id]).then_some(()) }).await;
    let snapshot = there.read().await;
    let (record, now) = (snapshot.record, snapshot.now);
    assert_eq!((record.limit, record.fence), (3, b.fence));
    assert!(b.now <= now && now < b.until);
    let holders: Vec<_> = record.holders.iter().map(|e| (e.id, e.owner.clone(), e.permits, e.since, e.until)).collect();
    let expected = [(first.id, Some(owner), 2, a.now, a.until), (second.id, None, 1, b.now, b.until)];
    assert_eq!(holders, expected);
    assert_eq!((record.holders[0].fence, record.holders[1].fence), (a.fence, b.fence));
    assert_eq!((&record.holders[0].meta, &record.holders[1].meta), (&every_byte, &second.meta));
    let waiter = &record.queue[0];
    assert_eq!((waiter.id, waiter.permits, waiter.owner.as_ref().map(Owner::as_str)), (third.id, 3, Some("third")));
    assert_eq!((waiter.since, waiter.until), (asked, asked + LONG.as_micros() as Micros));
    assert_eq!((waiter.fence, &waiter.meta), (0, &every_byte));
}

/// The list is sorted, and has each name once, as it was given.
///
/// It fails if names are listed in their stored form, or in any order.
pub(super) async fn scanning_lists_every_name(subject: Subject) {
    let store = subject.open().await;
    let mut names = odd_names();
    for key in &names {
        Lock::of(store.clone(), key.clone()).must_get(&mutex()).await;
    }
    let listed = subject.open().await.scan().await.expect("the store can be scanned");
    assert!(listed.is_sorted(), "{listed:?}");
    let ours: Vec<Key> = listed.into_iter().filter(|key| names.contains(key)).collect();
    names.sort();
    assert_eq!(ours, names);
}

/// The store remembers the lock's fence for its `retention`, and then forgets the lock.
///
/// It fails if the record stays, or if it goes with the last holder.
pub(super) async fn an_unused_lock_is_forgotten(subject: Subject) {
    let (here, there) = Lock::two_handles(&subject).await;
    let retention = SHORT * 2;
    let is_no_node = here.store.capabilities().kept_since == Micros::MAX;
    for is_released in [true, false] {
        let ttl = if is_released { LONG } else { SHORT };
        let request = Acquire { retention, ..mutex().ttl(ttl) };
        let (held, mut expiry) = here.expiring(ttl + retention, here.must_get(&request)).await;
        if is_released {
            (_, expiry) = here.expiring(retention, here.release(request.id)).await;
        }
        let is_forgotten = |_| async {
            let (record, names) = (there.read().await.record, there.store.scan().await.expect("it can be scanned"));
            // Only a node of a quorum has to remember the fence.
            let may_forget = is_no_node || there.read().await.now >= expiry.earliest;
            assert!(record.fence == held.fence || may_forget, "before {expiry:?}: {record:?}");
            !names.contains(&there.key) && record.fence == 0 && record.is_empty()
        };
        there.until_expired(Expiry { earliest: 0, delay: expiry.delay + 2_000_000, ..expiry }, is_forgotten).await;
    }
}

/// 32 tasks with four handles acquire a mutex, and then a semaphore. Each of them gets the lock each time, and the fences of the
/// mutex rise.
///
/// It fails if holders are not counted, or if a store loads and writes the record in two steps.
pub(super) async fn many_tasks_never_exceed_the_limit(subject: Subject) {
    for (kind, limit) in [(mutex as fn() -> Acquire, 1), (|| permits(1, 3), 3)] {
        let lock = Lock::new(&subject).await;
        let seen = Arc::new(Seen { limit, ..Seen::default() });
        let mut tasks = FuturesUnordered::new();
        for _ in 0..4 {
            let handle = lock.other_handle(&subject).await;
            let task = || spawn(acquire_often(handle.clone(), kind, seen.clone())).expect("a tokio runtime");
            tasks.extend((0..8).map(|_| task()));
        }
        while let Some(task) = tasks.next().await {
            // The other tasks may wait for the one that failed, so it has to end the check.
            task.expect("no task fails");
        }
        assert_eq!(lock.requests().await, (vec![], vec![]));
    }
}

/// What the tasks have seen together.
#[derive(Default)]
struct Seen {
    limit: u64,
    holders: AtomicU64,
    last_fence: AtomicU64,
    granted_at: AtomicU64,
}

async fn acquire_often(lock: Lock, kind: fn() -> Acquire, seen: Arc<Seen>) {
    let env = Env::system();
    let notifies = lock.store.capabilities().notifications;
    for _ in 0..4 {
        let request = kind().waiting(LONG);
        let mut watch = lock.store.watch(&lock.key, request.id);
        let begun = env.now();
        let fence = loop {
            let asked = env.now();
            let Reply { outcome, .. } = lock.acquire(&request).await;
            let took = (env.now() - asked).as_millis() as u64;
            let pause = match outcome {
                Outcome::Held { fence, .. } => break fence,
                // Clients ask at least every third of the time in the queue, which is 10 s here.
                Outcome::Busy { .. } if notifies => 500,
                // Each waiter ahead needs two operations. Asking sooner would only keep a slow store from carrying them out.
                Outcome::Busy { ahead, .. } => (2 + 2 * u64::from(ahead) * took.max(1)).min(1_000),
                other => panic!("neither granted nor busy: {other:?}"),
            };
            let progress = begun.max(Moment(seen.granted_at.load(SeqCst)));
            assert!(env.now() - progress < LONG, "nobody got the lock for {LONG:?}");
            env.timeout(Duration::from_millis(pause), watch.next()).await;
        };
        seen.granted_at.store(env.now().0, SeqCst);
        let holders = seen.holders.fetch_add(1, SeqCst) + 1;
        assert!(holders <= seen.limit, "{holders} hold it, and the limit is {}", seen.limit);
        let before = seen.last_fence.fetch_max(fence, SeqCst);
        assert!(seen.limit > 1 || before < fence, "{fence} was granted after {before}");
        tokio::task::yield_now().await;
        seen.holders.fetch_sub(1, SeqCst);
        lock.release(request.id).await;
    }
}
