//! A job, its work, and ways to run and to read it.

use futures_util::future::BoxFuture;
use tenure::job::{Alert, AlertEvent, GapReason, History, Job, JobInfo, Outcome, Run, Skip, WorkError};
use tenure::store::Store;
use tenure::{Client, Result};
use tokio::task::JoinHandle;

use crate::world::{Log, World, second, secs, sleep};

/// Slot and attempt of each start.
pub(crate) type Starts = Log<(u64, u32)>;

pub(crate) fn minutely(client: &Client) -> Job {
    client.job("x").every(secs(60))
}

/// Work of 5 s, whose first attempts fail.
pub(crate) fn work(log: &Starts, failures: u32) -> impl Fn(Run) -> BoxFuture<'static, Result<(), WorkError>> + use<> {
    let log = log.clone();
    move |run| {
        let runs = log.begin((second(run.slot()), run.attempt()));
        Box::pin(async move {
            sleep(5).await;
            drop(runs);
            if run.attempt() > failures { Ok(()) } else { Err("no luck".into()) }
        })
    }
}

pub(crate) fn schedule(job: Job, log: &Starts, failures: u32) -> JoinHandle<Result<()>> {
    let work = work(log, failures);
    tokio::spawn(async move { job.run(work).await })
}

pub(crate) async fn once(job: Job) -> Result<Option<Skip>> {
    let outcome = job.run_once(|_| async { Ok(()) }).await?;
    Ok(if let Outcome::Skipped(skip) = outcome { Some(skip) } else { None })
}

pub(crate) async fn info(world: &World) -> JobInfo {
    let client = world.client();
    tokio::spawn(async move { client.jobs().await }).await.unwrap().unwrap().pop().unwrap()
}

/// The names of the notes, except for those that all jobs share.
pub(crate) async fn notes_of_jobs(world: &World) -> Vec<String> {
    let notes = world.client().store().note_store().unwrap().list().await.unwrap();
    notes.iter().map(|note| note.as_str().to_owned()).filter(|note| !note.starts_with("tenure-job:*:")).collect()
}

/// Makes an attempt that fails with that cause.
pub(crate) async fn fail(job: Job, cause: &str) {
    assert!(matches!(job.run_once(async |_| Err(cause.into())).await, Ok(Outcome::Failed(_))));
}

pub(crate) async fn history(world: &World) -> History {
    let job = world.client().job("x");
    tokio::spawn(async move { job.history().await }).await.unwrap().unwrap().unwrap()
}

/// The first slot, the last slot, the number of slots and the reason of each gap, the oldest first.
pub(crate) async fn gaps(world: &World) -> Vec<(u64, u64, u64, GapReason)> {
    let gaps = history(world).await.gaps.into_iter().rev();
    gaps.map(|gap| (second(gap.first), second(gap.last), gap.slots.unwrap_or(0), gap.reason)).collect()
}

/// Deletes the notes that `is_lost` selects by name, as a restart or a careless command would.
pub(crate) async fn lose_notes(world: &World, is_lost: impl Fn(&str) -> bool) {
    let notes = world.memory.note_store().unwrap();
    for key in notes.list().await.unwrap().iter().filter(|key| is_lost(key.as_str())) {
        notes.remove(key).await.unwrap();
    }
}

/// Runs a test with so many seeds, each on a paused clock of its own.
pub(crate) fn seeds(count: u64, test: impl AsyncFn(u64)) {
    let number = |name, default| std::env::var(name).map_or(default, |text| text.parse().unwrap());
    let first = number("TENURE_SEED", 0);
    for seed in first..first + number("TENURE_CASES", count) {
        println!("seed {seed}");
        tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()
            .unwrap()
            .block_on(test(seed));
    }
}

/// The second and the event of each call of `on_alert`.
pub(crate) type Calls = Log<(u64, AlertEvent)>;

/// Gives the job a callback that succeeds.
pub(crate) fn alerting(job: Job, world: &World, calls: &Calls) -> Job {
    let (world, calls) = (world.clone(), calls.clone());
    job.on_alert(async move |alert: Alert| {
        calls.begin((second(world.now()), alert.event));
        Ok::<_, WorkError>(())
    })
}
