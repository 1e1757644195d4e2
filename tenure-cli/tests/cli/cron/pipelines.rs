//! `--after`, `--spread` and `tenure jobs trigger --slot`.

use std::fs;

use serde_json::Value;

use super::{Daemon, read, wait_for_lines, write};
use crate::support::{Store, eventually, text};

fn job(store: &Store, name: &str) -> Value {
    let jobs: Vec<Value> = serde_json::from_slice(&store.output(&["jobs", "--json"]).stdout).unwrap();
    jobs.into_iter().find(|job| job["name"] == name).unwrap_or_default()
}

fn check(store: &Store, crontab: &str) -> (Option<i32>, String) {
    write(store, crontab);
    let output = store.line("cron --check --tz=UTC --app=shop --hostname=web1 shop").output().unwrap();
    (output.status.code(), text(&output.stdout) + &text(&output.stderr))
}

#[test]
fn the_check_prints_which_slots_pair_up() {
    let crontab = "# tenure: extract\n30 2 1 1 *  true\n# tenure: report --after extract,import\n0 2 1 1 *  true\n";
    let (code, said) = check(&Store::sqlite(), crontab);
    assert_eq!(code, Some(0), "{said}");
    let pairing = said.lines().find(|line| line.contains("runs after extract")).expect(&said);
    let years: Vec<u32> = pairing.split(' ').filter_map(|word| word.strip_suffix("-01-01")?.parse().ok()).collect();
    assert_eq!(years[0], years[1] + 1, "{pairing}");
    assert!(said.contains("\"import\", which is not in this file"), "{said}");
}

#[test]
fn impossible_pipelines_are_errors() {
    let store = Store::sqlite();
    for (comments, words) in [
        (["a --after b", "b --after a"], "a after b after a"),
        (["a --after a", "b"], "cannot run after itself"),
        (["a --each-host --after a", "b"], "cannot run after itself"),
        (["a --each-host", "b --after a"], "runs on each host"),
        (["a --each-host", "b --after a@web1"], "runs on each host"),
        (["a --spread 5m --late 1m", "b"], "shorter spread"),
        (["a", "b --after a,"], "name is missing"),
        (["a", "b --after a\n"], "isn't directly above"),
    ] {
        let crontab = comments.map(|comment| format!("# tenure: {comment}\n@daily true\n")).concat();
        let (code, said) = check(&store, &crontab);
        assert!(code == Some(64) && said.contains(words), "{comments:?}: {said}");
    }
}

#[test]
fn doubtful_pipelines_get_a_warning() {
    let store = Store::sqlite();
    for (comments, warning) in [
        (["a --each-host --on db", "b --each-host --after a"], Some("only runs with --on db")),
        (["a --each-host --on db", "b --each-host --on db --after a"], None),
        (["a --spread 5m", "b --after a --late 1m"], Some("can outlast")),
        (["a", "b --after ' a'"], None),
    ] {
        let crontab = comments.map(|comment| format!("# tenure: {comment}\n@daily true\n")).concat();
        let (code, said) = check(&store, &crontab);
        let is_right = warning.map_or(!said.contains("shop:"), |words| said.contains(words));
        assert!(code == Some(0) && is_right, "{comments:?}: {said}");
    }
}

#[test]
fn each_host_waits_for_its_own_predecessor() {
    let store = Store::sqlite();
    write(
        &store,
        "# tenure: ship --each-host --after pack\n@every 2s  echo $TENURE_NAME >> shipped\n\
         # tenure: pack --each-host\n@every 2s  test -e ready\n",
    );
    let _daemon = Daemon::of(&store, "web1", store.line("cron --app=shop --hostname=web1 shop"));
    eventually("it waits", || job(&store, "ship@web1")["waiting_for"] == "pack@web1");
    eventually("it says so", || text(&store.output(&["jobs"]).stdout).contains("waiting for pack@web1"));
    assert_eq!(read(&store, "shipped"), "");

    fs::write(store.path("ready"), "").unwrap();
    wait_for_lines(&store, "shipped", 1);
}

#[test]
fn a_run_gives_up_as_if_its_lock_were_busy() {
    let store = Store::sqlite();
    let run = |line: &str| store.line(&format!("run --every=366d --tz=UTC {line} -- true")).output().unwrap();
    let early = run("-n --after=extract report");
    assert!(early.status.code() == Some(75) && text(&early.stderr).contains("which is not a job"), "{early:?}");
    let verbose = run("-v -w=2s --after=extract report");
    assert!(text(&verbose.stderr).contains("of report is waiting for extract"), "{verbose:?}");
    assert!(run("extract").status.success());
    assert!(run("-n --after=extract report").status.success());
    assert_eq!(job(&store, "report")["last_run"]["result"], "succeeded");
}

#[test]
fn a_past_slot_is_rerun_with_its_time() {
    let store = Store::sqlite();
    let daemon = Daemon::start(&store, "CRON_TZ=UTC\n# tenure: report\n30 2 1 1 *  echo $TENURE_SLOT >> slots\n");
    eventually("it's stored", || job(&store, "report").is_object());

    let refused = store.output(&["jobs", "trigger", "report", "--slot=2020-06-01T00:00:00Z"]);
    let said = text(&refused.stderr);
    assert!(
        refused.status.code() == Some(64) && said.contains("2020-01-01T02:30:00Z and 2021-01-01T02:30:00Z"),
        "{said}"
    );

    assert_eq!(store.code(&["jobs", "trigger", "report", "--wait", "--slot=2020-01-01T03:30:00+01:00"]), 0);
    assert_eq!(read(&store, "slots"), "2020-01-01T02:30:00Z\n");
    assert!(text(&store.output(&["jobs", "history", "report"]).stdout).contains("2020-01-01T02:30:00Z (rerun)"));
    daemon.wait_for("as a rerun");
}
