//! Rate limits on a paused clock.

use std::time::Duration;

use futures_util::future::join_all;
use tenure::{Admission, ErrorKind};
use tokio::time::{Instant, sleep};

use crate::common::requests::secs;
use crate::common::{Fault, client, two_clients};

#[tokio::test(start_paused = true)]
async fn a_refusal_takes_one_request_and_says_when_the_oldest_call_expires() {
    let (client, link) = client();
    let sms = client.rate_limit("sms", 3, secs(60));
    for _ in 0..3 {
        assert!(sms.try_acquire(1).await.unwrap().is_admitted());
        sleep(secs(10)).await;
    }

    let before = link.requests();
    assert_eq!(sms.try_acquire(1).await.unwrap(), Admission::Refused { retry_after: secs(30) });
    assert_eq!(link.requests() - before, 1);
    sleep(secs(30)).await;
    assert!(!sms.try_acquire(2).await.unwrap().is_admitted());
    assert!(sms.try_acquire(1).await.unwrap().is_admitted());

    let metrics = client.metrics();
    assert_eq!((metrics.rate_admitted, metrics.rate_refused), (4, 2));
    assert_eq!((metrics.acquired, metrics.failed, metrics.held, metrics.wait.count), (0, 0, 0, 0));
    let rate = client.info("sms").await.unwrap().rate.unwrap();
    assert_eq!((rate.limit, rate.window), (3, secs(60)));
}

#[tokio::test(start_paused = true)]
async fn waiters_are_admitted_in_order_and_no_window_exceeds_the_limit() {
    for window in [secs(1), secs(20)] {
        let (one, other, _) = two_clients();
        let clients = [one, other.owner("worker")];
        let start = Instant::now();
        let call = async |number: usize| {
            sleep(Duration::from_millis(number as u64)).await;
            let cost = if number % 7 == 3 { 4 } else { 1 };
            clients[number % 2].rate_limit("sms", 4, window).acquire(cost).await.unwrap();
            (start.elapsed(), cost)
        };
        let calls = join_all((0..30).map(call)).await;

        for (first, _) in &calls {
            let in_window = calls.iter().filter(|(at, _)| (*first..*first + window).contains(at));
            assert!(in_window.map(|(_, cost)| cost).sum::<u32>() <= 4, "{calls:?}");
        }
        for client in 0..2 {
            assert!(calls.iter().skip(client).step_by(2).is_sorted_by_key(|(at, _)| at), "{calls:?}");
        }
        assert!(calls[3].0 < 2 * window, "cheap calls starved an expensive one: {calls:?}");
        assert!(start.elapsed() < 16 * window, "{calls:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_call_that_gives_up_does_not_count() {
    let sms = client().0.rate_limit("sms", 1, secs(60));
    sms.acquire(1).await.unwrap();
    let error = sms.acquire(1).timeout(secs(5)).await.unwrap_err();
    assert!(error.is_timeout() && error.to_string().contains("rate limit \"sms\""), "{error}");
    sleep(secs(56)).await;
    assert!(sms.try_acquire(1).await.unwrap().is_admitted());
}

#[tokio::test(start_paused = true)]
async fn two_limits_share_the_capacity_during_a_deployment() {
    let (one, other, _) = two_clients();
    let (old, new) = (one.rate_limit("sms", 2, secs(60)), other.rate_limit("sms", 4, secs(60)));
    assert!(old.try_acquire(1).await.unwrap().is_admitted());
    assert!(new.try_acquire(2).await.unwrap().is_admitted());
    assert!(!new.try_acquire(1).await.unwrap().is_admitted());
    sleep(secs(60)).await;
    assert!(new.try_acquire(4).await.unwrap().is_admitted());
}

#[tokio::test(start_paused = true)]
async fn impossible_settings_are_refused_without_a_request() {
    let (client, link) = client();
    for (limit, window, cost, words) in [
        (5, secs(1), 6, "costs 6"),
        (5, secs(1), 0, "costs 0"),
        (0, secs(1), 1, "allows 1 to 10000"),
        (10_001, secs(1), 1, "allows 1 to 10000"),
        (u32::MAX, secs(1), 1, "allows 1 to 10000"),
        (5, Duration::ZERO, 1, "window"),
        (5, Duration::from_millis(999), 1, "window"),
        (5, Duration::MAX, 1, "window"),
    ] {
        let limit = client.rate_limit("sms", limit, window);
        for error in [limit.try_acquire(cost).await.unwrap_err(), limit.acquire(cost).await.unwrap_err()] {
            assert!(error.kind() == ErrorKind::Invalid && error.to_string().contains(words), "{error}");
        }
    }
    assert_eq!(link.requests(), 0);
}

#[tokio::test(start_paused = true)]
async fn while_the_store_has_no_room_to_queue_callers_neither_flood_it_nor_oversleep() {
    for window in [secs(1), secs(86_400)] {
        let (client, link) = client();
        link.fault(Fault::Full);
        let sms = client.rate_limit("sms", 10_000, window);
        assert_eq!(sms.try_acquire(1).await.unwrap(), Admission::Refused { retry_after: window / 100 });

        let call = tokio::spawn(sms.acquire(1).into_future());
        sleep(secs(200)).await;
        assert!(link.requests() < 300, "{}", link.requests());
        link.fault(Fault::None);
        tokio::time::timeout(Duration::from_millis(1_100), call).await.unwrap().unwrap().unwrap();
    }
}
