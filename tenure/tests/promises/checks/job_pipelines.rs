//! Jobs that run after others, and reruns.

use std::time::Duration;

use futures_util::future::join;
use tenure::job::{Outcome, Run, WorkError};
use tenure::{ErrorKind, Result};
use tokio::sync::mpsc::unbounded_channel;

use crate::checks::jobs::{RARELY, rare_job};
use crate::world::{World, eventually, soon};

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
        tokio::time::sleep(Duration::from_secs(1)).await;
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
