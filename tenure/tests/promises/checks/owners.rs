//! Owners, who may acquire a lock again that they hold.

use tenure::{ErrorKind, Result};

use crate::world::{World, ended, is_free, kind_of, queued};

pub(crate) async fn an_owner_enters_its_lock_again_up_to_its_limit(world: &World) -> Result<()> {
    let (here, there, name) = world.pair().await;
    let (stranger, third) = (world.client().await, world.client().await);
    let enter = |client: &tenure::Client| client.owner("alice").lock(&*name).reentrant(2);
    let first = enter(&here).await?;
    let again = enter(&here).await?;
    assert_eq!(kind_of(enter(&here).await), ErrorKind::ReentryLimit);
    let waiter = queued(&stranger, stranger.lock(&*name)).await;
    let elsewhere = enter(&there).try_lock().await?.expect("the owner does not queue behind those who wait for it");
    assert_eq!((again.fence(), elsewhere.fence()), (first.fence(), first.fence()));
    assert_eq!(kind_of(enter(&third).try_lock().await), ErrorKind::ReentryLimit);

    tokio::try_join!(first.release(), again.release())?;
    assert!(!is_free(&third, &name).await? && !waiter.is_finished());
    elsewhere.release().await?;
    ended("the last guard releases the lock", waiter).await.map(drop)
}

pub(crate) async fn a_reader_can_upgrade_and_two_upgrades_are_refused(world: &World) -> Result<()> {
    let (ours, theirs, name) = world.pair().await;
    let (alice, bob) = (ours.owner("alice"), theirs.owner("bob"));
    let (reading, other) = (alice.read(&*name).await?, bob.read(&*name).await?);
    let upgrade = queued(&alice, alice.write(&*name)).await;
    assert_eq!(kind_of(crate::world::soon("the second upgrade ends", bob.write(&*name)).await), ErrorKind::Deadlock);
    other.release().await?;
    assert!(ended("the first upgrade is granted", upgrade).await?.fence() > reading.fence());
    Ok(())
}

pub(crate) async fn a_writer_that_downgrades_lets_other_readers_in(world: &World) -> Result<()> {
    let (ours, theirs, name) = world.pair().await;
    let alice = ours.owner("alice");
    let writing = alice.write(&*name).await?;
    let reading = alice.read(&*name).await?;
    writing.release().await?;
    theirs.read(&*name).try_lock().await?.expect("the owner only reads").release().await?;
    assert!(!is_free(&theirs, &name).await? && reading.is_held());
    Ok(())
}

pub(crate) async fn an_owner_keeps_only_the_permits_of_its_remaining_guards(world: &World) -> Result<()> {
    let (ours, theirs, name) = world.pair().await;
    let alice = ours.owner("alice");
    let four = alice.semaphore(&*name, 4).permits(4).await?;
    let _one = alice.semaphore(&*name, 4).await?;
    four.release().await?;
    assert!(theirs.semaphore(&*name, 4).permits(4).try_lock().await?.is_none());
    assert!(theirs.semaphore(&*name, 4).permits(3).try_lock().await?.is_some());
    Ok(())
}
