//! "Busy", an outage and the metrics are true, also if many tasks make the same call.

use std::sync::Arc;
use std::time::Instant;

use futures_util::future::{join_all, try_join_all};
use tenure::store::{Breaker, BreakerState};
use tenure::{ErrorKind, Fallback, Guard, Key, LockBuilder, Result};

use super::outages::cut;
use crate::world::{World, builder, ended, eventually, is_free, kind_of, ms, queued};

const CROWD: usize = 20;

fn with_fallback(lock: LockBuilder) -> LockBuilder {
    lock.fallback(async |_, _| Ok(Fallback::Unlocked))
}

pub(crate) async fn no_try_says_busy_in_a_known_outage(world: &World) -> Result<()> {
    let far = world.far_client().await;
    let lock = far.client.lock(world.name()).op_timeout(ms(300)).build()?;
    cut(&far);
    for _ in 0..3 {
        lock.try_lock().await.unwrap_err();
    }
    for tried in join_all((0..CROWD).map(|_| lock.try_lock())).await {
        assert!(tried.as_ref().is_err_and(tenure::Error::is_transient), "{tried:?}");
    }
    Ok(())
}

pub(crate) async fn each_of_several_locks_falls_back_in_an_outage(world: &World) -> Result<()> {
    let far = world.far_client().await;
    let client = &far.client;
    let node_of = |name: &Arc<str>| client.store().node_of(&Key::new(name.clone()).unwrap());
    let first = world.name();
    let second = std::iter::repeat_with(|| world.name()).find(|name| node_of(name) == node_of(&first)).unwrap();
    let locks = [first, second].map(|name| with_fallback(client.lock(name)).op_timeout(ms(300)).build().unwrap());

    cut(&far);
    for guards in try_join_all((0..CROWD).map(|_| client.lock_all(&locks).timeout(ms(2_000)).into_future())).await? {
        assert!(guards.iter().all(Guard::is_degraded));
    }

    let waiter = tokio::spawn(client.lock_all(&locks).into_future());
    eventually("the task counts as waiting", async || Ok(client.metrics().waiting == 1)).await?;
    waiter.abort();
    Ok(())
}

pub(crate) async fn a_brief_stall_leaves_a_busy_lock_busy(world: &World) -> Result<()> {
    let theirs = world.client().await;
    for timeout in [ms(2_000), ms(4_000), ms(8_000)] {
        let far = world.far_client().await;
        let name = world.name();
        let _guard = theirs.lock(&*name).await?;
        let stall_at = Instant::now() + timeout - ms(500);
        let lock = with_fallback(far.client.lock(name)).retry_every(u32::MAX, ms(100));
        let waiter = queued(&far.client, lock.timeout(timeout)).await;
        tokio::time::sleep_until(stall_at.into()).await;
        far.links.iter().for_each(testkit::Link::hold_all);

        let waited = ended("the wait ends", waiter).await;
        // On a slow machine, the stall may have lasted for a second.
        if stall_at.elapsed() < ms(700) {
            assert_eq!(kind_of(waited), ErrorKind::Timeout);
            return Ok(());
        }
    }
    panic!("the machine is too slow for a brief stall");
}

pub(crate) async fn one_closed_connection_opens_no_breaker(world: &World) -> Result<()> {
    let far = world.far_client().await;
    let breaker = Breaker::new(far.client.store().clone());
    let client = builder(Arc::new(breaker.clone())).build()?;
    let names: Vec<_> = (0..CROWD).map(|_| world.name()).collect();
    let _guards = world.client().await.lock_names(&names).await?;
    for name in &names {
        assert!(!is_free(&client, name).await?);
    }

    eventually("the connections are idle", async || Ok(far.links.iter().all(|link| link.idle_for() > ms(400)))).await?;
    far.links.iter().for_each(testkit::Link::close_at_next_use);
    let tries = try_join_all(names.iter().map(|name| client.lock(name.clone()).try_lock())).await?;
    assert!(tries.iter().all(Option::is_none));
    assert_eq!(breaker.state(), BreakerState::Closed);
    Ok(())
}

pub(crate) async fn concurrent_tasks_of_an_owner_keep_its_limit(world: &World) -> Result<()> {
    let (ours, theirs, name) = world.pair().await;
    let lock = ours.owner("alice").lock(&*name).reentrant(2).build()?;
    let first = lock.lock().await?;
    // This task has other options, so it asks the store. The next one enters meanwhile.
    let mut asking = ours.owner("alice").lock(&*name).reentrant(2).watchdog(false).into_future();
    let answer = futures_util::poll!(&mut asking);
    let second = lock.lock().await;
    let third = match answer {
        std::task::Poll::Ready(third) => third,
        std::task::Poll::Pending => asking.await,
    };

    let refusals: Vec<_> = [second, third].into_iter().filter_map(Result::err).map(|error| error.kind()).collect();
    assert_eq!(refusals, [ErrorKind::ReentryLimit]);
    drop(first);
    eventually("the refused task has left nothing", async || is_free(&theirs, &name).await).await
}

pub(crate) async fn a_lease_that_has_run_out_counts_as_lost(world: &World) -> Result<()> {
    let (ours, theirs, name) = world.pair().await;
    let mut lease = ours.lock(&*name).build()?.lease(ms(2_000)).await?;
    eventually("the lease runs out", async || is_free(&theirs, &name).await).await?;
    ours.take_metrics();
    for _ in 0..2 {
        assert_eq!(kind_of(lease.release().await), ErrorKind::Lost);
    }
    assert_eq!((ours.metrics().lost, ours.metrics().released), (1, 0));
    Ok(())
}
