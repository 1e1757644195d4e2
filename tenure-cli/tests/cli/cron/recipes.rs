//! The manual's advice for dispatchers, pings and lines that return works as it is written.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::sync::mpsc::{Receiver, channel};

use serde_json::Value;

use super::alerts::run_earlier;
use super::{Daemon, read, wait_for_lines, write};
use crate::support::{Store, eventually, text};

/// The command of the page's crontab line that contains that text.
fn command_of(page: &str, part: &str) -> String {
    let line = page.lines().find(|line| line.contains(" * * * ") && line.contains(part)).expect(part);
    line.split_whitespace().skip(5).collect::<Vec<_>>().join(" ")
}

fn dispatcher() -> String {
    command_of(include_str!("../../../../docs/cron.md"), "schedule:run")
}

#[test]
fn check_warns_of_a_dispatcher_unless_it_runs_in_the_background_with_its_output_redirected() {
    let store = Store::sqlite();
    for (command, is_warned) in [
        ("cd /app && php artisan schedule:run >> /dev/null 2>&1", true),
        ("(cd /app; php artisan schedule:run)", true),
        ("docker exec app sh -c 'vendor/bin/crunz schedule:run'", true),
        ("php yii schedule/run", true),
        ("php bin/magento cron:run 2>&1 | grep -v Ran", true),
        ("php artisan schedule:run-report", false),
        ("php artisan schedule:run &", true),
        ("php artisan schedule:run 2>&1 &", true),
        ("php artisan schedule:run > log &", true),
        ("php artisan schedule:run 2>&1 > log &", true),
        ("php artisan schedule:run &> log &", true),
        ("cd /app > /dev/null 2>&1 && php artisan schedule:run &", true),
        ("php artisan schedule:run >log 2>errors &", false),
        ("php artisan schedule:run 1>>log 2>&1& # Laravel", false),
        (&dispatcher(), false),
    ] {
        write(&store, &format!("CRON_TZ=UTC\n* * * * * {command}"));
        let output = store.line("cron --check shop").output().unwrap();
        let said = text(&output.stderr);
        assert!(output.status.success(), "{output:?}");
        for part in ["shop:2: ", "End the line with `>> /dev/null 2>&1 &`", "`# tenure: shop/"] {
            assert_eq!(said.contains(part), is_warned, "{command}: {said}");
        }
    }
}

#[test]
fn a_dispatcher_in_the_background_goes_on_beside_its_long_tasks() {
    let store = Store::sqlite();
    let task = "while test -e shop -a ! -e end; do sleep 0.1; done; echo output; echo error >&2";
    store.script("php", &format!("echo $TENURE_SLOT >> began; {task}; echo >> ended"));
    let command = dispatcher().replace("/srv/shop", ".");
    write(&store, &format!("PATH=.:/usr/bin:/bin\n# tenure: x --keep-output\n@every 1s {command}"));
    let mut daemons = ["web1", "web2"].map(|machine| Daemon::of(&store, machine, store.line("cron shop")));
    wait_for_lines(&store, "began", 3);
    for daemon in &mut daemons {
        daemon.stop();
    }
    assert_eq!(read(&store, "ended"), "");
    let began = read(&store, "began");
    let mut slots: Vec<&str> = began.lines().collect();
    slots.sort_unstable();
    assert!(slots.is_sorted_by(|one, next| one < next), "a slot has begun twice: {began}");
    fs::write(store.path("end"), "").unwrap();
    wait_for_lines(&store, "ended", slots.len());
}

/// A server on loopback that answers each request with that status. Returns its URL and the first line of each request.
fn serve_pings(status: &'static str) -> (String, Receiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let (sender, requests) = channel();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            let _ = sender.send(head.first().cloned().unwrap_or_default());
            let _ = write!(stream, "HTTP/1.1 {status}\r\nContent-Length: 0\r\n\r\n");
        }
    });
    (url, requests)
}

#[test]
fn only_a_success_sends_the_ping_and_a_failed_ping_does_not_fail_the_job() {
    const SERVICE: &str = "https://ping.example.com";
    let command = command_of(include_str!("../../../../docs/job-commands.md"), SERVICE);
    for (work, status, pings, end) in [
        ("true", "200 OK", 1, "x succeeded"),
        ("exit 3", "200 OK", 0, "exit code 3"),
        ("true", "404 Not Found", 1, "x succeeded"),
    ] {
        let store = Store::sqlite();
        let (url, requests) = serve_pings(status);
        store.script("report.sh", work);
        run_earlier(&store, 1);
        let line = command.replace(SERVICE, &url);
        let daemon = Daemon::start(&store, &format!("CRON_TZ=UTC\nno_proxy=*\n# tenure: x\n@every 366d {line}"));
        daemon.wait_for(end);
        assert_eq!(requests.try_iter().collect::<Vec<_>>(), vec!["GET /report HTTP/1.1"; pings], "{work}, {status}");
    }
}

#[test]
fn a_line_that_returns_logs_its_run_as_a_catch_up_unless_the_job_was_forgotten() {
    for is_forgotten in [false, true] {
        let store = Store::sqlite();
        run_earlier(&store, 1);
        if is_forgotten {
            assert_eq!(store.code(&["jobs", "forget", "x"]), 0);
        }
        write(&store, "CRON_TZ=UTC\n# tenure: x\n@every 366d true");
        let daemon = Daemon::of(&store, "web1", store.line("cron shop --json"));
        let starts = || -> Vec<Value> {
            let events =
                daemon.stderr().lines().filter_map(|line| serde_json::from_str(line).ok()).collect::<Vec<Value>>();
            events.into_iter().filter(|event| event["event"] == "run-started").collect()
        };
        if is_forgotten {
            // A slot that was due would come before the trigger.
            eventually("the job is stored", || text(&store.output(&["jobs"]).stdout).contains("every 366d"));
            store.output(&["jobs", "trigger", "x"]);
        }
        eventually("a run starts", || !starts().is_empty());
        let first = &starts()[0];
        assert_eq!(first["catch_up"], !is_forgotten, "{first}");
        assert_eq!(first["message"].as_str().unwrap().contains("as a catch-up"), !is_forgotten, "{first}");
    }
}
