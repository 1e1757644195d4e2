//! All processes of a command: those in its process group, and those that have left it, as timeout(1) does.
//!
//! Without a terminal, the group is the command's own. On a terminal, it is ours, which has other programs, too: those of a
//! pipeline, or the script that started us. There, and outside of the group, the command's processes are found by a variable
//! that they inherit, and by a [second mark](limit_mark): only on Linux, and not if they run as another user.

use std::cell::Cell;
use std::iter::successors;

use nix::errno::Errno;
use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::{Pid, getpgid, getpgrp};
use tenure::record::RequestId;

use super::limit_mark;

/// The variable with the ids of all requests that a process runs under.
const REQUESTS: &str = "TENURE_REQUESTS";

#[derive(Clone, Debug)]
pub(crate) struct Processes {
    /// The command's own process.
    pub(crate) command: Pid,
    /// The group that it was started in: its own, or that of `tenure run`, which has other processes, too.
    pub(crate) group: Pid,
    /// The id of the request that was granted the lock.
    request: String,
    /// Only for a daemon does the second mark count outside of the group. A server that a script starts with service(8) is meant
    /// to outlive the script.
    is_daemon: bool,
    /// Whether [`are_gone`](Self::are_gone) has seen that no process of the group runs. Its id may belong to others then.
    has_group_ended: Cell<bool>,
}

/// The variable for a command that runs under a request.
pub(crate) fn mark(request: RequestId) -> (&'static str, String) {
    let outer = std::env::var(REQUESTS).unwrap_or_default();
    (REQUESTS, format!("{outer} {request}").trim_start().to_owned())
}

impl Processes {
    pub(crate) fn new(command: Pid, group: Pid, request: impl ToString, is_daemon: bool) -> Self {
        Self { command, group, request: request.to_string(), is_daemon, has_group_ended: Cell::new(false) }
    }

    fn has_own_group(&self) -> bool {
        self.group == self.command
    }

    /// Whether the command gets what the terminal sends to our group.
    pub(crate) fn shares_our_group(&self) -> bool {
        getpgid(Some(self.command)) == Ok(getpgrp())
    }

    /// Signals the command's processes in the group, unless [`are_gone`](Self::are_gone) has seen their end.
    pub(crate) fn signal_group(&self, signal: Signal) {
        if self.has_group_ended.get() {
            return;
        }
        if self.has_own_group() {
            // It fails if nobody is left or if we may not signal them. Both cannot be helped.
            let _ = killpg(self.group, signal);
            return;
        }
        self.signal_each(self.members(), signal);
        if signal == Signal::SIGKILL {
            // A process may have started another one during the search.
            self.signal_each(self.members(), signal);
        }
    }

    /// Signals all processes.
    pub(crate) fn signal(&self, signal: Signal) {
        // First, because the search for the others takes time on a busy machine.
        self.signal_group(signal);
        self.signal_each(self.others(), signal);
    }

    /// Signals those processes. An inner `tenure run` passes every signal but KILL on to its command, which is left out here.
    fn signal_each(&self, processes: impl Iterator<Item = Pid>, signal: Signal) {
        let has_parent = |pid| stat(pid).is_some_and(|(_, parent)| self.has_started(parent));
        let is_inner =
            |pid| requests(pid).split_last().is_some_and(|(_, outer)| outer.contains(&self.request)) && has_parent(pid);
        processes.filter(|pid| signal == Signal::SIGKILL || !is_inner(*pid)).for_each(|pid| _ = kill(pid, signal));
    }

    /// Whether the system lets us signal the command.
    pub(crate) fn may_signal(&self) -> bool {
        kill(self.command, None) != Err(Errno::EPERM)
    }

    /// Signals processes outside of the group whose parent has ended: nobody else passes a signal on to them.
    pub(crate) fn signal_orphans(&self, signal: Signal) {
        let has_parent = |pid| stat(pid).is_some_and(|(_, parent)| self.has_started(parent));
        self.others().filter(|pid| !has_parent(*pid)).for_each(|pid| _ = kill(pid, signal));
    }

    pub(crate) fn are_gone(&self) -> bool {
        self.has_group_ended.set(self.has_group_ended.get() || !self.group_runs());
        self.has_group_ended.get() && self.others().next().is_none()
    }

    fn group_runs(&self) -> bool {
        if cfg!(target_os = "linux") {
            // `kill` also finds zombies. In a container without an init, they stay.
            self.members().any(|pid| stat(pid).is_some_and(|(state, _)| state != "Z"))
        } else if self.has_own_group() {
            killpg(self.group, None) != Err(Errno::ESRCH)
        } else {
            kill(self.command, None) != Err(Errno::ESRCH)
        }
    }

    /// The command's processes in the group. Without /proc, only its own process is known.
    fn members(&self) -> impl Iterator<Item = Pid> {
        let members = all(self.command).filter(|pid| self.is_member(*pid));
        members.chain(cfg!(not(target_os = "linux")).then_some(self.command))
    }

    fn is_member(&self, pid: Pid) -> bool {
        let is_in_group = getpgid(Some(pid)) == Ok(self.group);
        if self.has_own_group() {
            return is_in_group;
        }
        if !is_in_group {
            // If the command is timeout(1), it has made a group of its own.
            return pid == self.command && self.has_started(pid);
        }
        let mut ancestors = successors(Some(pid), |pid| stat(*pid).map(|(_, parent)| parent));
        ancestors.any(|pid| pid == self.command || self.has_started(pid) || self.has_mark(pid))
    }

    /// All others.
    fn others(&self) -> impl Iterator<Item = Pid> {
        all(self.command).filter(|pid| !self.is_member(*pid) && self.has_started(*pid))
    }

    fn has_started(&self, pid: Pid) -> bool {
        requests(pid).contains(&self.request) || self.is_daemon && self.has_mark(pid)
    }

    /// Whether the process has our second mark, runs, and may get our signals. Every user can read and copy that mark.
    fn has_mark(&self, pid: Pid) -> bool {
        limit_mark::of(pid) == Some(limit_mark::value(&self.request))
            && stat(pid).is_some_and(|(state, _)| state != "Z")
            && kill(pid, None).is_ok()
    }
}

/// The ids of all requests that a process runs under, the innermost last. Only known on Linux.
fn requests(pid: Pid) -> Vec<String> {
    let environment = std::fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
    let mut variables = environment.split(|byte| *byte == 0);
    let requests = variables.find_map(|variable| variable.strip_prefix(REQUESTS.as_bytes())?.strip_prefix(b"="));
    String::from_utf8_lossy(requests.unwrap_or_default()).split(' ').map(str::to_owned).collect()
}

/// All processes of the machine. Only known on Linux.
///
/// The ids from `command` on come first. Its processes are usually among them, so KILL does not wait for a search of all others.
fn all(command: Pid) -> impl Iterator<Item = Pid> {
    let processes = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = processes.filter_map(|process| process.file_name().to_str()?.parse().ok().map(Pid::from_raw));
    let (later, earlier): (Vec<_>, Vec<_>) = pids.partition(|pid| *pid >= command);
    later.into_iter().chain(earlier)
}

/// The state of a process, and its parent. Only known on Linux.
fn stat(pid: Pid) -> Option<(String, Pid)> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The name may contain parentheses. The state and the parent follow the last one.
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace();
    Some((fields.next()?.to_owned(), Pid::from_raw(fields.next()?.parse().ok()?)))
}
