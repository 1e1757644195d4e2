//! Lints for crontab lines that work under cron, but would overlap, run twice or report the wrong result under tenure.
//!
//! Each check inspects the parsed jobs without modifying them. Its warning explains the problem and suggests a fix that
//! also silences the warning. Warnings never quote arguments, which may be secrets, and a check that is unsure about a
//! line stays quiet. `shell.rs` cures two faults instead of warning about them.
//!
//! `words.rs` tokenizes a command, and `wrappers.rs` finds the program in it. Each check's table of test cases is in
//! `tests/cli/cron/habits.rs`.

mod background;
mod conditions;
mod flock;
mod inner_store;
mod machines;
mod masked;
mod names;
pub(super) mod shell;
mod words;
mod wrappers;

use self::shell::features::Features;
use self::words::Script;
use super::job::Job;
use super::options::is_odd_space;
use super::parser::Warning;
use super::substitutions;
use crate::shared::{clock, duration};

/// A job, and the scripts in its command.
struct Line<'a> {
    job: &'a Job,
    /// The command itself, followed by each script that it passes to a shell.
    scripts: Vec<Script>,
}

impl<'a> Line<'a> {
    fn of(job: &'a Job) -> Self {
        Self { job, scripts: words::scripts(&job.written_command) }
    }

    /// Whether the line's author has already handled pipeline exit statuses.
    fn checks_its_pipes(&self) -> bool {
        let checks_pipes = |text: &str| text.contains("pipefail") || text.contains("PIPESTATUS");
        checks_pipes(&self.job.written_command) || self.job.variable("SHELLOPTS").is_some_and(checks_pipes)
    }

    /// Whether the line deliberately backgrounds its work, so that the work's result doesn't count.
    fn is_in_background(&self) -> bool {
        self.scripts.first().is_some_and(Script::is_in_background)
    }
}

pub(super) fn warnings(jobs: &[Job], store_option: Option<&str>) -> Vec<Warning> {
    let lines = lines_of(jobs);
    let mut warnings = flock::shared_files(&lines);
    warnings.extend(inner_store::hidden_configuration(&lines, store_option));
    for line in &lines {
        for text in check(line) {
            warnings.push(Warning { line: line.job.line, text });
        }
    }
    warnings
}

/// The warnings that make `--check` fail. The daemon still runs these jobs, so that an upgrade doesn't stop them.
pub(super) fn faults(jobs: &[Job], features: &mut Features) -> Vec<Warning> {
    let mut faults = Vec::new();
    for line in lines_of(jobs) {
        let job = line.job;
        let texts = [
            names::unexpanded_variable(job),
            names::value_as_name(job),
            background::ampersand_redirect(&line, features),
        ];
        for text in texts.into_iter().flatten() {
            faults.push(Warning { line: job.line, text });
        }
    }
    faults
}

/// Warns about lines that can't report a failure. They're common and often deliberate, so only `--check` looks for
/// them.
pub(super) fn masked_failures(jobs: &[Job]) -> Vec<Warning> {
    let lines = lines_of(jobs);
    let mut warnings = Vec::new();
    for (index, line) in lines.iter().enumerate() {
        // These lines get a different fix, which makes this one moot.
        let is_unclosed = substitutions::mask(&line.job.written_command).is_none();
        if is_unclosed || needs_placement(line).is_some() || background::dispatcher(line.job).is_some() {
            continue;
        }
        for text in masked::warnings(line, &lines[index + 1..]) {
            warnings.push(Warning { line: line.job.line, text });
        }
    }
    warnings
}

fn lines_of(jobs: &[Job]) -> Vec<Line<'_>> {
    jobs.iter().map(Line::of).collect()
}

fn needs_placement(line: &Line<'_>) -> Option<String> {
    if !line.job.options.placement.is_default() {
        return None;
    }
    conditions::test_of_host(line).or_else(|| machines::local_maintenance(line))
}

fn check(line: &Line<'_>) -> Vec<String> {
    // Any other fix would leave such a line on the wrong machine, and an `if` would even hide the missed runs.
    if let Some(warning) = needs_placement(line) {
        return vec![warning];
    }

    let mut warnings = vec![background::redirect_in_container(line)];
    // The fix for a dispatcher ends the line with `&`, so its exit code no longer counts and nothing can follow it.
    let dispatcher = background::dispatcher(line.job);
    if dispatcher.is_some() {
        warnings.push(dispatcher);
    } else {
        warnings.extend([conditions::test_of_date(line), conditions::final_filter(line)]);
    }
    warnings.extend([machines::release_folder(line), no_break_space(line.job), inherited_late(line.job)]);
    warnings.into_iter().flatten().collect()
}

/// The comment that keeps the job's current name.
pub(super) fn naming_comment(job: &Job) -> String {
    format!("`# tenure: {}`", shlex::try_quote(&job.name).unwrap_or_default())
}

/// Advice to append to a warning whose fix edits the line. Empty if a comment already names the job.
fn advice_to_keep_name(job: &Job) -> String {
    if job.options.name.is_some() {
        return String::new();
    }
    let comment = naming_comment(job);
    format!(". Editing the line makes it a new job, so first write {comment} above it. All machines need the same name")
}

fn no_break_space(job: &Job) -> Option<String> {
    let hides_option = |word: &String| word.split(is_odd_space).skip(1).any(|rest| rest.starts_with("--"));

    let options = &job.options;
    let own_hook = if options.is_hook_from_crontab { options.on_failure.as_ref() } else { None };
    let own_change_hook = if options.is_change_hook_from_crontab { options.on_change.as_ref() } else { None };
    let harm_and_cure = if options.name.as_ref().is_some_and(|name| name.contains(is_odd_space)) {
        "the job's name, along with any options after it. Use a plain space. That renames the job, so change the \
         comment on all machines together"
    } else if options.words.iter().chain(own_hook).chain(own_change_hook).any(hides_option) {
        "an option's value, so the option after it is lost. Use a plain space"
    } else {
        return None;
    };
    Some(format!("the comment above this line has a no-break space, which becomes part of {harm_and_cure}"))
}

fn inherited_late(job: &Job) -> Option<String> {
    if !job.options.is_late_inherited || job.options.attempts == 1 {
        return None;
    }
    let late = job.options.late?;
    // The next slot cuts the attempts short anyway.
    if job.schedule.period_at(clock::wall()).is_ok_and(|period| period <= late) {
        return None;
    }

    let late = duration::text(late);
    Some(format!(
        "this line has --attempts, and inherits --late from `tenure cron`, so no retry starts more than {late} after \
         the slot. In the line's comment, set a --late that leaves time for all attempts"
    ))
}
