//! The two kinds of process that stay in the command's session although they do none of its work. Linux only.
//!
//! Don't generalise this. A real step can be just as idle and silent, and must keep the lock.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use nix::unistd::Pid;

use super::tree::{self, Process};

/// Whether the process is git's credential cache, or logs the output of one of the `detached` processes.
pub(super) fn is_helper(pid: Pid, detached: &[Process]) -> bool {
    match tree::name(pid).as_deref() {
        Some("tee" | "logger") => reads_from_any(pid, detached),
        // The kernel truncates the name that older versions of git use.
        Some("git" | "git-credential-") => is_credential_cache(pid),
        _ => false,
    }
}

fn reads_from_any(pid: Pid, detached: &[Process]) -> bool {
    let Ok(input) = fs::read_link(format!("/proc/{pid}/fd/0")) else { return false };
    input.to_string_lossy().starts_with("pipe:") && detached.iter().any(|process| writes_to(process.pid, &input))
}

/// `pipe` is the target of a link in /proc, such as `pipe:[1234]`.
fn writes_to(pid: Pid, pipe: &Path) -> bool {
    let Ok(descriptors) = fs::read_dir(format!("/proc/{pid}/fd")) else { return false };
    descriptors.flatten().any(|descriptor| {
        // The link's own permissions show the descriptor's access mode.
        let is_writable = || descriptor.metadata().is_ok_and(|link| link.permissions().mode() & 0o200 != 0);
        fs::read_link(descriptor.path()).is_ok_and(|target| target == pipe) && is_writable()
    })
}

fn is_credential_cache(pid: Pid) -> bool {
    let command_line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    let mut words = command_line.split(|byte| *byte == 0);
    words.next().is_some_and(|program| program.ends_with(b"git-credential-cache--daemon"))
        || words.next() == Some(b"credential-cache--daemon")
}
