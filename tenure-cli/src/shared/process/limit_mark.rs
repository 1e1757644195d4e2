//! A second mark on a command's processes, for those that clear their environment or overwrite it with a title. Only on
//! Linux.
//!
//! The mark is the value of the soft limit for file locks. Linux does not enforce that limit, children inherit it, and
//! /proc shows it. A process has only one such mark, so an inner `tenure` may replace that of an outer one.

use nix::unistd::Pid;
use siphasher::sip::SipHasher;

/// Takes the mark to the helper that becomes the command.
pub(super) const VARIABLE: &str = "TENURE_LIMIT_MARK";

/// The mark of a request. It is positive also for programs that read it as a signed number.
pub(super) fn value(request: &str) -> u64 {
    SipHasher::new().hash(request.as_bytes()) >> 1
}

/// Gives this process the mark in [`VARIABLE`]. Under a hard limit that fails, and only the environment marks the
/// process.
#[cfg(target_os = "linux")]
pub(super) fn apply() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    if let Some(mark) = std::env::var(VARIABLE).ok().and_then(|mark| mark.parse().ok()) {
        let _ = setrlimit(Resource::Locks, Rlimit { current: Some(mark), ..getrlimit(Resource::Locks) });
    }
}

/// The mark of a process. A zombie still has its mark.
pub(super) fn of(pid: Pid) -> Option<u64> {
    let limits = std::fs::read_to_string(format!("/proc/{pid}/limits")).ok()?;
    // The line has the name of the limit, then the soft value, and then the hard one.
    let values = limits.lines().find_map(|line| line.strip_prefix("Max file locks"))?;
    let soft_limit = values.split_whitespace().next()?;
    soft_limit.parse().ok()
}
