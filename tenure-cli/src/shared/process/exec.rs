//! `tenure __exec PARENT JSON CMD ARGS…`: runs in the command's process, prepares it, and becomes the command.
//!
//! It makes the command die with us, or takes the terminal from a hook. That must happen between fork and exec, where only a
//! program of its own can do it without unsafe code.

use std::ffi::OsString;
use std::io::{self, ErrorKind};
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};

use nix::errno::Errno;
use nix::unistd::{getppid, setsid};

use super::limit_mark;
use crate::shared::exit::{CANNOT_RUN, NOT_FOUND, signalled};
use crate::shared::output::Output;

/// The name of the hidden subcommand.
pub(crate) const NAME: &str = "__exec";
/// In the place of PARENT: the command gets a session of its own, and may outlive us.
const DETACHED: &str = "detached";

/// The arguments before the command.
pub(crate) fn arguments(out: Output) -> [String; 3] {
    [NAME.to_owned(), std::process::id().to_string(), out.json.to_string()]
}

/// Runs its arguments as a command without a terminal. A prompt fails there, while it would suspend a command in the background.
pub(crate) fn without_terminal() -> io::Result<Command> {
    let mut helper = Command::new(this_program()?);
    helper.arg0("tenure").args([NAME, DETACHED, "false"]);
    Ok(helper)
}

/// Becomes the command. Returns only if that fails.
pub(crate) fn run(mut arguments: impl Iterator<Item = OsString>) -> ExitCode {
    let mut next = || arguments.next().unwrap_or_default();
    let (parent, json, program) = (next(), next(), next());

    if parent == DETACHED {
        let _ = setsid();
    } else {
        // KILL and not TERM: nobody would be left to make sure that the command ends before the lock expires.
        #[cfg(target_os = "linux")]
        let _ = nix::sys::prctl::set_pdeathsig(nix::sys::signal::Signal::SIGKILL);
        if parent != *getppid().to_string() {
            return ExitCode::from(signalled(9));
        }
    }

    #[cfg(target_os = "linux")]
    limit_mark::apply();

    let arguments: Vec<OsString> = arguments.collect();
    let exec = |command: &mut Command| command.args(&arguments).env_remove(limit_mark::VARIABLE).exec();
    let error = exec(&mut Command::new(&program));
    // glibc gives a script without `#!` to the shell, but musl does not.
    if error.raw_os_error() == Some(Errno::ENOEXEC as i32) {
        exec(Command::new("/bin/sh").args(["-c", r#"exec "$0" "$@""#]).arg(&program));
    }
    let reason = error.to_string();
    let reason = reason.split(" (os error").next().unwrap_or_default();
    let code = if error.kind() == ErrorKind::NotFound { NOT_FOUND } else { CANNOT_RUN };
    let line = program.to_string_lossy();
    let is_line = code == NOT_FOUND && line.contains([' ', '|', ';', '&', '>']);
    // The rest of a line may have a secret.
    let shown = line.split_once(' ').filter(|_| is_line).map_or(line.to_string(), |(word, _)| format!("{word} …"));
    let hint =
        if is_line { ". For a line of the shell, write `-- sh -c 'LINE'`, or `tenure run NAME -c 'LINE'`" } else { "" };
    Output { json: json == "true" }.error(&format!("cannot run {}: {reason}{hint}", shown), Some(code));
    ExitCode::from(code)
}

/// This program, even if its file has been replaced since.
pub(crate) fn this_program() -> io::Result<std::path::PathBuf> {
    if cfg!(target_os = "linux") { Ok("/proc/self/exe".into()) } else { std::env::current_exe() }
}

/// Names the files that may be missing if [`this_program`] did not start.
pub(crate) fn explain_own_start(error: io::Error) -> io::Error {
    let is_missing = cfg!(target_os = "linux") && error.kind() == ErrorKind::NotFound;
    if is_missing { io::Error::other("tenure needs /proc and /dev/null. Mount /proc and /dev") } else { error }
}
