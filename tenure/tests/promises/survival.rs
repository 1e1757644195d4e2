//! What was there before an incident is there after it: holds, leases and their tickets, a leader, and the state of jobs. All the
//! time, contenders ask for the same locks.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tenure::job::{Outcome, Skip};
use tenure::{Client, Fence, Guard, Ticket};
use tokio::time::sleep;

use crate::checks::jobs::rare_job;
use crate::deployment::incident::Incident;
use crate::deployment::{Deployment, Kind};
use crate::world::{World, eventually, ms, patiently, report_trouble, soon};

/// A change of members waits for as long as this.
const TTL: Duration = Duration::from_secs(12);
/// Enough that a ring or a cluster moves some of them.
const NAMES: usize = 8;

pub(crate) async fn check(kind: Kind, incident: Incident) {
    let world = World::apart(Deployment::start(kind, Some(incident), TTL));
    let holder = client(&world).await;
    let lock = |n: usize| if n.is_multiple_of(4) { holder.read(world.name()) } else { holder.lock(world.name()) };
    let guards = join_all((0..NAMES).map(async |n| lock(n).await.unwrap())).await;
    let jobs = [world.name(), world.name(), world.name()];
    for job in &jobs {
        assert!(matches!(run(&holder, job).await, Outcome::Succeeded));
    }

    let mut events = holder.events();
    tokio::spawn(async move {
        while let Some(event) = events.recv().await {
            report_trouble(&event);
        }
    });
    let (contender, step, is_over) = (client(&world).await, client(&world).await, Cell::new(false));
    // These come last, because nothing extends them before the incident begins.
    let lease = async |n| lock(n).build().unwrap().lease(TTL).await.unwrap().ticket().clone();
    let tickets = join_all((0..NAMES).map(lease)).await;
    let held: Vec<_> = guards.iter().map(Guard::name).chain(tickets.iter().map(Ticket::name)).collect();
    let happening = async {
        world.blocking(move |deployment| incident.happen(deployment)).await;
        // After this time, each hold that was not renewed since the incident has expired.
        sleep(TTL).await;
        is_over.set(true);
    };
    tokio::join!(
        happening,
        contend(&contender, &held, &is_over),
        extend(&step, &tickets, &is_over),
        lead(&world, &is_over),
        take_turns(&world, &is_over),
    );

    let newcomer = client(&world).await;
    // These come first, because nothing extends them any more.
    let end = async |ticket: &Ticket| {
        let mut lease = patiently(async || newcomer.resume(ticket.clone()).await).await.unwrap();
        patiently(async || lease.release().await).await.unwrap();
        comes_next(&newcomer, ticket.name(), ticket.fence()).await;
    };
    join_all(tickets.iter().map(end)).await;
    for guard in guards {
        let (name, fence) = (guard.name().to_owned(), guard.fence());
        patiently(async || guard.refresh().await).await.unwrap();
        guard.release().await.unwrap();
        comes_next(&newcomer, &name, fence).await;
    }
    jobs_go_on(&world, incident, &jobs).await;
}

async fn client(world: &World) -> Client {
    world.builder().await.ttl(TTL).queue_ttl(ms(3_000)).op_timeout(ms(3_000)).build().unwrap()
}

async fn run(client: &Client, job: &str) -> Outcome {
    patiently(async || rare_job(client, job).run_once(async |_| Ok(())).await).await.unwrap()
}

/// Asks for each lock again and again, with and without waiting, and never gets one.
async fn contend(client: &Client, names: &[&str], is_over: &Cell<bool>) {
    let contenders = names.iter().map(async |name| {
        while !is_over.get() {
            let tried = client.lock(*name).try_lock().await;
            assert!(!matches!(tried, Ok(Some(_))), "{name} was granted, so its holder has lost it or there are two");
            let waited = client.lock(*name).timeout(ms(1_500)).await;
            assert!(
                waited.as_ref().is_err_and(|error| error.is_timeout() || error.is_transient()),
                "{name}: {waited:?}"
            );
        }
    });
    join_all(contenders).await;
}

/// Extends each lease by its ticket, as the steps of a pipeline do.
async fn extend(client: &Client, tickets: &[Ticket], is_over: &Cell<bool>) {
    let pipelines = tickets.iter().map(async |ticket| {
        while !is_over.get() {
            let refresh = async || client.resume(ticket.clone()).await?.refresh().await;
            let report = |error: &tenure::Error| eprintln!("the lease {}: {error}", ticket.name());
            patiently(async || refresh().await.inspect_err(report)).await.unwrap();
            sleep(TTL / 6).await;
        }
    });
    join_all(pipelines).await;
}

/// Of two candidates, the first leader stays in its first term.
async fn lead(world: &World, is_over: &Cell<bool>) {
    let (name, terms) = (world.name(), Cell::new(0));
    let candidate = async || {
        let shutdown = async {
            while !is_over.get() {
                sleep(ms(100)).await;
            }
        };
        let work = |term: tenure::leader::Term| {
            terms.set(terms.get() + u32::from(!is_over.get()));
            async move {
                term.ending().await;
                Ok(())
            }
        };
        client(world).await.leader(&*name).run_until(shutdown, work).await.unwrap();
    };
    tokio::join!(candidate(), candidate());
    assert_eq!(terms.get(), 1, "the lead has changed");
}

/// Two clients take one lock in turns, and still do so at the end.
async fn take_turns(world: &World, is_over: &Cell<bool>) {
    let (name, is_inside, last) = (world.name(), Cell::new(false), Cell::new(Fence::NONE));
    let worker = async || {
        let client = client(world).await;
        loop {
            let (is_last_turn, guard) = (is_over.get(), client.lock(&*name).timeout(4 * TTL).await.unwrap());
            assert!(!is_inside.replace(true), "two holders");
            assert!(last.replace(guard.fence()) < guard.fence(), "a fence has fallen");
            sleep(ms(200)).await;
            is_inside.set(false);
            if is_last_turn {
                drop(guard);
                return client.close().await;
            }
        }
    };
    tokio::join!(worker(), worker());
}

async fn comes_next(client: &Client, name: &str, before: Fence) {
    let guard = soon("a released lock is free", client.lock(name)).await.unwrap();
    assert!(guard.fence() > before, "{name}");
    guard.release().await.unwrap();
}

/// Slots that were run stay done, new slots are run, and a forgotten job does not come back with a server.
async fn jobs_go_on(world: &World, incident: Incident, jobs: &[Arc<str>]) {
    let before = client(world).await;
    for job in jobs {
        assert!(matches!(run(&before, job).await, Outcome::Skipped(Skip::Done)), "{job} has run again");
    }
    let frequent = before.job(world.name()).every(ms(1_000)).timeout(TTL);
    assert!(matches!(frequent.run_once(async |_| Ok(())).await, Ok(Outcome::Succeeded)));

    let mut forgotten = Vec::new();
    for job in jobs {
        // A quorum may refuse while a server is down.
        if before.job(&**job).forget().await.is_ok() {
            forgotten.push(job);
        }
    }
    world.blocking(move |deployment| incident.undo(deployment)).await;
    let after = client(world).await;
    let listed = patiently(async || after.jobs().await).await.unwrap();
    assert!(listed.iter().all(|job| forgotten.iter().all(|name| ***name != *job.name)), "a job is back: {listed:?}");
    let name = world.name();
    eventually("locks work", async || Ok(after.lock(&*name).try_lock().await.is_ok_and(|guard| guard.is_some())))
        .await
        .unwrap();
}
