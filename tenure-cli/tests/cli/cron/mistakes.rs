//! Errors that fail `--check` and a reload, but only cost a starting daemon their own line.

use rustix::process::Signal;
use tenure::block_on;
use tenure::internals::job::{Description, Member};

use super::files::check;
use super::{Daemon, read, wait_for_lines, write};
use crate::support::{Store, eventually, text};

const SECRET_LINE: &str = "@every 1s KEY=$(echo hunter2 | cat) ./dump";

#[track_caller]
fn assert_check(crontabs: &[String], error: Option<&str>) {
    for crontab in crontabs {
        let checked = check(crontab);
        let said = checked.said.concat();
        assert_eq!(checked.code, if error.is_some() { 64 } else { 0 }, "{crontab}: {said}");
        assert!(said.contains(error.unwrap_or_default()) && !said.contains("hunter2"), "{crontab}: {said}");
    }
}

#[test]
fn a_placement_that_is_separated_from_its_job_is_an_error() {
    let with_between = |between: &str| format!("# tenure: purge --on db1\n{between}\n@daily ./purge\n");
    let separated = [
        "",
        "# Deletes old orders",
        "#Ansible: purge",
        "# 3 tries are made each night",
        "DAYS=30",
        "\n\n# tenure: --attempts 3",
        "# @daily ./old\n# tenure: --each-host\n",
    ];
    assert_check(&separated.map(with_between), Some("isn't directly above this job"));

    let unrelated =
        ["#0 3 * * * ./old", "# Deletes old orders\n## @daily ./old\n", "\n# tenure: --on db2", "\n# tenure: another"];
    assert_check(&unrelated.map(with_between), None);
    assert_check(&["# tenure: purge\n\n@daily ./purge".to_owned(), "# tenure: --on db1\n".to_owned()], None);
}

#[test]
fn a_mistyped_option_or_a_tag_does_not_become_the_name() {
    let with_comment = |comment: &str| format!("# tenure: {comment}\n@daily ./ship\n");
    let options = ["each-host", "–each-host", "—on=web1", "on=web1", "EACH_HOST", "max-hold=1h", "keep-output"];
    assert_check(&options.map(with_comment), Some("looks like an option"));
    let tags = ["--on web1 web2", "--each-host web", "--on=web1 web2 --attempts 3", "--on web web"];
    assert_check(&tags.map(with_comment), Some("like a tag"));

    let names = [
        "on-call",
        "each-host-report",
        "report–weekly",
        "late",
        "shard=1",
        "web2 --on web1",
        "web --on web",
        "--on web1 --attempts 3 ship",
        "--purpose ship ship --each-host",
        "--on web1\n# tenure: ship",
    ];
    assert_check(&names.map(with_comment), None);
}

#[test]
fn nothing_from_a_substitution_is_stored() {
    let leaking = [
        "KEY=$(echo hunter2 | base64 -d) pg_dump shop",
        "KEY=`cat /run/hunter2` ./dump",
        "cd $(true && ./hunter2.sh) && ./dump",
    ];
    assert_check(&leaking.map(|command| format!("@daily {command}")), Some("text from a command substitution"));

    let harmless = ["KEY=\"$(echo hunter2)\" ./dump", "./dump $(cat hunter2.sh) <(rake hunter2)", "$(pwd)/dump"];
    assert_stored_without_secret(&leaking, &harmless);
}

#[test]
fn nothing_from_a_parameter_expansion_is_stored() {
    let leaking = [
        "KEY=${KEY:-a hunter2} ./dump",
        "KEY=\"${KEY:-\"a hunter2\"}\" ./dump",
        "KEY=${A:-${B}\thunter2} ./dump",
        "KEY=${KEY:-a\\} hunter2} ./dump",
        "KEY=${KEY:-'}' hunter2} ./dump",
        "cd ${DIR:-a && hunter2} && ./dump",
    ];
    assert_check(&leaking.map(|command| format!("@daily {command}")), Some("text from a parameter expansion"));

    let harmless = [
        "KEY=\"${KEY:-a hunter2}\" ./dump",
        "KEY=${KEY:-a\\ hunter2} ./dump",
        "./dump ${KEY:-a hunter2.sh --hunter2 b}",
        "${HOME}/bin/dump ${KEY} -x",
        "KEY='k9${' ./dump --name {} hunter2",
        "KEY=\\${ ./dump",
    ];
    assert_stored_without_secret(&leaking, &harmless);
    assert_check(
        &["${PHP:-php -d a=b} artisan", "${APP:?is unset}/dump"].map(|command| format!("@daily {command}")),
        None,
    );
}

/// Checks that these commands, once the `leaking` ones are named, store the program `dump` and not the secret.
fn assert_stored_without_secret(leaking: &[&str], harmless: &[&str]) {
    let named = leaking.iter().map(|command| format!("# tenure: dump\n@daily {command}"));
    for crontab in named.chain(harmless.iter().map(|command| format!("@daily {command}"))) {
        let checked = check(&crontab);
        let stored = [checked.all("name"), checked.all("stored_command")].concat().join(" ");
        assert!(checked.code == 0 && stored.matches("dump").count() == 2, "{crontab}: {stored} {:?}", checked.said);
        assert!(!stored.contains("hunter2"), "{stored}");
    }
}

fn job_names(store: &Store) -> Vec<String> {
    block_on(block_on(tenure::open(&store.url)).unwrap().jobs()).unwrap().into_iter().map(|job| job.name).collect()
}

#[test]
fn a_starting_daemon_withholds_only_the_faulty_lines_and_a_reload_refuses_them() {
    let store = Store::sqlite();
    store.script("dump", "echo >> faulty");
    let faulty =
        format!("# tenure: --on db1\n\n@every 1s ./dump 1\n# tenure: each-host\n@every 1s ./dump 2\n{SECRET_LINE}\n");
    write(&store, &format!("{faulty}# tenure: tick\n@every 1s echo >> ticks\n"));
    let mut command = store.line("cron shop");
    command.arg("--on-failure=echo $TENURE_NAME $TENURE_EVENT $TENURE_CAUSE >> hooks");
    let mut daemon = Daemon::of(&store, "web1", command);

    wait_for_lines(&store, "ticks", 3);
    wait_for_lines(&store, "hooks", 3);
    daemon.signal(Signal::HUP);
    daemon.wait_for("kept the old jobs: shop has 3 errors");
    daemon.stop();

    assert_eq!((read(&store, "faulty"), job_names(&store)), (String::new(), vec!["tick".to_owned()]));
    for line in [3, 5, 6] {
        assert!(read(&store, "hooks").contains(&format!("shop:{line} outage this line is not run")));
        assert!(daemon.stderr().contains(&format!("shop:{line}: this line is not run")));
    }
    assert!(!(daemon.stderr() + &read(&store, "hooks")).contains("hunter2"));
}

#[test]
fn a_job_that_is_already_stored_under_a_revealing_name_keeps_running() {
    // Earlier versions compute this name.
    const NAME: &str = "shop/hunter2-31124c96";
    for (comment, stored_name) in [("", NAME.to_owned()), ("# tenure: --each-host\n", format!("{NAME}@web9"))] {
        let store = Store::sqlite();
        store.script("dump", "echo >> runs");
        let stored = store.output(&["run", "--every", "1s", &stored_name, "--", "true"]);
        assert!(stored.status.success(), "{}", text(&stored.stderr));
        let other_machine = Description { host: "web9".to_owned(), file: "shop".to_owned(), ..Description::default() };
        let mut member = Member::new(&block_on(tenure::open(&store.url)).unwrap(), |_pid| false);
        assert!(block_on(member.record_exit(&other_machine)).unwrap());

        write(&store, &format!("TENURE_APP=shop\n{comment}{SECRET_LINE}\n"));
        let mut daemon = Daemon::of(&store, "web1", store.line("cron shop"));
        eventually("it runs", || !read(&store, "runs").is_empty());
        daemon.stop();
        assert!(!daemon.stderr().contains("is not run") && daemon.stderr().contains("fails every reload"));
    }
}

#[test]
fn a_daemon_whose_lines_are_all_withheld_alerts_and_fails() {
    let store = Store::sqlite();
    let quoted_secret = "@daily TOKEN=$(echo 'hun'ter2) true";
    write(
        &store,
        &format!("{quoted_secret}\n{quoted_secret}\n# tenure: --on db1\n\n# tenure: --each-host\n@daily true\n"),
    );
    let output = store.line("cron shop").arg("--on-failure=echo $TENURE_NAME >> hooks").output().unwrap();
    let said = text(&output.stderr);
    assert!(said.contains("no line that can run") && !said.contains("hunter2"), "{said}");
    assert_eq!((output.status.code(), read(&store, "hooks").lines().count()), (Some(64), 3));
}
