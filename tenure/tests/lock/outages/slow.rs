//! A store that is slow, under a paused clock. Unless a test says otherwise, the options are the defaults.

use std::sync::Arc;
use std::time::Duration;

use tenure::internals::Env;
use tenure::store::Memory;
use tenure::{Client, ErrorKind, EventKind, Guard, Loss};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::common::{Fault, FaultyStore, another, client, ms, two_clients};
use crate::{mutex, unread, waiter};

const TTL: Duration = Duration::from_secs(30);
const OP_TIMEOUT: Duration = Duration::from_secs(2);
/// Just under a quarter of the ttl.
const SLOW: Duration = Duration::from_millis(7_499);
const NEVER: Duration = Duration::from_secs(86_400);

#[tokio::test(start_paused = true)]
async fn answers_within_a_quarter_of_the_ttl_keep_a_hold() {
    let (ours, theirs, store) = slow_and_quick_client();
    let guard = ours.lock("a").await.unwrap();
    store.answer_after(SLOW);
    assert_eq!(timeout(20 * TTL, guard.lost()).await.ok(), None);
    assert!(theirs.lock("a").try_lock().await.unwrap().is_none());
}

#[tokio::test(start_paused = true)]
async fn a_late_answer_grants_a_wait_and_the_ttl_counts_from_its_request() {
    let (ours, theirs, store) = slow_and_quick_client();
    store.answer_after(SLOW);
    let (start, quick) = (Instant::now(), theirs.lock("b").await.unwrap());
    let late = ours.lock("a").timeout(TTL).await.unwrap();
    assert_eq!((start.elapsed(), late.remaining()), (SLOW, quick.remaining()));
}

#[tokio::test(start_paused = true)]
async fn a_late_lease_gets_its_whole_term_unless_the_store_stays_slow() {
    for (stall, later_answers_take, missing) in
        [(SLOW, Duration::ZERO, Duration::ZERO), (SLOW, SLOW, SLOW + ms(1_000)), (ms(1_900), SLOW, ms(1_900))]
    {
        let (ours, theirs, store) = slow_and_quick_client();
        let whole = theirs.lock("b").await.unwrap().remaining();
        store.answer_after(stall);
        let wait = tokio::spawn(mutex(&ours).lease(TTL).into_future());
        sleep(stall - ms(1)).await;
        store.answer_after(later_answers_take);
        assert_eq!(wait.await.unwrap().unwrap().remaining(), whole - missing);
    }
}

#[tokio::test(start_paused = true)]
async fn a_lost_attempt_is_repeated_after_the_op_timeout() {
    let (locks, store) = client();
    store.fault(Fault::Hang);
    let wait = waiter(&mutex(&locks));
    sleep(ms(1)).await;
    store.fault(Fault::None);
    let guard = wait.await.unwrap().unwrap();
    let requests = store.take_sends();

    store.fault(Fault::Hang);
    let mut renewals = Vec::new();
    while renewals.len() < 2 && guard.is_held() {
        sleep(ms(100)).await;
        renewals.extend(store.take_sends());
    }
    for sends in [requests, renewals] {
        // The first backoff is a random time of up to 10 ms.
        let gap = sends[1].at - sends[0].at;
        assert!((OP_TIMEOUT..=OP_TIMEOUT + ms(10)).contains(&gap), "{gap:?}: {sends:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_wait_that_is_polled_late_does_not_make_the_store_look_slow() {
    let (ours, _, store) = slow_and_quick_client();
    store.answer_after(OP_TIMEOUT + ms(100));
    let mut wait = ours.lock("a").into_future();
    assert!(timeout(ms(1), &mut wait).await.is_err());
    sleep(5 * OP_TIMEOUT).await;
    let _guard = wait.await.unwrap();
    assert!(ours.health()[0].latency <= OP_TIMEOUT + ms(100), "{:?}", ours.health());
}

#[tokio::test(start_paused = true)]
async fn a_waiter_whose_attempt_is_lost_keeps_its_place() {
    let (ours, theirs, store) = two_clients();
    let _guard = theirs.lock("a").await.unwrap();
    let _wait = waiter(&mutex(&ours));
    sleep(ms(10)).await;
    let since = async || theirs.info("a").await.unwrap().waiters.iter().map(|waiter| waiter.since).collect::<Vec<_>>();
    let before = since().await;
    store.fault(Fault::Hang);
    // The waiter asks again after a second.
    sleep(ms(1_100)).await;
    store.fault(Fault::None);
    sleep(2 * OP_TIMEOUT).await;
    assert_eq!(before.len(), 1);
    assert_eq!(since().await, before);
}

#[tokio::test(start_paused = true)]
async fn the_renewals_of_leases_wait_for_room() {
    let (locks, store) = client();
    let mut leases = Vec::new();
    for n in 0..200 {
        leases.push(locks.lock(format!("lease {n}")).build().unwrap().lease(TTL).await.unwrap());
    }
    store.take_sends();
    store.fault(Fault::Hang);
    let refreshes = futures_util::future::join_all(leases.iter_mut().map(tenure::Lease::refresh));
    assert!(timeout(ms(100), refreshes).await.is_err());
    assert_eq!(store.take_sends().len(), 32, "the first size of a window");
}

#[tokio::test(start_paused = true)]
async fn a_late_answer_does_not_revive_a_lost_hold() {
    let (ours, _, store) = slow_and_quick_client();
    let guard = ours.lock("a").await.unwrap();
    let (deadline, mut events) = (Instant::now() + guard.remaining(), ours.events());
    // The answer to the first renewal just misses the deadline.
    store.answer_after(guard.remaining() - TTL / 3 + ms(200));
    assert_eq!((guard.lost().await, Instant::now()), (Loss::Expired, deadline));
    for _ in 0..TTL.as_secs() {
        sleep(ms(1_000)).await;
        assert!(!guard.is_held());
    }
    let events = unread(&mut events).await;
    assert!(!events.iter().any(|event| matches!(event, EventKind::Renewed { .. })), "{events:?}");
}

#[tokio::test(start_paused = true)]
async fn a_try_and_a_read_end_at_the_op_timeout_and_say_slow_after_a_late_answer() {
    for has_seen_a_late_answer in [false, true] {
        let (ours, _, store) = slow_and_quick_client();
        store.answer_after(SLOW);
        let _guard = if has_seen_a_late_answer { Some(ours.lock("b").timeout(TTL).await.unwrap()) } else { None };
        let start = Instant::now();
        let tried = ours.lock("a").try_lock().await.unwrap_err();
        assert_eq!((tried.kind(), start.elapsed()), (ErrorKind::NoReply, OP_TIMEOUT));
        let read = ours.info("a").await.unwrap_err();
        assert_eq!((read.kind(), start.elapsed()), (ErrorKind::Unavailable, 2 * OP_TIMEOUT));
        for error in [tried, read] {
            assert_eq!(error.to_string().contains("slow"), has_seen_a_late_answer, "{error}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn each_of_several_waiters_gets_the_lock() {
    let (_, _, store) = slow_and_quick_client();
    store.answer_after(SLOW);
    let work = async |seed| {
        let locks = another(&store, &Env::simulated(seed));
        let guard = locks.lock("a").timeout(8 * TTL).await.unwrap();
        let since = Instant::now();
        assert_eq!(timeout(TTL, guard.lost()).await.ok(), None);
        since
    };
    let mut grants = futures_util::future::join_all((0..4).map(work)).await;
    grants.sort();
    for gap in grants.windows(2).map(|pair| pair[1] - pair[0]) {
        // A waiter may first have to wait for the answer to its last request.
        assert!((TTL..=TTL + 2 * SLOW).contains(&gap), "{gap:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_dropped_guard_is_released() {
    // This store does not carry out an operation that the client has given up.
    let (locks, store) = client();
    let guard = locks.lock("a").await.unwrap();
    store.delay(SLOW);
    let start = Instant::now();
    drop(guard);
    sleep(SLOW + ms(1)).await;
    assert!(!mutex(&locks).is_locked().await.unwrap());
    locks.close().await;
    assert!(start.elapsed() <= 2 * SLOW, "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_job_runs_in_each_slot() {
    let (ours, _, store) = slow_and_quick_client();
    let (period, mut runs) = (20 * TTL, Vec::new());
    let start = Instant::now();
    store.answer_after(SLOW);
    let work = |_| {
        runs.push(start.elapsed());
        async { Ok(()) }
    };
    let job = ours.job("x").every(period);
    timeout(NEVER, job.run_until(sleep(4 * period), work)).await.unwrap().unwrap();
    assert_eq!(runs.iter().filter(|at| **at >= period).count(), 3, "{runs:?}");
}

#[tokio::test(start_paused = true)]
async fn a_waiter_without_answers_says_so_and_leaves_the_lock_to_others() {
    let (ours, theirs, store) = slow_and_quick_client();
    drop(ours.lock("b").await.unwrap());
    let (start, mut events) = (Instant::now(), ours.events());
    store.answer_after(NEVER);
    let wait = waiter(&mutex(&ours));
    sleep(ms(1)).await;
    let guard = theirs.lock("a").timeout(TTL).await.unwrap();
    // It waits for half of the ttl, and then for the end of an attempt and its backoff.
    assert!((TTL / 2..=TTL / 2 + OP_TIMEOUT + ms(1_000)).contains(&start.elapsed()), "{:?}", start.elapsed());
    let events = unread(&mut events).await;
    assert!(events.iter().any(|event| matches!(event, EventKind::NodeDown { .. })), "{events:?}");

    guard.release().await.unwrap();
    sleep(10 * TTL).await;
    assert!(!mutex(&theirs).is_locked().await.unwrap());
    store.answer_after(Duration::ZERO);
    assert!(timeout(OP_TIMEOUT + ms(1_000), wait).await.unwrap().unwrap().unwrap().is_held());
}

#[tokio::test(start_paused = true)]
async fn a_client_whose_renewals_fall_behind_takes_no_more_locks_and_loses_none() {
    let ((locks, store), ttl) = (client(), ms(9_000));
    let guards = hold_many(&locks, 5_000, ttl).await;
    // Renewing all of them takes more than half of the ttl.
    store.cost(ms(1));
    sleep(ttl).await;
    let wait = waiter(&mutex(&locks));
    sleep(ttl).await;
    assert!(!wait.is_finished());
    store.cost(Duration::ZERO);
    assert!(timeout(ttl, wait).await.unwrap().unwrap().unwrap().is_held());
    assert_eq!(guards.iter().filter(|guard| !guard.is_held()).count(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_dead_node_gets_a_thousand_retries_in_a_second() {
    let (locks, store) = client();
    let _guards = hold_many(&locks, 2_000, TTL).await;
    store.fault(Fault::Refuse);
    // After this time, the first renewal of each hold has failed.
    sleep(TTL / 3 + ms(50)).await;
    store.take_sends();
    sleep(ms(3_000)).await;
    assert_eq!(store.take_sends().iter().map(|send| send.ops.len()).sum::<usize>(), 3_000);
}

/// Takes so many locks within a third of the ttl, so that their renewals are spread evenly.
async fn hold_many(locks: &Client, count: u32, ttl: Duration) -> Vec<Guard> {
    let (start, mut guards) = (Instant::now(), Vec::new());
    for n in 0..count {
        sleep_until(start + ttl / 3 * n / count).await;
        guards.push(locks.lock(n.to_string()).ttl(ttl).await.unwrap());
    }
    guards
}

/// Two clients of one store. Only the first one gets its answers late.
fn slow_and_quick_client() -> (Client, Client, FaultyStore) {
    let env = Env::simulated(7);
    let store = FaultyStore::late(Memory::with_env(env.clone()));
    let slow = another(&store, &env);
    let quick = Client::builder(Arc::new(store.memory.clone())).env(env).build().unwrap();
    (slow, quick, store)
}
