//! A job that stops running raises an alert, and one that can go on does so: on another machine, or with new zone data.

use std::fs;

use rustix::process::Signal;

use super::{Daemon, read, wait_for_lines, write};
use crate::support::{Store, eventually, text};

const HOOK: &str = "--on-failure=echo $TENURE_NAME $TENURE_ATTEMPT $TENURE_CAUSE >> hooks";

/// Runs the job `x`, whose period is 366 days, so many periods ago. SQLite has no clock that would refuse this.
fn run_earlier(store: &Store, periods: i64) {
    let mut clock = testkit::Clock::new();
    clock.set(-periods * 366 * 86_400_000_000, 1.0);
    assert!(store.line("run --every 366d --tz UTC x -- true").envs(clock.environment()).status().unwrap().success());
}

fn start<'a>(store: &'a Store, machine: &'a str) -> Daemon<'a> {
    let mut command = store.line("cron --tz=UTC shop");
    command.arg(HOOK);
    let daemon = Daemon::of(store, machine, command);
    daemon.wait_for("keeping");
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
