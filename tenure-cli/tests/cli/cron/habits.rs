//! The warnings of lines that work under cron, but not on several machines. Each check has a table of lines.

use std::fs;

use super::files::{check, check_as};
use super::{Daemon, read, wait_for_lines, write};
use crate::support::{Store, text};

/// Each of the `warned` entries gets one warning, which has that `part`. The `harmless` ones get none at all. The last
/// line of an entry is the command of a job.
#[track_caller]
pub(super) fn assert_warns(part: &str, warned: &[&str], harmless: &[&str]) {
    let check = |entry: &str| {
        let (above, command) = entry.rsplit_once('\n').unwrap_or(("", entry));
        let checked = check(format!("TENURE_APP=shop\n{above}\n@daily {command}\n"));
        assert_eq!(checked.code, 0, "{entry}: {:?}", checked.said);
        checked.said
    };
    for entry in warned {
        let said = check(entry);
        assert!(matches!(&said[..], [one] if one.contains(part) && !one.contains("hunter2")), "{entry}: {said:?}");
    }
    for entry in harmless {
        assert_eq!(check(entry), [""; 0], "{entry}");
    }
}

#[test]
fn a_redirection_that_may_start_the_work_in_the_background_gets_a_warning() {
    let harmless = [
        "./sync > log 2>&1",
        "./sync >&2",
        "./sync 2>log &",
        "nohup ./sync &> log && echo done",
        "./sync > log 2>&1 &",
        "./sync &> log &",
        "./sync & > log",
        "(./sync &> log &)",
        "./sync &> log & disown",
        "./sync '&>' \"a &> b\" \\&\\> c\\&>log",
        "./sync # &> log",
        "cat%&> log",
        "SHELL=/bin/bash\n./sync &> log",
        "/bin/bash -l -c './sync &> log'",
        "ssh db1 sh -c './sync &> log'",
    ];
    assert_warns("the container's sh may be dash", &["docker exec app sh -c './sync hunter2 &> log'"], &harmless);
}

#[test]
fn a_test_of_the_date_that_fails_the_job_gets_a_warning() {
    let warned = [
        r#"[ "$(date +\%u)" = 1 ] && ./bill hunter2"#,
        r#"test $(/bin/date -d tomorrow +\%d) -eq 1&&./bill;"#,
        r#"[ `TZ=UTC date +\%a` = Mon ] && cd /srv && ./bill > log 2>&1"#,
        r#"cd /srv; [ $(($(date +\%s) / 86400 \% 2)) = 0 ] && { ./bill; ./mail || true; }"#,
        r#"bash -c '[[ $(date +\%u) == 1 ]] && ./bill'"#,
    ];
    let harmless = [
        r#"if [ "$(date +\%u)" = 1 ] && [ "$(date +\%d)" -lt 8 ]; then ./bill; fi"#,
        r#"[ "$(date +\%u)" != 1 ] || ./bill"#,
        r#"[ "$(date +\%u)" = 1 ] && ./bill || true"#,
        r#"[ "$(date +\%u)" = 1 ] && ./bill; ./mail"#,
        r#"[ "$(date +\%u)" = 1 ] && ./bill &"#,
        r#"[ -f /srv/$(date +\%F).csv ] && ./import"#,
        r#"[ $(($(date +\%s) - $(stat -c \%Y dump))) -lt 600 ] && ./upload"#,
        r#"[ "$(./update)" = yes ] && ./bill $(date +\%F)"#,
        r#"echo '[ $(date) = 1 ] && ./bill'"#,
        "test -x ./bill && ./bill",
    ];
    assert_warns("`if TEST; then COMMAND; fi`", &warned, &harmless);
}

#[test]
fn a_test_of_the_host_gets_only_the_advice_to_stay_with_cron() {
    let warned = [
        r#"[ "$(hostname)" = hunter2 ] && ./bill"#,
        r#"[ $(hostname -s) != web1 ] || ./bill &> log"#,
        r#"if test `uname -n` = web1; then ./bill; fi"#,
        r#"[ "$(date +\%u)" = 1 ] && [ "$HOSTNAME" = web1 ] && ./bill"#,
        r#"case $(hostname) in web1) ./bill;; esac"#,
        "hostname | grep -q web1 && ./bill",
    ];
    let harmless = [
        "./backup $(hostname)",
        "[ -d /backup/$(hostname) ] && ./backup",
        r#"[ "$ROLE" = web ] && ./report "$HOSTNAME""#,
        r#"[ "$HOSTNAME_DB" != "" ] && ./backup"#,
        "hostname >> log",
        "./bill # [ $(hostname) = web1 ]",
    ];
    assert_warns("tests the hostname, but any machine may take its slot", &warned, &harmless);
}

#[test]
fn a_final_filter_that_decides_the_result_gets_a_warning() {
    let warned = ["./sync | grep -v hunter2", "cd /srv && ./sync 2>&1|/bin/egrep -iv 'a|b' >> log"];
    let harmless = [
        "./sync | grep -v Done || true",
        "./status | grep -q healthy",
        "./list | grep -v old | ./import",
        "./import $(./list | grep -v old)",
        "./sync '| grep -v Done'",
    ];
    assert_warns("the exit code of `grep -v`", &warned, &harmless);
}

#[test]
fn a_release_in_a_default_name_gets_a_warning() {
    let warned = [
        "cd /srv/shop/releases/20270101120000 && ./bill hunter2",
        "bash -l -c 'cd /srv/releases/20270101120000; ./bill'",
        "/srv/shop/20270101120000Z/bill",
        "# tenure: --attempts 2\n/srv/releases/2027-01-01_12-00/bill",
        "./bill --root=/srv/releases/1798804800",
    ];
    let harmless = [
        "# tenure: bill\ncd /srv/releases/20270101120000 && ./bill",
        "cd /srv/shop/current && ./bill # was /srv/releases/20270101120000",
        "./bill --since 20270101120000",
        "./import /srv/20270101120000.csv /srv/releases/1.2.3 /srv/2027/01",
        "curl https://example.com/releases/20270101120000/feed",
    ];
    assert_warns("a release timestamp", &warned, &harmless);
}

#[test]
fn the_maintenance_of_a_machine_gets_the_advice_to_stay_with_cron() {
    let warned = ["/usr/sbin/logrotate hunter2.conf", "test -e off || { cd / && sudo run-parts /etc/cron.daily; }"];
    let harmless = ["run-parts /srv/shop/daily", "./report logrotate", "ssh logs1 logrotate shop.conf"];
    assert_warns("maintains the machine that it runs on", &warned, &harmless);
}

#[test]
fn a_no_break_space_in_a_comment_gets_a_warning_and_stays_in_the_name() {
    let warned = [
        "# tenure: bill\u{a0}--on-failure=hunter2\n./bill",
        "# tenure:\u{a0}bill\n./bill",
        "# tenure: --on-failure ./alert\u{202f}--keep-output\n./bill",
    ];
    let harmless = ["# tenure: bill --purpose 10\u{a0}€\n./bill", "# a\u{a0}--note\n./bill", "# tenure: 'a b'\n./bill"];
    assert_warns("no-break space", &warned, &harmless);
    assert_eq!(check("# tenure: a\u{a0}--attempts=3\n@daily ./bill").all("name"), ["a\u{a0}--attempts=3"]);

    let refused = check("# tenure: a\u{a0}--attempts 3\n@daily ./bill");
    assert!(refused.code == 64 && refused.said[0].contains("no-break space"), "{:?}", refused.said);
}

#[test]
fn lines_that_share_the_file_of_flock_get_a_warning() {
    let both = ["run first-flock --", "run first-flock --"];
    for (first, second, cures) in [
        ("flock /run/hunter2 ./a", "nice /usr/bin/flock -x '/run/hunter2' ./b", &both[..]),
        ("flock lock ./a", "flock ./lock -c ./b", &both),
        ("flock $LOCK ./a", "bash -lc 'cd /srv && flock $LOCK ./b && flock $LOCK ./c'", &both),
        (
            "flock -xn -E 0 lock ./a",
            "flock -s -w 5 lock ./b",
            &["run -n -E 0 first-flock --", "run -s -w SECONDS -E 1 first"],
        ),
        ("flock -n lock ./a", "flock -nE7 lock ./b", &["run -n -E 1 first", "run -n -E 7 first"]),
        (
            "flock -nE 0 lock ./a && ./c",
            "flock -n -E $hunter2 lock ./b",
            &["run -n -E 0 first", "run -n -E CODE first"],
        ),
        (
            "flock -n --conflict-exit-code=9 lock ./a",
            "flock --conflict-exit-code 0 -w5 lock ./b",
            &["run -n -E 9 first", "run -w SECONDS -E 0 first"],
        ),
        (
            "flock lock ./a",
            "flock -n own flock lock ./b",
            &["run first-flock --", "run first-flock --` directly before flock number 2"],
        ),
        ("tenure run o -- flock lock ./a", "flock -n own tenure run o -- flock lock ./b", &[]),
        ("flock /one/flock ./a", "flock /two/flock ./a", &[]),
        ("tenure run -n -E 0 orders -- flock -n lock ./a", "flock lock ./b", &["run orders --"]),
        ("tenure run a -- flock lock ./a", "tenure run b -- flock lock ./b", &["run b --"]),
        ("flock lock ./a", "tenure run first -- flock lock ./b", &both),
        ("/bin/tenure run orders -- flock lock ./a", "tenure run -w 5 orders -c 'flock lock ./b'", &[]),
        ("flock ~/lock ./a", "flock $HOME/lock ./b", &both),
        ("tenure run o -- date >> log; flock lock ./a", "tenure run o -- . ./env && flock lock ./b", &both),
        ("tenure run orders -- flock lock ./a", "flock lock tenure run orders -- ./b", &["run orders --"]),
        ("flock lock tenure run orders -- ./a", "flock lock tenure run orders -- ./b", &[]),
        ("tenure run --on-failure hunter2 o -- flock lock ./a", "tenure-report run hunter2 flock lock ./b", &both),
        (
            "flock -n lock ./backup && ./delete",
            "sh -c 'flock -n lock ./b' || ./alert",
            &["run -n -E 1 first-flock --", "run -n -E 1 first-flock --"],
        ),
        (
            "if flock -n lock ./backup; then ./delete; fi",
            "set -e; flock -n lock ./b; ./delete",
            &["run -n -E 1 first-flock --", "run -n -E 1 first-flock --"],
        ),
        ("flock lock docker compose run a", "flock -w$T lock ./b /var/lib/docker", &["run first-flock --", "run -w"]),
        ("flock lock -c 'tenure run orders -- ./a'", "flock lock tenure run orders -- ./b", &[]),
        ("flock lock ssh db1 ./a", "flock lock kubectl exec b", &both),
        ("docker exec one sh -c 'flock /lock ./a'", "docker exec two sh -c 'flock /lock ./b'", &[]),
        ("docker exec one flock /lock ./a", "docker exec two flock /lock ./b", &[]),
        ("flock lock ./a && flock lock ./b", "./c", &[]),
        ("flock -w 5 one ./a", "flock -w 5 two ./b", &[]),
        ("flock -s lock ./a", "flock --shared lock ./b", &[]),
        ("cd /shop && flock lock ./a", "cd /blog && flock lock ./b", &[]),
        ("flock $LOCK ./a\nLOCK=other", "flock $LOCK ./b", &[]),
        ("(flock 9; ./a) 9>one", "(flock 9; ./b) 9>two", &[]),
        ("ssh db1 flock lock ./a", "ssh db1 flock lock ./b", &[]),
        ("flock lock ./a", "./b # flock lock ./b", &[]),
    ] {
        let checked = check(format!("TENURE_APP=shop\n# tenure: first\n@daily {first}\n@hourly {second}\n"));
        assert_eq!((checked.code, checked.said.len()), (0, cures.len()), "{first}, {second}: {:?}", checked.said);
        for (said, cure) in checked.said.iter().zip(cures) {
            assert!(said.contains(&format!("/tenure {cure}")) && !said.contains("hunter2"), "{said}");
        }
    }
}

#[test]
fn a_dispatcher_gets_no_second_cure_for_the_end_of_its_line() {
    let warned = ["php artisan schedule:run | grep -v Nothing", r"[ $(date +\%u) = 1 ] && php artisan schedule:run"];
    let cured = warned.map(|line| format!("{line} >> /dev/null 2>&1 &"));
    assert_warns("End the line with `>> /dev/null 2>&1 &`", &warned, &cured.each_ref().map(String::as_str));
}

#[test]
fn a_file_gets_one_warning_if_its_default_names_depend_on_variables() {
    for (options, crontab, is_warned) in [
        ("", "DB=hunter2\nHOST=web1\n@daily ./a\n@daily ./b", true),
        ("", "DB=hunter2\n@daily ./a\nTENURE_APP=shop\n@daily ./b", true),
        ("", "PATH=/srv/releases/20270101120000/bin:/bin\n@daily ./a", true),
        ("", "PATH=/bin\nSHELL=/bin/sh\nCRON_TZ=UTC\nMAILTO=\n@daily ./a", false),
        ("", "@daily ./a\nDB=hunter2\n# tenure: b\n@daily ./b", false),
        ("", "DB=hunter2\nTENURE_APP=shop\n@daily ./a", false),
        ("--app shop", "DB=hunter2\n@daily ./a", false),
    ] {
        for file in ["shop", "crontab"].into_iter().take(if is_warned { 2 } else { 1 }) {
            let checked = check_as(file, options, crontab);
            // A generic file name also fails the check, which is a second message.
            let expected = if file == "crontab" { (64, 2) } else { (0, usize::from(is_warned)) };
            assert_eq!((checked.code, checked.said.len()), expected, "{crontab}");
            if let Some(said) = checked.said.first() {
                assert!(said.contains("set --app") && said.contains(checked.all("name")[0]), "{said}");
                assert!(said.contains("machines with different values") && !said.contains("hunter2"), "{said}");
            }
        }
    }
}

/// The text in the first backticks behind `before`.
fn quoted_after<'a>(message: &'a str, before: &str) -> &'a str {
    let (_, rest) = message.split_once(before).expect(message);
    rest.split('`').nth(1).expect(message)
}

#[test]
fn the_advised_cures_keep_the_names_and_work_on_three_machines() {
    let store = Store::sqlite();
    let directory = store.dir.path().display();
    store.script(
        "import",
        &format!("cd {directory}; mkdir busy || echo >> overlaps; sleep 0.3; rmdir busy; echo >> $1"),
    );
    let crontab = |release: &str| {
        [
            format!("flock lock {directory}/import full"),
            format!("flock -n other true && flock lock {directory}/import recent"),
            format!("echo $TENURE_SLOT >> {directory}/releases/{release}/slots"),
            "[ $(date +\\%Y) = 1999 ] && false".to_owned(),
            "dash -c 'echo &> log'".to_owned(),
        ]
        .map(|command| format!("@every 2s {command}\n"))
    };
    let releases = ["20270101120001", "20270101120002", "20270101120003"];
    let before = check(crontab(releases[0]).concat());
    // The last one says that the check fails.
    assert_eq!(before.said.len(), 6, "{:?}", before.said);

    fs::create_dir(store.path("releases")).unwrap();
    let mut daemons = Vec::new();
    for release in releases {
        let mut cured = String::new();
        for (line, said) in crontab(release).iter().zip(&before.said) {
            assert!(said.contains("All machines need the same name"), "{said}");
            let comment = said.split('`').find(|part| part.starts_with("# tenure:")).expect(said);
            let line = if said.contains("Keep flock") {
                line.replace("flock lock", &format!("{} flock lock", quoted_after(said, "Keep flock")))
            } else {
                line.replace("&> log", "> log 2>&1").replace("[ ", "if [ ").replace("] && false", "]; then false; fi")
            };
            cured += &format!("{comment}\n{line}");
        }
        let after = check(&cured);
        assert_eq!((&after.said[..], after.all("name")), (&[][..], before.all("name")));

        // Each machine has a directory of its own, and so its own file for flock.
        std::os::unix::fs::symlink("..", store.path(&format!("releases/{release}"))).unwrap();
        fs::create_dir(store.path(release)).unwrap();
        fs::write(store.path(&format!("{release}/shop")), format!("HOME={directory}/{release}\n{cured}")).unwrap();
        daemons.push(Daemon::of(&store, release, store.line(&format!("cron --tz UTC {release}/shop"))));
    }

    for file in ["full", "recent", "slots"] {
        wait_for_lines(&store, file, 3);
    }
    for daemon in &mut daemons {
        daemon.stop();
        assert!(!daemon.stderr().contains("failed"));
    }
    assert!(!store.path("overlaps").exists());
    let slots = read(&store, "slots");
    assert!(slots.lines().is_sorted_by(|one, next| one < next), "a slot has run twice: {slots}");
}

#[test]
fn the_daemon_logs_the_warnings_and_keeps_the_jobs() {
    let store = Store::sqlite();
    write(&store, "@every 1s echo >> runs; true | grep -v noise");
    let warning = text(&store.line("cron --check shop").output().unwrap().stderr);
    assert!(warning.contains("shop:1: the job gets the exit code of `grep -v`"), "{warning}");
    let daemon = Daemon::of(&store, "web1", store.line("cron shop"));
    daemon.wait_for(&warning);
    wait_for_lines(&store, "runs", 1);
}
