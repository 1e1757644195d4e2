//! Lines whose exit status can't be that of their work, so that a failure counts as a success.

use super::shell::dumps::{DATABASE_DUMPS, is_dump_pipeline, is_pipefail_unsafe_program};
use super::words::{Script, Step, Token, has_short_option, steps, texts, texts_outside_substitutions};
use super::wrappers::{file_name, local_command, remote_command};
use super::{Line, advice_to_keep_name};

/// Programs that pass on or store their input, and succeed even if the program that feeds them has failed.
const SINKS: [&str; 19] = [
    "gzip",
    "pigz",
    "bzip2",
    "xz",
    "zstd",
    "lz4",
    "gpg",
    "age",
    "tee",
    "cat",
    "tail",
    "ts",
    "logger",
    "systemd-cat",
    "mail",
    "mailx",
    "sendmail",
    "sed",
    "awk",
];
/// Programs that report on the preceding work.
const REPORTERS: [&str; 8] = ["curl", "wget", "echo", "printf", "date", "logger", "mail", "touch"];
/// Commands that only prepare the work, or test whether it is due.
const PRELUDES: [&str; 14] =
    ["cd", ".", "source", "export", "set", "umask", "ulimit", "sleep", "mkdir", "test", "[", "[[", "true", ":"];
/// Keywords whose control flow is too complex for this check.
const KEYWORDS: [&str; 7] = ["if", "case", "for", "while", "until", "trap", "exit"];
const SHELLS_WITH_PIPEFAIL: [&str; 3] = ["bash", "ksh", "zsh"];

/// `later` are the lines below this one.
pub(super) fn warnings(line: &Line<'_>, later: &[Line<'_>]) -> Vec<String> {
    if line.is_in_background() {
        return Vec::new();
    }

    let mut warnings = Vec::new();
    for script in &line.scripts {
        let has_keyword = script.tokens.iter().any(|token| KEYWORDS.contains(&token.text()));
        let steps = steps(&script.tokens);
        // `|| true` says that the result doesn't matter.
        let ignores_result = steps.last().is_some_and(|last| matches!(programs_of(last)[..], ["true" | ":"]));
        if !has_keyword && !ignores_result {
            warnings.extend(masking_pipe(line, script, &steps, later));
            warnings.extend(masking_report(script, &steps).or_else(|| masking_next_command(script, &steps)));
        }
    }
    warnings.dedup();
    warnings.into_iter().map(|warning| warning + &advice_to_keep_name(line.job)).collect()
}

/// Warns about `work | gzip`.
fn masking_pipe(line: &Line<'_>, script: &Script, steps: &[Step<'_>], later: &[Line<'_>]) -> Option<String> {
    if line.checks_its_pipes() {
        return None;
    }
    let has_pipefail =
        |step: &Step<'_>| script.is_whole_line() && line.job.has_pipefail && is_dump_pipeline(&step.stages);
    let programs: Vec<Vec<&str>> = steps.iter().filter(|step| !has_pipefail(step)).map(programs_of).collect();
    let has_picky_stage =
        |programs: &Vec<&str>| programs.len() > 1 && programs.iter().any(|name| is_pipefail_unsafe_program(name));
    if programs.iter().any(has_picky_stage) || !programs.iter().any(|programs| hides_work(programs)) {
        return None;
    }

    let shell = script.shell.as_deref().or_else(|| line.job.variable("SHELL")).unwrap_or_default();
    let cure = if SHELLS_WITH_PIPEFAIL.contains(&file_name(shell)) {
        "Start the shell command with `set -o pipefail;`".to_owned()
    } else if script.shell.is_some() {
        "Run that command with bash, and start it with `set -o pipefail;`".to_owned()
    } else {
        let renames_others = later.iter().any(|line| line.job.options.name.is_none());
        let side_effect = if renames_others {
            ". SHELL also applies to the lines below, and can rename unnamed jobs, so name them first"
        } else {
            ""
        };
        format!(
            "Set `SHELL=/bin/bash` above the job and its comment, and start the shell command with `set -o pipefail;`, \
             which older versions of dash reject{side_effect}"
        )
    };
    Some(format!("a pipeline exits with the status of its last program, so failed work counts as a success. {cure}"))
}

fn hides_work(programs: &[&str]) -> bool {
    let [earlier @ .., last] = programs else { return false };
    let feeds_sink = SINKS.contains(last) && earlier.iter().any(|name| is_work(name) && !SINKS.contains(name));
    feeds_sink || earlier.iter().any(|name| is_dumper(name))
}

/// Warns about `work; curl …` and `work || curl …`.
fn masking_report(script: &Script, steps: &[Step<'_>]) -> Option<String> {
    let last_work = steps.iter().rposition(|step| programs_of(step).first().is_some_and(|first| is_work(first)))?;
    let afterwards = &steps[last_work + 1..];
    if !REPORTERS.contains(programs_of(afterwards.last()?).first()?) {
        return None;
    }

    let operator = steps[last_work..].iter().filter_map(|step| step.then).find(|operator| *operator != "&&")?;
    let cure = match operator {
        ";" if !exits_on_error(script) => {
            // zsh reserves the name `status`.
            "Write `WORK; rc=$?; REPORT; exit $rc`, with `$rc` for any `$?` in REPORT. After `sh -c`, put that in single \
             quotes"
        }
        "||" => "Write `WORK || { REPORT; exit 1; }`",
        _ => return None,
    };
    Some(format!("the line exits with the status of its last command, so failed work counts as a success. {cure}"))
}

/// Warns about `pg_dump | gzip >new.gz; rm old.gz`. With `pipefail` the dump fails, but the line still succeeds.
fn masking_next_command(script: &Script, steps: &[Step<'_>]) -> Option<String> {
    let is_dump = |step: &Step<'_>| matches!(programs_of(step)[..], [first, _, ..] if DATABASE_DUMPS.contains(&first));
    let (_last, earlier_steps) = steps.split_last()?;
    let dump = earlier_steps.iter().position(is_dump)?;
    let operator = earlier_steps[dump..].iter().filter_map(|step| step.then).find(|operator| *operator != "&&")?;
    let reads_status = script.tokens.iter().any(|token| token.text().contains("$?"));
    if operator != ";" || reads_status || exits_on_error(script) {
        return None;
    }
    let cure = "Write `&&` in place of the `;` after the dump";
    Some(format!("the line exits with the status of its last command, so a failed dump counts as a success. {cure}"))
}

/// Whether the script runs under `set -e`.
fn exits_on_error(script: &Script) -> bool {
    let is_option_e = |word: &str| word == "errexit" || has_short_option(word, 'e');
    let mut commands = script.local_commands().into_iter();
    let has_set = commands.any(|words| words.first() == Some(&"set") && words.iter().any(|word| is_option_e(word)));
    let Some(shell) = &script.shell else { return has_set };

    // The options before the shell's name belong to wrappers.
    let mut shell_options = script.runner.iter().rev().take_while(|word| file_name(word) != shell);
    has_set || shell_options.any(|word| is_option_e(word))
}

/// Whether the program's output is the actual work, regardless of what reads it.
fn is_dumper(program: &str) -> bool {
    program == "tar" || DATABASE_DUMPS.contains(&program)
}

fn is_work(program: &str) -> bool {
    !program.is_empty() && !PRELUDES.contains(&program) && !REPORTERS.contains(&program)
}

fn programs_of<'a>(step: &Step<'a>) -> Vec<&'a str> {
    step.stages.iter().map(|stage| program(stage)).collect()
}

/// The name of the program that a stage runs. It is empty for an assignment.
fn program(stage: &[Token]) -> &str {
    // Any other remote program counts as work, whatever its name.
    let outer_words = texts_outside_substitutions(stage);
    if let [program, ..] = remote_command(&outer_words).unwrap_or(local_command(&outer_words))
        && is_dumper(file_name(program))
    {
        return file_name(program);
    }

    let words = texts(stage);
    match local_command(&words) {
        // An unquoted `name=$(…)` is several tokens.
        ["(" | "`", ..] if words[0].contains('=') => "",
        [program, ..] => without_system_directory(program),
        [] => "",
    }
}

/// `./mail` keeps its path, because it is the user's own script.
fn without_system_directory(program: &str) -> &str {
    if program.starts_with("/usr/") || program.starts_with("/bin/") { file_name(program) } else { program }
}
