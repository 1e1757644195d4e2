//! The everyday work of an operator. Each check starts servers of its own.

use std::sync::{Arc, OnceLock};

use tenure::{ErrorKind, Result};

use crate::deployment::routine::{Dump, Routine};
use crate::deployment::{Deployment, LONGEST_TTL};
use crate::world::{World, ended, is_free, kind_of, ms, patiently, queued};

fn apart(world: &World) -> World {
    World::apart(Deployment::start(world.deployment.kind, None, LONGEST_TTL))
}

pub(crate) async fn the_routines_of_an_operator_cost_no_hold(world: &World) -> Result<()> {
    let world = apart(world);
    let (ours, theirs) = (world.client().await, world.client().await);
    let (alone, contended) = (ours.lock("alone").await?, ours.read("contended").await?);
    let waiter = queued(&theirs, theirs.lock("contended")).await;
    for routine in Routine::ALL.into_iter().filter(|routine| routine.can_happen_to(world.deployment.kind)) {
        world.blocking(move |deployment| routine.happen(deployment, &["alone", "contended"])).await;
        assert!(!is_free(&theirs, "alone").await? && !waiter.is_finished(), "after {routine:?}");
        tokio::try_join!(alone.refresh(), contended.refresh())?;
    }
    let fence = contended.fence();
    contended.release().await?;
    assert!(ended("the waiter gets the lock", waiter).await?.fence() > fence);
    Ok(())
}

pub(crate) async fn after_a_restore_the_holder_notices_and_the_store_is_safe_again(world: &World) -> Result<()> {
    let world = apart(world);
    let (ours, theirs, name) = world.pair().await;
    assert!(is_free(&ours, &name).await?);
    let dump = Arc::new(OnceLock::new());
    let written = dump.clone();
    world.blocking(move |deployment| _ = written.set(Dump::of(deployment))).await;
    let guard = ours.lock(&*name).await?;
    // With so short a `queue_ttl`, it also asks in the middle of the restore.
    let waiter = queued(&theirs, theirs.lock(&*name).queue_ttl(ms(1_000))).await;
    // The fences of Kubernetes are up to a second ahead of a clock that counts whole seconds.
    tokio::time::sleep(ms(2_000)).await;
    world.blocking(move |deployment| dump.get().unwrap().restore(deployment).unwrap()).await;
    let next = ended("the wait goes on", waiter).await?;
    assert_eq!(kind_of(patiently(async || guard.refresh().await).await), ErrorKind::Lost);
    assert!(next.fence() > guard.fence());
    let (newcomer, fresh) = (world.client().await, theirs.lock(world.name()).await?);
    assert!(!is_free(&newcomer, &name).await? && !is_free(&newcomer, fresh.name()).await?);
    Ok(())
}
