//! When and in which order holds are renewed, how often a renewal is repeated, and how a hold ends: under a paused clock.

use std::time::Duration;

use crate::common::{Fault, FaultyStore, client, crowd, ms, run_ready};
use crate::unread;
use futures_util::future::join_all;
use tenure::record::Op;
use tenure::{Client, EventKind, Guard, HoldState, Loss};
use tokio::time::{Instant, sleep, timeout};

async fn hold(locks: &Client, name: &str, ttl: Duration) -> Guard {
    locks.lock(name).ttl(ttl).await.unwrap()
}

/// The times between the renewals during `time`.
async fn gaps(store: &FaultyStore, time: Duration) -> Vec<Duration> {
    store.take_sends();
    sleep(time).await;
    let sends: Vec<_> =
        store.take_sends().into_iter().filter(crate::common::Send::is_renewal).map(|send| send.at).collect();
    sends.windows(2).map(|pair| pair[1] - pair[0]).collect()
}

#[tokio::test(start_paused = true)]
async fn the_renewal_interval_adapts_to_a_slow_store() {
    let (locks, store) = client();
    let guard = hold(&locks, "a", ms(3_000)).await;
    let about = |gap: Duration, expected: u64| (ms(expected - 5)..ms(expected + 5)).contains(&gap);
    assert!(gaps(&store, ms(20_000)).await.iter().all(|gap| about(*gap, 1_000)));

    store.delay(ms(450));
    sleep(ms(60_000)).await;
    // The margin is five attempts of 452 ms: 2,260 of 2,968 ms.
    let slow = gaps(&store, ms(20_000)).await;
    assert!(slow.iter().all(|gap| about(*gap, 708)), "{slow:?}");
    assert_eq!(guard.state(), HoldState::Held);

    store.delay(ms(0));
    sleep(ms(60_000)).await;
    assert!(gaps(&store, ms(20_000)).await.iter().all(|gap| about(*gap, 1_000)));
}

#[tokio::test(start_paused = true)]
async fn the_renewal_interval_adapts_to_a_store_that_fails() {
    let (locks, store) = client();
    let guard = hold(&locks, "a", ms(30_000)).await;
    // Every other request of the client fails.
    let busy = locks.lock("b").build().unwrap();
    for turn in 0..200 {
        store.fault(if turn % 2 == 0 { Fault::Refuse } else { Fault::None });
        drop(busy.try_lock().await);
        sleep(ms(10)).await;
    }
    store.fault(Fault::None);
    let rate = locks.health()[0].failure_rate;
    assert!((0.25..0.4).contains(&rate), "{rate}");
    guard.refresh().await.unwrap();
    store.take_sends();
    sleep(ms(8_000)).await;
    assert!(store.take_sends().iter().any(crate::common::Send::is_renewal), "within 8 s, not 10");
    sleep(ms(300_000)).await;
    assert!(gaps(&store, ms(60_000)).await.iter().all(|gap| *gap > ms(9_500)));
    assert!(guard.is_held());
}

#[tokio::test(start_paused = true)]
async fn a_fixed_interval_stays_fixed() {
    let (locks, store) = client();
    let lock = locks.lock("a").ttl(ms(3_000)).watchdog_interval(ms(500)).build().unwrap();
    let _guard = lock.lock().await.unwrap();
    store.delay(ms(450));
    sleep(ms(30_000)).await;
    let gaps = gaps(&store, ms(20_000)).await;
    assert!(gaps.iter().all(|gap| (ms(495)..ms(505)).contains(gap)), "{gaps:?}");
}

#[tokio::test(start_paused = true)]
async fn three_attempts_to_renew_fit_before_the_deadline() {
    for delay in [0, 20, 100, 250, 450] {
        for fault in [Fault::Refuse, Fault::Hang] {
            let (locks, store) = client();
            store.delay(ms(delay));
            let guard = hold(&locks, "a", ms(3_000)).await;
            sleep(ms(60_000)).await;
            // After a refresh no renewal is in flight.
            guard.refresh().await.unwrap();
            store.fault(fault);
            store.take_sends();
            assert_eq!(guard.lost().await, Loss::Expired);
            let lost = Instant::now();
            let sends: Vec<_> = store.take_sends().into_iter().filter(crate::common::Send::is_renewal).collect();
            let left: Vec<_> = sends.iter().map(|send| lost - send.at).collect();
            assert!(sends.len() >= 3, "{fault:?} with {delay} ms: attempts with {left:?} left");
            // The third attempt has enough time for a reply.
            assert!(left[2] > ms(delay), "{fault:?} with {delay} ms: attempts with {left:?} left");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn locks_that_the_store_hangs_on_end_no_other_hold() {
    // One lock of 150, and a fifth of all.
    let hangs: [crate::common::Named; 2] = [|name| name == "lock-7", |name| name.ends_with(['2', '7'])];
    for hangs in hangs {
        let (locks, store) = client();
        let mut guards = Vec::new();
        for n in 0..150 {
            guards.push(hold(&locks, &format!("lock-{n}"), ms(3_000)).await);
        }
        let other = locks.lock("of-another-batch").ttl(ms(3_000)).watchdog_interval(ms(600)).build().unwrap();
        let other = other.lock().await.unwrap();
        store.hang_on(hangs);
        let mut events = locks.events();
        assert_eq!(guards[7].lost().await, Loss::Expired);
        while let Ok(Some(event)) = timeout(ms(0), events.recv()).await {
            assert!(event.name.as_str() != other.name() || matches!(event.kind, EventKind::Renewed { .. }), "{event}");
        }
        sleep(ms(10_000)).await;
        assert!(guards.iter().all(|guard| guard.is_held() != hangs(guard.name())));
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_hangs_delays_no_renewal_or_release_at_another() {
    const ON_DEAD: crate::common::Named = |name| name.ends_with(['0', '1', '2']);
    let (locks, store) = client();
    store.split(ON_DEAD);
    store.delay(ms(5));
    let mut guards = Vec::new();
    let lock = |n: usize| locks.lock(format!("lock-{n}")).ttl(ms(8_000)).build().unwrap();
    for chunk in (0..2_000).collect::<Vec<_>>().chunks(1_000) {
        let taken = join_all(chunk.iter().map(|n| async { lock(*n).lock().await.unwrap() })).await;
        guards.extend(taken);
    }
    sleep(ms(10_000)).await;
    store.hang_on(ON_DEAD);
    let (dead, alive): (Vec<Guard>, Vec<Guard>) = guards.into_iter().partition(|guard| ON_DEAD(guard.name()));
    for _ in 0..200 {
        sleep(ms(100)).await;
        let least = alive.iter().map(Guard::remaining).min().unwrap();
        // They are renewed after a third of the ttl.
        assert!(least > ms(5_000), "{least:?} were left");
    }
    let name = alive[0].name().to_owned();
    drop((dead, alive));
    sleep(ms(500)).await;
    assert_eq!(crowd(&store, &name).await, (0, 0));
}

#[tokio::test(start_paused = true)]
async fn suspect_holds_and_early_deadlines_are_renewed_first() {
    let (locks, store) = client();
    let mut guards = Vec::new();
    for (name, ttl) in [("e", 9_000), ("d", 5_000), ("c", 1_900), ("b", 1_800), ("a", 1_700)] {
        let lock = locks.lock(name).ttl(ms(ttl)).watchdog_interval(ms(500)).build().unwrap();
        guards.push(lock.lock().await.unwrap());
    }
    store.take_sends();
    sleep(ms(510)).await;
    let order = |sends: Vec<crate::common::Send>| -> Vec<String> {
        let renewals = sends.into_iter().filter(crate::common::Send::is_renewal).flat_map(|send| send.keys);
        renewals.map(|key| key.to_string()).collect()
    };
    assert_eq!(order(store.take_sends()), ["a", "b", "c", "d", "e"]);

    // The hold with the last deadline is suspect.
    store.fault(Fault::Refuse);
    let error = guards[0].refresh().await.unwrap_err();
    assert!(error.is_transient(), "{error}");
    assert_eq!(guards[0].state(), HoldState::Suspect);
    store.fault(Fault::None);
    // All renewals are late, as after a pause of the process.
    store.take_sends();
    tokio::time::advance(ms(1_050)).await;
    run_ready().await;
    assert_eq!(order(store.take_sends())[0], "e");
}

#[tokio::test(start_paused = true)]
async fn a_refresh_counts_as_a_renewal() {
    let (locks, store) = client();
    let lock = locks.lock("a").ttl(ms(3_000)).watchdog_interval(ms(1_000)).build().unwrap();
    let guard = lock.lock().await.unwrap();
    sleep(ms(900)).await;
    guard.refresh().await.unwrap();
    store.take_sends();
    sleep(ms(950)).await;
    assert!(store.take_sends().is_empty(), "the next is a third of the ttl after it");
    sleep(ms(100)).await;
    assert_eq!(store.take_sends().len(), 1);

    // After a refresh a suspect hold is held again, and its next renewal is not earlier.
    store.fault(Fault::Refuse);
    sleep(ms(1_500)).await;
    assert_eq!(guard.state(), HoldState::Suspect);
    store.fault(Fault::None);
    guard.refresh().await.unwrap();
    assert_eq!((guard.state(), guard.remaining()), (HoldState::Held, ms(2_968)));
    store.take_sends();
    sleep(ms(900)).await;
    assert!(store.take_sends().is_empty());
    assert!(guard.is_held());
}

#[tokio::test(start_paused = true)]
async fn a_renewal_that_fails_after_a_later_success_changes_nothing() {
    let (locks, store) = client();
    let guard = hold(&locks, "a", ms(3_000)).await;
    store.fault(Fault::Hang);
    sleep(ms(1_100)).await;
    store.fault(Fault::None);
    guard.refresh().await.unwrap();
    let mut events = locks.events();
    // Within this time the renewal that hangs fails.
    sleep(ms(900)).await;
    assert_eq!(guard.state(), HoldState::Held);
    assert!(timeout(ms(0), events.recv()).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn without_a_watchdog_a_refresh_extends_a_hold() {
    let (locks, store) = client();
    let guard = locks.lock("a").ttl(ms(1_000)).watchdog(false).await.unwrap();
    let start = Instant::now();
    sleep(ms(600)).await;
    guard.refresh().await.unwrap();
    store.fault(Fault::Refuse);
    assert!(guard.refresh().await.unwrap_err().is_transient());
    store.take_sends();
    assert_eq!(guard.lost().await, Loss::Expired);
    assert!((ms(1_580)..ms(1_600)).contains(&start.elapsed()), "{:?}", start.elapsed());
    assert!(!store.take_sends().iter().any(crate::common::Send::is_renewal), "nobody asked for a watchdog");
}

#[tokio::test(start_paused = true)]
async fn a_hold_ends_at_max_hold_and_is_released_in_the_store() {
    let (locks, store) = client();
    for (ttl, limit) in [(3_000, 10_000), (3_000, 500), (3_000, 3_001)] {
        let lock = locks.lock("a").ttl(ms(ttl)).max_hold(ms(limit)).build().unwrap();
        let guard = lock.lock().await.unwrap();
        let (start, mut events) = (Instant::now(), locks.events());
        assert_eq!(guard.lost().await, Loss::MaxHold);
        assert!((ms(limit - 1)..=ms(limit + 1)).contains(&start.elapsed()), "{:?} of {limit} ms", start.elapsed());
        assert_eq!((guard.state(), guard.is_held(), guard.remaining()), (HoldState::Lost, false, ms(0)));
        assert!(guard.refresh().await.unwrap_err().to_string().contains("max_hold"));
        run_ready().await;
        assert_eq!(crowd(&store, "a").await, (0, 0), "others can be in");
        let next = lock.try_lock().await.unwrap().unwrap();
        store.take_ops();
        drop(guard);
        run_ready().await;
        assert_eq!(store.take_ops(), [], "it is released once");
        assert!(next.is_held() && next.release().await.is_ok());
        let mut told = unread(&mut events).await;
        told.retain(|what| !matches!(what, EventKind::Renewed { .. } | EventKind::Acquired { .. }));
        assert!(
            matches!(told[..], [EventKind::Lost { loss: Loss::MaxHold, .. }, EventKind::Released { .. }]),
            "{told:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn each_task_that_gets_a_hold_passed_on_has_its_own_max_hold() {
    let (locks, store) = client();
    let lock = locks.lock("a").ttl(ms(3_000)).max_hold(ms(1_000)).build().unwrap();
    let first = lock.lock().await.unwrap();
    let second = tokio::spawn(async move {
        let guard = lock.lock().await.unwrap();
        tokio::time::sleep(ms(950)).await;
        guard.is_held()
    });
    tokio::time::sleep(ms(400)).await;
    drop(first);
    assert!(second.await.unwrap());
    assert_eq!(store.acquires(), 1, "the hold was passed on");
}

#[tokio::test(start_paused = true)]
async fn after_max_hold_the_lock_expires_even_if_its_release_fails() {
    let (locks, store) = client();
    let guard = locks.lock("a").ttl(ms(3_000)).max_hold(ms(10_000)).await.unwrap();
    sleep(ms(9_900)).await;
    store.fault(Fault::Hang);
    assert_eq!(guard.lost().await, Loss::MaxHold);
    assert_eq!(crowd(&store, "a").await, (1, 0));
    sleep(ms(100)).await;
    assert_eq!(crowd(&store, "a").await, (0, 0));
}

#[tokio::test(start_paused = true)]
async fn ending_completes_while_the_grace_period_is_left_and_not_between_renewals() {
    let (locks, store) = client();
    let guard = locks.lock("a").ttl(ms(3_000)).await.unwrap();
    assert!(tokio::time::timeout(ms(60_000), guard.ending(ms(900))).await.is_err());
    store.fault(Fault::Hang);
    assert_eq!(guard.ending(ms(900)).await, Loss::Expired);
    assert!((ms(899)..=ms(900)).contains(&guard.remaining()), "{:?}", guard.remaining());
}

#[tokio::test(start_paused = true)]
async fn max_hold_ends_a_hold_that_is_not_renewed_only_if_its_ttl_is_longer() {
    let (locks, _store) = client();
    let build = |limit| locks.lock("a").ttl(ms(1_000)).watchdog(false).max_hold(limit).build().unwrap();
    assert_eq!(build(ms(400)).lock().await.unwrap().lost().await, Loss::MaxHold);
    assert_eq!(build(ms(4_000)).lock().await.unwrap().lost().await, Loss::Expired);
    let error = locks.lock("a").max_hold(Duration::ZERO).build().unwrap_err();
    assert!(error.to_string().contains("max_hold"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn health_and_events_show_a_node_that_fails() {
    let (locks, store) = client();
    store.delay(ms(40));
    let (guard, _other) = (hold(&locks, "a", ms(3_000)).await, hold(&locks, "b", ms(9_000)).await);
    sleep(ms(30_000)).await;
    let health = locks.health().remove(0);
    assert!(health.up && health.failures == 0 && health.failure_rate == 0.0, "{health:?}");
    assert!((ms(38)..ms(42)).contains(&health.latency) && health.deviation < ms(5), "{health:?}");
    assert_eq!((health.holds, health.soonest_deadline), (2, Some(guard.remaining())), "{health:?}");
    assert_eq!(serde_json::from_str::<tenure::NodeHealth>(&serde_json::to_string(&health).unwrap()).unwrap(), health);

    let mut events = locks.events();
    let mut turns = async || loop {
        let event = timeout(ms(60_000), events.recv()).await.expect("it turns").unwrap();
        if matches!(event.kind, EventKind::NodeDown { .. } | EventKind::NodeUp) {
            return event.to_string();
        }
    };
    store.fault(Fault::Refuse);
    assert_eq!(turns().await, "node memory is down: the test refuses");
    let health = locks.health().remove(0);
    assert!(!health.up && health.failures >= 3 && health.failure_rate > 0.3, "{health:?}");
    store.fault(Fault::None);
    assert_eq!(turns().await, "node memory is up again");
    assert!(locks.health()[0].up && guard.is_held());
    let renewed = store.take_ops().into_iter().filter(|op| matches!(op, Op::Renew(_))).count();
    assert!(renewed > 0);
}

#[tokio::test(start_paused = true)]
async fn only_a_store_that_answers_too_slowly_is_called_overloaded_and_only_once() {
    for (micros_each, fault, expected) in
        [(800, Fault::None, 1), (100, Fault::None, 0), (0, Fault::Hang, 0), (0, Fault::Refuse, 0)]
    {
        let (warnings, _subscriber) = crate::log::Warnings::collect();
        let (client, store) = client();
        let mut guards = Vec::new();
        for number in 0..4_000 {
            guards.push(hold(&client, &number.to_string(), ms(6_000)).await);
        }
        store.cost(Duration::from_micros(micros_each));
        store.fault(fault);
        sleep(ms(7_000)).await;
        assert_eq!(warnings.with("Raise their ttl").len(), expected, "{micros_each} µs, {fault:?}");
    }
}
