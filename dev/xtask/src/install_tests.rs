//! `install.sh` leaves a machine's policy for services as it was. A temporary directory stands for the machine, and scripts for its tools.
//!
//! This crate must have no `tests` directory: `cargo test` would then replace the running `xtask`, which `ci` starts again.

use std::fs;
use std::os::unix::fs::symlink;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use tempfile::TempDir;

const POLICY: &str = "usr/sbin/policy-rc.d";
const SAVED: &str = "usr/sbin/policy-rc.d.found";
const CLUSTERS: &str = "etc/postgresql-common/createcluster.d/tenure-xtask.conf";

#[derive(Clone, Debug, PartialEq)]
enum Entry {
    Missing,
    File(String),
    Symlink(PathBuf),
}

fn policies() -> [Entry; 4] {
    [
        Entry::Missing,
        Entry::File("#!/bin/sh\nexit 101\n".to_owned()),
        Entry::Symlink("../../etc/policy".into()),
        Entry::Symlink("dangling".into()),
    ]
}

struct Machine {
    root: TempDir,
}

impl Machine {
    fn with(policy: &Entry) -> Self {
        // The system's temporary directory may be mounted with `noexec`.
        let program = std::env::current_exe().unwrap();
        let machine = Self { root: TempDir::new_in(program.parent().unwrap()).unwrap() };
        for directory in ["usr/sbin", "etc", "tools"] {
            fs::create_dir_all(machine.path(directory)).unwrap();
        }
        fs::write(machine.path("etc/policy"), "linked").unwrap();
        match policy {
            Entry::Missing => {}
            Entry::File(text) => fs::write(machine.path(POLICY), text).unwrap(),
            Entry::Symlink(target) => symlink(target, machine.path(POLICY)).unwrap(),
        }
        machine.set_tool("apt-get", "");
        machine.set_tool("systemctl", "");
        machine
    }

    fn path(&self, path: impl AsRef<Path>) -> PathBuf {
        self.root.path().join(path)
    }

    fn entry(&self, path: &str) -> Entry {
        match fs::read_link(self.path(path)) {
            Ok(target) => Entry::Symlink(target),
            Err(_) => fs::read_to_string(self.path(path)).map_or(Entry::Missing, Entry::File),
        }
    }

    /// A child writes the file. If we did, another test's fork could keep it open, and running it would fail with ETXTBSY.
    fn set_tool(&self, name: &str, script: &str) {
        let mut write = Command::new("sh");
        write.args(["-c", r#"printf '#!/bin/sh\n%s\n' "$1" >"$2" && chmod +x "$2""#, "write", script]);
        assert!(write.arg(self.path("tools").join(name)).status().unwrap().success());
    }

    fn install(&self) -> Output {
        let mut shell = Command::new("sh");
        shell.args(["-c", include_str!("install.sh"), "install", "server client", "service"]);
        shell.arg(self.root.path()).current_dir(&self.root);
        shell.env("PATH", format!("tools:{}", std::env::var("PATH").unwrap()));
        shell.output().unwrap()
    }

    fn kill_an_installation(&self) {
        self.set_tool("apt-get", "kill -KILL $PPID");
        assert_eq!(self.install().status.signal(), Some(9));
        self.set_tool("apt-get", "");
    }

    #[track_caller]
    fn assert_restored(&self, policy: &Entry) {
        assert_eq!(&self.entry(POLICY), policy);
        assert_eq!(self.entry(SAVED), Entry::Missing);
        assert_eq!(self.entry(CLUSTERS), Entry::Missing);
        assert_eq!(self.entry("etc/policy"), Entry::File("linked".to_owned()));
    }
}

#[test]
fn services_are_denied_only_until_the_installation_ends() {
    for policy in policies() {
        for (end, code) in [("exit 0", 0), ("exit 100", 100), ("kill -TERM $PPID", 130), ("kill -PIPE $PPID", 130)] {
            let machine = Machine::with(&policy);
            machine.set_tool("apt-get", &format!("{POLICY} service start; echo $? >answer; {end}"));
            assert_eq!(machine.install().status.code(), Some(code), "{end}");
            assert_eq!(machine.entry("answer"), Entry::File("101\n".to_owned()));
            machine.assert_restored(&policy);
        }
    }
}

#[test]
fn an_unfinished_installation_names_the_services_that_may_start_at_the_next_boot() {
    for (end, warnings) in [("exit 0", 0), ("exit 100", 1), ("kill -TERM $PPID", 1)] {
        let machine = Machine::with(&Entry::Missing);
        machine.set_tool("apt-get", &format!("[ $1 = update ] || {end}"));
        let message = String::from_utf8(machine.install().stderr).unwrap();
        assert_eq!(message.matches("at the next boot: service").count(), warnings, "{end}: {message}");
    }
}

#[test]
fn the_next_installation_cleans_up_after_a_killed_one() {
    for policy in policies() {
        let machine = Machine::with(&policy);
        machine.kill_an_installation();
        assert!(machine.install().status.success());
        machine.assert_restored(&policy);
    }
}

#[test]
fn the_policy_of_a_killed_installation_names_the_files_to_clean_up() {
    let machine = Machine::with(&Entry::Missing);
    machine.kill_an_installation();
    let denial = Command::new(machine.path(POLICY)).args(["service", "start"]).output().unwrap();
    let message = String::from_utf8(denial.stderr).unwrap();
    for part in ["cargo xtask", SAVED, CLUSTERS] {
        assert!(message.contains(part), "{message}");
    }
}

#[test]
fn an_installation_does_not_choose_between_a_saved_policy_and_a_newer_one() {
    let older = Entry::File("older".to_owned());
    let machine = Machine::with(&older);
    machine.kill_an_installation();
    fs::write(machine.path(POLICY), "newer").unwrap();

    let refusal = machine.install();
    assert_eq!(machine.entry(POLICY), Entry::File("newer".to_owned()));
    assert_eq!(machine.entry(SAVED), older);
    assert_eq!(refusal.status.code(), Some(1));
    assert!(String::from_utf8(refusal.stderr).unwrap().contains(SAVED));
}

#[test]
fn a_signal_does_not_lose_the_policy_while_an_installation_saves_or_restores_it() {
    let policy = Entry::File("own".to_owned());
    for tool in ["mv", "rm"] {
        let machine = Machine::with(&policy);
        machine.set_tool(tool, &format!(r#"kill -TERM $PPID && touch signalled; PATH=${{PATH#*:}} {tool} "$@""#));
        machine.install();
        assert!(machine.path("signalled").exists());
        machine.assert_restored(&policy);
    }
}

#[test]
fn an_installation_holds_a_lock_that_its_tools_do_not_inherit() {
    for tool in ["apt-get", "systemctl"] {
        let machine = Machine::with(&Entry::Missing);
        machine.set_tool(tool, "flock -n -E 75 usr/sbin true; echo $? >answer; ls -l /proc/self/fd/ >>open");
        assert!(machine.install().status.success());
        assert_eq!(machine.entry("answer"), Entry::File("75\n".to_owned()));
        let open = fs::read_to_string(machine.path("open")).unwrap();
        assert!(open.contains("/open") && !open.contains("usr/sbin"), "{tool}: {open}");
    }
}
