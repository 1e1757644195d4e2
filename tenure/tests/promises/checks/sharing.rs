//! Readers, writers and semaphores.

use std::cell::Cell;
use std::time::Instant;

use futures_util::future::{join_all, try_join_all};
use tenure::{Client, ErrorKind, EventKind, Result};
use tokio::time::sleep;

use crate::world::{World, ended, is_free, kind_of, ms, queued, soon};

pub(crate) async fn readers_share_a_lock_and_exclude_writers(world: &World) -> Result<()> {
    let (ours, theirs, name) = world.pair().await;
    let first = ours.read(&*name).await?;
    let second = theirs.read(&*name).try_lock().await?.expect("readers share it");
    first.release().await?;
    assert!(!is_free(&ours, &name).await?);
    let fence = second.fence();
    second.release().await?;
    let writer = ours.write(&*name).await?;
    assert!(writer.fence() > fence && theirs.read(&*name).try_lock().await?.is_none());
    Ok(())
}

pub(crate) async fn new_readers_do_not_overtake_a_waiting_writer(world: &World) -> Result<()> {
    let (ours, theirs, name) = world.pair().await;
    let (late, reader) = (world.client().await, ours.read(&*name).await?);
    let writer = queued(&theirs, theirs.write(&*name)).await;
    let asked = Instant::now();
    if let Some(overtaker) = late.read(&*name).try_lock().await? {
        assert!(world.may_overtake(asked), "a reader that does not wait has overtaken the writer");
        overtaker.release().await?;
    }
    let (asked, mut events) = (Instant::now(), late.events());
    let late_reader = tokio::spawn(late.read(&*name).into_future());
    let waits = matches!(soon("it is answered", events.recv()).await.unwrap().kind, EventKind::Waiting { .. });
    assert!(waits || world.may_overtake(asked), "a reader has overtaken the writer");
    reader.release().await?;
    let (first, second) = if waits { (writer, late_reader) } else { (late_reader, writer) };
    let first = ended("the first one gets the lock", first).await?;
    assert!(!second.is_finished(), "a reader and a writer hold the lock");
    first.release().await?;
    ended("the second one gets the lock", second).await.map(drop)
}

pub(crate) async fn a_far_reader_is_not_refused_beside_near_ones(world: &World) -> Result<()> {
    let (near, far, name) = (world.client().await, world.far_client().await, world.name());
    far.client.read(&*name).await?.release().await?;
    far.links.iter().for_each(|link| link.delay(ms(20)));
    let read =
        async |client: &Client| client.read(&*name).try_lock().await?.expect("there is no writer").release().await;
    let is_over = Cell::new(false);
    let near_reads = async {
        while !is_over.get() {
            read(&near).await?;
            sleep(ms(5)).await;
        }
        Ok(())
    };
    let far_reads = async {
        for _ in 0..5 {
            read(&far.client).await?;
        }
        is_over.set(true);
        Result::Ok(())
    };
    tokio::try_join!(near_reads, far_reads).map(drop)
}

pub(crate) async fn a_semaphore_grants_all_of_its_permits_and_no_more(world: &World) -> Result<()> {
    let (ours, theirs, name) = world.pair().await;
    let three = ours.semaphore(&*name, 4).permits(3).await?;
    assert!(theirs.semaphore(&*name, 4).permits(2).try_lock().await?.is_none());
    let one = theirs.semaphore(&*name, 4).try_lock().await?.expect("one permit is left");
    assert_eq!(kind_of(theirs.semaphore(&*name, 5).try_lock().await), ErrorKind::Mismatch);
    assert_eq!(kind_of(theirs.lock(&*name).await), ErrorKind::Mismatch);
    tokio::try_join!(three.release(), one.release())?;

    let (clients, taken) = (join_all((0..3).map(|_| world.client())).await, Cell::new(0));
    let work = async |(client, permits): (&Client, u32)| {
        for _ in 0..3 {
            let guard = client.semaphore(&*name, 4).permits(permits).queue_ttl(ms(3_000)).await?;
            taken.set(taken.get() + permits);
            assert!(taken.get() <= 4);
            sleep(ms(5)).await;
            taken.set(taken.get() - permits);
            guard.release().await?;
        }
        Result::Ok(())
    };
    try_join_all(clients.iter().flat_map(|client| [(client, 1), (client, 2), (client, 3)]).map(work)).await.map(drop)
}
