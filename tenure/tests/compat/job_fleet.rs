//! A mixed fleet: the command of a release and today's library run one job.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io::Write;
use std::time::Duration;

use serde_json::Value;
use tenure::block_on;
use tenure::job::internals::{Plan, Schedule};
use tenure::job::{Outcome, Skip};
use testkit::eventually;

use crate::releases;
use crate::version::{Daemon, program, tenure};

#[test]
#[ignore = "compat: it needs the built releases"]
fn version_0_1_1_starts_no_slot_too_often_and_sees_no_false_trouble() {
    let server = testkit::Redis::start();
    let url = &server.url();
    let old_run = || tenure("0.1.1", url, &["run", "--every=8783h", "--attempts=5", "x", "--", "echo", "ran"]);
    let old_trouble = || {
        let jobs: Vec<Value> = serde_json::from_str(&tenure("0.1.1", url, &["jobs", "--json"])).unwrap();
        let is_fine = |job: &&Value| job["failed"] == false && job["overdue"] == false && job["unreadable"].is_null();
        jobs.iter().filter(|job| !is_fine(job)).map(|job| job["last_run"]["error"].to_string()).collect::<Vec<_>>()
    };
    let client = block_on(tenure::open(url)).unwrap();
    let job = client.job("x").every(Duration::from_secs(8_783 * 3_600)).attempts(5);
    let run = |result: Result<(), &'static str>| block_on(job.run_once(async |_| Ok(result?))).unwrap();

    assert!(matches!(run(Err("disk full")), Outcome::Failed(_)));
    block_on(job.pause("old clients ignore it", None)).unwrap();
    assert_eq!((&*old_run(), &*old_run(), old_trouble()), ("ran\n", "", vec![]));
    block_on(job.retry()).unwrap();
    assert_eq!(old_run(), "");
    assert!(matches!(run(Ok(())), Outcome::Skipped(Skip::Paused)), "their run has not erased the pause");

    block_on(job.resume()).unwrap();
    assert!(matches!(run(Err("again")), Outcome::Failed(_)));
    assert_eq!((&*old_run(), old_trouble()), ("", vec!["\"again\"".to_owned()]));
    block_on(job.retry()).unwrap();
    assert!(matches!(run(Ok(())), Outcome::Succeeded));
    assert_eq!((&*old_run(), old_trouble()), ("", vec![]));
    let runs = block_on(job.history()).unwrap().unwrap().runs;
    assert_eq!(runs.iter().map(|run| run.cause()).collect::<Vec<_>>(), [None, Some("again"), None, Some("disk full")]);
}

#[test]
#[ignore = "compat: it needs the built releases"]
fn a_scheduler_of_a_release_runs_beside_ours_and_no_slot_starts_twice() {
    for release in releases::since("0.1.2") {
        println!("beside {release}");
        runs_beside_ours(release);
    }
}

fn runs_beside_ours(release: &str) {
    let (server, folder) = (testkit::Redis::start(), tempfile::tempdir().unwrap());
    let (url, file) = (&server.url(), folder.path().join("runs"));
    fs::write(folder.path().join("tab"), "# tenure: x\n@every 1s echo $TENURE_SLOT old >> runs\n").unwrap();
    let old = program(release, "tenure").args(["--store", url, "cron", "--tz=UTC", "tab"]).current_dir(&folder).spawn();
    let _old = Daemon(old.unwrap());
    let runs = || fs::read_to_string(&file).unwrap_or_default();
    let until_run_by = |machine: &str| {
        let before = runs().matches(machine).count();
        eventually(machine, || runs().matches(machine).count() >= before + 2);
    };
    let job = block_on(tenure::open(url)).unwrap().job("x").every(Duration::from_secs(1));
    for _ in 0..2 {
        until_run_by("old");
        let file = file.clone();
        let ours = job.clone().start(async move |run| {
            File::options().append(true).open(file)?.write_all(format!("{} new\n", run.slot_id()).as_bytes())
        });
        until_run_by("new");
        block_on(job.pause("", None)).unwrap();
        std::thread::sleep(Duration::from_millis(2_500));
        tenure(release, url, &["jobs", "resume", "x"]);
        eventually("a trigger is taken", || block_on(job.trigger()).is_ok());
        block_on(ours.unwrap().stop()).unwrap();
    }
    until_run_by("old");
    let runs = runs();
    let slots: HashSet<_> = runs.lines().map(|line| line.split(' ').next()).collect();
    assert_eq!(slots.len(), runs.lines().count(), "{runs}");
    let jobs: Vec<Value> = serde_json::from_str(&tenure(release, url, &["jobs", "--json"])).unwrap();
    assert!(jobs.len() == 1 && jobs[0]["failed"] == false && jobs[0]["unreadable"].is_null(), "{jobs:?}");
    assert!(block_on(job.history()).unwrap().unwrap().runs.iter().any(|run| run.triggered));
}

#[test]
#[ignore = "compat: it needs the built releases"]
fn a_missed_slot_that_a_release_has_recorded_raises_our_alert() {
    for release in releases::since("0.1.3") {
        println!("beside {release}");
        missed_slot_raises_our_alert(release);
    }
}

fn missed_slot_raises_our_alert(release: &str) {
    let server = testkit::Redis::start();
    let old_run = || tenure(release, &server.url(), &["run", "--every=1s", "--wait=1m", "x", "--", "true"]);
    let (client, second) = (block_on(tenure::open(&server.url())).unwrap(), Duration::from_secs(1));
    let plan = Plan::new(&client, "x", Schedule::every(second, None).unwrap(), 1, None).unwrap().with_hook(true);
    old_run();
    assert!(block_on(plan.alerts().next()).unwrap().is_none());
    std::thread::sleep(2 * second);
    old_run();
    assert!(block_on(plan.alerts().next()).unwrap().is_some_and(|alert| alert.cause.starts_with("overdue")));
}
