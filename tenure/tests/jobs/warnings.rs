//! The warnings that a program logs when an attempt fails, and when the store has lost its job or has another schedule.

use crate::log::Warnings;
use crate::support::{Starts, minutely, once, schedule};
use crate::world::{World, secs, sleep};

#[tokio::test(start_paused = true)]
async fn each_failure_says_what_follows() {
    let world = World::new(1);
    let (warnings, _guard) = Warnings::collect();
    let job = world.client().job("x").every(secs(600)).attempts(3);
    tokio::spawn(async move { job.run(async |_| Err("no luck".into())).await });
    sleep(1_199).await;

    let expected = [
        "the job failed, and its next attempt can start in 1s at the earliest",
        "the job failed, and its next attempt can start in 2s at the earliest",
        "the job failed, and has no attempts left",
    ];
    assert_eq!(warnings.with("the job failed"), expected);
}

#[tokio::test(start_paused = true)]
async fn a_scheduler_warns_once_each_time_that_its_job_vanishes() {
    let world = World::new(1);
    let (warnings, _guard) = Warnings::collect();
    let _task = schedule(minutely(&world.client()), &Starts::new(), 0);
    for losses in 0..3 {
        sleep(200).await;
        assert_eq!(warnings.with("someone has forgotten it").len(), losses);
        minutely(&world.client()).forget().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn the_warning_about_another_schedule_has_the_name_of_the_job_in_a_field() {
    for is_scheduled in [false, true] {
        let world = World::new(1);
        once(world.client().job("x").every(secs(90))).await.unwrap();
        let (warnings, _guard) = Warnings::collect();
        let job = minutely(&world.client());
        if is_scheduled {
            schedule(job, &Starts::new(), 0);
            sleep(200).await;
        } else {
            once(job).await.unwrap();
        }
        warnings.assert_lock("has the schedule", Some("x"));
    }
}
