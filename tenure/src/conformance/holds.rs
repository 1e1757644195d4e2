//! Fences, renewals, releases and expiry.

use std::time::Duration;

use super::Subject;
use super::lock::{LONG, Lock, SHORT, With, eventually, held, mutex, new_id, reader};
use crate::record::{Acquire, Micros, Op, Outcome, Refusal, Release, Renew, Role, micros};
use crate::store::Snapshot;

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
    // A quorum remembers the fence for long if nobody says for how long.
    let shortest = if lock.has_queue() { Duration::ZERO } else { Duration::from_millis(1) };
    for retention in [shortest, SHORT] {
        let request = Acquire { retention, ..mutex() };
        let held = lock.must_get(&request).await;
        let is_late = held.fence > held.now || lock.is_same_time(held.fence, held.now);
        assert!(held.fence > last && is_late, "{held:?} after {last}");
        last = held.fence;
        lock.release(request.id).await;
        eventually("the record is deleted", || async { (lock.read().await.record.fence == 0).then_some(()) }).await;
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
    let renewal = |by| Op::Renew(Renew { id: request.id, ttl: LONG, fence: first.fence + by });
    // A store may learn the fence of a grant from the first renewal.
    lock.apply(renewal(0)).await;
    let in_a_year = held(lock.apply(renewal(365 * 86_400 * 1_000_000)).await);
    assert_eq!(in_a_year.expect("it is held").fence, first.fence);
    let renewed = eventually("the clock passes the fence", async || {
        held(lock.apply(renewal(10)).await).filter(|held| held.fence > first.fence)
    });
    assert_eq!(renewed.await.fence, first.fence + 10);
    assert_eq!(lock.read().await.record.fence, first.fence + 10);
    let last = first.fence + 20;
    eventually("the clock passes the last fence", async || (lock.read().await.now > last).then_some(())).await;
    lock.apply(Op::Release(Release { id: request.id, tombstone: Duration::ZERO, fence: last })).await;
    let next = lock.must_get(&mutex()).await.fence;
    assert!(next > last, "{next} after {last}");
}

/// It fails if a request that holds the lock is added as a second holder.
pub(super) async fn acquiring_twice_is_one_hold(subject: Subject) {
    let (here, there) = Lock::two_handles(&subject).await;
    let request = reader();
    let (first, second) = (here.must_get(&request).await, there.must_get(&request).await);
    // Another client of a quorum may propose a later fence for the same hold.
    let is_right = if here.has_queue() { first.fence == second.fence } else { first.fence <= second.fence };
    assert!(is_right && first.until <= second.until, "{first:?} {second:?}");
    let holders = &here.read().await.record.holders;
    assert_eq!(holders.len(), 1, "{holders:?}");
    // A slow node of a quorum may only know the first request.
    let until = if here.has_queue() { second.until } else { holders[0].until.clamp(first.until, second.until) };
    assert!(here.is_same_time(holders[0].until, until), "{holders:?}");
    assert_eq!(here.release(request.id).await, Role::Holder);
    here.must_get(&mutex()).await;
}

/// It fails if a renewal changes nothing, or if a shorter one shortens the hold.
pub(super) async fn a_renewal_extends_and_never_shortens(subject: Subject) {
    let lock = Lock::new(&subject).await;
    let request = mutex();
    let before = lock.must_get(&request).await;
    let longer = held(lock.renew(request.id, before.fence, LONG * 2).await).expect("it is held");
    assert_eq!(longer.until, longer.now + (LONG * 2).as_micros() as Micros);
    assert!(longer.fence == before.fence, "{longer:?} {before:?}");
    let rounding = lock.store.capabilities().expiry_delay.min(1_000_000);
    // A quorum does not wait long for a slow node, and then answers with what the others hold for certain.
    let as_long = |until: Micros| {
        // A store whose holds expire with a delay may round down the time that is left. etcd counts in whole seconds.
        let is_same = lock.is_same_time(until, until.clamp(longer.until - rounding, longer.until));
        assert!(is_same || !lock.has_queue(), "it ends at {until} after {longer:?}");
        is_same.then_some(())
    };
    eventually("a shorter renewal keeps the end", async || {
        as_long(held(lock.renew(request.id, before.fence, SHORT).await).expect("it is held").until)
    })
    .await;
    eventually("the record has the same end", async || as_long(lock.read().await.record.holders[0].until)).await;
    let again = request.clone().ttl(SHORT);
    eventually("a shorter request keeps the end", async || as_long(lock.must_get(&again).await.until)).await;
}

/// Neither one that was never granted, nor one that was released, has expired or waits.
///
/// It fails if a renewal grants the lock.
pub(super) async fn a_renewal_never_brings_back_a_hold(subject: Subject) {
    let lock = Lock::new(&subject).await;
    let not_held = Outcome::NotHeld { was: Role::None };
    let request = mutex();
    assert_eq!(lock.renew(request.id, 0, LONG).await.outcome, not_held);
    lock.must_get(&request).await;
    lock.release(request.id).await;
    assert_eq!(lock.renew(request.id, 0, LONG).await.outcome, not_held);

    let expires = mutex().ttl(SHORT);
    let (_, expiry) = lock.expiring(SHORT, lock.must_get(&expires)).await;
    let is_over =
        |snapshot: Snapshot| snapshot.now >= expiry.latest + expiry.delay && snapshot.record.holders.is_empty();
    eventually("the hold expires", || async { is_over(lock.read().await).then_some(()) }).await;
    assert_eq!(lock.renew(expires.id, 0, LONG).await.outcome, not_held);
    assert_eq!(lock.requests().await, (vec![], vec![]));

    let (holder, waiter) = (mutex(), mutex().waiting(LONG));
    lock.must_get(&holder).await;
    if lock.has_queue() {
        lock.must_not_get(&waiter).await;
        assert_eq!(lock.renew(waiter.id, 0, LONG).await.outcome, Outcome::NotHeld { was: Role::Waiter });
        assert_eq!(lock.requests().await, (vec![holder.id], vec![waiter.id]));
    }
}

/// A release says what the request was. The second time that is nothing.
///
/// It fails if a release removes the first or the last holder, or empties the queue.
pub(super) async fn a_release_ends_only_its_own_request(subject: Subject) {
    let lock = Lock::new(&subject).await;
    let [r1, r2, r3] = [(); 3].map(|()| reader());
    let [w1, w2, w3] = [(); 3].map(|()| mutex().waiting(LONG));
    for reader in [&r1, &r2, &r3] {
        lock.must_get(reader).await;
    }
    for writer in [&w1, &w2, &w3] {
        lock.must_not_get(writer).await;
    }
    let must_be = async |holders: &[&Acquire], waiters: &[&Acquire]| {
        let ids = |requests: &[&Acquire]| requests.iter().map(|request| request.id).collect::<Vec<_>>();
        let (held, queued) = lock.requests().await;
        assert_eq!(held, ids(holders));
        assert!(!lock.has_queue() || queued == ids(waiters), "{queued:?}");
    };
    assert_eq!(lock.release(new_id()).await, Role::None);
    assert_eq!(lock.release(r2.id).await, Role::Holder);
    assert_eq!(lock.release(r2.id).await, Role::None);
    must_be(&[&r1, &r3], &[&w1, &w2, &w3]).await;
    let was = lock.release(w2.id).await;
    assert!(was == Role::Waiter || !lock.has_queue(), "{was:?}");
    assert_eq!(lock.release(w2.id).await, Role::None);
    must_be(&[&r1, &r3], &[&w1, &w3]).await;
}

/// A tombstone keeps out an `Acquire` that was still on its way when the request was released.
///
/// It fails if there is no tombstone, if it never expires, or if it refuses every request.
pub(super) async fn a_tombstone_refuses_its_request(subject: Subject) {
    let (here, there) = Lock::two_handles(&subject).await;
    let refused = Outcome::Refused(Refusal::AlreadyReleased);
    let (late, soon) = (mutex(), mutex());
    assert_eq!(here.release_with_tombstone(late.id, LONG).await.0, Role::None);
    assert_eq!(there.acquire(&late).await.outcome, refused);
    let (_, expiry) = here.expiring(SHORT, here.release_with_tombstone(soon.id, SHORT)).await;
    there.until_expired(expiry, |_| async { held(there.acquire(&soon).await).is_some() }).await;
    assert_eq!(here.release_with_tombstone(soon.id, LONG).await.0, Role::Holder);
    assert_eq!(there.acquire(&soon).await.outcome, refused);
    there.must_get(&mutex()).await;
}

/// Neither sooner nor later. The store tells a request that finds the lock busy to ask again by then.
///
/// It fails if holds do not expire, or if `next_expiry` is late. On a simulated clock, it fails if a hold expires five
/// milliseconds early or late.
pub(super) async fn an_expired_hold_frees_the_lock(subject: Subject) {
    let (here, there) = &Lock::two_handles(&subject).await;
    let (expires, next) = &(mutex().ttl(SHORT * 2), mutex());
    let (grant, expiry) = here.expiring(expires.ttl, here.must_get(expires)).await;
    assert!(grant.until <= expiry.latest + expiry.delay, "the ttl ends too soon for {grant:?}: {expiry:?}");
    assert!(grant.until >= expiry.earliest, "the ttl ends too late for {grant:?}: {expiry:?}");
    let is_granted = |asked: Micros| async move {
        let reply = there.acquire(next).await;
        if let Outcome::Busy { retry_in, .. } = reply.outcome {
            let left = expiry.latest.saturating_sub(asked) + expiry.delay;
            assert!(micros(retry_in) <= left + 1_000, "told to ask again too late: {reply:?}, {expiry:?}");
        }
        held(reply).is_some()
    };
    there.until_expired(expiry, is_granted).await;
    assert_eq!(here.release(expires.id).await, Role::None);
}
