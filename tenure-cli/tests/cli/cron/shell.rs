//! A line behaves as it does under its own shell, except that a failed dump fails its pipeline and `&>` redirects.

use std::os::unix::fs::symlink;
use std::process::{Command, Stdio};

use super::files::check;
use super::once::{Outcome, fake_programs, files_in, new_directory, run_once};
use super::wrappers::WRAPPERS;
use super::{Daemon, read, write};
use crate::support::{Store, eventually, text, with_mounts};

/// Checks whether each entry gets `pipefail`, and that it gets either one warning with that text or none. The last line of
/// an entry is the command of a job.
#[track_caller]
fn assert_has_pipefail(expected: bool, warning: Option<&str>, entries: &[&str]) {
    for entry in entries {
        let (above, command) = entry.rsplit_once('\n').unwrap_or(("", entry));
        let checked = check(format!("{above}\n# tenure: x\n@daily {command}\n"));
        assert_eq!(checked.code, 0, "{entry}: {:?}", checked.said);
        let has_pipefail = checked.runs_under()[0].is_some_and(|shell| shell.ends_with(" -o pipefail"));
        assert_eq!(has_pipefail, expected, "{entry}");
        match warning {
            Some(warning) => {
                assert!(matches!(&checked.said[..], [one] if one.contains(warning)), "{entry}: {:?}", checked.said)
            }
            None => assert_eq!(checked.said, [""; 0], "{entry}"),
        }
    }
}

#[test]
fn a_pipeline_that_is_fed_by_a_dump_gets_pipefail() {
    let lines = [
        "pg_dumpall|zstd>all.zst",
        "pg_dump ${DB:-shop} | gzip > ${HOME}/shop.{sql,gz}",
        "SHELL=/bin/bash\ntime pg_dump shop | gzip > shop.gz",
        "PGPASSWORD=$(cat $(./path) | tail -1) PGHOST=`./host` pg_dump shop | gzip > shop.gz",
        "time -o log pg_dump \"$(echo \"it's\")\" | gzip > shop.gz",
        "mysqldump shop 2>>log | xz | gpg -e -r ops | aws s3 cp - s3://backups/shop",
        "mariadb-dump shop | grep -v SET | tee plain | ./upload",
        r"cd /srv && mongodump --archive | /bin/gzip > shop-$(date +\%F).gz && ./ping",
        "/usr/lib/postgresql/15/bin/pg_dump $DB | nice pigz | ssh -p 22 vault 'cat > shop.gz'",
        "ssh db1 'pg_dump shop' | psql copy",
        "kubectl -n shop exec db -c postgres -- pg_dump shop | gzip > shop.gz",
        "docker exec $(docker ps -qf name=db) pg_dump shop | gzip > shop.gz",
        "env $(cat .env) sudo -u `whoami` ssh $(cat host) pg_dump shop | gzip > shop.gz",
        "kubectl exec $(kubectl get pod -o name) -- pg_dump shop | gzip > shop.gz",
        "ssh $(cat options) db1 pg_dump shop | gzip > shop.gz",
        "pg_dump shop | gzip > shop.gz # it's | grep",
        "SHELL=/bin/dash\npg_dump shop | gzip > shop.gz",
        "SHELL=/bin/zsh\npg_dump shop | gzip > shop.gz",
    ];
    assert_has_pipefail(true, None, &lines);
    let wrapped = WRAPPERS.map(|wrapper| format!("{wrapper} pg_dump shop | {wrapper} gzip > shop.gz"));
    assert_has_pipefail(true, None, &wrapped.each_ref().map(String::as_str));

    assert_has_pipefail(true, Some("status of its last command"), &["pg_dump shop | gzip > shop.gz; curl example.com"]);
    let with_other_pipelines =
        ["pg_dump a | gzip > a && sh -c './b | gzip > b'", "pg_dump a | gzip > a && tar c . | gzip > b"];
    assert_has_pipefail(true, Some("status of its last program"), &with_other_pipelines);
}

#[test]
fn any_other_pipeline_is_left_alone_and_keeps_its_warning() {
    let warned = [
        "tar c /srv | gzip > srv.gz",
        "./dump | gzip > shop.gz",
        "ssh db1 'pg_dump shop | grep -v SET' | gzip > shop.gz",
        "sh -c 'pg_dump shop | gzip > shop.gz'",
        "bash -c 'pg_dump shop | gzip > shop.gz'",
        "flock lock -c 'pg_dump shop | gzip > shop.gz'",
        "SHELL=/usr/bin/fish\npg_dump shop | gzip > shop.gz",
    ];
    assert_has_pipefail(false, Some("status of its last program"), &warned);
    let quiet = [
        "pg_dump -f shop.sql shop",
        "pg_dump shop >| shop.sql",
        "pg_dump shop | head | gzip > shop.gz",
        "pg_dump shop | grep -q INSERT",
        "pg_dump -f shop.sql shop 2>&1 | grep -v warning | tee log",
        "SHELL=/bin/bash\npg_dump -f shop.sql shop |& grep -v warning | tee log",
        "pg_dump -Fc shop | pg_restore -l",
        "pg_dump shop | sed 20q || true",
        "pg_dump shop | gzip > shop.gz &",
        "case $1 in a) ;; pg_dump | b) ;; esac",
        "SHELL=/bin/bash\nset +o pipefail; pg_dump shop | gzip > shop.gz",
    ];
    assert_has_pipefail(false, None, &quiet);
}

#[test]
#[ignore = "ci"]
fn only_a_failed_dump_and_a_redirection_change_a_lines_result() {
    let lines = [
        ("pg_dump broken | gzip > a", 3),
        ("pg_dump broken|gzip>a&&work", 3),
        ("pg_dump broken | grep -v x | gzip > a # it's", 1),
        ("(pg_dump a | gzip > a && pg_dump broken | gzip > b) 2>> log", 3),
        ("for db in a broken; do pg_dump $db | gzip > $db || exit; done", 3),
        ("if ! pg_dump broken | gzip > a; then exit 7; fi", 7),
        ("case a in a) pg_dump broken | gzip > a;; esac", 3),
        ("set -e; { pg_dump broken ';' \"$(echo ')')\" | gzip > a; }; work", 3),
        ("pg_dump broken | gzip > a & wait $!", 3),
        ("env `echo A=b` pg_dump broken | gzip > a", 3),
        ("work broken; pg_dump $? | gzip > a && grep -q 3 a", 0),
        ("pg_dump a | gzip > a && work broken | gzip > b", 0),
        ("work broken | gzip > b && pg_dump $(work broken | cat) | gzip > a", 0),
        ("pg_dump a | while read -r row; do echo $row; done", 0),
        ("pg_dump a | (cat; true) > a", 0),
        ("work broken &> log && echo done", 3),
        ("rows=$(work broken &> log)", 3),
        ("nohup work broken &>> log", 3),
        (". ./missing.env; pg_dump a | gzip > a; exit 9", -1),
    ];
    for shell in ["/bin/dash", "sh"] {
        let store = Store::sqlite();
        let path = fake_programs(&store);
        symlink("/bin/bash", store.path("sh")).unwrap();
        let shell = store.path(shell);
        let variables = format!("SHELL={}\nPATH={path}", shell.display());
        let outcomes = run_once(&store, &variables, &lines.map(|(line, _)| line.to_owned()));
        for ((line, expected), outcome) in lines.iter().zip(outcomes) {
            // Shells differ in their exit code for a missing file.
            let code = if outcome.files.is_empty() && [1, 2].contains(&outcome.code) { -1 } else { outcome.code };
            assert_eq!(code, *expected, "{}: {line}", shell.display());
        }
    }
}

#[test]
#[ignore = "ci"]
fn the_stand_in_runs_ordinary_lines_as_dash_does() {
    let lines = [
        "pg_dump shop | gzip > shop.gz",
        "echo DB=shop > env; . ./env; pg_dump \"$DB\" | gzip > \"${DB}.gz\"",
        "echo DB=shop > env; set -a; . ./env; set +a; env | grep '^DB\\|^echo\\|^BASH\\|^TENURE_LINE\\|^POSIX'",
        "echo UID=1000 > env; . ./env && work $UID",
        "UID=1000 GROUPS=a work; echo \"$UID $EUID $GROUPS $BASH $BASH_VERSION $((RANDOM))\"",
        "pg_dump shop | gzip > \"${DIR:-.}/shop-$(date +%Y).gz\"",
        "work broken || { curl alarm; exit 1; }",
        "work broken; rc=$?; curl \"status/$rc\"; exit $rc",
        "echo 'start\\tbackup\\n' >> log; work",
        "echo -e 'Subject: backup\\n\\ndone' | cat > mail",
        "echo -n 'backup: ' >> log; work >> log; IFS=,; echo a b; echo",
        "PGPASSWORD=$(echo -n c2VjcmV0 | base64 -d) env | grep PGPASSWORD",
        "touch a.old b; find . -name '*.old' -exec rm {} \\; ; ls",
        "touch {daily,weekly}; work {1..3}",
        "curl -d '{\"text\":\"done\",\"ok\":true}' hook; work | awk '{print $1}'",
        "test -x ./missing && work || echo skipped",
        "for db in shop blog; do pg_dump $db | gzip > $db.gz; done",
        "flock -n lock timeout 60 nice work > /dev/null 2>&1",
        "cd missing; work",
        "bash -c 'echo {a,b}; echo -e \"c\\td\"; shopt -o posix'",
    ];
    let store = Store::sqlite();
    let path = fake_programs(&store);
    // No version of dash has this redirection.
    let handed_over = lines.map(|line| format!(": &>/dev/null; {line}"));
    let outcomes = run_once(&store, &format!("SHELL=/bin/dash\nPATH={path}"), &handed_over);

    for (index, (line, outcome)) in lines.iter().zip(outcomes).enumerate() {
        let directory = new_directory(&store, &format!("dash{index}"));
        let mut dash = Command::new("/bin/dash");
        let output =
            dash.args(["-c", line]).env("PATH", &path).current_dir(&directory).stdin(Stdio::null()).output().unwrap();
        let stdout = text(&output.stdout).lines().map(str::to_owned).collect();
        let expected = Outcome { code: output.status.code().unwrap().into(), stdout, files: files_in(&directory) };
        assert_eq!(outcome, expected, "{line}");
    }
}

#[test]
fn the_stand_in_keeps_the_variables_of_the_crontab_and_is_never_used_for_bash() {
    let store = Store::sqlite();
    symlink("/bin/bash", store.path("sh")).unwrap();
    let line = ["echo $UID $HOSTNAME {a,b} &> log".to_owned()];
    let outcomes = run_once(&store, "SHELL=/bin/dash\nUID=7\nHOSTNAME=db", &line);
    assert_eq!(outcomes[0].files["log"], "7 db {a,b}\n");

    let checked = check(format!("SHELL={}\n@daily ./a &> log\n@daily pg_dump | gzip", store.path("sh").display()));
    assert_eq!(checked.runs_under(), [None, Some("sh -o pipefail")]);
}

#[test]
fn check_fails_for_a_line_that_would_never_run_or_run_without_its_lock() {
    for (entry, expected) in [
        ("@reboot ./start", "@reboot is not run"),
        ("0 0 31 2 * ./off", "never runs"),
        ("@daily tar cf $(date +%F).tar .", "syntax error"),
        ("@daily psql -c \"delete from a where b like 'c%'\"", "syntax error"),
        ("@daily echo it's", "syntax error"),
        ("@daily (cd app && ./job", "syntax error"),
        ("@daily pg_dump shop | gzip > shop.gz &&", "syntax error"),
        ("@daily ./job > log(1)", "syntax error"),
        ("@daily pg_dump shop | gzip > $(date +%F).gz", "syntax error"),
        ("# tenure: x\n@daily tenure run x -c './x --store a'", "would never run"),
        ("SHELL=/bin/dash\n@daily ./job |& ./import", "syntax error"),
        ("SHELL=/bin/dash\n@daily ./job &> $HOSTNAME.log", "Write `$(uname -n)`"),
        ("SHELL=/bin/dash\n@daily pg_dump shop | gzip > \"shop-$RANDOM.gz\"", "leaves $RANDOM empty"),
        ("SHELL=/bin/dash\n@daily PUID=${UID} ./job &> log", "Write `$(id -ru)`"),
        ("# tenure: x\n@daily tenure run x -- ./x", "would never run"),
        ("SHELL=/bin/dash\n@daily ./sync hunter2 > log 2&>1", "Write `> FILE 2>&1`"),
        ("@daily dash -c './sync hunter2 &> log'", "without its lock"),
        ("SHELL=/bin/dash\n@daily flock lock -c './sync &> log'", "without its lock"),
        ("SHELL=/bin/bash\n@daily ./sync &2> log", "Write `2> FILE`"),
        // A shell in a relative directory isn't asked what it can do.
        ("SHELL=./sh\n@daily cd . && set -euo pipefail; ./sync | gzip", "rejects `set -o pipefail`"),
    ] {
        let store = Store::sqlite();
        write(&store, &format!("TENURE_APP=shop\n{entry}\nSHELL=\n# tenure: other\n@every 1s true\n"));
        let output = store.line("cron --check shop").env_remove("HOSTNAME").output().unwrap();
        let said = text(&output.stderr);
        let [.., finding, _summary] = said.lines().collect::<Vec<_>>()[..] else { panic!("{entry}: {said}") };
        assert!(finding.contains(expected) && !said.contains("hunter2"), "{entry}: {said}");
        assert_eq!(output.status.code(), Some(64), "{entry}");
        let mut daemon = store.line("cron shop");
        daemon.env_remove("HOSTNAME");
        Daemon::of(&store, "web1", daemon).wait_for(finding);
    }
}

#[test]
fn check_passes_lines_that_only_look_as_if_they_would_never_run() {
    for entry in [
        "@daily docker exec app sh -c 'set -o pipefail; ./job &> log'",
        "SHELL=/bin/bash\n@daily ./job > log 2&>1",
        "SHELL=/bin/bash\n@daily ./job $'it\\'s' |& ./import",
        "@daily case $1 in a) ./job;; esac",
        "@daily ssh db 'pg_dump -h $HOSTNAME shop' | gzip > $HOSTNAME_SHORT.gz",
        "@daily . ./env; pg_dump shop | gzip > $HOSTNAME.gz",
        "@daily docker run -u \"${UID:-$(id -u)}\" image pg_dump shop | gzip > shop.gz # not $RANDOM",
        "@daily pg_dump shop | ssh vault \"cat > \\$RANDOM.gz\"",
        "@daily sleep $((RANDOM \\% 60)); pg_dump shop | gzip > $RANDOM_NAME.gz",
        "# tenure: backup\n@daily cd /opt/tenure; npm run backup",
        "# tenure: backup\n@daily sudo -u tenure npm run backup",
        "@daily (set -o pipefail) 2> /dev/null && set -o pipefail; ./job",
        "# tenure: backup\n@daily tenure run db --purpose backup -- ./job",
        "# tenure: backup\n@daily tenure run backup --store redis://db2 -- ./job",
    ] {
        let checked = check(entry);
        assert_eq!(checked.code, 0, "{entry}: {:?}", checked.said);
    }
}

#[test]
fn the_stand_ins_options_do_not_reach_a_script_through_shellopts() {
    let store = Store::sqlite();
    let line = ["bash -c 'shopt -o posix pipefail' &> log".to_owned()];
    let outcomes = run_once(&store, "SHELL=/bin/dash\nSHELLOPTS=pipefail", &line);
    assert_eq!(outcomes[0].files["log"].split_whitespace().collect::<Vec<_>>(), ["posix", "off", "pipefail", "on"]);
}

#[test]
fn a_line_with_a_redirection_of_bash_keeps_its_lock_and_its_exit_code() {
    let store = Store::sqlite();
    let tenure = env!("CARGO_BIN_EXE_tenure");
    store.script("sync", &format!("sleep 0.2; '{tenure}' run -q -n x -- true; echo lock $? >&2; exit 3"));
    let mut daemon = Daemon::start(&store, "# tenure: x\n@every 1s ./sync &>> log");
    daemon.wait_for("exit code 3");
    daemon.stop();
    assert!(!daemon.stderr().contains("succeeded"));
    assert!(
        read(&store, "log").contains("lock ") && !read(&store, "log").contains("lock 0"),
        "{}",
        read(&store, "log")
    );
}

#[test]
#[cfg(target_os = "linux")]
fn a_script_finds_its_own_name_in_neither_the_arguments_of_bash_nor_its_environment() {
    let store = Store::sqlite();
    store.script("alone", r"{ tr '\0' ' ' < /proc/$PPID/cmdline; env; } > next && mv next seen");
    let mut daemon = Daemon::start(&store, "SHELL=/bin/dash\n# tenure: x\n@every 1s ./alone &> log && true");
    daemon.wait_for("x succeeded");
    daemon.stop();
    let seen = read(&store, "seen");
    let mut lines = seen.lines().filter(|line| !line.starts_with("_="));
    assert!(seen.contains("bash --norc") && !lines.any(|line| line.contains("./alone")), "{seen}");
}

#[test]
fn check_marks_the_affected_lines_and_renames_nothing() {
    let store = Store::sqlite();
    write(&store, "@daily pg_dump shop | gzip > shop.gz\n@daily ./report\n");
    let table = text(&store.line("cron --check shop").output().unwrap().stdout);
    let [header, dump, report] = table.lines().collect::<Vec<_>>()[..] else { panic!("{table}") };
    let column = header.find("RUNS UNDER").expect(&table);
    assert!(dump[column..].ends_with("sh -o pipefail  pg_dump shop | gzip > shop.gz"), "{table}");
    assert!(report[column..].starts_with("- "), "{table}");
    // Earlier versions compute this name.
    assert!(dump.contains(" shop/pg_dump-de4f7e2e "), "{table}");
}

#[test]
fn a_failed_dump_fails_its_job_and_nothing_else_about_the_line_changes() {
    let store = Store::sqlite();
    store.script("pg_dump", r#"cat; printf '%s\n' "$@" $SHELL; test "$1" = good || exit 3"#);
    let crontab = r#"
# tenure: good
@every 1s ./pg_dump good "it's $TENURE_ATTEMPT" '$a\b' | gzip > next.gz && mv next.gz good.gz%input
# tenure: bad --on-failure 'false | true && echo $TENURE_CAUSE >> hooks'
@every 1s ./pg_dump bad | gzip > bad.gz
"#;
    let mut daemon = Daemon::start(&store, crontab);
    daemon.wait_for("good succeeded");
    eventually("the hook has run without pipefail", || read(&store, "hooks").contains("exit code 3"));
    daemon.stop();
    assert!(!daemon.stderr().contains("bad succeeded"));
    assert_eq!(text(&store.shell("gunzip < good.gz").stdout), "input\ngood\nit's 1\n$a\\b\n/bin/sh\n");
}

#[test]
fn without_a_stand_in_the_line_fails_the_check_but_still_runs() {
    let script = r#"
        for bash in /bin/bash /usr/local/bin/bash $(which -a bash); do
            [ ! -f $bash ] || mount --bind /dev/null $bash
        done
        printf '%s\n' SHELL=/bin/dash '# tenure: x' '@every 1s true &> out' > shop
        "$TENURE" cron --check shop 2>&1; echo "exit code $?"
        "$TENURE" cron shop > log 2>&1 &
        until grep -q 'x succeeded' log || ! kill -0 $!; do sleep 0.1; done
        kill $!; wait; sed 's/^/daemon: /' log"#;
    with_mounts(script, |output| {
        let said = text(&output.stdout);
        let fault = "tenure: shop:3: this line's shell reads `&>`";
        for part in [fault, "Install bash", "exit code 64", &format!("daemon: {fault}"), "x succeeded"] {
            assert!(said.contains(part), "{part}: {said}");
        }
        assert!(!said.contains("RUNS UNDER"), "{said}");
    });
}
