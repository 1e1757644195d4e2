//! Every asynchronous call is cancelled at every await point: it is polled k times and dropped, for each k until it ends.
//! Then nothing must be left in the store or in the client, or what the documentation of the call promises instead.
//!
//! Transactions and members are dropped in the same way in `redis/commit/cancelled.rs` and `quorum/members/cancelling.rs`.

mod acquiring;
mod holding;
mod leases;
mod reading;

use std::future::Future;
use std::pin::pin;
use std::task::Poll;

use crate::common::{Fault, FaultyStore, client, crowd, ms, run_ready};
use crate::mutex;
use tenure::record::Op;
use tenure::store::Store;
use tenure::{Client, Lock};

/// Polls `future` up to `k` times, and returns its output if it is ready.
async fn poll_times<F: Future>(k: usize, future: F) -> Option<F::Output> {
    poll_every(Pause::Yield, k, future).await
}

/// What the test does between two polls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Pause {
    /// Lets other tasks run, without time passing.
    Yield,
    /// Waits a millisecond, for calls that wait for a timer.
    Time,
}

async fn poll_every<F: Future>(pause: Pause, k: usize, future: F) -> Option<F::Output> {
    let mut future = pin!(future);
    for _ in 0..k {
        let polled = std::future::poll_fn(|context| Poll::Ready(future.as_mut().poll(context))).await;
        match (polled, pause) {
            (Poll::Ready(output), _) => return Some(output),
            (Poll::Pending, Pause::Yield) => tokio::task::yield_now().await,
            (Poll::Pending, Pause::Time) => tokio::time::sleep(ms(1)).await,
        }
    }
    None
}

const FAULTS: [Fault; 2] = [Fault::None, Fault::LoseReply];

/// Cancels the call at each await point, until it completes.
async fn at_every_point<T>(
    fault: Fault,
    begin: impl AsyncFn(&Client) -> T,
    call: impl AsyncFn(&Client, T),
    check: impl AsyncFn(&Client, &FaultyStore),
) {
    at_each_point(fault, Pause::Yield, begin, call, check).await;
}

/// The same for a call that waits for a timer.
async fn at_every_point_in_time<T>(
    fault: Fault,
    begin: impl AsyncFn(&Client) -> T,
    call: impl AsyncFn(&Client, T),
    check: impl AsyncFn(&Client, &FaultyStore),
) {
    at_each_point(fault, Pause::Time, begin, call, check).await;
}

async fn at_each_point<T>(
    fault: Fault,
    pause: Pause,
    begin: impl AsyncFn(&Client) -> T,
    call: impl AsyncFn(&Client, T),
    check: impl AsyncFn(&Client, &FaultyStore),
) {
    for k in 0.. {
        let (locks, store) = client();
        let begun = begin(&locks).await;
        store.yields(2);
        store.fault(fault);
        let ended = poll_every(pause, k, call(&locks, begun)).await.is_some();
        store.fault(Fault::None);
        check(&locks, &store).await;
        if ended {
            assert!(k > 4, "there were await points to cancel at");
            break;
        }
        assert!(k < 1_000, "it gets to its end");
    }
}

async fn nothing(_: &Client) {}

async fn hold(locks: &Client) -> tenure::Guard {
    mutex(locks).lock().await.unwrap()
}

/// Waits for the releases in the background.
async fn settle() {
    for _ in 0..20 {
        run_ready().await;
        tokio::time::sleep(ms(1)).await;
    }
}

async fn nothing_is_left(locks: &Client, store: &FaultyStore) {
    settle().await;
    assert_eq!(crowd(store, "a").await, (0, 0));
    assert!(format!("{:?}", store.memory).contains("waiting: 0"), "{store:?}");
    let metrics = locks.metrics();
    assert_eq!(metrics.acquired, metrics.released + metrics.lost, "{metrics:?}");
}

/// The same, and a late duplicate of a request must not be granted.
async fn nothing_comes_back(locks: &Client, store: &FaultyStore) {
    nothing_is_left(locks, store).await;
    for send in store.take_sends() {
        for (key, op) in send.keys.iter().zip(&send.ops).filter(|(_, op)| matches!(op, Op::Acquire(_))) {
            store.memory.apply(key, op).await.unwrap();
            assert_eq!(crowd(store, key.as_str()).await, (0, 0), "{op:?}");
        }
    }
}

fn two_locks(locks: &Client) -> [Lock; 2] {
    ["a", "b"].map(|name| locks.lock(name).build().unwrap())
}

async fn neither_is_left(locks: &Client, store: &FaultyStore) {
    nothing_is_left(locks, store).await;
    assert_eq!(crowd(store, "b").await, (0, 0));
}

async fn neither_comes_back(locks: &Client, store: &FaultyStore) {
    neither_is_left(locks, store).await;
    nothing_comes_back(locks, store).await;
}
