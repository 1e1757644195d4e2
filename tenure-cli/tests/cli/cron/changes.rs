//! `--on-change`, under `tenure run` and under `tenure cron`.

use std::fs;

use rustix::process::Signal;

use super::alerts::run_earlier;
use super::{Daemon, read, wait_for_lines, write};
use crate::support::{Running, Store, text, wait_for_file};

const HOOK: &str = "--on-change=echo $TENURE_NAME $TENURE_EVENT $TENURE_ATTEMPT $TENURE_CAUSE >> changes";
const RUN: &str = "run --every=366d --tz=UTC x";

#[test]
fn a_run_reports_the_last_failed_attempt_and_the_next_success() {
    let store = Store::sqlite();
    let run = |script: &str| {
        let alert = "--on-failure=echo $TENURE_EVENT >> alerts";
        store.line(RUN).args(["--attempts=2", HOOK, alert, "-c", script]).output().unwrap();
        read(&store, "changes")
    };
    assert_eq!(run("exit 3"), "");
    assert_eq!(run("exit 4"), "x failing 2 exit code 4\n");
    assert_eq!(store.code(&["jobs", "retry", "x"]), 0);
    assert_eq!(run("exit 5"), "x failing 2 exit code 4\n");
    assert_eq!(store.code(&["jobs", "retry", "x"]), 0);
    assert_eq!(run("true"), "x failing 2 exit code 4\nx recovered 4 a run has succeeded\n");
    assert_eq!(read(&store, "alerts"), "failed\nfailed\nfailed\n");
}

#[test]
fn a_run_that_a_signal_ends_still_reports_that_the_job_is_failing() {
    let store = Store::sqlite();
    let running = Running::start(store.line(RUN).args([HOOK, "-c", "touch started; exec sleep 600"]));
    wait_for_file(&store.path("started"));
    running.signal(Signal::TERM);
    running.code();
    assert!(read(&store, "changes").starts_with("x failing 1 "), "{}", read(&store, "changes"));
}

#[test]
fn a_failed_hook_is_named_and_does_not_change_the_exit_code() {
    let store = Store::sqlite();
    let output = store.line(RUN).args(["--on-change=exit 9", "-c", "exit 3"]).output().unwrap();
    assert_eq!(output.status.code(), Some(3));
    assert!(text(&output.stderr).contains("the command of --on-change for x failed: exit code 9"), "{output:?}");
}

#[test]
fn two_daemons_report_each_change_once_and_the_hook_of_a_line_wins() {
    let store = Store::sqlite();
    for name in ["x", "y"] {
        store.line(&format!("run --every=366d --tz=UTC {name} -- false")).output().unwrap();
    }
    let own_hook = "--on-change 'echo $TEAM $TENURE_EVENT >> own'";
    write(&store, &format!("TEAM=db\n# tenure: x\n@every 366d true\n# tenure: y {own_hook}\n@every 366d true"));
    let mut daemons = ["web1", "web2"].map(|machine| {
        let mut command = store.line("cron --tz=UTC shop");
        command.arg(HOOK);
        Daemon::of(&store, machine, command)
    });
    for (name, file) in [("x", "changes"), ("y", "own")] {
        wait_for_lines(&store, file, 1);
        assert_eq!(store.code(&["jobs", "retry", name]), 0);
    }
    wait_for_lines(&store, "changes", 2);
    wait_for_lines(&store, "own", 2);
    for daemon in &mut daemons {
        daemon.wait_for("scheduling");
        daemon.stop();
    }
    assert_eq!(read(&store, "changes"), "x failing 1 exit code 1\nx recovered 2 a run has succeeded\n");
    assert_eq!(read(&store, "own"), "db failing\ndb recovered\n");
}

#[test]
fn a_reload_can_add_the_hook_to_a_job_that_has_missed_slots() {
    let store = Store::sqlite();
    run_earlier(&store, 4);
    let crontab = |options: &str| format!("CRON_TZ=UTC\n# tenure: x {options}\n@every 366d true");
    let holder = store.hold(&["x"]);
    let daemon = Daemon::start(&store, &crontab(""));
    daemon.wait_for("is overdue");
    fs::write(store.path("shop"), crontab(&format!("'{HOOK}'"))).unwrap();
    daemon.signal(Signal::HUP);
    wait_for_lines(&store, "changes", 1);
    assert!(read(&store, "changes").starts_with("x failing 0 overdue: "), "{}", read(&store, "changes"));

    drop(holder);
    wait_for_lines(&store, "changes", 2);
    assert!(read(&store, "changes").ends_with("\nx recovered 1 a run has succeeded\n"), "{}", read(&store, "changes"));
}
