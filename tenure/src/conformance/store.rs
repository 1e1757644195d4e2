//! The store as a whole: several operations at once, reading, and what is left behind.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, future::select, stream::FuturesUnordered};

use super::Subject;
use super::grants::odd_names;
use super::lock::{
    Expiry, LONG_TTL, Lock, Requests, SHORT, With, long_ttl, mutex, new_id, new_key, permits_out_of, wait_until,
};
use crate::base::env::{Env, Moment, spawn};
use crate::base::key::Key;
use crate::record::{Acquire, Micros, Op, Outcome, Owner, Refusal, Release, Role, micros};
use crate::store::Snapshot;

/// How much longer a store may take to forget a lock than to end a hold.
const DELAY_OF_FORGETTING: Micros = 2_000_000;

/// The store may or may not have carried out a call whose future was dropped. A release with a tombstone ends the
/// request in both cases, and the calls of others go on.
///
/// This check fails if there is no tombstone, and in most runs if a store stops working when the receiver of an answer
/// is gone.
pub(super) async fn a_dropped_call_does_no_harm(subject: Subject) {
    let (here, there) = Lock::two_handles(&subject).await;
    for round in 0..200 {
        let request = mutex();
        let op = Op::Acquire(request.clone());
        let call = here.store.apply(&here.key, &op);
        // Each round drops the future `call` at another stage. Round 0 never polls it, and each later round polls it
        // for longer.
        if round > 0 {
            let yields = round * 2 - 1;
            let countdown = pin!(async {
                for _ in 0..yields {
                    tokio::task::yield_now().await;
                }
            });
            let result_with_unfinished = select(call, countdown).await;
            drop(result_with_unfinished);
        }

        here.release_with_tombstone(request.id, long_ttl()).await;
        assert_eq!(here.acquire(&request).await.outcome, Outcome::Refused(Refusal::AlreadyReleased));

        // The lock is free again, and still works for another handle.
        let other = mutex();
        there.must_get(&other).await;
        assert_eq!(there.release(other.id).await, Role::Holder);
    }
    here.wait_until_unused().await;
}

/// An operation that is refused does not affect the others.
///
/// This check fails if the replies have another order, or if the store stops at the first refusal.
pub(super) async fn many_operations_are_answered_in_order(subject: Subject) {
    let store = subject.open().await;
    assert!(store.apply_many(&[]).await.is_empty());

    let keys: Vec<Key> = (0..60).map(|_| new_key("many-")).collect();
    // Each key has one of three cases, in turn: its request is refused, stays held, or is released. So neighbours have
    // different replies, and a wrong order shows.
    let cases: Vec<Case> = Case::ALL.into_iter().cycle().take(keys.len()).collect();
    for (key, case) in keys.iter().zip(&cases) {
        if *case == Case::Refused {
            // Use the lock as a semaphore with the limit 2, so that the store refuses the request for a mutex below.
            Lock::with_key(store.clone(), key.clone()).must_get(&permits_out_of(1, 2)).await;
        }
    }

    // Sends one batch, in which `ops[i]` is for `keys[i]`, and returns the outcomes.
    let apply_many = async |ops: Vec<Op>| {
        let ops_with_keys: Vec<(Key, Op)> = keys.iter().cloned().zip(ops).collect();
        let mut outcomes = Vec::new();
        for reply in store.apply_many(&ops_with_keys).await {
            outcomes.push(reply.unwrap_or_else(|error| panic!("{error}")).outcome);
        }
        outcomes
    };

    let requests: Vec<Acquire> = keys.iter().map(|_| mutex()).collect();
    let outcomes = apply_many(requests.iter().cloned().map(Op::Acquire).collect()).await;
    assert_eq!(outcomes.len(), keys.len());
    for (i, outcome) in outcomes.into_iter().enumerate() {
        match (cases[i], outcome) {
            (Case::Refused, Outcome::Refused(refusal)) => assert_eq!(refusal, Refusal::LimitMismatch { limit: 2 }),
            (Case::StaysHeld | Case::Released, Outcome::Held { .. }) => {}
            (_, other) => panic!("operation {i}: {other:?}"),
        }
    }

    let mut releases = Vec::new();
    let mut expected = Vec::new();
    for (request, case) in requests.iter().zip(cases) {
        // A release with an unknown id leaves the lock held.
        let id = if case == Case::StaysHeld { new_id() } else { request.id };
        releases.push(Op::Release(Release::new(id)));
        let was = if case == Case::Released { Role::Holder } else { Role::None };
        expected.push(Outcome::NotHeld { was });
    }
    assert_eq!(apply_many(releases).await, expected);
}

/// What happens to the request for one of the locks in [`many_operations_are_answered_in_order`].
#[derive(Clone, Copy, PartialEq, Eq)]
enum Case {
    /// The lock is in use as a semaphore, so the store refuses the request for a mutex.
    Refused,
    /// The request is granted, and the release names a request that nobody made.
    StaysHeld,
    /// The request is granted and released.
    Released,
}

impl Case {
    const ALL: [Self; 3] = [Self::Refused, Self::StaysHeld, Self::Released];
}

/// Anybody can read the holders and waiters: in order, with owner, permits, times, fence, and their metadata byte for
/// byte.
///
/// This check fails if metadata is read as text, if waiters are missing, or if a waiter is shown that has expired.
pub(super) async fn reading_shows_holders_and_waiters(subject: Subject) {
    let (here, there) = Lock::two_handles(&subject).await;
    let every_byte: Bytes = (0..=255).collect();
    // The name has characters that a store may encode wrongly.
    let owner = Owner::new("an owner: \u{1f512} \0 \"'");
    // An owner's limit is how many requests it may have at once. Neither owner exceeds its limit here.
    let first_owner_limit = 5;
    let third_owner_limit = 1;
    // `first` and `second` take all three permits of a semaphore, so `third` has to wait.
    let first = Acquire { meta: every_byte.clone(), ..permits_out_of(2, 3).owned_by(&owner, first_owner_limit) };
    let second = Acquire { meta: Bytes::from_static(b"second"), ..permits_out_of(1, 3) };
    let third = Acquire {
        meta: every_byte.clone(),
        ..permits_out_of(3, 3).waiting(long_ttl()).owned_by(&Owner::new("third"), third_owner_limit)
    };

    let first_grant = here.must_get(&first).await;
    let second_grant = there.must_get(&second).await;
    let queued_at = here.acquire(&third).await.now;
    // A further waiter expires soon, and a read must not show it afterwards.
    here.must_not_get(&permits_out_of(1, 3).waiting(SHORT)).await;

    wait_until("the last waiter expires", || async { there.requests().await.waiters == [third.id] }).await;
    let Snapshot { record, now } = there.read().await;
    assert_eq!(record.limit, 3);
    assert_eq!(record.fence, second_grant.fence);
    assert!(second_grant.now <= now && now < second_grant.until);
    assert_eq!(record.holders.len(), 2);

    let holder = &record.holders[0];
    assert_eq!(holder.id, first.id);
    assert_eq!(holder.owner, Some(owner));
    assert_eq!(holder.permits, 2);
    assert_eq!(holder.since, first_grant.now);
    assert_eq!(holder.until, first_grant.until);
    assert_eq!(holder.fence, first_grant.fence);
    assert_eq!(holder.meta, every_byte);

    let holder = &record.holders[1];
    assert_eq!(holder.id, second.id);
    assert_eq!(holder.owner, None);
    assert_eq!(holder.permits, 1);
    assert_eq!(holder.since, second_grant.now);
    assert_eq!(holder.until, second_grant.until);
    assert_eq!(holder.fence, second_grant.fence);
    assert_eq!(holder.meta, second.meta);

    let waiter = &record.queue[0];
    assert_eq!(waiter.id, third.id);
    assert_eq!(waiter.owner.as_ref().map(Owner::as_str), Some("third"));
    assert_eq!(waiter.permits, 3);
    assert_eq!(waiter.since, queued_at);
    assert_eq!(waiter.until, queued_at + micros(long_ttl()));
    // A waiter has no fence yet.
    assert_eq!(waiter.fence, 0);
    assert_eq!(waiter.meta, every_byte);
}

/// The list is sorted, and has each name once, as it was given.
///
/// This check fails if names are listed in their stored form, or in any order.
pub(super) async fn scanning_lists_every_name(subject: Subject) {
    let store = subject.open().await;
    let mut names = odd_names();
    for key in &names {
        Lock::with_key(store.clone(), key.clone()).must_get(&mutex()).await;
    }

    let listed = subject.open().await.scan().await.expect("the store can be scanned");
    assert!(listed.is_sorted(), "{listed:?}");
    // The list also has the locks of other checks.
    let ours: Vec<Key> = listed.into_iter().filter(|key| names.contains(key)).collect();
    names.sort();
    assert_eq!(ours, names);
}

/// The store remembers the lock's fence for its `retention`, and then forgets the lock.
///
/// This check fails if the record stays, or if it goes with the last holder.
pub(super) async fn an_unused_lock_is_forgotten(subject: Subject) {
    let (here, there) = Lock::two_handles(&subject).await;
    let retention = SHORT * 2;
    // The check is stricter for a store that can be a node of a quorum. A node must know the time of its last possible
    // loss of data, and `Micros::MAX` means that it does not.
    let can_be_quorum_node = here.store.capabilities().kept_since != Micros::MAX;

    // In the first round the hold is released. In the second round it expires, and the retention counts from the end of
    // its ttl.
    for is_released in [true, false] {
        let ttl = if is_released { long_ttl() } else { SHORT };
        let request = Acquire { retention, ..mutex().ttl(ttl) };
        let (held, mut expiry) = here.with_expiry_bounds(ttl + retention, here.must_get(&request)).await;
        if is_released {
            // The retention counts from the release.
            let (_, expiry_after_release) = here.with_expiry_bounds(retention, here.release(request.id)).await;
            expiry = expiry_after_release;
        }

        // Returns whether the lock is gone from the list and has an empty record. It panics if the fence is forgotten
        // too early.
        let is_forgotten = |_asked_at| async {
            let record = there.read().await.record;
            let names = there.store.scan().await.expect("it can be scanned");
            // A quorum relies on its nodes to remember the fence for the whole retention. Any other store may forget
            // the fence earlier.
            if can_be_quorum_node {
                // A read may look at the clock first, and at the record later. If the retention ends in between, the
                // read returns an empty record with a `now` before that end, and the fence seems to be forgotten too
                // early. So we take the time from a second read.
                let now_after_read = there.read().await.now;
                let may_be_forgotten_by_now = now_after_read >= expiry.earliest;
                let remembers_fence = record.fence == held.fence;
                assert!(remembers_fence || may_be_forgotten_by_now, "before {expiry:?}: {record:?}");
            }

            let is_listed = names.contains(&there.key);
            let is_record_blank = record.fence == 0 && record.is_empty();
            !is_listed && is_record_blank
        };

        // `is_forgotten` already checks the earliest time, so `assert_expires_within` only has to check the latest.
        let upper_bound = Expiry { earliest: 0, latest: expiry.latest, delay: expiry.delay + DELAY_OF_FORGETTING };
        there.assert_expires_within(upper_bound, is_forgotten).await;
    }
}

/// 32 tasks with four handles acquire a mutex, and then a semaphore. Each of them gets the lock each time, and the
/// fences of the mutex rise.
///
/// This check fails if holders are not counted, or if a store loads and writes the record in two steps.
pub(super) async fn many_tasks_never_exceed_the_limit(subject: Subject) {
    run_many_tasks(&subject, Contest { new_request: mutex, limit: 1 }).await;
    run_many_tasks(&subject, Contest { new_request: || permits_out_of(1, 3), limit: 3 }).await;
}

/// What the tasks ask for.
#[derive(Clone, Copy)]
struct Contest {
    new_request: fn() -> Acquire,
    /// How many tasks may hold the lock at once.
    limit: u64,
}

/// What the tasks have observed together.
#[derive(Default)]
struct Observed {
    /// How many tasks hold the lock.
    holders: AtomicU64,
    last_fence: AtomicU64,
    /// The [`Moment`] at which a task last got the lock.
    last_grant_at: AtomicU64,
}

/// Lets many tasks compete for one new lock, and checks that it is unused afterwards.
async fn run_many_tasks(subject: &Subject, contest: Contest) {
    const HANDLES: usize = 4;
    const TASKS_PER_HANDLE: usize = 8;
    let lock = Lock::new(subject).await;
    let observed = Arc::new(Observed::default());

    let mut tasks = FuturesUnordered::new();
    for _ in 0..HANDLES {
        let handle = lock.other_handle(subject).await;
        for _ in 0..TASKS_PER_HANDLE {
            let task = spawn(LONG_TTL.scope(long_ttl(), acquire_often(handle.clone(), contest, observed.clone())));
            tasks.push(task.expect("a tokio runtime"));
        }
    }

    // Take the results in the order in which the tasks end. The first failure has to end the check, because the other
    // tasks may wait for a lock that the failed task still holds.
    while let Some(result) = tasks.next().await {
        result.expect("no task fails");
    }
    assert_eq!(lock.requests().await, Requests { holders: vec![], waiters: vec![] });
}

/// Acquires and releases the lock four times, and checks the number of holders and the fence each time.
async fn acquire_often(lock: Lock, contest: Contest, observed: Arc<Observed>) {
    const LONGEST_STALL: Duration = Duration::from_secs(30);
    let Contest { new_request, limit } = contest;
    let env = Env::system();
    let has_notifications = lock.store.capabilities().notifications;
    for _ in 0..4 {
        let request = new_request().waiting(long_ttl());
        let mut watch = lock.store.watch(&lock.key, request.id);
        let begun = env.now();

        let fence = loop {
            let asked = env.now();
            let outcome = lock.acquire(&request).await.outcome;
            let took = env.now() - asked;
            let pause = match outcome {
                Outcome::Held { fence, .. } => break fence,
                // A notification usually ends this pause early, but the notification may be lost. A real client then
                // asks again after up to 10 s. We ask sooner, to keep the check short.
                Outcome::Busy { .. } if has_notifications => Duration::from_millis(500),
                Outcome::Busy { ahead, .. } => polling_pause(ahead, took),
                other => panic!("neither granted nor busy: {other:?}"),
            };

            // A task may wait for long while others get the lock. The check only fails if no task gets it.
            let last_grant_at = Moment(observed.last_grant_at.load(SeqCst));
            let without_progress_since = begun.max(last_grant_at);
            assert!(env.now() - without_progress_since < LONGEST_STALL, "nobody got the lock for {LONGEST_STALL:?}");
            env.timeout(pause, watch.next()).await;
        };

        let Moment(granted_at_micros) = env.now();
        observed.last_grant_at.store(granted_at_micros, SeqCst);
        let other_holders = observed.holders.fetch_add(1, SeqCst);
        let holders = other_holders + 1;
        assert!(holders <= limit, "{holders} hold it, and the limit is {limit}");

        let fence_before = observed.last_fence.fetch_max(fence, SeqCst);
        // Several holders of a semaphore may get here in any order, so only the fences of a mutex are compared.
        let is_mutex = limit == 1;
        if is_mutex {
            assert!(fence_before < fence, "{fence} was granted after {fence_before}");
        }

        // Let the other tasks run while this one holds the lock.
        tokio::task::yield_now().await;
        observed.holders.fetch_sub(1, SeqCst);
        lock.release(request.id).await;
    }
}

/// How long a waiter pauses before it asks a store without notifications again. `took` is the time of its last
/// operation.
fn polling_pause(waiters_ahead: u32, took: Duration) -> Duration {
    // Each waiter ahead needs two operations: a request and a release. Asking sooner would only keep a slow store from
    // carrying them out.
    let operations_ahead = 2 * u64::from(waiters_ahead);
    let millis_per_operation = (took.as_millis() as u64).max(1);
    let time_for_those_ahead = Duration::from_millis(operations_ahead * millis_per_operation);
    let pause = Duration::from_millis(2) + time_for_those_ahead;
    pause.min(Duration::from_secs(1))
}
