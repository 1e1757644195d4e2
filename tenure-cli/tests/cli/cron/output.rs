//! The daemon's output reaches a slow reader whole, or the daemon says that it hasn't.

use std::fs::File;
use std::io::{PipeReader, Read, pipe};
use std::process::Command;
use std::time::Duration;

use rustix::process::Signal;

use super::{read, write};
use crate::support::{Running, Store, eventually, text, wait_for_file};

const LOST: &str = "job output is";

/// A daemon whose only job prints `count` lines of `width` digits, once.
fn talking_daemon(store: &Store, options: &str, count: usize, width: usize) -> Command {
    store.script("talk", &format!("mkdir began 2>/dev/null || exit 0; seq -f %0{width}g {count}; touch ended"));
    write(store, "# tenure: talk\n@every 1s ./talk\n");
    let mut command = store.line(&format!("cron -q {options} shop"));
    command.stderr(File::create(store.path("log")).unwrap());
    command
}

/// Takes the command, which has a copy of the pipe.
fn start(mut command: Command) -> Running {
    Running::start(&mut command)
}

/// Reads a page after each pause until the pipe is closed, and calls `after_read`.
fn read_slowly(mut reader: PipeReader, pause: Duration, mut after_read: impl FnMut(usize)) -> String {
    let mut received = Vec::new();
    loop {
        std::thread::sleep(pause);
        let mut page = [0; 4096];
        let count = reader.read(&mut page).unwrap();
        if count == 0 {
            return text(&received);
        }
        received.extend(&page[..count]);
        after_read(received.len());
    }
}

#[test]
fn a_slow_reader_gets_every_line_at_shutdown_even_from_a_non_blocking_pipe() {
    let store = Store::sqlite();
    let (reader, writer) = pipe().unwrap();
    rustix::io::ioctl_fionbio(&writer, true).unwrap();
    let mut command = talking_daemon(&store, "--grace 1h", 1_400, 100);
    command.stdout(writer);
    let daemon = start(command);

    wait_for_file(&store.path("began"));
    let mut has_stopped_it = false;
    let received = read_slowly(reader, Duration::from_millis(200), |_| {
        if !has_stopped_it && store.path("ended").exists() {
            daemon.signal(Signal::TERM);
            has_stopped_it = true;
        }
    });
    assert_eq!((received.lines().count(), daemon.code()), (1_400, 0));
    assert!(!read(&store, "log").contains(LOST));
}

#[test]
fn output_that_is_unread_after_the_grace_period_is_reported() {
    let store = Store::sqlite();
    let (_unread, writer) = pipe().unwrap();
    let daemon = Running::start(talking_daemon(&store, "--grace 1s", 1_000, 100).stdout(writer));
    wait_for_file(&store.path("ended"));
    daemon.signal(Signal::TERM);
    assert_eq!(daemon.code(), 0);
    assert!(read(&store, "log").contains("the last job output is lost"), "{}", read(&store, "log"));
}

#[test]
#[cfg(target_os = "linux")]
fn a_full_disk_is_reported_once() {
    let store = Store::sqlite();
    let full = File::options().write(true).open("/dev/full").unwrap();
    let daemon = Running::start(talking_daemon(&store, "--grace 1h", 1_000, 100).stdout(full));
    eventually("it is reported", || read(&store, "log").contains("No space left"));
    wait_for_file(&store.path("ended"));
    daemon.signal(Signal::TERM);
    assert_eq!((daemon.code(), read(&store, "log").matches(LOST).count()), (0, 1));
}

#[test]
fn lines_stay_whole_when_both_streams_are_one_pipe() {
    const BYTES: usize = 30 * 20_000;
    let store = Store::sqlite();
    let (reader, writer) = pipe().unwrap();
    let mut command = talking_daemon(&store, "--json", 30, 20_000);
    command.stdout(writer.try_clone().unwrap()).stderr(writer);
    let daemon = start(command);

    wait_for_file(&store.path("began"));
    let mut has_stopped_it = false;
    let received = read_slowly(reader, Duration::from_millis(5), |total| {
        if total < BYTES {
            daemon.signal(Signal::HUP);
        } else if !std::mem::replace(&mut has_stopped_it, true) {
            daemon.signal(Signal::TERM);
        }
    });
    let events: Vec<serde_json::Value> = received.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let count = |name: &str| events.iter().filter(|event| event["event"] == name).count();
    assert!(count("output") == 30 && count("reloaded") > 0);
}

#[test]
fn a_failed_check_keeps_its_exit_code_if_stdout_is_closed() {
    let store = Store::sqlite();
    write(&store, "# tenure: ship-$HOSTNAME\n@daily ./ship\n");
    let (_, closed) = pipe().unwrap();
    assert_eq!(Running::start(store.line("cron --check shop").stdout(closed)).code(), 64);
}
