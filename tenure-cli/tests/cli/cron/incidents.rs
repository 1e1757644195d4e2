//! What reaches `--on-change` besides a job's failures, and the host name that a daemon goes by.

use std::fs;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use tenure::block_on;
use tenure::internals::job::{Description, Member};

use super::{Daemon, read, wait_for_lines, write};
use crate::support::{Store, eventually, text};

const PAGER: &str = "--on-change=echo $TENURE_NAME $TENURE_EVENT $TENURE_REASON >> pages";

fn start<'a>(site: &'a Store, machine: &'a str, line: &str) -> Daemon<'a> {
    let mut command = site.line(&format!("cron --tz=UTC --app=shop {line}"));
    command.arg(PAGER);
    let daemon = Daemon::of(site, machine, command);
    daemon.wait_for("scheduling");
    daemon
}

fn jobs(store: &Store) -> String {
    text(&store.output(&["jobs"]).stdout)
}

/// Like `eventually`, for what takes several heartbeats. Calls `meanwhile` once a second.
fn within_minutes(what: &str, mut meanwhile: impl FnMut(), mut is_so: impl FnMut() -> bool) {
    let start = Instant::now();
    while !is_so() {
        assert!(start.elapsed() < Duration::from_secs(300), "not within five minutes: {what}");
        meanwhile();
        std::thread::sleep(Duration::from_secs(1));
    }
}

#[test]
#[ignore = "ci: an outage takes 10 s to count"]
fn an_outage_opens_one_page_for_all_jobs_and_resolves_it() {
    let mut store = Store::durable_redis();
    let site = Store::at(store.url.clone());
    write(&site, "# tenure: x\n@every 1s true\n# tenure: y\n@every 1s true\n");
    let _daemon = start(&site, "web1", "shop");
    eventually("both jobs are stored", || jobs(&store).lines().count() == 3);
    assert_eq!(store.code(&["jobs", "pause", "--match=*"]), 0);

    let of_store =
        || read(&site, "pages").lines().filter(|line| line.starts_with("tenure:")).collect::<Vec<_>>().join(", ");
    store.kill();
    eventually("the page opens", || !of_store().is_empty());
    store.restart();
    eventually("it resolves", || of_store().contains("recovered"));
    assert_eq!(of_store(), "tenure:store:shop failing outage, tenure:store:shop recovered ended");
}

#[test]
#[ignore = "ci: an outage takes 10 s to count"]
fn a_daemon_resolves_the_outage_that_its_predecessor_has_reported() {
    let mut store = Store::durable_redis();
    let site = Store::at(store.url.clone());
    write(&site, "# tenure: x\n@every 1s true\n");
    let mut first = start(&site, "first", "shop");
    eventually("it's listed", || text(&store.output(&["machines"]).stdout).contains("shop"));
    store.kill();
    eventually("the page opens", || read(&site, "pages").contains("tenure:store:shop failing"));
    first.stop();
    // As in a new container.
    fs::remove_dir_all(site.path("state")).unwrap();

    store.restart();
    let _second = start(&site, "second", "shop");
    eventually("it resolves", || read(&site, "pages").contains("tenure:store:shop recovered"));
}

#[test]
#[ignore = "ci: an outage takes 10 s to count"]
fn an_outage_resolves_after_a_restart_with_another_store() {
    let mut gone = Store::durable_redis();
    let site = Store::sqlite();
    write(&site, "# tenure: x\n@every 1s true\n");
    let mut first = start(&site, "first", &format!("--store={} shop", gone.url));
    gone.kill();
    eventually("the page opens", || read(&site, "pages").contains("tenure:store:shop failing"));
    first.stop();

    let _second = start(&site, "second", "shop");
    eventually("it resolves", || read(&site, "pages").contains("tenure:store:shop recovered"));
    eventually("no file is left", || fs::read_dir(site.path("state/tenure")).unwrap().next().is_none());
}

#[test]
fn a_reload_gives_an_open_page_to_the_new_hook() {
    let store = Store::sqlite();
    damage_job(&store);
    let line = |hook: &str| format!("# tenure: x --on-change '{hook}'\n@every 366d true\n");
    write(&store, &line("echo >> tries; false"));
    let daemon = start(&store, "web1", "shop");
    wait_for_lines(&store, "tries", 1);

    write(&store, &line("echo $TENURE_NAME $TENURE_EVENT >> fixed"));
    daemon.signal(Signal::HUP);
    wait_for_lines(&store, "fixed", 1);
    assert_eq!(read(&store, "fixed"), "tenure:error:x failing\n");
}

#[test]
fn a_hook_that_a_reload_adds_hears_of_an_open_incident() {
    let store = Store::sqlite();
    damage_job(&store);
    write(&store, "# tenure: x\n@every 366d true\n");
    let daemon = Daemon::of(&store, "web1", store.line("cron --tz=UTC --app=shop shop"));
    daemon.wait_for("cannot run");

    write(&store, "# tenure: x --on-change 'echo $TENURE_NAME $TENURE_EVENT >> pages'\n@every 366d true\n");
    daemon.signal(Signal::HUP);
    wait_for_lines(&store, "pages", 1);
    assert_eq!(read(&store, "pages"), "tenure:error:x failing\n");
}

fn damage_job(store: &Store) {
    let damage = async {
        let note = tenure::store::Note::new(1, "damaged")?;
        tenure::store::open(&store.url).await?.note_store().unwrap().raise(&tenure::Key::new("x")?, &note).await
    };
    block_on(damage).unwrap();
}

#[test]
fn an_unreadable_job_opens_a_page_until_it_is_forgotten() {
    let store = Store::sqlite();
    damage_job(&store);
    write(&store, "# tenure: x\n@every 366d true\n");
    let daemon = start(&store, "web1", "shop");
    wait_for_lines(&store, "pages", 1);

    assert_eq!(store.code(&["jobs", "forget", "x"]), 0);
    daemon.signal(Signal::HUP);
    wait_for_lines(&store, "pages", 2);
    assert_eq!(read(&store, "pages"), "tenure:error:x failing error\ntenure:error:x recovered ended\n");
}

#[test]
fn a_withheld_line_opens_a_page_until_a_reload_fixes_it() {
    let store = Store::sqlite();
    write(&store, "# tenure: x\n@every 366d true\n# tenure: each-host\n@every 366d false\n");
    let daemon = start(&store, "web1", "shop");
    wait_for_lines(&store, "pages", 1);
    write(&store, "# tenure: x\n@every 366d true\n");
    daemon.signal(Signal::HUP);
    wait_for_lines(&store, "pages", 2);
    assert_eq!(read(&store, "pages"), "tenure:error:shop:4 failing error\ntenure:error:shop:4 recovered ended\n");
}

#[test]
#[ignore = "ci: a forgotten job gets two minutes to come back"]
fn forget_names_an_open_page_and_a_daemon_resolves_it() {
    let store = Store::sqlite();
    write(&store, "# tenure: x\n@every 1s false\n# tenure: y\n@every 366d true\n");
    let daemon = start(&store, "web1", "shop");
    wait_for_lines(&store, "pages", 1);
    write(&store, "# tenure: y\n@every 366d true\n");
    daemon.signal(Signal::HUP);
    daemon.wait_for("no longer in the file");

    let forgot = text(&store.output(&["jobs", "forget", "x"]).stderr);
    assert!(forgot.contains("the page with the key x is still open"), "{forgot}");
    within_minutes("it resolves", || (), || read(&store, "pages").ends_with("x recovered forgotten\n"));
    assert_eq!(read(&store, "pages").lines().count(), 2);
}

#[test]
#[ignore = "ci: a lookout needs two looks"]
fn a_host_that_has_lost_its_tag_pages_and_names_the_command_that_retires_its_job() {
    let store = Store::sqlite();
    write(&store, "# tenure: backup --each-host --on db\n@every 1s true\n");
    let mut tagged = start(&store, "tagged", "--hostname=db1 --tag=db shop");
    eventually("the job has run", || jobs(&store).contains("succeeded"));
    tagged.stop();

    let untagged = start(&store, "untagged", "--hostname=db1 shop");
    untagged.wait_for("no longer matches --on db. Give it the tag back, or run `tenure jobs forget backup@db1`");
    eventually("the page opens", || read(&store, "pages").ends_with("backup@db1 failing missed\n"));
}

#[test]
fn a_mistyped_name_opens_a_conflict_and_fails_the_check_until_it_is_fixed() {
    let store = Store::sqlite();
    let crontab = |name: &str| format!("# tenure: {name}\n@every 366d echo $TENURE_SLOT >> ran\n");
    let mut daemons = Vec::new();
    for (runs, name) in [(1, "invoices"), (2, "invoces")] {
        fs::write(store.path(name), crontab(name)).unwrap();
        daemons.push(start(&store, name, name));
        eventually("the job is stored", || jobs(&store).contains(&format!("{name}:2")));
        assert_eq!(store.code(&["jobs", "retry", name]), 0);
        wait_for_lines(&store, "ran", runs);
    }
    wait_for_lines(&store, "pages", 1);
    let check = store.output(&["jobs", "--check"]);
    assert_eq!(check.status.code(), Some(78));
    assert!(text(&check.stdout).contains("invoices: name conflict: the same line also runs as invoces"), "{check:?}");

    fs::write(store.path("invoces"), crontab("invoices")).unwrap();
    daemons[1].signal(Signal::HUP);
    wait_for_lines(&store, "pages", 2);
    assert_eq!(
        read(&store, "pages"),
        "tenure:conflict:invoces failing conflict\ntenure:conflict:invoces recovered ended\n"
    );
    assert_eq!(store.code(&["jobs", "forget", "invoces"]), 0);
    assert_eq!(store.code(&["jobs", "--check"]), 0);
}

#[test]
fn equal_lines_of_unnamed_applications_are_no_conflict() {
    let store = Store::sqlite();
    let _daemons = ["shop", "blog"].map(|app| {
        fs::create_dir(store.path(app)).unwrap();
        let crontab = format!("# tenure: {app}-tick\n@every 1s echo >> ran\n");
        fs::write(store.path(&format!("{app}/crontab")), crontab).unwrap();
        let mut command = store.line(&format!("cron --tz=UTC {app}/crontab"));
        command.arg(PAGER);
        Daemon::of(&store, app, command)
    });
    wait_for_lines(&store, "ran", 10);
    assert!(!read(&store, "pages").contains("conflict"), "{}", read(&store, "pages"));
}

#[test]
fn equal_lines_are_no_conflict_within_one_file_or_with_different_placements_or_variables() {
    let store = Store::sqlite();
    let line = "@every 366d echo >> ran\n";
    let files = [
        ("web1", format!("# tenure: a\n{line}# tenure: b\n{line}# tenure: c --on web1\n{line}")),
        ("web2", format!("# tenure: d --on web2\n{line}TENANT=2\n# tenure: e\n{line}")),
    ];
    let _daemons = files.each_ref().map(|(host, crontab)| {
        fs::write(store.path(host), crontab).unwrap();
        start(&store, host, &format!("--hostname={host} {host}"))
    });
    eventually("the jobs are stored", || jobs(&store).matches(": echo").count() == 5);
    for name in ["a", "b", "c", "d", "e"] {
        assert_eq!(store.code(&["jobs", "retry", name]), 0);
    }
    wait_for_lines(&store, "ran", 5);
    assert_eq!(store.code(&["jobs", "--check"]), 0);
}

#[test]
fn the_host_name_can_be_chosen_and_reaches_the_history_and_the_list_of_machines() {
    for (option, variable) in [("--hostname=blue", "green"), ("-q", "blue")] {
        let store = Store::sqlite();
        write(
            &store,
            "TENURE_HOSTNAME=for-the-command\n# tenure: ship --each-host --on blue\n@every 1s echo $TENURE_HOSTNAME >> ran\n",
        );
        let mut command = store.line(&format!("cron {option} shop"));
        command.env("TENURE_HOSTNAME", variable);
        let _daemon = Daemon::of(&store, "web1", command);
        wait_for_lines(&store, "ran", 1);

        assert!(read(&store, "ran").starts_with("for-the-command\n"));
        let listed: serde_json::Value = serde_json::from_slice(&store.output(&["--json", "jobs"]).stdout).unwrap();
        assert_eq!((&listed[0]["name"], &listed[0]["last_run"]["host"]), (&"ship@blue".into(), &"blue".into()));
        eventually("it's listed", || text(&store.output(&["machines"]).stdout).contains("\nblue "));
    }
}

#[test]
fn an_invalid_host_name_is_refused() {
    let store = Store::sqlite();
    write(&store, "@every 1h true\n");
    let by_variable = store.line("cron --check shop").env("TENURE_HOSTNAME", "web@1").output().unwrap();
    for output in [by_variable, store.line("cron --check --hostname=web@1 shop").output().unwrap()] {
        assert_eq!(output.status.code(), Some(64));
        assert!(text(&output.stderr).contains("a host name has 1 to"), "{output:?}");
    }
}

#[test]
#[ignore = "ci: a twin takes three heartbeats to count"]
fn two_daemons_on_one_machine_open_a_page_until_one_stops() {
    let store = Store::sqlite();
    write(&store, "# tenure: ship --each-host\n@every 366d true\n");
    let [_one, mut other] = ["one", "other"].map(|machine| start(&store, machine, "--hostname=web1 shop"));
    within_minutes("both page", || (), || read(&store, "pages") == "tenure:host:web1 failing same-host\n".repeat(2));
    other.stop();
    within_minutes("it resolves", || (), || read(&store, "pages").ends_with("tenure:host:web1 recovered ended\n"));
}

#[test]
#[cfg(target_os = "linux")]
#[ignore = "ci: a twin takes three heartbeats to count"]
fn the_younger_of_two_machines_runs_the_line_under_an_alias_until_the_other_has_gone() {
    let store = Store::sqlite();
    write(&store, "# tenure: ship --each-host\n@every 5s echo $TENURE_SLOT $TENURE_HOSTNAME >> ran\n");
    let mut elder = Member::new(&block_on(tenure::open(&store.url)).unwrap(), |_pid| false);
    let (host, app, file) = ("web1".to_owned(), Some("shop".to_owned()), "shop".to_owned());
    let mut description = Description { host, app, file, boot: Some("another".to_owned()), ..Description::default() };
    block_on(elder.round(&description, drop)).unwrap();

    let younger = start(&store, "younger", "--hostname=web1 shop");
    let heartbeat = || block_on(elder.round(&description, drop)).unwrap();
    within_minutes("it runs under an alias", heartbeat, || read(&store, "ran").matches("web1~").count() >= 3);
    assert!(jobs(&store).contains("ship@web1~"));

    description.is_stopping = true;
    block_on(elder.round(&description, drop)).unwrap();
    within_minutes("it takes the name back", || (), || younger.stderr().contains("takes the name back"));
    eventually("it runs under the plain name", || read(&store, "ran").ends_with(" web1\n"));
    assert!(!jobs(&store).contains("ship@web1~"));

    let ran = read(&store, "ran");
    let slots: Vec<&str> = ran.lines().map(|line| line.split(' ').next().unwrap()).collect();
    assert!(slots.is_sorted_by(|one, next| one < next), "{ran}");
    assert_eq!(read(&store, "pages"), "");
}
