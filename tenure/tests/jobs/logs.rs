//! How long an attempt's stored output stays readable.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use tenure::Client;
use tenure::internals::job::{AttemptEnd, Log, Plan, Schedule, Slot, read_log};
use tenure::job::RunInfo;

use crate::daemon::begin_if_due;
use crate::world::{World, secs, sleep};

/// Makes an attempt as the CLI does, which prints a line and ends at once.
async fn attempt(client: &Client, now: SystemTime, error: Option<&str>) -> RunInfo {
    let plan =
        Arc::new(Plan::new(client, "x", Schedule::every(secs(3_600), None).unwrap(), 1, None).unwrap().with_logs(true));
    let mut slot = Slot::of_caller(&plan, now, now, Duration::ZERO).await.unwrap();
    let guard = client.lock("x").await.unwrap();
    let mut attempt = begin_if_due(&mut slot, &guard).await.unwrap().expect("an attempt is due");
    let writer = attempt.log_writer().unwrap();
    attempt.record_end(&error.map(AttemptEnd::failure).unwrap_or_default()).await.unwrap();
    let log = Log { tail: "last line".into(), printed: 9, is_final: false };
    writer.finish(Some(log), error.is_none()).await.unwrap();
    guard.release().await.unwrap();

    client.job("x").retry().await.unwrap();
    client.job("x").info().await.unwrap().unwrap().last_run.unwrap()
}

#[tokio::test(start_paused = true)]
async fn final_output_outlasts_the_attempts_that_follow_at_once_but_not_a_later_one() {
    for (first, next) in [(Some("failed"), Some("failed")), (None, None), (None, Some("failed"))] {
        let world = World::new(1);
        let client = world.client();
        let followed = attempt(&client, world.now(), first).await;
        for _ in 0..2 {
            sleep(1).await;
            attempt(&client, world.now(), next).await;
            assert!(read_log(&client, "x", &followed).await.unwrap().is_some_and(|log| log.is_final));
        }

        sleep(2).await;
        attempt(&client, world.now(), next).await;
        assert_eq!(read_log(&client, "x", &followed).await.unwrap(), None);
    }
}

#[tokio::test(start_paused = true)]
async fn three_failures_in_quick_succession_all_keep_their_output_until_later_attempts() {
    let world = World::new(1);
    let client = world.client();
    let mut runs = Vec::new();
    for _ in 0..3 {
        runs.push(attempt(&client, world.now(), Some("failed")).await);
    }
    for run in &runs {
        assert!(read_log(&client, "x", run).await.unwrap().is_some_and(|log| log.is_final), "{run:?}");
    }

    sleep(5).await;
    attempt(&client, world.now(), Some("failed")).await;
    for run in &runs {
        assert_eq!(read_log(&client, "x", run).await.unwrap(), None);
    }
}

#[tokio::test(start_paused = true)]
async fn forget_deletes_output_that_was_in_flight_although_the_job_is_back() {
    let world = World::new(1);
    let client = world.client();
    let plan = Arc::new(
        Plan::new(&client, "x", Schedule::every(secs(3_600), None).unwrap(), 1, None).unwrap().with_logs(true),
    );
    let mut slot = Slot::of_caller(&plan, world.now(), world.now(), Duration::ZERO).await.unwrap();
    let guard = client.lock("x").await.unwrap();
    let attempt = begin_if_due(&mut slot, &guard).await.unwrap().expect("an attempt is due");
    let job = client.job("x");
    let run = job.info().await.unwrap().unwrap().last_run.unwrap();

    let write_late = async {
        sleep(1).await;
        slot.check(Duration::ZERO, drop).await.unwrap();
        let log = Log { tail: "secret".into(), printed: 6, is_final: false };
        attempt.log_writer().unwrap().write_if_due(log).await.unwrap();
    };
    let (forgotten, ()) = tokio::join!(job.forget(), write_late);
    forgotten.unwrap();
    assert!(job.info().await.unwrap().is_some());
    assert_eq!(read_log(&client, "x", &run).await.unwrap(), None);
}
