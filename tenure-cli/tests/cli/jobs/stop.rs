//! `tenure jobs stop`, and `tenure break` on a job.
//!
//! Tier: ci.

use std::process::Stdio;
use std::time::Duration;

use rustix::process::Signal;
use serde_json::Value;

use super::{hooks, job, run_line, start_job};
use crate::support::{Running, Store, eventually, is_alive, number_in, text, through, wait_for_file};

const HANG: &str = "touch began; exec sleep 3600";
const STUBBORN: &str = "trap '' TERM; echo $$ > pid; exec sleep 3600";

#[test]
fn a_stop_holds_the_lock_until_all_processes_are_gone_and_runs_no_hook() {
    let store = Store::redis();
    let tenure = env!("CARGO_BIN_EXE_tenure");
    store.script("stubborn", STUBBORN);
    let script = format!("trap '{tenure} run -n x -- true; echo $? > lock; exit 0' TERM; setsid ./stubborn & wait");
    let running = start_job(&store, "--attempts=3", &script);
    let stubborn = number_in(&store.path("pid"));

    let (code, said) = run_line(&store, "jobs stop x --grace=3s");
    assert!(
        code == 0 && said.contains("(exit code 0, and the rest was killed by SIGKILL). Its slot gets no"),
        "{said}"
    );
    assert!(!is_alive(stubborn));
    assert_eq!((number_in(&store.path("lock")), running.code()), (75, 143));

    assert_eq!(start_job(&store, "--attempts=3", "touch again").code(), 0);
    assert_eq!((store.path("again").exists(), hooks(&store)), (false, String::new()));
    assert!(run_line(&store, "jobs history x").1.contains("failed: stopped by "));
    assert_eq!(run_line(&store, "jobs --check").0, 78);
    assert_eq!(run_line(&store, "jobs stop x").0, 0);
}

#[test]
fn the_default_grace_period_is_the_attempts_own_if_that_is_longer() {
    for (options, expected) in [("--ttl=30s", "has 10s to exit"), ("--ttl=2m --grace=45s", "has 45s to exit")] {
        let store = Store::sqlite();
        let running = start_job(&store, options, HANG);
        wait_for_file(&store.path("began"));
        let stopped: Value = serde_json::from_slice(&store.output(&["--json", "jobs", "stop", "x"]).stdout).unwrap();
        assert_eq!((&stopped["result"], &stopped["run"]["exit_code"]), (&"stopped".into(), &143.into()));
        let said = text(&running.output().stderr);
        assert!(said.contains(expected), "{said}");
    }
}

#[test]
fn a_stop_finds_a_step_without_our_variables_and_does_not_extend_max_hold() {
    let store = Store::sqlite();
    store.script("stubborn", STUBBORN);
    let running = start_job(&store, "--max-hold=9s --grace=1s", "env -i timeout 3600 ./stubborn; echo done");
    let stubborn = number_in(&store.path("pid"));
    let stopped = store.output(&["jobs", "stop", "x", "--grace=1h"]);
    assert!(stopped.status.success() && !is_alive(stubborn), "{stopped:?}");
    assert!(text(&stopped.stderr).contains("(killed by SIGKILL)"), "{stopped:?}");
    assert_eq!(running.code(), 143);
}

#[test]
fn an_attempt_that_fails_before_it_hears_of_a_stop_is_still_the_last_one() {
    let store = Store::sqlite();
    let running = start_job(&store, "--attempts=3", "touch began; until [ -e end ]; do sleep 0.02; done; exit 7");
    wait_for_file(&store.path("began"));
    let stopping = store.start(&["jobs", "stop", "x"]);
    eventually("the request is stored", || job(&store)["last_run"]["stop_requested_by"].is_string());
    std::fs::write(store.path("end"), "").unwrap();
    let said = text(&running.output().stderr);
    assert!(said.contains("has no attempts left"), "{said}");
    assert_eq!((stopping.code(), start_job(&store, "--attempts=3", "exit 9").code()), (0, 0));
}

#[test]
fn a_stop_that_changes_nothing_says_why() {
    let store = Store::sqlite();
    assert_eq!(start_job(&store, "--attempts=3", "exit 3").code(), 3);
    let first = job(&store)["last_run"]["fence"].clone();
    for (line, expected, cause) in [
        ("jobs stop x", 75, "Attempt 2 of 3 may start at any moment. Use `tenure jobs pause`"),
        ("jobs stop y", 64, "there is no job \"y\""),
        ("jobs stop x --grace=2d", 64, "at most a day"),
    ] {
        let (code, said) = run_line(&store, line);
        assert!(code == expected && said.contains(cause), "{line}: {code} {said}");
    }

    let _running = start_job(&store, "--attempts=3", HANG);
    wait_for_file(&store.path("began"));
    let (code, said) = run_line(&store, &format!("jobs stop x --fence={first}"));
    assert!(code == 75 && said.contains("so it was left running"), "{said}");
    assert!(job(&store)["last_run"]["stop_requested_by"].is_null());
}

#[test]
fn a_stop_and_the_list_say_when_a_delayed_attempt_is_due() {
    let store = Store::sqlite();
    assert_eq!(start_job(&store, "--attempts=3 --attempt-delay=10m", "exit 3").code(), 3);
    assert!(job(&store)["next_attempt"].is_string());
    for (line, expected) in [
        ("jobs stop x", "Attempt 2 of 3 is due in "),
        ("jobs stop x --json", r#""next":"Attempt 2 of 3 is due in "#),
        ("jobs", "exit code 3; attempt 2 is due in "),
        ("jobs retry x", ""),
        ("jobs stop x", "may start at any moment"),
        ("jobs", "exit code 3; a retry is pending"),
    ] {
        let (_, said) = run_line(&store, line);
        assert!(said.contains(expected), "{line}: {said}");
    }
}

#[test]
fn a_stop_says_when_the_next_slot_is_due() {
    let store = Store::sqlite();
    let _running = Running::start(store.line("run x --every=2s -c").arg(HANG).stderr(Stdio::null()));
    wait_for_file(&store.path("began"));
    let (code, said) = run_line(&store, "jobs stop x");
    assert!(code == 0 && said.contains("The next slot is already due"), "{said}");
}

#[test]
fn the_break_of_a_paused_job_says_when_to_resume_it() {
    let store = Store::sqlite();
    let _running = start_job(&store, "--attempts=2 --ttl=2m", HANG);
    wait_for_file(&store.path("began"));
    assert_eq!(run_line(&store, "jobs pause x").0, 0);
    let (_, said) = run_line(&store, "break -y x");
    assert!(said.contains("have ended, and then use `tenure jobs resume`"), "{said}");
    assert!(!said.contains("jobs stop") && !said.contains("jobs pause"), "{said}");
}

#[test]
fn after_a_break_everything_gives_the_same_cause() {
    let store = Store::redis();
    let broken = start_job(&store, "--attempts=2 --ttl=2m --grace=30s", STUBBORN);
    let pid = number_in(&store.path("pid"));
    // Otherwise it kills its command a second after the break, and records its own end.
    broken.signal(Signal::STOP);
    let (_, said) = run_line(&store, "break -y x");
    assert!(said.contains("Attempt 2 of 2 may start") && said.contains("`tenure jobs pause`"), "{said}");
    assert!(!said.contains("jobs stop"), "{said}");

    let cause = job(&store)["last_run"]["cause"].as_str().unwrap().to_owned();
    assert!(cause.starts_with("lock broken by "), "{cause}");
    let (code, said) = run_line(&store, "jobs stop x");
    assert!(code == 76 && said.contains(&cause) && is_alive(pid), "{said}");

    let _next = start_job(&store, "--attempts=2", HANG);
    wait_for_file(&store.path("began"));
    broken.signal(Signal::CONT);
    assert_eq!(broken.code(), 76);
    assert_eq!(hooks(&store), format!("interrupted host {cause}\n"));
    for line in ["jobs", "jobs history x"] {
        let (_, said) = run_line(&store, line);
        assert!(said.contains(&cause) && !said.contains("died"), "{said}");
    }
}

#[test]
fn a_stop_ends_the_leftovers_of_a_killed_command_which_still_raises_its_alert() {
    for waits_for_failure in [false, true] {
        let store = Store::sqlite();
        store.script("worker", "echo $$ > pid; exec sleep 3600");
        let running =
            start_job(&store, "--attempts=3", "./worker & until [ -s pid ]; do sleep 0.02; done; kill -KILL $$");
        let worker = number_in(&store.path("pid"));
        if waits_for_failure {
            eventually("it has failed", || job(&store)["last_run"]["result"] == "failed");
        }

        let (code, said) = run_line(&store, "jobs stop x");
        assert!(code == 0 && !is_alive(worker), "{said}");
        assert_eq!(running.code(), 137);
        assert_eq!(start_job(&store, "--attempts=3", "exit 9").code(), 0);
        assert!(hooks(&store).starts_with("failed host killed by SIGKILL") && hooks(&store).lines().count() == 1);
        assert!(run_line(&store, "jobs history x").1.contains("; stop requested by "));
    }
}

#[test]
fn a_process_that_cannot_be_killed_keeps_the_lock_and_raises_an_alert() {
    if !rustix::process::geteuid().is_root() {
        return;
    }
    // Without CAP_KILL, root can't signal another user's processes.
    let as_nobody = "setpriv --reuid=65534 sleep 3600";
    let scripts = [format!("echo $$ > pid; exec {as_nobody}"), format!("{as_nobody} & echo $! > pid; wait")];
    let stop_survivor = |script: &String| {
        let store = Store::sqlite();
        let mut line = store.line("run x --every=366d --tz=UTC --attempts=3 --on-failure");
        line.args(["echo $TENURE_EVENT $TENURE_CAUSE >> hooks", "-c", script]);
        let mut command = through(&["setpriv", "--bounding-set=-kill", "--inh-caps=-kill"], &line);
        let running = Running::start(command.current_dir(store.dir.path()).stderr(Stdio::null()));
        let pid = number_in(&store.path("pid"));

        let (code, said) = run_line(&store, "jobs stop x --grace=0s");
        let (holders, hooks_so_far) = (store.counts("x").0, hooks(&store));
        store.shell(&format!("kill -KILL {pid}"));
        assert!(code == 75 && said.contains(&format!("kept the lock: {pid} sleep")), "{said}");
        assert!(holders == 1 && hooks_so_far.starts_with("failed stopped by "), "{hooks_so_far}");
        assert_eq!((running.code(), hooks(&store)), (143, hooks_so_far));
        assert_eq!(run_line(&store, "jobs stop x").0, 0);
    };
    std::thread::scope(|scope| {
        for script in &scripts {
            scope.spawn(|| stop_survivor(script));
        }
    });
}

/// There are more jobs than the pooler has connections to the server.
#[test]
fn jobs_behind_a_pooler_keep_their_locks_while_the_notes_are_locked() {
    let direct = Store::postgres();
    let server = direct.postgres.as_ref().unwrap();
    let pooler = testkit::PgBouncer::start(server);
    let store = Store::at(pooler.url());
    let start = |number: u32| {
        let mut command = store.line(&format!("run job{number} --every=366d --tz=UTC --ttl=9s --keep-output=all -c"));
        let script = format!("touch began{number}; until [ -e end ]; do date; sleep 0.5; done");
        let running = Running::start(command.arg(script).stdout(Stdio::null()));
        wait_for_file(&store.path(&format!("began{number}")));
        running
    };
    let mut jobs: Vec<Running> = (0..6).map(start).collect();

    server.psql("BEGIN; LOCK tenure_note; SELECT pg_sleep(17); COMMIT");
    std::thread::sleep(Duration::from_secs(1));
    assert!(jobs.iter_mut().all(|job| !job.has_ended()));

    jobs.push(start(6));
    assert_eq!(run_line(&store, "jobs stop job6").0, 0);
    std::fs::write(store.path("end"), "").unwrap();
    assert_eq!(jobs.into_iter().map(Running::code).collect::<Vec<_>>(), [0, 0, 0, 0, 0, 0, 143]);
}

#[test]
fn a_run_that_is_shut_down_says_so_in_its_cause() {
    let store = Store::sqlite();
    let running = start_job(&store, "", HANG);
    wait_for_file(&store.path("began"));
    running.signal(Signal::TERM);
    running.code();
    assert_eq!(job(&store)["last_run"]["cause"], "killed by SIGTERM; tenure run was shut down by SIGTERM");
}
