//! Runs a line under a bash that imitates dash, where dash itself lacks `pipefail` or `&>`.

use std::env;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use super::super::Job;

/// With `--posix`, a missing file after `.` ends the line, as do other errors of special built-ins. With `+B`, `{a,b}`
/// isn't expanded.
const LIKE_DASH: [&str; 2] = ["--posix", "+B"];
/// Like dash's, it interprets backslashes, and its only option is `-n`. The `xpg_echo` option would print that too.
const ECHO: &str =
    r#"echo() { local IFS=' '; if [ "${1-}" = -n ]; then shift; printf %b "$*"; else printf '%b\n' "$*"; fi; }"#;
/// Bash sets these itself and makes some of them read-only, unless it finds them in its environment.
const VARIABLES_OF_BASH: [&str; 7] = ["BASH", "BASH_VERSION", "EUID", "GROUPS", "HOSTNAME", "RANDOM", "UID"];

/// Returns a script with which the job's shell replaces itself with a bash that runs `command`, or `None` if this
/// machine has no bash.
pub(super) fn hand_over(job: &Job, command: &str) -> Option<String> {
    let bash = find_bash()?;
    // Our options would be exported in this variable, and change every bash script that the line runs.
    let options: &[&str] = if job.has_variable("SHELLOPTS") { &[] } else { &LIKE_DASH };

    let unset: Vec<&str> = VARIABLES_OF_BASH.into_iter().filter(|name| !job.has_variable(name)).collect();
    let placeholders: String = unset.iter().map(|name| format!(" {name}=0")).collect();
    // The command goes in a variable, because otherwise a script that looks for its own name with `pgrep -f` would find
    // bash and skip its work.
    let script = format!(r#"{ECHO}; eval "unset TENURE_LINE {}; $TENURE_LINE""#, unset.join(" "));
    let line = shlex::try_quote(command).expect("a crontab has no zero bytes");
    // Bash reads `~/.bashrc` if it thinks that sshd started it.
    let words = [&["exec", &bash, "--norc"], options, &["-c", &script]].concat();
    let start = shlex::try_join(words).expect("a path has no zero bytes");
    Some(format!("export TENURE_LINE={line}{placeholders}; {start}"))
}

pub(super) fn find_bash() -> Option<String> {
    let path = env::var_os("PATH").unwrap_or_default();
    let directories =
        ["/bin", "/usr/bin", "/usr/local/bin"].map(PathBuf::from).into_iter().chain(env::split_paths(&path));
    // The job's working directory may differ from ours.
    let mut candidates =
        directories.filter(|directory| directory.is_absolute()).map(|directory| directory.join("bash"));
    candidates.find(|file| is_executable(file))?.into_os_string().into_string().ok()
}

fn is_executable(file: &Path) -> bool {
    file.metadata().is_ok_and(|found| found.is_file() && found.permissions().mode() & 0o111 != 0)
}
