//! A line behaves as it does under its own shell, except that a failed dump fails its pipeline and `&>` redirects.
//!
//! `dumps.rs` turns `pipefail` on for those pipelines. `features.rs` finds out whether the line's shell can do the rest,
//! and if it can't, `stand_in.rs` hands the line over to a bash that imitates dash.

pub(super) mod dumps;
pub(in crate::subcommands::cron::crontab) mod features;
mod stand_in;

use self::features::{Feature, Features};
use super::super::substitutions;
use super::words::{Script, has_short_option, scripts, steps, texts};
use super::{Job, advice_to_keep_name, background};

/// Variables that bash sets and dash doesn't, each with a replacement that works in both.
const PORTABLE_VARIABLES: [(&str, &str); 4] =
    [("HOSTNAME", "$(uname -n)"), ("RANDOM", "$(shuf -i 0-32767 -n 1)"), ("UID", "$(id -ru)"), ("EUID", "$(id -u)")];

/// Sets the command that the job's shell runs. Returns a fault if this machine can't run the line as it's meant.
///
/// The job's SHELL stays as it is, so its hook and any `flock -c` are unaffected.
pub(in crate::subcommands::cron::crontab) fn adapt(job: &mut Job, features: &mut Features) -> Option<String> {
    if !features::is_like_sh(job.shell()) {
        return None;
    }
    let Some(masked) = substitutions::mask(&job.written_command) else { return syntax_error(job) };
    let with_pipefail = dumps::with_pipefail(&job.written_command, &masked);
    let redirection =
        background::redirection_in(&(masked.clone() + &substitutions::separate(&job.written_command).inside));
    let needed = [with_pipefail.as_ref().map(|_| Feature::Pipefail), redirection];
    let missing = needed.into_iter().flatten().find(|feature| !features.has(job.shell(), *feature));

    let command = with_pipefail.as_deref().unwrap_or(&job.written_command);
    job.command = match missing {
        Some(feature) => match stand_in::hand_over(job, command) {
            Some(hand_over) => hand_over,
            None => {
                let harm = feature.harm_without();
                return Some(format!("{harm}. Install bash, which then stands in for it, and reload `tenure cron`"));
            }
        },
        None => command.to_owned(),
    };
    job.has_pipefail = with_pipefail.is_some();
    job.has_stand_in = missing.is_some();

    if is_doubtful(&masked)
        && let Some(fault) = syntax_error(job)
    {
        return Some(fault);
    }
    rejected_pipefail(job, features).or_else(|| empty_variable(job, &job.written_command[..masked.len()], features))
}

/// Whether it's worth starting a process to check the syntax. A file can have thousands of lines.
fn is_doubtful(masked: &str) -> bool {
    let end = masked.trim_end();
    masked.contains(['(', ')']) || masked.contains("|&") || end.ends_with("&&") || end.ends_with(['|', '<', '>'])
}

fn syntax_error(job: &Job) -> Option<String> {
    let fault = "this line's shell finds a syntax error in it, so it would never run. Look for an unclosed quote or \
                 bracket, or for syntax that needs `SHELL=/bin/bash`";
    let shell = if job.has_stand_in { stand_in::find_bash()? } else { job.shell().to_owned() };
    features::has_syntax_error(&shell, &job.written_command).then(|| fault.to_owned())
}

fn rejected_pipefail(job: &Job, features: &mut Features) -> Option<String> {
    // A line that mentions it twice probably tests for it first.
    if job.written_command.matches("pipefail").count() != 1 {
        return None;
    }
    let script = scripts(&job.written_command).into_iter().find(sets_pipefail)?;
    let shell = script.shell.as_deref().unwrap_or(job.shell());
    let is_elsewhere = script.is_in_container() || (script.is_whole_line() && job.has_stand_in);
    if is_elsewhere || !features::is_like_sh(shell) || features.has(shell, Feature::Pipefail) {
        return None;
    }
    let cure = if script.shell.is_some() {
        "Run that command with bash"
    } else {
        "Set `SHELL=/bin/bash` above the job and its comment. SHELL also applies to the lines below, and can rename \
         unnamed jobs, so name them first"
    };
    Some(format!("the shell rejects `set -o pipefail`, so this line's work would never run. {cure}"))
}

fn sets_pipefail(script: &Script) -> bool {
    steps(&script.tokens).iter().any(
        |step| matches!(texts(step.stages[0])[..], ["set", .., option, "pipefail"] if has_short_option(option, 'o')),
    )
}

/// In the name of a backup or a log, this lets runs overwrite each other's files.
fn empty_variable(job: &Job, uncommented: &str, features: &mut Features) -> Option<String> {
    if !job.has_pipefail && !job.has_stand_in {
        return None;
    }
    let (name, replacement) = PORTABLE_VARIABLES.into_iter().find(|(name, _)| {
        expands_without_setting(uncommented, name)
            && !job.has_variable(name)
            && !features.has(job.shell(), Feature::Variable(name))
    })?;
    Some(format!("{}. Write `{replacement}`{}", Feature::Variable(name).harm_without(), advice_to_keep_name(job)))
}

fn expands_without_setting(command: &str, name: &str) -> bool {
    // Single quotes and a backslash leave the variable to another shell, and a sourced file may set it.
    let expanded = command.split('\'').step_by(2).collect::<String>().replace("\\$", "");
    let assignment = format!("{name}=");
    if expanded.split([' ', ';', '(']).any(|word| word == "." || word == "source" || word.starts_with(&assignment)) {
        return false;
    }
    expanded.split('$').skip(1).any(|after_dollar| match after_dollar.strip_prefix('{') {
        // Any other form, such as `${UID:-0}`, may supply a value.
        Some(in_braces) => in_braces.strip_prefix(name).is_some_and(|rest| rest.starts_with(['}', '%', '#'])),
        None => after_dollar.split(|letter: char| !letter.is_alphanumeric() && letter != '_').next() == Some(name),
    })
}
