//! Owners that hold a lock more than once.
//!
//! In an *upgrade*, an owner that holds the lock as a reader asks for it exclusively.

use super::Subject;
use super::lock::{Lock, With, array_of, long_ttl, mutex, new_key, reader};
use crate::record::{Outcome, Owner, Refusal};

/// How many requests an owner may have at once, in the checks that are not about this limit.
const OWNER_LIMIT: u32 = 3;

fn new_owner() -> Owner {
    Owner::new(new_key("owner-").as_str())
}

/// All holds of an owner have one fence. Others get the lock after the last of them. Requests without an owner do not
/// count as requests of one owner.
///
/// This check fails if owners are not compared, if each hold has a fence of its own, or if a release ends all holds of
/// the owner.
pub(super) async fn an_owner_gets_the_lock_again(subject: Subject) {
    let (here, there) = Lock::two_handles(&subject).await;
    let owner = new_owner();
    let other_owner = new_owner();
    let first = mutex().owned_by(&owner, OWNER_LIMIT);
    let again = mutex().owned_by(&owner, OWNER_LIMIT);
    let as_reader = reader().owned_by(&owner, OWNER_LIMIT);

    let owners_fence = here.must_get(&first).await.fence;
    assert_eq!(there.must_get(&again).await.fence, owners_fence);
    assert_eq!(there.must_get(&as_reader).await.fence, owners_fence);

    let requests_of_others = [mutex(), reader(), mutex().owned_by(&other_owner, OWNER_LIMIT)];
    // The owner releases its holds in another order than it got them. Before each release, the lock is still busy for
    // others.
    for own_request in [as_reader, first, again] {
        for request in &requests_of_others {
            there.must_not_get(request).await;
        }
        here.release(own_request.id).await;
    }

    assert!(there.must_get(&requests_of_others[0]).await.fence > owners_fence);
}

/// The owner's holders and waiters both count towards its limit. A request that is sent again counts only once.
///
/// This check fails if the limit is ignored, if it ignores waiters, or if a repeated request counts again.
pub(super) async fn an_owner_has_no_more_requests_than_its_limit(subject: Subject) {
    let lock = Lock::new(&subject).await;
    let owner = new_owner();
    let owner_limit = 2;
    let requests = array_of::<3>(|| mutex().owned_by(&owner, owner_limit));

    lock.must_get(&requests[0]).await;
    lock.must_get(&requests[1]).await;
    assert_eq!(lock.acquire(&requests[2]).await.outcome, Outcome::Refused(Refusal::OwnerLimit));

    // A repeated request does not count again.
    lock.must_get(&requests[1]).await;
    lock.release(requests[0].id).await;
    lock.must_get(&requests[2]).await;
    for request in &requests[1..] {
        lock.release(request.id).await;
    }

    if lock.has_queue() {
        // Now somebody else holds the lock, so the same three requests have to wait. The limit applies to them as
        // waiters.
        lock.must_get(&mutex()).await;
        let waiters = requests.map(|request| request.waiting(long_ttl()));
        lock.must_not_get(&waiters[0]).await;
        lock.must_not_get(&waiters[1]).await;
        // A repeated request does not count again.
        lock.must_not_get(&waiters[1]).await;
        assert_eq!(lock.acquire(&waiters[2]).await.outcome, Outcome::Refused(Refusal::OwnerLimit));
    }
}

/// An owner holds the lock, and others wait for it. If that owner's next request queued behind them, it would be a
/// deadlock.
///
/// This check fails if the queue has to be empty for the owner's next request.
pub(super) async fn an_owner_that_holds_the_lock_does_not_queue(subject: Subject) {
    let lock = Lock::new(&subject).await;
    let owner = new_owner();
    let first = reader().owned_by(&owner, OWNER_LIMIT);
    let again = reader().owned_by(&owner, OWNER_LIMIT).waiting(long_ttl());
    let writer = mutex().waiting(long_ttl());

    lock.must_get(&first).await;
    lock.must_not_get(&writer).await;
    lock.must_get(&again).await;

    lock.release(first.id).await;
    lock.must_not_get(&writer).await;
    lock.release(again.id).await;
    lock.must_get(&writer).await;
}

/// A reader that wants to write waits at the front of the queue, and gets a later fence.
///
/// This check fails if the upgrade waits at the back, does not wait, or keeps the fence of the reader.
pub(super) async fn an_upgrade_waits_for_the_other_readers_only(subject: Subject) {
    let lock = Lock::new(&subject).await;
    let owner = new_owner();
    let read = reader().owned_by(&owner, OWNER_LIMIT);
    let upgrade = mutex().owned_by(&owner, OWNER_LIMIT).waiting(long_ttl());
    let other_reader = reader();
    let writer = mutex().waiting(long_ttl());

    lock.must_get(&read).await;
    let last_readers_fence = lock.must_get(&other_reader).await.fence;
    lock.must_not_get(&writer).await;
    assert_eq!(lock.must_not_get(&upgrade).await.ahead, 0, "it waits ahead of the writer");

    // Only readers hold the lock, but a new reader must not overtake the requests that wait.
    let new_reader = reader();
    lock.must_not_get(&new_reader).await;

    lock.release(other_reader.id).await;
    lock.must_not_get(&writer).await;
    assert!(lock.must_get(&upgrade).await.fence > last_readers_fence);

    // The writer has to wait until the owner has released both of its holds.
    for request in [read, upgrade] {
        lock.must_not_get(&writer).await;
        lock.release(request.id).await;
    }
    lock.must_get(&writer).await;
}

/// Two readers that want to write would wait for each other. The second one is refused, and the first gets the lock
/// when the second has released its hold as a reader.
///
/// This check fails if the store queues an upgrade although the upgrade of another owner is waiting already.
pub(super) async fn two_upgrades_are_a_deadlock(subject: Subject) {
    let (here, there) = Lock::two_handles(&subject).await;
    let one = new_owner();
    let other = new_owner();
    let reads = [reader().owned_by(&one, OWNER_LIMIT), reader().owned_by(&other, OWNER_LIMIT)];
    let upgrades = [
        mutex().owned_by(&one, OWNER_LIMIT).waiting(long_ttl()),
        mutex().owned_by(&other, OWNER_LIMIT).waiting(long_ttl()),
    ];

    here.must_get(&reads[0]).await;
    there.must_get(&reads[1]).await;
    here.must_not_get(&upgrades[0]).await;
    assert_eq!(there.acquire(&upgrades[1]).await.outcome, Outcome::Refused(Refusal::Deadlock));
    assert_eq!(here.requests().await.waiters, [upgrades[0].id], "the second is not queued");

    there.release(reads[1].id).await;
    here.must_get(&upgrades[0]).await;
}
