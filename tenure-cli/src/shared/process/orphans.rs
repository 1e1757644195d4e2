//! The processes of a daemon that [`processes`](super::processes) cannot find. Only on Linux.
//!
//! A server such as nginx or Redis leaves its group when it goes into the background, and overwrites its environment
//! with its title. It may also reset its limits. If we adopt orphans, the kernel makes such a process our child when
//! its parent ends.

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rustix::process::{WaitOptions, waitpid};

use crate::shared::clock;

/// Lists the children of the calling thread. The main thread starts the command, and gets the orphans.
const CHILDREN: &str = "/proc/thread-self/children";
/// How often to check whether the orphans have ended.
const POLL: Duration = Duration::from_millis(5);
/// How long we wait after KILL. A process of another user never gets that signal.
const AFTER_KILL: Duration = Duration::from_secs(1);

static IS_ADOPTING: AtomicBool = AtomicBool::new(false);

/// From now on, this process adopts the orphans of its descendants. It does not if it has children already, as after
/// `helper & exec tenure …`: we could not tell their orphans from those of the command.
pub(crate) fn adopt() {
    #[cfg(target_os = "linux")]
    if std::fs::read(CHILDREN).is_ok_and(|children| children.is_empty()) {
        let is_adopting = nix::sys::prctl::set_child_subreaper(true).is_ok();
        IS_ADOPTING.store(is_adopting, Relaxed);
    }
}

/// Reaps the orphans that have ended. The supervisor itself waits for `command`.
pub(super) fn reap(command: Pid) {
    for child in children() {
        if child != command {
            reap_if_ended(child);
        }
    }
}

/// Sends TERM to each orphan once, and KILL after `grace`, and waits until all have ended. Call this after the command
/// has ended, because this function treats every child of ours as an orphan.
pub(crate) async fn stop(grace: Duration) {
    let kill_at = clock::now() + grace;
    let give_up_at = kill_at + AFTER_KILL;
    let mut has_got_term = HashSet::new();

    // When an orphan ends, its own children become ours. So we read the list again in each round.
    while !children().is_empty() && clock::now() < give_up_at {
        for orphan in children() {
            let state = reap_if_ended(orphan);
            if state == State::Gone {
                continue;
            }
            if clock::now() >= kill_at {
                let _ = kill(orphan, Signal::SIGKILL);
            } else if !has_got_term.contains(&orphan) {
                has_got_term.insert(orphan);
                let _ = kill(orphan, Signal::SIGTERM);
            }
        }
        clock::sleep(POLL).await;
    }
}

/// Our children, also those that have ended; none unless we adopt orphans.
fn children() -> Vec<Pid> {
    if !IS_ADOPTING.load(Relaxed) {
        return Vec::new();
    }
    let list = std::fs::read_to_string(CHILDREN).unwrap_or_default();
    list.split_whitespace().filter_map(|pid| pid.parse().ok().map(Pid::from_raw)).collect()
}

#[derive(PartialEq, Eq)]
enum State {
    Running,
    Gone,
}

fn reap_if_ended(child: Pid) -> State {
    // We use rustix, because the `waitpid` of nix fails if a real-time signal has ended the process.
    match waitpid(rustix::process::Pid::from_raw(child.as_raw()), WaitOptions::NOHANG) {
        Ok(None) => State::Running,
        Ok(Some(_)) | Err(_) => State::Gone,
    }
}
