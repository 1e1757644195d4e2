//! Stopping a running job, its stored output, and its alerts.

use std::cell::Cell;
use std::future::pending;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use futures_util::future::join;
use tenure::internals::job::{Attempt, AttemptEnd, Log, MAX_LOG, Plan, Schedule, Slot, break_with_cause, read_log};
use tenure::job::{AlertEvent, Job, Outcome, Run, RunInfo, RunResult, Skip, Stopped};
use tenure::store::Note;
use tenure::{Client, Guard, Result};
use tokio::sync::Notify;

use crate::checks::jobs::{RARELY, rare_job};
use crate::daemon::begin_if_due;
use crate::world::{LONG, World, eventually, is_free, ms, soon};

type Alerts = Arc<Mutex<Vec<(AlertEvent, String)>>>;

fn with_alerts(job: Job, alerts: &Alerts) -> Job {
    let alerts = alerts.clone();
    job.on_alert(async move |alert| {
        alerts.lock().unwrap().push((alert.event, alert.cause));
        Ok::<_, tenure::WorkError>(())
    })
}

async fn last_run(client: &Client, name: &str) -> Result<RunInfo> {
    Ok(client.job(name).info().await?.and_then(|job| job.last_run).expect("it has run"))
}

pub(crate) async fn a_stop_ends_one_attempt_under_its_lock_and_allows_no_other(world: &World) -> Result<()> {
    let (ours, theirs, name) = world.pair().await;
    let (alerts, began, was_locked) = (Alerts::default(), Notify::new(), Cell::new(false));
    let job = |client| with_alerts(rare_job(client, &name).attempts(3), &alerts);
    let work = async |run: Run| {
        began.notify_one();
        run.stopping().await;
        was_locked.set(run.is_held() && !is_free(&theirs, &name).await?);
        Ok(())
    };
    let stop = async {
        began.notified().await;
        theirs.job(&*name).stop_run(None, LONG).await
    };
    let (outcome, stopped) = soon("the attempt stops", join(job(&ours).run_once(work), stop)).await;

    let Stopped::Stopped(run) = stopped? else { panic!("it was not stopped") };
    let stopper = format!(":{} (", std::process::id());
    assert!(run.cause().is_some_and(|cause| cause.starts_with("stopped by ") && cause.contains(&stopper)), "{run:?}");
    assert!(matches!(outcome?, Outcome::Failed(_)) && was_locked.get());
    assert!(matches!(job(&theirs).run_once(async |_| Ok(())).await?, Outcome::Skipped(Skip::NoAttemptsLeft)));

    theirs.job(&*name).retry().await?;
    let late_request = async |retry: Run| {
        let stopped = theirs.job(&*name).stop_run(Some(run.fence), None).await?;
        assert!(matches!(stopped, Stopped::OtherAttempt(_)), "{stopped:?}");
        assert_eq!(last_run(&theirs, &name).await?.stop_requested_by, None);
        assert_eq!(retry.attempt(), 2);
        Ok(())
    };
    assert!(matches!(job(&ours).run_once(late_request).await?, Outcome::Succeeded));
    assert_eq!(*alerts.lock().unwrap(), []);
    Ok(())
}

pub(crate) async fn a_stop_reports_work_that_had_to_be_cancelled(world: &World) -> Result<()> {
    let (ours, theirs, name) = world.pair().await;
    let began = Notify::new();
    let work = async |_| {
        began.notify_one();
        pending().await
    };
    let stop = async {
        began.notified().await;
        theirs.job(&*name).stop_run(None, Duration::ZERO).await
    };
    let (outcome, stopped) = soon("the attempt stops", join(rare_job(&ours, &name).run_once(work), stop)).await;

    let stopped = stopped?;
    assert!(matches!(stopped, Stopped::Cancelled(_)) && stopped.is_final(), "{stopped:?}");
    assert!(matches!(outcome?, Outcome::Failed(_)));
    Ok(())
}

pub(crate) async fn work_that_blocks_its_task_is_reported_as_slow_and_sees_a_stop(world: &World) -> Result<()> {
    let (ours, theirs, name) = world.pair().await;
    let (alerts, (give_up, gave_up)) = (Alerts::default(), mpsc::channel::<()>());
    let job = with_alerts(rare_job(&ours, &name).warn_after(ms(300)), &alerts);
    let work = async move |run: Run| {
        while !run.is_stopping() && gave_up.recv_timeout(ms(20)) == Err(RecvTimeoutError::Timeout) {}
        Ok(())
    };
    // Some stores are tied to the runtime that opened them, so the job stays in ours, but on a thread of its own.
    let runtime = tokio::runtime::Handle::current();
    let running = tokio::task::spawn_blocking(move || runtime.block_on(job.run_once(work)));

    eventually("it is reported", async || Ok(!alerts.lock().unwrap().is_empty())).await?;
    let stopped = soon("the attempt stops", theirs.job(&*name).stop_run(None, LONG)).await?;
    drop(give_up);
    assert!(matches!(stopped, Stopped::Stopped(_)), "{stopped:?}");
    assert!(matches!(running.await.unwrap()?, Outcome::Failed(_)));
    assert_eq!(alerts.lock().unwrap()[0].0, AlertEvent::Slow);
    Ok(())
}

pub(crate) async fn a_stop_is_not_final_between_attempts_or_after_a_break(world: &World) -> Result<()> {
    let (ours, theirs, name) = world.pair().await;
    let (alerts, operator) = (Alerts::default(), theirs.job(&*name));
    let job = |client| rare_job(client, &name).attempts(3);
    let outcome = with_alerts(job(&ours), &alerts).run_once(async |_| Err("disk full".into())).await?;
    assert!(matches!(outcome, Outcome::Failed(_)));
    assert!(matches!(operator.stop_run(None, None).await?, Stopped::BetweenAttempts(_)));

    // This attempt is never polled again, like one that hangs.
    let (began, hanging) = (Notify::new(), job(&ours));
    let mut hung = Box::pin(hanging.run_once(async |_| {
        began.notify_one();
        pending().await
    }));
    tokio::select! {
        outcome = &mut hung => panic!("{outcome:?}"),
        () = began.notified() => {}
    }
    assert_eq!(break_with_cause(&theirs, &name, None).await?.len(), 1);
    let Stopped::LockLost(run) = operator.stop_run(None, None).await? else { panic!("the lock is lost") };
    let cause = run.cause().unwrap().to_owned();
    assert!(cause.starts_with("lock broken by "), "{cause}");

    let third = with_alerts(job(&theirs), &alerts);
    let check_cause = async |_| {
        assert_eq!(operator.info().await?.unwrap().previous_failure.as_ref(), Some(&cause));
        Ok(())
    };
    assert!(matches!(soon("the next attempt", third.run_once(check_cause)).await?, Outcome::Succeeded));
    assert_eq!(operator.history().await?.unwrap().runs[1].cause(), Some(&*cause));
    assert_eq!(
        *alerts.lock().unwrap(),
        [(AlertEvent::Failed, "disk full".to_owned()), (AlertEvent::Interrupted, cause)]
    );
    Ok(())
}

pub(crate) async fn a_slow_attempt_raises_one_alert_on_any_machine_and_keeps_running(world: &World) -> Result<()> {
    let (ours, theirs, name) = world.pair().await;
    let (alerts, began, finish) = (Alerts::default(), Notify::new(), Notify::new());
    let job = |client| rare_job(client, &name).warn_after(ms(300));
    let work = async |_| {
        began.notify_one();
        finish.notified().await;
        Ok(())
    };
    let standby = async {
        began.notified().await;
        eventually("it is slow", async || Ok(theirs.job(&*name).info().await?.unwrap().is_slow())).await?;
        for _ in 0..2 {
            let outcome = with_alerts(job(&theirs), &alerts).run_once(async |_| Ok(())).await?;
            assert!(matches!(outcome, Outcome::Skipped(Skip::NoAttemptsLeft)));
        }
        let run = last_run(&theirs, &name).await?;
        finish.notify_one();
        Ok::<_, tenure::Error>(run)
    };
    let (outcome, run) = soon("both end", join(job(&ours).run_once(work), standby)).await;

    assert_eq!(run?.result, RunResult::Running);
    assert!(matches!(outcome?, Outcome::Succeeded));
    let events: Vec<AlertEvent> = alerts.lock().unwrap().iter().map(|(event, _)| *event).collect();
    assert_eq!(events, [AlertEvent::Slow]);
    assert!(!theirs.job(&*name).info().await?.unwrap().is_slow());
    Ok(())
}

/// Starts an attempt as the CLI does.
async fn begin(client: &Client, name: &str, plan: &Arc<Plan>) -> Result<(Guard, Box<Attempt>)> {
    let mut slot = Slot::of_caller(plan, SystemTime::now(), SystemTime::now(), Duration::ZERO).await?;
    assert!(slot.check(Duration::ZERO, drop).await?.is_none());
    let guard = client.lock(name).await?;
    let attempt = begin_if_due(&mut slot, &guard).await?.expect("an attempt is due");
    Ok((guard, attempt))
}

pub(crate) async fn output_is_stored_until_no_command_can_show_it(world: &World) -> Result<()> {
    let (ours, theirs, name) = world.pair().await;
    let plan = Arc::new(Plan::new(&ours, &name, Schedule::every(RARELY, None)?, 9, None)?.with_logs(true));
    let flood: Vec<u8> = (0..=u8::MAX).cycle().take(MAX_LOG).collect();
    let log = Log { tail: flood.clone().into(), printed: 1 << 40, is_final: false };
    let limit = match theirs.store().capabilities().kind {
        "redlock" | "ring" => Note::MAX,
        "kubernetes" => 4_096,
        _ => 16_384,
    };
    let expected = Log { tail: flood[MAX_LOG - limit..].to_vec().into(), ..log.clone() };

    // The first attempt dies, and the second one succeeds.
    let (guard, attempt) = begin(&ours, &name, &plan).await?;
    attempt.log_writer().unwrap().write_if_due(log.clone()).await?;
    assert_eq!(read_log(&theirs, &name, &last_run(&theirs, &name).await?).await?, Some(expected.clone()));
    guard.release().await?;
    let (guard, mut attempt) = begin(&ours, &name, &plan).await?;
    let writer = attempt.log_writer().unwrap();
    attempt.record_end(&AttemptEnd::default()).await?;
    writer.finish(Some(log), true).await?;
    guard.release().await?;

    let runs = theirs.job(&*name).history().await?.unwrap().runs;
    let stored = async || {
        Ok::<_, tenure::Error>([read_log(&theirs, &name, &runs[0]).await?, read_log(&theirs, &name, &runs[1]).await?])
    };
    assert_eq!(stored().await?, [Some(Log { is_final: true, ..expected.clone() }), Some(expected.clone())]);

    // These attempts keep no output, but still delete what they replace.
    for (result, left) in [(Ok(()), [None, Some(expected)]), (Err("disk full"), [None, None])] {
        ours.job(&*name).retry().await?;
        let _ = rare_job(&ours, &name).run_once(async |_| Ok(result?)).await?;
        assert_eq!(stored().await?, left);
    }
    Ok(())
}

fn log_of(text: &'static str) -> Log {
    Log { tail: text.into(), printed: text.len() as u64, is_final: false }
}

pub(crate) async fn a_redrawn_line_replaces_its_earlier_state(world: &World) -> Result<()> {
    let (ours, theirs, name) = world.pair().await;
    let plan = Arc::new(Plan::new(&ours, &name, Schedule::every(RARELY, None)?, 1, None)?.with_logs(true));
    let (_guard, attempt) = begin(&ours, &name, &plan).await?;
    let run = last_run(&theirs, &name).await?;
    let mut writer = attempt.log_writer().unwrap();
    for state in ["10 left", "11 left", "9 left", "9 left\n"] {
        writer.write_if_due(log_of(state)).await?;
        assert_eq!(read_log(&theirs, &name, &run).await?, Some(log_of(state)));
    }
    Ok(())
}

pub(crate) async fn forgotten_output_never_comes_back(world: &World) -> Result<()> {
    let (ours, theirs, name) = world.pair().await;
    let plan = Arc::new(Plan::new(&ours, &name, Schedule::every(RARELY, None)?, 1, None)?.with_logs(true));
    let (_guard, mut attempt) = begin(&ours, &name, &plan).await?;
    let mut writer = attempt.log_writer().unwrap();
    writer.write_if_due(log_of("secret")).await?;
    theirs.job(&*name).forget().await?;

    // A scheduler stores the job again.
    let slot = Slot::of_caller(&plan, SystemTime::now(), SystemTime::now(), Duration::ZERO).await?;
    slot.check(Duration::ZERO, drop).await?;
    attempt.record_end(&AttemptEnd { output: Some("secret".to_owned()), ..AttemptEnd::failure("exit code 1") }).await?;
    writer.finish(Some(log_of("secret")), false).await?;

    let failure = theirs.job(&*name).history().await?.unwrap().last_failure.unwrap();
    assert_eq!((read_log(&theirs, &name, &failure).await?, failure.output), (None, None));
    Ok(())
}
