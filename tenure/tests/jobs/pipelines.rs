//! Jobs that run after others, reruns of past slots, and spread.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, SystemTime};

use tenure::internals::job::{Plan, Schedule, Slot};
use tenure::job::{Alert, Job, JobInfo, Run, Skip, Started, WorkError};
use tenure::store::{Note, NoteStore};
use tenure::{Client, ErrorKind, Key};
use tokio::time::Instant;

use crate::daemon::{Daemon, run_process};
use crate::support::{fail, once};
use crate::world::{Log, World, second, secs, sleep};

const PERIOD: u64 = 600;

/// Machines that follow schedules, and what they have run and paged.
struct Fleet {
    world: World,
    clients: Vec<Client>,
    /// The job, its slot and the second of each start.
    starts: Log<(String, u64, u64)>,
    pages: Log<String>,
    started: Vec<Started>,
}

impl Fleet {
    fn new(machines: usize) -> Self {
        let world = World::new(1);
        let clients = (0..machines).map(|_| world.client()).collect();
        Self { world, clients, starts: Log::new(), pages: Log::new(), started: Vec::new() }
    }

    /// Schedules a job that works for `seconds`. It fails while the returned flag is set.
    fn add(&mut self, name: &str, seconds: u64, options: impl Fn(Job) -> Job) -> Arc<AtomicBool> {
        let is_broken = Arc::new(AtomicBool::new(false));
        for client in &self.clients {
            let (world, starts, pages) = (self.world.clone(), self.starts.clone(), self.pages.clone());
            let (own_name, is_broken) = (name.to_owned(), is_broken.clone());
            let job = options(client.job(name).every(secs(PERIOD))).on_change(async move |change: Alert| {
                pages.begin(format!("{} {}: {}", change.job, change.reason.as_str(), change.cause));
                Ok::<_, WorkError>(())
            });
            let work = async move |run: Run| {
                starts.begin((own_name, second(run.slot()), second(world.now())));
                sleep(seconds).await;
                if is_broken.load(Relaxed) { Err::<(), WorkError>("no luck".into()) } else { Ok(()) }
            };
            self.started.push(job.start(work).unwrap());
        }
        is_broken
    }

    fn job(&self, name: &str) -> Job {
        self.world.client().job(name)
    }

    async fn info(&self, name: &str) -> JobInfo {
        self.job(name).info().await.unwrap().unwrap()
    }

    /// The slot and the second of each of the job's starts.
    fn starts_of(&self, name: &str) -> Vec<(u64, u64)> {
        self.starts.all().into_iter().filter(|start| start.0 == name).map(|(_, slot, at)| (slot, at)).collect()
    }

    /// The pages without their causes.
    fn pages(&self) -> Vec<String> {
        self.pages.all().iter().map(|page| page.split(':').next().unwrap().to_owned()).collect()
    }

    async fn sleep_until(&self, time: u64) {
        sleep(time - second(self.world.now())).await;
    }

    async fn stop_all(&mut self) {
        for started in self.started.drain(..) {
            started.stop().await.unwrap();
        }
    }

    /// Rewrites the job's state as 0.2.0 does, without the fields that it doesn't know.
    async fn drop_new_fields(&self, name: &str) {
        let key = Key::new(name).unwrap();
        let note = self.world.memory.get(&key).await.unwrap().unwrap();
        let mut state: serde_json::Value = serde_json::from_slice(&note.value).unwrap();
        state.as_object_mut().unwrap().remove("success_slot");
        state["run"].as_object_mut().unwrap().remove("rerun");
        state["revision"] = (state["revision"].as_u64().unwrap() + 1).into();
        self.world.memory.raise(&key, &Note::new(note.version + 1, state.to_string()).unwrap()).await.unwrap();
    }

    fn time(&self, seconds: u64) -> SystemTime {
        let now = self.world.now();
        let start =
            SystemTime::UNIX_EPOCH + secs(now.duration_since(SystemTime::UNIX_EPOCH).unwrap().as_secs() - second(now));
        start + secs(seconds)
    }
}

#[tokio::test(start_paused = true)]
async fn each_job_starts_within_two_seconds_of_its_predecessors_success() {
    let mut fleet = Fleet::new(3);
    fleet.add("report", 5, |job| job.after("extract").after("transform"));
    fleet.add("transform", 20, |job| job.after("extract"));
    fleet.add("extract", 400, |job| job);

    fleet.sleep_until(PERIOD + 390).await;
    let waiting = fleet.info("report").await;
    assert_eq!((waiting.waiting_for.as_deref(), waiting.overdue), (Some("extract"), false));
    assert!(!fleet.world.client().info("report").await.unwrap().is_locked());

    fleet.sleep_until(2 * PERIOD - 1).await;
    let [(PERIOD, transform)] = fleet.starts_of("transform")[..] else { panic!("{:?}", fleet.starts.all()) };
    let [(PERIOD, report)] = fleet.starts_of("report")[..] else { panic!("{:?}", fleet.starts.all()) };
    assert!((PERIOD + 400..=PERIOD + 402).contains(&transform), "{transform}");
    assert!((transform + 20..=transform + 22).contains(&report), "{report}");
    assert_eq!((fleet.info("report").await.waiting_for, fleet.pages()), (None, vec![]));
}

#[tokio::test(start_paused = true)]
async fn a_retry_of_a_failed_predecessor_finishes_the_pipeline() {
    let mut fleet = Fleet::new(2);
    let is_broken = fleet.add("extract", 5, |job| job);
    fleet.add("report", 5, |job| job.after("extract"));
    is_broken.store(true, Relaxed);
    fleet.sleep_until(PERIOD + 450).await;
    assert_eq!((fleet.starts_of("report"), fleet.pages()), (vec![], vec!["extract failed".to_owned()]));

    is_broken.store(false, Relaxed);
    fleet.job("extract").retry().await.unwrap();
    sleep(70).await;
    assert!(matches!(fleet.starts_of("report")[..], [(PERIOD, _)]));
    assert_eq!(fleet.pages(), ["extract failed", "extract succeeded"]);
}

#[tokio::test(start_paused = true)]
async fn a_slot_that_is_lost_by_waiting_pages_and_names_the_predecessor() {
    for (late, lost_at) in [(None, 2 * PERIOD), (Some(secs(100)), PERIOD + 100)] {
        let mut fleet = Fleet::new(2);
        fleet.add("extract", 5, |job| job).store(true, Relaxed);
        fleet.add("report", 5, |job| late.into_iter().fold(job.after("extract"), Job::late));
        fleet.sleep_until(lost_at - 1).await;
        assert_eq!(fleet.pages(), ["extract failed"]);

        sleep(60).await;
        assert_eq!(fleet.pages(), ["extract failed", "report missed"]);
        assert!(fleet.pages.all()[1].contains("waiting for \"extract\""), "{:?}", fleet.pages.all());
        assert_eq!(fleet.starts_of("report"), []);
    }
}

#[tokio::test(start_paused = true)]
async fn a_predecessor_that_does_not_exist_pages_after_five_minutes() {
    let mut fleet = Fleet::new(1);
    fleet.add("report", 5, |job| job.after("extrakt"));
    fleet.sleep_until(PERIOD + 290).await;
    assert_eq!(fleet.pages(), [""; 0]);
    sleep(130).await;
    assert!(fleet.pages.all()[0].contains("\"extrakt\", which is not a job"), "{:?}", fleet.pages.all());
    assert!(fleet.info("report").await.overdue);

    fleet.job("report").retry().await.unwrap();
    sleep(10).await;
    assert_eq!(fleet.pages(), ["report missed", "report succeeded"], "a retry doesn't wait for predecessors");
}

#[tokio::test(start_paused = true)]
async fn a_slot_pairs_with_the_predecessors_latest_slot_even_after_later_failures() {
    let fleet = Fleet::new(1);
    let extract = || fleet.job("extract").every(secs(60));
    let report = || fleet.job("report").every(secs(PERIOD)).after("extract").timeout(secs(5));
    fleet.sleep_until(PERIOD - 30).await;
    once(extract()).await.unwrap();
    fleet.sleep_until(PERIOD).await;
    assert_eq!(once(report()).await.unwrap_err().kind(), ErrorKind::Timeout);

    once(extract()).await.unwrap();
    sleep(60).await;
    fail(extract(), "no luck").await;
    assert_eq!(once(report()).await.unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn many_waiting_jobs_share_one_poll_of_their_predecessor() {
    let mut fleet = Fleet::new(1);
    let (client, link) = fleet.world.machine(0);
    fleet.add("extract", 200, |job| job);
    fleet.clients = vec![client];
    for number in 0..20 {
        fleet.add(&format!("report-{number}"), 1, |job| job.after("extract"));
    }
    fleet.sleep_until(PERIOD + 50).await;
    let before = link.requests();
    sleep(60).await;
    assert!(link.requests() - before < 20 * 20, "{}", link.requests() - before);
    fleet.sleep_until(PERIOD + 203).await;
    assert_eq!(fleet.starts.all().len(), 21);
}

#[tokio::test(start_paused = true)]
async fn invalid_predecessors_and_spreads_are_refused() {
    let job = World::new(1).client().job("x").every(secs(PERIOD));
    for (job, words) in [
        (job.clone().after("x"), "after itself"),
        (job.clone().after(""), "invalid name"),
        (job.spread(secs(60)).late(secs(60)), "shorter spread"),
    ] {
        let error = once(job).await.unwrap_err();
        assert!(error.kind() == ErrorKind::Invalid && error.to_string().contains(words), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_rerun_gets_its_slot_and_only_counts_for_that_one() {
    let mut fleet = Fleet::new(2);
    let is_broken = fleet.add("extract", 1, |job| job);
    fleet.add("report", 1, |job| job.after("extract"));
    fleet.sleep_until(PERIOD + 100).await;
    is_broken.store(true, Relaxed);
    fleet.sleep_until(2 * PERIOD + 100).await;
    is_broken.store(false, Relaxed);

    let run = fleet.job("extract").rerun(fleet.time(PERIOD)).await.unwrap();
    assert_eq!((run.rerun, second(run.slot)), (true, PERIOD));
    sleep(100).await;
    assert_eq!(fleet.starts_of("extract").last().unwrap().0, PERIOD);
    assert_eq!((fleet.starts_of("report").len(), fleet.pages()), (1, vec!["extract failed".to_owned()]));
    assert!(fleet.info("extract").await.has_failed());

    fleet.job("extract").rerun(fleet.time(2 * PERIOD)).await.unwrap();
    sleep(100).await;
    assert_eq!(fleet.starts_of("report").len(), 2);
    assert_eq!(fleet.pages(), ["extract failed", "extract succeeded"]);
    let history = fleet.job("extract").history().await.unwrap().unwrap();
    let runs: Vec<_> = history.runs.iter().map(|run| (second(run.slot), run.rerun)).collect();
    assert_eq!(runs, [(2 * PERIOD, true), (PERIOD, true), (2 * PERIOD, false), (PERIOD, false)]);
}

#[tokio::test(start_paused = true)]
async fn a_rerun_needs_a_past_slot_and_the_error_names_the_nearest() {
    let mut fleet = Fleet::new(1);
    fleet.add("x", 1, |job| job);
    fleet.sleep_until(2 * PERIOD + 10).await;
    for time in [PERIOD + 1, 3 * PERIOD] {
        let error = fleet.job("x").rerun(fleet.time(time)).await.unwrap_err();
        assert!(error.to_string().contains("2025-01-01T00:10:00Z and 2025-01-01T00:20:00Z"), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_spread_delays_each_job_by_its_own_fixed_offset() {
    let mut fleet = Fleet::new(2);
    let names = ["a", "b", "c", "d"];
    for name in names {
        fleet.add(name, 1, |job| job.spread(secs(3_600)));
    }
    fleet.sleep_until(3 * PERIOD - 1).await;

    let mut offsets = BTreeSet::new();
    for name in names {
        let [(PERIOD, first), (_, second)] = fleet.starts_of(name)[..] else { panic!("{:?}", fleet.starts.all()) };
        assert_eq!(second - first, PERIOD);
        assert_eq!(fleet.info(name).await.spread.as_secs(), first - PERIOD);
        offsets.insert(first - PERIOD);
    }
    assert!(offsets.len() == names.len() && offsets.last() < Some(&(PERIOD / 2)), "{offsets:?}");
    assert_eq!(fleet.pages(), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn a_chain_across_machines_moves_on_at_once_after_a_retry() {
    let mut fleet = Fleet::new(1);
    let is_broken = fleet.add("0", 0, |job| job);
    for number in 1..6 {
        fleet.clients = vec![fleet.world.client()];
        fleet.add(&number.to_string(), 0, |job| job.after((number - 1).to_string()));
    }
    is_broken.store(true, Relaxed);
    fleet.sleep_until(PERIOD + 100).await;

    is_broken.store(false, Relaxed);
    fleet.job("0").retry().await.unwrap();
    sleep(3).await;
    assert_eq!(fleet.starts_of("5").len(), 1, "{:?}", fleet.starts.all());
}

#[tokio::test(start_paused = true)]
async fn a_chain_in_one_daemon_moves_on_at_once_even_without_notifications() {
    let world = World::new(1);
    let (client, link) = world.machine(0);
    link.mute();
    let starts = Log::new();
    for number in 0..10 {
        let name = number.to_string();
        let plan = Plan::new(&client, &name, Schedule::every(secs(PERIOD), None).unwrap(), 1, None).unwrap();
        let predecessors: Vec<String> = (number > 0).then(|| (number - 1).to_string()).into_iter().collect();
        let (world, starts) = (world.clone(), starts.clone());
        // Like a real run's process, it has its own client.
        let daemon = Daemon::new(move |slot| {
            let (client, starts, name) = (world.client(), starts.clone(), name.clone());
            async move {
                let plan = Plan::new(&client, &name, Schedule::every(secs(PERIOD), None).unwrap(), 1, None).unwrap();
                let slot = Slot::exact(&Arc::new(plan), slot.time(), Duration::ZERO).await.unwrap();
                let work = async move |_| {
                    starts.begin(number);
                    None
                };
                run_process(&client.lock(name).build().unwrap(), slot, work).await
            }
        });
        tokio::spawn(daemon.follow(plan.after(&predecessors).unwrap()));
    }
    sleep(PERIOD + 1).await;
    assert_eq!(starts.all(), Vec::from_iter(0..10));
}

#[tokio::test(start_paused = true)]
async fn a_trigger_starts_at_once_or_at_the_next_poll_if_its_notification_is_lost() {
    for (is_lost, limit) in [(false, Duration::from_millis(100)), (true, Duration::from_millis(2_300))] {
        let mut fleet = Fleet::new(1);
        fleet.add("x", 0, |job| job);
        let (operator, link) = fleet.world.machine(0);
        if is_lost {
            link.mute();
        }
        for _ in 0..4 {
            tokio::time::sleep(Duration::from_millis(10_700)).await;
            let start = Instant::now();
            operator.job("x").trigger().await.unwrap();
            assert!(start.elapsed() < limit, "{:?}", start.elapsed());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_slot_that_came_due_during_a_successful_run_still_pages_if_it_is_lost_by_waiting() {
    let mut fleet = Fleet::new(1);
    let is_broken = fleet.add("extract", 1, |job| job);
    fleet.add("report", PERIOD + 100, |job| job.after("extract"));
    fleet.sleep_until(PERIOD + 100).await;
    is_broken.store(true, Relaxed);
    fleet.sleep_until(3 * PERIOD + 60).await;
    assert_eq!(fleet.pages(), ["extract failed", "report missed"]);
}

#[tokio::test(start_paused = true)]
async fn an_unused_retry_does_not_let_the_next_slot_skip_its_predecessor() {
    let fleet = Fleet::new(1);
    let report = || fleet.job("report").every(secs(PERIOD)).after("extract").timeout(secs(5));
    once(fleet.job("extract").every(secs(PERIOD))).await.unwrap();
    fail(report(), "no luck").await;
    report().retry().await.unwrap();
    fleet.sleep_until(PERIOD).await;
    assert_eq!(once(report()).await.unwrap_err().kind(), ErrorKind::Timeout);
}

#[tokio::test(start_paused = true)]
async fn an_unreadable_predecessor_is_named_and_is_not_read_in_a_loop() {
    let mut fleet = Fleet::new(1);
    let (client, link) = fleet.world.machine(0);
    fleet.clients = vec![client];
    fleet.world.memory.raise(&Key::new("extract").unwrap(), &Note::new(1, "junk").unwrap()).await.unwrap();
    fleet.add("report", 1, |job| job.after("extract"));
    fleet.add("summary", 1, |job| job.after("extract"));
    fleet.sleep_until(PERIOD + 10).await;
    let before = link.requests();
    sleep(60).await;
    assert!(link.requests() - before < 100, "{}", link.requests() - before);
    sleep(360).await;
    assert!(fleet.pages.all()[0].contains("\"extract\", which cannot be read"), "{:?}", fleet.pages.all());
}

#[tokio::test(start_paused = true)]
async fn a_slot_that_is_still_waiting_cannot_be_rerun() {
    let mut fleet = Fleet::new(1);
    fleet.add("report", 1, |job| job.after("extract"));
    fleet.sleep_until(PERIOD + 10).await;
    let assert_refused = async || {
        let error = fleet.job("report").rerun(fleet.time(PERIOD)).await.unwrap_err();
        assert!(error.kind() == ErrorKind::Invalid && error.to_string().contains("hasn't started"), "{error}");
    };
    assert_refused().await;
    fleet.job("report").pause("repairs", None).await.unwrap();
    sleep(5).await;
    assert_refused().await;
}

#[tokio::test(start_paused = true)]
async fn the_latest_slot_still_counts_as_failed_after_several_reruns_of_an_earlier_one() {
    let mut fleet = Fleet::new(1);
    let is_broken = fleet.add("x", 1, |job| job);
    is_broken.store(true, Relaxed);
    fleet.sleep_until(2 * PERIOD + 10).await;
    is_broken.store(false, Relaxed);
    for round in 0..3 {
        if round == 2 {
            fleet.drop_new_fields("x").await;
        }
        fleet.job("x").rerun(fleet.time(PERIOD)).await.unwrap();
        sleep(10).await;
        assert!(fleet.info("x").await.has_failed());
        assert_eq!(once(fleet.job("x").every(secs(PERIOD))).await.unwrap(), Some(Skip::NoAttemptsLeft));
    }
}

#[tokio::test(start_paused = true)]
async fn a_rerun_releases_the_job_that_needs_its_slot_even_after_later_failures() {
    let mut fleet = Fleet::new(1);
    let is_broken = fleet.add("extract", 1, |job| job.every(secs(60)));
    is_broken.store(true, Relaxed);
    fleet.sleep_until(PERIOD + 70).await;
    is_broken.store(false, Relaxed);
    fleet.job("extract").rerun(fleet.time(PERIOD)).await.unwrap();
    sleep(10).await;
    is_broken.store(true, Relaxed);
    sleep(60).await;
    assert_eq!(once(fleet.job("report").every(secs(PERIOD)).after("extract").timeout(secs(5))).await.unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn a_spread_that_is_added_to_a_stored_job_does_not_make_it_overdue() {
    let period = 12 * PERIOD;
    let mut fleet = Fleet::new(1);
    fleet.add("report", 1, |job| job.every(secs(period)));
    sleep(10).await;
    fleet.stop_all().await;
    fleet.add("report", 1, |job| job.every(secs(period)).spread(secs(period / 2)));

    fleet.sleep_until(period + 400).await;
    assert_eq!(fleet.starts_of("report"), [], "this name's offset is too short for the test");
    assert!(!fleet.info("report").await.overdue);
}

#[tokio::test(start_paused = true)]
async fn a_success_shortly_before_the_end_of_a_slot_is_noticed_without_notifications() {
    let mut fleet = Fleet::new(0);
    for (name, predecessor) in [("a", None), ("b", Some("a")), ("c", Some("b"))] {
        let (client, link) = fleet.world.machine(0);
        link.mute();
        fleet.clients = vec![client];
        fleet.add(name, 20, |job| predecessor.into_iter().fold(job.every(secs(60)), Job::after));
    }
    fleet.sleep_until(239).await;
    assert_eq!(fleet.starts_of("c").len(), 3, "{:?}", fleet.starts.all());
}

#[tokio::test(start_paused = true)]
async fn after_a_predecessor_is_moved_its_last_success_only_counts_if_it_is_recent() {
    // At the second 1,400, the latest slot of the new schedule is 1,280 or 1,350. The last success was for 1,200.
    for (new_period, counts) in [(320, true), (150, false)] {
        let mut fleet = Fleet::new(1);
        fleet.add("extract", 1, |job| job);
        fleet.sleep_until(1_400).await;
        fleet.stop_all().await;
        fleet.add("extract", 1, |job| job.every(secs(new_period)));
        sleep(5).await;
        let report = fleet.job("report").every(secs(100)).after("extract").timeout(secs(5));
        assert_eq!(once(report).await.is_ok(), counts);
    }
}

#[tokio::test(start_paused = true)]
async fn moving_a_failed_predecessor_does_not_release_its_followers() {
    let mut fleet = Fleet::new(1);
    let is_broken = fleet.add("extract", 1, |job| job);
    fleet.sleep_until(PERIOD + 10).await;
    is_broken.store(true, Relaxed);
    fleet.sleep_until(2 * PERIOD + 10).await;
    fleet.stop_all().await;
    fleet.add("extract", 1, |job| job.every(secs(6 * PERIOD)));
    sleep(5).await;
    assert!(once(fleet.job("report").every(secs(100)).after("extract").timeout(secs(5))).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn only_the_latest_run_of_the_paired_slot_or_a_later_success_decides() {
    #[derive(Clone, Copy, Debug)]
    enum Step {
        Retry,
        Trigger,
        RerunPaired,
        RerunEarlier,
    }
    let steps = [Step::Retry, Step::Trigger, Step::RerunPaired, Step::RerunEarlier];
    let first_runs: Vec<_> = steps.into_iter().flat_map(|step| [(step, true), (step, false)]).collect();
    // A retry is refused after some triggered runs.
    let second_runs = &first_runs[2..];

    for pair in first_runs.iter().flat_map(|first| second_runs.iter().map(move |second| [*first, *second])) {
        let mut fleet = Fleet::new(1);
        fleet.sleep_until(2 * PERIOD - 5).await;
        let is_broken = fleet.add("extract", 1, |job| job);
        sleep(10).await;
        let mut may_start = true;
        for (step, succeeds) in pair {
            is_broken.store(!succeeds, Relaxed);
            let extract = fleet.job("extract");
            match step {
                Step::Retry => extract.retry().await.unwrap(),
                Step::Trigger => _ = extract.trigger().await.unwrap(),
                Step::RerunPaired => _ = extract.rerun(fleet.time(2 * PERIOD)).await.unwrap(),
                Step::RerunEarlier => _ = extract.rerun(fleet.time(PERIOD)).await.unwrap(),
            }
            sleep(5).await;
            may_start = match step {
                Step::Retry | Step::RerunPaired => succeeds,
                Step::Trigger => may_start || succeeds,
                Step::RerunEarlier => may_start,
            };
        }
        assert_eq!(fleet.starts_of("extract").len(), 3, "{pair:?}");
        let report = fleet.job("report").every(secs(PERIOD)).after("extract").timeout(secs(5));
        assert_eq!(once(report).await.is_ok(), may_start, "{pair:?}");
        fleet.stop_all().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_backfill_that_outlasts_the_history_does_not_hide_a_failed_retry() {
    let mut fleet = Fleet::new(1);
    fleet.sleep_until(2 * PERIOD - 5).await;
    let is_broken = fleet.add("extract", 1, |job| job);
    sleep(10).await;
    is_broken.store(true, Relaxed);
    fleet.job("extract").retry().await.unwrap();
    sleep(5).await;

    is_broken.store(false, Relaxed);
    for _ in 0..100 {
        fleet.job("extract").rerun(fleet.time(PERIOD)).await.unwrap();
        sleep(2).await;
    }
    let history = fleet.job("extract").history().await.unwrap().unwrap();
    assert!(history.runs.iter().all(|run| run.cause().is_none()), "the failure has left the history");
    assert!(once(fleet.job("report").every(secs(PERIOD)).after("extract").timeout(secs(5))).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn a_failed_backfill_does_not_block_the_followers_of_a_moved_job() {
    let mut fleet = Fleet::new(1);
    fleet.sleep_until(2 * PERIOD - 5).await;
    let is_broken = fleet.add("extract", 1, |job| job);
    sleep(10).await;
    is_broken.store(true, Relaxed);
    fleet.job("extract").rerun(fleet.time(PERIOD)).await.unwrap();
    sleep(5).await;
    fleet.stop_all().await;
    fleet.add("extract", 1, |job| job.every(secs(6 * PERIOD)));
    sleep(5).await;
    assert_eq!(once(fleet.job("report").every(secs(100)).after("extract").timeout(secs(5))).await.unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn a_slot_that_is_lost_by_waiting_after_a_pause_still_pages() {
    for paused_at in [PERIOD - 10, PERIOD + 10] {
        let mut fleet = Fleet::new(2);
        fleet.add("extract", 1, |job| job).store(true, Relaxed);
        fleet.add("report", 1, |job| job.after("extract"));
        fleet.sleep_until(paused_at).await;
        fleet.job("report").pause("repairs", None).await.unwrap();
        sleep(30).await;
        fleet.job("report").resume().await.unwrap();
        fleet.sleep_until(2 * PERIOD + 30).await;
        assert_eq!(fleet.pages(), ["extract failed", "report missed"], "paused at {paused_at}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_very_first_slot_of_a_caller_counts_as_missed_if_it_is_lost_by_waiting() {
    let fleet = Fleet::new(1);
    let report = || fleet.job("report").every(secs(PERIOD)).after("extract").timeout(secs(5));
    once(report()).await.unwrap_err();
    fleet.sleep_until(PERIOD).await;
    once(report()).await.unwrap_err();
    let gaps = report().history().await.unwrap().unwrap().gaps;
    assert!(gaps.len() == 1 && gaps[0].cause().contains("waiting for \"extract\""), "{gaps:?}");
}

#[tokio::test(start_paused = true)]
async fn a_caller_that_has_waited_skips_a_slot_that_another_one_is_running() {
    let fleet = Fleet::new(1);
    let extract = fleet.job("extract").every(secs(PERIOD));
    let report = || fleet.job("report").every(secs(PERIOD)).after("extract").timeout(secs(30));
    let slow = async |_| {
        sleep(100).await;
        Ok(())
    };
    let (client, link) = fleet.world.machine(0);
    link.delay(Duration::from_millis(50));
    let distant = client.job("report").every(secs(PERIOD)).after("extract").timeout(secs(30));
    fail(extract.clone(), "no luck").await;
    let repair = async {
        sleep(10).await;
        extract.retry().await.unwrap();
        once(extract.clone()).await.unwrap();
    };
    let near = report();
    let (_, skipped, ()) = tokio::join!(near.run_once(slow), once(distant), repair);
    assert_eq!(skipped.unwrap(), Some(Skip::NoAttemptsLeft));
}

#[tokio::test(start_paused = true)]
async fn a_rerun_of_a_lost_slot_opens_no_page_after_an_earlier_release_has_written_the_state() {
    let mut fleet = Fleet::new(1);
    let is_broken = fleet.add("extract", 1, |job| job);
    fleet.add("report", 1, |job| job.after("extract"));
    is_broken.store(true, Relaxed);
    fleet.sleep_until(3 * PERIOD - 100).await;
    is_broken.store(false, Relaxed);
    // The success of this slot would release the one that is still waiting.
    fleet.job("extract").pause("repairs", Some(secs(110))).await.unwrap();
    fleet.sleep_until(3 * PERIOD + 100).await;
    let pages = fleet.pages();
    assert!(pages.contains(&"report succeeded".to_owned()), "{pages:?}");

    fleet.drop_new_fields("report").await;
    fleet.job("report").rerun(fleet.time(PERIOD)).await.unwrap();
    sleep(100).await;
    assert_eq!(fleet.pages(), pages);
}

#[tokio::test(start_paused = true)]
async fn a_rerun_does_not_resolve_the_page_of_a_slot_that_was_missed_while_it_ran() {
    let mut fleet = Fleet::new(2);
    fleet.add("x", 100, |job| job.late(secs(5)));
    fleet.sleep_until(2 * PERIOD - 30).await;
    fleet.job("x").rerun(fleet.time(PERIOD)).await.unwrap();
    sleep(200).await;
    assert_eq!(fleet.pages(), ["x missed"]);
}

#[tokio::test(start_paused = true)]
async fn after_a_schedule_change_only_a_rerun_of_the_failed_slot_resolves_its_page() {
    let mut fleet = Fleet::new(1);
    fleet.add("x", 1, |job| job).store(true, Relaxed);
    fleet.sleep_until(2 * PERIOD + 10).await;
    fleet.stop_all().await;
    fleet.add("x", 1, |job| job.every(secs(800)));
    sleep(5).await;

    fleet.job("x").rerun(fleet.time(800)).await.unwrap();
    sleep(70).await;
    assert_eq!(fleet.pages(), ["x failed"]);
    fleet.job("x").rerun(fleet.time(2 * PERIOD)).await.unwrap();
    sleep(70).await;
    assert_eq!(fleet.pages(), ["x failed", "x succeeded"]);
}

#[tokio::test(start_paused = true)]
async fn after_a_failed_rerun_a_retry_is_allowed_if_the_latest_slot_needs_one() {
    for has_latest_failed in [true, false] {
        let mut fleet = Fleet::new(1);
        let is_broken = fleet.add("x", 1, |job| job);
        is_broken.store(has_latest_failed, Relaxed);
        fleet.sleep_until(2 * PERIOD + 10).await;
        is_broken.store(true, Relaxed);
        fleet.job("x").rerun(fleet.time(PERIOD)).await.unwrap();
        sleep(10).await;

        assert_eq!(fleet.job("x").retry().await.is_ok(), has_latest_failed);
        sleep(10).await;
        assert_eq!(fleet.starts_of("x").last().unwrap().0, if has_latest_failed { 2 * PERIOD } else { PERIOD });
    }
}

#[tokio::test(start_paused = true)]
async fn an_unused_retry_affects_neither_the_late_limit_nor_the_triggers_of_the_next_slot() {
    for is_triggered in [false, true] {
        let mut fleet = Fleet::new(1);
        once(fleet.job("extract").every(secs(PERIOD))).await.unwrap();
        fail(fleet.job("report").every(secs(PERIOD)), "no luck").await;
        fleet.job("report").retry().await.unwrap();
        fleet.sleep_until(PERIOD).await;
        fleet.add("report", 1, |job| job.after("extract").late(secs(100)));
        sleep(10).await;

        if is_triggered {
            fleet.job("report").trigger().await.unwrap();
        } else {
            sleep(100).await;
            once(fleet.job("extract").every(secs(PERIOD))).await.unwrap();
            sleep(100).await;
            assert_eq!(fleet.starts_of("report"), []);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_history_knows_the_slots_of_the_latest_25_reruns() {
    let mut fleet = Fleet::new(1);
    fleet.add("x", 0, |job| job);
    fleet.sleep_until(2 * PERIOD + 10).await;
    for _ in 0..40 {
        fleet.job("x").rerun(fleet.time(PERIOD)).await.unwrap();
        sleep(1).await;
        let runs = fleet.job("x").history().await.unwrap().unwrap().runs;
        assert!(runs.iter().take(25).all(|run| run.rerun == run.triggered), "{runs:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_predecessor_that_was_added_after_its_slot_pages_after_five_minutes_and_a_retry_helps() {
    let mut fleet = Fleet::new(1);
    fleet.add("extract", 1, |job| job.every(secs(6 * PERIOD)));
    fleet.add("report", 1, |job| job.after("extract"));
    fleet.sleep_until(PERIOD + 420).await;
    assert!(fleet.pages.all().concat().contains("added or moved after its slot"), "{:?}", fleet.pages.all());
    fleet.job("extract").retry().await.unwrap();
    sleep(70).await;
    assert_eq!(fleet.pages(), ["report missed", "report succeeded"]);
}

#[tokio::test(start_paused = true)]
async fn a_job_waits_while_its_predecessor_repeats_the_paired_slot_and_after_that_has_failed() {
    let mut fleet = Fleet::new(1);
    let is_broken = fleet.add("extract", 20, |job| job);
    fleet.sleep_until(PERIOD + 30).await;
    is_broken.store(true, Relaxed);
    fleet.job("extract").retry().await.unwrap();
    for _ in 0..2 {
        sleep(10).await;
        let report = fleet.job("report").every(secs(PERIOD)).after("extract").timeout(secs(5));
        assert_eq!(once(report).await.unwrap_err().kind(), ErrorKind::Timeout);
    }
}

#[tokio::test(start_paused = true)]
async fn a_trigger_of_a_waiting_job_does_not_release_the_job_behind_it() {
    let mut fleet = Fleet::new(1);
    let is_broken = fleet.add("extract", 1, |job| job);
    fleet.add("transform", 1, |job| job.after("extract"));
    fleet.add("report", 1, |job| job.after("transform"));
    is_broken.store(true, Relaxed);
    fleet.sleep_until(PERIOD + 10).await;
    fleet.job("transform").trigger().await.unwrap();
    sleep(100).await;
    assert_eq!(fleet.starts_of("report"), []);

    is_broken.store(false, Relaxed);
    fleet.job("extract").retry().await.unwrap();
    sleep(10).await;
    assert_eq!(fleet.starts_of("report").len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_caller_that_waits_until_it_is_too_late_gets_a_timeout() {
    let report = Fleet::new(1).job("report").every(secs(PERIOD)).after("extract").late(secs(10));
    assert_eq!(once(report).await.unwrap_err().kind(), ErrorKind::Timeout);
}

#[tokio::test(start_paused = true)]
async fn a_long_wait_does_not_postpone_when_the_next_slot_is_overdue() {
    let mut fleet = Fleet::new(1);
    fleet.add("extract", 400, |job| job);
    fleet.add("report", 1, |job| job.after("extract"));
    fleet.sleep_until(PERIOD + 500).await;
    fleet.stop_all().await;
    fleet.sleep_until(2 * PERIOD + 310).await;
    assert!(fleet.info("report").await.overdue);
}

#[tokio::test(start_paused = true)]
async fn a_rerun_that_times_out_behind_another_one_says_so() {
    let mut fleet = Fleet::new(1);
    fleet.add("x", 20, |job| job);
    fleet.sleep_until(3 * PERIOD + 100).await;
    let job = fleet.job("x");
    let (first, second) = tokio::join!(job.rerun(fleet.time(PERIOD)), job.rerun(fleet.time(2 * PERIOD)));
    let error = first.and(second).unwrap_err();
    assert!(error.to_string().contains("busy with other runs"), "{error}");
}
