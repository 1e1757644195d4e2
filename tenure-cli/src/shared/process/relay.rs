//! `tenure __relay`: copies a pipe's data to its destination after `tenure run` has exited.
//!
//! With `--keep-output`, the command writes to pipes of ours. Without a reader, the processes that it leaves behind would
//! die of SIGPIPE.

use std::fs;
use std::io::{self, ErrorKind, PipeReader, Read, stderr, stdin, stdout};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode, Stdio};

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::unistd::{close, setsid, write};

use super::exec::this_program;

/// The name of the hidden subcommand.
pub(crate) const NAME: &str = "__relay";

/// Starts a relay, unless the pipe is empty and has no writer left.
pub(crate) fn start_if_needed(pipe: &PipeReader, destination: OwnedFd) -> io::Result<()> {
    let mut polled = [PollFd::new(pipe.as_fd(), PollFlags::POLLIN)];
    if poll(&mut polled, PollTimeout::ZERO).is_ok() && polled[0].revents() == Some(PollFlags::POLLHUP) {
        return Ok(());
    }

    let mut relay = Command::new(this_program()?);
    // It may live for months, so it gets neither our password nor our directory.
    relay.arg0("output-relay").arg(NAME).env_clear().current_dir("/");
    relay.stdin(pipe.try_clone()?).stdout(destination).stderr(Stdio::null());
    relay.spawn().map(drop)
}

/// The relay's entry point. It returns when the pipe has no writer left, or the destination has no reader.
pub(crate) fn run() -> ExitCode {
    // The writer may be meant to survive Ctrl-C and the end of the terminal.
    let _ = setsid();
    close_inherited_files();
    let mut buffer = vec![0; 65_536];
    while let Ok(length @ 1..) = stdin().read(&mut buffer) {
        // Other errors, such as a full disk, wouldn't have killed the writer.
        if write_all(stdout().as_fd(), &buffer[..length]).is_err_and(|error| error.kind() == ErrorKind::BrokenPipe) {
            break;
        }
    }
    ExitCode::SUCCESS
}

/// One of them may hold the lock of an outer flock(1), which the writer has let go of.
fn close_inherited_files() {
    let folder = if cfg!(target_os = "linux") { "/proc/self/fd" } else { "/dev/fd" };
    let Ok(entries) = fs::read_dir(folder) else { return };
    let descriptors: Vec<RawFd> =
        entries.flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect();
    for descriptor in descriptors.into_iter().filter(|descriptor| *descriptor > stderr().as_raw_fd()) {
        let _ = close(descriptor);
    }
}

/// Waits for the reader even if our parent has made the destination non-blocking.
pub(crate) fn write_all(destination: BorrowedFd<'_>, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        match write(destination, bytes) {
            Ok(0) => return Err(ErrorKind::WriteZero.into()),
            Ok(length) => bytes = &bytes[length..],
            // If this fails, the next write says why.
            Err(Errno::EAGAIN) => _ = poll(&mut [PollFd::new(destination, PollFlags::POLLOUT)], PollTimeout::NONE),
            Err(Errno::EINTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}
