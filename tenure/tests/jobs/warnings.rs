//! The warnings that a program logs when an attempt fails, and when its job vanishes from the store.

use crate::log::Warnings;
use crate::support::{Starts, minutely, schedule};
use crate::world::{World, secs, sleep};

#[tokio::test(start_paused = true)]
async fn each_failure_says_what_follows() {
    let world = World::new(1);
    let (warnings, _guard) = Warnings::collect();
    let job = world.client().job("x").every(secs(600)).attempts(3);
    tokio::spawn(async move { job.run(async |_| Err("no luck".into())).await });
    sleep(1_199).await;

    let expected = [
        "the job failed, and its next attempt can begin in 1s at the earliest",
        "the job failed, and its next attempt can begin in 2s at the earliest",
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
        assert_eq!(warnings.with("history and any pause may be gone").len(), losses);
        minutely(&world.client()).forget().await.unwrap();
    }
}
