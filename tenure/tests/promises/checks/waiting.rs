//! Waiting for a lock, and giving up.

use std::cell::Cell;
use std::time::Instant;

use futures_util::future::{join_all, try_join_all};
use tenure::{ErrorKind, Result};
use tokio::time::sleep;

use crate::world::{LONG, World, ended, eventually, is_free, kind_of, ms, queued, soon, timed_out};

pub(crate) async fn a_request_that_gives_up_leaves_nothing_behind(world: &World) -> Result<()> {
    let (ours, theirs, name) = world.pair().await;
    let guard = theirs.lock(&*name).await?;
    assert!(ours.lock(&*name).try_lock().await?.is_none());
    assert_eq!(kind_of(ours.lock(&*name).retry_every(2, ms(20)).await), ErrorKind::Timeout);
    let wait = async |timeout| ours.lock(&*name).timeout(timeout).await.map(drop);
    assert_eq!(timed_out(ms(2_000), wait).await, ErrorKind::Timeout);
    queued(&ours, ours.lock(&*name)).await.abort();
    guard.release().await?;
    eventually("the lock is free", async || is_free(&theirs, &name).await).await
}

pub(crate) async fn waiters_are_served_in_the_order_of_their_requests(world: &World) -> Result<()> {
    let (client, name) = (world.client().await, world.name());
    let (guard, mut waiters) = (client.lock(&*name).await?, Vec::new());
    for _ in 0..4 {
        let client = world.client().await;
        let wait = client.lock(&*name);
        waiters.push(queued(&client, async { Result::Ok(wait.await?.fence()) }).await);
    }
    guard.release().await?;
    let fences = try_join_all(waiters.into_iter().map(|waiter| ended("each gets the lock", waiter))).await?;
    assert!(fences.is_sorted(), "{fences:?}");
    Ok(())
}

pub(crate) async fn a_release_wakes_a_waiter_also_of_a_new_client(world: &World) -> Result<()> {
    let (theirs, mut locks) = (world.client().await, Vec::new());
    for _ in 0..8 {
        let name = world.name();
        let (guard, ours) = (theirs.lock(&*name).await?, world.client().await);
        // It asks without a pause after `open`, as the command does.
        let mut wait = ours.lock(name).into_future();
        let mut events = ours.events();
        assert!(futures_util::poll!(&mut wait).is_pending());
        let waiter = tokio::spawn(wait);
        soon("it waits", events.recv()).await;
        locks.push((guard, waiter));
    }
    sleep(ms(300)).await;
    let hand_overs = locks.into_iter().map(async |(guard, waiter)| {
        guard.release().await?;
        ended("the waiter is notified", waiter).await
    });
    try_join_all(hand_overs).await.map(drop)
}

pub(crate) async fn a_guard_starts_with_its_whole_ttl_also_after_a_wait(world: &World) -> Result<()> {
    let (ours, theirs, name) = world.pair().await;
    let guard = theirs.lock(&*name).await?;
    let waiter = queued(&ours, ours.lock(&*name).queue_ttl(ms(3_000))).await;
    let released = Instant::now();
    guard.release().await?;
    let left = ended("it gets the lock", waiter).await?.remaining();
    assert!(left + released.elapsed() > LONG - LONG / 20, "{left:?}");
    Ok(())
}

pub(crate) async fn the_tasks_of_one_process_do_not_starve_another(world: &World) -> Result<()> {
    let (ours, theirs, name) = world.pair().await;
    let (grants, is_over) = (Cell::new(0), Cell::new(false));
    let crowd = try_join_all((0..20).map(async |_| {
        while !is_over.get() {
            let guard = theirs.lock(&*name).await?;
            grants.set(grants.get() + 1);
            sleep(ms(5)).await;
            guard.release().await?;
        }
        Result::Ok(())
    }));
    let other = async {
        eventually("the crowd is at work", async || Ok(grants.get() > 3)).await?;
        let guard = soon("the other process gets the lock", ours.lock(&*name)).await;
        is_over.set(true);
        guard?.release().await
    };
    tokio::try_join!(crowd, other).map(drop)
}

pub(crate) async fn a_kept_lock_goes_to_the_next_process_that_asks(world: &World) -> Result<()> {
    let (ours, theirs, name) = world.pair().await;
    let guard = ours.lock(&*name).keep_for(LONG).await?;
    let fence = guard.fence();
    guard.release().await?;
    let guard = ours.lock(&*name).keep_for(LONG).try_lock().await?.expect("this process can take it again");
    assert!(guard.fence() > fence);
    let fence = guard.fence();
    guard.release().await?;
    assert!(soon("the other process gets it", theirs.lock(&*name)).await?.fence() > fence);
    Ok(())
}

pub(crate) async fn a_dead_waiter_delays_the_others_by_its_queue_ttl_at_most(world: &World) -> Result<()> {
    let (ours, theirs, name) = world.pair().await;
    let guard = theirs.lock(&*name).await?;
    // A wait that nobody polls is as good as dead.
    let (mut dead, mut events) = (ours.lock(&*name).queue_ttl(ms(1_000)).into_future(), ours.events());
    tokio::select! {
        _ = &mut dead => panic!("two holders"),
        _ = events.recv() => {}
    }
    let died = Instant::now();
    guard.release().await?;
    world.until_expired(died + ms(1_000)).await;
    assert!(is_free(&theirs, &name).await?);
    Ok(())
}

pub(crate) async fn a_free_lock_is_never_reported_as_busy(world: &World) -> Result<()> {
    let far = world.far_client().await;
    let semaphore = far.client.semaphore(world.name(), 1_000).build()?;
    semaphore.lock().await?.release().await?;
    far.links.iter().for_each(|link| link.delay(ms(100)));
    let results = join_all((0..30).map(|_| semaphore.lock().timeout(ms(300)).into_future())).await;
    for error in results.iter().filter_map(|result| result.as_ref().err()) {
        assert!(!error.to_string().contains("busy"), "{error}");
    }
    Ok(())
}
