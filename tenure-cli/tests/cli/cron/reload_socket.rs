//! Two daemons with the same TENURE_RELOAD_SOCKET.

use std::process::Command;

use rustix::process::Signal;

use super::{Daemon, write};
use crate::support::{Store, text};

fn in_service(store: &Store, line: &str) -> Command {
    let mut command = store.line(line);
    command.env("TENURE_RELOAD_SOCKET", store.path("reload"));
    command
}

#[test]
fn a_second_daemon_warns_and_runs_its_jobs_without_taking_the_socket() {
    let store = Store::sqlite();
    write(&store, "@yearly true");
    std::fs::write(store.path("blog"), "# tenure: x\n@every 1s echo ran").unwrap();
    let first = Daemon::of(&store, "first", in_service(&store, "cron shop"));
    first.wait_for("scheduling");
    let second = Daemon::of(&store, "second", in_service(&store, "cron blog"));
    second.wait_for("x: ran");

    write(&store, "broken");
    let output = in_service(&store, "cron --reload").output().unwrap();
    assert!(text(&output.stderr).contains("kept the old jobs: shop:1: "), "{output:?}");
    second.wait_for("another process listens there");
    first.wait_for("kept the old jobs");
    assert!(!first.stderr().contains("reloaded"), "the second daemon's start is no request to reload");
}

#[test]
fn a_daemon_that_is_stopping_leaves_the_socket_to_its_successor() {
    let store = Store::sqlite();
    write(&store, "# tenure: x\n@every 1s echo began; exec sleep 3600");
    let old = Daemon::of(&store, "old", in_service(&store, "cron shop --grace 1h"));
    old.wait_for("x: began");
    old.signal(Signal::TERM);
    old.wait_for("stopping");

    let new = Daemon::of(&store, "new", in_service(&store, "cron shop"));
    new.wait_for("scheduling");
    assert!(!new.stderr().contains("cannot listen"));
    assert!(in_service(&store, "cron --reload").status().unwrap().success());
}
