//! One holder, fences, names, and what others can see of a lock.

use std::cell::{Cell, RefCell};

use futures_util::future::{join_all, try_join_all};
use std::time::Duration;

use tenure::{Client, ErrorKind, EventKind, Fence, Loss, Result};
use tokio::time::sleep;

use crate::world::{World, eventually, is_free, kind_of, ms, queued, soon};

pub(crate) async fn a_lock_has_one_holder_and_each_grant_a_higher_fence(world: &World) -> Result<()> {
    let (clients, name) = (join_all((0..5).map(|_| world.client())).await, world.name());
    let (is_inside, fences) = (Cell::new(false), RefCell::new(Vec::new()));
    let work = async |client: &Client| {
        for round in 0..4 {
            let guard = client.lock(&*name).queue_ttl(ms(3_000)).await?;
            assert!(!is_inside.replace(true), "two holders");
            fences.borrow_mut().push(guard.fence());
            sleep(ms(2)).await;
            is_inside.set(false);
            if round % 2 == 0 {
                guard.release().await?;
            }
        }
        Result::Ok(())
    };
    try_join_all(clients.iter().flat_map(|client| [work(client), work(client)])).await?;
    let fences = fences.into_inner();
    assert!(fences.len() == 40 && fences.is_sorted_by(|a, b| a < b), "{fences:?}");
    Ok(())
}

pub(crate) async fn each_of_a_crowd_of_processes_gets_its_turn(world: &World) -> Result<()> {
    let (clients, shared, name) = (join_all((0..30).map(|_| world.client())).await, world.name(), world.name());
    let is_inside = Cell::new(false);
    let turns = clients.iter().map(async |client| {
        let reader = client.read(&*shared).try_lock().await?.expect("there is no writer");
        let guard = client.lock(&*name).queue_ttl(ms(6_000)).await?;
        assert!(!is_inside.replace(true), "two holders");
        sleep(ms(2)).await;
        is_inside.set(false);
        tokio::try_join!(guard.release(), reader.release())
    });
    try_join_all(turns).await.map(drop)
}

pub(crate) async fn any_text_is_the_name_of_a_lock_of_its_own(world: &World) -> Result<()> {
    let (ours, theirs, start) = world.pair().await;
    let ends = ["", "/", "/a", " ", "}{", "{a}", "'; --", "%_*?[", "\\", "\n", "é", "É", "日本"];
    let mut names = ends.map(|end| world.name_with(|unique| format!("{start}{end}{unique}{end}"))).to_vec();
    names.extend([world.name_with(|unique| format!("{unique:x<256}")), start]);
    let guards = try_join_all(names.iter().map(|name| ours.lock(&**name).try_lock())).await?;
    for (name, guard) in names.iter().zip(guards) {
        assert!(!is_free(&theirs, name).await?, "{name:?}");
        guard.unwrap_or_else(|| panic!("{name:?} is busy")).release().await?;
    }
    assert_eq!(kind_of(ours.lock("x".repeat(257)).await), ErrorKind::Invalid);
    Ok(())
}

pub(crate) async fn several_locks_are_taken_all_or_none(world: &World) -> Result<()> {
    let (ours, theirs, a) = world.pair().await;
    let b = world.name();
    let locks = [ours.lock(&*a).build()?, ours.lock(&*b).build()?];
    let one = theirs.lock(&*b).await?;
    assert!(ours.try_lock_all(&locks).await?.is_none());
    assert!(is_free(&theirs, &a).await?);
    one.release().await?;

    let reversed = [theirs.lock(&*b).build()?, theirs.lock(&*a).build()?];
    let take = async |client: &Client, locks| {
        for _ in 0..3 {
            client.lock_all(locks).await?.release().await?;
        }
        Result::Ok(())
    };
    soon("opposite orders do not deadlock", async { tokio::try_join!(take(&ours, &locks), take(&theirs, &reversed)) })
        .await?;
    Ok(())
}

pub(crate) async fn a_broken_lock_stops_its_holder_and_goes_on_with_a_higher_fence(world: &World) -> Result<()> {
    let (ours, theirs, name) = world.pair().await;
    // The store has not seen the fences of a lock that tasks pass on.
    let mut guard = ours.lock(&*name).await?;
    for _ in 0..10 {
        let next = queued(&ours, ours.lock(&*name)).await;
        drop(guard);
        guard = next.await.unwrap()?;
    }
    assert_eq!(theirs.break_lock(&name).await?.len(), 1);
    assert!(theirs.lock(&*name).try_lock().await?.expect("it is free").fence() > guard.fence());
    world.after_break(&guard).await;
    // The next renewal is further away than the patience.
    let work = soon("the work is stopped", guard.protect(std::future::pending::<()>())).await;
    assert_eq!((kind_of(work), guard.lost().await), (ErrorKind::Lost, Loss::Gone));
    assert_eq!(kind_of(guard.release().await), ErrorKind::Lost);
    Ok(())
}

pub(crate) async fn a_break_ends_exactly_the_broken_holds_of_its_own_client(world: &World) -> Result<()> {
    let (ours, theirs, name) = world.pair().await;
    let admin = ours.owner("admin");
    let broken = admin.lock(&*name).await?;
    admin.break_lock(&name).await?;
    assert!(!broken.is_held() && broken.broken_by().is_some(), "{broken:?}");
    let rival = theirs.lock(&*name).try_lock().await?.expect("it is free");
    assert!(admin.lock(&*name).try_lock().await?.is_none(), "the owner has entered its broken hold");
    rival.release().await?;

    // Neither a used hold nor a kept one may stay in the local queue.
    let used = ours.lock(&*name).await?;
    ours.break_lock(&name).await?;
    let kept = || ours.lock(&*name).keep_for(Duration::from_secs(60));
    let next = kept().try_lock().await?.expect("it is free");
    assert!(next.fence() > used.fence());
    next.release().await?;
    ours.break_lock(&name).await?;
    let rival = theirs.lock(&*name).try_lock().await?.expect("it is free");
    assert!(kept().try_lock().await?.is_none(), "a broken hold was kept");
    rival.release().await?;

    let first = ours.read(&*name).purpose("first").await?;
    let second = ours.read(&*name).await?;
    let holders = ours.info(&name).await?.holders;
    let holder = holders.iter().find(|holder| holder.purpose.is_some()).expect("the first reader holds it");
    assert!(ours.break_holder(&name, holder).await?);
    assert!(!first.is_held() && second.is_held());
    second.release().await
}

pub(crate) async fn others_see_who_holds_a_lock_and_who_waits(world: &World) -> Result<()> {
    let (ours, theirs, name) = world.pair().await;
    assert!(!theirs.lock(&*name).build()?.is_locked().await?);
    let guard = ours.owner("alice").lock(&*name).purpose("backup").await?;
    let _waiter = queued(&theirs, theirs.lock(&*name).purpose("restore")).await;
    let info = world.client().await.info(&name).await?;
    let ([holder], [waiter]) = (&info.holders[..], &info.waiters[..]) else { panic!("{info:?}") };
    assert_eq!((holder.owner.as_deref(), holder.fence), (Some("alice"), Some(guard.fence())));
    assert_eq!((holder.purpose.as_deref(), waiter.purpose.as_deref()), (Some("backup"), Some("restore")));
    assert_eq!(holder.pid, Some(std::process::id()));
    assert!(holder.since < holder.until && holder.until > Some(info.read_at), "{info:?}");
    Ok(())
}

pub(crate) async fn a_list_has_the_locks_that_are_in_use(world: &World) -> Result<()> {
    let (ours, theirs, name) = world.pair().await;
    let is_listed = async || Result::Ok(theirs.list().await?.iter().any(|lock| *lock.name == *name));
    let guard = ours.lock(&*name).await?;
    assert!(is_listed().await?);
    guard.release().await?;
    eventually("a free lock is not listed", async || Ok(!is_listed().await?)).await
}

pub(crate) async fn events_and_metrics_show_each_grant_and_release(world: &World) -> Result<()> {
    let (client, name) = (world.client().await, world.name());
    let (mut events, guard) = (client.events(), client.lock(&*name).await?);
    let granted = guard.fence();
    guard.release().await?;
    let (mut acquired, mut released) = (Fence::NONE, None);
    while released.is_none() {
        match soon("the next event", events.recv()).await.unwrap().kind {
            EventKind::Acquired { fence, .. } => acquired = fence,
            EventKind::Released { was_ours, .. } => released = Some(was_ours),
            _ => {}
        }
    }
    assert_eq!((acquired, released), (granted, Some(true)));
    assert_eq!((client.metrics().acquired, client.metrics().released), (1, 1));
    Ok(())
}
