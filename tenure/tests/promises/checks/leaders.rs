//! Leader election.

use std::cell::{Cell, RefCell};
use std::panic::resume_unwind;
use std::sync::Arc;
use std::time::Instant;

use futures_util::future::{join_all, try_join_all};
use tenure::leader::{Leadership, Term};
use tenure::{Result, WorkError};
use tokio::sync::{Notify, watch};
use tokio::time::sleep;

use crate::world::{World, eventually, ms, patiently, queued, soon};

pub(crate) async fn one_candidate_leads_at_a_time_and_hands_over_at_its_shutdown(world: &World) -> Result<()> {
    let (clients, name) = (join_all((0..3).map(|_| world.client())).await, world.name());
    let (is_led, fences) = (Cell::new(false), RefCell::new(Vec::new()));
    let candidates = clients.iter().map(async |client| {
        let shutdown = Notify::new();
        let work = |term: Term| {
            assert!(!is_led.replace(true), "two leaders");
            fences.borrow_mut().push(term.fence());
            shutdown.notify_one();
            let is_led = &is_led;
            async move {
                term.ending().await;
                sleep(ms(50)).await;
                assert!(term.is_leader(), "the lock is held during the grace");
                is_led.set(false);
                Ok(())
            }
        };
        client.leader(&*name).run_until(shutdown.notified(), work).await
    });
    soon("each candidate has its term", try_join_all(candidates)).await?;
    let fences = fences.into_inner();
    assert!(fences.len() == 3 && fences.is_sorted_by(|a, b| a < b), "{fences:?}");
    Ok(())
}

pub(crate) async fn one_client_serves_a_lock_a_job_and_a_leader_together(world: &World) -> Result<()> {
    let client = patiently(async || tenure::open(&world.deployment.url()).await).await?;
    let guard = client.lock(world.name()).await?;
    guard.protect(async {}).await?;
    guard.release().await?;

    let (has_run, has_led) = (Notify::new(), Notify::new());
    let (job, election) = (client.job(world.name()).every(ms(1_000)), client.leader(world.name()));
    let cleaning = job.run(|_| {
        has_run.notify_one();
        async { Ok(()) }
    });
    let leading = election.run(|term| {
        has_led.notify_one();
        async move {
            term.ending().await;
            Ok(())
        }
    });
    tokio::select! {
        ended = async { tokio::try_join!(cleaning, leading) } => panic!("both run for ever, but: {ended:?}"),
        _ = soon("the job runs and the leader leads", async { tokio::join!(has_run.notified(), has_led.notified()) }) => Ok(()),
    }
}

pub(crate) async fn a_started_job_and_leader_go_on_after_a_panic_until_they_are_stopped(world: &World) -> Result<()> {
    async fn panic_at_first(calls: watch::Sender<u32>) -> Result<(), WorkError> {
        calls.send_modify(|calls| *calls += 1);
        if *calls.borrow() == 1 {
            // Unlike `panic!`, this prints nothing.
            resume_unwind(Box::new("on purpose"));
        }
        Ok(())
    }
    let (client, job, election) = (world.client().await, world.name(), world.name());
    let ((run, runs), (lead, terms)) = (watch::channel(0), watch::channel(0));
    let cleaning = client.job(&*job).every(ms(500)).start(|_| panic_at_first(run))?;
    let leading = client.leader(&*election).start(async move |term| {
        panic_at_first(lead).await?;
        term.ending().await;
        Ok::<_, WorkError>(())
    })?;
    for (started, mut calls, name) in [(cleaning, runs, job), (leading, terms, election)] {
        soon("the work is called again", calls.wait_for(|calls| *calls > 1)).await.expect("the task goes on");
        soon("it stops", started.stop()).await?;
        eventually("its lock is free", async || Ok(!client.info(&name).await?.is_locked())).await?;
    }
    Ok(())
}

pub(crate) async fn observers_see_the_leader_and_its_successor(world: &World) -> Result<()> {
    let (first, second, name) = world.pair().await;
    let mut changes = world.client().await.leader(&*name).poll_interval(ms(50)).changes();
    let mut next_leader = async || loop {
        if let Leadership::Leader(leader) = soon("the next change", changes.recv()).await {
            break leader.address.unwrap();
        }
    };
    let lead = |election: tenure::leader::Election, begun: Arc<Notify>| async move {
        let work = |term: Term| {
            begun.notify_one();
            async move {
                term.ending().await;
                Ok(())
            }
        };
        election.run(work).await
    };
    let (election, begun) = (first.leader(&*name).address("first"), Arc::new(Notify::new()));
    let candidate = tokio::spawn(lead(election.clone(), begun.clone()));
    soon("the first term begins", begun.notified()).await;
    assert_eq!(next_leader().await, "first");
    let _standby = queued(&second, lead(second.leader(&*name).address("second"), Arc::default())).await;
    let asked = Instant::now();
    election.step_down();
    tokio::select! {
        next = next_leader() => if next == "second" { return Ok(()) },
        () = begun.notified() => {}
    }
    assert!(world.may_overtake(asked), "the leader that stepped down has overtaken the standby");
    candidate.abort();
    while next_leader().await != "second" {}
    Ok(())
}
