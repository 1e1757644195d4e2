//! A job whose store loses its data, or is down when a run ends.

use std::sync::Arc;
use std::time::Duration;

use tenure::internals::job::resume_all;
use tenure::job::{AlertEvent, Outcome, RunResult, Skip, WorkError};
use tenure::{Client, Result};
use tokio::sync::Notify;
use tokio::sync::mpsc::unbounded_channel;

use crate::checks::jobs::rare_job;
use crate::checks::outages::{cut, heal};
use crate::deployment::{Deployment, Kind, LONGEST_TTL, MEMBERS_TTL};
use crate::world::{World, eventually, patiently, soon};

/// Also a ring's `longest_ttl`, for which its servers refuse writes after they have lost their data.
const TTL: Duration = Duration::from_secs(5);

/// A scheduler creates the marks of its alerts after its first read of the job.
async fn has_scheduler_read_job(client: &Client) -> Result<bool> {
    let notes = client.store().note_store().expect("it has notes").list().await?;
    Ok(notes.iter().any(|key| key.as_str().ends_with(":reported")))
}

pub(crate) async fn a_scheduler_restores_the_run_and_the_pause_that_a_restart_has_lost(world: &World) -> Result<()> {
    let world = World::apart(Deployment::start(world.deployment.kind, None, TTL));
    let ours = world.builder().await.ttl(TTL).queue_ttl(TTL).build()?;
    let theirs = world.builder().await.ttl(TTL).queue_ttl(TTL).build()?;
    let name = world.name();
    let job = rare_job(&theirs, &name);
    assert!(matches!(job.run_once(async |_| Ok(())).await?, Outcome::Succeeded));
    job.pause("the report is wrong", None).await?;
    let before = job.info().await?.expect("it has run");

    let (events, mut received) = unbounded_channel();
    let scheduled = rare_job(&ours, &name).on_alert(async move |alert| events.send(alert.event));
    let _scheduler = scheduled.start(async |_| Err::<(), WorkError>("the slot has run already".into()))?;
    eventually("the scheduler has read the job", async || has_scheduler_read_job(&theirs).await).await?;

    world
        .blocking(|deployment| {
            let mut servers = deployment.servers();
            let nodes = 0..servers.redis().len();
            nodes.clone().for_each(|node| servers.kill(node));
            if deployment.kind == Kind::Ring {
                // Until a client reads the members again, it doesn't know that it has to wait for the servers.
                std::thread::sleep(MEMBERS_TTL);
            }
            nodes.for_each(|node| servers.restart(node));
        })
        .await;
    assert_eq!(soon("the scheduler alerts", received.recv()).await, Some(AlertEvent::DataLoss));
    let read = async || patiently(async || job.info().await).await;
    eventually("the job is back", async || Ok(read().await?.is_some_and(|job| job.paused == before.paused))).await?;
    let fence = |job: tenure::job::JobInfo| job.last_run.map(|run| run.fence);
    assert_eq!(read().await?.and_then(fence), fence(before));

    patiently(async || job.resume().await).await?;
    let again = patiently(async || job.run_once(async |_| Ok(())).await).await?;
    assert!(matches!(again, Outcome::Skipped(Skip::Done)), "{again:?}");
    Ok(())
}

/// Deletes the notes that `is_lost` selects by name, as `FLUSHDB` or a `DELETE` statement would.
pub(super) async fn lose_notes(client: &Client, is_lost: impl Fn(&str) -> bool) -> Result<()> {
    let notes = client.store().note_store().expect("it has notes");
    for key in notes.list().await?.iter().filter(|key| is_lost(key.as_str())) {
        notes.remove(key).await?;
    }
    Ok(())
}

pub(crate) async fn a_scheduler_restores_whatever_is_missing_unless_it_was_forgotten(world: &World) -> Result<()> {
    let world = World::apart(Deployment::start(world.deployment.kind, None, LONGEST_TTL));
    let (ours, theirs, name) = world.pair().await;
    let job = rare_job(&theirs, &name);
    assert!(matches!(job.run_once(async |_| Ok(())).await?, Outcome::Succeeded));
    job.pause("the report is wrong", None).await?;
    let before = job.info().await?.expect("it has run");

    let (events, mut received) = unbounded_channel();
    let scheduled = rare_job(&ours, &name).on_alert(async move |alert| events.send(alert.event));
    let _scheduler = scheduled.start(async |_| Err::<(), WorkError>("the slot has run already".into()))?;
    eventually("the scheduler has read the job", async || has_scheduler_read_job(&theirs).await).await?;

    let is_state = |key: &str| key == &*name;
    let is_pause = |key: &str| key.ends_with(":pause");
    let losses: [&dyn Fn(&str) -> bool; 3] = [&is_state, &is_pause, &|key| is_state(key) || is_pause(key)];
    for is_lost in losses {
        lose_notes(&theirs, is_lost).await?;
        // This wakes every scheduler, which would otherwise take a minute.
        resume_all(&theirs, &[]).await;
        assert_eq!(soon("the scheduler alerts", received.recv()).await, Some(AlertEvent::DataLoss));
        let is_back = async || {
            resume_all(&theirs, &[]).await;
            Ok(job.info().await?.is_some_and(|job| job.paused == before.paused && job.last_run == before.last_run))
        };
        eventually("the job is back", is_back).await?;
    }

    job.forget().await?;
    let is_stored_again = async || {
        resume_all(&theirs, &[]).await;
        Ok(job.info().await?.is_some())
    };
    eventually("the scheduler has stored the job again", is_stored_again).await?;
    let after = job.info().await?.expect("it's stored");
    assert_eq!((after.paused, after.last_run), (None, None));
    Ok(())
}

pub(crate) async fn a_success_during_an_outage_is_recorded_afterwards(world: &World) -> Result<()> {
    let (far, near, name) = (world.far_client().await, world.client().await, world.name());
    let (events, mut received) = unbounded_channel();
    let job = rare_job(&far.client, &name).attempts(2).on_alert(async move |alert| events.send(alert.event));
    let may_end = Arc::new(Notify::new());
    let (starts, mut started) = unbounded_channel();
    let of_work = may_end.clone();
    let _scheduler = job.start(async move |run| {
        starts.send(run.attempt())?;
        of_work.notified().await;
        Ok::<_, WorkError>(())
    })?;
    let operator = near.job(&*name);
    eventually("the job is stored", async || Ok(operator.info().await?.is_some())).await?;
    operator.retry().await?;
    assert_eq!(soon("the run starts", started.recv()).await, Some(1));

    cut(&far);
    may_end.notify_one();
    tokio::time::sleep(Duration::from_secs(45)).await;
    heal(&far);
    let result =
        async || Ok::<_, tenure::Error>(operator.info().await?.and_then(|job| job.last_run).map(|run| run.result));
    eventually("the success is recorded", async || Ok(result().await? == Some(RunResult::Succeeded))).await?;
    assert!(started.try_recv().is_err() && received.try_recv().is_err());
    Ok(())
}
