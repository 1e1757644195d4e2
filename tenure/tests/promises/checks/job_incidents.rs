//! Incidents about slow runs, forgotten jobs, dead daemons and conflicting names.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join;
use tenure::Result;
use tenure::internals::Env;
use tenure::internals::job::{Closer, Incident, Incidents, Notice, Order, Plan, Schedule, has_open_incident};
use tenure::job::{Alert, AlertReason, Outcome, WorkError};
use tokio::sync::mpsc::unbounded_channel;
use tokio::task::JoinSet;

use crate::checks::jobs::{RARELY, rare_job};
use crate::daemon::Daemon;
use crate::world::{World, eventually, ms, soon};

pub(crate) async fn a_slow_attempt_opens_the_incident_and_its_success_resolves_it(world: &World) -> Result<()> {
    let (reasons, mut received) = unbounded_channel();
    let job = rare_job(&world.client().await, &world.name()).warn_after(ms(50));
    let job = job.on_change(async move |change| reasons.send(change.reason));
    let until_slow = async |_| {
        assert_eq!(received.recv().await, Some(AlertReason::Slow));
        Ok(())
    };
    assert!(matches!(soon("the run ends", job.run_once(until_slow)).await?, Outcome::Succeeded));
    assert_eq!(received.try_recv(), Ok(AlertReason::Succeeded));
    Ok(())
}

pub(crate) async fn the_incident_of_a_forgotten_job_or_a_dead_daemon_is_resolved_once(world: &World) -> Result<()> {
    let (ours, theirs, name) = world.pair().await;
    let job = rare_job(&ours, &name).on_change(async |_| Ok::<_, WorkError>(()));
    assert!(matches!(job.run_once(async |_| Err("disk full".into())).await?, Outcome::Failed(_)));
    job.forget().await?;
    assert!(has_open_incident(&theirs, &name).await?);

    let key = format!("tenure:error:{name}");
    let dead_daemon = Incidents::new(Env::system());
    dead_daemon.open(
        Incident { key: key.clone(), app: None, reason: AlertReason::Error, cause: String::new() },
        (),
        "",
    );
    dead_daemon.update_list(&ours).await?;

    let (resolved, mut received) = unbounded_channel();
    let report = async |change: &Alert| !change.job.ends_with(&*name) || resolved.send(change.job.clone()).is_ok();
    let (mut one, mut other) = (Closer::default(), Closer::default());
    for wait in [100, 1, 0] {
        let rounds = join(one.round(&ours, |_| true, &report), other.round(&theirs, |_| true, &report)).await;
        rounds.0.and(rounds.1)?;
        tokio::time::sleep(Duration::from_secs(wait)).await;
    }

    let mut keys = Vec::new();
    received.recv_many(&mut keys, 9).await;
    keys.sort_by_key(String::len);
    assert_eq!(keys, [name.to_string(), key]);
    assert!(!has_open_incident(&theirs, &name).await?);
    Ok(())
}

pub(crate) async fn a_line_with_two_names_is_a_conflict(world: &World) -> Result<()> {
    let operator = world.client().await;
    let names = [world.name(), world.name()];
    let line_hash = names[0].bytes().fold(0_u32, |hash, byte| hash.wrapping_mul(31).wrapping_add(byte.into()));
    let (conflicts, mut received) = unbounded_channel();
    let mut daemons = JoinSet::new();
    for name in &names {
        let client = world.client().await;
        let plan = Plan::new(&client, name, Schedule::every(RARELY, None)?, 1, None)?;
        let conflicts = conflicts.clone();
        let notify = move |notice| {
            if let Notice::Conflict { other_job, .. } = notice {
                let _ = conflicts.send(other_job);
            }
        };
        let order = Order::new(Arc::new(plan)).with_source("crontab", 1, "invoices.sh", Some(line_hash));
        daemons.spawn(Daemon::succeeding(&client, name).with_notices(notify).obey(order));

        let job = operator.job(&**name);
        eventually("the job is stored", async || Ok(job.info().await?.is_some_and(|job| job.source.is_some()))).await?;
        job.retry().await?;
        eventually("it has run", async || Ok(job.info().await?.is_some_and(|job| job.last_success.is_some()))).await?;
    }

    assert_eq!(soon("a daemon reports it", received.recv()).await.flatten().as_deref(), Some(&*names[0]));
    let listed = operator.jobs().await?.into_iter().find(|job| job.name == *names[0]).expect("it's stored");
    assert_eq!(listed.duplicates, [&*names[1]]);
    Ok(())
}
