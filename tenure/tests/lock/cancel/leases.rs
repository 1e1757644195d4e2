//! A cancelled request for a lease leaves nothing. A lease that was granted stays until its end.

use std::cell::Cell;
use std::rc::Rc;

use tenure::Lease;
use tokio::sync::Mutex;

use super::*;

const TERM: std::time::Duration = std::time::Duration::from_millis(60_000);
/// Requests without a reply are repeated until this timeout.
const LIMIT: std::time::Duration = std::time::Duration::from_millis(40);

async fn take(locks: &Client) -> Lease {
    mutex(locks).lease(TERM).await.unwrap()
}

async fn is_there(_: &Client, store: &FaultyStore) {
    assert_eq!(crowd(store, "a").await, (1, 0));
}

#[tokio::test(start_paused = true)]
async fn try_lease_and_lease() {
    let got = Cell::new(false);
    let try_lease = async |locks: &Client, ()| {
        got.set(mutex(locks).try_lease(TERM).await.is_ok_and(|lease| lease.is_some()));
    };
    let lease = async |locks: &Client, ()| got.set(mutex(locks).lease(TERM).timeout(LIMIT).await.is_ok());
    let check = async |_: &Client, store: &FaultyStore| {
        tokio::time::sleep(ms(1_000)).await;
        assert_eq!(crowd(store, "a").await, (usize::from(got.get()), 0));
    };
    for fault in FAULTS {
        at_every_point(fault, nothing, try_lease, check).await;
        assert_eq!(got.replace(false), fault == Fault::None);
    }
    at_every_point(Fault::None, nothing, lease, check).await;
    assert!(got.replace(false));
    at_every_point_in_time(Fault::LoseReply, nothing, lease, nothing_comes_back).await;
    assert!(!got.get());
}

#[tokio::test(start_paused = true)]
async fn refresh_and_resume() {
    for fault in FAULTS {
        at_every_point(fault, take, async |_, mut lease| drop(lease.refresh().await), is_there).await;
        let resume = async |locks: &Client, lease: Lease| drop(locks.resume(lease.ticket().clone()).await);
        at_every_point(fault, take, resume, is_there).await;
    }
}

/// A cancelled release may have been carried out. It can be repeated.
#[tokio::test(start_paused = true)]
async fn release() {
    for fault in FAULTS {
        let (kept, ended) = (Cell::new(None), Cell::new(false));
        let begin = async |locks: &Client| {
            let lease = Rc::new(Mutex::new(take(locks).await));
            kept.set(Some(lease.clone()));
            lease
        };
        let call = async |_: &Client, lease: Rc<Mutex<Lease>>| {
            assert_eq!(lease.lock().await.release().await.is_ok(), fault == Fault::None);
            ended.set(true);
        };
        let left = [Cell::new(0), Cell::new(0)];
        let check = async |_: &Client, store: &FaultyStore| {
            settle().await;
            let (holders, waiters) = crowd(store, "a").await;
            assert!(waiters == 0 && (holders == 0 || !ended.get()), "{holders} in");
            left[holders].update(|n| n + 1);
            let lease = kept.take().unwrap();
            let is_known = ended.get() && fault == Fault::None;
            assert_eq!(lease.lock().await.release().await.is_err_and(|error| error.is_lost()), is_known, "asked again");
            assert_eq!(crowd(store, "a").await, (0, 0));
        };
        at_every_point(fault, begin, call, check).await;
        assert!(left.iter().all(|n| n.get() > 1), "dropped before it was released, and after: {left:?}");
    }
}
