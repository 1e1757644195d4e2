//! Jobs that run after others, reruns, spread, and the order of a catch-up.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures_util::future::join;
use tenure::internals::job::{CatchUp, Order, Plan, Schedule};
use tenure::job::{Alert, Outcome, Run, WorkError};
use tenure::{ErrorKind, Result};
use tokio::sync::mpsc::unbounded_channel;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::checks::jobs::{RARELY, rare_job};
use crate::daemon::{Daemon, run_process};
use crate::world::{LONG, World, eventually, ms, soon};

pub(crate) async fn a_job_only_starts_after_its_predecessor_has_succeeded(world: &World) -> Result<()> {
    let (ours, theirs, name) = world.pair().await;
    let extract = rare_job(&theirs, &name);
    let report = rare_job(&ours, &world.name()).after(&*name);
    assert!(matches!(extract.run_once(async |_| Err("disk full".into())).await?, Outcome::Failed(_)));
    let refused =
        report.clone().timeout(Duration::from_secs(5)).run_once(async |_| panic!("it started too early")).await;
    assert_eq!(refused.unwrap_err().kind(), ErrorKind::Timeout);
    assert_eq!(report.info().await?.unwrap().waiting_for.as_deref(), Some(&*name));

    extract.retry().await?;
    let after_success = async |_| {
        assert!(extract.info().await?.unwrap().last_success.is_some());
        Ok(())
    };
    let (is_running, mut until_running) = unbounded_channel();
    let work = async |_| {
        is_running.send(())?;
        sleep(Duration::from_secs(1)).await;
        Ok(())
    };
    let follow = async {
        until_running.recv().await;
        report.run_once(after_success).await
    };
    let (first, second) = soon("both run", join(extract.run_once(work), follow)).await;
    assert!(matches!((first?, second?), (Outcome::Succeeded, Outcome::Succeeded)));
    Ok(())
}

pub(crate) async fn a_rerun_gets_its_slot_and_leaves_a_later_failure_standing(world: &World) -> Result<()> {
    let (ours, theirs, name) = world.pair().await;
    let job = rare_job(&ours, &name);
    assert!(matches!(job.run_once(async |_| Err("disk full".into())).await?, Outcome::Failed(_)));
    let earlier = job.info().await?.unwrap().last_run.unwrap().slot - RARELY;

    let (slots, mut received) = unbounded_channel();
    let started = job.start(async move |run: Run| slots.send(run.slot()).map_err(WorkError::from))?;
    let operator = theirs.job(&*name);
    assert_eq!(operator.rerun(earlier + ms(1_000)).await.unwrap_err().kind(), ErrorKind::Invalid);
    // The request expires after 10 s, which a busy machine may take to notice it.
    let is_taken = async || match operator.rerun(earlier).await {
        Err(error) if error.is_timeout() => Ok(false),
        run => Ok(run?.rerun),
    };
    eventually("a machine takes the rerun", is_taken).await?;
    assert_eq!(soon("the work runs", received.recv()).await, Some(earlier));
    started.stop().await?;

    let latest = operator.history().await?.unwrap().runs.remove(0);
    assert_eq!((latest.rerun, latest.slot, latest.cause()), (true, earlier, None));
    let info = operator.info().await?.unwrap();
    assert!(info.has_failed() && info.last_success.is_none());
    Ok(())
}

pub(crate) async fn a_waiting_job_holds_no_lock_and_hears_of_a_repair_without_polling(world: &World) -> Result<()> {
    let (ours, theirs, name) = world.pair().await;
    let extract = rare_job(&theirs, &name);
    assert!(matches!(extract.run_once(async |_| Err("disk full".into())).await?, Outcome::Failed(_)));
    let report_name = world.name();
    let report = rare_job(&ours, &report_name).after(&*name).timeout(LONG);

    let repair = async {
        let is_waiting = async || Ok(report.info().await?.is_some_and(|info| info.waiting_for.is_some()));
        eventually("it waits", is_waiting).await?;
        assert!(!theirs.info(&report_name).await?.is_locked());
        extract.retry().await?;
        extract.run_once(async |_| Ok(())).await
    };
    // By itself, the waiting job only reads a failed predecessor once a minute.
    let (followed, repaired) = soon("both run", join(report.run_once(async |_| Ok(())), repair)).await;
    assert!(matches!((repaired?, followed?), (Outcome::Succeeded, Outcome::Succeeded)));
    Ok(())
}

pub(crate) async fn a_slot_that_is_lost_by_waiting_alerts_and_names_the_predecessor(world: &World) -> Result<()> {
    let (ours, theirs, name) = world.pair().await;
    assert!(matches!(rare_job(&theirs, &name).run_once(async |_| Err("disk full".into())).await?, Outcome::Failed(_)));

    let (causes, mut received) = unbounded_channel();
    let report = ours.job(&*world.name()).every(ms(2_000)).after(&*name);
    let report = report.on_alert(async move |alert: Alert| causes.send(alert.cause));
    let started = report.start(async |_| Err::<(), _>("it started too early"))?;
    let cause = soon("it alerts", received.recv()).await.unwrap();
    assert!(cause.contains(&format!("waiting for {name:?}")), "{cause}");
    started.stop().await
}

pub(crate) async fn a_spread_delays_a_run_and_leaves_its_slot_alone(world: &World) -> Result<()> {
    let period = ms(2_000);
    let job = world.client().await.job(&*world.name()).every(period).spread(period / 2);
    assert!(matches!(soon("it runs", job.run_once(async |_| Ok(()))).await?, Outcome::Succeeded));
    let (slots, mut received) = unbounded_channel();
    let started = job.clone().start(async move |run: Run| slots.send(run.slot()))?;
    let slot = soon("it runs again", received.recv()).await.unwrap();
    started.stop().await?;

    let info = job.info().await?.unwrap();
    let run = info.last_run.unwrap();
    assert!(slot.duration_since(SystemTime::UNIX_EPOCH).unwrap().as_micros().is_multiple_of(period.as_micros()));
    assert!(!info.spread.is_zero() && run.started >= run.slot + info.spread, "{run:?}, {:?}", info.spread);
    Ok(())
}

pub(crate) async fn a_daemon_catches_up_in_the_order_of_the_slots(world: &World) -> Result<()> {
    let client = world.client().await;
    let names = [world.name(), world.name()];
    let (first_slot, first_period) = rare_slot_from(unix_seconds() + 10);
    let (second_slot, second_period) = rare_slot_from(first_slot + 10);
    let (events, mut received) = unbounded_channel();
    let start_daemon = || -> Result<JoinSet<()>> {
        let catch_up = CatchUp::default();
        let mut orders = Vec::new();
        for (name, period) in names.iter().zip([first_period, second_period]) {
            let plan = Plan::new(&client, name, Schedule::every(period, None)?, 1, None)?;
            orders.push(Order::new(Arc::new(plan)).with_place(catch_up.join(name)));
        }
        let mut jobs = JoinSet::new();
        for (line, order) in orders.into_iter().enumerate() {
            let lock = client.lock(&names[line]).build()?;
            let events = events.clone();
            let daemon = Daemon::new(move |slot| {
                let (lock, events) = (lock.clone(), events.clone());
                let work = async move |_| {
                    let _ = events.send((line, "starts"));
                    sleep(ms(1_000)).await;
                    let _ = events.send((line, "ends"));
                    None
                };
                async move { run_process(&lock, slot, work).await }
            });
            jobs.spawn(daemon.obey(order));
        }
        Ok(jobs)
    };

    let before_downtime = start_daemon()?;
    for name in &names {
        eventually("the job is stored", async || Ok(client.job(&**name).info().await?.is_some())).await?;
    }
    drop(before_downtime);
    sleep(Duration::from_secs(second_slot + 8 - unix_seconds())).await;

    let _daemon = start_daemon()?;
    for expected in [(0, "starts"), (0, "ends"), (1, "starts")] {
        assert_eq!(soon("the lines catch up", received.recv()).await, Some(expected));
    }
    Ok(())
}

fn unix_seconds() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs()
}

/// Finds a second from `earliest` on that is a slot of a period of over an hour, and returns it with that period.
fn rare_slot_from(earliest: u64) -> (u64, Duration) {
    let period_of = |slot: u64| (3_601..1_000_000).find(|period| slot.is_multiple_of(*period) && period % 86_400 != 0);
    (earliest..).find_map(|slot| Some((slot, Duration::from_secs(period_of(slot)?)))).unwrap()
}
