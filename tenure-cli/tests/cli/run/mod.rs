//! `tenure run`: exit codes, waiting, and what the command finds.

mod descendants;
mod environment;
#[cfg(target_os = "linux")]
mod helpers;
mod killed;
mod late_reply;
mod loss;
mod signals;
mod terminal;

use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use crate::support::{Running, Store, arrange, code, eventually, number_in, text, through};
use serde_json::Value;

#[test]
fn the_exit_code_is_the_commands() {
    let store = Store::sqlite();
    let sh = |script: &str| store.code(&["run", "x", "--", "sh", "-c", script]);
    assert_eq!(sh("exit 0"), 0);
    assert_eq!(sh("exit 3"), 3);
    assert_eq!(sh("exit 255"), 255);
    assert_eq!(sh("kill -TERM $$"), 128 + 15);
    assert_eq!(sh("kill -KILL $$"), 128 + 9);
    assert_eq!(sh("kill -SEGV $$"), 128 + 11);
}

#[test]
fn a_command_that_cannot_start_exits_with_126_or_127() {
    let store = Store::sqlite();
    let output = store.output(&["run", "x", "--", "no-such-command"]);
    assert_eq!(code(output.status), 127);
    assert_eq!(text(&output.stderr), "tenure: cannot run no-such-command: No such file or directory\n");
    assert_eq!(store.code(&["run", "x", "--", "/etc/passwd"]), 126);
    assert_eq!(store.counts("x"), (0, 0), "and the lock is released");
}

#[test]
fn invalid_arguments_exit_with_64_and_a_broken_store_with_69() {
    let store = Store::sqlite();
    assert_eq!(store.code(&["run", "x"]), 64);
    assert_eq!(store.code(&["run", "--wait", "soon", "x", "--", "true"]), 64);
    assert_eq!(store.code(&["run", "--grace", "20s", "x", "--", "true"]), 64);
    assert_eq!(store.code(&["run", "", "--", "true"]), 64);
    assert_eq!(store.code(&["--store", "carrier-pigeon:", "ls"]), 64);
    std::fs::write(store.path("damaged.db"), [7; 10_000]).unwrap();
    let damaged = format!("sqlite:{}", store.path("damaged.db").display());
    let output = store.output(&["--store", &damaged, "run", "x", "--", "true"]);
    assert_eq!(code(output.status), 69, "{output:?}");
    assert!(text(&output.stderr).starts_with("tenure: "), "{output:?}");
}

#[test]
fn a_busy_lock_exits_with_75_or_the_chosen_code() {
    let store = Store::sqlite();
    let _holder = store.hold(&["x", "--purpose", "to be in the way"]);
    let run = |options: &[&str]| {
        let start = Instant::now();
        let output = store.output(&[&["run", "x"], options, &["--", "touch", "/nonexistent"]].concat());
        (code(output.status), start.elapsed(), text(&output.stderr))
    };
    let (code, _, said) = run(&["-n"]);
    assert_eq!(code, 75);
    assert!(said.contains("x is busy") && said.contains("(to be in the way)"), "{said}");

    let (code, time, _) = run(&["-w", "400ms"]);
    assert_eq!(code, 75);
    assert!(time >= Duration::from_millis(400), "{time:?}");
    assert_eq!(store.counts("x"), (1, 0), "it is no longer queued");

    let (code, _, said) = run(&["-n", "-E", "0", "-q"]);
    assert_eq!((code, said.as_str()), (0, ""));
}

#[test]
fn a_duration_that_is_too_long_is_refused() {
    let store = Store::sqlite();
    for option in ["--wait", "--ttl", "--max-hold", "--grace"] {
        let output = store.output(&["run", option, "1e19", "x", "--", "echo", "ran"]);
        assert_eq!((code(output.status), text(&output.stdout).as_str()), (64, ""), "{option}: {output:?}");
        assert!(text(&output.stderr).contains("the maximum is 36500d"), "{option}: {output:?}");
    }
    assert_eq!(store.code(&["run", "--max-hold", "36500d", "-w", "36500d", "x", "--", "true"]), 0);
}

#[test]
fn a_waiter_gets_the_lock_when_it_is_released() {
    let store = Store::sqlite();
    let holder = store.hold(&["x", "--ttl", "1h"]);
    let waiter = store.start(&["run", "--ttl", "1h", "x", "--", "sh", "-c", "date +%s%N; echo $TENURE_DEADLINE"]);
    eventually("it waits", || store.counts("x") == (1, 1));
    let signalled = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    holder.signal(rustix::process::Signal::TERM);
    assert_eq!(holder.code(), 128 + 15);
    let output = waiter.output();
    assert_eq!(code(output.status), 0);
    let said = text(&output.stdout);
    let (ran, deadline) = said.trim().split_once('\n').unwrap();
    let ran = Duration::from_nanos(ran.parse().unwrap());
    assert!(ran > signalled, "it ran at {ran:?}, and the holder was signalled at {signalled:?}");
    let left = Duration::from_millis(deadline.parse().unwrap()) - signalled;
    assert!(left > Duration::from_secs(56 * 60), "it begins with the whole of its ttl, not with {left:?}");
}

#[test]
fn readers_share_and_slots_are_counted() {
    let store = Store::sqlite();
    let reader = store.hold(&["-s", "data"]);
    assert_eq!(store.code(&["run", "-n", "-s", "data", "--", "true"]), 0);
    assert_eq!(store.code(&["run", "-n", "data", "--", "true"]), 75);
    assert_eq!(store.code(&["run", "-n", "--slots", "2", "data", "--", "true"]), 64, "it is no semaphore now");
    drop(reader);

    let _slots = [store.hold(&["--slots", "2", "crawl"]), store.hold(&["--slots", "2", "crawl", "--quiet"])];
    assert_eq!(store.code(&["run", "-n", "--slots", "2", "crawl", "--", "true"]), 75);
    assert_eq!(store.code(&["run", "-n", "--slots", "3", "crawl", "--", "true"]), 64);
}

#[test]
fn the_commands_input_and_output_pass_through() {
    let store = Store::sqlite();
    let mut command = store.tenure(&["run", "x", "--", "cat"]);
    let mut running = Running::start(command.stdin(Stdio::piped()).stdout(Stdio::piped()));
    let mut input = running.child().stdin.take().unwrap();
    let data: Vec<u8> = (0..1_000_000_u32).map(|n| n as u8).collect();
    let sent = data.clone();
    let feeder = std::thread::spawn(move || std::io::Write::write_all(&mut input, &sent));
    let output = running.output();
    feeder.join().unwrap().unwrap();
    assert_eq!(code(output.status), 0);
    assert!(output.stdout == data, "every byte comes out as it went in");
}

#[test]
fn a_nested_run_shows_its_own_lock() {
    let store = Store::sqlite();
    let tenure = env!("CARGO_BIN_EXE_tenure");
    let show = "echo $TENURE_NAME $TENURE_FENCE $TENURE_DEADLINE $TENURE_OWNER";
    let script = format!("{show}; '{tenure}' run inner --ttl 1h -- sh -c '{show}'; {show}");
    let output = store.output(&["run", "outer", "--", "sh", "-c", &script]);
    let lines: Vec<String> = text(&output.stdout).lines().map(ToOwned::to_owned).collect();
    let [before, inner, after] = lines.as_slice() else { panic!("{output:?}") };
    assert_eq!(before, after);
    let fields: Vec<&str> = inner.split(' ').collect();
    let [name, fence, deadline, owner] = fields.as_slice() else { panic!("{inner}") };
    assert_eq!(*name, "inner");
    assert!(before.starts_with("outer ") && !before.contains(fence), "{before} and {inner}");
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().as_millis() as i64;
    let left = deadline.parse::<i64>().unwrap() - now;
    assert!((1_800_000..=3_600_000).contains(&left), "{left} ms of an hour are left");
    assert!(owner.contains(':'), "{owner} names host and process");
}

#[test]
fn a_command_that_holds_too_long_is_ended() {
    let store = Store::sqlite();
    let start = Instant::now();
    let tenure =
        store.tenure(&["run", "--max-hold", "300ms", "--grace", "200ms", "x", "--", "sh", "-c", "sleep 3600 & wait"]);
    // The command inherits this, so it ignores TERM however slowly it starts.
    let mut command = through(&["env", "--ignore-signal=TERM"], &tenure);
    assert_eq!(Running::start(command.stdin(Stdio::null()).stderr(Stdio::piped())).code(), 124);
    assert!(start.elapsed() >= Duration::from_millis(500), "{:?}", start.elapsed());
    assert_eq!(store.counts("x"), (0, 0), "and the lock is released");
}

#[test]
fn with_json_events_are_json_lines() {
    let store = Store::sqlite();
    let output = store.output(&["run", "--json", "x", "--", "true"]);
    let events: Vec<Value> = text(&output.stderr).lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let names: Vec<&str> = events.iter().map(|event| event["event"].as_str().unwrap()).collect();
    assert_eq!(names, ["store", "acquired", "released"]);
    assert_eq!(events[0]["store_from"], "TENURE_STORE");
    assert!(events[1]["fence"].as_u64() > Some(0) && events[1]["deadline_ms"].is_u64(), "{events:?}");
    assert_eq!(events[2]["was_held"], true);
    assert_eq!(text(&store.output(&["run", "x", "--", "true"]).stderr), "", "nothing to say by default");
    assert!(text(&store.output(&["run", "-v", "x", "--", "true"]).stderr).contains("acquired x with fence"));
}

#[test]
fn the_local_store_is_in_the_users_state_folder() {
    let store = Store::sqlite();
    let state = store.path("state");
    let tenure = |args: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_tenure"));
        command
            .args(args)
            .env("TENURE_STORE", "local")
            .env("XDG_STATE_HOME", &state)
            .env("XDG_CONFIG_HOME", &state)
            .output()
            .unwrap()
    };
    assert_eq!(text(&tenure(&["ls", "--json"]).stdout), "[]\n");
    assert!(!state.exists(), "reading creates no file");
    assert_eq!(code(tenure(&["run", "x", "--", "true"]).status), 0);
    let mode = |path| std::fs::metadata(state.join(path)).unwrap().permissions().mode() & 0o777;
    assert_eq!(mode("tenure"), 0o700);
    assert_eq!(mode("tenure/locks.db"), 0o600);
}

#[test]
fn a_command_continues_when_stderr_is_closed() {
    let store = Store::sqlite();
    let go = store.path("go");
    let script = format!("while [ ! -e '{}' ]; do sleep 0.01; done; exit 6", go.display());
    let args = ["run", "-v", "x", "--", "sh", "-c", &script];
    let mut running = Running::start(store.tenure(&args).stderr(Stdio::piped()));
    eventually("it holds", || store.counts("x").0 == 1);
    drop(running.child().stderr.take());
    std::fs::write(&go, "").unwrap();
    assert_eq!(running.code(), 6);
    assert_eq!(store.counts("x"), (0, 0), "and the lock is released");
}

#[test]
fn the_next_command_starts_when_the_ttl_of_a_killed_one_ends() {
    for new_store in [Store::sqlite, Store::redis] {
        let (store, holder) = arrange("the command begins within its ttl", |ttl| {
            let store = new_store();
            // With this option, its watchdog doesn't release the lock.
            let mut command = store.line(&format!("run --ttl {ttl}s --on-lost warn x -- sh -c"));
            let mut holder =
                Running::start(command.arg("echo $TENURE_DEADLINE > deadline; touch begun; exec sleep 3600"));
            holder.runs_until("it has begun", || store.path("begun").exists())?;
            Some((store, holder))
        });
        let waiter = store.start(&["run", "x", "--", "date", "+%s%3N"]);
        drop(holder);
        let began: i64 = text(&waiter.output().stdout).trim().parse().unwrap();
        let deadline = number_in(&store.path("deadline"));
        assert!(began >= deadline, "it began {} ms before the hold ended", deadline - began);
    }
}

#[test]
fn an_exit_code_above_128_is_no_signal() {
    let store = Store::sqlite();
    let _holder = store.hold(&["busy"]);
    for code in [129, 130, 143] {
        let status = store.output(&["run", "x", "--", "sh", "-c", &format!("exit {code}")]).status;
        assert_eq!(status.code(), Some(code), "git exits with 129 for an invalid option");
        let status = store.output(&["run", "-n", "-E", &code.to_string(), "busy", "--", "true"]).status;
        assert_eq!(status.code(), Some(code));
    }
}

#[test]
fn the_options_of_flock_work() {
    let store = Store::sqlite();
    let _reader = store.hold(&["-s", "x"]);
    for (options, expected) in [
        ("-x --nonblock", 75),
        ("-s -e --nb", 75),
        ("--exclusive --timeout 0 --conflict-exit-code 1", 1),
        ("-x -s -n -o -F", 7),
        ("--shared --close --no-fork --verbose", 7),
        ("-u", 64),
    ] {
        let mut command = store.tenure(&["run"]);
        command.args(options.split(' ')).args(["x", "-c", "true && exit 7"]).env_remove("SHELL");
        let output = command.output().unwrap();
        assert_eq!(code(output.status), expected, "{options}: {output:?}");
    }
    let output = store.tenure(&["run", "y", "--command", "a b"]).env("SHELL", "echo").output().unwrap();
    assert_eq!(text(&output.stdout), "-c a b\n");
    assert_eq!(store.code(&["run", "y", "-c", "true", "--", "true"]), 64);
}

#[test]
fn a_setting_that_names_no_store_is_reported_despite_quiet() {
    let store = Store::sqlite();
    let said = |setup: &str| {
        let home = "unset TENURE_STORE; export XDG_CONFIG_HOME=$PWD XDG_STATE_HOME=$PWD; mkdir -p tenure";
        text(&store.shell(&format!("{home}; {setup}; tenure run -q x -- true")).stderr)
    };
    for (setup, cause) in
        [("touch tenure/config.toml", "config.toml"), ("ln -sf nothing tenure/config.toml", "config.toml")]
    {
        let said = said(setup);
        assert!(said.matches("no store is configured").count() == 1 && said.contains(cause), "{setup}: {said}");
    }
}
