//! Asks this machine's shells what they can do. `sh` may be bash, BusyBox, or a version of dash with or without
//! `pipefail`.

use std::collections::HashMap;
use std::process::{Command, Stdio};

use super::super::wrappers::file_name;

const HAVE_EVERY_FEATURE: [&str; 3] = ["bash", "ksh", "zsh"];
const VARY: [&str; 3] = ["ash", "dash", "sh"];

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(in super::super) enum Feature {
    Pipefail,
    /// `&>`
    Redirection,
    /// `&>>`
    AppendingRedirection,
    /// It sets this variable itself.
    Variable(&'static str),
}

impl Feature {
    /// A script that only succeeds in a shell with this feature.
    fn probe(self) -> String {
        match self {
            Self::Pipefail => "set -o pipefail".to_owned(),
            // Any other shell runs `false` in the background, or reports a syntax error.
            Self::Redirection => "! { false &>/dev/null; }".to_owned(),
            Self::AppendingRedirection => "! { false &>>/dev/null; }".to_owned(),
            Self::Variable(name) => format!(r#"[ "${name}" ]"#),
        }
    }

    pub(super) fn harm_without(self) -> String {
        let harm = match self {
            Self::Pipefail => "has no `pipefail`, so a failed dump counts as a success",
            Self::Redirection | Self::AppendingRedirection => {
                "reads `&>` as `&` and `>`, so the work runs in the background without its lock"
            }
            Self::Variable(name) => &format!("leaves ${name} empty, so all runs get the same text"),
        };
        format!("this line's shell {harm}")
    }
}

/// Remembers the answers while one file is read.
#[derive(Default)]
pub(in crate::subcommands::cron::crontab) struct Features(HashMap<(String, Feature), bool>);

impl Features {
    pub(in super::super) fn has(&mut self, shell: &str, feature: Feature) -> bool {
        let passes_probe = || succeeds(shell, &["-c", &feature.probe()]) == Some(true);
        HAVE_EVERY_FEATURE.contains(&file_name(shell))
            || *self.0.entry((shell.to_owned(), feature)).or_insert_with(passes_probe)
    }
}

/// Whether `shell` has the syntax of sh, unlike fish or a wrapper script.
pub(in super::super) fn is_like_sh(shell: &str) -> bool {
    HAVE_EVERY_FEATURE.contains(&file_name(shell)) || VARY.contains(&file_name(shell))
}

/// Has the shell parse the command without running it.
pub(super) fn has_syntax_error(shell: &str, command: &str) -> bool {
    succeeds(shell, &["-n", "-c", command]) == Some(false)
}

/// Returns `None` if we can't ask this shell.
fn succeeds(shell: &str, arguments: &[&str]) -> Option<bool> {
    // Checking a crontab must not run a program that came with it.
    let is_relative_path = shell.contains('/') && !shell.starts_with('/');
    if is_relative_path || !is_like_sh(shell) || cfg!(fuzzing) {
        return None;
    }
    let mut command = Command::new(shell);
    command.args(arguments).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    Some(command.status().ok()?.success())
}
