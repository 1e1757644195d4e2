//! A Redis that can evict locks, is one of several masters, or has just restarted.

use std::process::{Command, Output, Stdio};

use testkit::{Handling, RedisProxy};

use crate::support::{Running, code, eventually, tenure, text};

fn cache() -> testkit::Redis {
    testkit::Redis::start_with(&["--maxmemory", "256mb", "--maxmemory-policy", "volatile-lru"])
}

/// Runs a command that would keep running if it didn't fail.
fn ended(command: &mut Command) -> Output {
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    eventually("it ends", || child.try_wait().unwrap().is_some());
    child.wait_with_output().unwrap()
}

#[test]
fn everything_that_locks_fails_when_it_starts() {
    let server = cache();
    for args in [
        &["run", "a", "--", "true"][..],
        &["acquire", "a", "--for", "1m"],
        &["lead", "a", "--", "true"],
        // This slot is too late to run, so the lock isn't needed.
        &["run", "--every", "12h", "--late", "1ms", "job", "--", "true"],
    ] {
        let output = ended(&mut tenure(&server.url(), args));
        assert!(
            code(output.status) == 64 && text(&output.stderr).contains("TENURE_EVICTION=allow"),
            "{args:?}: {output:?}"
        );
    }
    assert_eq!(code(ended(&mut tenure(&server.url(), &["ls"])).status), 0);
}

#[test]
fn a_daemon_says_so_long_before_its_first_slot() {
    let server = cache();
    let crontab = server.dir().join("yearly");
    std::fs::write(&crontab, "# tenure: yearly\n0 0 1 1 * true\n").unwrap();
    let mut command = tenure(&server.url(), &["cron", crontab.to_str().unwrap()]);
    Running::start(command.stderr(Stdio::piped())).wait_for_message("TENURE_EVICTION=allow");
}

#[test]
fn the_variable_allows_eviction_unless_the_url_refuses_it() {
    let server = cache();
    for (options, value, expected) in
        [("", "allow", 0), ("", "", 64), ("", "yes", 64), ("?eviction=refuse", "allow", 64), ("?eviction=allow", "", 0)]
    {
        let mut command = tenure(&format!("{}{options}", server.url()), &["run", "a", "--", "true"]);
        let output = ended(command.env("TENURE_EVICTION", value));
        assert_eq!(code(output.status), expected, "{options} {value}: {output:?}");
    }
}

#[test]
fn a_repeated_release_succeeds_and_that_of_a_lost_lease_reports_the_loss() {
    let server = cache();
    let acquire = |name: &str| {
        let output = ended(tenure(&server.url(), &["acquire", name, "--for", "1h"]).env("TENURE_EVICTION", "allow"));
        assert!(output.status.success(), "{output:?}");
        text(&output.stdout)
    };
    let (released, lost) = (acquire("released"), acquire("lost"));
    server.command(&["DEL", "tenure:{lost}"]);

    for (ticket, expected) in [(&released, 0), (&released, 0), (&lost, 76)] {
        let output = ended(tenure(&server.url(), &["release"]).env("TENURE_TICKET", ticket.trim()));
        assert_eq!(code(output.status), expected, "{output:?}");
    }
}

#[test]
fn the_variable_allows_an_active_active_server_unless_the_url_refuses_it() {
    let server = testkit::Redis::start();
    let proxy = RedisProxy::to(server.port());
    proxy.handle(|words| {
        if words == ["INFO", "replication"] { Handling::Answer("role:active-replica") } else { Handling::Forward }
    });
    for (options, value, expected) in
        [("", "allow", 0), ("", "", 64), ("", "yes", 64), ("?active_active=refuse", "allow", 64)]
    {
        let mut command = tenure(&format!("{}{options}", proxy.url()), &["run", "a", "--", "true"]);
        let output = ended(command.env("TENURE_ACTIVE_ACTIVE", value));
        assert_eq!(code(output.status), expected, "{options} {value}: {output:?}");
    }
}

#[cfg(target_os = "linux")]
#[test]
fn a_candidate_whose_grant_is_held_back_is_not_led_by_itself() {
    let server = testkit::Redis::start_with(&["--bind", "127.0.0.1", "127.0.0.2"]);
    let url = server.url().replace("127.0.0.1", "127.0.0.2");
    // The program ends its own `tenure`.
    let output = ended(&mut tenure(&url, &["lead", "x", "--", "sh", "-c", "kill ${TENURE_OWNER##*:}; exec sleep 60"]));
    let said = text(&output.stderr);
    assert!(said.contains("leading x") && !said.contains("standing by"), "{said}");
}
