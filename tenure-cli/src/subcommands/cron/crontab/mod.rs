//! Reads a user's crontab into jobs. It needs no store.
//!
//! `line.rs` has the syntax of a line, `options.rs` the comment above a job, `name.rs` the default names, `repeats.rs` the lines that
//! share one, and `label.rs` the part of a command that is stored.

mod label;
mod line;
mod name;
mod options;
mod repeats;

use std::collections::HashMap;
use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::sync::Arc;

use nix::unistd::User;
use serde_json::{Value, json};
use tenure::Client;
use tenure::job::internals::{Plan, Schedule};

use self::line::Line;
use self::name::Namer;
use self::options::Options;
use self::repeats::Names;
use super::Cron;
use crate::shared::exit::{Failure, Result};
use crate::shared::output::{count, excerpt, with_short_words};
use crate::shared::process::folder;

/// The largest file, in bytes.
const FILE_MAX: u64 = 1 << 20;
/// The longest line, in bytes. Linux limits the size of each argument and each variable.
const LINE_MAX: usize = 32 << 10;
/// We stop at this number of errors, because the file is probably not a crontab.
const ERRORS_MAX: usize = 20;

pub(super) struct Crontab {
    pub(super) jobs: Vec<Job>,
    /// The value of `TENURE_STORE`, and its line.
    pub(super) store: Option<(String, usize)>,
}

impl Crontab {
    pub(super) fn store_url(&self) -> Option<String> {
        self.store.as_ref().map(|(url, _)| url.clone())
    }
}

#[derive(Debug)]
pub(super) struct Job {
    pub(super) name: String,
    /// The crontab's path as it was given.
    pub(super) file: String,
    pub(super) line: usize,
    /// The command as readers of the store may see it.
    pub(super) label: String,
    /// The schedule as it is written.
    pub(super) when: String,
    pub(super) zone: String,
    /// Whether the zone is only that of this machine, which other machines may not share.
    pub(super) is_machine_zone: bool,
    pub(super) schedule: Schedule,
    pub(super) options: Options,
    pub(super) command: String,
    pub(super) input: String,
    variables: Variables,
}

impl Job {
    /// The variables above the job's line, in their order. A later one overrides an earlier one.
    pub(super) fn variables(&self) -> impl DoubleEndedIterator<Item = (&str, &str)> {
        self.variables.all[..self.variables.above].iter().map(|(name, value)| (name.as_str(), value.as_str()))
    }

    pub(super) fn variable(&self, name: &str) -> Option<&str> {
        self.variables().rfind(|(other, _)| *other == name).map(|(_, value)| value)
    }

    pub(super) fn plan(&self, client: &Client, schedule: Schedule) -> tenure::Result<Plan> {
        let plan = Plan::new(client, &self.name, schedule, self.options.attempts, self.options.late)?;
        Ok(plan.with_hook(self.options.on_failure.is_some()))
    }
}

/// All jobs share one list, so that memory grows only with the size of the file.
#[derive(Debug, Default)]
struct Variables {
    all: Arc<[(String, String)]>,
    above: usize,
}

/// Takes a message as an event and as text.
pub(super) type Report<'a> = &'a dyn Fn(&Value, &str);

/// Reads the file, and reports its warnings. If it has several errors, it reports those too.
pub(super) fn read(cron: &Cron, root: &clap::Command, report: Report<'_>) -> Result<Crontab> {
    let file = cron.file().display();
    let bytes = content(&folder::join(cron.file())).map_err(|why| Failure::usage(format!("{file}: {why}")))?;
    let variable = std::env::var("TENURE_APP").ok().filter(|name| !name.is_empty());
    let variable = variable.map(|name| super::app(&name).map_err(|why| Failure::usage(format!("TENURE_APP: {why}"))));
    let mut parser = Parser::new(cron, cron.app.clone().map(Ok).or(variable).transpose()?, root);
    // Old Macs end a line with a carriage return alone.
    let end = if bytes.contains(&b'\n') { b'\n' } else { b'\r' };
    let mut errors = Vec::new();
    for line in bytes.split(|byte| *byte == end).chain([&b""[..]]) {
        errors.extend(parser.line(line).err().map(|why| format!("{file}:{}: {why}", parser.number)));
        if errors.len() == ERRORS_MAX {
            break;
        }
    }
    // A line with an error has no number, so the advice would have wrong names.
    let repeats = if errors.is_empty() { parser.names.repeats(&parser.jobs) } else { Vec::new() };
    for repeat in repeats {
        if !repeat.is_error {
            parser.warnings.push((repeat.line, repeat.message));
        } else if errors.len() < ERRORS_MAX {
            errors.push(format!("{file}:{}: {}", repeat.line, repeat.message));
        }
    }
    let warn = |line: Option<usize>, text: &str| {
        let message = format!("{file}{}: {text}", line.map(|line| format!(":{line}")).unwrap_or_default());
        report(&json!({ "event": "warning", "line": line, "message": message }), &message);
    };
    parser.warnings.iter().for_each(|(line, text)| warn(Some(*line), text));
    if errors.len() > 1 {
        for message in errors.iter().map(|error| with_short_words(error)) {
            report(&json!({ "event": "error", "code": null, "message": message }), &message);
        }
        let more = if errors.len() == ERRORS_MAX { " or more" } else { "" };
        return Err(Failure::usage(format!("{file} has {}{more}", count(errors.len(), "error"))));
    }
    if let Some(error) = errors.pop() {
        return Err(Failure::usage(error));
    }
    if parser.jobs.is_empty() {
        warn(None, "the file has no jobs");
    } else if parser.namer.is_common() && parser.jobs.iter().any(|job| job.options.name.is_none()) {
        let text = "set --app or TENURE_APP, so that the names of these jobs cannot collide with those of another \
                    application on this store. This renames the jobs that have no name in a comment";
        warn(None, text);
    }
    let all: Arc<[_]> = parser.variables.into();
    for job in &mut parser.jobs {
        job.variables.all = all.clone();
        job.options.inherit(cron.keep_output, cron.on_failure.as_deref());
    }
    Ok(Crontab { jobs: parser.jobs, store: parser.store })
}

fn content(path: &Path) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(FILE_MAX + 1).read_to_end(&mut bytes));
    if read.map_err(|error| format!("cannot read the crontab: {error}"))? as u64 > FILE_MAX {
        return Err("the file is larger than 1 MiB. Check that it is the crontab, or split it".to_owned());
    }
    if bytes.contains(&0) {
        return Err("the file has zero bytes in it, as UTF-16 has. Save it as UTF-8".to_owned());
    }
    Ok(bytes)
}

/// The state between two lines.
struct Parser {
    file: String,
    keep_commands: bool,
    number: usize,
    jobs: Vec<Job>,
    warnings: Vec<(usize, String)>,
    variables: Vec<(String, String)>,
    /// The index of each variable's latest value.
    latest: HashMap<String, usize>,
    store: Option<(String, usize)>,
    /// The value of --tz.
    zone: Option<String>,
    /// A machine whose zone has no name is only an error if a job needs that zone.
    machine_zone: Result<String, String>,
    /// The words and the options of the comments directly above this line.
    comment: Option<(String, Options)>,
    /// Whether the line above looks like a misspelt `# tenure:`.
    is_below_misspelling: bool,
    reader: options::Reader,
    namer: Namer,
    /// Whether --app or the environment has named the application.
    has_app: bool,
    names: Names,
    /// Lets the library check the options.
    client: Client,
}

impl Parser {
    fn new(cron: &Cron, app: Option<String>, root: &clap::Command) -> Self {
        let stem = cron.file().file_stem().unwrap_or_default().to_string_lossy();
        Self {
            file: cron.file().display().to_string(),
            keep_commands: cron.keep_commands,
            number: 0,
            jobs: Vec::new(),
            warnings: Vec::new(),
            variables: Vec::new(),
            latest: HashMap::new(),
            store: None,
            zone: cron.tz.clone(),
            machine_zone: Schedule::machine_zone().map_err(|error| error.to_string()),
            comment: None,
            is_below_misspelling: false,
            reader: options::Reader::new(root),
            namer: app.as_deref().map_or_else(|| Namer::of_file(&stem), Namer::of_app),
            has_app: app.is_some(),
            names: Names::default(),
            client: Client::new(tenure::store::Memory::new()),
        }
    }

    fn line(&mut self, bytes: &[u8]) -> Result<(), String> {
        self.number += 1;
        let above = self.comment.take();
        let text = String::from_utf8_lossy(bytes);
        let line = line::read(text.trim_start_matches('\u{feff}').trim_end_matches('\r'))?;
        let is_misspelt = matches!(line, Line::Nothing) && line::resembles_options(&text);
        if std::mem::replace(&mut self.is_below_misspelling, is_misspelt)
            && matches!(line, Line::Options(_) | Line::Job { .. })
        {
            let text = "this comment is ignored. If it has a job's name or options, begin it with `# tenure:`";
            self.warnings.push((self.number - 1, text.into()));
        }
        if !matches!(line, Line::Nothing) {
            std::str::from_utf8(bytes).map_err(|_| "the line is not UTF-8. Save the file in that encoding")?;
            if bytes.len() + above.as_ref().map_or(0, |(words, _)| words.len()) > LINE_MAX {
                return Err("the line is longer than 32 KiB. Move its text into a script".to_owned());
            }
        }
        // If a job is commented out, its name must not pass to the next one.
        if above.is_some() && matches!(line, Line::Nothing | Line::Variable(..)) {
            self.warnings.push((self.number - 1, "no job stands directly below this comment, so it is ignored".into()));
        }
        match line {
            Line::Nothing => Ok(()),
            Line::Options(more) => {
                let words = format!("{}\n{more}", above.map(|(words, _)| words).unwrap_or_default());
                self.comment = Some((words.clone(), self.reader.read(&words)?));
                Ok(())
            }
            Line::Variable(name, value) => self.variable(name, value),
            Line::Job { when, rest } => self.job(when, rest, above.map(|(_, options)| options).unwrap_or_default()),
        }
    }

    fn warn(&mut self, text: impl Into<String>) {
        self.warnings.push((self.number, text.into()));
    }

    fn value(&self, name: &str) -> Option<&str> {
        self.latest.get(name).map(|index| self.variables[*index].1.as_str()).filter(|value| !value.is_empty())
    }

    fn default_zone(&self) -> Option<&str> {
        self.zone.as_deref().or(self.machine_zone.as_deref().ok())
    }

    fn variable(&mut self, name: &str, value: &str) -> Result<(), String> {
        match name {
            _ if value.is_empty() => {}
            "CRON_TZ" | "TZ" if value.split_whitespace().count() > 2 => {
                return Err(format!("{name} needs a line of its own. Move the job to the next line"));
            }
            "CRON_TZ" => drop(Schedule::cron("@daily", Some(value)).map_err(|error| error.to_string())?),
            "TZ" if self.value("CRON_TZ").is_none()
                && self.default_zone() != Some(value.trim_start_matches("Etc/")) =>
            {
                self.warn(
                    "TZ only sets the zone of the commands. For the zone of the schedules, set CRON_TZ before it",
                );
            }
            "MAILTO" => self.warn(
                "MAILTO is ignored, because tenure sends no mail. It prints the output of jobs. For alerts, start \
                 `tenure cron` with --on-failure CMD, or write `# tenure: --on-failure CMD` above a line",
            ),
            "RANDOM_DELAY" => self.warn("RANDOM_DELAY is ignored: jobs start at their time"),
            "PATH" if value.contains(['$', '~']) => {
                self.warn("$ and ~ are not expanded in a crontab. Write PATH in full")
            }
            "TENURE_APP" if !self.has_app => self.namer = Namer::of_app(&super::app(value)?),
            "TENURE_STORE" => {
                let (first, line) = self.store.get_or_insert_with(|| (value.to_owned(), self.number));
                if first != value {
                    return Err(format!("line {line} has named another store. Use one file for each store"));
                }
            }
            _ if ["$HOME", "${", "$("].iter().any(|start| value.starts_with(start)) => {
                self.warn(format!("$ is not expanded in a crontab's variables. Write {name} in full"));
            }
            _ => {}
        }
        self.namer.variable(name, value);
        self.latest.insert(name.to_owned(), self.variables.len());
        self.variables.push((name.to_owned(), value.to_owned()));
        Ok(())
    }

    fn job(&mut self, when: String, rest: &str, options: Options) -> Result<(), String> {
        if when.eq_ignore_ascii_case("@reboot") {
            self.warn("@reboot is not run. Start the command as a service, or by `tenure lead` if only one machine may run it");
            return Ok(());
        }
        let given = options.zone.as_deref().or(self.value("CRON_TZ")).or(self.zone.as_deref()).map(str::to_owned);
        let is_machine_zone = given.as_ref().is_none_or(|zone| zone.eq_ignore_ascii_case("localtime"));
        let zone = given.map_or_else(|| self.machine_zone.clone(), Ok)?;
        let schedule = match Schedule::cron(&when, Some(&zone)) {
            Err(_) if Schedule::never_matches(&when) => {
                self.warn(format!("{when:?} has no day that exists, so this job never runs"));
                return Ok(());
            }
            schedule => schedule.map_err(|error| error.to_string())?,
        };
        schedule.warnings().iter().for_each(|warning| self.warn(warning));
        // A range such as 22-2 is stored as a list.
        if schedule.to_string().matches(',').count() > when.matches(',').count() {
            self.warn(format!(
                "a range ends before it begins. tenure reads the schedule as \"{schedule}\", but Debian's cron ignores such a range"
            ));
        }
        let (command, input) = line::command_and_input(rest);
        self.check_command(&command)?;
        if input.as_ref().is_some_and(|input| line::is_cut_by_mistake(&command, input)) {
            self.warn("the command ends at the first %, also in quotes, and the rest is its input. For a percent sign, write \\%");
        }
        let input = input.unwrap_or_default();
        let name = options.name.clone().unwrap_or_else(|| self.namer.name(&when, rest, &command));
        if let Some(owner) = self.names.owner(&name).filter(|_| options.name.is_some()) {
            let first = self.jobs[owner].line;
            return Err(format!("the job in line {first} has the name {name:?} too. Give each job its own"));
        }
        if line::takes_lock(&command, &name) {
            self.warn(format!(
                "the command asks tenure for {name:?}, which this job holds already, so it would never run. Write only the command behind `--`"
            ));
        }
        let variables = Variables { above: self.variables.len(), ..Variables::default() };
        let label = if self.keep_commands { label::whole(&command) } else { label::without_secrets(&command) };
        let (file, line) = (self.file.clone(), self.number);
        let job =
            Job { name, file, line, label, when, zone, is_machine_zone, schedule, options, command, input, variables };
        job.plan(&self.client, job.schedule.clone()).map_err(|error| error.to_string())?;
        if let Some(ttl) = job.options.ttl {
            self.client.lock(job.name.as_str()).ttl(ttl).build().map_err(|error| error.to_string())?;
        }
        self.jobs.push(Job { name: self.names.take(job.name, self.jobs.len()), ..job });
        Ok(())
    }

    fn check_command(&mut self, command: &str) -> Result<(), String> {
        let mut words = command.split_whitespace();
        let first = words.next().ok_or("the schedule has no command. Write five fields and then the command")?;
        if first.starts_with('-') {
            return Err(format!("flags of other crons, such as {}, are not supported. Leave it out", excerpt(first)));
        }
        // Some users have the name of a program, such as `mail` and `node`.
        let has_second_command = words.next().is_some_and(|second| !second.starts_with('-'));
        if has_second_command && User::from_name(first).is_ok_and(|user| user.is_some()) && !self.is_program(first) {
            return Err(format!(
                "{first} is a user, so this looks like a line of /etc/crontab or /etc/cron.d. Remove that column, and start \
                 `tenure cron` as that user"
            ));
        }
        if command.contains("# tenure:") || command.contains("#tenure:") {
            self.warn("`# tenure:` is ignored behind a command. Move it above the line");
        }
        Ok(())
    }

    fn is_program(&self, word: &str) -> bool {
        let path = self.value("PATH").map(Into::into).or_else(|| std::env::var_os("PATH"));
        std::env::split_paths(&path.unwrap_or("/usr/bin:/bin".into())).any(|folder| folder.join(word).is_file())
    }
}
