//! The queue, and notifications.
//!
//! `mutex()` and `reader()` each make a new request, which does not queue. With `.waiting(queue_ttl)` it does. `here` and
//! `there` are two handles of the store, as two processes would have them.
//! `expiring` runs an operation and also returns the times between which its effect must end. `until_expired` checks those times.

use std::sync::Weak;
use std::time::Duration;

use futures_util::{StreamExt, stream::FuturesUnordered};

use super::Subject;
use super::lock::{HANG_LIMIT, Held, LONG, Lock, Requests, SHORT, With, array_of, mutex, new_key, reader};
use crate::base::env::Env;
use crate::base::error::Result;
use crate::base::loss::Loss;
use crate::client::client::Client;
use crate::record::{RequestId, Role, micros};
use crate::store::{HoldListener, Wakeup, Watch};

/// It fails if the last waiter is granted first.
pub(super) async fn the_queue_is_served_in_order(subject: Subject) {
    let (here, there) = Lock::two_handles(&subject).await;
    let first = mutex();
    here.must_get(&first).await;
    let waiters = array_of::<4>(|| mutex().waiting(LONG));
    for (i, waiter) in waiters.iter().enumerate() {
        let lock = if i % 2 == 0 { &there } else { &here };
        assert_eq!(lock.must_not_get(waiter).await.ahead, i as u32, "waiters ahead");
    }
    let mut holder = first.id;
    for (i, waiter) in waiters.iter().enumerate() {
        assert_eq!(here.release(holder).await, Role::Holder);
        let later_waiters = &waiters[i + 1..];
        for later in later_waiters {
            there.must_not_get(later).await;
        }
        let held = there.must_get(waiter).await;
        assert_eq!(held.waiting as usize, later_waiters.len());
        holder = waiter.id;
    }
}

/// Not even a reader that would fit beside the readers that hold the lock.
///
/// It fails if the queue need not be empty for a new request.
pub(super) async fn a_new_request_does_not_overtake_waiters(subject: Subject) {
    let lock = Lock::new(&subject).await;
    let first = reader();
    let writer = mutex().waiting(LONG);
    let late = reader().waiting(LONG);
    lock.must_get(&first).await;
    lock.must_not_get(&writer).await;
    lock.must_not_get(&reader()).await;
    assert_eq!(lock.must_not_get(&late).await.ahead, 1);
    lock.release(first.id).await;
    lock.must_not_get(&late).await;
    lock.must_get(&writer).await;
    lock.release(writer.id).await;
    lock.must_get(&late).await;
}

/// A waiter that asks again stays queued for its `queue_ttl` from then on, and never for less than before.
///
/// It fails if the waiter moves to the back, if its expiry stays as it was, or if a shorter `queue_ttl` shortens it.
pub(super) async fn asking_again_keeps_the_position(subject: Subject) {
    let lock = Lock::new(&subject).await;
    let next = mutex().waiting(LONG);
    let last = mutex().waiting(LONG);
    lock.must_get(&mutex()).await;
    lock.must_not_get(&next).await;
    lock.must_not_get(&last).await;
    let before = lock.read().await;
    assert_eq!(lock.must_not_get(&next).await.ahead, 0);
    let queue = lock.read().await.record.queue;
    assert_eq!(queue.iter().map(|entry| entry.id).collect::<Vec<_>>(), [next.id, last.id]);
    let until_before = before.record.queue[0].until;
    let until_after = queue[0].until;
    // Waiters ask a store without notifications often. So it need not extend an entry before half of its time has passed.
    let least_ttl = if lock.store.capabilities().notifications { LONG } else { LONG / 2 };
    assert!(until_after >= before.now + micros(least_ttl));
    assert!(until_after >= until_before);
    lock.must_not_get(&next.clone().waiting(SHORT)).await;
    assert!(lock.read().await.record.queue[0].until >= until_after, "it expires sooner");
}

/// It fails if only holders expire, or only the head of the queue.
pub(super) async fn waiters_expire_anywhere_in_the_queue(subject: Subject) {
    let lock = Lock::new(&subject).await;
    let holder = mutex();
    lock.must_get(&holder).await;
    let waiters = [SHORT, LONG, SHORT, LONG, SHORT].map(|queue_ttl| mutex().waiting(queue_ttl));
    let [earlier_waiters @ .., last_waiter] = &waiters;
    for waiter in earlier_waiters {
        lock.acquire(waiter).await;
    }
    let (_, expiry) = lock.expiring(SHORT, lock.acquire(last_waiter)).await;
    let long_waiters = [waiters[1].id, waiters[3].id];
    lock.until_expired(expiry, |_asked_at| async { lock.requests().await.waiters == long_waiters }).await;
    // A read only hides the expired waiters. The release has to remove them, and must not grant the lock to one.
    lock.release(holder.id).await;
    assert_eq!(lock.requests().await, Requests { holders: vec![long_waiters[0]], waiters: vec![long_waiters[1]] });
}

/// The waiters need not ask again.
///
/// It fails if waiters are granted the lock only by their next request, or if two grants in one microsecond have one fence.
pub(super) async fn a_release_grants_the_lock_to_the_next_waiters(subject: Subject) {
    let (here, there) = Lock::two_handles(&subject).await;
    let first = mutex();
    let second = reader().waiting(LONG);
    let third = reader().waiting(LONG);
    let before = here.must_get(&first).await;
    there.must_not_get(&second).await;
    there.must_not_get(&third).await;
    here.release(first.id).await;
    let fences: Vec<u64> = there.read().await.record.holders.iter().map(|entry| entry.fence).collect();
    assert_eq!(here.requests().await, Requests { holders: vec![second.id, third.id], waiters: vec![] });
    assert!(before.fence < fences[0] && fences[0] < fences[1], "{} then {fences:?}", before.fence);
    assert_eq!(there.must_get(&second).await.fence, fences[0]);
}

/// A notification has the fence of the grant, or says that something has changed. One of ten may be lost.
///
/// It fails if nothing is delivered, if the fence is wrong, if all waiters are notified, or if a request has one watch at most.
pub(super) async fn a_waiter_is_notified_of_its_grant(subject: Subject) {
    let env = Env::system();
    let (here, there) = Lock::two_handles(&subject).await;
    let mut lost = 0;
    for round in 0..10 {
        // The waiters use another handle than the holder in even rounds, and the same one in odd rounds.
        let handle = if round % 2 == 0 { &there } else { &here };
        let holder = mutex();
        let next = mutex().waiting(LONG);
        let last = mutex().waiting(LONG);
        here.must_get(&holder).await;
        let mut watch = handle.store.watch(&handle.key, next.id);
        let mut watch_of_last = handle.store.watch(&handle.key, last.id);
        // Dropping a second watch of a request leaves the first one as it is.
        drop(handle.store.watch(&handle.key, next.id));
        handle.must_not_get(&next).await;
        handle.must_not_get(&last).await;
        here.release(holder.id).await;
        let notified = env.timeout(HANG_LIMIT / 2, notified_fence(handle, next.id, &mut watch)).await;
        let fence = handle.must_get(&next).await.fence;
        match notified {
            Some(notified) => assert_eq!(notified, fence, "the fence of the notification, and that of the hold"),
            None => lost += 1,
        }
        let other = env.timeout(Duration::from_millis(1), watch_of_last.next()).await;
        assert!(!matches!(other, Some(Wakeup::Granted(_))), "the waiter behind it was notified: {other:?}");
        for request in [last, next] {
            handle.release(request.id).await;
        }
    }
    assert!(lost <= 1, "{lost} of 10 notifications did not arrive");
}

/// Waits until a notification shows that the request was granted, and returns the fence of the grant.
async fn notified_fence(lock: &Lock, id: RequestId, watch: &mut Watch) -> u64 {
    loop {
        let notification = watch.next().await;
        let holders = lock.read().await.record.holders;
        match notification {
            Wakeup::Granted(fence) => return fence,
            // This notification does not say what has changed, so the record has to show the grant.
            Wakeup::Changed => {
                if let Some(holder) = holders.iter().find(|holder| holder.id == id) {
                    return holder.fence;
                }
            }
        }
    }
}

/// It fails if nobody is notified, or if a notification does not make the client ask the store.
pub(super) async fn a_holder_is_notified_that_its_lock_was_broken(subject: Subject) {
    until_a_holder_is_notified(subject, |ours, theirs, name| async move {
        let guard = ours.lock(&*name).watchdog(false).await?;
        theirs.break_lock(&name).await?;
        let loss = guard.lost().await;
        assert!(loss == Loss::Gone, "{guard:?}");
        // If the notification says who broke the lock, it names this process.
        if let Some(broken_by) = guard.broken_by() {
            assert!(broken_by.ends_with(&format!(":{}", std::process::id())), "{guard:?}");
        }
        Ok(())
    })
    .await;
}

/// It fails if the store does not notify a holder that somebody else asks.
pub(super) async fn a_kept_lock_is_released_when_another_client_asks(subject: Subject) {
    until_a_holder_is_notified(subject, |ours, theirs, name| async move {
        // The client releases the lock by itself after two thirds of this time, which must be longer than `HANG_LIMIT`.
        let kept_lock = |client: &Client| client.lock(&*name).keep_for(2 * LONG);
        let our_guard = kept_lock(&ours).await?;
        // Our client keeps the lock, until a notification says that the other client wants it.
        drop(our_guard);
        let their_guard = kept_lock(&theirs).await?;
        drop(their_guard);
        Ok(())
    })
    .await;
}

/// Runs a scenario with two clients and the name of a lock, which only a notification can end.
///
/// A store loses notifications until it has subscribed, and does not say when that is. So each second the scenario also begins on
/// a new lock, while the earlier ones go on waiting. It is enough that one of them ends.
async fn until_a_holder_is_notified<F>(subject: Subject, scenario: fn(Client, Client, String) -> F)
where
    F: Future<Output = Result<()>>,
{
    let client = |store| Client::builder(store).ttl(2 * LONG).op_timeout(LONG).build().expect("the options are valid");
    let ours = client(subject.open().await);
    let theirs = client(subject.open().await);
    // `listen` says whether the store notifies holders. This listener is never called, because the `Weak` is empty.
    let notifies_holders = ours.store().listen(Weak::<Nobody>::new());
    if !notifies_holders {
        return;
    }
    let mut running = FuturesUnordered::new();
    for _ in 0..HANG_LIMIT.as_secs() {
        let name = new_key("lock-").as_str().to_owned();
        running.push(scenario(ours.clone(), theirs.clone(), name));
        let first_result = Env::system().timeout(Duration::from_secs(1), running.next()).await.flatten();
        match first_result {
            Some(Ok(())) => return,
            Some(Err(error)) => panic!("{error}"),
            None => {}
        }
    }
    panic!("no notification arrived within {HANG_LIMIT:?}");
}

/// A listener that ignores everything.
struct Nobody;

impl HoldListener for Nobody {
    fn wanted(&self, _id: RequestId) {}

    fn broken(&self, _: RequestId, _: &str) {}
}

/// The client counts that time from its last request. When it asks again, the hold gets its whole ttl.
///
/// It fails if the grant lasts for the ttl from the start, or if asking again does not extend it.
pub(super) async fn a_grant_lasts_as_long_as_the_waiter_would_have_waited(subject: Subject) {
    let lock = Lock::new(&subject).await;
    let first = mutex();
    let second = mutex().waiting(LONG / 2).ttl(LONG * 2);
    lock.must_get(&first).await;
    lock.must_not_get(&second).await;
    let until = lock.read().await.record.queue[0].until;
    lock.release(first.id).await;
    let granted = lock.read().await.record.holders[0].clone();
    assert!(granted.id == second.id && lock.is_same_time(granted.until, until), "{granted:?} until {until}");
    let confirmed = lock.must_get(&second).await;
    assert_eq!(confirmed.fence, granted.fence, "it is the same hold");
    assert_eq!(confirmed.until, confirmed.now + micros(second.ttl));
}

/// A waiter that died is granted the lock. The next one gets it when the dead one would have left the queue.
///
/// It fails if the grant lasts for the ttl from the start.
pub(super) async fn an_unconfirmed_grant_expires(subject: Subject) {
    let (here, there) = Lock::two_handles(&subject).await;
    let first = mutex();
    let dead = mutex().waiting(SHORT * 4);
    let alive = mutex().waiting(LONG);
    here.must_get(&first).await;
    let (_, expiry) = here.expiring(dead.queue_ttl, here.acquire(&dead)).await;
    there.must_not_get(&alive).await;
    here.release(first.id).await;
    there.until_expired(expiry, |_asked_at| async { Held::of(there.acquire(&alive).await).is_some() }).await;
    assert_eq!(here.requests().await, Requests { holders: vec![alive.id], waiters: vec![] });
}
