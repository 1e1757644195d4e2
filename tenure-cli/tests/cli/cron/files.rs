//! How `tenure cron` reads a crontab, as `--check` shows it.

use std::fs;

use jiff::Timestamp;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::Value;
use testkit::Clock;

use crate::support::{Store, code, text, with_mounts};

pub(super) struct Checked {
    pub(super) code: i32,
    jobs: Vec<Value>,
    /// The messages of all warnings and errors.
    pub(super) said: Vec<String>,
}

impl Checked {
    /// How each job runs, if it's under another shell than its own.
    pub(super) fn runs_under(&self) -> Vec<Option<&str>> {
        self.jobs.iter().map(|job| job["runs_under"].as_str()).collect()
    }

    pub(super) fn all(&self, field: &str) -> Vec<&str> {
        self.jobs.iter().map(|job| job[field].as_str().unwrap()).collect()
    }
}

pub(super) fn check_as(file: &str, options: &str, content: impl AsRef<[u8]>) -> Checked {
    let store = Store::at("no store is needed".to_owned());
    fs::write(store.path(file), content).unwrap();
    let output = store.line(&format!("cron --json --check {file} {options}")).env("TZ", "Asia/Tokyo").output().unwrap();
    let message = |line| serde_json::from_str::<Value>(line).expect(line)["message"].as_str().unwrap().to_owned();
    let stderr = text(&output.stderr);
    let (jobs, said) =
        (serde_json::from_slice(&output.stdout).unwrap_or_default(), stderr.lines().map(message).collect());
    Checked { code: code(output.status), jobs, said }
}

pub(super) fn check(content: impl AsRef<[u8]>) -> Checked {
    check_as("shop", "", content)
}

const CRONTAB: &str = "# m h dom mon dow command\nSHELL=/bin/bash\n\n\
    */15 * * * * cd /srv/shop && php artisan queue:prune --token hunter2\n\
    CRON_TZ=Europe/Berlin\n\
    # tenure: report --attempts 3\n\
    # tenure: --purpose 'the night report' --tz UTC\n\
    30 1 * * mon-fri ./report.sh\n\
    @daily TOKEN='a hunter2' /usr/local/bin/backup.sh > /dev/null 2>&1\n\
    @every 1h 30m mail -s Hello joe%Joe,%%Hello\n\
    0 0 12 * * ? sh -c 'echo hunter2'\n";

/// Machines of different versions must compute the same names, so these values can never change.
#[test]
fn each_job_gets_its_name_and_its_zone() {
    let checked = check(CRONTAB);
    assert_eq!((checked.code, &checked.said[..]), (0, &[][..]));
    let names =
        ["shop/artisan-a4653b68", "report", "shop/backup.sh-b586450c", "shop/mail-7f0b5538", "shop/sh-ffd83ecd"];
    assert_eq!(checked.all("name"), names);
    let schedules = [
        "*/15 * * * * in Asia/Tokyo",
        "30 1 * * mon-fri in UTC",
        "@daily in Europe/Berlin",
        "every 90m",
        "0 12 * * * in Europe/Berlin",
    ];
    assert_eq!(checked.all("schedule"), schedules);
    assert_eq!(check_as("shop", "--app blog --tz UTC", CRONTAB).all("name")[0], "blog/artisan-b56f654d");
}

#[test]
fn a_default_name_skips_wrappers_and_never_takes_an_argument() {
    let cases = [
        ("nice -n 10 /app/cleanup.sh hunter2", "cleanup.sh"),
        ("A=1 /usr/bin/nice -19 ionice -c2 -n 7 nohup php artisan hunter2", "artisan"),
        ("cd /app && chronic timeout -k 5 1h env -i A=hunter2 ./report hunter2", "report"),
        ("flock -n /tmp/hunter2.lock ./sync hunter2", "sync"),
        ("flock -w 5 /tmp/lock -c 'sync hunter2'", "flock"),
        ("flock /tmp/a=b ./sync hunter2", "flock"),
        ("timeout $(limit hunter2) ./sync", "timeout"),
        ("env -u hunter2 ./sync", "env"),
        ("nohup > hunter2 ./sync", "nohup"),
        ("nice -n", "nice"),
    ];
    let checked = check(cases.map(|(command, _)| format!("@daily {command}\n")).concat());
    let programs: Vec<&str> = checked.all("name").iter().map(|name| &name["shop/".len()..name.len() - 9]).collect();
    assert_eq!(programs, cases.map(|(_, program)| program));
}

#[test]
fn the_stored_command_tells_tasks_apart_and_has_other_arguments_only_on_request() {
    let cases = [
        ("cd /srv/shop && python3 manage.py clearsessions", "manage.py clearsessions"),
        ("./manage.py send_mail hunter --token=hunter --all", "manage.py send_mail … --token … --all"),
        ("KEY=hunter nice php artisan queue:prune --key hunter.sh", "artisan queue:prune --key …"),
        ("bundle exec rake db:backup KEY=hunter", "bundle exec rake db:backup …"),
        ("/opt/bin/python3 -m shop.report hunter", "python3 -m shop.report …"),
        ("npm run digest > /dev/null 2>&1", "npm run digest …"),
        ("./login hunter", "login …"),
        ("./dump.sh wp hunter", "dump.sh …"),
        ("./dump.sh /var/www/magento hunter", "dump.sh …"),
        ("curl example.com/hunter.php", "curl …"),
        ("docker exec web rake db:backup", "docker exec web rake db:backup"),
        ("sudo -u www php occ files:scan && wp cron", "sudo … occ files:scan … wp cron"),
        ("mysqldump -phunter -u rails hunter", "mysqldump …"),
        ("curl https://example.com/hunter.php", "curl …"),
        ("echo hunter | /opt/load.sh", "echo … load.sh"),
        ("echo 'hunter", "…"),
    ];
    let crontab = cases.map(|(command, _)| format!("@daily {command}\n")).concat();
    let (checked, commands) = (check(&crontab), cases.map(|(command, _)| command));
    assert_eq!(checked.all("stored_command"), cases.map(|(_, stored)| stored));
    assert_eq!(checked.all("command"), commands);
    assert_eq!(check_as("shop", "--keep-commands", crontab).all("stored_command"), commands);
}

#[test]
fn the_way_in_which_a_file_is_saved_changes_nothing() {
    let expected = check(CRONTAB);
    for content in [
        CRONTAB.replace('\n', "\r\n").into_bytes(),
        CRONTAB.replace('\n', "\r").into_bytes(),
        CRONTAB.replace('\n', " \t\n  ").into_bytes(),
        CRONTAB.replace(" * ", "\t*\t\t").replace("SHELL=/bin/bash", "SHELL = \"/bin/bash\"").into_bytes(),
        CRONTAB.replace("* *", "*\u{a0}*").into_bytes(),
        CRONTAB.trim_end().into(),
        format!("\u{feff}{CRONTAB}").into_bytes(),
        [b"# caf\xe9\n", CRONTAB.as_bytes()].concat(),
    ] {
        let checked = check(&content);
        assert_eq!(checked.said, [""; 0], "{}", text(&content));
        assert_eq!((checked.all("name"), checked.all("schedule")), (expected.all("name"), expected.all("schedule")));
    }
}

#[test]
fn a_default_name_only_changes_with_its_line_and_its_application() {
    let name = |file, options, above: &str, line: &str| {
        check_as(file, options, format!("{above}\n{line}\n")).all("name").pop().unwrap().to_owned()
    };
    let line = "0 3 * * * $APP/backup.sh";
    let first = name("shop", "", "APP=/shop", line);
    let harmless = "@daily other\nMAILTO=joe\nCRON_TZ=UTC\nAPP=/shop\n# tenure: --attempts 2";
    assert_eq!(name("shop.new", "", harmless, line), first);
    for other in [
        name("blog", "", "APP=/shop", line),
        name("shop", "", "APP=/blog", line),
        name("shop", "", "APP=/shop", "0 4 * * * $APP/backup.sh"),
        name("shop", "", "APP=/shop", "0 3 * * * $APP/backup.sh --all"),
    ] {
        assert_ne!(other, first);
    }
    assert_eq!(name("a", "--app shop", "TENURE_APP=blog\nA=1", line), name("b", "", "A=2\nTENURE_APP=shop", line));
    assert!(check_as("crontab", "", line).said[0].starts_with("crontab: set --app or TENURE_APP"));
    assert_eq!(check_as("crontab", "--app shop", line).said, [""; 0]);

    let twice = check_as("shop", "", format!("APP=/shop\n{line}\n{line}\n"));
    assert_eq!(twice.all("name"), [first.clone(), format!("{first}-2")]);
    assert!(twice.said[0].starts_with("shop:3: this line repeats line 2"));
}

/// The crontab with the comments that the messages advise.
fn as_advised(crontab: &str, said: &[String]) -> String {
    let mut lines: Vec<String> = crontab.lines().map(|line| format!("{line}\n")).collect();
    for advice in said.iter().flat_map(|message| message.split(" `")) {
        if let Some((comment, rest)) = advice.split_once("` above line ") {
            let number: usize = rest.split([',', '.']).next().unwrap().parse().unwrap();
            lines[number - 1].insert_str(0, &format!("{comment}\n"));
        }
    }
    lines.concat()
}

#[test]
fn equal_lines_that_do_different_things_need_names_and_the_advice_keeps_those_in_use() {
    let check = |crontab: &str| check_as("shop", "--app joe's", crontab);
    let line = "@daily echo 'a b'\n";
    let name = check(line).all("name")[0].to_owned();
    for (crontab, jobs) in [
        ((0..30).map(|tenant| format!("TENANT={tenant}\n{line}")).collect(), 30),
        (format!("{line}{line}CRON_TZ=UTC\n{line}"), 3),
        (format!("{line}# tenure: --tz UTC\n{line}"), 2),
        (format!("# tenure: --attempts 2\n{line}{line}"), 2),
        (format!("{line}@daily echo 'a  b'\n"), 2),
        (format!("# tenure: \"{name}\"\n{line}{line}"), 2),
    ] {
        let refused = check(&crontab);
        assert_eq!(refused.code, 64, "{crontab}");
        let mended = check(&as_advised(&crontab, &refused.said));
        assert_eq!(mended.said, [""; 0], "{:?}", refused.said);
        let numbered = (2..=jobs).map(|number| format!("{name}-{number}"));
        assert_eq!(mended.all("name"), [name.clone()].into_iter().chain(numbered).collect::<Vec<_>>());
    }
}

/// Each version of the file is read by a new process, as after a restart or on another machine.
#[test]
fn after_a_random_edit_each_untouched_line_keeps_its_name_or_the_file_is_refused() {
    const ENTRIES: [&str; 8] = [
        "@daily ./bill",
        "@hourly ./bill",
        "@daily ./mail",
        "# tenure: --attempts 2\n@daily ./bill",
        "# tenure: own\n@daily ./bill",
        "TENANT=a",
        "TENANT=b",
        "CRON_TZ=UTC",
    ];
    let setting = |name, default| std::env::var(name).map_or(default, |value| value.parse::<u64>().unwrap());
    let (mut random, edits) = (StdRng::seed_from_u64(setting("TENURE_SEED", 0)), setting("TENURE_CASES", 120));
    // Each entry has the names that it may have. It has several if it has exact copies, which nobody can tell apart.
    let (mut file, mut compared) = (Vec::<(&str, Vec<String>)>::new(), 0);
    for _ in 0..edits {
        let mut edited = file.clone();
        let from = random.random_range(0..file.len().max(1));
        let inserted = match random.random_range(0..4) {
            kind if kind == 0 || file.len() < 5 => Some(ENTRIES[random.random_range(0..ENTRIES.len())]),
            1 if file.len() < 8 => Some(file[from].0),
            kind => (kind == 2).then_some(edited.remove(from).0),
        };
        if let Some(entry) = inserted {
            edited.insert(random.random_range(0..=edited.len()), (entry, Vec::new()));
        }
        let crontab: String = edited.iter().map(|(entry, _)| format!("{entry}\n")).collect();
        let checked = check_as("shop", "--app shop", &crontab);
        if checked.code == 64 {
            continue;
        }
        let mut names = checked.all("name").into_iter();
        for jobs in edited.split_mut(|(entry, _)| entry.contains('=')) {
            let named: Vec<(&str, &str)> = jobs.iter().map(|(entry, _)| (*entry, names.next().unwrap())).collect();
            for (entry, before) in jobs {
                let now = named.iter().filter(|(other, _)| other == entry).map(|(_, name)| (*name).to_owned());
                let now: Vec<String> = now.collect();
                let is_kept = before.is_empty() || now.iter().any(|name| before.contains(name));
                assert!(is_kept, "{before:?} is {now:?} in\n{crontab}");
                compared += u64::from(!before.is_empty());
                *before = now;
            }
        }
        file = edited;
    }
    assert!(compared > edits / 4, "too many files were refused");
}

#[test]
fn prose_and_input_that_is_meant_get_no_warning() {
    let crontab =
        "# tenure jobs\n\n# tenure runs these lines\n@daily ./a 50\\% # or 60%\n@daily /usr/bin/psql shop%vacuum;\n";
    assert_eq!(check(crontab).said, [""; 0]);
}

#[test]
fn a_line_that_is_not_run_as_under_cron_gets_a_warning() {
    for (lines, jobs, expected) in [
        ("MAILTO=ops@example.com", 1, "start `tenure cron` with --on-failure CMD"),
        ("RANDOM_DELAY=10", 1, "is ignored"),
        ("TENURE_EVICTION=allow", 1, "in the environment of `tenure cron`"),
        ("TENURE_ACTIVE_ACTIVE=allow", 1, "in the environment of `tenure cron`"),
        ("TENURE_HOSTNAME=web1", 1, "in the environment of `tenure cron`"),
        ("TZ=Europe/Berlin", 1, "add CRON_TZ"),
        ("PATH=$PATH:/opt/bin", 1, "not expanded"),
        ("# tenure: old\n# @daily ./old", 1, "no job directly below"),
        ("0 22-2 * * * ./night", 2, "tenure reads the schedule as \"0 22-23,0-2 * * *"),
        ("0 0 * * fri-mon ./weekend", 2, "0 0 * * 5-6,0-1"),
        ("0 0 */2 * mon ./odd", 2, "Kubernetes"),
        ("@daily curl https://example.com/a%20b", 2, "write \\%"),
        ("@daily psql postgres://joe:a%40b@db1", 2, "write \\%"),
        ("@daily cat ${FILE%.gz}", 2, "write \\%"),
        ("@daily stat -c %s file", 2, "write \\%"),
        ("@daily ./prune --above 90%", 2, "write \\%"),
        ("# tenure old", 1, "start it with `# tenure:`"),
        ("#Tenure --attempts 3", 1, "start it with `# tenure:`"),
        ("# tenure = old --on-failure 'echo a: b'\n# tenure: --attempts 2", 1, "start it with `# tenure:`"),
        ("## tenure: old", 1, "start it with `# tenure:`"),
        ("# tenrue: old", 1, "start it with `# tenure:`"),
        ("@daily ./report # tenure: old", 2, "Move it above the line"),
        ("LOGS=$HOME/logs", 1, "not expanded"),
    ] {
        let checked = check_as("shop", "--app shop", format!("MAILTO=\"\"\n{lines}\n@daily ./job\n"));
        assert!(
            matches!(&checked.said[..], [one] if one.starts_with("shop:2: ") && one.contains(expected)),
            "{:?}",
            checked.said
        );
        assert!(checked.code == 0 && checked.jobs.len() == jobs && !checked.all("name").contains(&"old"), "{lines}");
    }
}

#[test]
fn each_error_names_its_line_and_no_password() {
    let long = format!("@daily echo {}", "a".repeat(40_000));
    let cases = [
        ("17 * * * * root cd / && run-parts /etc/cron.hourly", "root is a user"),
        ("0 24 * * * ./job", "Use 0 to 23"),
        ("0 3 * * /usr/bin/mysql -phunter2", "it has 4 fields"),
        ("0 3 * * PGPASSWORD=hunter2 pg_dump", "it has 4 fields"),
        ("0 0 6 * * * ./job", "write \"0 6 * * *\""),
        ("0 30 1 * * MON ./job", "write \"30 1 * * mon\""),
        ("0 0 9 * * FRI#L ./job", "write \"0 9 * * fri#l\""),
        ("0 0 9 1 * +MON ./job", "write \"0 9 1 * +mon\""),
        ("0 0 9 ? * L ./job", "is Saturday in Quartz"),
        ("0 3 * * *", "has no command"),
        ("0 3 * * * -n ./job", "flags from other cron implementations"),
        ("export TOKEN=hunter2", "neither a variable nor a job"),
        ("TOKEN=\"hunter2", "quote"),
        ("CRON_TZ=Europe/Berlim", "no time zone"),
        ("CRON_TZ=UTC 0 3 * * * ./job", "a line of its own"),
        ("CRON_TZ=Asia/Shanghai # office time", "the comment after CRON_TZ"),
        ("CRON_TZ=UTC #office", "the comment after CRON_TZ"),
        ("# tenure: --atempts 3", "--atempts"),
        ("# tenure: --store redis://:hunter2@db", "--store"),
        ("# tenure: --max-hold soon", "write 500ms"),
        ("# tenure: --every 5m", "Leave out --every"),
        ("# tenure: -s", "a job always takes an exclusive lock"),
        ("# tenure: --slots 2", "a job always takes an exclusive lock"),
        ("# tenure: --slots 2 --resizable", "a job always takes an exclusive lock"),
        ("# tenure: -w 5m", "use --late"),
        ("# tenure: y\n# tenure: --late soon", "write 500ms"),
        ("# tenure: --ttl 5s\n# tenure: --ttl 6s\n@daily c", "multiple times"),
        ("# tenure: --attempts 0\n@daily a", "out of range"),
        ("# tenure: --ttl 0\n@daily b", "ttl"),
        ("# tenure: x\n@daily a\n# tenure: x\n@hourly b", "is also named \"x\""),
        ("TENURE_STORE=redis://:hunter2@a\nTENURE_STORE=redis://:hunter2@b", "a different store"),
        (&long, "longer than 32 KiB"),
    ];
    for cases in cases.chunks(12) {
        let checked = check(cases.iter().map(|(lines, _)| format!("{lines}\n\n")).collect::<String>());
        assert_eq!((checked.code, checked.said.len()), (64, cases.len() + 1), "{:#?}", checked.said);
        let mut line = 0;
        for ((lines, expected), said) in cases.iter().zip(&checked.said) {
            line += lines.lines().count();
            assert!(said.starts_with(&format!("shop:{line}: ")) && said.contains(expected), "{said}");
            assert!(!said.contains("hunter2"), "{said}");
            line += 1;
        }
    }
    assert!(check(b"@daily echo caf\xe9").said[0].starts_with("shop:1: the line is not UTF-8"));
    assert!(check(b"\xff\xfe@\0d\0").said[0].contains("UTF-16"));
}

#[test]
fn check_reports_a_store_in_the_file_with_which_the_daemon_does_not_start() {
    for (url, options, expected_code, says) in [
        ("reddis://:hunter2@127.0.0.1:1", "", 64, "no store has"),
        ("redis://:hunter2@127.0.0.1:1?prefx=a", "", 64, "prefx"),
        ("memory:", "", 64, "provides no mutual exclusion"),
        ("", "", 64, "TENURE_STORE is empty"),
        ("sqlite:a.db", "--store sqlite:b.db", 64, "Remove one of them"),
        // An image may be checked before its secrets and volumes are mounted.
        ("redis://127.0.0.1:1?password_file=hunter2", "", 0, "password_file"),
        ("sqlite:missing/a.db", "", 0, "missing"),
        ("sqlite:a.db?create=false", "", 0, "a.db"),
        ("sqlite:.", "", 0, "is a "),
    ] {
        let store = Store::sqlite();
        fs::write(store.path("shop"), format!("TENURE_STORE={url}\n@yearly true")).unwrap();
        let [checked, started] = ["cron --check", "cron"].map(|line| {
            let mut command = store.line(&format!("{line} shop {options}"));
            let output = command.env_remove("TENURE_STORE").env("XDG_CONFIG_HOME", store.dir.path()).output().unwrap();
            let said = text(&output.stderr);
            assert!(said.contains(says) && !said.contains("hunter2"), "{line} with {url}: {said}");
            code(output.status)
        });
        assert!(checked == expected_code && started != 0, "{url}: {checked}, {started}");
    }
}

#[test]
fn an_option_may_depend_on_the_comment_line_above() {
    let checked = check("# tenure: a --ttl 5m\n# tenure: --grace 1m\n@daily true");
    assert_eq!(checked.code, 0, "{:?}", checked.said);
}

#[test]
fn check_accepts_a_valid_store_without_opening_it() {
    for url in ["redis://127.0.0.1:1", "sqlite:a.db", "sqlite:missing/a.db?create=all"] {
        let store = Store::at(url.to_owned());
        fs::write(store.path("shop"), format!("TENURE_STORE={url}\n@yearly true")).unwrap();
        let output = store.line("cron --check shop").output().unwrap();
        assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");
        assert_eq!(fs::read_dir(store.dir.path()).unwrap().count(), 1);
    }
}

/// The limit is on CPU time, which does not depend on the machine's load. A quadratic parser needs minutes.
#[test]
fn a_comment_of_thousands_of_lines_is_not_parsed_again_for_each_line() {
    let store = Store::sqlite();
    // These two flags override each other, so they may repeat.
    let comment = "# tenure: -sx\n".repeat(3_000);
    fs::write(store.path("shop"), format!("# tenure: long\n{comment}@daily true")).unwrap();
    let output = store.shell("ulimit -t 30; tenure cron --check shop");
    assert!(text(&output.stdout).contains(" long "), "{output:?}");
}

#[test]
fn a_file_over_one_mebibyte_is_refused_without_reading_all_of_it() {
    let padded = |bytes: usize| format!("@daily ./job\n#{}", "-".repeat(bytes - 14));
    assert_eq!([check(padded(1 << 20)).code, check(padded((1 << 20) + 1)).code], [0, 64]);
    let output = Store::sqlite().output(&["cron", "/dev/zero"]);
    assert!(text(&output.stderr).contains("larger than 1 MiB"), "{output:?}");
}

#[test]
fn the_page_shows_what_check_prints() {
    let blocks: Vec<&str> = include_str!("../../../../docs/cron.md").split("```text\n").skip(1).collect();
    let [crontab, shown] = [0, 1].map(|index| blocks[index].split("```").next().unwrap());
    let (store, mut clock) = (Store::sqlite(), Clock::new());
    clock.set(
        "2026-03-27T11:05:00Z".parse::<Timestamp>().unwrap().as_microsecond() - Timestamp::now().as_microsecond(),
        0.0,
    );
    fs::write(store.path("crontab"), crontab).unwrap();
    let output = store.line("cron --check crontab").envs(clock.environment()).output().unwrap();
    assert_eq!(format!("$ tenure cron --check crontab\n{}{}", text(&output.stderr), text(&output.stdout)), shown);
}

#[test]
fn the_machines_zone_is_stored_by_its_real_name() {
    let script = r#"
        echo '@daily true' > shop; Z=/usr/share/zoneinfo
        zone() { "$TENURE" cron --check shop "$@" 2>&1 | grep -o -E 'in [A-Za-z/]+  |cannot find|not a time zone' | sed 's/ *$//'; }
        unset TZ; mount -t tmpfs none /etc
        zone
        ln -s $Z/Asia/Tokyo /etc/localtime; zone; TZ=:$Z/Asia/Seoul zone; TZ=Asia/Seoul zone --tz localtime; TZ=CET-1 zone
        rm /etc/localtime; cp $Z/Europe/Berlin /etc/localtime; echo Etc/UTC > /etc/timezone; zone
        echo Europe/Berlin > /etc/timezone; zone"#;
    with_mounts(script, |output| {
        let expected =
            "in UTC\nin Asia/Tokyo\nin Asia/Seoul\nin Asia/Tokyo\nnot a time zone\ncannot find\nin Europe/Berlin\n";
        assert_eq!(text(&output.stdout), expected, "{output:?}");
    });
}

/// A container that mounts its host's `/etc/localtime` has such a zone.
#[test]
fn a_run_in_localtime_works_with_a_warning_if_the_zone_has_no_name() {
    let script = r#"
        mount -t tmpfs none /etc; cp /usr/share/zoneinfo/Europe/Berlin /etc/localtime
        mount -t tmpfs none /usr/share/zoneinfo; ln -s /etc/localtime /usr/share/zoneinfo/localtime
        "$TENURE" run --every 1d --tz localtime x -- echo ran"#;
    with_mounts(script, |output| {
        assert_eq!(text(&output.stdout), "ran\n", "{output:?}");
        assert!(text(&output.stderr).contains("the zone localtime"), "{output:?}");
    });
}
