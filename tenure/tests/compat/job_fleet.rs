//! A mixed fleet: the latest release's CLI and today's library run one job.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io::Write;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use serde_json::Value;
use tenure::block_on;
use tenure::internals::job::{Beginning, Log, MAX_LOG, Plan, Schedule, Slot, begin};
use tenure::job::{Outcome, RunResult};
use testkit::eventually;

use crate::version::{Daemon, program, tenure};

#[test]
#[ignore = "compat: it needs the built release"]
fn a_scheduler_of_the_release_runs_beside_ours_and_no_slot_starts_twice() {
    let (server, folder) = (testkit::Redis::start(), tempfile::tempdir().unwrap());
    let (url, file) = (&server.url(), folder.path().join("runs"));
    fs::write(folder.path().join("tab"), "# tenure: x\n@every 1s echo $TENURE_SLOT old >> runs\n").unwrap();
    let old = program("tenure").args(["--store", url, "cron", "--tz=UTC", "tab"]).current_dir(&folder).spawn();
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
        tenure(url, &["jobs", "resume", "x"]);
        eventually("a trigger is taken", || block_on(job.trigger()).is_ok());
        block_on(ours.unwrap().stop()).unwrap();
    }
    until_run_by("old");
    let runs = runs();
    let slots: HashSet<_> = runs.lines().map(|line| line.split(' ').next()).collect();
    assert_eq!(slots.len(), runs.lines().count(), "{runs}");
    let jobs: Vec<Value> = serde_json::from_str(&tenure(url, &["jobs", "--json"])).unwrap();
    assert!(jobs.len() == 1 && jobs[0]["failed"] == false && jobs[0]["unreadable"].is_null(), "{jobs:?}");
    assert!(block_on(job.history()).unwrap().unwrap().runs.iter().any(|run| run.triggered));
}

#[test]
#[ignore = "compat: it needs the built release"]
fn a_missed_slot_that_the_release_has_recorded_raises_our_alert() {
    let server = testkit::Redis::start();
    let old_run = || tenure(&server.url(), &["run", "--every=1s", "--wait=1m", "x", "--", "true"]);
    let (client, second) = (block_on(tenure::open(&server.url())).unwrap(), Duration::from_secs(1));
    let plan =
        Arc::new(Plan::new(&client, "x", Schedule::every(second, None).unwrap(), 1, None).unwrap().with_hook(true));
    old_run();
    assert!(block_on(plan.alerts().next()).unwrap().is_none());
    std::thread::sleep(2 * second);
    old_run();
    assert!(block_on(plan.alerts().next()).unwrap().is_some_and(|alert| alert.cause.starts_with("overdue")));
}

#[test]
#[ignore = "compat: it needs the built release"]
fn the_release_neither_continues_a_stopped_slot_nor_trips_over_stored_output() {
    let server = testkit::Redis::start();
    let url = &server.url();
    let run = ["run", "--every=8783h", "--attempts=5", "x"];
    let (client, period) = (block_on(tenure::open(url)).unwrap(), Duration::from_secs(8_783 * 3_600));
    let job = client.job("x").every(period).attempts(5).warn_after(Duration::from_millis(1));
    let plan =
        Arc::new(Plan::new(&client, "x", Schedule::every(period, None).unwrap(), 5, None).unwrap().with_logs(true));
    block_on(async {
        let mut slot = Slot::of_caller(&plan, SystemTime::now(), SystemTime::now(), Duration::ZERO).await.unwrap();
        let guard = client.lock("x").await.unwrap();
        let Beginning::Begun(attempt) = begin(&mut slot, &guard).await.unwrap() else { panic!("no attempt is due") };
        let log = Log { tail: vec![0xff; MAX_LOG].into(), printed: 1 << 20, is_final: false };
        attempt.log_writer().unwrap().write_if_due(log).await.unwrap();
        guard.release().await.unwrap();
    });
    let stop_itself = async |_| Ok(job.stop_run(None, Duration::ZERO).await.map(drop)?);
    assert!(matches!(block_on(job.run_once(stop_itself)).unwrap(), Outcome::Failed(_)));

    assert_eq!(tenure(url, &[&run[..], &["--", "echo", "ran"]].concat()), "");
    let jobs: Vec<Value> = serde_json::from_str(&tenure(url, &["jobs", "--json"])).unwrap();
    assert!(jobs.len() == 1 && jobs[0]["last_run"]["error"].as_str().unwrap().starts_with("stopped by"), "{jobs:?}");
    assert!(tenure(url, &["jobs", "history", "x"]).contains("stopped by"));
    tenure(url, &["jobs", "retry", "x"]);
    assert_eq!(tenure(url, &[&run[..], &["--", "echo", "ran"]].concat()), "ran\n");
}

#[test]
#[ignore = "compat: it needs the built release"]
fn the_runs_of_the_release_open_and_resolve_our_incident() {
    let server = testkit::Redis::start();
    let url = &server.url();
    let old_run = |command: &str| {
        let run = ["--store", url, "run", "--every=8783h", "--on-failure=true", "x", "--", command];
        program("tenure").args(run).output().unwrap();
    };
    let (sender, changes) = std::sync::mpsc::channel();
    let job = block_on(tenure::open(url)).unwrap().job("x").every(Duration::from_secs(8_783 * 3_600));
    let job = job.on_change(async move |change| sender.send(change.event.as_str()));
    let look = || {
        assert!(matches!(block_on(job.run_once(async |_| Ok(()))).unwrap(), Outcome::Skipped(_)));
        changes.try_iter().collect::<Vec<_>>()
    };

    old_run("false");
    assert_eq!(look(), ["failing"]);
    for (command, expected) in [("false", None), ("true", Some("recovered"))] {
        tenure(url, &["jobs", "retry", "x"]);
        old_run(command);
        assert_eq!(look(), expected.as_slice());
    }
    let jobs: Vec<Value> = serde_json::from_str(&tenure(url, &["jobs", "--json"])).unwrap();
    assert_eq!(jobs.len(), 1, "{jobs:?}");
}

#[test]
#[ignore = "compat: it needs the built release"]
fn the_release_obeys_our_stop() {
    let server = testkit::Redis::start();
    let url = &server.url();
    let old = program("tenure").args(["--store", url, "run", "--every=8783h", "x", "--", "sleep", "600"]).spawn();
    let _old = Daemon(old.unwrap());
    let job = block_on(tenure::open(url)).unwrap().job("x");
    let last_run = || block_on(job.info()).unwrap().and_then(|job| job.last_run);
    eventually("it runs", || last_run().is_some_and(|run| run.result == RunResult::Running));

    let _ = block_on(job.stop_run(None, None)).unwrap();
    let run = last_run().unwrap();
    assert!(run.cause().is_some_and(|cause| cause.starts_with("stopped by")), "{run:?}");
}

#[test]
#[ignore = "compat: it needs the built release"]
fn the_release_never_runs_a_rerun_and_its_success_releases_our_job() {
    let (server, folder) = (testkit::Redis::start(), tempfile::tempdir().unwrap());
    let url = &server.url();
    fs::write(folder.path().join("tab"), "# tenure: x\n@every 8783h echo $TENURE_SLOT >> runs\n").unwrap();
    let old = program("tenure").args(["--store", url, "cron", "--tz=UTC", "tab"]).current_dir(&folder).spawn();
    let _old = Daemon(old.unwrap());
    let client = block_on(tenure::open(url)).unwrap();
    let period = Duration::from_secs(8_783 * 3_600);
    let job = client.job("x").every(period);
    eventually("it's stored", || block_on(job.info()).unwrap().is_some());
    let past_slot = block_on(job.info()).unwrap().unwrap().next_slot.unwrap() - 2 * period;

    let error = block_on(job.rerun(past_slot)).unwrap_err();
    assert!(error.is_timeout() && error.to_string().contains("0.3 or later"), "{error}");
    assert!(!folder.path().join("runs").exists());

    // With one of our schedulers beside it, that one takes the rerun.
    let (sender, slots) = std::sync::mpsc::channel();
    let ours = job.clone().start(async move |run| sender.send(run.slot())).unwrap();
    block_on(job.rerun(past_slot)).unwrap();
    assert_eq!(slots.recv().unwrap(), past_slot);
    block_on(ours.stop()).unwrap();
    assert!(!folder.path().join("runs").exists());

    let follower = client.job("y").every(period).after("x");
    let early = block_on(follower.clone().timeout(Duration::from_secs(1)).run_once(async |_| Ok(())));
    assert!(early.unwrap_err().is_timeout());
    tenure(url, &["jobs", "trigger", "--wait", "x"]);
    assert!(matches!(block_on(follower.run_once(async |_| Ok(()))).unwrap(), Outcome::Succeeded));
}
