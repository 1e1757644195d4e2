//! Names that make `--check` fail, and what the daemon does with them.

use std::fs;

use rustix::process::Signal;
use tenure::internals::job::is_file_in_use;

use super::Daemon;
use super::files::check_as;
use crate::support::{Store, eventually, text};

#[test]
fn a_name_that_was_meant_as_something_else_fails_the_check_and_stays() {
    const VARIABLE: Option<&str> = Some("variables aren't expanded");
    const VALUE: Option<&str> = Some("Write `--keep-output=all`");
    for (options, above, name, warning) in [
        ("", "# tenure: ship-$HOSTNAME", "ship-$HOSTNAME", VARIABLE),
        ("", "# tenure: \"${HOST}/ship\" --attempts 2", "${HOST}/ship", VARIABLE),
        ("", "# tenure: ship-$(hostname)", "ship-$(hostname)", VARIABLE),
        ("", "# tenure: ship-`hostname`", "ship-`hostname`", VARIABLE),
        ("", "TENURE_APP=shop-$STAGE", "shop-$STAGE/ship-", VARIABLE),
        ("", "# tenure: over-$100", "over-$100", None),
        ("", "# tenure: ship --on-failure 'mail $USER'", "ship", None),
        ("", "# tenure: --keep-output all", "all", VALUE),
        ("", "# tenure: --attempts 2\n# tenure: --keep-output all --late 1h", "all", VALUE),
        ("--keep-output=all", "# tenure: --keep-output all", "all", VALUE),
        ("", "# tenure: --keep-output=all", "shop/ship-", None),
        ("", "# tenure: --keep-output ship", "ship", None),
        ("", "# tenure: all --keep-output=all", "all", None),
    ] {
        let checked = check_as("shop", options, format!("{above}\n@daily ./ship\n"));
        assert!(checked.all("name")[0].starts_with(name), "{above}: {:?}", checked.all("name"));
        match warning {
            None => assert_eq!((checked.code, &checked.said[..]), (0, &[][..]), "{above}"),
            Some(warning) => {
                let [said, error] = &checked.said[..] else { panic!("{above}: {:?}", checked.said) };
                assert!(checked.code == 64 && said.contains(warning), "{above}: {said}");
                assert!(error.ends_with(&format!("for line {}", above.lines().count() + 1)), "{error}");
            }
        }
    }
}

#[test]
fn the_daemon_warns_of_such_names_and_runs_their_jobs() {
    let store = Store::sqlite();
    let daemon =
        Daemon::start(&store, "# tenure: a-$HOST\n@every 1s true\n# tenure: --keep-output all\n@every 1s true");
    for expected in
        ["shop:2: variables aren't expanded", "shop:4: without its `=`", "a-$HOST succeeded", "all succeeded"]
    {
        daemon.wait_for(expected);
    }
}

#[test]
fn default_names_from_a_generic_file_name_fail_the_check_which_still_prints_them() {
    for (file, options, above, name, code) in [
        ("crontab", "", "", "crontab/ship-", 64),
        ("root", "", "", "root/ship-", 64),
        ("jobs.txt", "", "", "jobs/ship-", 64),
        ("crontab", "", "TENURE_APP=", "crontab/ship-", 64),
        ("crontab", "", "# tenure: --attempts 2", "crontab/ship-", 64),
        ("crontab", "", "@daily ./early\nTENURE_APP=shop", "crontab/early-", 64),
        ("shop", "", "", "shop/ship-", 0),
        ("crontab", "--app shop", "", "shop/ship-", 0),
        ("crontab", "--app crontab", "", "crontab/ship-", 0),
        ("crontab", "", "TENURE_APP=shop", "shop/ship-", 0),
        ("crontab", "", "# tenure: ship", "ship", 0),
    ] {
        let checked = check_as(file, options, format!("{above}\n@daily ./ship\n"));
        assert!(checked.all("name")[0].starts_with(name), "{file}, {above}: {:?}", checked.all("name"));
        let is_warned = checked.said.concat().contains("set --app or TENURE_APP");
        assert_eq!((checked.code, is_warned), (code, code != 0), "{file}, {above}: {:?}", checked.said);
    }
}

const GENERIC: &str = "CRON_TZ=UTC\n@every 1s echo first\n@every 1s echo second\n# tenure: named\n@daily true\n";

#[test]
fn the_daemon_refuses_generic_names_in_a_new_deployment() {
    let store = Store::sqlite();
    fs::write(store.path("crontab"), GENERIC).unwrap();
    assert_eq!(store.code(&["run", "--every=1h", "of-another-file", "--", "true"]), 0);

    let mut daemon = Daemon::of(&store, "web1", store.line("cron crontab"));
    assert_eq!(daemon.code(), 64);
    assert!(daemon.stderr().contains("write TENURE_APP=NAME"), "{}", daemon.stderr());
    assert!(!text(&store.output(&["jobs"]).stdout).contains("named"), "it has stored nothing");
}

#[test]
fn the_daemon_keeps_generic_names_if_the_store_has_any_job_of_the_file() {
    let checked = check_as("crontab", "", GENERIC);
    for known in &checked.all("name")[1..] {
        let store = Store::sqlite();
        fs::write(store.path("crontab"), GENERIC).unwrap();
        assert_eq!(store.code(&["run", "--every=1s", known, "--", "true"]), 0);

        let daemon = Daemon::of(&store, "web1", store.line("cron crontab"));
        daemon.wait_for("set --app or TENURE_APP");
        daemon.wait_for(&format!("{}: first", checked.all("name")[0]));
    }
}

#[test]
fn the_daemon_keeps_generic_names_that_change_with_each_release() {
    let store = Store::sqlite();
    let previous = check_as("crontab", "", format!("PATH=/releases/a1b2c31/bin:/bin\n{GENERIC}"));
    assert_eq!(store.code(&["run", "--every=1s", previous.all("name")[0], "--", "true"]), 0);

    fs::write(store.path("crontab"), format!("PATH=/releases/d4e5f62/bin:/bin\n{GENERIC}")).unwrap();
    let daemon = Daemon::of(&store, "web1", store.line("cron crontab"));
    daemon.wait_for("set --app or TENURE_APP");
    daemon.wait_for(": first");
}

#[test]
fn the_daemon_keeps_generic_names_after_an_edit_has_renamed_every_job() {
    let store = Store::sqlite();
    fs::write(store.path("crontab"), "@every 1s echo release 1\n").unwrap();
    let mut daemon = Daemon::of(&store, "web1", store.line("cron crontab"));
    daemon.wait_for("scheduling");
    let client = tenure::block_on(tenure::open(&store.url)).unwrap();
    eventually("the file is marked", || tenure::block_on(is_file_in_use(&client, "crontab")).unwrap());
    daemon.stop();

    fs::write(store.path("crontab"), GENERIC).unwrap();
    Daemon::of(&store, "web2", store.line("cron crontab")).wait_for(": first");
}

#[test]
fn a_reload_only_warns_of_generic_names() {
    let store = Store::sqlite();
    fs::write(store.path("crontab"), "").unwrap();
    let daemon = Daemon::of(&store, "web1", store.line("cron crontab"));
    daemon.wait_for("scheduling");

    fs::write(store.path("crontab"), GENERIC).unwrap();
    daemon.signal(Signal::HUP);
    daemon.wait_for("set --app or TENURE_APP");
    daemon.wait_for(": first");
}
