//! The delay between two attempts at a slot holds for all machines.

use std::time::Duration;

use tenure::job::{Job, Outcome, Run, Skip, WorkError};
use tenure::{Client, ErrorKind};
use tokio::time::Instant;

use crate::support::{fail, history, once};
use crate::world::{Log, World, secs, sleep};

const PERIOD: u64 = 600;

/// The machine of each attempt, and when it began. The work fails at once.
type Starts = Log<(usize, Instant)>;

fn job(client: &Client) -> Job {
    client.job("x").every(secs(PERIOD)).attempts(5)
}

fn failing(starts: &Starts, machine: usize) -> impl Fn(Run) -> std::future::Ready<Result<(), WorkError>> + use<> {
    let starts = starts.clone();
    move |_| {
        starts.begin((machine, Instant::now()));
        std::future::ready(Err("no luck".into()))
    }
}

fn keep_schedules(world: &World, machines: usize, options: impl Fn(Job) -> Job) -> Starts {
    let starts = Starts::new();
    for machine in 0..machines {
        let job = options(job(&world.client()));
        let work = failing(&starts, machine);
        tokio::spawn(async move { job.run(work).await });
    }
    starts
}

/// The whole seconds between the attempts.
fn pauses(starts: &Starts) -> Vec<u64> {
    starts.all().windows(2).map(|pair| (pair[1].1 - pair[0].1).as_secs()).collect()
}

#[tokio::test(start_paused = true)]
async fn any_number_of_machines_waits_alike_and_the_one_that_has_failed_goes_last() {
    for machines in [2, 3, 5] {
        // Without a delay, the last attempt of two machines waits for a head start, because both have failed twice.
        let undelayed = if machines == 2 { [0, 0, 0, 1] } else { [0; 4] };
        for (delay, expected) in
            [(None, [1, 2, 4, 8]), (Some(15), [15; 4]), (Some(100), [100; 4]), (Some(0), undelayed)]
        {
            let with_delay = |job: Job| delay.into_iter().map(secs).fold(job, Job::attempt_delay);
            let world = World::new(1);
            sleep(PERIOD - 10).await;
            let starts = keep_schedules(&world, machines, with_delay);
            sleep(PERIOD + 9).await;
            assert_eq!(pauses(&starts), expected, "{machines} machines");
            let takes_turns = starts.all().windows(2).all(|pair| pair[0].0 != pair[1].0);
            assert!(takes_turns, "{machines} machines");
            assert!(history(&world).await.gaps.is_empty());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_backoff_costs_no_attempt_if_the_slot_has_little_time() {
    for machines in [1, 3] {
        let starts = keep_schedules(&World::new(2), machines, |job| job.late(secs(3)));
        sleep(2 * PERIOD - 1).await;
        assert_eq!(starts.all().len(), 5, "{machines} machines");
    }
}

#[tokio::test(start_paused = true)]
async fn the_backoff_leaves_time_for_the_work_of_later_attempts() {
    let world = World::new(7);
    for _ in 0..3 {
        let job = job(&world.client()).attempts(4).late(secs(7));
        let slow_failure = async |_| {
            sleep(2).await;
            Err::<(), WorkError>("no luck".into())
        };
        tokio::spawn(async move { job.run(slow_failure).await });
    }
    sleep(2 * PERIOD - 1).await;
    assert_eq!(history(&world).await.runs.len(), 4);
}

#[tokio::test(start_paused = true)]
async fn a_retry_a_trigger_and_the_next_slot_end_a_delay() {
    let world = World::new(3);
    let starts = keep_schedules(&world, 1, |job| job.attempt_delay(secs(590)));
    let operator = world.client().job("x");
    sleep(PERIOD + 100).await;
    operator.retry().await.unwrap();
    sleep(5).await;
    assert_eq!(starts.all().len(), 2);
    assert_eq!(operator.trigger().await.unwrap().attempt, 3);

    sleep(PERIOD - 100).await;
    let attempts: Vec<_> = history(&world).await.runs.iter().map(|run| run.attempt).collect();
    assert_eq!(attempts, [1, 3, 2, 1]);
}

#[tokio::test(start_paused = true)]
async fn run_once_only_waits_with_the_option_and_without_the_lock() {
    let world = World::new(4);
    let delayed = || job(&world.client()).attempt_delay(secs(30));
    let start = Instant::now();
    fail(job(&world.client()), "first").await;
    fail(job(&world.client()), "second").await;
    assert_eq!(once(delayed().timeout(secs(10))).await.unwrap_err().kind(), ErrorKind::Timeout);
    assert_eq!(start.elapsed().as_secs(), 10);

    let waiting = [(); 2].map(|()| tokio::spawn(once(delayed())));
    sleep(10).await;
    assert!(!world.client().lock("x").is_locked().await.unwrap());
    let skips = futures_util::future::join_all(waiting).await.into_iter().map(|skip| skip.unwrap().unwrap());
    assert_eq!(skips.flatten().collect::<Vec<_>>(), [Skip::Done]);
    assert_eq!(start.elapsed().as_secs(), 30);
}

#[tokio::test(start_paused = true)]
async fn a_retry_and_the_next_slot_end_the_delay_of_run_once() {
    let world = World::new(5);
    let delayed = || job(&world.client()).attempt_delay(secs(590)).timeout(secs(2 * PERIOD));
    sleep(100).await;
    fail(delayed(), "first").await;
    let waiting = tokio::spawn(fail(delayed(), "second"));
    sleep(10).await;
    world.client().job("x").retry().await.unwrap();
    sleep(5).await;
    assert!(waiting.is_finished());

    assert_eq!(once(delayed()).await.unwrap(), None);
    let latest = &history(&world).await.runs[0];
    assert_eq!((latest.attempt, crate::world::second(latest.started)), (1, PERIOD));
}

#[tokio::test(start_paused = true)]
async fn the_delay_after_an_interrupted_attempt_counts_from_its_start() {
    let world = World::new(6);
    let delayed = || job(&world.client()).attempt_delay(secs(50));
    let start = Instant::now();
    let interrupted = delayed();
    let hangs = interrupted.run_once(|_| std::future::pending());
    tokio::time::timeout(Duration::from_secs(20), hangs).await.unwrap_err();
    assert!(matches!(delayed().run_once(async |_| Ok(())).await, Ok(Outcome::Succeeded)));
    assert_eq!(start.elapsed().as_secs(), 50);
}
