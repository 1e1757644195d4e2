//! A client that is cut off from the store.

use tenure::{ErrorKind, Fallback, Fence, HoldState, Loss, Result};

use crate::world::{FarClient, LONG, World, ended, eventually, is_free, kind_of, ms, soon};

pub(super) fn cut(far: &FarClient) {
    far.links.iter().for_each(|link| link.drop_requests(10 * LONG));
}

pub(super) fn heal(far: &FarClient) {
    far.links.iter().for_each(testkit::Link::heal);
}

pub(crate) async fn a_holder_that_is_cut_off_stops_before_the_next_grant(world: &World) -> Result<()> {
    let (far, theirs, name) = (world.far_client().await, world.client().await, world.name());
    let guard = far.client.lock(&*name).ttl(ms(2_000)).await?;
    far.links.iter().for_each(testkit::Link::hold_all);
    let next = soon("the lock expires", theirs.lock(&*name)).await?;
    assert!(!guard.is_held() && next.fence() > guard.fence());
    // The renewals that were held back arrive now.
    heal(&far);
    assert_eq!(guard.lost().await, Loss::Expired);
    assert_eq!(kind_of(guard.release().await), ErrorKind::Lost);
    next.refresh().await?;
    next.release().await?;
    eventually("the old hold has left nothing", async || is_free(&theirs, &name).await).await
}

pub(crate) async fn a_hold_and_its_release_outlast_a_short_outage(world: &World) -> Result<()> {
    let (far, theirs, name) = (world.far_client().await, world.client().await, world.name());
    let guard = far.client.lock(&*name).watchdog_interval(LONG / 100).op_timeout(ms(2_000)).await?;
    cut(&far);
    eventually("the hold is suspect", async || Ok(guard.state() == HoldState::Suspect)).await?;
    heal(&far);
    eventually("the hold is certain again", async || Ok(guard.state() == HoldState::Held)).await?;
    cut(&far);
    assert!(guard.release().await.is_err_and(|error| error.is_transient()));
    heal(&far);
    eventually("the release is repeated", async || is_free(&theirs, &name).await).await
}

pub(crate) async fn a_wait_outlasts_an_outage_and_a_timeout_names_it(world: &World) -> Result<()> {
    let (far, name) = (world.far_client().await, world.name());
    far.client.lock(&*name).await?.release().await?;
    cut(&far);
    let lock = |name| far.client.lock(name).op_timeout(ms(1_000));
    let waiter = tokio::spawn(lock(name.clone()).into_future());
    assert_eq!(kind_of(lock(world.name()).timeout(ms(2_000)).await), ErrorKind::Unavailable);
    heal(&far);
    // An awaited release would have to meet the short `op_timeout`.
    drop(ended("the waiter gets the lock", waiter).await?);
    let near = world.client().await;
    eventually("the lock is released", async || is_free(&near, &name).await).await
}

pub(crate) async fn a_fallback_is_used_for_an_outage_and_not_for_a_busy_lock(world: &World) -> Result<()> {
    let (far, theirs, name) = (world.far_client().await, world.client().await, world.name());
    let lock = far.client.lock(&*name).fallback(async |_, _| Ok(Fallback::Unlocked));
    let _guard = theirs.lock(&*name).await?;
    assert!(lock.clone().try_lock().await?.is_none());
    cut(&far);
    let guard = lock.op_timeout(ms(1_000)).try_lock().await?.expect("the handler goes on without the lock");
    assert!(guard.is_degraded() && guard.fence() == Fence::NONE);
    Ok(())
}

pub(crate) async fn a_request_is_sent_again_if_its_idle_connection_was_closed(world: &World) -> Result<()> {
    let (far, name) = (world.far_client().await, world.name());
    let close = async || {
        // After a reply, a client may still connect, clean up, or ask the last node of a quorum.
        let are_idle = async || Ok(far.links.iter().all(|link| link.idle_for() > ms(400)));
        eventually("the connections are idle", are_idle).await.unwrap();
        far.links.iter().for_each(testkit::Link::close_at_next_use);
    };
    far.client.lock(&*name).await?.release().await?;
    close().await;
    let guard = far.client.lock(&*name).try_lock().await?.expect("it is free");
    close().await;
    assert_eq!(far.client.info(&name).await?.holders.len(), 1);
    close().await;
    guard.refresh().await
}
