//! Each slot that does not run is in the history with its reason, and one machine raises the alert.

use std::fmt::Debug;
use std::sync::{Arc, Mutex};

use tenure::internals::job::{Notice, Plan, Schedule};
use tenure::job::GapReason::{Busy, NotStarted, Paused, ScheduleChanged, StoreFailed, TooLate, Various};
use tracing::field::Field;
use tracing::subscriber::DefaultGuard;
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};

use crate::daemon::Daemon;
use crate::support::{Starts, gaps, info, minutely, once, schedule};
use crate::world::{Fault, World, secs, sleep};

/// The messages that this thread logs as errors.
#[derive(Clone, Default)]
struct Alerts(Arc<Mutex<Vec<String>>>);

impl<S: tracing::Subscriber> Layer<S> for Alerts {
    fn on_event(&self, event: &tracing::Event<'_>, _: Context<'_, S>) {
        event.record(&mut |field: &Field, value: &dyn Debug| {
            if *event.metadata().level() == tracing::Level::ERROR && field.name() == "message" {
                self.0.lock().unwrap().push(format!("{value:?}"));
            }
        });
    }
}

impl Alerts {
    fn collect() -> (Self, DefaultGuard) {
        // With only one subscriber, `tracing` lets the first thread that logs a line turn that line off for all threads.
        std::mem::forget(tracing::Dispatch::new(tracing_subscriber::registry()));
        let alerts = Self::default();
        (alerts.clone(), tracing::subscriber::set_default(tracing_subscriber::registry().with(alerts)))
    }

    #[track_caller]
    fn assert_are(&self, parts: &[&str]) {
        let all = std::mem::take(&mut *self.0.lock().unwrap());
        assert!(all.len() == parts.len() && all.iter().zip(parts).all(|(text, part)| text.contains(part)), "{all:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn downtime_an_outage_and_a_held_lock_each_leave_a_gap_and_raise_one_alert() {
    let (world, log, (alerts, _guard)) = (World::new(1), Starts::new(), Alerts::collect());
    once(minutely(&world.client())).await.unwrap();
    sleep(190).await;
    let machines = [(); 3].map(|()| world.machine(0));
    let _tasks = machines.each_ref().map(|(client, _)| schedule(minutely(client), &log, 0));
    sleep(20).await;
    alerts.assert_are(&[
        "the slot 2025-01-01T00:01:00Z and those up to 2025-01-01T00:02:00Z didn't start in time: the cause is unknown",
    ]);

    for (fault, time) in [(Fault::Refuse, 160), (Fault::None, 20)] {
        machines.iter().for_each(|(_, link)| link.fault(fault));
        sleep(time).await;
    }
    alerts.assert_are(&["the store fails", "the store fails", "the store fails", "the store failed: the test refuses"]);

    let by_hand = world.client().lock("x").await.unwrap();
    sleep(300).await;
    alerts.assert_are(&["had the job's lock"]);
    assert_eq!(gaps(&world).await, [(60, 120, 2, NotStarted), (240, 300, 2, StoreFailed), (420, 600, 4, Busy)]);
    by_hand.release().await.unwrap();
    sleep(20).await;
    assert_eq!(log.all(), [(180, 1), (360, 1), (660, 1)]);
    alerts.assert_are(&[]);
}

#[tokio::test(start_paused = true)]
async fn the_only_machine_raises_the_alert_while_its_run_hangs() {
    let (world, (alerts, _guard)) = (World::new(1), Alerts::collect());
    let job = minutely(&world.client());
    let work = |_| async {
        sleep(200).await;
        Ok(())
    };
    let _task = tokio::spawn(async move { job.run(work).await });
    sleep(178).await;
    alerts.assert_are(&[]);
    sleep(5).await;
    alerts.assert_are(&["an earlier run"]);
    sleep(90).await;
    alerts.assert_are(&[]);
    assert_eq!(gaps(&world).await, [(120, 180, 2, Busy)]);
}

#[tokio::test(start_paused = true)]
async fn a_crash_raises_one_alert_without_waiting_for_the_next_slot() {
    let (world, log, (alerts, _guard)) = (World::new(1), Starts::new(), Alerts::collect());
    let job = || world.client().job("x").every(secs(3_600));
    assert!(tokio::time::timeout(secs(1), job().run_once(|_| std::future::pending())).await.is_err());
    let _tasks = [(); 3].map(|()| schedule(job(), &log, 0));
    sleep(200).await;
    alerts.assert_are(&["was interrupted"]);
}

#[tokio::test(start_paused = true)]
async fn a_pause_leaves_a_gap_without_the_slot_that_is_caught_up_and_raises_no_alert() {
    for is_scheduled in [true, false] {
        let (world, log, (alerts, _guard)) = (World::new(1), Starts::new(), Alerts::collect());
        let job = minutely(&world.client());
        once(job.clone()).await.unwrap();
        job.pause("", None).await.unwrap();
        let _early = is_scheduled.then(|| schedule(job.clone(), &log, 0));
        sleep(610).await;
        assert_eq!(gaps(&world).await, Vec::from_iter(is_scheduled.then_some((60, 600, 10, Paused))));
        job.resume().await.unwrap();
        let _late = schedule(job.clone(), &log, 0);
        for time in [3, 60] {
            sleep(time).await;
            assert_eq!(gaps(&world).await, [(60, 540, 9, Paused)]);
        }
        alerts.assert_are(&[]);
    }
}

#[tokio::test(start_paused = true)]
async fn late_excuses_one_slot_but_not_a_job_that_never_starts() {
    let (world, log, (alerts, _guard)) = (World::new(1), Starts::new(), Alerts::collect());
    let job = minutely(&world.client()).late(secs(10));
    once(job.clone()).await.unwrap();
    sleep(80).await;
    assert_eq!(once(job.clone()).await.unwrap(), Some(tenure::job::Skip::TooLate));
    sleep(35).await;
    let _task = schedule(job, &log, 0);
    sleep(35).await;
    let _by_hand = world.client().lock("x").await.unwrap();
    sleep(85).await;
    assert_eq!(gaps(&world).await, [(60, 60, 1, TooLate), (180, 180, 1, Busy)]);
    alerts.assert_are(&["had the job's lock"]);
    sleep(300).await;
    assert!(info(&world).await.overdue);
    alerts.assert_are(&[]);
}

#[tokio::test(start_paused = true)]
async fn a_caller_that_is_always_too_late_raises_an_alert_at_its_second_slot() {
    let (world, (alerts, _guard)) = (World::new(1), Alerts::collect());
    let job = world.client().job("x").every(secs(3_600)).late(secs(60));
    once(job.clone()).await.unwrap();
    sleep(1_800).await;
    for (expected, is_overdue) in [(&[][..], false), (&["older than the job allows"], true), (&[], true)] {
        sleep(3_600).await;
        once(job.clone()).await.unwrap();
        alerts.assert_are(expected);
        assert_eq!(info(&world).await.overdue, is_overdue);
    }
}

#[tokio::test(start_paused = true)]
async fn the_slots_of_an_old_schedule_are_counted_by_that_schedule() {
    let (world, log) = (World::new(1), Starts::new());
    once(minutely(&world.client())).await.unwrap();
    sleep(200).await;
    let task = schedule(world.client().job("x").every(secs(3_600)), &log, 0);
    sleep(1).await;
    assert_eq!(gaps(&world).await, [(60, 180, 3, ScheduleChanged)]);
    // Whenever this second change was made, one of the two schedules has missed a slot.
    task.abort();
    sleep(3_600).await;
    once(minutely(&world.client())).await.unwrap();
    assert_eq!(gaps(&world).await[1..], [(3_600, 3_600, 1, NotStarted)]);
}

#[tokio::test(start_paused = true)]
async fn old_gaps_are_joined_and_keep_their_count() {
    let world = World::new(1);
    let job = minutely(&world.client());
    for round in 0..=40 {
        once(job.clone()).await.unwrap();
        if round % 2 == 0 {
            job.pause("", Some(secs(180))).await.unwrap();
        }
        sleep(180).await;
    }
    let gaps = gaps(&world).await;
    assert!((10..20).contains(&gaps.len()), "{gaps:?}");
    assert_eq!((gaps[0].0, gaps[0].3, gaps.iter().map(|gap| gap.2).sum()), (60, Various, 80_u64));
}

#[cfg(feature = "calendar")]
#[tokio::test(start_paused = true)]
async fn up_to_a_thousand_slots_of_a_cron_expression_are_counted() {
    let job = tenure::testing::builder().build().unwrap().job("x").cron("0 * * * *").time_zone("Europe/Berlin");
    for hours in [1_001, 90_000, 0] {
        once(job.clone()).await.unwrap();
        sleep(hours * 3_600).await;
    }
    let gaps = job.history().await.unwrap().unwrap().gaps;
    assert_eq!(gaps.iter().map(|gap| gap.slots).collect::<Vec<_>>(), [None, Some(1_000)]);
}

#[tokio::test(start_paused = true)]
async fn late_does_not_excuse_a_store_that_keeps_refusing_writes() {
    let (world, log, (alerts, _guard)) = (World::new(1), Starts::new(), Alerts::collect());
    let (client, link) = world.machine(0);
    let _task = schedule(minutely(&client).late(secs(10)), &log, 0);
    sleep(70).await;
    link.fault(Fault::RefuseWrites);
    sleep(1_200).await;
    alerts.assert_are(&["overdue"]);
}

#[tokio::test(start_paused = true)]
async fn the_end_of_a_rollout_to_a_longer_period_raises_no_alert() {
    let (world, log, (alerts, _guard)) = (World::new(1), Starts::new(), Alerts::collect());
    let [old, _new] = [10, 3_600].map(|period| schedule(world.client().job("x").every(secs(period)), &log, 0));
    sleep(78).await;
    old.abort();
    sleep(200).await;
    alerts.assert_are(&[]);
}

#[tokio::test(start_paused = true)]
async fn a_job_that_cannot_start_during_a_rollout_raises_one_alert() {
    let (world, log, (alerts, _guard)) = (World::new(1), Starts::new(), Alerts::collect());
    let _by_hand = world.client().lock("x").await.unwrap();
    let _tasks = [60, 120].map(|period| schedule(world.client().job("x").every(secs(period)), &log, 0));
    sleep(400).await;
    alerts.assert_are(&["had the job's lock"]);
}

#[tokio::test(start_paused = true)]
async fn an_idle_job_costs_one_request_a_minute() {
    let (world, log) = (World::new(1), Starts::new());
    let (client, link) = world.machine(0);
    let _tasks: Vec<_> = (0..20).map(|n| schedule(client.job(format!("{n}")).every(secs(3_600)), &log, 0)).collect();
    sleep(120).await;
    let before = link.requests();
    sleep(600).await;
    // All jobs share 30 reads of the list of changes, and two of the clock.
    assert!(link.requests() - before <= 10 * (20 + 30 + 2), "{}", link.requests() - before);
}

#[tokio::test(start_paused = true)]
async fn a_run_that_records_its_success_just_after_an_outage_raises_no_alert() {
    let (world, (alerts, _guard)) = (World::new(1), Alerts::collect());
    let (client, link) = world.machine(0);
    let job = minutely(&client).ttl(secs(5));
    let run = job.run_once(async |_| {
        link.fault(Fault::Refuse);
        Ok(())
    });
    let other_machine = async {
        let (other, its_link) = world.machine(0);
        its_link.fault(Fault::Refuse);
        let _task = schedule(minutely(&other), &Starts::new(), 0);
        sleep(20).await;
        its_link.fault(Fault::None);
        sleep(1).await;
        link.fault(Fault::None);
        sleep(10).await;
    };
    let _ = tokio::join!(run, other_machine);
    assert!(info(&world).await.last_success.is_some());
    alerts.assert_are(&[]);
}

#[tokio::test(start_paused = true)]
async fn a_daily_job_reports_an_outage_after_a_minute_whenever_that_begins() {
    for begins in [100, 120, 140] {
        let (world, (alerts, _guard)) = (World::new(1), Alerts::collect());
        let (client, link) = world.machine(0);
        let _task = schedule(client.job("x").every(secs(86_400)).time_zone("UTC"), &Starts::new(), 0);
        sleep(begins).await;
        link.fault(Fault::Refuse);
        sleep(59).await;
        alerts.assert_are(&[]);
        sleep(6).await;
        alerts.assert_are(&["the store fails"]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_short_outage_does_not_take_the_blame_from_a_run_that_hangs() {
    let world = World::new(1);
    let (client, link) = world.machine(0);
    let job = minutely(&client).ttl(secs(600));
    let _task = tokio::spawn(async move { job.run(|_| std::future::pending()).await });
    sleep(230).await;
    link.fault(Fault::Refuse);
    sleep(20).await;
    link.fault(Fault::None);
    sleep(60).await;
    assert_eq!(gaps(&world).await, [(120, 240, 3, Busy)]);
}

#[tokio::test(start_paused = true)]
async fn short_outages_during_a_long_run_leave_one_gap_and_raise_one_alert() {
    let (world, (alerts, _guard)) = (World::new(1), Alerts::collect());
    let (client, link) = world.machine(0);
    let job = client.job("x").every(secs(10)).ttl(secs(600));
    let work = |_| async {
        sleep(55).await;
        Ok(())
    };
    sleep(15).await;
    let _task = tokio::spawn(async move { job.run(work).await });
    // The run begins at 20 s, and the outages at 39 s and 59 s.
    for (before, after) in [(24, 0), (18, 17)] {
        sleep(before).await;
        link.fault(Fault::Refuse);
        sleep(2).await;
        link.fault(Fault::None);
        sleep(after).await;
    }
    assert_eq!(gaps(&world).await, [(30, 60, 4, Busy)]);
    alerts.assert_are(&["an earlier run"]);
}

#[tokio::test(start_paused = true)]
async fn an_outage_is_reported_once_although_the_job_waits_for_room_meanwhile() {
    let world = World::new(1);
    let (client, link) = world.machine(0);
    let plan = Plan::new(&client, "x", Schedule::every(secs(10), Some("UTC")).unwrap(), 1, None).unwrap();
    let notices = crate::world::Log::new();
    let log = notices.clone();
    let daemon = Daemon::succeeding(&client, "x").with_notices(move |notice| match notice {
        Notice::Outage(_) => drop(log.begin("outage")),
        Notice::Recovered => drop(log.begin("recovered")),
        _ => {}
    });
    let room = daemon.room.clone();
    let other_job = room.acquire().await.unwrap();
    tokio::spawn(daemon.follow(plan));
    sleep(15).await;

    link.fault(Fault::Refuse);
    sleep(60).await;
    assert_eq!(notices.all(), ["outage"]);
    link.fault(Fault::None);
    drop(other_job);
    sleep(5).await;
    assert_eq!(notices.all(), ["outage", "recovered"]);
}
