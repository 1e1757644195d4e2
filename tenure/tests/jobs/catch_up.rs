//! The order in which a daemon's lines catch up.

use std::sync::Arc;

use tenure::internals::job::{CatchUp, Order, Plan, Schedule};
use tokio::task::JoinSet;

use crate::daemon::{Daemon, run_process};
use crate::world::{Log, World, second, secs, sleep};

const HOUR: u64 = 3_600;

/// The name of a line, the minute after 01:00 at which it's due every day, and how many seconds it takes. A line
/// named `after NAME` runs after that one.
type Line = (&'static str, u64, u64);

/// The daemon stops when the result is dropped. `starts` gets each run's name and second.
fn start_daemon(world: &World, lines: &[Line], starts: &Log<(&'static str, u64)>) -> JoinSet<()> {
    let (client, catch_up, mut jobs) = (world.client(), CatchUp::default(), JoinSet::new());
    for &(name, minute, seconds) in lines {
        let schedule = Schedule::cron(&format!("{minute} 1,4 * * *"), Some("UTC")).unwrap();
        let predecessors = Vec::from_iter(name.strip_prefix("after ").map(str::to_owned));
        let plan = Plan::new(&client, name, schedule, 1, None).unwrap().with_backoff().after(&predecessors).unwrap();
        let lock = client.lock(name).local_queue(false).build().unwrap();
        let (world, starts) = (world.clone(), starts.clone());
        let daemon = Daemon::new(move |slot| {
            let (lock, world, starts) = (lock.clone(), world.clone(), starts.clone());
            let work = async move |_| {
                starts.begin((name, second(world.now())));
                sleep(seconds).await;
                None
            };
            async move { run_process(&lock, slot, work).await }
        });
        jobs.spawn(daemon.obey(Order::new(Arc::new(plan)).with_place(catch_up.join(name))));
    }
    jobs
}

/// Starts two daemons at `restart`, after downtime since midnight. Returns each run's name and its seconds since then.
async fn catch_up(lines: &[Line], restart: u64, observed: u64) -> Vec<(&'static str, u64)> {
    let (world, starts) = (World::new(1), Log::new());
    let first = start_daemon(&world, lines, &starts);
    sleep(10).await;
    drop(first);
    sleep(restart - 10).await;
    let _daemons = [(); 2].map(|()| start_daemon(&world, lines, &starts));
    tokio::time::sleep(secs(observed)).await;
    starts.all().into_iter().map(|(name, at)| (name, at - restart)).collect()
}

#[tokio::test(start_paused = true)]
async fn a_late_line_waits_until_the_earlier_ones_have_ended_or_had_their_head_start() {
    let lines = [("report", 12, 1), ("transform", 10, 1_000), ("extract", 0, 100)];
    let starts = catch_up(&lines, 2 * HOUR, 300).await;
    let [("extract", 0..=2), ("transform", transform @ 100..=105), ("report", report)] = starts[..] else {
        panic!("{starts:?}")
    };
    assert!((120..=123).contains(&(report - transform)), "{starts:?}");
}

#[tokio::test(start_paused = true)]
async fn waiting_ends_halfway_to_the_next_slot() {
    let starts = catch_up(&[("extract", 0, 10_000), ("report", 50, 1)], 4 * HOUR - 400, 300).await;
    assert!(matches!(starts[..], [("extract", 0..=2), ("report", 199..=203)]), "{starts:?}");
}

#[tokio::test(start_paused = true)]
async fn a_line_that_is_on_time_never_waits() {
    let starts = catch_up(&[("extract", 0, 1_000), ("newsletter", 30, 1)], HOUR + 1_740, 100).await;
    assert!(matches!(starts[..], [("extract", 0..=2), ("newsletter", 60)]), "{starts:?}");
}

#[tokio::test(start_paused = true)]
async fn a_line_that_another_one_runs_after_never_waits() {
    let starts = catch_up(&[("backup", 0, 1_000), ("extract", 30, 1), ("after extract", 30, 1)], 2 * HOUR, 10).await;
    assert_eq!(starts.len(), 3, "{starts:?}");
}
