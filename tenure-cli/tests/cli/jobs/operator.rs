//! `tenure jobs history`, `trigger`, `retry`, `pause`, `resume` and `--check`, and the options of `run` that serve an operator.
//!
//! Tier: ci.

use std::fs::{self, File};

use serde_json::Value;

use super::{job, said};
use crate::support::{Running, Store, UNTIL_SUPERVISED, code, eventually, wait_for_file};

/// Runs a job whose slot does not change during a test.
fn run(store: &Store, options: &[&str], script: &str) -> (i32, String) {
    said(store.line("run x --every 8783h").args(options).args(["--", "sh", "-c", script]).output().unwrap())
}

fn jobs(store: &Store, line: &str) -> (i32, String) {
    said(store.line(&format!("jobs {line}")).output().unwrap())
}

fn history(store: &Store) -> Value {
    serde_json::from_str(&jobs(store, "history x --json").1).unwrap()
}

#[test]
fn the_cause_and_the_output_of_a_failure_outlast_a_retry_that_succeeds() {
    let store = Store::sqlite();
    let script = r"seq 5000 >&2; printf '\033[2Jdisk\377 full\r!\n' >&2; exit 3";
    assert_eq!(run(&store, &["--keep-output"], script).0, 3);
    let fence = job(&store)["last_run"]["fence"].clone();
    assert_eq!(jobs(&store, "retry x").0, 0);
    assert!(jobs(&store, "").1.contains("failed: exit code 3; a retry is pending"));
    assert_eq!(run(&store, &["--keep-output"], "echo secret $TENURE_ATTEMPT"), (0, "secret 2".to_owned()));
    assert!(jobs(&store, &format!("retry x --after {fence}")).1.contains("nothing was changed"));
    assert_eq!(run(&store, &[], "echo again"), (0, String::new()));

    let (json, shown) = (history(&store), jobs(&store, "history x").1);
    assert!(json["runs"][0]["result"] == "succeeded" && json["runs"][1] == json["last_failure"], "{json}");
    let output = json["last_failure"]["output"].as_str().unwrap();
    assert!(output.len() > 500 && output.ends_with("5000\n\x1b[2Jdisk\u{fffd} full\r!\n"), "{output}");
    assert!(shown.contains("failed: exit code 3") && shown.contains("  | 5000\n  | disk"), "{shown}");
    assert!(!shown.contains(['\x1b', '\r']) && !shown.contains("secret"), "{shown}");
}

#[test]
fn a_retry_names_its_slot_and_says_whether_it_has_run() {
    let store = Store::sqlite();
    for (script, past) in [("false", "has failed"), ("true", "has already succeeded")] {
        run(&store, &[], script);
        let slot: jiff::Timestamp = job(&store)["last_run"]["slot"].as_str().unwrap().parse().unwrap();
        let said = jobs(&store, "retry x").1;
        assert!(said.contains(&format!("the slot {slot} (")) && said.contains(past), "{said}");
    }
    // The last run of this job was not at its latest slot.
    let past = super::Machine::at("2020-06-01T12:20:00Z");
    let mut earlier = store.line("run old --cron @yearly --tz Asia/Tokyo -- true");
    assert!(earlier.envs(past.0.environment()).status().unwrap().success());
    let said = jobs(&store, "retry old").1;
    assert!(said.contains("-12-31T15:00:00Z (") && !said.contains("2019") && said.contains("has never run"), "{said}");
}

#[test]
fn a_triggered_run_is_shown_with_the_line_of_its_job() {
    let store = Store::sqlite();
    store.script("manage.py", "true");
    std::fs::write(store.path("tab"), "# tenure: x\n@every 8783h ./manage.py bill hunter\n").unwrap();
    let _cron = Running::start(&mut store.line("cron -q --tz=UTC tab"));
    eventually("the job is stored", || job(&store)["source"]["line"] == 2);
    let (code, said) = jobs(&store, "trigger x");
    assert!(code == 0 && said.contains("x has started on"), "{said}");
    eventually("it has run", || job(&store)["last_run"]["result"] == "succeeded");
    assert_eq!(history(&store)["runs"][0]["triggered"], true);
    for (_, shown) in [jobs(&store, ""), jobs(&store, "history x")] {
        assert!(
            shown.contains("tab:2: manage.py bill …") && !shown.contains("hunter") && shown.contains("triggered"),
            "{shown}"
        );
    }
}

#[test]
fn the_history_has_the_slots_that_did_not_run_among_the_runs() {
    let store = Store::sqlite();
    for time in ["01:00", "04:00", "05:30", "06:00"] {
        let machine = super::Machine::at(&format!("2025-06-01T{time}:10Z"));
        assert_eq!(machine.run(&store, "--every 1h --late 5m", "true").0, 0);
    }
    let (json, shown) = (history(&store), jobs(&store, "history x").1);
    let rows = shown.lines().filter_map(|line| line.strip_prefix("2025-06-01T"));
    let column = shown.lines().find_map(|line| line.find("RESULT")).unwrap() - "2025-06-01T".len();
    let rows: Vec<_> = rows.map(|row| (&row[..2], row[column..].split(": ").next().unwrap())).collect();
    let missed = "missed 2 slots, up to 2025-06-01T03:00:00Z";
    assert_eq!(
        rows,
        [("06", "succeeded"), ("05", "skipped"), ("04", "succeeded"), ("02", missed), ("01", "succeeded")]
    );
    assert!(shown.starts_with("OVERDUE: no machine has started the slot 2025-06-01T07:00:00Z"), "{shown}");
    assert!(json["gaps"][0]["reason"] == "too-late" && json["gaps"][1]["newer_runs"] == 2, "{json}");
    assert_eq!(json["overdue_since"], job(&store)["next_slot"]);
}

#[test]
fn a_part_of_a_name_gets_up_to_three_suggestions() {
    let store = Store::sqlite();
    for name in ["a", "shop/backup.sh-1", "shop/backup.sh-2", "shop/backup.sh-3", "shop/backup.sh-4"] {
        assert_eq!(store.code(&["run", name, "--every=8783h", "--", "true"]), 0);
    }
    for action in ["history", "trigger", "retry", "pause", "resume"] {
        let (code, said) = jobs(&store, &format!("{action} backup.sh"));
        assert!(code == 64 && said.matches("\"shop/backup.sh-").count() == 3 && !said.contains("\"a\""), "{said}");
    }
}

#[test]
fn output_is_only_stored_on_request_and_is_passed_on_whole() {
    let store = Store::sqlite();
    assert_eq!(run(&store, &["--attempts=2"], "echo secret; exit 1").0, 1);
    assert_eq!(history(&store)["last_failure"]["output"], Value::Null);
    // The process in the background keeps both pipes open until the test's folder is gone.
    let script = "seq 100000; echo err >&2; touch here; (while test -e here; do sleep 0.1; done) &";
    let [out, err] = ["out", "err"].map(|name| File::create(store.path(name)).unwrap());
    let mut command = store.line("run x --every 8783h --attempts 2 --keep-output -c");
    let status = command.arg(script).stdout(out).stderr(err).status().unwrap();
    let [out, err] = ["out", "err"].map(|name| fs::read_to_string(store.path(name)).unwrap());
    let numbers: String = (1..=100_000).map(|number| format!("{number}\n")).collect();
    assert_eq!((code(status), err.as_str(), out == numbers), (0, "err\n", true));
}

#[test]
fn a_paused_job_says_why_it_is_skipped_and_runs_after_a_resume() {
    let store = Store::sqlite();
    for action in ["history", "trigger", "retry", "pause", "resume"] {
        let (code, said) = jobs(&store, &format!("{action} x"));
        assert!(code == 64 && said.contains("there is no job \"x\""), "{action}: {said}");
    }
    assert_eq!(run(&store, &["--attempts=2"], "exit 1").0, 1);
    assert_eq!(jobs(&store, "pause x --reason \x1b[2Jmoving --for 2h").0, 0);
    let (skipped, table) = (run(&store, &["--attempts=2"], "echo ran"), jobs(&store, "").1);
    assert!(
        skipped.0 == 0 && skipped.1.contains("which is paused until") && skipped.1.ends_with("moving"),
        "{skipped:?}"
    );
    assert!(table.contains("PAUSED") && table.contains("ends in 1h 59m: \\u{1b}[2Jmoving"), "{table}");
    assert_eq!(run(&store, &["--attempts=2", "-q"], "echo ran"), (0, String::new()));
    assert_eq!(jobs(&store, "resume x --json"), (0, r#"{"name":"x","was_paused":true}"#.to_owned()));
    assert_eq!(run(&store, &["--attempts=2"], "echo ran").1, "ran");
}

#[test]
fn check_is_silent_if_all_is_well_and_has_a_line_for_each_job_in_trouble() {
    let store = Store::sqlite();
    assert_eq!(run(&store, &[], "true").0, 0);
    assert_eq!(jobs(&store, "--check"), (0, String::new()));
    let past = super::Machine::at("2025-06-01T12:20:00Z");
    for name in ["late", "paused"] {
        let mut command = store.line(&format!("run {name} --every 1h -- true"));
        assert!(command.envs(past.0.environment()).status().unwrap().success());
    }
    assert_eq!(
        (jobs(&store, "pause paused").0, store.code(&["run", "wrong\n", "--every=8783h", "--", "false"])),
        (0, 1)
    );
    let (code, said) = jobs(&store, "--check");
    let lines: Vec<&str> = said.lines().collect();
    assert!(code == 78 && lines.len() == 2, "{said}");
    assert!(
        lines[0].starts_with("late: overdue") && lines[1].starts_with("wrong\\n: failed: exit code 1 (on "),
        "{said}"
    );
    assert_eq!(serde_json::from_str::<Vec<Value>>(&jobs(&store, "--check --json").1).unwrap().len(), 2);
}

#[test]
fn check_fails_for_a_store_without_jobs() {
    let store = Store::sqlite();
    assert_eq!(store.code(&["run", "x", "--", "true"]), 0);
    let (code, said) = jobs(&store, "--check");
    assert!(code == 78 && said.contains("there are no jobs in") && said.contains("locks.db"), "{code}: {said}");
    assert_eq!(store.output(&["jobs", "--check", "--json"]).stdout, b"[]\n");
}

#[test]
fn check_fails_for_a_job_that_keeps_missing_slots_until_it_recovers() {
    let store = Store::sqlite();
    for (hour, expected) in [(10, 0), (12, 0), (14, 78), (15, 78), (16, 0)] {
        let machine = super::Machine::at(&format!("2025-06-01T{hour}:00:30Z"));
        assert_eq!(machine.run(&store, "--every 1h", "true").0, 0);
        let (code, said) = super::said(store.line("jobs --check").envs(machine.0.environment()).output().unwrap());
        assert_eq!((code, said.starts_with("x: keeps missing slots")), (expected, expected == 78), "{hour}: {said}");
    }
}

#[test]
fn check_fails_for_a_file_that_is_not_there() {
    let (code, said) = jobs(&Store::sqlite(), "--check");
    assert!(code == 69 && said.contains("does not exist"), "{code}: {said}");
}

#[test]
fn on_failure_gets_the_cause_after_the_release_and_changes_no_exit_code() {
    let store = Store::sqlite();
    let hook = format!(
        "'{}' run -n x -- echo $TENURE_NAME ${{#TENURE_SLOT}} $TENURE_ATTEMPT/$TENURE_ATTEMPTS $TENURE_CAUSE; exit 9",
        env!("CARGO_BIN_EXE_tenure")
    );
    let options = ["--attempts=2", "--on-failure", &hook];
    let (code, said) = run(&store, &options, "kill -9 $$");
    assert!(code == 137 && said.starts_with("x 20 1/2 killed by SIGKILL\n"), "{said}");
    assert!(said.ends_with("the command of --on-failure for x failed: exit code 9"), "{said}");
    let mended = ["--attempts=2", "--on-failure", "echo again $TENURE_CAUSE"];
    eventually("a later run tries the hook again", || {
        std::thread::sleep(std::time::Duration::from_millis(500));
        run(&store, &mended, "true") == (0, "again killed by SIGKILL".to_owned())
    });
    assert_eq!(run(&store, &mended, "true"), (0, String::new()));
}

#[test]
fn the_attempt_after_a_crash_reports_it_once_and_runs_on_failure_for_it() {
    let store = Store::sqlite();
    let script = format!("{UNTIL_SUPERVISED}; touch began; exec sleep 3600");
    let crashed = Running::start(store.line("run x --every 8783h --attempts 3 -c").arg(script));
    wait_for_file(&store.path("began"));
    drop(crashed);
    eventually("the run is interrupted", || job(&store)["last_run"]["result"] == "interrupted");
    let options = ["-q", "--attempts=3", "--on-failure", "echo $TENURE_ATTEMPT $TENURE_CAUSE"];
    let (code, said) = run(&store, &options, "exit 3");
    assert!(code == 3 && said.starts_with("1 its process died or was cut off\n2 exit code 3\n"), "{said}");
    assert!(said.contains("attempt 1 at the slot") && said.contains("of x was interrupted on"), "{said}");
    assert_eq!(run(&store, &options, "true"), (0, String::new()));
}

#[test]
fn check_exits_with_an_error_although_nobody_reads_its_lines() {
    let store = Store::sqlite();
    assert_eq!(run(&store, &[], "false").0, 1);
    let (_, closed) = std::io::pipe().unwrap();
    assert_eq!(code(store.line("jobs --check").stdout(closed).status().unwrap()), 78);
}

#[test]
fn a_dead_server_of_a_ring_neither_stops_the_jobs_of_the_others_nor_ends_their_pauses() {
    let mut nodes = [(); 3].map(|()| testkit::Redis::start());
    let hosts = nodes.each_ref().map(|node| format!("127.0.0.1:{}", node.port())).join(",");
    let store = Store::at(format!("ring://{hosts}?node_timeout=2s"));
    assert_eq!(store.code(&["quorum", "init"]), 0);
    jobs_outlast_the_server_of_their_pause(&store, &mut nodes[0]);
}

#[test]
fn a_dead_master_of_a_cluster_neither_stops_the_jobs_of_the_others_nor_ends_their_pauses() {
    // No replica takes over during the test.
    let mut cluster = testkit::Cluster::start_with_timeout(600_000);
    jobs_outlast_the_server_of_their_pause(&Store::at(cluster.url()), &mut cluster.nodes[0]);
}

fn jobs_outlast_the_server_of_their_pause(store: &Store, server: &mut testkit::Redis) {
    let run = |name: &str| store.code(&["run", name, "-q", "--every=8783h", "--attempts=9", "--", "false"]);
    // The pause of these jobs is on that server, and their state is on another one.
    let mut names = (0..).map(|number| format!("job{number}x")).filter(|name| {
        assert_eq!((run(name), store.code(&["jobs", "pause", name])), (1, 0));
        let notes = server.command(&["KEYS", &format!("*:note:*{name}*")]);
        notes.contains(":pause}") && !notes.contains(&format!("{{{name}}}"))
    });
    let (paused, resumed) = (names.next().unwrap(), names.next().unwrap());
    assert_eq!(store.code(&["jobs", "resume", &resumed]), 0);
    server.kill();
    assert_eq!((run(&paused), run(&resumed)), (0, 1));
}
