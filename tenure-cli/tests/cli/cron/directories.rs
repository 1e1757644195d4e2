//! Jobs, hooks and messages when the working directory is inaccessible, removed, or not known by its path.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use super::{Daemon, write};
use crate::support::{Store, through};

/// Root enters every directory, unless it lacks its capabilities.
fn unprivileged(command: Command) -> Command {
    if !rustix::process::geteuid().is_root() {
        return command;
    }
    let mut outer = through(&["setpriv", "--bounding-set=-all", "--inh-caps=-all"], &command);
    outer.current_dir(command.get_current_dir().unwrap());
    outer
}

#[test]
fn hooks_run_if_the_user_cannot_enter_the_directory_of_the_jobs() {
    for (start_in, home) in [("current", ""), ("releases/one", ""), ("releases", "HOME=one")] {
        let store = Store::sqlite();
        store.deploy("one");
        let hook = "ls > /dev/null && echo hook: $TENURE_CAUSE";
        let jobs = format!("# tenure: x\n@every 1s true\n# tenure: y --on-failure '{hook}'\n@every 1s true");
        write(&store, &format!("{home}\n{jobs}"));
        let mut command = store.line("cron --on-failure");
        command.arg(hook).arg(store.path("shop")).current_dir(store.path(start_in)).env("PWD", store.path(start_in));
        let daemon = Daemon::of(&store, "web1", unprivileged(command));
        daemon.wait_for("scheduling");

        let set_mode = |mode| fs::set_permissions(store.path("releases/one"), Permissions::from_mode(mode)).unwrap();
        set_mode(0o000);
        daemon.wait_for("cannot start x: this user cannot enter");
        daemon.wait_for("x: hook: ");
        daemon.wait_for("y: hook: ");
        set_mode(0o700);
    }
}

#[test]
fn a_removed_directory_below_a_symlink_needs_a_restart_and_the_hook_starts_in_the_root() {
    let store = Store::sqlite();
    store.deploy("one");
    let directory = store.path("current/plain");
    fs::create_dir(&directory).unwrap();
    write(&store, "# tenure: x\n@every 1s true");
    let mut command = store.line("cron --on-failure");
    command.arg("echo hook in $(pwd -P)").arg(store.path("shop")).current_dir(&directory).env("PWD", &directory);
    let daemon = Daemon::of(&store, "web1", command);
    daemon.wait_for("scheduling");

    fs::remove_dir(&directory).unwrap();
    daemon.wait_for("or restart tenure in a directory that exists");
    daemon.wait_for("x: hook in /\n");
}

#[test]
fn a_wrapper_follows_the_symlink_if_it_gets_pwd_or_enters_the_symlink_itself() {
    for (pwd, step) in [("PWD=$PWD/current", ":"), ("", "cd $PWD/current")] {
        let store = Store::sqlite();
        store.deploy("one");
        let manager = format!(r#"exec env -u PWD -C current {pwd} sh -c "{step}; exec \"\$@\"" sh "$@""#);
        let mut command = through(&["sh", "-c", &manager, "sh"], &store.line("lead x -- ./work release"));
        command.current_dir(store.dir.path());
        let leader = Daemon::of(&store, "web1", command);
        leader.wait_for("one release");

        store.deploy("two");
        leader.wait_for("two release");
    }
}

#[test]
fn the_warning_about_symlinks_says_how_to_end_it() {
    assert!(include_str!("../../../../docs/deploy.md").contains("WORKDIR /app\nENV PWD=/app\n"));
    for (url, has_pwd, advice) in [
        ("sqlite:locks.db", false, Some("If there is no symlink, set PWD to this directory")),
        ("sqlite:locks.db", true, None),
        ("ring:?node=sqlite%3Alocks.db", true, Some("absolute paths")),
    ] {
        let store = Store::at(url.to_owned());
        write(&store, "@yearly true");
        let mut command = store.line("cron shop");
        if !has_pwd {
            command.env_remove("PWD");
        }
        let daemon = Daemon::of(&store, "web1", command);
        daemon.wait_for("scheduling");
        assert_eq!(daemon.stderr().contains(advice.unwrap_or("restart")), advice.is_some());
    }
}
