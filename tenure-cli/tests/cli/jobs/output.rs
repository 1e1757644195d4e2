//! `--keep-output` stands between the command and its output, and must neither hide a failure nor hang.
//!
//! Tier: ci.

use std::fs::File;
use std::io::pipe;
use std::process::{Command, Stdio};

use rustix::process::Signal;

use super::{job, said};
use crate::support::{Running, Store, eventually, text};

fn run(store: &Store, options: &str, script: &str) -> Command {
    let mut command = store.line(&format!("run x --every 8783h --keep-output {options}"));
    command.arg(script);
    command
}

#[test]
#[cfg(target_os = "linux")]
fn output_that_cannot_be_written_fails_the_attempt_and_does_not_kill_the_command() {
    let store = Store::sqlite();
    let full = File::create("/dev/full").unwrap();
    let (code, said) = said(run(&store, "-c", "seq 100000 && touch done").stdout(full).output().unwrap());
    assert!(code == 71 && store.path("done").exists(), "{code} {said}");
    let job = job(&store);
    assert!(job["last_run"]["error"].as_str().unwrap().contains("No space left on device"), "{job}");
}

#[test]
#[cfg(target_os = "linux")]
fn output_that_is_lost_after_the_result_was_recorded_fails_the_run() {
    use std::io::Write;
    use std::os::fd::OwnedFd;
    use std::os::unix::net::UnixDatagram;

    // Once its reader is gone, a datagram socket fails with another error than a broken pipe.
    let (reader, full) = UnixDatagram::pair().unwrap();
    full.set_nonblocking(true).unwrap();
    let mut full = File::from(OwnedFd::from(full));
    while full.write_all(b"x").is_ok() {}

    let store = Store::sqlite();
    let mut running = Running::start(run(&store, "-c", "echo lost").stdout(full));
    eventually("the result is recorded", || job(&store)["last_run"]["result"] == "succeeded");
    drop(reader);

    eventually("it has ended", || running.child().try_wait().unwrap().is_some());
    assert_eq!(running.code(), 71);
}

#[test]
fn stdout_and_stderr_keep_their_order_in_a_common_file() {
    let store = Store::sqlite();
    let log = File::create(store.path("log")).unwrap();
    let mut command = run(&store, "-c", "for n in $(seq 500); do echo $n; echo $n >&2; done");
    assert!(command.stdout(log.try_clone().unwrap()).stderr(log).status().unwrap().success());
    let expected: String = (1..=500).map(|number| format!("{number}\n{number}\n")).collect();
    assert!(text(&std::fs::read(store.path("log")).unwrap()) == expected, "the lines are out of order");
}

#[test]
fn a_reader_that_has_stopped_does_not_keep_a_run_beyond_max_hold() {
    let (store, (_reader, stalled)) = (Store::sqlite(), pipe().unwrap());
    let mut running = Running::start(run(&store, "--max-hold 1s -c", "exec yes").stdout(stalled));
    eventually("it has ended", || running.child().try_wait().unwrap().is_some());
    assert_eq!(running.code(), 124);
}

#[test]
#[cfg(target_os = "linux")]
fn term_ends_the_wait_for_a_reader_that_has_stopped() {
    let (store, (_reader, stalled)) = (Store::sqlite(), pipe().unwrap());
    // One pipe cannot hold so many bytes, but two can.
    let mut running = Running::start(run(&store, "-c", "head -c 70000 /dev/zero").stdout(stalled));
    eventually("the command has ended", || job(&store)["last_run"]["result"] == "succeeded");
    eventually("it has ended", || {
        running.signal(Signal::TERM);
        running.child().try_wait().unwrap().is_some()
    });
    assert_eq!(running.code(), 143);
}

#[test]
#[cfg(target_os = "linux")]
fn a_reader_that_stalls_changes_neither_the_stored_end_nor_the_output() {
    let runs = [("", "the cause\n"), (">&2", "")].map(|(redirection, last_line)| {
        let (store, (reader, stalled)) = (Store::sqlite(), pipe().unwrap());
        let script = format!("yes | head -c 70000; sleep 0.3; yes | head -c 4000; echo the cause {redirection}; false");
        let running = Running::start(run(&store, "-c", &script).stdout(stalled).stderr(Stdio::null()));
        (store, reader, running, last_line)
    });
    for (store, reader, _running, last_line) in runs {
        let history = || text(&store.output(&["jobs", "history", "x"]).stdout);
        eventually("the output is stored", || history().contains("| y"));
        assert!(history().contains("| the cause"), "{}", history());
        assert!(std::io::read_to_string(reader).unwrap() == "y\n".repeat(37_000) + last_line, "output was lost");
    }
}

#[test]
fn what_a_command_leaves_behind_can_print_after_the_run_has_ended() {
    let store = Store::sqlite();
    store.script("server", "until [ -e go ] || [ ! -e server ]; do sleep 0.02; done; echo out; echo error >&2");
    let (stdout, stdout_writer) = pipe().unwrap();
    let (stderr, stderr_writer) = pipe().unwrap();
    let mut command = run(&store, "-q -c", "echo first; nohup ./server &");
    let running = Running::start(command.stdout(stdout_writer).stderr(stderr_writer));
    drop(command);
    assert_eq!(running.code(), 0);

    File::create(store.path("go")).unwrap();
    // These only end once the relays have exited too.
    assert_eq!([stdout, stderr].map(|pipe| std::io::read_to_string(pipe).unwrap()), ["first\nout\n", "error\n"]);
}

#[test]
#[cfg(target_os = "linux")]
fn a_relay_does_not_keep_an_outer_flock() {
    let store = Store::sqlite();
    store.script("server", "while [ -e server ]; do sleep 0.02; done");
    let tenure = env!("CARGO_BIN_EXE_tenure");
    let run = format!("'{tenure}' run x --every 8783h --keep-output -c './server 9>&- &'");
    assert!(store.shell(&format!("(flock 9 && {run}) 9> lock > log 2>&1")).status.success());
    assert!(store.shell("flock -w 60 lock true").status.success());
}
