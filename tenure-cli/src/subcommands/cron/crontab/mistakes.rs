//! Errors that 0.2.0 accepted. Like any error, they fail `--check` and a reload. A daemon that is starting only withholds
//! their lines, so that an upgrade never stops a whole crontab.

use clap::Command;
use tenure::internals::job::Schedule;

use super::line::{self, Line};
use super::options::Options;
use super::{name, substitutions};

/// The hyphen, and what word processors and chat programs turn `--` into.
const DASHES: [char; 8] = ['-', '\u{2010}', '\u{2011}', '\u{2012}', '–', '—', '\u{2015}', '\u{2212}'];
/// The options that make sense without a value, and that nobody would choose as a name.
const LONE_OPTIONS: [&str; 2] = ["eachhost", "keepoutput"];

#[derive(Clone, Debug)]
pub(crate) struct Mistake {
    pub(crate) message: String,
    /// The line does what its author meant, but its name gives something away. Withholding it only helps while the store
    /// doesn't have that name.
    pub(crate) is_only_about_secrecy: bool,
}

impl Mistake {
    fn new(message: String) -> Self {
        Self { message, is_only_about_secrecy: false }
    }
}

/// A comment with `--on`, `--each-host` or `--after` that has no job directly below it.
pub(super) struct DetachedComment {
    pub(super) line: usize,
    pub(super) options: Options,
}

impl DetachedComment {
    /// The mistake of the next job, which has these `options`, unless the comment clearly isn't for that job.
    pub(super) fn mistake_of(&self, options: &Options) -> Option<Mistake> {
        let Options { name, placement, after, .. } = &self.options;
        let has_other_name = name.is_some() && options.name.is_some() && *name != options.name;
        let lacks_tags = !placement.on.is_empty() && options.placement.on.is_empty();
        let lacks_each_host = placement.is_each_host && !options.placement.is_each_host;
        if !has_other_name && !after.is_empty() && options.after.is_empty() {
            return Some(Mistake::new(format!(
                "the --after on line {} isn't directly above this job, so the job wouldn't wait. Move that comment down, \
                 or delete it if its job is gone",
                self.line
            )));
        }
        if has_other_name || !(lacks_tags || lacks_each_host) {
            return None;
        }
        Some(Mistake::new(format!(
            "the --on or --each-host on line {} isn't directly above this job, so any machine could run it. Move that \
             comment down, or delete it if its job is gone",
            self.line
        )))
    }
}

/// Whether a comment is a job that was disabled, such as `#0 3 * * * ./purge.sh`.
pub(super) fn is_disabled_job(comment: &str) -> bool {
    let text = comment.trim_start_matches(|letter: char| letter == '#' || letter.is_whitespace());
    let Ok(Line::Job { when, rest }) = line::read(text) else { return false };
    // Any five words that start with a number pass for the fields of a schedule.
    let is_schedule = Schedule::cron(&when, Some("UTC")).is_ok() || Schedule::never_matches(&when);
    !rest.is_empty() && (is_schedule || when.eq_ignore_ascii_case("@reboot"))
}

/// Finds a job's `name` that was meant as an option or a tag. `run` defines the options of the `comment`.
pub(super) fn of_given_name(name: &str, comment: &str, run: &Command) -> Option<Mistake> {
    if resembles_option(name, run) {
        return Some(Mistake::new(format!(
            "{name:?} would become the job's name, but looks like an option. Start an option with two hyphens, as in \
             --each-host or --on TAG"
        )));
    }

    // A name on a line of its own is no slip.
    let mut lines = comment.lines().filter_map(shlex::split);
    lines.any(|words| follows_placement(name, &words)).then(|| {
        Mistake::new(format!(
            "{name:?} would become the job's name, but follows --on or --each-host like a tag. Separate tags with \
             commas, as in --on web1,web2, or write the name first"
        ))
    })
}

fn resembles_option(name: &str, run: &Command) -> bool {
    let letters_of = |word: &str| word.to_lowercase().replace(DASHES, "").replace('_', "");
    if let Some((before_value, _value)) = name.split_once('=') {
        let mut options = run.get_arguments().filter_map(|argument| argument.get_long());
        if options.any(|option| letters_of(option) == letters_of(before_value)) {
            return true;
        }
    }
    name.starts_with(DASHES) || LONE_OPTIONS.contains(&letters_of(name).as_str())
}

fn follows_placement(name: &str, words: &[String]) -> bool {
    let ends_with_placement = |before: &[String]| match before {
        [.., last] if last == "--each-host" || last.starts_with("--on=") => true,
        [.., option, _tags] => option == "--on",
        _ => false,
    };
    (0..words.len()).any(|index| words[index] == name && ends_with_placement(&words[..index]))
}

/// Finds a default name that has text from a command substitution or from `${…}`. The message must not quote it.
pub(super) fn of_default_name(command: &str) -> Option<Mistake> {
    let program = name::program(command)?;
    let is_program_of = |command: &str| name::program(command).as_ref() == Some(&program);
    let separated = substitutions::separate(command);
    let unquoted = separated.inside.replace(['\'', '"', '\\'], "");
    let is_name_of_variable = command.contains(&format!("${{{program}"));

    let source = if unquoted.contains(&program) && !is_program_of(&separated.outside) {
        "a command substitution"
    } else if !is_name_of_variable && !is_program_of(&substitutions::join_expansions(command)) {
        "a parameter expansion"
    } else {
        return None;
    };
    Some(Mistake {
        message: format!(
            "this job's default name would store text from {source}, which may be a secret. Write `# tenure: NAME` \
             above it, with the same name on all machines. If the job has already run, keep the name that `tenure jobs` \
             shows, or forget that name if it has a secret"
        ),
        is_only_about_secrecy: true,
    })
}
