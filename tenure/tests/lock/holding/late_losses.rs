//! A release that finds the lock gone reports a loss, but only if nothing else explains that answer.

use tenure::record::{Op, Release};
use tenure::store::Store;
use tenure::{Client, Guard, Key};
use tokio::time::{sleep, timeout};

use crate::common::{Fault, FaultyStore, client, ms, run_ready};
use crate::log::Warnings;

/// The store loses the lock, and notifies nobody.
async fn lose(store: &FaultyStore, guard: &Guard) {
    store.memory.apply(&Key::new(guard.name()).unwrap(), &Op::Release(Release::new(guard.id()))).await.unwrap();
}

/// The numbers of losses and of releases, once everything has ended.
async fn ends(client: &Client) -> (u64, u64) {
    sleep(ms(120_000)).await;
    (client.metrics().lost, client.metrics().released)
}

#[tokio::test(start_paused = true)]
async fn each_of_many_dropped_guards_reports_its_own_end() {
    let (client, store) = client();
    let mut guards = Vec::new();
    for number in 0..1_500 {
        guards.push(client.lock(number.to_string()).await.unwrap());
    }
    for guard in guards.iter().step_by(3) {
        lose(&store, guard).await;
    }
    // So many releases at once are sent in batches.
    store.delay(ms(5));
    drop(guards);
    assert_eq!(ends(&client).await, (500, 1_000));
}

#[tokio::test(start_paused = true)]
async fn the_guards_of_one_owner_report_one_loss() {
    let (client, store) = client();
    let owner = client.owner("alice");
    let guards = [owner.lock("a").await.unwrap(), owner.lock("a").await.unwrap()];
    lose(&store, &guards[0]).await;
    drop(guards);
    assert_eq!(ends(&client).await.0, 1);
}

#[tokio::test(start_paused = true)]
async fn a_loss_that_a_renewal_has_found_is_not_reported_again() {
    for is_dropped in [false, true] {
        let (client, store) = client();
        let guard = client.lock("a").await.unwrap();
        lose(&store, &guard).await;
        guard.refresh().await.unwrap_err();
        if is_dropped {
            drop(guard);
        } else {
            guard.release().await.unwrap_err();
        }
        assert_eq!(ends(&client).await, (1, 0));
    }
}

#[tokio::test(start_paused = true)]
async fn a_release_whose_first_reply_was_lost_reports_no_loss() {
    for is_dropped in [false, true] {
        let (client, store) = client();
        let guard = client.lock("a").await.unwrap();
        store.delay(ms(5));
        store.fault(Fault::LoseReply);
        if is_dropped {
            drop(guard);
            sleep(ms(6)).await;
        } else {
            assert!(guard.release().await.unwrap_err().is_ambiguous());
        }
        store.fault(Fault::None);
        assert_eq!(ends(&client).await, (0, 1), "dropped: {is_dropped}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_release_reports_no_loss() {
    let (client, store) = client();
    let guard = client.lock("a").await.unwrap();
    store.answer_after(ms(100));
    timeout(ms(50), guard.release()).await.unwrap_err();
    assert_eq!(ends(&client).await, (0, 1));
}

#[tokio::test(start_paused = true)]
async fn a_hold_that_expires_during_a_slow_release_reports_no_loss() {
    for is_dropped in [false, true] {
        let (client, store) = client();
        let guard = client.lock("a").ttl(ms(1_000)).watchdog(false).await.unwrap();
        store.delay(ms(1_500));
        if is_dropped {
            drop(guard);
        } else {
            guard.release().await.unwrap_err();
        }
        assert_eq!(ends(&client).await, (0, 1), "dropped: {is_dropped}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_lock_that_is_only_kept_reports_no_loss() {
    let (client, store) = client();
    let guard = client.lock("a").keep_for(ms(5_000)).await.unwrap();
    let release = Op::Release(Release::new(guard.id()));
    drop(guard);
    run_ready().await;
    store.memory.apply(&Key::new("a").unwrap(), &release).await.unwrap();
    assert_eq!((ends(&client).await.0, client.metrics().passed_on), (0, 1));
}

#[tokio::test(start_paused = true)]
async fn a_kept_lock_warns_only_if_the_store_has_lost_it() {
    let (warnings, _subscriber) = Warnings::collect();
    let (client, store) = client();
    let take = |name| client.lock(name).keep_for(ms(5_000));
    lose(&store, &take("gone").await.unwrap()).await;
    drop(take("sound").await.unwrap());
    drop(take("broken here").await.unwrap());
    client.break_lock("broken here").await.unwrap();
    ends(&client).await;

    drop(take("released twice").await.unwrap());
    store.fault(Fault::LoseReply);
    sleep(ms(3_400)).await;
    store.fault(Fault::None);
    ends(&client).await;
    let lines = warnings.with("no longer had this lock");
    assert!(matches!(&lines[..], [line] if line.starts_with("gone:")), "{lines:?}");
}

#[tokio::test(start_paused = true)]
async fn a_refused_release_does_not_hide_a_loss() {
    for is_dropped in [false, true] {
        let (client, store) = client();
        let guard = client.lock("a").await.unwrap();
        lose(&store, &guard).await;
        store.fault(Fault::Refuse);
        if is_dropped {
            drop(guard);
        } else {
            guard.release().await.unwrap_err();
        }
        sleep(ms(500)).await;
        store.fault(Fault::None);
        assert_eq!(ends(&client).await, (1, 0), "dropped: {is_dropped}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_lease_that_was_released_in_time_counts_no_loss() {
    let (client, _) = client();
    let mut lease = client.lock("a").build().unwrap().lease(ms(1_000)).await.unwrap();
    client.resume(lease.ticket().clone()).await.unwrap().release().await.unwrap();
    assert!(lease.refresh().await.unwrap_err().is_lost());
    assert!(lease.release().await.unwrap_err().is_lost());
    sleep(ms(2_000)).await;
    assert!(lease.release().await.unwrap_err().is_lost());
    assert_eq!(ends(&client).await, (0, 2));
}
