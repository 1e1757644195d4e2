//! The command's own process.

use std::ffi::OsString;
use std::io;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, ExitStatus, Stdio};

use nix::unistd::{Pid, getpgrp};
use rustix::process::{WaitOptions, waitpid};
use tenure::record::RequestId;

use super::exec::{self, this_program};
use super::processes::{self, Processes};
use super::{folder, limit_mark};
use crate::shared::exit::Failure;
use crate::shared::output::Output;

#[derive(Debug)]
pub(crate) struct Child {
    pub(crate) processes: Processes,
    /// The program, as it was given.
    pub(crate) program: String,
}

impl Child {
    /// Starts the command under a granted request. `environment` overrides what it inherits, and `streams` replace its stdout
    /// and stderr.
    ///
    /// Only call this on the main thread: the command dies with the thread that started it.
    pub(crate) fn spawn(
        command: &[OsString],
        request: RequestId,
        is_daemon: bool,
        environment: Vec<(&str, String)>,
        streams: Option<[Stdio; 2]>,
        out: Output,
    ) -> io::Result<Self> {
        let mut process = Command::new(this_program()?);
        // A terminal sends Ctrl-C and Ctrl-Z to one group, and only that group may read. So the command stays in ours.
        let has_terminal = super::signals::has_terminal();
        if !has_terminal {
            process.process_group(0);
        }
        // A group of the command's own needs no mark, so the mark of an outer `tenure` stays then.
        if is_daemon || has_terminal {
            process.env(limit_mark::VARIABLE, limit_mark::value(&request.to_string()).to_string());
        }
        folder::check().map_err(io::Error::other)?;
        if let Some(folder) = folder::followed() {
            process.current_dir(folder);
        }
        if let Some([stdout, stderr]) = streams {
            process.stdout(stdout).stderr(stderr);
        }
        let child = process
            .arg0("tenure")
            .args(exec::arguments(out))
            .args(command)
            .envs(environment)
            .envs([processes::mark(request)])
            .spawn()?;
        let pid = Pid::from_raw(child.id() as i32);
        let processes = Processes::new(pid, if has_terminal { getpgrp() } else { pid }, request, is_daemon);
        Ok(Self { processes, program: command[0].to_string_lossy().into_owned() })
    }

    /// How it has ended; `None` if it still runs. Call this after each SIGCHLD, until it has ended.
    pub(crate) fn poll(&self) -> io::Result<Option<ExitStatus>> {
        // `nix` fails for a real-time signal.
        let pid = rustix::process::Pid::from_raw(self.processes.command.as_raw());
        let changed = waitpid(pid, WaitOptions::NOHANG)?;
        Ok(changed.map(|(_, status)| ExitStatus::from_raw(status.as_raw())))
    }
}

/// Fails if this machine cannot start any command, as without /proc or at its limit of processes.
pub(crate) fn probe() -> Result<(), Failure> {
    // Without its arguments, the helper exits at once.
    let started = this_program().and_then(|program| Command::new(program).arg(exec::NAME).spawn());
    started.map(|mut helper| _ = helper.wait()).map_err(cannot_start)
}

pub(crate) fn cannot_start(error: io::Error) -> Failure {
    if cfg!(target_os = "linux") && error.kind() == io::ErrorKind::NotFound {
        return Failure::system("cannot start the command", "tenure needs /proc to supervise it. Mount /proc");
    }
    Failure::system("cannot start the command", error)
}
