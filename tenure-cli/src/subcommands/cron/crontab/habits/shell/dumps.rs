//! Makes a failed database dump fail its pipeline, and leaves the line's other pipelines alone.

use std::ops::Range;

use super::super::super::substitutions;
use super::super::words::{Token, has_short_option, operators, split, texts_outside_substitutions};
use super::super::wrappers::{file_name, local_command, remote_command};

pub(in super::super) const DATABASE_DUMPS: [&str; 5] =
    ["pg_dump", "pg_dumpall", "mysqldump", "mariadb-dump", "mongodump"];
/// These can make a healthy pipeline fail under `pipefail`: with their result, or by closing their input early.
const PIPEFAIL_UNSAFE: [&str; 8] = ["cmp", "diff", "egrep", "fgrep", "grep", "head", "pg_restore", "yes"];
/// The keywords that a pipeline can follow.
const BEFORE_PIPELINE: [&str; 9] = ["!", "{", "do", "elif", "else", "if", "then", "until", "while"];
/// A stage that starts with one of these extends past the next `;`.
const COMPOUND_STARTS: [&str; 7] = ["[[", "{", "case", "for", "if", "until", "while"];

/// Returns the command with each dump's pipeline in a subshell that has `pipefail`, or `None` if it has no such
/// pipeline. The stages run in subshells anyway, so this changes nothing but the exit status.
///
/// `masked` is the command's [mask](substitutions::mask).
pub(super) fn with_pipefail(command: &str, masked: &str) -> Option<String> {
    if command.contains("PIPESTATUS") || masked.contains("+o pipefail") {
        return None;
    }

    let mut rewritten = String::new();
    let mut copied = 0;
    for stages in pipelines(masked) {
        let tokens: Vec<Vec<Token>> =
            stages.iter().map(|stage| split(&substitutions::separate(&command[stage.clone()]).outside)).collect();
        if is_dump_pipeline(&tokens) {
            let pipeline = stages[0].start..stages[stages.len() - 1].end;
            rewritten += &command[copied..pipeline.start];
            rewritten += &in_subshell_with_pipefail(&command[pipeline.clone()]);
            copied = pipeline.end;
        }
    }
    (copied > 0).then(|| rewritten + &command[copied..])
}

/// Without the leading space, a preceding bracket would make `((`, which starts arithmetic.
fn in_subshell_with_pipefail(pipeline: &str) -> String {
    if pipeline.contains("$?") {
        // `&& :` keeps `set -e` from acting on the restored status.
        format!(" (tenure_status=$?; set -o pipefail; (exit $tenure_status) && :; {pipeline}) ")
    } else {
        format!(" (set -o pipefail; {pipeline}) ")
    }
}

/// The stages of each pipeline that the line may wait for.
fn pipelines(masked: &str) -> Vec<Vec<Range<usize>>> {
    let mut pipelines = Vec::new();
    let mut stages = Vec::new();
    let mut start = after_keywords(masked, 0);
    for (position, operator) in operators(masked).into_iter().chain([(masked.len(), ";")]) {
        let is_pipe = ["|", "|&"].contains(&operator);
        if !is_pipe && !["&&", "||", ";", "&", "(", ")"].contains(&operator) {
            continue;
        }
        // `|&` stays with its stage, as the `2>&1` that it stands for would.
        stages.push(start..if operator == "|&" { position + operator.len() } else { position });
        start = masked.len().min(position + operator.len());
        if is_pipe {
            continue;
        }

        let ended = std::mem::take(&mut stages);
        // In a `case`, `a | b)` is a pattern.
        let is_pattern = masked[..ended[0].start].trim_end().ends_with(";;");
        let is_left_running = operator == "&" && masked[start..].trim().is_empty();
        if !is_left_running && operator != "(" && !is_pattern {
            pipelines.push(ended);
        }
        start = after_keywords(masked, start);
    }
    pipelines
}

fn after_keywords(masked: &str, start: usize) -> usize {
    let mut rest = masked[start..].trim_start_matches([' ', '\t']);
    while let Some((word, after_word)) = rest.split_once([' ', '\t'])
        && BEFORE_PIPELINE.contains(&word)
    {
        rest = after_word.trim_start_matches([' ', '\t']);
    }
    masked.len() - rest.len()
}

/// Whether these stages get `pipefail`.
pub(in super::super) fn is_dump_pipeline(stages: &[impl AsRef<[Token]>]) -> bool {
    let stages: Vec<Vec<&str>> = stages.iter().map(|stage| texts_outside_substitutions(stage.as_ref())).collect();
    // zsh needs no `;` before a closing brace.
    let is_simple = |words: &Vec<&str>| {
        words.first().is_some_and(|first| !COMPOUND_STARTS.contains(first)) && !words.contains(&"}")
    };
    let Some((_last, earlier)) = stages.split_last() else { return false };
    let Some(dump) = earlier.iter().find(|words| is_dump(words)) else { return false };
    // After `2>&1`, the pipe may only carry warnings, all of which a filter may remove.
    let is_safe = |command: &[&str]| {
        !is_pipefail_unsafe(command) || (only_removes_lines(command) && !dump.contains(&">&") && !dump.contains(&"|&"))
    };
    stages.iter().all(|words| is_simple(words) && is_safe(local_command(words)))
}

fn is_dump(words: &[&str]) -> bool {
    // A `$` is what is left of a substitution. It may stand for options, as in `ssh $(cat options) db1 pg_dump`.
    let as_options: Vec<&str> = words.iter().copied().filter(|word| *word != "$").collect();
    // Or it stands for one word. An assignment passes both after `env` and as the container after `docker exec`.
    let as_words: Vec<&str> = words.iter().map(|&word| if word == "$" { "A=b" } else { word }).collect();
    runs_dump(&as_options) || runs_dump(&as_words)
}

fn runs_dump(words: &[&str]) -> bool {
    let command = remote_command(words).unwrap_or(local_command(words));
    // ssh may receive the whole command as one word, whose status is only the dump's if it runs nothing else.
    let first_word = command.first().filter(|word| !word.contains(['|', ';', '&']));
    DATABASE_DUMPS.contains(&file_name(first_word.and_then(|word| word.split(' ').next()).unwrap_or_default()))
}

pub(in super::super) fn is_pipefail_unsafe_program(program: &str) -> bool {
    PIPEFAIL_UNSAFE.contains(&program)
}

fn is_pipefail_unsafe(command: &[&str]) -> bool {
    let Some((program, arguments)) = command.split_first() else { return false };
    match file_name(program) {
        "sed" => arguments.iter().any(|script| script.split([';', '}']).any(|step| step.ends_with(['q', 'Q']))),
        "awk" => arguments.iter().any(|script| script.contains("exit")),
        other => is_pipefail_unsafe_program(other),
    }
}

/// `grep -v` reads the whole dump, and only fails if it leaves nothing.
fn only_removes_lines(command: &[&str]) -> bool {
    let Some((program, arguments)) = command.split_first() else { return false };
    let has_option = |letter| arguments.iter().any(|word| has_short_option(word, letter));
    program.ends_with("grep") && has_option('v') && !has_option('q') && !has_option('m')
}
