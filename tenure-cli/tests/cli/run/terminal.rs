//! The terminal: foreground processes, Ctrl-C, Ctrl-Z and output.
//!
//! Tier: ci.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use crate::support::pty::Pty;
use crate::support::{Store, arrange, code, eventually, is_alive, number_in, wait_for_file};
use rustix::process::Signal;

/// `tenure` on a terminal.
fn on_terminal(store: &Store, args: &[&str]) -> Pty {
    Pty::start(&store.tenure(args))
}

/// A shell on a terminal, in which `tenure` can be called by that name.
fn shell(store: &Store, args: &[&str]) -> Pty {
    let tenure = store.tenure(&[]);
    let folder = Path::new(tenure.get_program()).parent().unwrap().to_owned();
    let path = format!("{}:{}", folder.display(), std::env::var("PATH").unwrap());
    let mut command = Command::new("bash");
    command.args(["--norc", "--noprofile"]).args(args).env("PATH", path).env("PS1", "$ ").env("TERM", "dumb");
    for (name, value) in tenure.get_envs() {
        value.map(|value| command.env(name, value));
    }
    Pty::start(&command)
}

#[test]
fn the_command_reads_from_the_terminal_and_ctrl_c_reaches_it() {
    let store = Store::sqlite();
    // Fields five and eight of that line are the process group and the foreground's.
    let script = "set -- $(cat /proc/$$/stat); [ $5 = $8 ] && echo foreground; read line; echo \"got <$line>\"; \
                  trap 'echo caught; exit 7' INT; echo ready; while :; do sleep 0.02; done";
    let mut pty = on_terminal(&store, &["run", "x", "--", "sh", "-c", script]);
    pty.expect("foreground");
    pty.type_in("hello\n");
    pty.expect("got <hello>");
    pty.expect("ready");
    pty.type_in("\x03");
    let (status, seen) = pty.wait();
    assert!(seen.contains("caught"), "{seen:?}");
    assert_eq!(code(status), 7, "{seen:?}");
}

#[test]
fn after_ctrl_c_the_lock_is_held_until_all_processes_have_ended() {
    let store = Store::sqlite();
    // `find` dies at once. Its child ignores the first Ctrl-C, and gets TERM for the second.
    let script = "trap 'echo first' INT; trap 'echo second; exit' TERM; echo ready; while :; do sleep 0.02; done";
    let mut pty =
        on_terminal(&store, &["run", "x", "--", "find", "/", "-maxdepth", "0", "-exec", "sh", "-c", script, ";"]);
    pty.expect("ready");
    pty.type_in("\x03");
    pty.expect("first");
    pty.expect("find has ended, but processes that it started have not");
    assert_eq!(store.counts("x").0, 1, "the child goes on");
    pty.type_in("\x03");
    pty.expect("second");
    assert_eq!(code(pty.wait().0), 130);
    assert_eq!(store.counts("x").0, 0);
}

#[test]
fn a_second_ctrl_c_ends_background_jobs_which_ignore_it() {
    let store = Store::sqlite();
    let file = store.path("job");
    let job = format!("sleep 60 & echo $! > {}", file.display());
    let plain = format!("{job}; echo ready; wait");
    let of_an_inner_run = format!("{} run y -- sh -c '{job}'; echo ready; read line", env!("CARGO_BIN_EXE_tenure"));
    // The first Ctrl-C is caught.
    let with_a_trap = format!("trap 'exit 130' INT; {job}; echo ready; while :; do sleep 0.02; done");
    for script in [plain, of_an_inner_run, with_a_trap] {
        let mut pty = on_terminal(&store, &["run", "x", "--", "sh", "-c", &script]);
        pty.expect("ready");
        // Right after the fork, the job does not ignore Ctrl-C yet.
        let stat = format!("/proc/{}/stat", number_in(&file));
        eventually("the job sleeps", || std::fs::read_to_string(&stat).unwrap().contains("(sleep) S"));
        pty.type_in("\x03");
        pty.expect("sh has ended, but processes that it started have not");
        pty.type_in("\x03");
        assert_eq!(code(pty.wait().0), 130);
    }
}

#[test]
fn ctrl_c_ends_the_shells_script_too() {
    let store = Store::sqlite();
    let mut pty = shell(&store, &["-c", "tenure run x -- sh -c 'echo ready; exec sleep 60'; echo went on"]);
    pty.expect("ready");
    pty.type_in("\x03");
    let (_, seen) = pty.wait();
    assert!(!seen.contains("went on"), "{seen:?}");
}

#[test]
fn ctrl_c_reaches_the_command_once_and_so_does_an_int_that_only_we_get() {
    let store = Store::sqlite();
    let script =
        "trap 'echo caught' INT; echo ready; read line < /dev/tty; kill -INT $PPID; sleep 0.3; read line < /dev/tty";
    let mut pty = on_terminal(&store, &["run", "x", "--", "bash", "-c", script]);
    pty.expect("ready");
    pty.expect_blocked("bash");
    pty.type_in("\x03");
    pty.expect("caught");
    std::thread::sleep(Duration::from_millis(300));
    assert_eq!(pty.seen().matches("caught").count(), 1);
    pty.type_in("go on\n");
    eventually("the command gets the second INT", || pty.seen().matches("caught").count() == 2);
    pty.type_in("end\n");
    assert!(pty.wait().0.success());
}

#[test]
fn ctrl_c_ends_what_started_us_though_the_command_succeeds() {
    let store = Store::sqlite();
    let command = "trap 'exit 0' INT; echo ready \\$0; while :; do sleep 0.02; done";
    let mut pty =
        shell(&store, &["-c", &format!("printf '1\n2\n' | xargs -o -n 1 tenure run x -- sh -c \"{command}\"")]);
    pty.expect("ready 1");
    pty.type_in("\x03");
    pty.expect("^C");
    let (_, seen) = pty.wait();
    assert!(!seen.contains("ready 2"), "{seen:?}");
}

#[test]
fn other_programs_of_the_job_may_use_the_terminal() {
    let store = Store::sqlite();
    let [began, go] = ["began", "go"].map(|name| store.path(name));
    let wait = |file: &Path| format!("while [ ! -e {} ]; do sleep 0.02; done", file.display());
    let other = format!("({}; stty -echo < /dev/tty && touch {}) &", wait(&began), go.display());
    let command = format!("tenure run x -- sh -c 'touch {}; {}'", began.display(), wait(&go));
    let (_, seen) = shell(&store, &["-c", &format!("{other} {command}; echo code $?")]).wait();
    assert!(seen.contains("code 0"), "{seen:?}");
}

#[test]
fn a_program_behind_a_pipe_may_use_the_terminal() {
    let store = Store::sqlite();
    let read = store.path("read");
    let command = format!("sh -c \"echo text; while [ ! -e '{}' ]; do sleep 0.02; done\"", read.display());
    let pager =
        format!("sh -c 'read text; read line < /dev/tty; echo \"paged <$line>\"; touch \"{}\"'", read.display());
    let mut pty = shell(&store, &["-i", "-c", &format!("tenure run x -- {command} | {pager}")]);
    pty.type_in("q\n");
    pty.expect("paged <q>");
    assert!(pty.wait().0.success());
}

#[test]
fn a_killed_command_leaves_the_terminals_settings_to_the_program_behind_its_pipe() {
    let store = Store::sqlite();
    let [began, go] = ["began", "go"].map(|name| store.path(name));
    let wait = |file: &Path| format!("while [ ! -e {} ]; do sleep 0.02; done", file.display());
    let command = format!("tenure run x -- sh -c 'touch {}; {}; kill -KILL $$'", began.display(), wait(&go));
    let pager = format!("({}; stty -echo < /dev/tty; touch {}; cat)", wait(&began), go.display());
    let (_, seen) = shell(&store, &["-c", &format!("{command} | {pager}; stty -a")]).wait();
    assert!(seen.contains(" -echo "), "{seen}");
}

#[test]
fn the_terminal_is_given_back() {
    let store = Store::sqlite();
    let mut pty = shell(&store, &["-c", "tenure run x -- true; read line; echo \"then <$line>\""]);
    pty.type_in("hello\n");
    let (status, seen) = pty.wait();
    assert!(status.success() && seen.contains("then <hello>"), "{seen:?}");
}

#[test]
fn a_command_whose_input_is_a_pipe_gets_the_terminal_when_it_asks() {
    let store = Store::sqlite();
    let script = "echo piped | tenure run x -- sh -c 'cat; read line < /dev/tty; echo \"got <$line>\"'; read line; echo \"then <$line>\"";
    let mut pty = shell(&store, &["-c", script]);
    pty.expect("piped");
    pty.type_in("one\n");
    pty.expect("got <one>");
    pty.type_in("two\n");
    let (_, seen) = pty.wait();
    assert!(seen.contains("then <two>"), "{seen:?}");
}

#[test]
fn ctrl_c_reaches_a_command_whose_input_is_a_pipe() {
    let store = Store::sqlite();
    let script =
        "echo | tenure run x -- sh -c 'trap \"echo caught; exit 7\" INT; echo ready; while :; do sleep 0.02; done'";
    let mut pty = shell(&store, &["-c", script]);
    pty.expect("ready");
    pty.type_in("\x03");
    pty.expect("caught");
    eventually("the lock is released", || store.counts("x") == (0, 0));
}

#[test]
fn ctrl_z_suspends_both_and_fg_continues_both() {
    let store = Store::sqlite();
    let mut pty = shell(&store, &["-i"]);
    pty.expect("$ ");
    pty.type_in("tenure run x -- cat\n");
    eventually("it holds", || store.counts("x").0 == 1);
    pty.type_in("one\n");
    pty.expect("one\r\none");
    pty.type_in("\x1a");
    pty.expect("Stopped");
    pty.type_in("echo 'the shell' is here\n");
    pty.expect("the shell is here");
    pty.type_in("fg\n");
    // Input that arrives before the job has the foreground may go to the shell.
    pty.expect_foreground("tenure");
    pty.type_in("two\n");
    pty.expect("two\r\ntwo");
    pty.type_in("\x04");
    eventually("the lock is released", || store.counts("x") == (0, 0));
    pty.type_in("echo code $?; exit\n");
    let (_, seen) = pty.wait();
    assert!(seen.contains("code 0"), "{seen:?}");
}

#[test]
fn ctrl_z_and_fg_reach_all_commands_of_a_pipeline() {
    let store = Store::sqlite();
    let mut pty = shell(&store, &["-i"]);
    pty.expect("$ ");
    let files = ["a", "b"].map(|name| store.path(name));
    let run = |name, file: &Path| format!("tenure run {name} -- sh -c 'echo $$ > {}; exec sleep 60'", file.display());
    pty.type_in(&format!("{} | {}\n", run("a", &files[0]), run("b", &files[1])));
    let commands = files.map(|file| number_in(&file));
    let are_suspended = |expected| {
        let stat = |pid| std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
        commands.iter().all(|pid| stat(pid).contains(") T ") == expected)
    };
    eventually("both run", || are_suspended(false));
    for round in 1..=5 {
        pty.type_in("\x1a");
        eventually("the job is suspended", || pty.seen().matches("Stopped").count() == round);
        eventually("the commands are suspended, too", || are_suspended(true));
        pty.type_in("fg\n");
        eventually("the job runs", || are_suspended(false));
        std::thread::sleep(Duration::from_millis(50));
        assert!(are_suspended(false), "round {round}");
    }
}

#[test]
fn ctrl_z_works_though_nobody_reads_our_messages() {
    let store = Store::sqlite();
    let mut pty = shell(&store, &["-i"]);
    pty.expect("$ ");
    let file = store.path("command");
    pty.type_in(&format!("tenure run x -- sh -c 'echo $$ > {}; exec yes' 2>&1 | sleep 60\n", file.display()));
    let stat = format!("/proc/{}/stat", number_in(&file));
    eventually("the pipe is full", || std::fs::read_to_string(&stat).unwrap().contains("(yes) S"));
    pty.type_in("\x1a");
    pty.expect("Stopped");
}

#[test]
fn fg_ends_a_command_whose_lock_expired_while_it_was_suspended() {
    let store = Store::sqlite();
    let mut pty = shell(&store, &["-i"]);
    pty.expect("$ ");
    let file = store.path("alive");
    // Nothing but builtins: a shell that has just forked cannot be suspended.
    // With this grace, the command is killed 200 ms before the lock expires, so a busy machine has time for it.
    let options = "--ttl 4s --grace 2s";
    pty.type_in(&format!("tenure run {options} x -- sh -c 'while :; do : > {}; done'\n", file.display()));
    wait_for_file(&file);
    pty.type_in("\x1a");
    pty.expect("Stopped");
    eventually("the hold has lapsed", || store.counts("x").0 == 0);
    std::fs::remove_file(&file).unwrap();
    std::thread::sleep(Duration::from_millis(100));
    assert!(!file.exists(), "the command is suspended, too");
    pty.type_in("fg\n");
    pty.expect("lost the lock \"x\", so sh was stopped");
    pty.type_in("echo code $?; exit\n");
    let (_, seen) = pty.wait();
    assert!(seen.contains("code 76"), "{seen:?}");
    assert!(!file.exists(), "and did nothing more");
}

#[test]
fn a_loss_is_reported_on_a_terminal_that_suspends_background_output() {
    let store = Store::sqlite();
    let mut pty = shell(&store, &["-i"]);
    pty.expect("$ ");
    let begun = store.path("begun");
    let command = format!("sh -c ': > {}; exec sleep 60'", begun.display());
    pty.type_in(&format!("stty tostop; tenure run --on-lost signal:TERM x -- {command}; echo code $?; exit\n"));
    wait_for_file(&begun);
    assert_eq!(store.code(&["break", "--yes", "x"]), 0);
    let (_, seen) = pty.wait();
    assert!(seen.contains("lost the lock \"x\"") && seen.contains("code 143"), "{seen:?}");
}

#[test]
fn a_paused_terminal_does_not_delay_the_release() {
    let (store, mut pty) = arrange("the terminal is paused before --max-hold ends the command", |seconds| {
        let (store, limit) = (Store::sqlite(), format!("--max-hold={seconds}s"));
        let mut pty =
            on_terminal(&store, &["run", "--ttl=1h", &limit, "x", "--", "sh", "-c", "echo ready; exec sleep 3600"]);
        let is_too_late = |pty: &Pty| pty.seen().contains("ending the command");
        eventually("the command has begun", || pty.seen().contains("ready") || is_too_late(&pty));
        pty.type_in("\x13");
        (!is_too_late(&pty)).then_some((store, pty))
    });
    eventually("the lock is released", || store.counts("x").0 == 0);
    pty.type_in("\x11");
    let (status, seen) = pty.wait();
    assert!(code(status) == 124 && seen.contains("ending the command"), "{seen:?}");
}

#[test]
fn a_command_that_can_never_get_the_terminal_is_ended() {
    let store = Store::sqlite();
    let mut pty = shell(&store, &["-i"]);
    let [inner, go] = ["inner", "go"].map(|name| store.path(name));
    pty.type_in(&format!("bash --norc --noprofile -i\necho $$ > {}\n", inner.display()));
    let inner = number_in(&inner);
    // It reads from the terminal when no shell is left that could continue it. HUP is ignored.
    let script = format!("while [ ! -e {} ]; do sleep 0.02; done; read line < /dev/tty", go.display());
    pty.type_in(&format!("nohup tenure run --ttl 1h x -- sh -c '{script}' > /dev/null 2>&1 &\n"));
    eventually("it holds", || store.counts("x").0 == 1);
    pty.type_in("exit\n");
    eventually("the inner shell has ended", || !is_alive(inner));
    std::fs::write(&go, "").unwrap();
    eventually("the lock is released", || store.counts("x").0 == 0);
}

#[test]
fn timeout_ends_a_command_that_waits_for_the_terminal() {
    let store = Store::sqlite();
    let script = "timeout 1 tenure run x -- sh -c 'read line < /dev/tty'; echo code $?";
    let (_, seen) = shell(&store, &["-c", script]).wait();
    assert!(seen.contains("code 124"), "{seen:?}");
}

#[test]
fn ctrl_z_is_ignored_without_a_shell() {
    let store = Store::sqlite();
    // The leader of a session: no shell is above it.
    let mut pty = on_terminal(&store, &["run", "x", "--", "cat"]);
    pty.type_in("ready\n");
    pty.expect("ready\r\nready");
    pty.type_in("\x1a");
    pty.type_in("still here\n");
    pty.expect("still here\r\nstill here");
    pty.type_in("\x04");
    let (status, _) = pty.wait();
    assert_eq!(code(status), 0);
}

#[test]
fn a_wait_shows_who_holds_the_lock_and_is_erased() {
    let store = Store::sqlite();
    let holder = store.hold(&["x", "--purpose", "mischief"]);
    let pty = on_terminal(&store, &["run", "x", "--", "echo", "done"]);
    pty.expect("waiting for x: we are next, held for ");
    pty.expect("(mischief)");
    holder.signal(Signal::TERM);
    let (status, seen) = pty.wait();
    assert_eq!(code(status), 0);
    assert!(seen.ends_with("\r\x1b[Kdone\r\n"), "{seen:?}");
}

#[test]
fn a_wait_is_only_shown_in_the_foreground() {
    let store = Store::sqlite();
    let _holder = store.hold(&["x"]);
    let mut pty = shell(&store, &["-i"]);
    pty.expect("$ ");
    pty.type_in("tenure run x -- true &\n");
    eventually("it waits", || store.counts("x") == (1, 1));
    std::thread::sleep(Duration::from_millis(1_500));
    assert!(!pty.seen().contains("waiting for x"), "{:?}", pty.seen());
    pty.type_in("fg\n");
    pty.expect("waiting for x");
}

#[test]
fn a_waiter_sees_its_position_in_a_line_of_80_columns() {
    let store = Store::sqlite();
    let name = "customers/europe-west/nightly-invoices";
    let _holder = store.hold(&["--purpose", &"long ".repeat(12), name]);
    let pty = on_terminal(&store, &["run", name, "--", "true"]);
    pty.expect("long long");
    let seen = pty.seen();
    let line = seen.split("\x1b[?7l").nth(1).expect("the terminal is to cut it, not to wrap it");
    let shown: String = line.trim_start_matches("\x1b[2m").chars().take(80).collect();
    assert!(shown.contains("we are next, held for ") && shown.contains("s by "), "{shown}");
}

#[test]
fn only_terminals_get_colours() {
    let store = Store::sqlite();
    let _holder = store.hold(&["x"]);
    let (_, seen) = on_terminal(&store, &["ls"]).wait();
    assert!(seen.contains("\x1b[1mNAME"), "{seen:?}");
    let (_, seen) = Pty::start(store.tenure(&["ls"]).env("NO_COLOR", "1")).wait();
    assert!(seen.contains("NAME") && !seen.contains('\x1b'), "{seen:?}");
    let output = store.output(&["ls"]);
    assert!(!output.stdout.contains(&0x1b), "{output:?}");
}

#[test]
fn break_asks() {
    let store = Store::sqlite();
    let _holder = store.hold(&["x"]);
    let mut pty = on_terminal(&store, &["break", "x"]);
    pty.expect("Break the lock x, held by ");
    pty.type_in("n\n");
    let (status, _) = pty.wait();
    assert_eq!((code(status), store.counts("x").0), (1, 1));
    let mut pty = on_terminal(&store, &["break", "x"]);
    pty.expect("[y/N]");
    pty.type_in("y\n");
    let (status, _) = pty.wait();
    assert_eq!((code(status), store.counts("x").0), (0, 0));
}

#[test]
fn watch_redraws() {
    let store = Store::sqlite();
    let mut pty = on_terminal(&store, &["watch", "--interval", "50ms"]);
    pty.expect("\x1b[H");
    let _holder = store.hold(&["x", "--purpose", "to be seen"]);
    pty.expect("(to be seen)");
    pty.type_in("\x03");
    let (status, _) = pty.wait();
    assert_eq!(std::os::unix::process::ExitStatusExt::signal(&status), Some(2));
}

#[test]
fn watch_draws_no_more_than_the_terminal_shows() {
    let store = Store::sqlite();
    let _holder = store.hold(&["x"]);
    let pty = on_terminal(&store, &["watch", "x", "--interval", "50ms"]);
    pty.resize(40, 5);
    // A line that wraps or a picture that scrolls would leave parts of the one before on the screen.
    eventually("a picture fits", || {
        let seen = pty.seen();
        let last = seen.rsplit("\x1b[H").nth(1).filter(|_| seen.matches("\x1b[H").count() > 1);
        last.is_some_and(|picture| picture.starts_with("\x1b[?7l") && picture.matches('\n').count() == 4)
    });
}
