//! The comment `# tenure: NAME OPTIONS` above a job. The definition of `tenure run` checks it, so both know the same options.

use std::ffi::OsString;
use std::time::Duration;

use clap::parser::ValueSource;
use clap::{ArgMatches, Command};

use crate::shared::store::without_password;

#[derive(Debug, PartialEq)]
pub(crate) struct Options {
    /// The words of the comment without `zone` and `on_failure`. They include `name`, if the comment has it.
    pub(crate) words: Vec<String>,
    pub(crate) name: Option<String>,
    pub(crate) zone: Option<String>,
    pub(crate) on_failure: Option<String>,
    /// The hook is from the comment, and not from the command line.
    pub(crate) has_own_hook: bool,
    pub(crate) attempts: u32,
    pub(crate) late: Option<Duration>,
    pub(super) ttl: Option<Duration>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            words: Vec::new(),
            name: None,
            zone: None,
            on_failure: None,
            has_own_hook: false,
            attempts: 1,
            late: None,
            ttl: None,
        }
    }
}

impl Options {
    /// Adds the options that `tenure cron` has for all lines. The comment's own hook wins.
    pub(super) fn inherit(&mut self, keep_output: bool, on_failure: Option<&str>) {
        if keep_output && !self.words.iter().any(|word| word == "--keep-output") {
            self.words.push("--keep-output".to_owned());
        }
        self.on_failure = self.on_failure.take().or_else(|| on_failure.map(str::to_owned));
    }
}

pub(super) struct Reader(Command);

impl Reader {
    pub(super) fn new(root: &Command) -> Self {
        let run = root.find_subcommand("run").expect("the subcommand exists").clone();
        Self(
            run.disable_help_flag(true)
                .mut_arg("name", |name| name.required(false).index(1))
                .mut_arg("command", |it| it.index(2)),
        )
    }

    pub(super) fn read(&mut self, comment: &str) -> Result<Options, String> {
        let mut words = shlex::split(comment).ok_or("a quote in the options is not closed. Close it")?;
        let mut names = words.iter().filter_map(|word| word.split('=').next());
        if let Some(name) =
            names.find(|name| ["--cron", "--every", "--command", "-c", "--exact-slot", "--"].contains(name))
        {
            return Err(format!("the line below gives the schedule and the command. Leave out {name}"));
        }
        let line = ["run", "--every=1s"].into_iter().chain(words.iter().map(String::as_str)).chain(["--", "true"]);
        let matches = self.0.try_get_matches_from_mut(line).map_err(|error| {
            let text = error.render().to_string();
            let words = text.lines().next().unwrap_or_default().trim_start_matches("error: ").split(' ');
            let why = words.map(without_password).collect::<Vec<_>>().join(" ");
            format!("{why}. After `# tenure:`, write the job's name and options of `tenure run`")
        })?;
        let is_given = |id: &&str| matches.value_source(id) == Some(ValueSource::CommandLine);
        if ["wait", "no_wait", "busy_code"].iter().any(is_given) {
            return Err(
                "a job of a crontab waits for its lock until its next slot, so -w, -n and -E do not apply. To limit \
                        the wait, give --late"
                    .to_owned(),
            );
        }
        let (name, ttl) = (value::<String>(&matches, "name"), value::<Duration>(&matches, "ttl"));
        if name.as_ref().is_some_and(|name| name.starts_with("name=")) {
            return Err("the job's name stands alone. Leave out `name=`".to_owned());
        }
        if value::<Duration>(&matches, "grace").zip(ttl).is_some_and(|(grace, ttl)| grace > ttl / 2) {
            return Err("--grace is more than half of --ttl. Give less".to_owned());
        }
        let on_failure = value::<OsString>(&matches, "on_failure").map(|hook| hook.to_string_lossy().into_owned());
        for option in ["--on-failure", "--tz"] {
            if let Some(index) = words.iter().position(|word| word.starts_with(option)) {
                words.drain(index..=index + usize::from(!words[index].contains('=')));
            }
        }
        let attempts = value(&matches, "attempts").unwrap_or(1);
        Ok(Options {
            words,
            name,
            zone: value(&matches, "tz"),
            has_own_hook: on_failure.is_some(),
            on_failure,
            attempts,
            late: value(&matches, "late"),
            ttl,
        })
    }
}

fn value<T: Clone + Send + Sync + 'static>(matches: &ArgMatches, id: &str) -> Option<T> {
    matches.get_one(id).cloned()
}
