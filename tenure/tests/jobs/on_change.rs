//! A program's callback for a job that starts failing, and that recovers.

use std::future::pending;
use std::ops::Range;

use tenure::Client;
use tenure::internals::job::{Plan, Recipient, Schedule};
use tenure::job::AlertEvent::{self, Failing, Recovered};
use tenure::job::{Alert, Job, Run, Started, WorkError};
use tokio::time::timeout;

use crate::support::{Calls, alerting, fail, minutely, notes_of_jobs, once};
use crate::world::{Fault, Log, World, second, secs, sleep};

const ALWAYS: Range<u64> = 0..u64::MAX;
const NEVER: Range<u64> = 0..0;

fn hourly(client: &Client) -> Job {
    client.job("x").every(secs(3_600))
}

/// Gives the job a callback that logs its start, and then behaves like `hook`.
fn with_hook<F>(job: Job, world: &World, calls: &Calls, hook: impl Fn(Alert) -> F + Clone + Send + 'static) -> Job
where
    F: Future<Output = Result<(), WorkError>> + Send,
{
    let (world, calls) = (world.clone(), calls.clone());
    job.on_change(async move |change: Alert| {
        let _is_running = calls.begin((second(world.now()), change.event));
        let call = hook(change);
        call.await
    })
}

fn watched(job: Job, world: &World, calls: &Calls) -> Job {
    with_hook(job, world, calls, |_| async { Ok(()) })
}

/// Follows the schedule with work of 5 s, which fails in the `bad` slots.
fn start(job: Job, bad: Range<u64>) -> Started {
    let work = async move |run: Run| {
        sleep(5).await;
        if bad.contains(&second(run.slot())) { Err("disk full") } else { Ok(()) }
    };
    job.start(work).unwrap()
}

fn events(calls: &Calls) -> Vec<AlertEvent> {
    calls.all().into_iter().map(|(_, event)| event).collect()
}

#[tokio::test(start_paused = true)]
async fn twelve_failures_on_three_machines_are_one_incident_and_twelve_alerts() {
    let (world, calls, alerts) = (World::new(1), Calls::new(), Calls::new());
    let job = || alerting(watched(minutely(&world.client()), &world, &calls), &world, &alerts);
    let _machines = [(); 3].map(|()| start(job(), 120..840));
    sleep(1_200).await;
    assert_eq!(calls.all(), [(125, Failing), (845, Recovered)]);
    assert_eq!(events(&alerts), [AlertEvent::Failed; 12]);
}

#[tokio::test(start_paused = true)]
async fn a_slot_that_succeeds_at_its_last_attempt_changes_nothing() {
    let (world, calls) = (World::new(1), Calls::new());
    let job = watched(minutely(&world.client()).attempts(3), &world, &calls);
    let _machine = job.start(async |run: Run| if run.attempt() < 3 { Err("disk full") } else { Ok(()) }).unwrap();
    sleep(290).await;
    assert_eq!((job.info().await.unwrap().unwrap().last_run.unwrap().attempt, calls.all()), (3, vec![]));
}

#[tokio::test(start_paused = true)]
async fn a_slot_fails_for_good_when_late_or_a_pause_rules_out_its_next_attempt() {
    for (late, is_paused, failing_at) in [(600, false, 4_200), (9_000, true, 7_200)] {
        let (world, calls) = (World::new(1), Calls::new());
        let job = hourly(&world.client()).attempts(3).attempt_delay(secs(1_000)).late(secs(late));
        let _machine = start(watched(job.clone(), &world, &calls), ALWAYS);
        sleep(3_610).await;
        if is_paused {
            job.pause("", None).await.unwrap();
        }
        sleep(4_000).await;
        assert_eq!(calls.all(), [(failing_at, Failing)]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_slot_that_ran_out_of_time_is_reported_although_the_next_one_has_attempts_left() {
    let (world, seen) = (World::new(1), Log::new());
    let job = minutely(&world.client()).attempts(3);
    fail(job.clone(), "first slot").await;
    sleep(60).await;
    fail(job.clone(), "second slot").await;

    let log = seen.clone();
    let job = job.attempt_delay(secs(30)).timeout(secs(1)).on_change(async move |change: Alert| {
        log.begin((change.event, second(change.slot), change.attempt, change.attempts, change.cause));
        Ok::<_, WorkError>(())
    });
    assert!(once(job).await.unwrap_err().is_timeout());
    assert_eq!(seen.all(), [(Failing, 0, 1, 3, "first slot".to_owned())]);
}

#[tokio::test(start_paused = true)]
async fn a_missed_slot_or_a_crash_opens_an_incident_that_only_a_success_resolves() {
    let (world, calls) = (World::new(1), Calls::new());
    let client = world.client();
    let job = watched(minutely(&client), &world, &calls);
    let machine = start(job.clone(), NEVER);
    sleep(70).await;
    let holder = client.lock("x").await.unwrap();
    sleep(130).await;
    holder.release().await.unwrap();
    sleep(20).await;
    assert_eq!(calls.all(), [(180, Failing), (205, Recovered)]);

    machine.stop().await.unwrap();
    sleep(20).await;
    assert!(timeout(secs(1), minutely(&client).run_once(async |_| pending().await)).await.is_err());
    sleep(1).await;
    let _machine = start(job, NEVER);
    sleep(100).await;
    // A scheduler that has just started can't tell whether an outage has kept the attempt from recording its result.
    assert_eq!(calls.all()[2..], [(242 + 15, Failing), (305, Recovered)]);
}

#[tokio::test(start_paused = true)]
async fn a_failed_report_is_retried_for_as_long_as_it_is_true_and_never_afterwards() {
    let (world, calls) = (World::new(1), Calls::new());
    let hook = |change: Alert| async move { if change.event == Failing { Err("no pager".into()) } else { Ok(()) } };
    let _machine = start(with_hook(hourly(&world.client()), &world, &calls, hook), 3_600..7_200);
    sleep(8_500).await;
    let mut expected = [3_605, 3_625, 3_670, 3_865, 4_780, 5_695, 6_610].map(|at| (at, Failing)).to_vec();
    expected.push((7_205, Recovered));
    assert_eq!(calls.all(), expected);
}

#[tokio::test(start_paused = true)]
async fn another_machine_repeats_a_report_whose_machine_has_died() {
    let (world, calls) = (World::new(1), Calls::new());
    let dying = with_hook(hourly(&world.client()), &world, &calls, |_| pending());
    assert!(timeout(secs(1), fail(dying, "disk full")).await.is_err());
    let _standby = start(watched(hourly(&world.client()), &world, &calls), NEVER);
    sleep(3_000).await;
    assert!(matches!(calls.all()[..], [(0, Failing), (75 | 76, Failing)]), "{:?}", calls.all());
}

#[tokio::test(start_paused = true)]
async fn a_report_is_not_repeated_because_the_store_was_down_when_it_ended() {
    let (world, calls) = (World::new(1), Calls::new());
    let (client, link) = world.machine(0);
    let slow = |_| async {
        sleep(10).await;
        Ok(())
    };
    let _machine = start(with_hook(hourly(&client), &world, &calls, slow), ALWAYS);
    sleep(3_610).await;
    link.fault(Fault::Refuse);
    sleep(200).await;
    link.fault(Fault::None);
    sleep(2_000).await;
    assert_eq!(calls.all(), [(3_605, Failing)]);
}

#[tokio::test(start_paused = true)]
async fn a_single_run_reports_a_change_through_a_short_outage() {
    for fault in [Fault::RefuseWrites, Fault::LoseNoteReply] {
        let (world, calls) = (World::new(1), Calls::new());
        fail(hourly(&world.client()), "disk full").await;
        let (client, link) = world.machine(0);
        link.fault(fault);
        let recover = async {
            sleep(3).await;
            link.fault(Fault::None);
        };
        let (skipped, ()) = tokio::join!(once(watched(hourly(&client), &world, &calls)), recover);
        skipped.unwrap();
        assert_eq!(events(&calls), [Failing], "{fault:?}");
    }
}

/// A machine that is frozen for 200 s between its first claim and its hook.
struct Frozen(World, Calls);

impl Recipient for Frozen {
    async fn report(&self, change: &Alert) -> bool {
        let Self(world, calls) = self;
        if change.event == Failing {
            sleep(200).await;
        }
        calls.begin((second(world.now()), change.event));
        true
    }

    async fn give_up(&self) {
        pending().await
    }
}

#[tokio::test(start_paused = true)]
async fn a_machine_that_was_frozen_past_its_claim_corrects_its_outdated_report() {
    let (world, calls) = (World::new(1), Calls::new());
    let job = hourly(&world.client());
    fail(job.clone(), "disk full").await;
    let plan = Plan::new(&world.client(), "x", Schedule::every(secs(3_600), None).unwrap(), 1, None).unwrap();
    let (plan, frozen) = (plan.with_change_hook(true), Frozen(world.clone(), calls.clone()));
    let recover = async {
        sleep(100).await;
        job.retry().await.unwrap();
        once(job.clone()).await.unwrap();
        once(watched(job.clone(), &world, &calls)).await.unwrap();
    };
    tokio::join!(plan.alerts().deliver(&frozen), recover);
    assert_eq!(calls.all(), [(100, Recovered), (200, Failing), (200, Recovered)]);
}

#[tokio::test(start_paused = true)]
async fn stops_pauses_and_failed_triggers_neither_open_nor_resolve_an_incident() {
    for is_failing in [false, true] {
        let (world, calls) = (World::new(1), Calls::new());
        let job = watched(hourly(&world.client()), &world, &calls);
        if is_failing {
            fail(job.clone(), "disk full").await;
        } else {
            once(job.clone()).await.unwrap();
        }
        let before = calls.all();
        assert_eq!(before.len(), usize::from(is_failing));

        let work = async |run: Run| {
            timeout(secs(100), run.stopping()).await.map_err(|_| "nobody has stopped it")?;
            Ok::<_, WorkError>(())
        };
        let _machine = job.start(work).unwrap();
        sleep(3_610).await;
        assert!(job.stop_run(None, None).await.unwrap().is_final());
        job.trigger().await.unwrap();
        sleep(200).await;
        job.pause("", None).await.unwrap();
        sleep(8_500).await;
        assert_eq!(calls.all(), before);
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_callback_only_hears_of_old_failures_if_no_success_has_followed() {
    for (has_recovered, expected) in [(true, vec![]), (false, vec![Failing])] {
        let (world, calls) = (World::new(1), Calls::new());
        let job = minutely(&world.client());
        for _ in 0..3 {
            sleep(180).await;
            fail(job.clone(), "disk full").await;
        }
        if has_recovered {
            job.retry().await.unwrap();
            once(job.clone()).await.unwrap();
        }
        once(watched(job, &world, &calls)).await.unwrap();
        assert_eq!(events(&calls), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_forgotten_job_leaves_nothing_behind_but_its_open_incident() {
    let (world, calls) = (World::new(1), Calls::new());
    let job = watched(minutely(&world.client()), &world, &calls);
    fail(job.clone(), "disk full").await;
    job.forget().await.unwrap();
    let notes = notes_of_jobs(&world).await;
    assert!(matches!(&notes[..], [only] if only.ends_with(":condition")), "{notes:?}");

    let _machine = start(job.clone(), 60..240);
    sleep(90).await;
    job.forget().await.unwrap();
    sleep(300).await;
    assert_eq!(calls.all(), [(0, Failing), (245, Recovered)]);
}
