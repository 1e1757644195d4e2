//! `--on`, `--each-host`, `--tag` and `--ephemeral`.

use std::collections::BTreeSet;
use std::fs;

use rustix::process::Signal;
use serde_json::Value;
use tenure::internals::job::{Description, Member};
use tenure::job::{MachineInfo, MachineState};
use tenure::{Client, block_on};

use super::files::{check, check_as};
use super::{Daemon, read, wait_for_lines, write};
use crate::support::{Store, code, eventually, text};

fn host() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

fn client(store: &Store) -> Client {
    block_on(tenure::open(&store.url)).unwrap()
}

fn machines(client: &Client) -> Vec<MachineInfo> {
    block_on(client.machines()).unwrap()
}

fn has_job(client: &Client, name: &str) -> bool {
    block_on(client.job(name).info()).unwrap().is_some()
}

#[test]
fn the_check_shows_which_lines_run_here() {
    let store = Store::at("no store is needed".to_owned());
    let comments = ["all", "db --on db", "web --on=web,cache --on dmz", "ship --each-host --on db", "--each-host"];
    write(&store, &comments.map(|comment| format!("# tenure: {comment}\n@daily true\n")).concat());
    let lines = |options: &str, variable: &str| -> Vec<Value> {
        let output = store.line(&format!("cron --json --check shop {options}")).env("TENURE_TAGS", variable).output();
        serde_json::from_slice(&output.unwrap().stdout).unwrap()
    };

    for (options, variable, expected) in [
        ("", "", [true, false, false, false, true]),
        ("--tag db", "", [true, true, false, true, true]),
        ("--tag x,dmz --tag DB", "", [true; 5]),
        ("", "x,cache", [true, false, true, false, true]),
        ("--tag db", "web", [true, true, false, true, true]),
    ] {
        let runs_here: Vec<_> = lines(options, variable).iter().map(|line| line["runs_here"] == true).collect();
        assert_eq!(runs_here, expected, "{options} {variable}");
    }
    assert_eq!(lines("", "")[3]["name"], format!("ship@{}", host()));
    assert!(text(&store.line("cron --check shop").output().unwrap().stdout).contains("no (each host, on db)"));
}

#[test]
fn a_bad_tag_or_a_misplaced_option_is_explained() {
    let clash = format!("ship@{}\n@daily false\n# tenure: ship --each-host", host());
    let long_name = format!("{} --each-host", "x".repeat(255));
    let many_tags = format!("--tag {}", (0..17).map(|number| number.to_string()).collect::<Vec<_>>().join(","));
    for (options, comment, expected) in [
        ("", "x --on ''", "a tag has 1 to 64"),
        ("", "x --on db,", "a tag has 1 to 64"),
        ("", "x --on role=db", "a tag has 1 to 64"),
        ("", "x --on", "a value is required"),
        ("", "x --tag db", "pass it to `tenure cron`"),
        ("", &clash, "is also named"),
        ("", &long_name, "with --each-host"),
        ("--tag=", "x", "a tag has 1 to 64"),
        ("--tag a/b", "x", "a tag has 1 to 64"),
        (&many_tags, "x", "up to 16 tags"),
        ("--on db", "x", "only works in a crontab"),
    ] {
        let checked = check_as("shop", options, format!("# tenure: {comment}\n@daily true\n"));
        assert!(checked.code == 64 && checked.said.concat().contains(expected), "{comment}: {:?}", checked.said);
    }

    let store = Store::sqlite();
    write(&store, "@daily true\n");
    for (line, expected) in [
        ("cron shop", "TENURE_TAGS has the invalid tag ''"),
        ("run --on db x -- true", "only works in a crontab"),
        ("run x --each-host --every 1h -- true", "only works in a crontab"),
    ] {
        let output = store.line(line).env("TENURE_TAGS", "db,,web").output().unwrap();
        assert!(code(output.status) == 64 && text(&output.stderr).contains(expected), "{line}: {output:?}");
    }
    assert!(!store.path("locks.db").exists());
}

#[test]
fn placing_a_line_answers_the_warning_that_it_belongs_to_a_machine() {
    for (command, option) in [("logrotate x.conf", "--each-host"), ("[ $(hostname) = a ] && ./bill", "--on HOST")] {
        let said = check(format!("@daily {command}\n")).said;
        assert!(said.concat().contains(&format!("`# tenure: {option}`")), "{said:?}");
        assert_eq!(check(format!("# tenure: {option}\n@daily {command}\n")).said, [""; 0]);
    }
}

#[test]
fn a_line_only_runs_on_the_machines_that_match_it() {
    let store = Store::sqlite();
    let crontab = "TENURE_APP=shop\n\
        # tenure: vacuum --on-lost kill --on db\n@every 1s echo $MACHINE >> vacuum\n\
        # tenure: --purpose ship ship --each-host --on web\n@every 1s echo $MACHINE $TENURE_NAME >> ship\n";
    write(&store, crontab);
    fs::write(store.path("copy"), crontab).unwrap();
    let _db = Daemon::of(&store, "db1", store.line("cron --tag db shop"));
    let web = Daemon::of(&store, "web1", store.line("cron --tag web copy"));

    wait_for_lines(&store, "vacuum", 3);
    wait_for_lines(&store, "ship", 3);
    assert!(read(&store, "vacuum").lines().all(|line| line == "db1"));
    assert!(read(&store, "ship").lines().all(|line| line == format!("web1 ship@{}", host())));

    let client = client(&store);
    eventually("both are listed", || machines(&client).len() == 2);
    let before = machines(&client);
    assert_eq!([&before[0].tags[..], &before[1].tags[..]], [["web"], ["db"]]);
    assert_eq!(before[0].crontab_digest, before[1].crontab_digest);

    fs::write(store.path("copy"), "TENURE_APP=shop\n# tenure: long\n@every 1s sleep 600\n").unwrap();
    web.signal(Signal::HUP);
    eventually("the list shows the run", || machines(&client)[0].running == ["long"]);
    assert_ne!(machines(&client)[0].crontab_digest, before[0].crontab_digest);
}

#[test]
fn a_misspelt_tag_alerts_through_the_hook_of_the_daemon_and_not_of_the_line() {
    let store = Store::sqlite();
    write(&store, "# tenure: typo --on bd --on-failure 'touch own-hook'\n@every 1s touch ran\n");
    let mut command = store.line("cron --tag db shop");
    command.arg("--on-failure=echo $TENURE_EVENT $TENURE_NAME >> hooks");
    let mut daemon = Daemon::of(&store, "db1", command);

    wait_for_lines(&store, "hooks", 1);
    daemon.stop();
    assert_eq!(read(&store, "hooks"), "missed typo\n");
    assert!(!store.path("own-hook").exists() && !store.path("ran").exists());
}

#[test]
fn a_survivor_alerts_for_the_job_of_a_stopped_host_through_the_hook_of_the_line() {
    let store = Store::sqlite();
    assert_eq!(store.code(&["run", "--every=1s", "ship@gone", "--", "true"]), 0);
    let host_jobs = BTreeSet::from(["ship@gone".to_owned()]);
    let gone = Description { host: "gone".to_owned(), file: "shop".to_owned(), host_jobs, ..Description::default() };
    let mut member = Member::new(&client(&store), |_pid| false);
    assert!(block_on(member.record_exit(&gone)).unwrap());

    let hook = "--on-failure 'echo $TENURE_EVENT $TENURE_NAME >> hooks'";
    let mut daemon = Daemon::start(&store, &format!("# tenure: ship --each-host {hook}\n@every 366d true\n"));
    wait_for_lines(&store, "hooks", 1);
    daemon.stop();
    // If the first run was slow, the slots that it covered form a gap of their own.
    let alerts = read(&store, "hooks");
    assert!(alerts.lines().all(|line| line == "missed ship@gone") && alerts.lines().count() <= 2, "{alerts}");
}

#[test]
fn an_exit_only_deletes_the_unpaused_jobs_of_an_ephemeral_machine_and_nothing_scans_redis() {
    let store = Store::redis();
    let client = client(&store);
    let [ship, trim] = ["ship", "trim"].map(|line| format!("{line}@{}", host()));
    let lines = "# tenure: ship --each-host\n@every 366d true\n# tenure: trim --each-host\n@every 366d true\n";
    let start = |options: &str| {
        let daemon = Daemon::of(&store, "web1", store.line(&format!("--op-timeout=1m cron crontab {options}")));
        let is_up = || machines(&client).iter().any(|machine| machine.state == MachineState::Up);
        eventually("it has started", || is_up() && has_job(&client, &ship) && has_job(&client, &trim));
        daemon
    };

    fs::write(store.path("crontab"), "@every 366d true\n").unwrap();
    let mut refused = Daemon::of(&store, "web1", store.line("cron crontab"));
    assert_eq!(refused.code(), 64);
    assert!(refused.stderr().contains("other applications may have a file with this name"));
    fs::write(store.path("crontab"), lines).unwrap();
    start("").stop();
    assert!(has_job(&client, &ship) && machines(&client)[0].state == MachineState::Stopped);

    let mut daemon = start("--ephemeral");
    block_on(client.job(&trim).pause("keep it", None)).unwrap();
    daemon.stop();
    assert!(!has_job(&client, &ship) && has_job(&client, &trim));

    let statistics = store.redis.as_ref().unwrap().command(&["INFO", "commandstats"]);
    assert!(statistics.contains("cmdstat_get") && !statistics.contains("cmdstat_scan"), "{statistics}");
    assert!(!statistics.contains("cmdstat_keys"), "{statistics}");
}
