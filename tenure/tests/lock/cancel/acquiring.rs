//! Cancelling a call that acquires leaves no hold and no waiter.

use std::time::Duration;

use tenure::Guard;

use super::*;
use crate::common::two_clients;

/// Requests without a reply are repeated until this timeout.
const LIMIT: Duration = Duration::from_millis(40);

#[tokio::test(start_paused = true)]
async fn try_lock() {
    let call = async |locks: &Client, ()| drop(mutex(locks).try_lock().await);
    at_every_point(Fault::None, nothing, call, nothing_is_left).await;
    at_every_point(Fault::LoseReply, nothing, call, nothing_comes_back).await;
}

#[tokio::test(start_paused = true)]
async fn lock_of_a_free_one() {
    let call = async |locks: &Client, ()| drop(mutex(locks).lock().timeout(LIMIT).await);
    at_every_point(Fault::None, nothing, call, nothing_is_left).await;
    at_every_point_in_time(Fault::LoseReply, nothing, call, nothing_comes_back).await;
}

/// The request was sent once and not answered. Only a tombstone can stop it if it arrives after the release.
#[tokio::test(start_paused = true)]
async fn a_request_that_was_cancelled_in_flight_is_never_granted() {
    for waits in [false, true] {
        let ended = std::cell::Cell::new(None);
        let call = async |locks: &Client, ()| {
            let guard = match waits {
                false => mutex(locks).try_lock().await.unwrap(),
                true => mutex(locks).lock().await.ok(),
            };
            ended.set(guard);
        };
        let check = async |locks: &Client, store: &FaultyStore| match ended.take() {
            // It was answered, so it cannot arrive later.
            Some(guard) => drop(guard),
            None => nothing_comes_back(locks, store).await,
        };
        at_every_point(Fault::None, nothing, call, check).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_grant_to_a_cancelled_wait_goes_to_the_next_waiter() {
    // The holder releases after `r` polls, so that the grant arrives at each await point of the wait.
    for r in 1..12 {
        for k in r..16 {
            let (ours, theirs, store) = two_clients();
            let guard = hold(&ours).await;
            store.yields(2);
            let lock = mutex(&theirs);
            let mut wait = Box::pin(lock.lock().into_future());
            let mut held = poll_times(r, wait.as_mut()).await;
            let next = begin_to_wait(&ours).await;
            let release = tokio::spawn(guard.release());
            if held.is_none() {
                held = poll_times(k - r, wait.as_mut()).await;
            }
            drop(wait);
            drop(held);
            is_soon_let_in(next, &format!("r {r} k {k}")).await;
            release.await.unwrap().unwrap();
            nothing_is_left(&theirs, &store).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_grant_to_a_cancelled_wait_for_a_lease_goes_to_the_next_waiter() {
    let mut leased = [0, 0];
    for r in 1..12 {
        for k in r..16 {
            let (ours, theirs, store) = two_clients();
            let guard = hold(&ours).await;
            store.yields(2);
            let mut wait = Box::pin(mutex(&theirs).lease(ms(60_000)).into_future());
            let mut lease = poll_times(r, wait.as_mut()).await;
            let next = begin_to_wait(&ours).await;
            let release = tokio::spawn(guard.release());
            if lease.is_none() {
                lease = poll_times(k - r, wait.as_mut()).await;
            }
            drop(wait);
            leased[usize::from(lease.is_some())] += 1;
            // Nothing releases a granted lease by itself.
            if let Some(lease) = lease {
                lease.unwrap().release().await.unwrap();
            }
            is_soon_let_in(next, &format!("r {r} k {k}")).await;
            release.await.unwrap().unwrap();
            nothing_is_left(&theirs, &store).await;
        }
    }
    assert!(leased.iter().all(|&n| n > 10), "with and without: {leased:?}");
}

async fn begin_to_wait(locks: &Client) -> tokio::task::JoinHandle<tenure::Result<Guard>> {
    let next = tokio::spawn(mutex(locks).lock().into_future());
    run_ready().await;
    next
}

async fn is_soon_let_in(next: tokio::task::JoinHandle<tenure::Result<Guard>>, when: &str) {
    let start = tokio::time::Instant::now();
    next.await.unwrap().unwrap().release().await.unwrap();
    assert!(start.elapsed() < ms(100), "{when}: the next waited for {:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn try_lock_all_and_lock_all() {
    let begin = async |locks: &Client| two_locks(locks);
    let trying = async |locks: &Client, all: [Lock; 2]| drop(locks.try_lock_all(&all).await);
    at_every_point(Fault::None, begin, trying, neither_is_left).await;
    at_every_point(Fault::LoseReply, begin, trying, neither_comes_back).await;
    let waiting = async |locks: &Client, all: [Lock; 2]| drop(locks.lock_all(&all).timeout(LIMIT).await);
    at_every_point(Fault::None, begin, waiting, neither_is_left).await;
    at_every_point_in_time(Fault::LoseReply, begin, waiting, neither_comes_back).await;
}
