//! `tenure machines`.

use std::io::{Write, stderr};
use std::process::{Command, Stdio};

use rustix::process::Signal;
use serde_json::{Value, json};
use tenure::block_on;
use tenure::internals::job::{Description, Member};
use tenure::job::MachineState;
use testkit::{Clock, Link, patient};

use crate::support::{Running, Store, code, eventually, text, through};

pub(crate) fn machines(store: &Store) -> Vec<Value> {
    let output = store.output(&["machines", "--json"]);
    serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"))
}

/// Starts a daemon on a new crontab, and waits until it's listed.
pub(crate) fn start_daemon(store: &Store, file: &str, crontab: &str, options: &[&str]) -> Running {
    std::fs::write(store.path(file), crontab).unwrap();
    let daemon = Running::start(store.line("cron").args(options).arg(file).stderr(Stdio::null()));
    eventually("the daemon is listed", || machines(store).iter().any(|machine| machine["file"] == file));
    daemon
}

#[test]
fn a_daemon_is_listed_with_its_details() {
    let store = Store::sqlite();
    assert!(machines(&store).is_empty());
    let _daemon = start_daemon(&store, "tab\x1b[2J", "@yearly true\n", &["--app=shop", "--tag=db"]);

    let machine = &machines(&store)[0];
    let fields = ["app", "tags", "version", "state", "running", "crontab_differs"].map(|field| &machine[field]);
    assert_eq!(json!(fields), json!(["shop", ["db"], env!("CARGO_PKG_VERSION"), "up", [], false]));
    let table = text(&store.output(&["machines"]).stdout);
    assert!(table.contains(machine["host"].as_str().unwrap()) && table.contains("shop  db"), "{table}");
    assert!(table.contains(r"tab\u{1b}[2J") && !table.contains('\x1b'), "{table}");
}

#[test]
fn a_host_can_only_be_forgotten_once_its_daemon_is_gone() {
    let store = Store::sqlite();
    let daemon = start_daemon(&store, "shop", "# tenure: ship --each-host\n@yearly true\n", &[]);
    eventually("its job is stored", || text(&store.output(&["jobs"]).stdout).contains("ship@"));
    let host = machines(&store)[0]["host"].as_str().unwrap().to_owned();
    let mut complete = store.tenure(&["--", "tenure", "machines", "forget", &host]);
    complete.env("TENURE_COMPLETE", "bash").env("_CLAP_COMPLETE_INDEX", "3").env("_CLAP_IFS", "\n");
    // Completion gives up on a store that takes a second to answer.
    eventually("the host is completed", || text(&complete.output().unwrap().stdout) == host);

    for refused in [&*host, "no-such-host"] {
        let output = store.output(&["machines", "forget", refused]);
        assert!(code(output.status) == 64 && text(&output.stderr).contains(refused), "{output:?}");
    }

    daemon.signal(Signal::TERM);
    assert_eq!(daemon.code(), 0);
    assert_eq!(machines(&store)[0]["state"], "stopped");
    let output = store.output(&["machines", "forget", &host, "--json"]);
    let forgotten: Value = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
    assert!(forgotten["deleted_jobs"][0].as_str().is_some_and(|job| job.contains("ship@")), "{forgotten}");
    assert!(machines(&store).is_empty());
    assert_eq!(text(&store.output(&["jobs", "--json"]).stdout), "[]\n");
}

#[test]
#[ignore = "ci: it needs libfaketime"]
fn a_killed_daemon_is_shown_as_down() {
    let store = Store::sqlite();
    drop(start_daemon(&store, "shop", "@yearly true\n", &[]));
    let mut later = Clock::new();
    later.set(3_600_000_000, 1.0);
    let table = text(&store.line("machines").envs(later.environment()).output().unwrap().stdout);
    assert!(table.contains("down, last seen 1h"), "{table}");
}

/// Whether a process can have its own host name here. If not, says that the test was left out.
pub(crate) fn can_name_hosts() -> bool {
    let probe = through(&on_host("web"), &Command::new("true")).output();
    let can_name = probe.is_ok_and(|output| output.status.success());
    if !can_name {
        // The output of a successful test is not shown, so this goes to the terminal.
        let _ = writeln!(stderr(), "NOT TESTED, because a process can't have its own host name here");
    }
    can_name
}

fn on_host(host: &str) -> [&str; 7] {
    ["unshare", "--uts", "--map-root-user", "sh", "-c", r#"hostname "$0" && exec "$@""#, host]
}

/// Like [`start_daemon`], under that host name.
pub(crate) fn start_host(store: &Store, host: &str, app: &str, command: &str) -> Running {
    std::fs::create_dir(store.path(host)).unwrap();
    let file = store.path(host).join("tab");
    std::fs::write(&file, format!("@yearly {command}\n")).unwrap();
    let cron = store.tenure(&["cron", "--app", app, file.to_str().unwrap()]);
    let daemon = Running::start(through(&on_host(host), &cron).stderr(Stdio::null()));
    eventually("the daemon is listed", || machines(store).iter().any(|machine| machine["host"] == host));
    daemon
}

fn column(store: &Store, field: &str) -> Value {
    machines(store).iter().map(|machine| machine[field].clone()).collect()
}

#[test]
fn a_crontab_that_differs_from_its_peers_is_pointed_out_but_a_tie_blames_nobody() {
    if !can_name_hosts() {
        return;
    }
    let store = Store::sqlite();
    let hosts = [("web1", "shop", "true"), ("web2", "shop", "date"), ("web4", "wiki", "id")];
    let _daemons = hosts.map(|(host, app, command)| start_host(&store, host, app, command));

    assert_eq!(column(&store, "crontab_differs"), json!([true, true, false]));
    assert_eq!(column(&store, "crontabs_disagree"), json!([true, true, false]));
    let output = store.output(&["machines"]);
    let table = text(&output.stdout);
    assert!(table.matches("DISAGREE").count() == 2 && !table.contains("DIFFERS"), "{table}");
    assert!(text(&output.stderr).contains("any of them may be the right one"), "{output:?}");

    let _third = start_host(&store, "web3", "shop", "true");
    assert_eq!(column(&store, "crontab_differs"), json!([false, true, false, false]));
    assert_eq!(column(&store, "crontabs_disagree"), json!([false, false, false, false]));
    let table = text(&store.output(&["machines"]).stdout);
    assert!(table.lines().all(|line| line.contains("DIFFERS") == line.starts_with("web2")), "{table}");
}

#[test]
fn a_daemon_does_not_report_a_run_that_has_not_got_the_lock() {
    let store = Store::redis();
    let link = Link::to_redis(store.redis.as_ref().unwrap().port());
    let far = Store::at(patient(&link.redis_url()));
    let mut daemon = start_daemon(&far, "shop", "CRON_TZ=UTC\n# tenure: report\n@every 366d true\n", &["--grace=1h"]);
    eventually("its job is stored", || text(&store.output(&["jobs"]).stdout).contains("report"));

    // The run needs a connection of its own, so it never reaches the store.
    link.hang_new();
    assert_eq!(store.code(&["jobs", "retry", "report"]), 0);
    let children = format!("/proc/{0}/task/{0}/children", daemon.child().id());
    eventually("the run has started", || !std::fs::read_to_string(&children).unwrap().is_empty());

    // The new state proves that the daemon has written its entry since.
    daemon.signal(Signal::TERM);
    let client = block_on(tenure::open(&store.url)).unwrap();
    let entry = || block_on(client.machines()).unwrap().remove(0);
    eventually("the daemon is stopping", || entry().state == MachineState::Stopping);
    assert_eq!(entry().running_count, 0);
    daemon.signal(Signal::INT);
    assert_eq!(daemon.code(), 0);
}

#[test]
fn a_job_is_only_listed_on_the_machine_that_holds_its_lock() {
    let store = Store::sqlite();
    let _holder = store.hold(&["report"]);
    let holding_host = store.show("report")["holders"][0]["host"].as_str().unwrap().to_owned();

    let client = block_on(tenure::open(&store.url)).unwrap();
    for (app, host) in [("a", holding_host), ("b", "crashed".to_owned())] {
        let running = vec!["ended".to_owned(), "report".to_owned()];
        let description = Description { host, app: Some(app.to_owned()), running, ..Description::default() };
        block_on(Member::new(&client, |_pid| false).round(&description, drop)).unwrap();
    }

    assert_eq!(column(&store, "running"), json!([["report"], []]));
    assert_eq!(column(&store, "running_count"), json!([1, 0]));
}

/// A Redis with one job, whose user may read everything but the roster.
pub(crate) fn store_with_forbidden_roster() -> Store {
    let mut store = Store::redis();
    assert_eq!(store.code(&["run", "report", "--every=366d", "--tz=UTC", "--", "true"]), 0);
    let redis = store.redis.as_ref().unwrap();
    // Only the keys of the roster end like `r0}`.
    redis.command(&["ACL", "SETUSER", "reader", "on", ">reader", "~*[^r]??", "~*r[^0-9]?", "+@read", "+ping", "+time"]);
    store.url = format!("redis://reader:reader@127.0.0.1:{}", redis.port());
    store
}
