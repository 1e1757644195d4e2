//! A job's state tells the truth: about failures, schedules and clocks.

use std::future::pending;
use std::{fmt, io};

use futures_util::future::join_all;
use tenure::Client;
use tenure::job::{Outcome, RunResult, Skip};

use crate::support::{Starts, history, info, minutely, once, schedule, work};
use crate::world::{World, second, secs, sleep};

#[tokio::test(start_paused = true)]
async fn a_job_that_hangs_in_every_slot_stays_failed_until_a_run_succeeds() {
    let world = World::new(1);
    let job = minutely(&world.client()).max_hold(secs(60));
    let hanging = tokio::spawn(async move { job.run(|_| pending()).await });
    sleep(150).await;
    for _ in 0..3 {
        let job = info(&world).await;
        assert!(job.has_failed() && job.last_run.unwrap().result == RunResult::Running);
        assert_eq!(job.previous_failure.unwrap(), "ended by max_hold after 1m");
        sleep(60).await;
    }
    hanging.abort();
    sleep(60).await;
    let (job, log) = (minutely(&world.client()), Starts::new());
    let meanwhile = async {
        sleep(1).await;
        info(&world).await.previous_failure
    };
    assert!(tokio::join!(job.run_once(work(&log, 0)), meanwhile).1.unwrap().contains("died"));
    assert!(!info(&world).await.has_failed());
}

#[tokio::test(start_paused = true)]
async fn a_run_with_a_clock_in_the_future_shows_the_job_as_blocked() {
    let world = World::new(1);
    // The memory store has no clock that would refuse this run, which is years after the simulated time.
    once(minutely(&Client::new(world.memory.clone()))).await.unwrap();
    let job = info(&world).await;
    assert!(job.blocked && job.overdue, "{job:?}");
}

#[tokio::test(start_paused = true)]
async fn a_new_schedule_survives_the_last_run_of_the_old_one_and_its_first_slot_is_caught_up() {
    let (world, log) = (World::new(1), Starts::new());
    let (old, new) = (minutely(&world.client()), world.client().job("x").every(secs(3_600)));
    let deploy = async {
        sleep(62).await;
        new.run_until(sleep(1), work(&log, 0)).await
    };
    tokio::try_join!(old.run_until(sleep(63), work(&log, 0)), deploy).unwrap();
    sleep(3_000).await;
    let job = info(&world).await;
    assert_eq!((&*job.schedule, job.overdue, job.last_success.map(second)), ("every 1h", false, Some(65)));
    sleep(600).await;
    new.run_until(sleep(1), work(&log, 0)).await.unwrap();
    assert_eq!(log.all(), [(60, 1), (3_600, 1)]);
}

#[tokio::test(start_paused = true)]
async fn a_scheduler_restores_its_schedule_after_a_machine_with_another_one_has_gone() {
    let (world, log) = (World::new(1), Starts::new());
    let _new = schedule(world.client().job("x").every(secs(3_600)), &log, 0);
    sleep(70).await;
    once(minutely(&world.client())).await.unwrap();
    assert_eq!(info(&world).await.schedule, "every 1m");
    sleep(600).await;
    let job = info(&world).await;
    assert_eq!((&*job.schedule, job.overdue, job.next_slot.map(second)), ("every 1h", false, Some(3_600)));
}

#[tokio::test(start_paused = true)]
async fn a_new_schedule_is_stored_although_its_slot_is_skipped_and_a_retry_repeats_the_last_run() {
    let (world, log) = (World::new(1), Starts::new());
    sleep(130).await;
    once(minutely(&world.client())).await.unwrap();
    let hourly = world.client().job("x").every(secs(3_600));
    assert_eq!(once(hourly.clone()).await.unwrap(), Some(Skip::Superseded));
    sleep(600).await;
    let job = info(&world).await;
    assert_eq!((&*job.schedule, job.overdue), ("every 1h", false));
    hourly.retry().await.unwrap();
    drop(hourly.run_once(work(&log, 0)).await.unwrap());
    assert_eq!(log.all(), [(120, 2)]);
}

#[tokio::test(start_paused = true)]
async fn a_new_period_whose_slot_is_skipped_expects_the_caller_at_the_same_time_in_the_next_one() {
    let (world, hour) = (World::new(1), 3_600);
    sleep(3 * hour).await;
    once(minutely(&world.client())).await.unwrap();
    assert_eq!(once(world.client().job("x").every(secs(12 * hour))).await.unwrap(), Some(Skip::Superseded));
    sleep(12 * hour).await;
    assert!(!info(&world).await.overdue);
    sleep(310).await;
    assert!(info(&world).await.overdue);
}

#[tokio::test(start_paused = true)]
async fn a_clock_that_is_behind_makes_a_job_overdue_only_when_its_own_next_slot_is_missed() {
    let world = World::new(1);
    sleep(600).await;
    once(minutely(&world.machine(-290).0)).await.unwrap();
    assert!(!info(&world).await.overdue);
    sleep(110).await;
    assert!(!info(&world).await.overdue);
    sleep(20).await;
    assert!(info(&world).await.overdue);
}

#[tokio::test(start_paused = true)]
async fn callers_that_have_queued_up_run_only_the_latest_slot() {
    let (world, log) = (World::new(1), Starts::new());
    let _by_hand = world.client().lock("x").max_hold(secs(250)).await.unwrap();
    let callers = (0..4).map(async |minute| {
        sleep(minute * 60 + 1).await;
        minutely(&world.client()).timeout(secs(600)).run_once(work(&log, 0)).await.unwrap()
    });
    join_all(callers).await;
    assert_eq!(log.all(), [(240, 1)]);
}

#[tokio::test(start_paused = true)]
async fn a_call_shortly_before_a_slot_waits_for_it() {
    for (period, start, slot) in [(3_600, 3_596, 3_600), (3_600, 3_594, 0), (20, 19, 20), (20, 17, 0)] {
        let (world, log) = (World::new(1), Starts::new());
        sleep(start).await;
        drop(world.client().job("x").every(secs(period)).run_once(work(&log, 0)).await.unwrap());
        let run = info(&world).await.last_run.unwrap();
        assert_eq!((second(run.slot), second(run.started)), (slot, slot.max(start)), "at {start} of {period}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_pause_between_attempts_begins_at_a_second_in_each_slot() {
    let (world, log) = (World::new(1), Starts::new());
    minutely(&world.client()).attempts(99).run_until(sleep(239), work(&log, 99)).await.unwrap();
    let attempts = |slot| log.all().iter().filter(|start| start.0 == slot).count();
    // Runs of 5 s with pauses of 1, 2, 4 and 8 s. The last two pauses are cut short, because the slot has little time left.
    assert_eq!([60, 120, 180].map(attempts), [7; 3]);
}

#[derive(Debug)]
struct Outer(&'static str, io::Error);

impl fmt::Display for Outer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0)
    }
}

impl std::error::Error for Outer {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        Some(&self.1)
    }
}

#[tokio::test(start_paused = true)]
async fn a_failure_keeps_its_chain_of_causes_and_repeats_none() {
    let world = World::new(1);
    for (outer, ending) in [
        ("db error", "db error: disk full"),
        ("cannot write (disk full)", "cannot write (disk full)"),
        (&*"long ".repeat(99).leak(), "long : disk full"),
    ] {
        let job = minutely(&world.client()).attempts(9);
        let failed = job.run_once(async |_| Err(Outer(outer, io::Error::other("disk full")).into())).await;
        let cause = history(&world).await.last_failure.unwrap().error.unwrap();
        assert!(matches!(failed, Ok(Outcome::Failed(_))) && cause.ends_with(ending), "{cause}");
        assert!(cause.chars().count() <= 200);
    }
}
