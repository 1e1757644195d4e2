//! The `# tenure: NAME OPTIONS` comment above a job. It's parsed with `tenure run`'s definition, so both accept the
//! same options.

use std::ffi::OsString;
use std::time::Duration;

use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Command};
use tenure::internals::shorten_for_message;

use super::placement::{Placement, parse_tag};
use crate::shared::job_options::{KeepOutput, check_warn_after};
use crate::shared::store::without_password;

/// `tenure run` arguments that a comment must not contain, since the job's line supplies the schedule and the command.
const SCHEDULE_OR_COMMAND_WORDS: [&str; 6] = ["--cron", "--every", "--command", "-c", "--exact-slot", "--"];

/// A name in `--after`.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Predecessor {
    /// As written.
    pub(crate) name: String,
    /// Whether it's an `--each-host` line of this file, so that each host follows its own job.
    pub(crate) is_per_host: bool,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Options {
    /// The comment's words, minus `zone`, `after` and the hooks. Includes `name` if the comment has one.
    pub(crate) words: Vec<String>,
    pub(crate) name: Option<String>,
    /// The name is the `all` of `--keep-output all`.
    pub(super) is_name_meant_as_value: bool,
    pub(crate) zone: Option<String>,
    pub(crate) on_failure: Option<String>,
    /// Whether the hook came from the comment rather than the command line.
    pub(crate) is_hook_from_crontab: bool,
    pub(crate) on_change: Option<String>,
    pub(crate) is_change_hook_from_crontab: bool,
    pub(crate) attempts: u32,
    pub(crate) attempt_delay: Option<Duration>,
    pub(crate) late: Option<Duration>,
    pub(crate) after: Vec<Predecessor>,
    pub(crate) spread: Option<Duration>,
    pub(crate) warn_after: Option<Duration>,
    keep_output: Option<KeepOutput>,
    /// Whether `late` came from the command line rather than the comment.
    pub(super) is_late_inherited: bool,
    pub(super) ttl: Option<Duration>,
    /// Not included in `words`. With `--each-host`, neither is `name`, since each host appends its own name to it.
    pub(crate) placement: Placement,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            words: Vec::new(),
            name: None,
            is_name_meant_as_value: false,
            zone: None,
            on_failure: None,
            is_hook_from_crontab: false,
            on_change: None,
            is_change_hook_from_crontab: false,
            attempts: 1,
            attempt_delay: None,
            late: None,
            after: Vec::new(),
            spread: None,
            warn_after: None,
            keep_output: None,
            is_late_inherited: false,
            ttl: None,
            placement: Placement::default(),
        }
    }
}

impl Options {
    /// Applies the daemon-wide options. The comment's own hooks win, as does whichever `--keep-output` keeps more.
    pub(super) fn inherit(
        &mut self,
        keep_output: Option<KeepOutput>,
        on_failure: Option<&str>,
        on_change: Option<&str>,
    ) {
        if let Some(inherited) = keep_output
            && keep_output > self.keep_output
        {
            self.keep_output = keep_output;
            self.words.retain(|word| !word.starts_with("--keep-output"));
            self.words.push(inherited.as_argument().to_owned());
        }
        if self.on_failure.is_none() {
            self.on_failure = on_failure.map(str::to_owned);
        }
        if self.on_change.is_none() {
            self.on_change = on_change.map(str::to_owned);
        }
    }

    /// Applies the daemon's `--late`. This is separate because validating a job already needs it.
    pub(super) fn inherit_late(&mut self, late: Option<Duration>) {
        if self.late.is_none()
            && let Some(late) = late
        {
            self.late = Some(late);
            self.is_late_inherited = true;
            self.words.push(format!("--late={}", late.as_secs_f64()));
        }
    }
}

pub(super) struct Reader {
    /// The definition of `tenure run`.
    run: Command,
}

impl Reader {
    pub(super) fn new(root: &Command) -> Self {
        let run = root.find_subcommand("run").expect("the subcommand exists").clone();
        let on = Arg::new("on").long("on").value_name("TAG");
        // The job name is optional in a comment. `mut_arg` moves an argument to the end, so both positional arguments
        // need an explicit index to keep the name before the command.
        let run = run
            .disable_help_flag(true)
            .mut_arg("name", |name| name.required(false).index(1))
            .mut_arg("command", |command| command.index(2))
            .arg(on.action(ArgAction::Append).value_delimiter(',').value_parser(parse_tag))
            .arg(Arg::new("each_host").long("each-host").action(ArgAction::SetTrue));
        Self { run }
    }

    /// The definition of a comment's words.
    pub(super) fn definition(&self) -> &Command {
        &self.run
    }

    /// `comment` is the text after `# tenure:`.
    pub(super) fn read(&mut self, comment: &str) -> Result<Options, String> {
        let mut words = shlex::split(comment).ok_or("the options have an unclosed quote. Close it")?;
        let matches = self.parse(&words).map_err(|error| {
            let hint = ". The comment has a no-break space, which does not separate words: use a plain space";
            if comment.contains(is_odd_space) { error + hint } else { error }
        })?;
        check(&matches)?;
        let is_name_meant_as_value = words.windows(2).any(|pair| pair == ["--keep-output", "all"]);

        // These words are passed to each `tenure run`, but `tenure cron` runs the hooks itself.
        remove_option(&mut words, "--on-failure");
        remove_option(&mut words, "--on-change");
        // `tenure cron` passes its own --tz to each run.
        remove_option(&mut words, "--tz");
        // It also adds the host to the names of `--each-host` predecessors.
        remove_option(&mut words, "--after");
        let after = matches.get_many::<String>("after").unwrap_or_default();
        let after = after.map(|name| Predecessor { name: name.clone(), is_per_host: false }).collect();
        let placement = self.take_placement(&mut words, &matches);

        let on_failure = value::<OsString>(&matches, "on_failure").map(|hook| hook.to_string_lossy().into_owned());
        let on_change = value::<OsString>(&matches, "on_change").map(|hook| hook.to_string_lossy().into_owned());
        Ok(Options {
            words,
            name: value(&matches, "name"),
            is_name_meant_as_value,
            zone: value(&matches, "tz"),
            is_hook_from_crontab: on_failure.is_some(),
            on_failure,
            is_change_hook_from_crontab: on_change.is_some(),
            on_change,
            attempts: value(&matches, "attempts").unwrap_or(1),
            attempt_delay: value(&matches, "attempt_delay"),
            late: value(&matches, "late"),
            after,
            spread: value(&matches, "spread"),
            warn_after: value(&matches, "warn_after"),
            keep_output: value(&matches, "keep_output"),
            is_late_inherited: false,
            ttl: value(&matches, "ttl"),
            placement,
        })
    }

    /// Removes `--on` and `--each-host` from the words, because `tenure run` doesn't know them.
    fn take_placement(&mut self, words: &mut Vec<String>, matches: &ArgMatches) -> Placement {
        remove_option(words, "--on");
        words.retain(|word| word != "--each-host");
        let is_each_host = matches.get_flag("each_host");
        if is_each_host && let Some(name) = value::<String>(matches, "name") {
            self.remove_name(words, &name);
        }
        Placement { on: matches.get_many("on").unwrap_or_default().cloned().collect(), is_each_host }
    }

    /// Removes the job's name, but not an option's value that happens to be the same word.
    fn remove_name(&mut self, words: &mut Vec<String>, name: &str) {
        for index in (0..words.len()).filter(|index| words[*index] == name) {
            let mut others = words.clone();
            others.remove(index);
            if self.parse(&others).is_ok_and(|matches| !matches.contains_id("name")) {
                *words = others;
                return;
            }
        }
    }

    /// Parses the words as `tenure run` would.
    fn parse(&mut self, words: &[String]) -> Result<ArgMatches, String> {
        for word in words {
            let option = word.split_once('=').map_or(word.as_str(), |(option, _value)| option);
            if SCHEDULE_OR_COMMAND_WORDS.contains(&option) {
                return Err(format!("the schedule and the command come from the line below. Leave out {option}"));
            }
            if ["--tag", "--ephemeral"].contains(&option) {
                return Err(format!(
                    "{option} describes a machine, so pass it to `tenure cron`. To place a line, use --on TAG or --each-host"
                ));
            }
        }

        // `tenure run` requires a command, and only accepts job options with a schedule, so add placeholders for both.
        let mut arguments = vec!["run", "--every=1s"];
        arguments.extend(words.iter().map(String::as_str));
        arguments.extend(["--", "true"]);
        self.run.try_get_matches_from_mut(arguments).map_err(|error| explain(&error))
    }
}

/// Whether the character looks like a space but doesn't separate words.
pub(super) fn is_odd_space(letter: char) -> bool {
    letter.is_whitespace() && !letter.is_ascii()
}

/// The first line of clap's error, with passwords removed and our advice added.
fn explain(error: &clap::Error) -> String {
    let text = error.render().to_string();
    let first_line = text.lines().next().unwrap_or_default().trim_start_matches("error: ");

    // clap blames the placeholder `--every`, which the user never wrote.
    if error.kind() == clap::error::ErrorKind::ArgumentConflict && first_line.contains("--every") {
        return "a job always takes an exclusive lock, so -s, --slots and --resizable do not apply. Remove the option"
            .to_owned();
    }

    let why =
        first_line.split(' ').map(|word| shorten_for_message(&without_password(word))).collect::<Vec<_>>().join(" ");
    if first_line.contains("'--on <TAG>'") {
        return why;
    }
    format!("{why}. After `# tenure:`, write the job's name and any `tenure run` options")
}

/// Rejects mistakes that clap doesn't catch.
fn check(matches: &ArgMatches) -> Result<(), String> {
    let is_given = |id: &str| matches.value_source(id) == Some(ValueSource::CommandLine);
    if is_given("wait") || is_given("no_wait") || is_given("busy_code") {
        let why = "a crontab job waits for its lock until its next slot, so -w, -n and -E do not apply. To limit the \
                   wait, use --late";
        return Err(why.to_owned());
    }

    // With `# tenure: name=backup`, the job would get the name "name=backup".
    if value::<String>(matches, "name").is_some_and(|name| name.starts_with("name=")) {
        return Err("write the job's name on its own. Leave out `name=`".to_owned());
    }

    // `tenure run` would reject this too, but not until the job is due.
    if let Some(grace) = value::<Duration>(matches, "grace")
        && let Some(ttl) = value::<Duration>(matches, "ttl")
        && grace > ttl / 2
    {
        return Err("--grace is more than half of --ttl. Lower --grace, or raise --ttl".to_owned());
    }
    check_warn_after(value(matches, "warn_after"), value(matches, "max_hold"))
}

/// Removes every `--option=VALUE` and `--option VALUE`.
fn remove_option(words: &mut Vec<String>, option: &str) {
    while let Some(index) = words.iter().position(|word| word.split('=').next() == Some(option)) {
        let word = words.remove(index);
        let is_value_next_word = !word.contains('=');
        if is_value_next_word && index < words.len() {
            words.remove(index);
        }
    }
}

fn value<T: Clone + Send + Sync + 'static>(matches: &ArgMatches, id: &str) -> Option<T> {
    matches.get_one(id).cloned()
}
