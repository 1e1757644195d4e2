//! `Client::close` at the end of `main`: work that it does not wait for is lost with the process.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use futures_util::future::try_join_all;
use tenure::job::RunResult;
use tenure::{ErrorKind, EventKind, Result};
use tokio::sync::Notify;
use tokio::time::sleep;

use crate::world::{FarClient, LONG, World, builder, ended, eventually, is_free, kind_of, ms, queued, soon};

pub(crate) async fn close_waits_for_dropped_guards_and_their_events(world: &World) -> Result<()> {
    let releases = Arc::new(AtomicUsize::new(0));
    let counter = releases.clone();
    let count = move |event: &tenure::Event| {
        std::thread::sleep(ms(20));
        counter.fetch_add(matches!(event.kind, EventKind::Released { .. }).into(), SeqCst);
    };
    let (ours, theirs) = (world.builder().await.on_event(count).build()?, world.client().await);
    let names = [world.name(), world.name(), world.name()];
    drop(try_join_all(names.iter().map(|name| ours.lock(&**name).into_future())).await?);
    ours.close().await;
    assert_eq!(releases.load(SeqCst), names.len());
    for name in &names {
        assert!(is_free(&theirs, name).await?);
    }
    Ok(())
}

pub(crate) async fn close_ends_the_waits_of_its_client(world: &World) -> Result<()> {
    let (ours, theirs, name) = world.pair().await;
    let _guard = theirs.lock(&*name).await?;
    let (in_store, behind_it) = (queued(&ours, ours.lock(&*name)).await, queued(&ours, ours.lock(&*name)).await);
    ours.close().await;
    for waiter in [in_store, behind_it] {
        assert_eq!(kind_of(ended("the wait ends", waiter).await), ErrorKind::Closed);
    }
    assert_eq!(kind_of(ours.lock(world.name()).await), ErrorKind::Closed);
    Ok(())
}

pub(crate) async fn close_waits_until_a_leader_has_handed_over(world: &World) -> Result<()> {
    let (ours, theirs, name) = world.pair().await;
    let (standby, observed) = (world.client().await, theirs.leader(&*name));
    let campaign = |client: &tenure::Client| {
        let election = client.leader(&*name).ttl(LONG).grace(LONG / 2);
        let work = async |term: tenure::leader::Term| {
            term.ending().await;
            sleep(ms(300)).await;
            Ok(())
        };
        async move { election.run(work).await }
    };
    let leader = tokio::spawn(campaign(&ours));
    eventually("it leads", async || Ok(observed.current().await?.is_some())).await?;
    let candidate = queued(&standby, campaign(&standby)).await;
    standby.close().await;
    ours.close().await;
    assert!(leader.is_finished() && candidate.is_finished());
    assert!(is_free(&theirs, &name).await?);
    assert_eq!(kind_of(leader.await.unwrap()), ErrorKind::Closed);
    Ok(())
}

pub(crate) async fn close_lets_a_job_finish_a_short_run(world: &World) -> Result<()> {
    let (ours, theirs, name) = world.pair().await;
    let (job, began) = (ours.job(&*name).every(ms(1_000)).ttl(LONG), Arc::new(Notify::new()));
    let begins = began.clone();
    let work = move |_| {
        begins.notify_one();
        async {
            sleep(ms(500)).await;
            Ok(())
        }
    };
    let scheduler = tokio::spawn(async move { job.run(work).await });
    soon("a run begins", began.notified()).await;
    ours.close().await;
    assert!(scheduler.is_finished());
    let run = theirs.job(&*name).info().await?.and_then(|job| job.last_run);
    assert_eq!(run.map(|run| run.result), Some(RunResult::Succeeded));
    assert!(is_free(&theirs, &name).await?);
    Ok(())
}

pub(crate) async fn the_last_client_that_closes_leaves_no_connection(world: &World) -> Result<()> {
    let (FarClient { client, links }, theirs, name) = (world.far_client().await, world.client().await, world.name());
    drop(client.lock(&*name).await?);
    client.close().await;
    eventually("all connections are closed", async || Ok(links.iter().all(|link| link.connections() == 0))).await?;
    // The store serves another client, with notifications.
    let (next, guard) = (builder(client.store().clone()).build()?, theirs.lock(&*name).await?);
    let waiter = queued(&next, next.lock(&*name)).await;
    guard.release().await?;
    ended("the waiter gets the lock", waiter).await?.release().await
}

pub(crate) async fn a_task_that_was_waiting_leaves_no_connection_after_close(world: &World) -> Result<()> {
    let FarClient { client, links } = world.far_client().await;
    let theirs = world.client().await;
    let name = world.name();
    let _guard = theirs.lock(&*name).await?;
    let mut wait = client.lock(&*name).into_future();
    let is_queued = eventually("it waits", async || Ok(theirs.info(&name).await?.waiters.len() == 1));
    tokio::select! {
        _ = &mut wait => panic!("the lock is busy"),
        is_queued = is_queued => is_queued?,
    }
    // The wait is not polled meanwhile, so it only leaves the queue afterwards.
    client.close().await;
    assert_eq!(kind_of(wait.await), ErrorKind::Closed);
    eventually("it has left the queue", async || Ok(theirs.info(&name).await?.waiters.is_empty())).await?;
    eventually("all connections are closed", async || Ok(links.iter().all(|link| link.connections() == 0))).await
}
