//! Starts Debian's cron, for a test and for the benchmark.
//!
//! Tier: ci.

use std::io::{Write, stderr};
use std::path::Path;
use std::process::Command;

const PROGRAM: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../target/servers/cron/usr/sbin/cron");

/// The command that runs this crontab. Further arguments are variables. If cron cannot run here, it says why and returns `None`.
pub(super) fn cron(crontab: &Path) -> Option<Command> {
    let probe = Command::new("unshare").args(["--mount", "mount", "-t", "tmpfs", "none", "/var/spool"]).output();
    let why = if !probe.is_ok_and(|output| output.status.success()) {
        "it needs root and mount namespaces"
    } else if !Path::new(PROGRAM).exists() {
        "it is missing. On Debian, `cargo xtask test` unpacks it into target/servers"
    } else {
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-c", include_str!("debian.sh"), "sh", PROGRAM]).arg(crontab);
        return Some(command);
    };
    // The output of a successful test is not shown, so this goes to the terminal.
    let _ = writeln!(stderr(), "NOT TESTED against Debian's cron, because {why}");
    None
}
