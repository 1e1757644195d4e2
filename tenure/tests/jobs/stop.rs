//! An operator stops an attempt.

use std::future::pending;
use std::time::Duration;

use futures_util::future::join;
use serde_json::{Value, json};
use tenure::internals::job::{Requested, request_stop};
use tenure::job::{AlertEvent, Job, Outcome, Run, RunResult, Skip, Stopped, WorkError};
use tenure::store::Note;
use tenure::{ErrorKind, Key};
use tokio::time::Instant;

use crate::log::Warnings;
use crate::support::{Calls, Starts, alerting, fail, history, info, once, schedule, seeds};
use crate::world::{Fault, World, second, secs, sleep};

fn hourly(client: &tenure::Client) -> Job {
    client.job("x").every(secs(3_600)).attempts(5)
}

/// Follows the schedule with work that ignores a stop.
fn hang_on_schedule(job: Job, log: &Starts) -> tenure::job::Started {
    let log = log.clone();
    let work = async move |run: Run| {
        let _runs = log.begin((second(run.slot()), run.attempt()));
        pending::<Result<(), WorkError>>().await
    };
    job.start(work).unwrap()
}

#[tokio::test(start_paused = true)]
async fn work_is_cancelled_after_the_grace_period_and_only_later_slots_run() {
    for (grace, seconds) in [(None, 10), (Some(secs(0)), 0), (Some(secs(90)), 90)] {
        let (world, log, calls) = (World::new(1), Starts::new(), Calls::new());
        let job = || world.client().job("x").every(secs(600)).attempts(5);
        let _machines = [(); 3].map(|()| hang_on_schedule(alerting(job(), &world, &calls), &log));
        sleep(700).await;

        let asked_at = Instant::now();
        let Stopped::Cancelled(run) = job().stop_run(None, grace).await.unwrap() else { panic!() };
        assert!((secs(seconds)..secs(seconds + 6)).contains(&asked_at.elapsed()), "{:?}", asked_at.elapsed());
        assert!(run.cause().unwrap().ends_with("(the work was cancelled)"), "{run:?}");
        assert!(log.running().is_none() && info(&world).await.has_failed());

        sleep(600).await;
        assert_eq!((log.all(), calls.all()), (vec![(600, 1), (1_200, 1)], vec![]));
    }
}

#[tokio::test(start_paused = true)]
async fn many_stops_raise_no_alert_and_hide_no_failure() {
    let (world, log, calls) = (World::new(1), Starts::new(), Calls::new());
    let job = alerting(hourly(&world.client()), &world, &calls);
    let machine = hang_on_schedule(job.clone(), &log);
    sleep(3_610).await;
    for _ in 0..12 {
        assert!(matches!(job.stop_run(None, Duration::ZERO).await.unwrap(), Stopped::Cancelled(_)));
        job.retry().await.unwrap();
        sleep(70).await;
    }
    assert_eq!((log.all().len(), calls.all()), (13, vec![]));

    world.client().break_lock("x").await.unwrap();
    sleep(120).await;
    machine.stop().await.unwrap();
    assert!(matches!(calls.all()[..], [(_, AlertEvent::Failed)]), "{:?}", calls.all());
}

#[tokio::test(start_paused = true)]
async fn a_failure_that_reads_like_a_stop_raises_its_alert() {
    let (world, calls) = (World::new(1), Calls::new());
    let job = alerting(hourly(&world.client()), &world, &calls);
    let _ = job.run_once(async |_| Err("stopped by web1:7 (the work returned)".into())).await.unwrap();
    assert_eq!(calls.all(), [(0, AlertEvent::Failed)]);
}

#[tokio::test(start_paused = true)]
async fn a_second_request_can_only_shorten_the_grace_period() {
    let (world, log) = (World::new(1), Starts::new());
    let _machine = hang_on_schedule(hourly(&world.client()), &log);
    sleep(3_610).await;
    let job = hourly(&world.client());
    let others = async {
        sleep(20).await;
        assert!(info(&world).await.last_run.unwrap().stop_requested_by.is_some());
        assert!(tokio::time::timeout(secs(20), job.stop_run(None, secs(3_000))).await.is_err());
        assert!(log.running().is_some());
        job.stop_run(None, secs(1)).await.unwrap()
    };
    let (first, second_request) = join(job.stop_run(None, secs(600)), others).await;
    assert!(matches!(second_request, Stopped::Cancelled(_)) && first.unwrap() == second_request);
    assert!(second(world.now()) < 3_660);
}

#[tokio::test(start_paused = true)]
async fn a_lock_that_is_lost_during_the_grace_period_is_reported_and_raises_an_alert() {
    let (world, log, calls) = (World::new(1), Starts::new(), Calls::new());
    let _machines = [(); 2].map(|()| hang_on_schedule(alerting(hourly(&world.client()), &world, &calls), &log));
    sleep(3_610).await;
    let break_lock = async {
        sleep(20).await;
        world.client().break_lock("x").await.unwrap();
    };
    let (stopped, ()) = join(hourly(&world.client()).stop_run(None, secs(600)), break_lock).await;
    assert!(matches!(stopped, Ok(Stopped::LockLost(_))), "{stopped:?}");
    sleep(600).await;
    assert_eq!((log.all().len(), calls.all().len()), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn a_request_that_gets_no_response_times_out_and_stays_in_effect() {
    let world = World::new(1);
    let (client, link) = world.machine(0);
    let (job, operator) = (hourly(&client).ttl(secs(600)), hourly(&world.client()));
    let stop = async {
        sleep(1).await;
        link.fault(Fault::Refuse);
        let error = operator.stop_run(None, None).await.unwrap_err();
        assert!(error.kind() == ErrorKind::Timeout && error.to_string().contains("may still be running"), "{error}");
        link.fault(Fault::None);
    };
    let work = async |run: Run| {
        run.stopping().await;
        assert!(run.is_stopping());
        Err("cleaned up".into())
    };
    let (outcome, ()) = join(job.run_once(work), stop).await;
    assert!(matches!(outcome, Ok(Outcome::Failed(cause)) if cause.to_string().ends_with("(cleaned up)")));
}

#[tokio::test(start_paused = true)]
async fn bad_requests_change_nothing() {
    let world = World::new(1);
    let job = hourly(&world.client());
    assert_eq!(job.stop_run(None, None).await.unwrap_err().kind(), ErrorKind::Invalid);
    assert!(job.info().await.unwrap().is_none());

    once(job.clone()).await.unwrap();
    assert_eq!(job.stop_run(None, secs(86_401)).await.unwrap_err().kind(), ErrorKind::Invalid);
    assert_eq!(job.stop_run(None, None).await.unwrap(), Stopped::NotRunning);
    let _guard = world.client().lock("x").await.unwrap();
    assert_eq!(job.stop_run(None, None).await.unwrap_err().kind(), ErrorKind::Timeout);
}

#[tokio::test(start_paused = true)]
async fn reads_are_five_seconds_apart_even_in_an_outage() {
    let world = World::new(1);
    let (client, link) = world.machine(0);
    let requests_within = async |seconds| {
        let before = link.requests();
        sleep(seconds).await;
        link.requests() - before
    };
    let work = async |_| {
        sleep(1).await;
        assert_eq!(requests_within(3).await, 0);
        assert_eq!(requests_within(60).await, 12);
        link.fault(Fault::Refuse);
        assert_eq!(requests_within(200).await, 40);
        link.fault(Fault::Hang);
        assert_eq!(requests_within(240).await, 4, "an unanswered read is awaited");
        link.fault(Fault::None);
        Ok(())
    };
    assert!(matches!(hourly(&client).ttl(secs(3_000)).run_once(work).await, Ok(Outcome::Succeeded)));
}

#[tokio::test(start_paused = true)]
async fn the_running_jobs_of_a_scheduler_share_one_poll() {
    let world = World::new(1);
    let (client, link) = world.machine(0);
    let job = |number: u32| client.job(format!("job{number}")).every(secs(3_600)).ttl(secs(3_000));
    let _jobs: Vec<_> = (0..20).map(|number| hang_on_schedule(job(number), &Starts::new())).collect();
    sleep(3_700).await;
    let before = link.requests();
    sleep(60).await;
    assert_eq!(link.requests() - before, 12 + 20, "the shared note, and each job once");
}

#[tokio::test(start_paused = true)]
async fn an_outage_adds_no_reads_to_the_running_jobs_of_a_scheduler_and_they_hear_a_stop_afterwards() {
    let world = World::new(1);
    let (client, link) = world.machine(0);
    let job = |number: u32| client.job(format!("job{number}")).every(secs(3_600)).ttl(secs(3_000));
    let _jobs: Vec<_> = (0..20).map(|number| hang_on_schedule(job(number), &Starts::new())).collect();
    sleep(3_700).await;
    link.fault(Fault::Refuse);
    sleep(120).await;
    let before = link.requests();
    sleep(60).await;
    assert_eq!(link.requests() - before, 12 + 20, "the shared note, and each job once");

    link.fault(Fault::None);
    let stopped = world.client().job("job7").stop_run(None, Duration::ZERO).await.unwrap();
    assert!(matches!(stopped, Stopped::Cancelled(_)), "{stopped:?}");
}

#[tokio::test(start_paused = true)]
async fn a_stop_announces_an_earlier_request_that_the_attempt_has_not_heard() {
    let world = World::new(1);
    let _machine = hang_on_schedule(hourly(&world.client()), &Starts::new());
    sleep(3_610).await;
    // The first operator was cut off between storing the request and announcing it.
    edit_state(&world, |state| state["run"]["stop"] = json!({ "by": "first", "grace_ms": 0 })).await;

    let stopped = hourly(&world.client()).stop_run(None, None).await.unwrap();
    assert!(matches!(stopped, Stopped::Cancelled(_)), "{stopped:?}");
}

/// The work ends at about the time when the request is accepted, over a slow link.
#[test]
fn a_final_outcome_means_that_no_attempt_follows() {
    seeds(150, async |seed| {
        let (world, log) = (World::new(seed), Starts::new());
        let (lasts, succeeds) = (Duration::from_millis(4_000 + world.below(2_500) as u64), world.below(2) == 0);
        let machine = async || {
            let (client, link) = world.machine(0);
            link.fault(Fault::Delay(world.below(300) as u64));
            let work = async |run: Run| {
                let _runs = log.begin((second(run.slot()), run.attempt()));
                tokio::time::sleep(lasts).await;
                if succeeds { Ok(()) } else { Err("no luck".into()) }
            };
            hourly(&client).run_once(work).await.unwrap()
        };
        let stop = async {
            while log.running().is_none() {
                sleep(1).await;
            }
            hourly(&world.client()).stop_run(None, None).await.unwrap()
        };
        let (_, stopped) = join(machine(), stop).await;

        let run = history(&world).await.runs.remove(0);
        assert_ne!(run.result, RunResult::Interrupted);
        let is_last = matches!(machine().await, Outcome::Skipped(Skip::Done | Skip::NoAttemptsLeft));
        assert_eq!((stopped.is_final(), stopped.run()), (is_last, Some(&run)));
    });
}

#[tokio::test(start_paused = true)]
async fn an_attempt_that_has_recorded_the_loss_of_its_lock_may_still_be_running() {
    let world = World::new(1);
    let job = world.client().job("x").every(secs(3_600));
    let break_own_lock = async |_| {
        world.client().break_lock("x").await?;
        pending().await
    };
    assert!(job.run_once(break_own_lock).await.unwrap_err().is_lost());
    assert!(matches!(job.stop_run(None, None).await.unwrap(), Stopped::LockLost(_)));
}

/// Removes a field from the job's state, as a client of an earlier release does when it writes the state.
async fn drop_field(world: &World, parent: &str, field: &str) {
    edit_state(world, |state| {
        state.pointer_mut(parent).unwrap().as_object_mut().unwrap().remove(field).unwrap();
    })
    .await;
}

async fn edit_state(world: &World, edit: impl FnOnce(&mut Value)) {
    let (client, key) = (world.client(), Key::new("x").unwrap());
    let notes = client.store().note_store().unwrap();
    let note = notes.get(&key).await.unwrap().unwrap();
    let mut state: Value = serde_json::from_slice(&note.value).unwrap();
    edit(&mut state);
    state["revision"] = (state["revision"].as_u64().unwrap() + 1).into();
    notes.raise(&key, &Note::new(note.version + 1, state.to_string()).unwrap()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn the_wording_of_a_cause_only_implies_leftovers_in_a_record_without_the_field() {
    let world = World::new(1);
    let job = hourly(&world.client()).attempts(1);
    fail(job.clone(), "the step failed: exit code 1; its remaining processes kept the lock").await;
    assert_eq!(job.stop_run(None, None).await.unwrap(), Stopped::NotRunning);

    drop_field(&world, "/run", "leftovers").await;
    assert!(matches!(job.stop_run(None, None).await.unwrap(), Stopped::LockLost(_)));
}

#[tokio::test(start_paused = true)]
async fn a_retried_slot_from_before_the_schedule_gets_the_attempts_that_its_record_promises() {
    for (late, attempts) in [(3_600, 5), (10, 1)] {
        let (world, log) = (World::new(1), Starts::new());
        let job = || hourly(&world.client()).late(secs(late));
        let _machines = [(); 2].map(|()| schedule(job(), &log, u32::MAX));
        sleep(30).await;
        job().retry().await.unwrap();
        sleep(600).await;
        assert_eq!(log.all(), Vec::from_iter((1..=attempts).map(|attempt| (0, attempt))));
        assert_eq!(job().stop_run(None, None).await.unwrap(), Stopped::NotRunning);
    }
}

#[tokio::test(start_paused = true)]
async fn an_attempt_that_fails_before_it_hears_of_a_stop_announces_no_next_attempt() {
    let (world, (warnings, _guard)) = (World::new(1), Warnings::collect());
    let job = hourly(&world.client());
    let work = async |_| {
        sleep(2).await;
        Err("disk full".into())
    };
    let stop = async {
        sleep(1).await;
        job.stop_run(None, None).await.unwrap()
    };
    let (_, stopped) = join(job.run_once(work), stop).await;
    assert!(stopped.is_final(), "{stopped:?}");
    assert_eq!(warnings.with("the job failed"), ["the job failed, and has no attempts left"]);
}

#[tokio::test(start_paused = true)]
async fn a_stop_knows_whether_the_work_returned_even_after_the_next_slot_has_started() {
    for (returns, is_field_dropped) in [(true, false), (false, false), (false, true)] {
        let world = World::new(1);
        let job = world.client().job("x").every(secs(60));
        let work = async move |run: Run| {
            run.stopping().await;
            if returns { Err("the work was cancelled") } else { pending().await }
        };
        let _machine = job.start(work).unwrap();
        sleep(130).await;

        let request = request_stop(&world.client(), "x", None, Some(secs(1))).await.unwrap();
        let Requested::Pending(request) = request else { panic!("{request:?}") };
        sleep(10).await;
        assert_eq!(info(&world).await.last_run.unwrap().result, RunResult::Running);
        if is_field_dropped {
            drop_field(&world, "", "last_stop").await;
        }
        match request.wait().await.unwrap() {
            Stopped::Stopped(_) => assert!(returns),
            Stopped::Cancelled(_) => assert!(!returns),
            other => panic!("{other:?}"),
        }
    }
}
