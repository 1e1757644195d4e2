//! A job that stops running raises an alert, and one that can go on does so: on another machine, or with new zone data.

use std::fs;
use std::process::Stdio;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use serde_json::Value;

use super::{Daemon, read, wait_for_lines, write};
use crate::support::{Running, Store, eventually, text};

const HOOK: &str = "--on-failure=echo $TENURE_NAME $TENURE_ATTEMPT $TENURE_CAUSE >> hooks";

/// Runs the job `x`, whose period is 366 days, so many periods ago. SQLite has no clock that would refuse this.
pub(super) fn run_earlier(store: &Store, periods: i64) {
    let mut clock = testkit::Clock::new();
    clock.set(-periods * 366 * 86_400_000_000, 1.0);
    assert!(store.line("run --every 366d --tz UTC x -- true").envs(clock.environment()).status().unwrap().success());
}

fn start<'a>(store: &'a Store, machine: &'a str) -> Daemon<'a> {
    let mut command = store.line("cron --tz=UTC shop");
    command.arg(HOOK);
    let daemon = Daemon::of(store, machine, command);
    daemon.wait_for("scheduling");
    daemon
}

#[test]
fn one_of_three_machines_reports_an_overdue_job_and_runs_the_hook() {
    let store = Store::sqlite();
    run_earlier(&store, 4);
    let holder = store.hold(&["x"]);
    write(&store, "# tenure: x\n@every 366d echo >> runs");
    let mut daemons = ["web1", "web2", "web3"].map(|machine| start(&store, machine));
    wait_for_lines(&store, "hooks", 1);
    daemons.iter_mut().for_each(Daemon::stop);
    drop(holder);
    let (hooks, said) = (read(&store, "hooks"), daemons.iter().map(Daemon::stderr).collect::<String>());
    assert!(hooks.starts_with("x 0 overdue: the slot ") && hooks.lines().count() == 1, "{hooks}");
    assert_eq!(said.matches("is overdue").count(), 1, "{said}");
}

#[test]
fn a_run_from_the_system_cron_runs_the_hook_for_the_slots_that_were_missed() {
    let store = Store::sqlite();
    run_earlier(&store, 4);
    for _ in 0..2 {
        assert!(store.line("run --every=366d --tz=UTC x").args([HOOK, "--", "true"]).status().unwrap().success());
        let hooks = read(&store, "hooks");
        assert!(hooks.starts_with("x 0 overdue") && hooks.lines().count() == 1, "{hooks}");
    }
}

#[test]
fn a_cause_can_be_pasted_into_a_json_string() {
    let store = Store::sqlite();
    let hook = r#"--on-failure=printf '"%s"' "$TENURE_CAUSE" > hooks"#;
    let client = tenure::block_on(tenure::open(&store.url)).unwrap();
    let run = || store.line("run --every=366d --tz=UTC x").args([hook, "--", "true"]).status().unwrap();
    assert!(run().success());
    let job = client.job("x").every(Duration::from_secs(366 * 86_400)).time_zone("UTC");
    tenure::block_on(job.retry()).unwrap();
    let failure = job.run_once(async |_| Err("no \"C:\\tmp\"\n\u{1b}[0m".into()));
    assert!(matches!(tenure::block_on(failure), Ok(tenure::job::Outcome::Failed(_))));

    assert!(run().success());
    assert_eq!(serde_json::from_str::<String>(&read(&store, "hooks")).unwrap(), "no 'C:/tmp'  [0m");
}

#[test]
fn the_command_does_not_wait_for_the_hook_of_an_earlier_slot() {
    let store = Store::sqlite();
    run_earlier(&store, 4);
    let hook = "--on-failure=until test -e ran; do sleep 0.05; done; touch reported";
    assert!(store.line("run --every=366d --tz=UTC x").args([hook, "--", "touch", "ran"]).status().unwrap().success());
    assert!(store.path("reported").exists());
}

#[test]
fn a_daemon_warns_once_if_the_store_loses_a_paused_job() {
    const WARNING: &str = "someone has forgotten it";
    let store = Store::sqlite();
    run_earlier(&store, 1);
    assert_eq!(store.code(&["jobs", "pause", "x"]), 0);
    write(&store, "# tenure: x\n@every 366d echo >> runs");
    let mut clock = testkit::Clock::new();
    let mut command = store.line("cron --tz=UTC shop");
    command.envs(clock.environment());
    let mut daemon = Daemon::of(&store, "web1", command);
    eventually("a slot is skipped", || text(&store.output(&["jobs", "history", "x"]).stdout).contains("skipped"));
    // This is the daemon's last write before it sleeps. After `forget`, that write would store the job again.
    eventually("the next slot is stored", || {
        let jobs: Value = serde_json::from_slice(&store.output(&["jobs", "--json"]).stdout).unwrap();
        jobs[0]["next_slot"].as_str() > jobs[0]["read_at"].as_str()
    });
    assert!(!daemon.stderr().contains(WARNING));

    assert_eq!(store.code(&["jobs", "forget", "x"]), 0);
    // A reload wakes the scheduler.
    daemon.signal(Signal::HUP);
    wait_for_lines(&store, "runs", 1);
    eventually("the run has ended", || store.counts("x") == (0, 0));

    clock.set(366 * 86_400_000_000, 1.0);
    daemon.signal(Signal::HUP);
    wait_for_lines(&store, "runs", 2);
    daemon.stop();
    assert_eq!(daemon.stderr().matches(WARNING).count(), 1);
}

#[test]
fn a_failure_runs_the_hook_although_the_job_was_forgotten_meanwhile() {
    let (store, script) = (Store::sqlite(), format!("'{}' jobs forget x; exit 3", env!("CARGO_BIN_EXE_tenure")));
    store.line("run --every=366d --tz=UTC x").args([HOOK, "-c", &script]).output().unwrap();
    assert_eq!(read(&store, "hooks"), "x 1 exit code 3\n");
    run_earlier(&store, 1);
    write(&store, &format!("# tenure: x\n@every 366d {script}"));
    let _daemon = start(&store, "web1");
    wait_for_lines(&store, "hooks", 2);
}

#[test]
fn a_run_reports_its_failure_although_the_job_is_forgotten_before_the_alert() {
    let (store, tenure) = (Store::sqlite(), env!("CARGO_BIN_EXE_tenure"));
    run_earlier(&store, 4);
    // The hook for the missed slots holds back the alert for the failure.
    let hook = format!(
        "--on-failure=echo $TENURE_EVENT >> hooks; [ $TENURE_EVENT = missed ] || exit 0; \
         until '{tenure}' jobs history x | grep -q 'exit code 3'; do sleep 0.05; done; '{tenure}' jobs forget x"
    );
    let script = "until [ -e hooks ]; do sleep 0.05; done; exit 3";
    store.line("run --every=366d --tz=UTC x").args([&hook, "-c", script]).output().unwrap();
    assert_eq!(read(&store, "hooks"), "missed\nfailed\n");
}

#[test]
fn a_job_whose_store_is_gone_for_good_runs_the_hook() {
    let store = Store::sqlite();
    write(&store, "# tenure: x\n@every 366d true");
    let daemon = start(&store, "web1");
    eventually("the source is stored", || text(&store.output(&["--json", "jobs"]).stdout).contains("shop"));
    fs::remove_file(store.url.trim_start_matches("sqlite:")).unwrap();
    daemon.signal(Signal::HUP);
    wait_for_lines(&store, "hooks", 1);
    assert!(read(&store, "hooks").starts_with("x 0 cannot run"), "{}", read(&store, "hooks"));
}

#[test]
fn a_schedule_that_is_reloaded_during_a_run_counts_from_the_reload() {
    let store = Store::sqlite();
    run_earlier(&store, 1);
    write(&store, "# tenure: x\n@every 366d echo >> runs; while test -e shop -a ! -e end; do sleep 0.05; done");
    let daemon = start(&store, "web1");
    wait_for_lines(&store, "runs", 1);
    write(&store, "# tenure: x\n@every 1s echo >> runs");
    daemon.signal(Signal::HUP);
    daemon.wait_for("reloaded");
    std::thread::sleep(std::time::Duration::from_secs(3));
    fs::write(store.path("end"), "").unwrap();
    wait_for_lines(&store, "runs", 2);
    let history = text(&store.output(&["jobs", "history", "x"]).stdout);
    assert!(history.contains("an earlier run"), "{history}");
}

#[test]
fn the_old_schedule_misses_no_slot_during_a_run_that_outlasts_its_reload() {
    let store = Store::sqlite();
    write(&store, "# tenure: x\n@every 1s echo >> runs; while test -e shop -a ! -e end; do sleep 0.05; done; exit 3");
    let daemon = start(&store, "web1");
    wait_for_lines(&store, "runs", 1);
    write(&store, "# tenure: x\n@every 366d true");
    daemon.signal(Signal::HUP);
    eventually("the new schedule is stored", || text(&store.output(&["jobs"]).stdout).contains("every 366d"));
    let gaps = || {
        serde_json::from_slice::<serde_json::Value>(&store.output(&["--json", "jobs", "history", "x"]).stdout).unwrap()
            ["gaps"]
            .take()
    };
    let before = gaps();
    std::thread::sleep(std::time::Duration::from_secs(3));
    fs::write(store.path("end"), "").unwrap();
    eventually("the run's failure is reported", || read(&store, "hooks").contains("x 1 exit code 3"));
    assert_eq!(gaps(), before);
}

#[test]
fn the_hook_reports_a_missing_home_and_a_missing_shell() {
    let store = Store::sqlite();
    write(
        &store,
        "PATH=/nowhere\nSHELL=/nowhere/sh\n# tenure: shell\n@every 1s true\nHOME=/nowhere\n# tenure: home\n@every 1s true",
    );
    let _daemon = start(&store, "web1");
    for (start, cause) in [("shell 1 ", "exit code 127"), ("home 0 overdue", "HOME, /nowhere, is no folder")] {
        eventually(cause, || read(&store, "hooks").lines().any(|line| line.starts_with(start) && line.contains(cause)));
    }
}

#[test]
fn the_hook_of_a_run_works_without_a_usable_shell() {
    let store = Store::sqlite();
    for (name, shell) in [("a", "/usr/sbin/nologin"), ("b", "/bin/false"), ("c", "/nowhere/sh")] {
        let output = store.line("run --every=1h").args([HOOK, name, "--", "false"]).env("SHELL", shell).output();
        assert!(read(&store, "hooks").contains(&format!("{name} 1 exit code 1")), "{shell}: {output:?}");
    }
}

#[test]
#[ignore = "ci: it waits for ten seconds"]
fn an_outage_runs_the_hook_once_for_all_lines_also_at_the_start() {
    let mut store = Store::durable_redis();
    let site = Store::at(store.url.clone());
    write(&site, "# tenure: x\n@every 1s echo >> runs\n# tenure: y\n@every 1s true");
    let running = start(&site, "web1");
    wait_for_lines(&site, "runs", 1);
    // A run that the outage interrupts would be named as the cause of the missed slots, instead of the store.
    running.freeze_between_runs();
    store.kill();
    running.signal(Signal::CONT);
    let mut command = site.line("cron --tz=UTC shop");
    command.arg(HOOK);
    let mut starting = Daemon::of(&site, "web2", command);
    let outages = || read(&site, "hooks").matches("0 cannot run, because the store fails: ").count();
    eventually("both machines report it", || outages() >= 2);
    starting.stop();
    store.restart();
    eventually("the missed slots have their cause", || read(&site, "hooks").contains("in time: the store failed"));
    assert_eq!(outages(), 2, "{}", read(&site, "hooks"));
}

#[test]
fn a_job_or_a_leader_under_its_own_name_fails_loudly() {
    let (store, tenure) = (Store::sqlite(), env!("CARGO_BIN_EXE_tenure"));
    for inner in ["run --every 1s x", "run -n --every 1h x", "lead x", &format!("run y -- '{tenure}' run --every 1s x")]
    {
        let command = format!("'{tenure}' {inner} -- touch ran");
        let output = store.line("run x -c").arg(&command).output().unwrap();
        assert!(
            output.status.code() == Some(64) && text(&output.stderr).contains("holds the lock of that name"),
            "{output:?}"
        );
        for (name, is_own) in [("other", false), ("x", true)] {
            write(&store, &format!("# tenure: {name}\n@every 1s {command}"));
            let said = text(&store.line("cron --check shop").output().unwrap().stderr);
            assert_eq!(said.contains("it would never run"), is_own, "{said}");
        }
    }
    let _daemon = start(&store, "web1");
    eventually("the hook runs", || read(&store, "hooks").contains("x 1 exit code 64"));
    assert!(!store.path("ran").exists());
}

/// A file of zone data with one fixed offset, in the first format of tzfile(5).
fn zone_file(offset_seconds: i32) -> Vec<u8> {
    let counts = [0, 0, 0, 0, 1, 4].map(u32::to_be_bytes).concat();
    [&b"TZif"[..], &[0; 16], &counts, &offset_seconds.to_be_bytes(), b"\0\0XYZ\0"].concat()
}

#[test]
fn a_job_goes_on_after_its_zone_data_was_updated() {
    let store = Store::sqlite();
    fs::create_dir_all(store.path("zones/Asia")).unwrap();
    fs::write(store.path("zones/Asia/Almaty"), zone_file(6 * 3_600)).unwrap();
    write(&store, "CRON_TZ=Asia/Almaty\n# tenure: x\n0 12 1 1 * echo $TENURE_SLOT >> runs");
    let mut command = store.line("cron shop");
    command.env("TZDIR", store.path("zones"));
    let daemon = Daemon::of(&store, "web1", command);
    eventually("the job is stored", || text(&store.output(&["jobs"]).stdout).contains("Almaty"));
    fs::write(store.path("zones/Asia/Almaty"), zone_file(5 * 3_600)).unwrap();
    assert_eq!(store.code(&["jobs", "retry", "x"]), 0);
    wait_for_lines(&store, "runs", 1);
    assert!(read(&store, "runs").ends_with("-01-01T07:00:00Z\n"), "{}", read(&store, "runs"));
    daemon.wait_for("same version of tzdata");
}

#[test]
fn a_clock_that_was_far_ahead_raises_one_alert_if_the_job_ran_and_none_otherwise() {
    for (late, alerts) in [("--late=366d", 1), ("--late=1ms", 0)] {
        let (store, mut clock) = (Store::sqlite(), testkit::Clock::new());
        let run = || store.line("run --every=366d --tz=UTC x");
        run().args([HOOK, "--", "touch", "hooks"]).output().unwrap();
        clock.set(4 * 366 * 86_400_000_000, 1.0);
        run().args([late, "--", "true"]).envs(clock.environment()).output().unwrap();
        for _ in 0..2 {
            run().args([HOOK, "--", "true"]).output().unwrap();
        }
        let hooks = read(&store, "hooks");
        assert_eq!((hooks.lines().count(), hooks.matches("far ahead").count()), (alerts, alerts), "{hooks}");
    }
}

#[test]
#[ignore = "ci: it waits for four seconds"]
fn a_run_that_starts_in_an_outage_leaves_an_earlier_one_time_to_record_its_end() {
    let mut store = Store::durable_redis();
    let site = Store::at(store.url.clone());
    let run =
        |more: &[&str]| Running::start(site.line("run --every=366d --tz=UTC x").args(more).stderr(Stdio::piped()));
    let earlier = run(&["-c", "echo >> runs; exec sleep 600"]);
    wait_for_lines(&site, "runs", 1);
    earlier.signal(Signal::KILL);
    eventually("its lock is free", || site.counts("x").0 == 0);
    store.kill();
    let mut later = run(&[HOOK, "--", "true"]);
    later.wait_for_message("cannot use the store");
    let down_until = Instant::now();
    store.restart();
    eventually("the hook runs", || read(&site, "hooks").contains("died"));
    assert!(down_until.elapsed() >= Duration::from_millis(2_500));
}

#[test]
fn a_signal_also_ends_the_hook_that_runs_beside_the_command() {
    let store = Store::sqlite();
    run_earlier(&store, 4);
    let hook = "--on-failure=test $TENURE_ATTEMPT = 1 && exit; trap 'echo >> ended; exit' TERM; echo >> runs; sleep 600 & wait";
    let mut run = store.line("run --every=366d --tz=UTC x");
    run.args([hook, "-c", "echo >> runs; exec sleep 600"]);
    let run = Daemon::of(&store, "web1", run);
    wait_for_lines(&store, "runs", 2);
    run.signal(Signal::TERM);
    wait_for_lines(&store, "ended", 1);
}

#[test]
fn the_alert_has_the_reason_for_which_the_store_refuses_a_run() {
    let server = testkit::Redis::start();
    let store = Store::at(server.url());
    write(&store, "# tenure: x\n@every 1s echo >> runs");
    let _daemon = start(&store, "web1");
    wait_for_lines(&store, "runs", 1);
    server.command(&["config", "set", "min-replicas-to-write", "1"]);
    let has_reason = |line: &str| line.contains("overdue") && line.contains("replicas");
    eventually("an alert has the reason", || read(&store, "hooks").lines().any(has_reason));
}

#[test]
fn a_daemon_that_is_stopped_says_that_it_waits_for_a_hook() {
    let store = Store::sqlite();
    run_earlier(&store, 4);
    let _holder = store.hold(&["x"]);
    write(
        &store,
        "# tenure: x --on-failure 'echo >> hooks; while test -e shop; do sleep 0.05; done'\n@every 366d true",
    );
    let daemon = start(&store, "web1");
    wait_for_lines(&store, "hooks", 1);
    daemon.signal(Signal::TERM);
    daemon.wait_for("for the commands of --on-failure");
    fs::remove_file(store.path("shop")).unwrap();
}

#[test]
fn a_clock_that_is_behind_for_a_while_loses_no_alert() {
    let store = Store::sqlite();
    run_earlier(&store, 4);
    for (periods, hook) in [(-1, "--on-failure=false"), (-5, "--on-failure=true"), (0, HOOK)] {
        let mut clock = testkit::Clock::new();
        clock.set(periods * 366 * 86_400_000_000, 1.0);
        store
            .line("run --every=366d --tz=UTC x")
            .args([hook, "--", "true"])
            .envs(clock.environment())
            .output()
            .unwrap();
    }
    assert!(read(&store, "hooks").contains("didn't start in time"));
}

#[test]
#[ignore = "ci: it waits for twenty seconds"]
fn each_outage_runs_the_hook_although_a_job_was_blocked_between_them() {
    let mut store = Store::durable_redis();
    let site = Store::at(store.url.clone());
    let _holder = site.hold(&["blocked", "--ttl=1h"]);
    write(&site, "# tenure: x\n@every 1s echo >> runs\n# tenure: blocked\n@every 1s true");
    let _daemon = start(&site, "web1");
    let count = |start: &str, cause: &str| {
        read(&site, "hooks").lines().filter(|line| line.starts_with(start) && line.contains(cause)).count()
    };
    for round in 1..=2 {
        wait_for_lines(&site, "runs", read(&site, "runs").lines().count() + 2);
        eventually("the held lock is reported", || count("blocked 0 overdue", "had the job's lock") >= round);
        store.kill();
        eventually("the outage is reported", || count("", "cannot run, because the store fails") >= round);
        // Both jobs have to notice the outage.
        std::thread::sleep(Duration::from_secs(2));
        store.restart();
    }
}

#[test]
fn a_hook_that_is_put_back_reports_the_failures_since_it_was_removed() {
    let store = Store::sqlite();
    let run = |options: &[&str], script: &str| {
        store.line("run --every=366d --tz=UTC --attempts=4 x").args(options).args(["-c", script]).output().unwrap();
    };
    run(&[], "exit 1");
    run(&[HOOK], "exit 2");
    run(&[], "exit 3");
    run(&[HOOK], "true");
    assert_eq!(read(&store, "hooks"), "x 2 exit code 2\nx 3 exit code 3\n");
}
