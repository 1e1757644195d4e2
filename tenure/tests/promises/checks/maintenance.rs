//! Changes of members, from their beginning to their end. Each check starts servers of its own.

use std::cell::Cell;
use std::time::Duration;

use futures_util::future::try_join_all;
use tenure::job::Outcome;
use tenure::{Client, Result, Ticket};
use tokio::time::sleep;

use crate::checks::jobs::rare_job;
use crate::deployment::Deployment;
use crate::deployment::incident::Incident::MembersChange;
use crate::world::{World, ended, patiently, queued, soon};

/// A change of members waits for as long as this.
const TTL: Duration = Duration::from_secs(24);
/// Enough that a ring or a cluster moves some of them.
const NAMES: usize = 16;

fn before_a_change(world: &World) -> World {
    World::apart(Deployment::start(world.deployment.kind, Some(MembersChange), TTL))
}

/// A process that knows nothing but this URL, as each step of a pipeline is.
async fn process(url: &str) -> Result<Client> {
    let store = patiently(async || tenure::store::open(url).await).await?;
    Client::builder(store).ttl(TTL).queue_ttl(TTL).op_timeout(TTL / 3).build()
}

pub(crate) async fn a_contended_lease_survives_a_change_of_members(world: &World) -> Result<()> {
    let world = before_a_change(world);
    let old_url = world.deployment.url();
    let mut tickets = leases(&world, &old_url, NAMES).await?;
    let is_over = Cell::new(false);
    let change = async {
        world.blocking(|deployment| MembersChange.happen(deployment)).await;
        is_over.set(true);
        Ok(())
    };
    let steps = async {
        while !is_over.get() {
            // The change has to begin before a round, or only the later of its two clients might know the new member.
            sleep(TTL / 6).await;
            contend_and_extend(&old_url, &tickets).await?;
        }
        Result::Ok(())
    };
    tokio::try_join!(change, steps)?;

    let new_url = world.deployment.url();
    contend_and_extend(&new_url, &tickets).await?;
    tickets.extend(leases(&world, &new_url, 4).await?);
    contend_and_extend(&old_url, &tickets).await?;
    let clients = [process(&old_url).await?, process(&new_url).await?];
    let ends = tickets.iter().enumerate().map(async |(n, ticket)| {
        let (ours, theirs) = (&clients[n / 2 % 2], &clients[1 - n / 2 % 2]);
        patiently(async || ours.resume(ticket.clone()).await).await?.release().await?;
        let next = soon("a released lock is free", theirs.lock(ticket.name())).await?;
        assert!(next.fence() > ticket.fence());
        next.release().await
    });
    try_join_all(ends).await.map(drop)
}

/// Takes leases, and waits for every second one.
async fn leases(world: &World, url: &str, count: usize) -> Result<Vec<Ticket>> {
    let (ours, theirs, mut tickets) = (process(url).await?, process(url).await?, Vec::new());
    for n in 0..count {
        let name = world.name();
        let lock = ours.lock(&*name).build()?;
        let lease = if n % 2 == 0 {
            lock.lease(TTL).await?
        } else {
            let before = theirs.lock(name).await?;
            let waiter = queued(&ours, lock.lease(TTL)).await;
            before.release().await?;
            ended("it gets the lock", waiter).await?
        };
        tickets.push(lease.ticket().clone());
    }
    Ok(tickets)
}

/// The contender comes first, so a new member sees its later fence before it sees the lease.
async fn contend_and_extend(url: &str, tickets: &[Ticket]) -> Result<()> {
    let (contender, step) = (process(url).await?, process(url).await?);
    let pipelines = tickets.iter().map(async |ticket| {
        let tried = contender.lock(ticket.name()).try_lock().await;
        assert!(!matches!(tried, Ok(Some(_))), "{} has a second holder", ticket.name());
        patiently(async || step.resume(ticket.clone()).await?.refresh().await).await
    });
    try_join_all(pipelines).await.map(drop)
}

pub(crate) async fn a_forgotten_job_stays_forgotten_when_a_former_member_returns(world: &World) -> Result<()> {
    let world = before_a_change(world);
    let (kept, forgotten) = (world.name(), [(); NAMES].map(|()| world.name()));
    let first = process(&world.deployment.url()).await?;
    for job in forgotten.iter().chain([&kept]) {
        assert!(matches!(rare_job(&first, job).run_once(async |_| Ok(())).await?, Outcome::Succeeded));
    }
    world.blocking(|deployment| MembersChange.happen(deployment)).await;
    let second = process(&world.deployment.url()).await?;
    for job in &forgotten {
        patiently(async || second.job(&**job).forget().await).await?;
    }
    world.blocking(|deployment| MembersChange.undo(deployment)).await;
    let third = process(&world.deployment.url()).await?;
    let listed = patiently(async || third.jobs().await).await?;
    assert_eq!(listed.iter().map(|job| &*job.name).collect::<Vec<_>>(), [&*kept], "forgotten jobs are back");
    Ok(())
}
