//! Each slot runs once, and everybody can see how it went.

use std::future::pending;
use std::time::{Duration, UNIX_EPOCH};

use futures_util::future::join_all;
use tenure::internals::job::{Plan, Schedule};
use tenure::job::{Job, JobInfo, Outcome, Run, RunResult, Skip};
use tenure::store::{Note, NoteStore};
use tenure::{Client, ErrorKind, Key};

use crate::daemon::{Daemon, run_process};
use crate::support::{Starts, info, minutely, once, schedule, work};
use crate::world::{Fault, World, second, secs, sleep};

#[tokio::test(start_paused = true)]
async fn twenty_machines_with_different_clocks_run_each_of_sixty_slots_once_and_never_early() {
    let (world, log) = (World::new(1), Starts::new());
    let mut firings = Vec::new();
    for ahead in (0..20).map(|n| n * 60 / 19 - 30) {
        let job = world.machine(ahead).0.job("x").every(secs(10));
        for slot in (30..630).step_by(10) {
            let (job, work, env) = (job.clone(), work(&log, 0), world.env.clone());
            firings.push(tokio::spawn(async move {
                sleep((slot - ahead) as u64).await;
                let in_time = |run: Run| {
                    assert!(run.slot() <= UNIX_EPOCH + Duration::from_micros(env.wall()));
                    work(run)
                };
                drop(job.run_once(in_time).await.unwrap());
            }));
        }
    }
    join_all(firings).await.into_iter().for_each(Result::unwrap);
    assert_eq!(log.all(), (30..630).step_by(10).map(|slot| (slot, 1)).collect::<Vec<_>>());
}

#[tokio::test(start_paused = true)]
#[ignore = "ci, weight 4: it needs much CPU time"]
async fn crashes_and_outages_cause_no_overlap_and_no_more_starts_than_attempts() {
    for seed in 0..3 {
        let (world, log) = (World::new(seed), Starts::new());
        let boot = || {
            let (client, link) = world.machine(world.below(61) as i64 - 30);
            (schedule(client.job("x").every(secs(20)).attempts(2).ttl(secs(3)), &log, 0), link)
        };
        let mut machines: Vec<_> = (0..4).map(|_| boot()).collect();
        for _ in 0..300 {
            let machine = &mut machines[world.below(4)];
            match world.below(8) {
                0 => {
                    machine.1.fault(Fault::Hang);
                    std::mem::replace(machine, boot()).0.abort();
                }
                n @ 1..5 => {
                    machine.1.fault([Fault::Refuse, Fault::Hang, Fault::LoseReply, Fault::LoseNoteReply][n - 1])
                }
                _ => machine.1.fault(Fault::None),
            }
            sleep(2).await;
        }
        machines.iter().for_each(|(_, link)| link.fault(Fault::None));
        sleep(50).await;
        let starts = log.all();
        assert!(starts.is_sorted_by(|one, next| one < next), "seed {seed}: {starts:?}");
        assert_eq!(starts.iter().map(|start| start.1).max(), Some(2), "seed {seed}");
        assert!(starts.ends_with(&[(620, 1), (640, 1)]), "seed {seed}: {starts:?}");
        assert!(machines.iter().all(|(task, _)| !task.is_finished()));
        machines.iter().for_each(|(task, _)| task.abort());
    }
}

#[tokio::test(start_paused = true)]
async fn one_machine_wins_an_attempt_even_if_the_lock_fails() {
    let (world, log) = (World::new(1), Starts::new());
    let runs = (0..5).map(|_| async {
        let (client, link) = world.machine(0);
        link.fault(Fault::NoExclusion);
        minutely(&client).run_once(work(&log, 0)).await.unwrap()
    });
    join_all(runs).await;
    assert_eq!(log.all(), [(0, 1)]);
}

#[tokio::test(start_paused = true)]
async fn a_lost_reply_costs_no_attempt_and_a_result_outlasts_an_outage() {
    let (world, log) = (World::new(1), Starts::new());
    let (client, link) = world.machine(0);
    // With its schedule stored, the job's next write is the beginning of the attempt.
    assert_eq!(once(minutely(&client).late(Duration::from_micros(1))).await.unwrap(), Some(Skip::TooLate));
    let faults = async {
        for (fault, time) in [(Fault::LoseNoteReply, 2), (Fault::None, 3), (Fault::Refuse, 10), (Fault::None, 0)] {
            link.fault(fault);
            sleep(time).await;
        }
    };
    let job = minutely(&client);
    assert!(matches!(tokio::join!(faults, job.run_once(work(&log, 0))).1, Ok(Outcome::Succeeded)));
    let run = info(&world).await.last_run.unwrap();
    assert_eq!((run.attempt, run.result, run.duration.unwrap().as_secs()), (1, RunResult::Succeeded, 2 + 5));
}

#[tokio::test(start_paused = true)]
async fn a_new_or_changed_schedule_begins_with_the_next_slot_and_a_restart_catches_up_the_latest() {
    let (world, log) = (World::new(1), Starts::new());
    let run_for = async |time, job: Job| job.run_until(sleep(time), work(&log, 0)).await.unwrap();
    run_for(10, minutely(&world.client())).await;
    run_for(10, minutely(&world.client())).await;
    assert_eq!((log.all(), info(&world).await.next_slot.map(second)), (vec![], Some(60)));
    sleep(180).await;
    assert!(info(&world).await.overdue);
    run_for(1, minutely(&world.client())).await;
    assert_eq!(log.all(), [(180, 1)]);
    assert_eq!(info(&world).await.last_success.map(second), Some(205), "a shutdown lets the run finish");

    // The present slot of the first is before the last run, and that of the second after it.
    for (period, text, next) in [(3_600, "every 1h", 3_600), (100, "every 100s", 300)] {
        run_for(10, world.client().job("x").every(secs(period))).await;
        let JobInfo { schedule, next_slot, last_success, .. } = info(&world).await;
        assert_eq!((&*schedule, next_slot.map(second), last_success.map(second)), (text, Some(next), Some(205)));
    }
    run_for(100, world.client().job("x").every(secs(100))).await;
    assert_eq!(log.all(), [(180, 1), (300, 1)]);
}

#[tokio::test(start_paused = true)]
async fn a_failure_is_tried_again_until_it_succeeds_or_no_attempts_are_left() {
    for (attempts, failures, starts) in [(1, 9, 1), (3, 9, 3), (3, 1, 2)] {
        let (world, log) = (World::new(1), Starts::new());
        minutely(&world.client()).attempts(attempts).run_until(sleep(119), work(&log, failures)).await.unwrap();
        assert_eq!(log.all(), (1..=starts).map(|attempt| (60, attempt)).collect::<Vec<_>>());
        assert_eq!(info(&world).await.has_failed(), failures == 9);
    }
}

#[tokio::test(start_paused = true)]
async fn work_that_loses_its_lock_panics_or_fails_at_length_is_recorded_as_failed() {
    let world = World::new(1);
    let (job, operator) = (minutely(&world.client()).attempts(9), world.client());
    let error = async || info(&world).await.last_run.unwrap().error.unwrap();
    let broken = job.run_once(|_| async {
        operator.break_lock("x").await?;
        pending().await
    });
    assert!(broken.await.unwrap_err().is_lost());
    assert!(job.clone().max_hold(secs(1)).run_once(|_| pending()).await.unwrap_err().is_lost());
    assert!(error().await.contains("max_hold"));
    let long = job.run_once(|_| async { Err("\0é\0\0\0\0".repeat(9_999).into()) }).await;
    assert!(matches!(long, Ok(Outcome::Failed(_))) && error().await.starts_with("\0é"));
    let panicked = tokio::spawn(async move { job.run_once(|_| async { panic!("on purpose") }).await });
    assert!(panicked.await.unwrap_err().is_panic() && error().await.contains("panicked"));
}

#[tokio::test(start_paused = true)]
async fn a_slot_waits_for_the_lock_for_one_period_and_is_skipped_if_it_is_late_or_superseded() {
    let world = World::new(1);
    let job = || minutely(&world.client());
    let by_hand = world.client().lock("x").max_hold(secs(80)).await.unwrap();
    assert!(once(job()).await.unwrap_err().is_timeout());
    assert_eq!(by_hand.held_for().as_secs(), 60);
    assert_eq!(once(job().late(secs(10))).await.unwrap(), Some(Skip::TooLate));
    assert_eq!(once(job().timeout(Duration::ZERO)).await.unwrap(), None);
    assert_eq!(once(job()).await.unwrap(), Some(Skip::Done));
    assert_eq!(once(minutely(&world.machine(-30).0)).await.unwrap(), Some(Skip::Superseded));
}

#[tokio::test(start_paused = true)]
async fn a_job_that_cron_starts_late_in_its_period_is_only_overdue_after_that_time() {
    let world = World::new(1);
    sleep(17 * 60).await;
    once(world.client().job("x").every(secs(3_600))).await.unwrap();
    sleep(64 * 60).await;
    assert!(!info(&world).await.overdue);
    sleep(2 * 60).await;
    assert!(info(&world).await.overdue);
}

#[tokio::test(start_paused = true)]
async fn wrong_clocks_damaged_state_and_a_store_without_notes_are_errors() {
    let world = World::new(1);
    let kind = async |client: Client| once(minutely(&client)).await.unwrap_err().kind();
    assert_eq!(kind(world.machine(400).0).await, ErrorKind::Mismatch);
    assert_eq!(kind(world.machine(-400).0).await, ErrorKind::Mismatch);
    // The memory store has no clock that would refuse this run, which is years after the simulated time.
    once(minutely(&Client::new(world.memory.clone()))).await.unwrap();
    let blocked = once(minutely(&world.client())).await.unwrap_err().to_string();
    assert!(blocked.contains("in the future") && blocked.contains("`tenure jobs forget`"), "{blocked}");

    world.memory.raise(&Key::new("x").unwrap(), &Note::new(u128::MAX, "?").unwrap()).await.unwrap();
    let damaged = once(minutely(&world.client())).await.unwrap_err();
    assert!(damaged.kind() == ErrorKind::Corrupt && damaged.to_string().contains("`tenure jobs forget`"), "{damaged}");
    assert!(info(&world).await.unreadable.is_some());
    world.client().job("x").forget().await.unwrap();
    assert_eq!(once(minutely(&world.client())).await.unwrap(), None);

    for (fault, expected) in [(Fault::NoNotes, ErrorKind::Unsupported), (Fault::Deny, ErrorKind::Denied)] {
        let (client, link) = world.machine(0);
        link.fault(fault);
        assert_eq!(minutely(&client).run(|_| pending()).await.unwrap_err().kind(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn short_refusals_do_not_add_up_if_the_store_serves_the_job_in_between() {
    for (period, fails, is_busy) in [(1, false, false), (1, true, false), (3_600, false, false), (600, false, true)] {
        let world = World::new(1);
        let (client, link) = world.machine(0);
        let _other_machine = world.client().lock(if is_busy { "x" } else { "y" }).await.unwrap();
        let work = async move |_| if fails { Err("on purpose") } else { Ok(()) };
        let job = client.job("x").every(secs(period)).start(work).unwrap();
        sleep(period).await;
        for (fault, time) in [(Fault::None, 30), (Fault::Deny, 40)].repeat(4) {
            link.fault(fault);
            sleep(time).await;
        }
        link.fault(Fault::None);
        job.stop().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_job_outlasts_the_rotation_of_a_password_but_not_its_loss() {
    let (world, log) = (World::new(1), Starts::new());
    let (client, link) = world.machine(0);
    let task = schedule(minutely(&client), &log, 0);
    // The first denial meets the beginning of a run, and the second its end.
    for (fault, time) in
        [(Fault::None, 55), (Fault::Deny, 10), (Fault::None, 237), (Fault::Deny, 10), (Fault::None, 10)]
    {
        link.fault(fault);
        sleep(time).await;
    }
    assert_eq!(log.all(), [60, 120, 180, 240, 300].map(|slot| (slot, 1)));
    assert_eq!(info(&world).await.last_run.unwrap().result, RunResult::Succeeded);
    link.fault(Fault::Deny);
    let ended = tokio::time::timeout(secs(150), task).await.unwrap();
    assert_eq!(ended.unwrap().unwrap_err().kind(), ErrorKind::Denied);
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_during_an_outage_and_a_closed_client_end_a_job_soon() {
    let (world, log, start) = (World::new(1), Starts::new(), tokio::time::Instant::now());
    let (client, link) = world.machine(0);
    let outage = async {
        sleep(62).await;
        link.fault(Fault::Refuse);
    };
    let job = minutely(&client);
    tokio::join!(job.run_until(sleep(63), work(&log, 0)), outage).0.unwrap();
    assert_eq!(start.elapsed().as_secs(), 60 + 5 + 5);

    let client = world.client();
    let task = schedule(client.job("y").every(secs(3_600)), &log, 0);
    sleep(1).await;
    client.close().await;
    let ended = tokio::time::timeout(secs(1), task).await.unwrap();
    assert_eq!(ended.unwrap().unwrap_err().kind(), ErrorKind::Closed);
}

#[tokio::test(start_paused = true)]
async fn a_paused_test_does_not_wake_a_job_in_each_second() {
    let (job, mut polls) = (tenure::testing::builder().build().unwrap().job("x").every(secs(43_200)), 0);
    let mut day = std::pin::pin!(job.run_until(sleep(86_400), |_| async { Ok(()) }));
    let counted = std::future::poll_fn(|context| {
        polls += 1;
        day.as_mut().poll(context)
    });
    counted.await.unwrap();
    assert!(polls < 5_000, "{polls}");
}

/// The machines poll the lock here, as those of `tenure cron` do.
#[tokio::test(start_paused = true)]
async fn the_second_attempt_goes_to_an_idle_machine_and_not_to_the_one_that_has_failed() {
    for length in [1, 7, 33, 100, 101, 102, 103] {
        let (world, log) = (World::new(1), crate::world::Log::new());
        let machine = async |start: u64| {
            sleep(start).await;
            let client = world.client();
            let plan = Plan::new(&client, "x", Schedule::every(secs(300), None).unwrap(), 2, None).unwrap();
            let (lock, log) = (client.lock("x").build().unwrap(), log.clone());
            let launch = move |slot| {
                let (lock, log) = (lock.clone(), log.clone());
                let failing = move |_| async move {
                    log.begin(start);
                    sleep(length).await;
                    Some("disk full")
                };
                async move { run_process(&lock, slot, failing).await }
            };
            Daemon::new(launch).follow(plan).await;
        };
        assert!(tokio::time::timeout(secs(550), join_all([machine(0), machine(301)])).await.is_err());
        assert_eq!(log.all(), [0, 301], "runs of {length} s");
    }
}

/// The command prints this error.
#[tokio::test(start_paused = true)]
async fn a_break_before_the_attempt_has_begun_keeps_the_text_of_its_error() {
    let world = World::new(1);
    let (client, link) = world.machine(0);
    link.delay(secs(1));
    let run = tokio::spawn(once(minutely(&client)));
    while world.client().break_lock("x").await.unwrap().is_empty() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let error = run.await.unwrap().unwrap_err();
    assert_eq!(error.to_string(), "the lock \"x\" is no longer held: the store no longer lists this holder");
}
