//! Servers that are set up in an unusual way. Each check starts its own.

use std::pin::pin;
use std::time::SystemTime;

use tenure::{Client, ErrorKind, Result};

use crate::copies::Copies;
use crate::deployment::{Deployment, LOCK_AHEAD};
use crate::world::{LONG, World, client_at, is_free, ms, patiently};

pub(crate) async fn a_url_of_two_separate_deployments_gives_no_second_holder(world: &World) -> Result<()> {
    let ([one, other], name) = (Deployment::start_twins(world.deployment.kind), world.name());
    for alone in [&one, &other] {
        assert!(is_free(&client_at(&alone.url()).await?, &name).await?);
    }
    // A client may choose by the order in the URL, or by the speed of the servers.
    let mut guards = Vec::new();
    for url in [one.url_beside(&other), other.url_beside(&one)] {
        for _ in 0..8 {
            let attempt = async {
                let client = Client::builder(tenure::store::open(&url).await?).ttl(LONG).build()?;
                client.lock(&*name).try_lock().await
            };
            match attempt.await {
                Ok(guard) => guards.extend(guard),
                // Sentinels that disagree look like a failover, so their refusal is `Unavailable`.
                Err(error) if matches!(error.kind(), ErrorKind::Invalid | ErrorKind::Unavailable) => break,
                Err(error) => return Err(error),
            }
        }
    }
    assert!(guards.len() <= 1, "two holders: {guards:?}");
    Ok(())
}

pub(crate) async fn nothing_is_acknowledged_that_the_required_copies_lack(world: &World) -> Result<()> {
    let mut copies = Copies::start(world.deployment.kind);
    let (client, name) = (client_at(&copies.url()).await?, world.name());
    let guard = patiently(async || client.lock(&*name).op_timeout(ms(3_000)).await).await?;
    copies.hang();
    let free = client.lock(world.name()).op_timeout(ms(3_000));
    let (grant, renewal) = tokio::join!(free.try_lock(), guard.refresh());
    assert!(grant.as_ref().is_err_and(tenure::Error::is_transient), "no copy has this grant: {grant:?}");
    assert!(renewal.as_ref().is_err_and(tenure::Error::is_transient), "no copy has this renewal: {renewal:?}");
    Ok(())
}

pub(crate) async fn a_fence_rises_after_a_break_although_the_clock_of_the_client_is_behind(
    world: &World,
) -> Result<()> {
    let world = World::apart(Deployment::start_ahead(world.deployment.kind));
    let (lock, theirs) = (world.client().await.lock(LOCK_AHEAD).build()?, world.client().await);
    let mut guard = lock.lock().await?;
    let info = theirs.info(LOCK_AHEAD).await?;
    assert!(info.read_at > SystemTime::now() + 60 * LONG, "the store is not ahead: {info:?}");
    // Tasks pass the lock on, and the store does not see their fences. In a quorum and a ring, it makes each grant itself.
    for _ in 0..if world.deployment.kind.has_members() { 10 } else { 2_999 } {
        let mut next = pin!(lock.lock().into_future());
        assert!(futures_util::poll!(&mut next).is_pending());
        let before = guard.fence();
        drop(guard);
        guard = next.await?;
        assert!(guard.fence() > before);
    }
    assert_eq!(theirs.break_lock(LOCK_AHEAD).await?.len(), 1);
    let next = theirs.lock(LOCK_AHEAD).await?;
    assert!(next.fence() > guard.fence(), "the fence has fallen from {} to {}", guard.fence(), next.fence());
    next.release().await
}
