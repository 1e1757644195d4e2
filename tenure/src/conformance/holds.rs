//! Fences, renewals, releases and expiry.
//!
//! `mutex()` and `reader()` each make a new request, which does not queue. With `.waiting(queue_ttl)` it does. `here` and
//! `there` are two handles of the store, as two processes would have them.
//! `expiring` runs an operation and also returns the times between which its effect must end. `until_expired` checks those times.
//!
//! Where a store has no queue (`has_queue`), the checks allow for what a quorum does.

use std::time::Duration;

use super::Subject;
use super::lock::{Held, LONG, Lock, Requests, SHORT, With, array_of, eventually, mutex, new_id, reader, wait_until};
use crate::record::{Acquire, Micros, Op, Outcome, Refusal, Release, Role, micros};

/// For a renewal that names no fence.
const NO_FENCE: u64 = 0;

const MILLISECOND: Micros = 1_000;
const SECOND: Micros = 1_000_000;
const YEAR: Micros = 365 * 86_400 * SECOND;

/// It fails if a grant has the last fence again.
pub(super) async fn fences_rise(subject: Subject) {
    let (here, there) = Lock::two_handles(&subject).await;
    let mut last = 0;
    for round in 0..10 {
        let lock = if round % 3 == 0 { &there } else { &here };
        let requests = if round % 2 == 0 { vec![mutex()] } else { vec![reader(), reader(), reader()] };
        for request in &requests {
            let fence = lock.must_get(request).await.fence;
            assert!(fence > last, "{fence} after {last}");
            last = fence;
        }
        for request in &requests {
            here.release(request.id).await;
        }
    }
}

/// It fails if a fence is the last one plus one, whatever the store's clock says.
pub(super) async fn fences_rise_after_the_record_was_deleted(subject: Subject) {
    let lock = Lock::new(&subject).await;
    let mut last = 0;
    // With a retention of zero, a quorum would remember the fence for long.
    let shortest = if lock.has_queue() { Duration::ZERO } else { Duration::from_millis(1) };
    for retention in [shortest, SHORT] {
        let request = Acquire { retention, ..mutex() };
        let held = lock.must_get(&request).await;
        // A fence is at least the store's time in microseconds. That is how it rises without the record.
        let follows_clock = held.fence > held.now || lock.is_same_time(held.fence, held.now);
        assert!(held.fence > last && follows_clock, "{held:?} after {last}");
        last = held.fence;
        lock.release(request.id).await;
        wait_until("the record is deleted", || async { lock.read().await.record.fence == 0 }).await;
    }
    let fence = lock.must_get(&mutex()).await.fence;
    assert!(fence > last, "{fence} after {last}, which was forgotten");
}

/// A process that passes a lock on locally gives out fences itself, and its next renewal or release names the last one. The
/// store ignores a fence that is ahead of its clock.
///
/// It fails if the store ignores each such fence, or none.
pub(super) async fn a_fence_that_the_client_gave_out_is_adopted(subject: Subject) {
    let lock = Lock::new(&subject).await;
    let request = mutex();
    let first = lock.must_get(&request).await;
    // A store may learn the fence of a grant from the first renewal.
    lock.renew(request.id, first.fence, LONG).await;
    // Fences follow the store's clock in microseconds, so this one is far ahead of the clock.
    let far_ahead = first.fence + YEAR;
    let reply = lock.renew(request.id, far_ahead, LONG).await;
    assert_eq!(Held::of(reply).expect("it is held").fence, first.fence);
    let given_out = first.fence + 10;
    let renewed = eventually("the clock passes the fence", async || {
        let reply = lock.renew(request.id, given_out, LONG).await;
        Held::of(reply).filter(|held| held.fence > first.fence)
    });
    assert_eq!(renewed.await.fence, given_out);
    assert_eq!(lock.read().await.record.fence, given_out);
    let last = first.fence + 20;
    wait_until("the clock passes the last fence", async || lock.read().await.now > last).await;
    lock.apply(Op::Release(Release { id: request.id, tombstone: Duration::ZERO, fence: last })).await;
    let next = lock.must_get(&mutex()).await.fence;
    assert!(next > last, "{next} after {last}");
}

/// It fails if a request that holds the lock is added as a second holder.
pub(super) async fn acquiring_twice_is_one_hold(subject: Subject) {
    let (here, there) = Lock::two_handles(&subject).await;
    let request = reader();
    let first = here.must_get(&request).await;
    let second = there.must_get(&request).await;
    // Another client of a quorum may propose a later fence for the same hold.
    let is_fence_right = if here.has_queue() { first.fence == second.fence } else { first.fence <= second.fence };
    assert!(is_fence_right && first.until <= second.until, "{first:?} {second:?}");
    let holders = &here.read().await.record.holders;
    assert_eq!(holders.len(), 1, "{holders:?}");
    let stored_until = holders[0].until;
    let expected_until = if here.has_queue() {
        second.until
    } else {
        // A slow node of a quorum may only know the first request. So any time between the two ends is right.
        stored_until.clamp(first.until, second.until)
    };
    assert!(here.is_same_time(stored_until, expected_until), "{holders:?}");
    assert_eq!(here.release(request.id).await, Role::Holder);
    here.must_get(&mutex()).await;
}

/// It fails if a renewal changes nothing, or if a shorter one shortens the hold.
pub(super) async fn a_renewal_extends_and_never_shortens(subject: Subject) {
    let lock = Lock::new(&subject).await;
    let request = mutex();
    let before = lock.must_get(&request).await;
    let longer = Held::of(lock.renew(request.id, before.fence, LONG * 2).await).expect("it is held");
    assert_eq!(longer.until, longer.now + micros(LONG * 2));
    assert!(longer.fence == before.fence, "{longer:?} {before:?}");
    // A store whose holds expire with a delay may round down the time that is left. etcd counts in whole seconds.
    let rounding = lock.store.capabilities().expiry_delay.min(SECOND);
    let is_same_end = |until: Micros| {
        let nearest_right_end = until.clamp(longer.until - rounding, longer.until);
        let is_same = lock.is_same_time(until, nearest_right_end);
        // Only a quorum may answer with another end at first, and is asked again. It does not wait long for a slow node, and then
        // answers with what the others hold for certain.
        if lock.has_queue() {
            assert!(is_same, "it ends at {until} after {longer:?}");
        }
        is_same
    };
    wait_until("a shorter renewal keeps the end", async || {
        let reply = lock.renew(request.id, before.fence, SHORT).await;
        is_same_end(Held::of(reply).expect("it is held").until)
    })
    .await;
    wait_until("the record has the same end", async || is_same_end(lock.read().await.record.holders[0].until)).await;
    let shorter = request.clone().ttl(SHORT);
    wait_until("a shorter request keeps the end", async || is_same_end(lock.must_get(&shorter).await.until)).await;
}

/// A renewal does not grant the lock to a request that is unknown, was released, has expired, or waits.
///
/// It fails if a renewal grants the lock.
pub(super) async fn a_renewal_never_brings_back_a_hold(subject: Subject) {
    let lock = Lock::new(&subject).await;
    let not_held = Outcome::NotHeld { was: Role::None };
    let request = mutex();
    assert_eq!(lock.renew(request.id, NO_FENCE, LONG).await.outcome, not_held);
    lock.must_get(&request).await;
    lock.release(request.id).await;
    assert_eq!(lock.renew(request.id, NO_FENCE, LONG).await.outcome, not_held);

    let expires = mutex().ttl(SHORT);
    let (_, expiry) = lock.expiring(SHORT, lock.must_get(&expires)).await;
    wait_until("the hold expires", || async {
        let snapshot = lock.read().await;
        let must_have_expired = snapshot.now >= expiry.latest + expiry.delay;
        must_have_expired && snapshot.record.holders.is_empty()
    })
    .await;
    assert_eq!(lock.renew(expires.id, NO_FENCE, LONG).await.outcome, not_held);
    assert_eq!(lock.requests().await, Requests { holders: vec![], waiters: vec![] });

    let holder = mutex();
    let waiter = mutex().waiting(LONG);
    lock.must_get(&holder).await;
    if lock.has_queue() {
        lock.must_not_get(&waiter).await;
        assert_eq!(lock.renew(waiter.id, NO_FENCE, LONG).await.outcome, Outcome::NotHeld { was: Role::Waiter });
        assert_eq!(lock.requests().await, Requests { holders: vec![holder.id], waiters: vec![waiter.id] });
    }
}

/// A release says whether the request was a holder or a waiter. A second release says that it was neither.
///
/// It fails if a release removes the first or the last holder, or empties the queue.
pub(super) async fn a_release_ends_only_its_own_request(subject: Subject) {
    let lock = Lock::new(&subject).await;
    let [reader1, reader2, reader3] = array_of::<3>(reader);
    let [writer1, writer2, writer3] = array_of::<3>(|| mutex().waiting(LONG));
    for reader in [&reader1, &reader2, &reader3] {
        lock.must_get(reader).await;
    }
    for writer in [&writer1, &writer2, &writer3] {
        lock.must_not_get(writer).await;
    }
    let assert_requests = async |holders: &[&Acquire], waiters: &[&Acquire]| {
        let ids = |requests: &[&Acquire]| requests.iter().map(|request| request.id).collect::<Vec<_>>();
        let stored = lock.requests().await;
        assert_eq!(stored.holders, ids(holders));
        if lock.has_queue() {
            assert!(stored.waiters == ids(waiters), "{:?}", stored.waiters);
        }
    };
    assert_eq!(lock.release(new_id()).await, Role::None);
    assert_eq!(lock.release(reader2.id).await, Role::Holder);
    assert_eq!(lock.release(reader2.id).await, Role::None);
    assert_requests(&[&reader1, &reader3], &[&writer1, &writer2, &writer3]).await;
    let was = lock.release(writer2.id).await;
    if lock.has_queue() {
        assert!(was == Role::Waiter, "{was:?}");
    }
    assert_eq!(lock.release(writer2.id).await, Role::None);
    assert_requests(&[&reader1, &reader3], &[&writer1, &writer3]).await;
}

/// A tombstone keeps out an `Acquire` that was still on its way when the request was released.
///
/// It fails if there is no tombstone, if it never expires, or if it refuses every request.
pub(super) async fn a_tombstone_refuses_its_request(subject: Subject) {
    let (here, there) = Lock::two_handles(&subject).await;
    let refused = Outcome::Refused(Refusal::AlreadyReleased);
    let long_refused = mutex();
    let briefly_refused = mutex();
    assert_eq!(here.release_with_tombstone(long_refused.id, LONG).await, Role::None);
    assert_eq!(there.acquire(&long_refused).await.outcome, refused);
    // When a tombstone has expired, its request is granted.
    let (_, expiry) = here.expiring(SHORT, here.release_with_tombstone(briefly_refused.id, SHORT)).await;
    there.until_expired(expiry, |_asked_at| async { Held::of(there.acquire(&briefly_refused).await).is_some() }).await;
    assert_eq!(here.release_with_tombstone(briefly_refused.id, LONG).await, Role::Holder);
    assert_eq!(there.acquire(&briefly_refused).await.outcome, refused);
    there.must_get(&mutex()).await;
}

/// The hold ends neither sooner nor later than its ttl says. The store tells a request that finds the lock busy to ask again by then.
///
/// It fails if holds do not expire, or if `next_expiry` is late. On a simulated clock, it fails if a hold expires five
/// milliseconds early or late.
pub(super) async fn an_expired_hold_frees_the_lock(subject: Subject) {
    let (here, there) = &Lock::two_handles(&subject).await;
    let expires = &mutex().ttl(SHORT * 2);
    let next = &mutex();
    let (grant, expiry) = here.expiring(expires.ttl, here.must_get(expires)).await;
    // The end that the grant reports must agree with the ttl. If it is later, the hold ends sooner than the client was told.
    assert!(grant.until <= expiry.latest + expiry.delay, "the ttl ends too soon for {grant:?}: {expiry:?}");
    assert!(grant.until >= expiry.earliest, "the ttl ends too late for {grant:?}: {expiry:?}");
    let is_granted = |asked: Micros| async move {
        let reply = there.acquire(next).await;
        if let Outcome::Busy { retry_in, .. } = reply.outcome {
            let time_left = expiry.latest.saturating_sub(asked) + expiry.delay;
            assert!(micros(retry_in) <= time_left + MILLISECOND, "told to ask again too late: {reply:?}, {expiry:?}");
        }
        Held::of(reply).is_some()
    };
    there.until_expired(expiry, is_granted).await;
    assert_eq!(here.release(expires.id).await, Role::None);
}
