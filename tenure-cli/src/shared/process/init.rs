//! The duties of a container's first process, for every subcommand.
//!
//! The kernel gives all orphans to process 1, and drops each signal for which that process has no handler. So process 1 starts
//! this program again, and then only reaps children and passes signals on. The subcommand runs in an ordinary process, and cannot
//! lose the exit status of its own children to the reaper.

use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};

use nix::sys::signal::{SigSet, Signal, kill};
use nix::unistd::Pid;
use rustix::process::{WaitOptions, wait};

use super::exec::this_program;
use super::signals;
use crate::shared::exit::signalled;

/// In process 1, runs the subcommand in a child, and returns its exit code. `None` if this process must run the subcommand itself:
/// it is another process, or it cannot start a child.
pub(crate) fn run() -> Option<ExitCode> {
    if std::process::id() != 1 {
        return None;
    }
    // Before the child starts, so that we miss neither its end nor a signal for it.
    let mut signals = signals::register().ok()?;
    let _ = SigSet::from(Signal::SIGCHLD).thread_unblock();
    let mut arguments = std::env::args_os();
    // The child stays in our process group, so it may use the terminal, and gets Ctrl-C from there.
    let child = Command::new(this_program().ok()?).arg0(arguments.next()?).args(arguments).spawn().ok()?.id() as i32;
    signals.forever().find_map(|origin| {
        match Signal::try_from(origin.signal).ok()? {
            Signal::SIGCHLD => return reap(child),
            signal if signals::is_from_keyboard(signal, origin.process.is_some()) => {}
            signal => _ = kill(Pid::from_raw(child), signal),
        }
        None
    })
}

/// Reaps all children that have ended. Returns the exit code of `child` if it is among them.
fn reap(child: i32) -> Option<ExitCode> {
    let mut ended = std::iter::from_fn(|| wait(WaitOptions::NOHANG).ok().flatten());
    let (_, status) = ended.find(|(pid, _)| pid.as_raw_nonzero().get() == child)?;
    let code = status.exit_status().map(|code| code as u8).or(status.terminating_signal().map(signalled));
    code.map(ExitCode::from)
}
