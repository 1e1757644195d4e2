//! The duties of a container's first process, for every subcommand.
//!
//! The kernel gives all orphans to process 1, and drops each signal for which that process has no handler. So process 1
//! starts this program again, and then only reaps children and passes signals on. The subcommand runs in an ordinary
//! process, and cannot lose the exit status of its own children to the reaper.

use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};

use nix::sys::signal::{SigSet, Signal, kill};
use nix::unistd::Pid;
use rustix::process::{WaitOptions, wait};

use super::exec::this_program;
use super::signals::{self, Received};
use crate::shared::exit::signalled;

/// If we are process 1, this runs the subcommand in a child, and returns its exit code.
///
/// Returns `None` if we are not process 1, or cannot start a child. The caller must run the subcommand itself then.
pub(crate) fn run_if_first_process() -> Option<ExitCode> {
    if std::process::id() != 1 {
        return None;
    }

    // We listen before the child starts, so that we miss neither its end nor a signal for it.
    let mut incoming = signals::register().ok()?;
    // Our parent may have left SIGCHLD blocked. Then we would not notice the child's end.
    let _ = SigSet::from(Signal::SIGCHLD).thread_unblock();
    let child = start_again()?;

    for origin in incoming.forever() {
        let Some(received) = Received::from_origin(&origin) else { continue };
        // The child gets Ctrl-C directly from the terminal, so we must not send it a second one.
        let has_reached_child = received.is_from_keyboard();
        if received.signal == Signal::SIGCHLD {
            if let Some(code) = reap(child) {
                return Some(code);
            }
        } else if !has_reached_child {
            let _ = kill(child, received.signal);
        }
    }
    None
}

/// Starts this program in a child, with the same arguments.
///
/// The child stays in our process group, so it may use the terminal, and gets Ctrl-C directly from there.
fn start_again() -> Option<Pid> {
    let program = this_program().ok()?;
    let mut arguments = std::env::args_os();
    let own_name = arguments.next()?;
    let child = Command::new(program).arg0(own_name).args(arguments).spawn().ok()?;
    Some(Pid::from_raw(child.id() as i32))
}

/// Reaps the children that have ended, which includes orphans. Returns the exit code of `child`, or `None` if `child`
/// still runs.
fn reap(child: Pid) -> Option<ExitCode> {
    while let Ok(Some((pid, status))) = wait(WaitOptions::NOHANG) {
        if pid.as_raw_nonzero().get() == child.as_raw() {
            return match (status.exit_status(), status.terminating_signal()) {
                (Some(code), _) => Some(ExitCode::from(code as u8)),
                (None, Some(signal)) => Some(ExitCode::from(signalled(signal))),
                // This cannot happen, because we only ask `wait` for processes that have ended.
                (None, None) => None,
            };
        }
    }
    None
}
