//! Changes to many jobs at once.

use std::time::Duration;

use tenure::Key;
use tenure::internals::job::{forget_all, pause_all, resume_all};
use tokio::time::Instant;

use crate::support::{Starts, minutely, once, schedule};
use crate::world::{World, secs, sleep};

#[tokio::test(start_paused = true)]
async fn jobs_share_their_round_trips() {
    const JOBS: u32 = 200;
    const ROUND_TRIP: Duration = Duration::from_millis(20);
    let (client, link) = World::new(1).machine(0);
    let jobs: Vec<Key> = (0..JOBS).map(|number| Key::new(number.to_string()).unwrap()).collect();
    for job in &jobs {
        once(client.job(job.as_str()).every(secs(3_600))).await.unwrap();
    }
    link.delay(ROUND_TRIP);

    let start = Instant::now();
    assert!(pause_all(&client, &jobs, "", None).await.unwrap().into_iter().all(Result::unwrap));
    let paused = Instant::now();
    assert!(resume_all(&client, &jobs).await.into_iter().all(Result::unwrap));
    let resumed = Instant::now();
    assert!(forget_all(&client, &jobs).await.iter().all(Result::is_ok));

    let times = [paused - start, resumed - paused, resumed.elapsed()];
    assert!(times.iter().all(|time| *time < ROUND_TRIP * JOBS), "{times:?}");
}

#[tokio::test(start_paused = true)]
async fn a_scheduler_notices_that_its_job_was_resumed_with_others() {
    let world = World::new(1);
    let operator = world.client();
    let jobs = [Key::new("x").unwrap()];
    let starts = Starts::new();
    once(minutely(&operator)).await.unwrap();
    let _scheduler = schedule(minutely(&world.client()), &starts, 0);
    pause_all(&operator, &jobs, "", None).await.unwrap();
    sleep(70).await;
    assert_eq!(starts.all(), []);

    resume_all(&operator, &jobs).await;
    sleep(5).await;
    assert_eq!(starts.all(), [(60, 1)]);
}
