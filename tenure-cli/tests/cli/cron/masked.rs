//! The warnings of `tenure cron --check` for lines whose exit status hides a failure.

use std::fs;

use super::files::check;
use super::habits::assert_warns;
use super::{Daemon, read, write};
use crate::support::{Store, eventually};

const MASKED: &str = "so failed work counts as a success";

#[test]
fn a_pipe_that_hides_the_status_of_the_work_gets_a_warning() {
    let warned = [
        "tar c hunter2 | gzip > shop.gz",
        "cd /srv && ./sync 2>&1 | /usr/bin/tee -a log && ./ping",
        "TOKEN=hunter2 tar c . | ./upload",
        "(./sync; ./mail) 2>&1 | logger -t sync",
        "flock lock -c './sync | gzip > out.gz'",
    ];
    let harmless = [
        "echo vacuum | psql shop",
        "cat rows | gzip > rows.gz",
        "./list | ./import",
        "./sync | tee log || true",
        "./sync | tee log &",
        "./sync | head -1 | logger",
        "./import $(./list | tail -1) `./list | sed 1q`",
        "./sync '| gzip'",
        "ssh db1 'pg_dump shop | gzip > shop.gz'",
        "SHELL=/bin/bash\nset -o pipefail; pg_dump shop | gzip > shop.gz",
        "bash -o pipefail -c 'pg_dump shop | gzip > shop.gz'",
    ];
    assert_warns("Set `SHELL=/bin/bash`", &warned, &harmless);
    let under_bash = ["SHELL=/bin/bash\n./sync | tee log", "bash -lc './sync | tee log'"];
    assert_warns("success. Start the shell command with `set -o pipefail;`", &under_bash, &[]);
    assert_warns("Run that command with bash", &["SHELL=/bin/bash\nsh -c './sync | tee log'"], &[]);
}

#[test]
fn a_report_that_hides_the_status_of_the_work_gets_a_warning() {
    let warned =
        ["./sync; curl https://example.com/hunter2/$?", "cd /srv && ./sync && ./mail; date >> log; echo done;"];
    let harmless = [
        "./sync && curl https://example.com/ping",
        "./sync && { curl https://example.com/ping || true; }",
        "cd /srv; . ./env; sleep 5; TOKEN=$(./token); curl -f https://example.com/task",
        "./sync; ./mail",
        "set -eu; ./sync; echo done",
        "sh -ec './sync; echo done'",
        "./sync; rc=$?; curl https://example.com/$rc; exit $rc",
        "./sync || { curl https://example.com/fail; exit 1; }",
        "./status || ./restart",
    ];
    assert_warns("`WORK; rc=$?; REPORT; exit $rc`", &warned, &harmless);
    let after_failure = ["./sync || curl https://example.com/fail", "./sync && echo ok || echo failed"];
    assert_warns("`WORK || { REPORT; exit 1; }`", &after_failure, &[]);
}

#[test]
fn a_step_that_hides_a_failed_dump_gets_a_warning() {
    let warned = [
        "pg_dump hunter2 | gzip > new.gz; rm old.gz",
        "pg_dump a | gzip > a.gz; pg_dump b | gzip > b.gz",
        "cd /srv; pg_dump shop | gzip > new.gz && ./upload; find . -mtime +7 -delete",
    ];
    let harmless = [
        "pg_dump shop | gzip > new.gz && rm old.gz",
        "pg_dump shop | gzip > new.gz; [ $? -eq 0 ] && rm old.gz",
        "cd /srv; pg_dump shop | gzip > new.gz;",
        "set -e; pg_dump shop | gzip > new.gz; rm old.gz",
        "pg_dump shop | gzip > new.gz; rc=$?; rm old.gz; exit $rc",
    ];
    assert_warns("`&&` in place of the `;`", &warned, &harmless);
}

#[test]
fn the_advice_to_set_the_shell_names_the_jobs_that_it_would_rename() {
    let says = |below: &str| check(format!("# tenure: a\n@daily ./a | gzip\n{below}")).said.concat();
    assert!(says("@daily ./b").contains("can rename unnamed jobs"));
    assert!(!says("# tenure: b\n@daily ./b").contains("rename"));
}

#[test]
fn each_cure_keeps_the_name_and_makes_the_failure_count() {
    let store = Store::sqlite();
    store.script("work", "exit 3");
    let lines = [
        ("./work; echo $? > one", "./work; rc=$?; echo $rc > one; exit $rc"),
        ("./work || echo failed > two", "./work || { echo failed > two; exit 1; }"),
        ("sh -c './work | cat'", "bash -c 'set -o pipefail; ./work | cat'"),
        ("./work | gzip > out.gz", "set -o pipefail; ./work | gzip > out.gz"),
    ];
    let before = check(lines.map(|(masked, _)| format!("@every 1s {masked}\n")).concat());
    assert_eq!(before.said.len(), lines.len(), "{:?}", before.said);

    let mut cured = String::new();
    for ((_, cure), said) in lines.iter().zip(&before.said) {
        let quoted = |start: &str| said.split('`').find(|part| part.starts_with(start));
        for line_above in [quoted("SHELL="), quoted("# tenure:")].into_iter().flatten() {
            cured += &format!("{line_above}\n");
        }
        cured += &format!("@every 1s {cure}\n");
    }
    let after = check(&cured);
    assert_eq!((&after.said[..], after.all("name")), (&[][..], before.all("name")));

    write(&store, &cured);
    let mut command = store.line("cron --tz=UTC shop");
    command.arg("--on-failure=echo $TENURE_NAME $TENURE_CAUSE >> hooks");
    let mut daemon = Daemon::of(&store, "web1", command);
    for (name, code) in before.all("name").into_iter().zip([3, 1, 3, 3]) {
        eventually(name, || read(&store, "hooks").contains(&format!("{name} exit code {code}")));
    }
    daemon.stop();
    assert_eq!([read(&store, "one"), read(&store, "two")], ["3\n", "failed\n"]);
}

#[test]
fn the_daemon_stays_quiet_and_records_the_status_of_the_line() {
    let store = Store::sqlite();
    let mut daemon = Daemon::start(&store, "# tenure: x\n@every 1s false | gzip > out.gz");
    daemon.wait_for("succeeded");
    daemon.stop();
    assert!(!daemon.stderr().contains(MASKED));
}

#[test]
fn the_lines_in_the_manual_get_no_such_warning() {
    let is_job = |line: &&str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let is_time = |field: &&str| field.chars().all(|letter| letter.is_ascii_digit() || "*/,-".contains(letter));
        line.starts_with('@') || (fields.len() > 5 && fields[..4].iter().all(is_time))
    };
    let root = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
    let pages = fs::read_dir(format!("{root}/docs")).unwrap().map(|entry| entry.unwrap().path());
    let mut count = 0;
    for page in pages.chain([format!("{root}/README.md").into()]) {
        for line in fs::read_to_string(&page).unwrap_or_default().lines().filter(is_job) {
            count += 1;
            assert!(!check(line).said.concat().contains(MASKED), "{}: {line}", page.display());
        }
    }
    assert!(count >= 5, "{count}");
}
