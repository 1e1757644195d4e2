//! A failed script's `tee`, `logger` and git's credential cache don't keep its lock, but anything like them does.

use std::fs;

use super::killed::{PROCESSES_LEFT, finish_undisturbed, run};
use crate::support::{Store, eventually, text};

/// Starts a detached process that prints to the script's stdout until the file `server` is removed.
const SERVER: &str = "touch server; setsid -f sh -c 'touch up; while [ -e server ]; do echo serving; sleep 0.02; done'; \
                      until [ -e up ]; do sleep 0.02; done";

fn lines_in_log(store: &Store) -> usize {
    text(&fs::read(store.path("log")).unwrap_or_default()).lines().count()
}

#[test]
fn the_logger_of_a_detached_process_does_not_keep_the_lock_and_a_step_beside_it_does() {
    for logger in ["tee", "./logger"] {
        let store = Store::sqlite();
        std::os::unix::fs::symlink("/usr/bin/tee", store.path("logger")).unwrap();
        let redirect = format!("exec > >({logger} log > /dev/null 2>&1) 2>&1");
        store.script("deploy", &format!("exec bash -c \"{redirect}; {SERVER}\""));
        let mut running = run(&store, &[], "./deploy; start work; exit 1");
        running.wait_for_message(PROCESSES_LEFT);
        assert_eq!(store.counts("x").0, 1);

        finish_undisturbed(&store, "work");
        assert_eq!((running.code(), store.counts("x").0), (1, 0));
        let logged = lines_in_log(&store);
        eventually("the server is still logged", || lines_in_log(&store) > logged);
    }
}

#[test]
fn any_other_reader_keeps_the_lock() {
    // The first reads from a detached process, but isn't a logger. The second is one, but reads from elsewhere.
    for reader in [format!("{{ {SERVER}; }} | cat > log &"), format!("{SERVER} > /dev/null; tee log < fifo &")] {
        let store = Store::sqlite();
        nix::unistd::mkfifo(&store.path("fifo"), nix::sys::stat::Mode::S_IRWXU).unwrap();
        let fifo = fs::File::options().read(true).write(true).open(store.path("fifo")).unwrap();
        let mut running = run(
            &store,
            &[],
            &format!("exec > /dev/null 2>&1; {reader} until [ -e up -a -e log ]; do sleep 0.02; done; exit 1"),
        );
        running.wait_for_message(PROCESSES_LEFT);
        let waiter = store.wait_behind_holder("x");
        fs::remove_file(store.path("server")).unwrap();
        drop(fifo);
        assert_eq!((running.code(), waiter.code()), (1, 0), "{reader}");
    }
}

#[test]
#[ignore = "ci: it needs git"]
fn the_credential_cache_of_git_does_not_keep_the_lock_and_a_step_beside_it_does() {
    let store = Store::sqlite();
    let cache = format!("git credential-cache --socket {}", store.path("cache/socket").display());
    let remember =
        format!(r"printf 'protocol=https\nhost=git.invalid\nusername=a\npassword=b\n' | {cache} store 2> /dev/null");
    let mut running = run(&store, &[], &format!("{remember}; start work; exit 1"));
    running.wait_for_message(PROCESSES_LEFT);
    assert_eq!(store.counts("x").0, 1);

    finish_undisturbed(&store, "work");
    eventually("the lock is released", || store.counts("x").0 == 0);
    let remembered = store.shell(&format!(r"printf 'protocol=https\nhost=git.invalid\n' | {cache} get; {cache} exit"));
    assert!(text(&remembered.stdout).contains("password=b"));
    assert_eq!(running.code(), 1);
}
