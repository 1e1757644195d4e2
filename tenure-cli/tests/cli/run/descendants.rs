//! Which of a command's descendants are its steps, and end with the lock, and which are detached, and outlive it.

use std::fs;
use std::io::Write;
use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use super::killed::{PROCESSES_LEFT, finish_undisturbed, run, script};
use crate::support::pty::Pty;
use crate::support::{
    Running, Store, UNTIL_SUPERVISED, eventually, is_alive, number_in, text, through, wait_for_file, with_mounts,
};

/// Like `su -`, this gives its step a new session and an empty environment, waits for it, and dies of TERM.
const LIKE_SU: &str = "setsid --fork --wait env -i";

fn signal(pid: i64, signal: Signal) {
    kill_process(Pid::from_raw(pid as i32).unwrap(), signal).unwrap();
}

fn wait_until_reaped(pid: i64) {
    eventually("the process is reaped", || !fs::exists(format!("/proc/{pid}")).unwrap());
}

/// Starts a script with a detached process, and with a step that runs under `wrapper`. Returns once both are running.
fn run_with_step(store: &Store, options: &[&str], wrapper: &str) -> Running {
    let running = run(store, options, &script_with_step(wrapper));
    wait_for_file(&store.path("ready"));
    running
}

/// Like [`run_with_step`], but on a terminal. Suspends tenure once it has seen the step.
fn suspend_with_step(store: &Store, wrapper: &str) -> Pty {
    let script = script(store, &format!("trap 'touch looked' WINCH; {}", script_with_step(wrapper)));
    let terminal = Pty::start(&store.tenure(&["run", "--ttl=1h", "x", "--", "sh", "-c", &script]));
    wait_for_file(&store.path("ready"));
    // tenure looks at the processes before it forwards a signal.
    terminal.signal(Signal::WINCH);
    wait_for_file(&store.path("looked"));
    terminal.signal(Signal::STOP);
    terminal
}

fn script_with_step(wrapper: &str) -> String {
    format!(
        "echo $$ > script; echo $PPID > watchdog; (start detached setsid); start work {wrapper}; touch ready; \
         while [ -e script ]; do sleep 0.02; done"
    )
}

/// The lock must stay held until the step ends by itself.
fn assert_step_keeps_the_lock(store: &Store) {
    let waiter = store.wait_behind_holder("x");
    fs::remove_file(store.path("work")).unwrap();
    assert_eq!(waiter.code(), 0);
    assert!(store.path("work.done").exists());
}

#[test]
fn a_lost_lock_ends_every_step_and_no_detached_process() {
    for wrapper in ["env -i timeout 600", "setsid", LIKE_SU, &format!("{LIKE_SU} {LIKE_SU}")] {
        let store = Store::sqlite();
        let running = run_with_step(&store, &["--grace=200ms"], wrapper);
        assert_eq!(store.code(&["break", "--yes", "x"]), 0);
        assert_eq!(running.code(), 76);
        let step = number_in(&store.path("work"));
        eventually(&format!("the step under {wrapper} is gone"), || !is_alive(step));
        finish_undisturbed(&store, "detached");
    }
}

#[test]
fn a_step_still_counts_after_our_term_has_killed_its_parent_even_if_we_are_killed_next() {
    let store = Store::sqlite();
    let mut running = run_with_step(&store, &["--ttl=1h"], LIKE_SU);
    running.signal(Signal::TERM);
    running.wait_for_message(PROCESSES_LEFT);
    wait_for_file(&store.path("work.told"));
    running.signal(Signal::KILL);
    assert_step_keeps_the_lock(&store);
    finish_undisturbed(&store, "detached");
}

#[test]
fn a_step_still_counts_after_a_forwarded_hup_has_killed_its_parent() {
    let store = Store::sqlite();
    let mut running = run_with_step(&store, &["--ttl=1h"], "setsid env --default-signal");
    running.signal(Signal::HUP);
    running.wait_for_message(PROCESSES_LEFT);
    assert_step_keeps_the_lock(&store);
    finish_undisturbed(&store, "detached");
}

#[test]
#[ignore = "ci: a busy machine could miss its time limits"]
fn a_step_still_counts_after_a_signal_from_elsewhere_has_killed_its_parent() {
    for is_ctrl_c in [false, true] {
        let store = Store::sqlite();
        let script = script(&store, &script_with_step("setsid env --default-signal"));
        let mut terminal = Pty::start(&store.tenure(&["run", "--ttl=6s", "x", "--", "sh", "-c", &script]));
        wait_for_file(&store.path("ready"));
        // tenure looks at the command's processes after each renewal.
        store.wait_for_renewal("x");
        store.wait_for_renewal("x");

        if is_ctrl_c {
            terminal.type_in("\x03");
        } else {
            signal(number_in(&store.path("script")), Signal::TERM);
        }
        terminal.expect(PROCESSES_LEFT);
        wait_for_file(&store.path("work.told"));
        assert_step_keeps_the_lock(&store);
        finish_undisturbed(&store, "detached");
    }
}

#[test]
fn a_step_still_counts_if_we_look_at_the_processes_before_we_learn_that_its_parent_was_killed() {
    let store = Store::sqlite();
    let script = format!("trap 'touch looked' USR1; {}", script_with_step("setsid"));
    let mut running = run(&store, &["--ttl=1h"], &script);
    wait_for_file(&store.path("ready"));
    // tenure looks at the processes before it forwards a signal.
    running.signal(Signal::USR1);
    wait_for_file(&store.path("looked"));

    running.signal(Signal::STOP);
    let shell = number_in(&store.path("script"));
    signal(shell, Signal::TERM);
    eventually("the shell is gone", || !is_alive(shell));
    // After a second, the next periodic look is overdue.
    std::thread::sleep(Duration::from_millis(1100));
    running.signal(Signal::CONT);

    running.wait_for_message(PROCESSES_LEFT);
    assert_step_keeps_the_lock(&store);
    finish_undisturbed(&store, "detached");
}

#[test]
fn a_step_still_counts_if_a_signal_to_the_whole_group_kills_its_parent_before_we_handle_it() {
    for is_ctrl_c in [false, true] {
        let store = Store::sqlite();
        let mut terminal = suspend_with_step(&store, "setsid env --default-signal");
        let shell = number_in(&store.path("script"));
        if is_ctrl_c {
            terminal.type_in("\x03");
        } else {
            terminal.signal(Signal::TERM);
            signal(shell, Signal::TERM);
        }
        wait_until_reaped(shell);
        terminal.signal(Signal::CONT);

        terminal.expect(PROCESSES_LEFT);
        wait_for_file(&store.path("work.told"));
        assert_step_keeps_the_lock(&store);
        finish_undisturbed(&store, "detached");
    }
}

#[test]
fn a_step_gets_ctrl_c_only_once_if_the_script_dies_of_it_before_we_handle_it() {
    let store = Store::sqlite();
    let mut terminal = suspend_with_step(&store, "env --default-signal");
    terminal.type_in("\x03");
    wait_until_reaped(number_in(&store.path("script")));
    wait_for_file(&store.path("work.told"));
    fs::remove_file(store.path("work.told")).unwrap();
    terminal.signal(Signal::CONT);

    terminal.expect(PROCESSES_LEFT);
    finish_undisturbed(&store, "work");
    finish_undisturbed(&store, "detached");
}

#[test]
fn a_server_that_the_cleanup_restarts_survives_however_slowly_it_starts() {
    let store = Store::sqlite();
    // Like pg_ctl, the starter waits for its server. It takes longer than tenure does to look at the processes again.
    let script = "trap '(start server setsid; sleep 2.5); exit 3' TERM; touch ready; while :; do sleep 0.02; done";
    let mut running = run(&store, &[], script);
    wait_for_file(&store.path("ready"));
    running.signal(Signal::TERM);
    eventually("the run ends", || running.has_ended());
    assert_eq!((running.code(), store.counts("x").0), (3, 0));
    finish_undisturbed(&store, "server");
}

#[test]
fn the_step_of_a_killed_run_keeps_the_lock_in_a_session_of_its_own() {
    let store = Store::sqlite();
    let running = run_with_step(&store, &["--ttl=1h"], "setsid");
    running.signal(Signal::KILL);
    assert_step_keeps_the_lock(&store);
    finish_undisturbed(&store, "detached");
}

#[test]
fn a_killed_watchdog_takes_the_command_with_it_and_the_steps_keep_the_lock() {
    let store = Store::sqlite();
    let mut running = run_with_step(&store, &[], "timeout 600");
    signal(number_in(&store.path("watchdog")), Signal::KILL);
    running.wait_for_message(PROCESSES_LEFT);
    assert!(!is_alive(number_in(&store.path("script"))));
    assert_step_keeps_the_lock(&store);
    assert_eq!(running.code(), 137);
    finish_undisturbed(&store, "detached");
}

#[test]
fn a_suspended_watchdog_does_not_hide_the_end_of_the_command() {
    let store = Store::sqlite();
    let script = format!("{UNTIL_SUPERVISED}; kill -STOP $PPID; exit 7");
    let mut running = run(&store, &[], &script);
    eventually("the run ends", || running.has_ended());
    assert_eq!(running.code(), 7);
}

#[test]
fn killing_a_nested_run_ends_its_step_and_leaves_its_watchdog_to_release_its_lock() {
    let store = Store::sqlite();
    let inner = script(&store, &format!("trap '' TERM; {}", script_with_step(LIKE_SU)));
    let tenure = env!("CARGO_BIN_EXE_tenure");
    let running =
        store.start(&["run", "--grace=200ms", "x", "--", tenure, "run", "--ttl=1h", "y", "--", "sh", "-c", &inner]);
    wait_for_file(&store.path("ready"));
    assert_eq!(store.code(&["break", "--yes", "x"]), 0);
    assert_eq!(running.code(), 76);
    eventually("the inner lock is released", || store.counts("y").0 == 0);
    assert!(!is_alive(number_in(&store.path("work"))));
    finish_undisturbed(&store, "detached");
}

#[test]
fn a_step_that_survives_kill_keeps_the_lock_past_max_hold() {
    if !rustix::process::geteuid().is_root() {
        // The output of a successful test is not shown, so this goes to the terminal.
        let _ = writeln!(std::io::stderr(), "NOT TESTED, for only root can start a command as another user");
        return;
    }
    let store = Store::sqlite();
    // Without CAP_KILL, root can't signal another user's processes. TERM is ignored in case it comes before `setpriv`.
    let step = "setpriv --reuid=65534 sh -c 'echo started >&2; exec cat'; true";
    let tenure = store.tenure(&["run", "--max-hold=1s", "--grace=3s", "x", "--", "env", "--ignore-signal=TERM"]);
    let mut command = through(&["setpriv", "--bounding-set=-kill", "--inh-caps=-kill"], &tenure);
    let mut running = Running::start(command.args(["sh", "-c", step]).stdin(Stdio::piped()).stderr(Stdio::piped()));
    running.wait_for_message("survived KILL");
    assert_eq!(store.counts("x").0, 1);
    running.feed(b"");
    assert_eq!((running.code(), store.counts("x").0), (124, 0));
}

#[test]
fn a_failed_commands_worker_keeps_the_lock_in_a_container() {
    // In the first case tenure is process 1. In the second, /proc belongs to another namespace, so it only knows
    // the group.
    for (container, wrapper) in [("--mount-proc", "timeout 600"), ("sh -c '\"$@\"; exit $?' sh", "")] {
        let script = format!(
            "echo 'until grep -q \"has ended\" said; do sleep 0.02; done; echo finished' > worker
             timeout -s KILL 60 setsid unshare --pid --kill-child {container} \
                 $TENURE run x -- sh -c '{wrapper} sh worker & exit 3' 2> said
             echo $?"
        );
        with_mounts(&script, |output| assert_eq!(text(&output.stdout), "finished\n3\n", "{container}: {output:?}"));
    }
}

#[test]
fn the_command_inherits_our_descriptors_and_none_of_the_watchdogs() {
    let store = Store::sqlite();
    let list = "ls /proc/self/fd 7< /dev/null";
    let direct = store.shell(list);
    let under_lock = store.shell(&format!("tenure run x -- {list}"));
    assert!(text(&direct.stdout).contains("7\n"), "{direct:?}");
    assert_eq!(text(&under_lock.stdout), text(&direct.stdout));
}
