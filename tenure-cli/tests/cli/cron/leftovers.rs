//! A job whose command fails or is killed, while another process of it lives on and keeps the lock.
//!
//! Tier: ci.

use std::fs;
use std::process::Stdio;

use serde_json::Value;

use super::{Daemon, read, wait_for_lines, write};
use crate::support::{Running, Store, eventually, is_alive, number_in, text};

const HOOK: &str = "--on-failure=echo $TENURE_ATTEMPT $TENURE_CAUSE >> hooks";

/// The first run of `./job` is killed, and leaves a worker behind until the file `worker.pid` is removed.
fn with_job(store: Store) -> Store {
    store.script("worker", "echo $$ > worker.pid; while [ -e worker.pid ]; do sleep 0.2; done");
    store.script(
        "job",
        "if [ -e runs ]; then echo $(ls | grep worker.pid) next >> runs; exit; fi
         echo first >> runs; echo last words
         ./worker > /dev/null 2>&1 &
         until [ -s worker.pid ]; do sleep 0.02; done; kill -KILL $$",
    );
    store
}

fn start_daemon<'a>(store: &'a Store, machine: &'a str) -> Daemon<'a> {
    let mut command = store.line("cron --tz=UTC shop");
    command.arg(HOOK);
    let daemon = Daemon::of(store, machine, command);
    daemon.wait_for("scheduling");
    daemon
}

fn start_run(store: &Store, options: &str) -> Running {
    let mut command = store.line(&format!("run x --every=366d --tz=UTC {options}"));
    Running::start(command.args([HOOK, "--", "./job"]).stdout(Stdio::piped()).stderr(Stdio::piped()))
}

fn history(store: &Store) -> String {
    text(&store.output(&["jobs", "history", "x"]).stdout)
}

fn end_worker(store: &Store) {
    fs::remove_file(store.path("worker.pid")).unwrap();
}

/// The lines of the hook for attempts, without those for missed slots.
fn failures(store: &Store) -> Vec<String> {
    read(store, "hooks").lines().filter(|line| !line.starts_with("0 ")).map(str::to_owned).collect()
}

fn assert_one_failure_names_the_worker(store: &Store, worker: i64) {
    let [failure] = &failures(store)[..] else { panic!("{}", read(store, "hooks")) };
    assert!(failure.starts_with("1 ") && failure.contains("; its remaining processes kept the lock: "), "{failure}");
    assert!(failure.contains(&format!("{worker} worker")), "{failure}");
}

#[test]
fn a_run_fails_and_alerts_once_and_keeps_the_lock_until_its_worker_ends() {
    let store = with_job(Store::sqlite());
    let mut running = start_run(&store, "--attempts=2 --keep-output");
    let worker = number_in(&store.path("worker.pid"));
    running.wait_for_message("no attempt can start until they have ended");
    wait_for_lines(&store, "hooks", 1);

    let jobs: Value = serde_json::from_slice(&store.output(&["jobs", "--json"]).stdout).unwrap();
    assert_eq!((&jobs[0]["last_run"]["result"], &jobs[0]["last_run"]["exit_code"]), (&"failed".into(), &137.into()));
    assert!(history(&store).contains("last words"), "{}", history(&store));
    assert_eq!((store.code(&["jobs", "--check"]), store.counts("x").0), (78, 1));
    assert_eq!(start_run(&store, "--attempts=2 -n").code(), 75);
    for action in ["retry", "trigger"] {
        let refusal = text(&store.output(&["jobs", action, "x"]).stderr);
        assert!(refusal.contains("has failed, but its remaining processes"), "{refusal}");
    }
    let pause_warns = || text(&store.output(&["jobs", "pause", "x"]).stderr).contains("It may still be running");
    assert!(pause_warns());

    end_worker(&store);
    assert_eq!(running.code(), 137);
    assert!(!pause_warns());
    assert_eq!(store.code(&["jobs", "resume", "x"]), 0);
    assert_eq!(start_run(&store, "--attempts=2").code(), 0);
    assert_eq!(read(&store, "runs"), "first\nnext\n");
    assert_one_failure_names_the_worker(&store, worker);
}

#[test]
fn max_hold_ends_the_worker_without_a_second_alert() {
    let store = with_job(Store::sqlite());
    let running = start_run(&store, "--max-hold=30s");
    let worker = number_in(&store.path("worker.pid"));
    assert_eq!((running.code(), store.counts("x").0), (124, 0));
    assert_one_failure_names_the_worker(&store, worker);
}

#[test]
fn an_ordinary_failure_alerts_too_and_max_hold_spares_its_worker() {
    let store = with_job(Store::sqlite());
    store.script("job", "./worker > /dev/null 2>&1 & until [ -s worker.pid ]; do sleep 0.02; done; exit 3");
    let running = start_run(&store, "--max-hold=30s");
    let worker = number_in(&store.path("worker.pid"));
    assert_eq!((running.code(), store.counts("x").0), (3, 0));
    assert!(is_alive(worker));
    assert_one_failure_names_the_worker(&store, worker);
}

#[test]
fn a_lone_daemon_alerts_long_before_the_next_slot() {
    let store = with_job(Store::sqlite());
    write(&store, "# tenure: x\n@every 366d ./job");
    let mut daemon = start_daemon(&store, "web1");
    eventually("the job is stored", || store.code(&["jobs", "retry", "x"]) == 0);
    let worker = number_in(&store.path("worker.pid"));
    wait_for_lines(&store, "hooks", 1);
    assert_eq!(store.counts("x").0, 1);

    end_worker(&store);
    daemon.stop();
    assert_one_failure_names_the_worker(&store, worker);
}

#[test]
fn the_slots_that_pass_meanwhile_are_missed_as_busy_and_raise_their_alert() {
    let store = with_job(Store::redis());
    write(&store, "# tenure: x\n@every 2s ./job");
    let mut daemons = ["web1", "web2"].map(|machine| start_daemon(&store, machine));
    let worker = number_in(&store.path("worker.pid"));
    eventually("the attempt has failed", || !failures(&store).is_empty());
    // A lock that outlasts its run by 2 s would otherwise be the store's fault.
    let missed = || {
        let history: Value = serde_json::from_slice(&store.output(&["jobs", "history", "x", "--json"]).stdout).unwrap();
        history["gaps"].as_array().unwrap().iter().map(|gap| gap["slots"].as_u64().unwrap()).sum::<u64>()
    };
    let missed_at_failure = missed();
    eventually("four more slots are missed", || missed() >= missed_at_failure + 4);

    end_worker(&store);
    wait_for_lines(&store, "runs", 2);
    daemons.iter_mut().for_each(Daemon::stop);
    let said = history(&store) + &read(&store, "hooks");
    assert!(said.contains("0 overdue") && !said.contains("store failed") && !said.contains("release"), "{said}");
    assert!(read(&store, "runs").starts_with("first\nnext\n"));
    assert_one_failure_names_the_worker(&store, worker);
}

/// A timer of systemd starts no run beside the last one.
#[test]
fn the_slots_that_no_machine_has_tried_meanwhile_are_missed_as_busy_too() {
    let store = with_job(Store::sqlite());
    let start_run = || {
        let mut command = store.line("run x --every=2s");
        Running::start(command.args([HOOK, "--", "./job"]).stdout(Stdio::piped()).stderr(Stdio::piped()))
    };
    let running = start_run();
    let worker = number_in(&store.path("worker.pid"));
    wait_for_lines(&store, "hooks", 1);
    std::thread::sleep(std::time::Duration::from_secs(8));
    end_worker(&store);
    assert_eq!(running.code(), 137);

    start_run().code();
    let history: Value = serde_json::from_slice(&store.output(&["jobs", "history", "x", "--json"]).stdout).unwrap();
    let busy_gaps = history["gaps"].as_array().unwrap().iter().filter(|gap| gap["reason"] == "busy");
    assert!(busy_gaps.map(|gap| gap["slots"].as_u64().unwrap()).sum::<u64>() >= 8, "{history}");
    assert_one_failure_names_the_worker(&store, worker);
}

#[test]
fn the_failure_is_recorded_after_an_outage_that_outlasts_the_usual_tries() {
    let mut store = with_job(Store::durable_redis());
    let mut running = start_run(&store, "--ttl=1h");
    let worker = number_in(&store.path("worker.pid"));
    store.kill();
    running.wait_for_message("no attempt can start until they have ended");
    // The end of any other attempt is given up after 30 s.
    std::thread::sleep(std::time::Duration::from_secs(35));
    store.restart();
    wait_for_lines(&store, "hooks", 1);
    assert!(history(&store).contains("kept the lock"), "{}", history(&store));

    end_worker(&store);
    assert_eq!(running.code(), 137);
    assert_one_failure_names_the_worker(&store, worker);
}

#[test]
fn a_failure_that_the_store_has_lost_does_not_become_a_success() {
    let store = with_job(Store::redis());
    let redis = store.redis.as_ref().unwrap();
    let copy = |from: &str, to: &str| {
        let script = "return redis.call('SET', KEYS[2], redis.call('GET', KEYS[1]))";
        assert_eq!(redis.command(&["EVAL", script, "2", from, to]), "");
    };
    let running = start_run(&store, "--attempts=2");
    number_in(&store.path("worker.pid"));
    copy("tenure:note:{x}", "backup");
    wait_for_lines(&store, "hooks", 1);
    copy("backup", "tenure:note:{x}");

    end_worker(&store);
    assert_eq!(running.code(), 137);
    assert_eq!(store.code(&["jobs", "--check"]), 78);
}

#[test]
fn term_for_the_leftovers_spares_the_hook_that_reports_them() {
    let store = with_job(Store::sqlite());
    let hook =
        "--on-failure=touch hook.began; while [ -e worker.pid ]; do sleep 0.05; done; echo $TENURE_ATTEMPT >> hooks";
    let running = Running::start(store.line("run x --every=366d --tz=UTC").args([hook, "--", "./job"]));
    crate::support::wait_for_file(&store.path("hook.began"));

    running.signal(rustix::process::Signal::TERM);
    eventually("the lock is released", || store.counts("x").0 == 0);
    // The hook would have got its signal by now.
    std::thread::sleep(std::time::Duration::from_secs(1));
    end_worker(&store);
    running.code();
    assert_eq!(read(&store, "hooks"), "1\n");
}

#[test]
fn a_job_that_is_forgotten_and_then_killed_alerts_once_it_is_stored_again() {
    let store = with_job(Store::sqlite());
    store.script("late", "if [ ! -e runs ]; then touch began; until [ -e go ]; do sleep 0.05; done; fi; exec ./job");
    write(&store, "# tenure: x\n@every 366d ./late");
    let mut daemon = start_daemon(&store, "web1");
    eventually("the job is stored", || store.code(&["jobs", "retry", "x"]) == 0);
    crate::support::wait_for_file(&store.path("began"));
    assert_eq!(store.code(&["jobs", "forget", "x"]), 0);
    fs::write(store.path("go"), "").unwrap();
    let worker = number_in(&store.path("worker.pid"));
    daemon.wait_for("no attempt can start until they have ended");

    let mut second = start_daemon(&store, "web2");
    eventually("the attempt has failed", || !failures(&store).is_empty());
    end_worker(&store);
    daemon.stop();
    second.stop();
    assert_one_failure_names_the_worker(&store, worker);
}

#[test]
fn the_history_has_the_final_output_and_length_of_an_attempt_with_leftovers() {
    let store = Store::sqlite();
    store.script("job", "(until [ -e go ]; do sleep 0.05; done; sleep 2; echo row 4711) & kill -KILL $$");
    let running = start_run(&store, "--keep-output");
    wait_for_lines(&store, "hooks", 1);
    let latest = || {
        let history: Value = serde_json::from_slice(&store.output(&["jobs", "history", "x", "--json"]).stdout).unwrap();
        history["runs"][0]["duration_ms"].as_u64().unwrap()
    };
    let at_failure = latest();

    fs::write(store.path("go"), "").unwrap();
    assert_eq!(running.code(), 137);
    assert!(history(&store).contains("row 4711"), "{}", history(&store));
    assert!(latest() >= at_failure + 2_000, "{} after {at_failure}", latest());
    assert_eq!(failures(&store).len(), 1);
}

#[test]
fn the_attempt_delay_counts_from_the_end_of_the_leftovers() {
    let store = with_job(Store::sqlite());
    store.script("timed", "date +%s%3N > attempt.$TENURE_ATTEMPT; exec ./job");
    write(&store, "# tenure: x --attempts 2 --attempt-delay 3s\n@every 366d ./timed");
    // A daemon would wait for the next slot, so `tenure run` makes the first attempt.
    let first = start_run(&store, "--attempts=2 --attempt-delay=3s");
    wait_for_lines(&store, "hooks", 1);
    let mut daemons = ["web1", "web2"].map(|machine| start_daemon(&store, machine));
    std::thread::sleep(std::time::Duration::from_secs(4));

    let ended = jiff::Timestamp::now().as_millisecond();
    end_worker(&store);
    first.code();
    let pause = number_in(&store.path("attempt.2")) - ended;
    daemons.iter_mut().for_each(Daemon::stop);
    assert!(pause >= 3_000, "{pause} ms");
}
