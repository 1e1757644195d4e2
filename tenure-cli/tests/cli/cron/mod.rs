//! `tenure cron`: `files.rs` tests how it reads a crontab, `commands.rs` what a command gets, `daemon.rs` its life, and
//! `deployments.rs` what becomes active at a start or a reload.

mod advice;
mod alerts;
mod changes;
mod commands;
mod connections;
mod daemon;
mod debian;
mod deployments;
mod directories;
mod files;
mod habits;
mod incidents;
mod inner_store;
mod late;
mod leftovers;
mod masked;
mod mistakes;
mod names;
mod once;
mod other_apps;
mod output;
mod pipelines;
mod placeholders;
mod placement;
mod recipes;
mod reload_socket;
mod restarts;
mod shell;
mod wrappers;

use std::fs::{self, File};
use std::process::Command;

use rustix::process::Signal;

use crate::support::{Running, Store, eventually, is_alive, text};

/// A `tenure cron` whose output goes to files in the test's folder.
struct Daemon<'a> {
    process: Option<Running>,
    store: &'a Store,
    machine: &'a str,
}

impl<'a> Daemon<'a> {
    /// Writes the file `shop`, and starts a daemon on it.
    fn start(store: &'a Store, crontab: &str) -> Self {
        write(store, crontab);
        Self::of(store, "web1", store.line("cron shop"))
    }

    fn of(store: &'a Store, machine: &'a str, mut command: Command) -> Self {
        let [stdout, stderr] = ["out", "err"].map(|end| File::create(store.path(&format!("{machine}.{end}"))).unwrap());
        if command.get_envs().all(|(name, _)| name != "HOME" && name != "XDG_STATE_HOME") {
            // A daemon that ends during an outage leaves a file there for the next one.
            command.env("XDG_STATE_HOME", store.path("state"));
        }
        let process = Running::start(command.env("MACHINE", machine).stdout(stdout).stderr(stderr));
        Self { process: Some(process), store, machine }
    }

    fn stdout(&self) -> String {
        read(self.store, &format!("{}.out", self.machine))
    }

    fn stderr(&self) -> String {
        read(self.store, &format!("{}.err", self.machine))
    }

    /// Waits until stdout or stderr has that text.
    fn wait_for(&self, expected: &str) {
        eventually(expected, || self.stdout().contains(expected) || self.stderr().contains(expected));
    }

    fn signal(&self, signal: Signal) {
        self.process.as_ref().unwrap().signal(signal);
    }

    /// Sends STOP, and waits until the runs that it has started are over.
    fn freeze_between_runs(&self) {
        self.signal(Signal::STOP);
        let pid = self.process.as_ref().unwrap().pid().as_raw_nonzero();
        let read_of_threads = |file: &str| -> Vec<String> {
            let threads = fs::read_dir(format!("/proc/{pid}/task")).unwrap();
            threads.filter_map(|thread| fs::read_to_string(thread.ok()?.path().join(file)).ok()).collect()
        };
        eventually("the daemon is frozen", || read_of_threads("status").iter().all(|text| text.contains("(stopped)")));
        let children = read_of_threads("children").join(" ");
        eventually("its runs are over", || !children.split_whitespace().any(|child| is_alive(child.parse().unwrap())));
    }

    /// Waits until it ends.
    fn code(&mut self) -> i32 {
        let process = self.process.as_mut().unwrap();
        eventually("the daemon ends", || process.child().try_wait().unwrap().is_some());
        self.process.take().unwrap().code()
    }

    fn stop(&mut self) {
        self.signal(Signal::TERM);
        assert_eq!(self.code(), 0);
    }
}

impl Drop for Daemon<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}:\n{:.2000}\n{:.4000}", self.machine, self.stdout(), self.stderr());
        }
        // After KILL, its runs would go on. INT ends the grace.
        if let Some(process) = &mut self.process {
            for _ in 0..100 {
                if process.child().try_wait().is_ok_and(|end| end.is_some()) {
                    break;
                }
                process.signal(Signal::INT);
                std::thread::sleep(std::time::Duration::from_millis(50));
            }
        }
    }
}

fn write(store: &Store, crontab: &str) {
    fs::write(store.path("shop"), crontab).unwrap();
}

/// A file in the test's folder; empty if it does not exist.
fn read(store: &Store, name: &str) -> String {
    text(&fs::read(store.path(name)).unwrap_or_default())
}

/// Waits until a file has at least that many lines.
fn wait_for_lines(store: &Store, name: &str, lines: usize) {
    eventually(&format!("{name} has {lines} lines"), || read(store, name).matches('\n').count() >= lines);
}
