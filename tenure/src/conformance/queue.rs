//! The queue, and notifications.

use std::sync::Weak;
use std::time::Duration;

use futures_util::{StreamExt, stream::FuturesUnordered};

use super::Subject;
use super::lock::{HANG_LIMIT, LONG, Lock, SHORT, With, held, mutex, new_key, reader};
use crate::base::env::Env;
use crate::base::error::Result;
use crate::base::loss::Loss;
use crate::client::client::Client;
use crate::record::{Micros, RequestId, Role};
use crate::store::{HoldListener, Wakeup};

/// It fails if the last waiter is granted first.
pub(super) async fn the_queue_is_served_in_order(subject: Subject) {
    let (here, there) = Lock::two_handles(&subject).await;
    let first = mutex();
    here.must_get(&first).await;
    let waiters = [(); 4].map(|()| mutex().waiting(LONG));
    for (i, waiter) in waiters.iter().enumerate() {
        let lock = if i % 2 == 0 { &there } else { &here };
        assert_eq!(lock.must_not_get(waiter).await.0, i as u32, "waiters ahead");
    }
    let mut holder = first.id;
    for (i, waiter) in waiters.iter().enumerate() {
        assert_eq!(here.release(holder).await, Role::Holder);
        for later in &waiters[i + 1..] {
            there.must_not_get(later).await;
        }
        assert_eq!(there.must_get(waiter).await.waiting as usize, waiters.len() - i - 1);
        holder = waiter.id;
    }
}

/// Not even a reader that would fit beside the readers that hold the lock.
///
/// It fails if the queue need not be empty for a new request.
pub(super) async fn a_new_request_does_not_overtake_waiters(subject: Subject) {
    let lock = Lock::new(&subject).await;
    let (first, writer, late) = (reader(), mutex().waiting(LONG), reader().waiting(LONG));
    lock.must_get(&first).await;
    lock.must_not_get(&writer).await;
    lock.must_not_get(&reader()).await;
    assert_eq!(lock.must_not_get(&late).await.0, 1);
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
    let (next, last) = (mutex().waiting(LONG), mutex().waiting(LONG));
    lock.must_get(&mutex()).await;
    lock.must_not_get(&next).await;
    lock.must_not_get(&last).await;
    let before = lock.read().await;
    assert_eq!(lock.must_not_get(&next).await.0, 0);
    let queue = lock.read().await.record.queue;
    assert_eq!(queue.iter().map(|entry| entry.id).collect::<Vec<_>>(), [next.id, last.id]);
    let until = before.record.queue[0].until;
    // A store without notifications is asked often. It may wait until half of the time has passed.
    let least = if lock.store.capabilities().notifications { LONG } else { LONG / 2 };
    assert!(queue[0].until >= (before.now + least.as_micros() as Micros).max(until));
    lock.must_not_get(&next.clone().waiting(SHORT)).await;
    assert!(lock.read().await.record.queue[0].until >= queue[0].until, "it expires sooner");
}

/// It fails if only holders expire, or only the head of the queue.
pub(super) async fn waiters_expire_anywhere_in_the_queue(subject: Subject) {
    let lock = Lock::new(&subject).await;
    let holder = mutex();
    lock.must_get(&holder).await;
    let waiters = [SHORT, LONG, SHORT, LONG, SHORT].map(|queue_ttl| mutex().waiting(queue_ttl));
    for waiter in &waiters[..4] {
        lock.acquire(waiter).await;
    }
    let (_, expiry) = lock.expiring(SHORT, lock.acquire(&waiters[4])).await;
    let left = [waiters[1].id, waiters[3].id];
    lock.until_expired(expiry, |_| async { lock.requests().await.1 == left }).await;
    // Reading hides what has expired. An operation has to remove it.
    lock.release(holder.id).await;
    assert_eq!(lock.requests().await, (vec![left[0]], vec![left[1]]));
}

/// The waiters need not ask again.
///
/// It fails if waiters are granted the lock only by their next request, or if two grants in one microsecond have one fence.
pub(super) async fn a_release_grants_the_lock_to_the_next_waiters(subject: Subject) {
    let (here, there) = Lock::two_handles(&subject).await;
    let (first, second, third) = (mutex(), reader().waiting(LONG), reader().waiting(LONG));
    let before = here.must_get(&first).await;
    there.must_not_get(&second).await;
    there.must_not_get(&third).await;
    here.release(first.id).await;
    let fences: Vec<u64> = there.read().await.record.holders.iter().map(|entry| entry.fence).collect();
    assert_eq!(here.requests().await, (vec![second.id, third.id], vec![]));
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
        // Through another handle than the holder's, and through the same one.
        let waiter = if round % 2 == 0 { &there } else { &here };
        let (holder, next, last) = (mutex(), mutex().waiting(LONG), mutex().waiting(LONG));
        here.must_get(&holder).await;
        let mut watch = waiter.store.watch(&waiter.key, next.id);
        let mut watch_of_last = waiter.store.watch(&waiter.key, last.id);
        // Dropping a second watch of a request leaves the first one as it is.
        drop(waiter.store.watch(&waiter.key, next.id));
        waiter.must_not_get(&next).await;
        waiter.must_not_get(&last).await;
        here.release(holder.id).await;
        let notified = env.timeout(HANG_LIMIT / 2, async {
            loop {
                let notification = watch.next().await;
                let holders = waiter.read().await.record.holders;
                let granted = holders.iter().find(|entry| entry.id == next.id).map(|entry| entry.fence);
                match (notification, granted) {
                    (Wakeup::Granted(fence), _) | (Wakeup::Changed, Some(fence)) => return fence,
                    (Wakeup::Changed, None) => {}
                }
            }
        });
        let (notified, fence) = (notified.await, waiter.must_get(&next).await.fence);
        lost += usize::from(notified.is_none());
        assert_eq!(notified.unwrap_or(fence), fence, "the fence of the notification, and that of the hold");
        let other = env.timeout(Duration::from_millis(1), watch_of_last.next()).await;
        assert!(!matches!(other, Some(Wakeup::Granted(_))), "the waiter behind it was notified: {other:?}");
        for request in [last, next] {
            waiter.release(request.id).await;
        }
    }
    assert!(lost <= 1, "{lost} of 10 notifications did not arrive");
}

/// It fails if nobody is notified, or if a notification does not make the client ask the store.
pub(super) async fn a_holder_is_notified_that_its_lock_was_broken(subject: Subject) {
    until_a_holder_is_notified(subject, |ours, theirs, name| async move {
        let guard = ours.lock(&*name).watchdog(false).await?;
        theirs.break_lock(&name).await?;
        let (loss, process) = (guard.lost().await, format!(":{}", std::process::id()));
        assert!(loss == Loss::Gone && guard.broken_by().is_none_or(|by| by.ends_with(&process)), "{guard:?}");
        Ok(())
    })
    .await;
}

/// It fails if the store does not notify a holder that somebody else asks.
pub(super) async fn a_kept_lock_is_released_when_another_client_asks(subject: Subject) {
    until_a_holder_is_notified(subject, |ours, theirs, name| async move {
        // The client releases the lock by itself after two thirds of this time, which must be longer than `HANG_LIMIT`.
        let lock = |client: &Client| client.lock(&*name).keep_for(2 * LONG);
        drop(lock(&ours).await?);
        lock(&theirs).await.map(drop)
    })
    .await;
}

/// Runs a story of two clients and a lock, which only a notification can end. A store loses notifications until it has
/// subscribed, and does not say when that is. So the story begins on further locks, while the earlier ones go on waiting.
async fn until_a_holder_is_notified<F>(subject: Subject, story: fn(Client, Client, String) -> F)
where
    F: Future<Output = Result<()>>,
{
    let client = |store| Client::builder(store).ttl(2 * LONG).op_timeout(LONG).build().expect("the options are valid");
    let (ours, theirs) = (client(subject.open().await), client(subject.open().await));
    if !ours.store().listen(Weak::<Nobody>::new()) {
        return;
    }
    let mut stories = FuturesUnordered::new();
    for _ in 0..HANG_LIMIT.as_secs() {
        stories.push(story(ours.clone(), theirs.clone(), new_key("lock-").as_str().to_owned()));
        if let Some(Some(result)) = Env::system().timeout(Duration::from_secs(1), stories.next()).await {
            return result.unwrap_or_else(|error| panic!("{error}"));
        }
    }
    panic!("no notification arrived within {HANG_LIMIT:?}");
}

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
    let (first, second) = (mutex(), mutex().waiting(LONG / 2).ttl(LONG * 2));
    lock.must_get(&first).await;
    lock.must_not_get(&second).await;
    let until = lock.read().await.record.queue[0].until;
    lock.release(first.id).await;
    let granted = lock.read().await.record.holders[0].clone();
    assert!(granted.id == second.id && lock.is_same_time(granted.until, until), "{granted:?} until {until}");
    let confirmed = lock.must_get(&second).await;
    assert_eq!(confirmed.fence, granted.fence, "it is the same hold");
    assert_eq!(confirmed.until, confirmed.now + second.ttl.as_micros() as Micros);
}

/// A waiter that died is granted the lock. The next one gets it when the dead one would have left the queue.
///
/// It fails if the grant lasts for the ttl from the start.
pub(super) async fn an_unconfirmed_grant_expires(subject: Subject) {
    let (here, there) = Lock::two_handles(&subject).await;
    let (first, dead, alive) = (mutex(), mutex().waiting(SHORT * 4), mutex().waiting(LONG));
    here.must_get(&first).await;
    let (_, expiry) = here.expiring(dead.queue_ttl, here.acquire(&dead)).await;
    there.must_not_get(&alive).await;
    here.release(first.id).await;
    there.until_expired(expiry, |_| async { held(there.acquire(&alive).await).is_some() }).await;
    assert_eq!(here.requests().await, (vec![alive.id], vec![]));
}
