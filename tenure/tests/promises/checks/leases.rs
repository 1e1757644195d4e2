//! Leases and their tickets, which are also what `tenure acquire`, `extend` and `release` use.

use std::time::{Duration, Instant};

use tenure::{Client, ErrorKind, Lease, Result, Ticket};
use tokio::time::{sleep, sleep_until};

use crate::world::{LONG, World, arrange, ended, eventually, is_free, kind_of, ms, queued};

async fn lease(client: &Client, name: &str, term: Duration) -> Result<Lease> {
    client.lock(name).build()?.lease(term).await
}

/// The ticket as another process gets it.
fn ticket(lease: &Lease) -> Ticket {
    Ticket::decode(&lease.ticket().encode()).unwrap()
}

pub(crate) async fn a_lease_outlives_its_client_and_another_one_resumes_it(world: &World) -> Result<()> {
    let (first, second, name) = world.pair().await;
    let taken = ticket(&lease(&first, &name, LONG).await?);
    first.close().await;
    drop(first);
    assert!(!is_free(&second, &name).await?);
    let mut resumed = second.resume(taken.clone()).await?;
    assert!(resumed.is_held() && resumed.fence() == taken.fence());
    resumed.refresh().await?;
    resumed.release().await?;
    assert!(is_free(&second, &name).await?);
    Ok(())
}

pub(crate) async fn neither_a_resume_nor_a_short_extension_changes_the_end_of_a_lease(world: &World) -> Result<()> {
    let (ours, theirs, name) = world.pair().await;
    let set_up = async |term| {
        let (asked, first, granted) = (Instant::now(), lease(&ours, &name, term).await?, Instant::now());
        sleep(term / 2).await;
        let mut resumed = theirs.resume(ticket(&first)).await?;
        resumed.extend(ms(10)).await.map(|()| (resumed, term, asked, granted))
    };
    let (resumed, term, asked, granted) = arrange(ms(8_000), set_up).await?;
    let end = Instant::now() + resumed.remaining();
    assert!(end < world.gone_at(granted + term) || !resumed.is_held(), "{resumed:?}");
    sleep_until((asked + term - ms(1_500)).into()).await;
    assert!(!is_free(&theirs, &name).await? || asked.elapsed() >= term, "the lease was shortened");
    world.until_expired(granted + term).await;
    assert!(is_free(&theirs, &name).await?, "the lease was extended");
    Ok(())
}

pub(crate) async fn an_extension_lasts_for_its_term(world: &World) -> Result<()> {
    let (ours, theirs, name) = world.pair().await;
    let set_up = async |term| {
        let (mut lease, end) = (lease(&ours, &name, term).await?, Instant::now() + term);
        lease.extend(LONG).await.map(|()| (lease, end))
    };
    let (mut lease, first_end) = arrange(ms(3_000), set_up).await?;
    world.until_expired(first_end).await;
    assert!(!is_free(&theirs, &name).await?);
    assert!(theirs.resume(ticket(&lease)).await?.remaining() > LONG / 2);
    lease.release().await
}

pub(crate) async fn a_short_lease_ends_with_its_term_also_after_a_wait(world: &World) -> Result<()> {
    let (ours, theirs, name) = world.pair().await;
    let before = theirs.lock(&*name).await?;
    let waiter = queued(&ours, ours.lock(&*name).build()?.lease(ms(500))).await;
    before.release().await?;
    let lease = ended("it gets the lock", waiter).await?;
    world.until_expired(Instant::now() + ms(500)).await;
    assert_eq!(kind_of(theirs.resume(ticket(&lease)).await), ErrorKind::Lost);
    assert!(is_free(&theirs, &name).await?);
    Ok(())
}

pub(crate) async fn an_ended_lease_stays_ended_and_disturbs_no_later_holder(world: &World) -> Result<()> {
    let (ours, theirs, name) = world.pair().await;
    for ending in ["release", "break", "expiry"] {
        let mut old = lease(&ours, &name, if ending == "expiry" { ms(500) } else { LONG }).await?;
        match ending {
            "release" => theirs.resume(ticket(&old)).await?.release().await?,
            "break" => assert_eq!(theirs.break_lock(&name).await?.len(), 1),
            _ => world.until_expired(Instant::now() + ms(500)).await,
        }
        assert_eq!(kind_of(old.extend(LONG).await), ErrorKind::Lost, "after its {ending}");
        let next = theirs.lock(&*name).try_lock().await?.expect("the extension has left nothing");
        assert_eq!(kind_of(theirs.resume(ticket(&old)).await), ErrorKind::Lost, "after its {ending}");
        assert_eq!(kind_of(old.release().await), ErrorKind::Lost, "after its {ending}");
        next.refresh().await?;
        next.release().await?;
    }
    Ok(())
}

pub(crate) async fn a_released_lease_stays_released_if_a_server_misses_the_release(world: &World) -> Result<()> {
    let near = world.client().await;
    for server in 0..world.deployment.ports.len().min(3) {
        let (far, name) = (world.far_client().await, world.name());
        let mut old = lease(&near, &name, LONG).await?;
        // This brings it to all servers.
        old.refresh().await?;
        let mut resumed = far.client.resume(ticket(&old)).await?;
        far.links[server].drop_requests(LONG);
        if !tokio::time::timeout(ms(2_000), resumed.release()).await.is_ok_and(|released| released.is_ok()) {
            // The store cannot do without that server. The first attempt may have reached others.
            old.release().await.or_else(|error| if error.is_lost() { Ok(()) } else { Err(error) })?;
        }
        drop((resumed, far));
        eventually("another client gets the lock", async || is_free(&near, &name).await).await?;
        assert_eq!(kind_of(world.client().await.resume(ticket(&old)).await), ErrorKind::Lost);
        assert_eq!(kind_of(old.refresh().await), ErrorKind::Lost);
        assert!(is_free(&near, &name).await?);
    }
    Ok(())
}

pub(crate) async fn a_lease_becomes_a_guard_that_is_renewed_and_released(world: &World) -> Result<()> {
    let (ours, theirs, name) = world.pair().await;
    let (first, granted) = (lease(&ours, &name, ms(5_000)).await?, Instant::now());
    let guard = theirs.resume(ticket(&first)).await?.into_guard();
    world.until_expired(granted + ms(5_000)).await;
    assert!(!is_free(&ours, &name).await? && guard.is_held() && guard.fence() == first.fence());
    guard.release().await?;
    assert!(is_free(&ours, &name).await?);
    Ok(())
}
