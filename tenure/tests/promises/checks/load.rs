//! A load far beyond what the store can serve at once. Each task is served late, and none fails.

use futures_util::FutureExt;
use futures_util::future::{join, join_all, try_join_all};
use tenure::{Client, Error, Guard, Result};
use tokio::task::unconstrained;
use tokio::time::sleep;

use super::program::TTL;
use crate::world::{FarClient, LONG, World, ms};

/// A client that is 40 ms away, with the default time limit for an operation.
async fn far_client(world: &World) -> Result<FarClient> {
    let FarClient { client, links } = world.far_client().await;
    let client = Client::builder(client.store().clone()).ttl(12 * TTL).build()?;
    client.lock(world.name()).await?.release().await?;
    links.iter().for_each(|link| link.delay(ms(20)));
    Ok(FarClient { client, links })
}

/// Runs `load` beside a hold with a short ttl. No hold may be lost, and no node may count as down.
async fn beside_a_hold(world: &World, client: &Client, load: impl Future<Output = Result<()>>) -> Result<()> {
    let bystander = client.lock(world.name()).ttl(TTL).await?;
    bystander.protect(join(load, sleep(TTL))).await?.0?;
    assert_eq!(client.metrics().lost, 0);
    bystander.release().await
}

pub(crate) async fn a_crowd_of_tasks_on_free_locks_gets_no_error(world: &World) -> Result<()> {
    let FarClient { client, links: _links } = far_client(world).await?;
    let task = |_| {
        let (lock, job) = (client.lock(world.name()), client.job(world.name()));
        tokio::spawn(async move {
            assert_eq!(lock.try_run(async |_| Ok::<_, Error>(())).await?, Some(()));
            job.info().await.map(drop)
        })
    };
    let load = async { join_all((0..2_000).map(task)).await.into_iter().try_for_each(|ended| ended.unwrap()) };
    beside_a_hold(world, &client, load).await
}

pub(crate) async fn a_crowd_of_releases_starves_no_renewal(world: &World) -> Result<()> {
    let FarClient { client, links: _links } = far_client(world).await?;
    let take = |_| tokio::spawn(client.lock(world.name()).into_future());
    let mut guards: Vec<Guard> =
        try_join_all((0..2_400).map(take)).await.unwrap().into_iter().collect::<Result<_>>()?;
    let load = async {
        drop(guards.split_off(1_200));
        let releases = join_all(guards.drain(..).map(|guard| tokio::spawn(guard.release()))).await;
        client.close().await;
        assert_eq!(client.metrics().released, 2_401);
        releases.into_iter().try_for_each(|ended| ended.unwrap())
    };
    beside_a_hold(world, &client, load).await
}

pub(crate) async fn futures_that_nobody_polls_hold_up_no_other_task(world: &World) -> Result<()> {
    let client = world.builder().await.op_timeout(10 * LONG).build()?;
    let mut unpolled: Vec<_> = (0..100).map(|_| Box::pin(client.lock(world.name()).into_future())).collect();
    unpolled.retain_mut(|wait| unconstrained(wait).now_or_never().is_none());
    // These would use up the exception for a window that has stalled.
    sleep(ms(300)).await;
    let mut more: Vec<_> = (0..200).map(|_| Box::pin(client.lock(world.name()).into_future())).collect();
    more.retain_mut(|wait| unconstrained(wait).now_or_never().is_none());
    client.lock(world.name()).timeout(LONG).await?.release().await
}
