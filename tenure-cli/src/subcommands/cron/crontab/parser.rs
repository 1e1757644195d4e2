//! Parses a crontab into jobs line by line, and warns about common mistakes.
//!
//! A `# tenure: NAME OPTIONS` comment directly above a job sets its name and options, and may span several lines. An
//! unnamed job gets a default name from the `Namer`, prefixed with the application name or else the file name.

use std::collections::{BTreeSet, HashMap};
use std::env;
use std::ffi::OsString;
use std::sync::Arc;
use std::time::Duration;

use nix::unistd::User;
use tenure::Client;
use tenure::internals::job::{Schedule, useless_delay_warning};

use super::job::{Job, Variable, Variables};
use super::label;
use super::line::{self, Line};
use super::mistakes::{self, DetachedComment, Mistake};
use super::name::Namer;
use super::options::{self, Options};
use super::release::may_name_release;
use super::repeats::Names;
use crate::shared::clock;
use crate::shared::output::excerpt;
use crate::subcommands::cron::{Cron, parse_app};

/// In bytes. Linux limits the size of each argument and environment variable.
const LINE_MAX: usize = 32 << 10;

/// `TENURE_STORE` in the crontab.
pub(crate) struct StoreVariable {
    pub(crate) url: String,
    pub(crate) line: usize,
}

pub(super) struct Warning {
    pub(super) line: usize,
    pub(super) text: String,
}

pub(super) struct Parser {
    pub(super) file: String,
    keep_commands: bool,
    /// The value of --late.
    late: Option<Duration>,
    pub(super) line_number: usize,
    pub(super) jobs: Vec<Job>,
    pub(super) warnings: Vec<Warning>,
    /// The lines whose warning makes `--check` fail.
    pub(super) faulty_lines: BTreeSet<usize>,
    pub(super) variables: Vec<Variable>,
    /// For each name, the index of its latest value in `variables`.
    latest: HashMap<String, usize>,
    pub(super) store: Option<StoreVariable>,
    pub(super) has_empty_store: bool,
    /// The value of --tz.
    zone: Option<String>,
    /// An unnamed machine zone is only an error if a job needs it.
    machine_zone: Result<String, String>,
    /// The words of the `# tenure:` lines directly above the next line.
    comment: Option<String>,
    /// The next job may be the one that this was meant for.
    detached_comment: Option<DetachedComment>,
    previous_line_resembles_options: bool,
    options_reader: options::Reader,
    pub(super) namer: Namer,
    /// A variable that affects a default name and may differ between machines.
    pub(super) variable_in_names: Option<String>,
    /// Whether --app or the environment has named the application.
    has_app: bool,
    pub(super) names: Names,
    /// Only used to validate options, so it doesn't need a real store.
    client: Client,
}

impl Parser {
    /// `app` is the application's name from --app or the environment.
    pub(super) fn new(cron: &Cron, app: Option<String>, root: &clap::Command) -> Self {
        let namer = match &app {
            Some(app) => Namer::of_app(app),
            None => Namer::of_file(&cron.file().file_stem().unwrap_or_default().to_string_lossy()),
        };

        Self {
            file: cron.file().display().to_string(),
            keep_commands: cron.keep_commands,
            late: cron.late,
            line_number: 0,
            jobs: Vec::new(),
            warnings: Vec::new(),
            faulty_lines: BTreeSet::new(),
            variables: Vec::new(),
            latest: HashMap::new(),
            store: None,
            has_empty_store: false,
            zone: cron.tz.clone(),
            machine_zone: Schedule::machine_zone().map_err(|error| error.to_string()),
            comment: None,
            detached_comment: None,
            previous_line_resembles_options: false,
            options_reader: options::Reader::new(root),
            namer,
            variable_in_names: None,
            has_app: app.is_some(),
            names: Names::default(),
            client: Client::new(tenure::store::Memory::new()),
        }
    }

    pub(super) fn read_line(&mut self, bytes: &[u8]) -> Result<(), String> {
        self.line_number += 1;
        // A `# tenure:` comment only applies to the next line. If a job is commented out, its name must not pass to a
        // later job.
        let comment_above = self.comment.take();
        let text = String::from_utf8_lossy(bytes);
        let line = line::read(text.trim_start_matches(line::BYTE_ORDER_MARK).trim_end_matches('\r'))?;
        let is_ignored = matches!(line, Line::Ignored);
        let can_use_comment_above = matches!(line, Line::Options(_) | Line::Job { .. });

        if self.previous_line_resembles_options && can_use_comment_above {
            self.warn_of_line_above(
                "this comment is ignored. If it sets a job's name or options, start it with `# tenure:`",
            );
        }
        self.previous_line_resembles_options = is_ignored && line::resembles_options(&text);

        if !is_ignored {
            check_encoding_and_length(bytes, comment_above.as_deref())?;
        }
        if let Some(comment) = comment_above.as_deref().filter(|_| !can_use_comment_above) {
            self.detach(comment);
        }
        if is_ignored && self.detached_comment.is_some() && mistakes::is_disabled_job(&text) {
            self.detached_comment = None;
        }

        match line {
            Line::Ignored => Ok(()),
            Line::Options(further_words) => {
                let words = comment_above.unwrap_or_default() + "\n" + further_words;
                // Reparsing the whole comment for every line would be quadratic, so only do it if this line doesn't
                // parse on its own.
                if self.options_reader.read(further_words).is_err() {
                    self.options_reader.read(&words)?;
                }
                self.comment = Some(words);
                Ok(())
            }
            Line::Variable { name, value } => self.add_variable(name, value),
            Line::Job { when, rest } => {
                let detached_comment = self.detached_comment.take();
                let mut options = match &comment_above {
                    Some(words) => self.options_reader.read(words)?,
                    None => Options::default(),
                };
                options.inherit_late(self.late);
                let mistake = self.mistake_in_comments(&options, comment_above.as_deref(), detached_comment);
                self.add_job(when, rest, options, mistake)
            }
        }
    }

    /// Handles a `# tenure:` comment on the previous line that has no job below it.
    fn detach(&mut self, comment: &str) {
        self.warn_of_line_above("there is no job directly below this comment, so it is ignored");
        if let Ok(options) = self.options_reader.read(comment)
            && (!options.placement.is_default() || !options.after.is_empty())
        {
            self.detached_comment = Some(DetachedComment { line: self.line_number - 1, options });
        }
    }

    fn mistake_in_comments(
        &self,
        options: &Options,
        comment: Option<&str>,
        detached_comment: Option<DetachedComment>,
    ) -> Option<Mistake> {
        if let Some(mistake) = detached_comment.and_then(|detached| detached.mistake_of(options)) {
            return Some(mistake);
        }
        mistakes::of_given_name(options.name.as_deref()?, comment?, self.options_reader.definition())
    }

    fn warn(&mut self, text: impl Into<String>) {
        self.warnings.push(Warning { line: self.line_number, text: text.into() });
    }

    fn warn_that_line_never_runs(&mut self, text: impl Into<String>) {
        self.faulty_lines.insert(self.line_number);
        self.warn(text);
    }

    fn warn_of_line_above(&mut self, text: &str) {
        self.warnings.push(Warning { line: self.line_number - 1, text: text.to_owned() });
    }

    /// The value of a variable at this line, unless it is empty.
    fn value(&self, name: &str) -> Option<&str> {
        let index = *self.latest.get(name)?;
        let value = &self.variables[index].value;
        if value.is_empty() { None } else { Some(value) }
    }

    /// The zone of a schedule without CRON_TZ.
    fn default_zone(&self) -> Option<&str> {
        self.zone.as_deref().or(self.machine_zone.as_deref().ok())
    }

    fn add_variable(&mut self, name: &str, value: &str) -> Result<(), String> {
        if !value.is_empty() {
            self.interpret_variable(name, value)?;
        }
        self.namer.add_variable(name, value);
        self.latest.insert(name.to_owned(), self.variables.len());
        self.variables.push(Variable { name: name.to_owned(), value: value.to_owned() });
        Ok(())
    }

    /// Validates a non-empty variable, and warns if it won't work as it does under cron.
    ///
    /// TENURE_APP also sets the prefix of later default names, and TENURE_STORE sets `self.store`.
    fn interpret_variable(&mut self, name: &str, value: &str) -> Result<(), String> {
        let has_comment = value.split_whitespace().skip(1).any(|word| word.starts_with('#'));
        let has_job = value.split_whitespace().take_while(|word| !word.starts_with('#')).count() > 2;
        let comment_advice = || format!("the comment after {name} is part of its value. Move it to a line of its own");
        match name {
            // A zone is one word. Three or more probably mean a job on the same line, as in `CRON_TZ=UTC @daily cmd`.
            "CRON_TZ" | "TZ" if has_job => {
                return Err(format!("{name} needs a line of its own. Move the job to the next line"));
            }
            "CRON_TZ" if has_comment => return Err(comment_advice()),
            "TZ" if has_comment => self.warn(comment_advice()),
            "CRON_TZ" => {
                // Any schedule will do to validate the zone.
                Schedule::cron("@daily", Some(value)).map_err(|error| error.to_string())?;
            }
            "TZ" if self.may_be_meant_for_schedules(value) => self.warn(
                "TZ only sets the time zone for the commands. To set it for the schedules, add CRON_TZ before it",
            ),
            "MAILTO" => self.warn(
                "MAILTO is ignored, because tenure does not send mail. It prints the jobs' output instead. For alerts, \
                 start `tenure cron` with --on-failure CMD, or write `# tenure: --on-failure CMD` above a line",
            ),
            "TENURE_TAGS" => self.warn(
                "TENURE_TAGS does not tag a machine here, because every machine reads this file. Set it in the \
                 environment of `tenure cron`, or pass --tag",
            ),
            "TENURE_ACTIVE_ACTIVE" | "TENURE_EVICTION" | "TENURE_HOSTNAME" => self
                .warn(format!("{name} has no effect on the daemon here. Set it in the environment of `tenure cron`")),
            "RANDOM_DELAY" => self.warn(
                "RANDOM_DELAY is ignored. To delay a job by up to 5 minutes, write `# tenure: --spread 5m` above its \
                 line",
            ),
            "PATH" if value.contains(['$', '~']) => {
                self.warn("$ and ~ are not expanded in a crontab. Write PATH in full")
            }
            // A name from --app or from our environment wins over the one in the file.
            "TENURE_APP" if !self.has_app => self.namer = Namer::of_app(&parse_app(value)?),
            "TENURE_STORE" => match &self.store {
                None => self.store = Some(StoreVariable { url: value.to_owned(), line: self.line_number }),
                Some(StoreVariable { url, line }) if url != value => {
                    return Err(format!("line {line} specifies a different store. Use one file for each store"));
                }
                Some(_same_store) => {}
            },
            _ if ["$HOME", "${", "$("].iter().any(|start| value.starts_with(start)) => {
                self.warn(format!("$ is not expanded in a crontab's variables. Write {name} in full"));
            }
            _ => {}
        }
        Ok(())
    }

    /// Whether the user may expect this value of TZ to change the zone of the schedules.
    fn may_be_meant_for_schedules(&self, zone: &str) -> bool {
        let is_default_zone = self.default_zone() == Some(zone.trim_start_matches("Etc/"));
        self.value("CRON_TZ").is_none() && !is_default_zone
    }

    /// A job that can never run is skipped with a warning.
    ///
    /// `when` is the line's schedule, `rest` is all that follows it, and `options` are from the comment above the line.
    fn add_job(
        &mut self,
        when: String,
        rest: &str,
        options: Options,
        mut mistake: Option<Mistake>,
    ) -> Result<(), String> {
        if when.eq_ignore_ascii_case("@reboot") {
            self.warn_that_line_never_runs(
                "@reboot is not run. Start the command as a service, or with `tenure lead` if only one machine may run \
                 it",
            );
            return Ok(());
        }

        let given_zone = options.zone.as_deref().or(self.value("CRON_TZ")).or(self.zone.as_deref());
        let is_machine_zone = given_zone.is_none_or(|zone| zone.eq_ignore_ascii_case("localtime"));
        let zone = match given_zone {
            Some(zone) => zone.to_owned(),
            None => self.machine_zone.clone()?,
        };

        let schedule = match Schedule::cron(&when, Some(&zone)) {
            Ok(schedule) => schedule,
            Err(_) if Schedule::never_matches(&when) => {
                self.warn_that_line_never_runs(format!(
                    "{when:?} matches no valid date, so this job never runs. To disable a line, comment it out"
                ));
                return Ok(());
            }
            Err(error) => return Err(error.to_string()),
        };
        self.warn_of_schedule(&when, &schedule);
        if let Some(delay) = options.attempt_delay
            && let Some(warning) =
                useless_delay_warning(delay, options.attempts, options.late, &schedule, clock::wall())
        {
            self.warn(warning);
        }

        let (command, input) = line::command_and_input(rest);
        self.check_command(&command)?;
        if input.as_ref().is_some_and(|input| line::is_cut_by_mistake(&command, input)) {
            self.warn(
                "the command ends at the first %, even inside quotes, and the rest becomes its input. For a percent \
                 sign, write \\%",
            );
        }

        let name = match &options.name {
            Some(name) => {
                self.check_is_unused(name)?;
                name.clone()
            }
            None => {
                if self.variable_in_names.is_none() {
                    self.variable_in_names = self.namer.unstable_variable.clone();
                }
                mistake = mistake.or_else(|| mistakes::of_default_name(&command));
                self.namer.name(&when, rest, &command)
            }
        };
        // A job already holds the lock with its own name, so its command can't acquire it.
        if line::takes_lock(&command, &name) {
            self.warn_that_line_never_runs(format!(
                "the command asks tenure for {name:?}, which this job already holds, so it would never run. Write only \
                 the command after `--`"
            ));
        }

        let mut job = Job {
            name,
            has_generic_name: options.name.is_none() && self.namer.has_generic_prefix(),
            has_stable_name: self.namer.unstable_variable.is_none()
                && !may_name_release(rest)
                && !self.value("PATH").is_some_and(may_name_release),
            app: self.app(),
            file: self.file.clone(),
            line: self.line_number,
            label: if self.keep_commands { label::whole(&command) } else { label::without_secrets(&command) },
            when,
            zone,
            is_machine_zone,
            schedule,
            options,
            written_command: command.clone(),
            command,
            has_pipefail: false,
            has_stand_in: false,
            line_hash: None,
            namesake: None,
            input: input.unwrap_or_default(),
            variables: Variables { all: Arc::default(), count_above: self.variables.len() },
            mistake,
        };
        self.check_with_library(&job).map_err(|error| error.to_string())?;

        job.name = self.names.register(job.name, self.jobs.len());
        self.jobs.push(job);
        self.has_empty_store |= self.latest.contains_key("TENURE_STORE") && self.value("TENURE_STORE").is_none();
        Ok(())
    }

    fn warn_of_schedule(&mut self, when: &str, schedule: &Schedule) {
        for warning in schedule.warnings() {
            self.warn(warning);
        }
        // The library expands a reversed range such as 22-2 into a list, so its rendering has more commas.
        let has_backward_range = schedule.to_string().matches(',').count() > when.matches(',').count();
        if has_backward_range {
            self.warn(format!(
                "a range is reversed. tenure reads the schedule as \"{schedule}\", but Debian's cron ignores such a \
                 range"
            ));
        }
    }

    /// The application name in effect at this line, unless it fell back to the file name.
    pub(super) fn app(&self) -> Option<String> {
        self.namer.explicit_app().map(str::to_owned)
    }

    pub(super) fn add_host_to_names(&mut self, host: &str) -> Result<(), String> {
        for job in self.jobs.iter_mut().filter(|job| job.options.placement.is_each_host) {
            job.name = format!("{}@{host}", job.name);
        }
        for job in self.jobs.iter().filter(|job| job.options.placement.is_each_host) {
            let at_line = |why: String| format!("{}:{}: with --each-host, {why}", self.file, job.line);
            self.check_is_unused(&job.name).map_err(at_line)?;
            self.check_with_library(job).map_err(|error| at_line(error.to_string()))?;
        }
        Ok(())
    }

    fn check_is_unused(&self, name: &str) -> Result<(), String> {
        let Some(owner) = self.names.owner(name) else { return Ok(()) };
        let line = self.jobs[owner].line;
        Err(format!("the job on line {line} is also named {name:?}. Give each job a unique name"))
    }

    fn check_with_library(&self, job: &Job) -> tenure::Result<()> {
        job.plan(&self.client, job.schedule.clone())?;
        if let Some(ttl) = job.options.ttl {
            self.client.lock(job.name.as_str()).ttl(ttl).build()?;
        }
        Ok(())
    }

    /// Rejects a line that was written for another kind of crontab.
    fn check_command(&mut self, command: &str) -> Result<(), String> {
        let mut words = command.split_whitespace();
        let first = words.next().ok_or("the schedule has no command. Write five fields and then the command")?;
        if first.starts_with('-') {
            return Err(format!(
                "flags from other cron implementations, such as {}, are not supported. Remove the flag",
                excerpt(first)
            ));
        }

        // A system crontab has a user name before the command. If the second word is an option, though, `first` must be
        // the program.
        let may_have_user_column = words.next().is_some_and(|second| !second.starts_with('-'));
        // Some users share a name with a program, such as `mail` or `node`. Assume that the program is meant.
        if may_have_user_column && is_user(first) && !self.is_program(first) {
            return Err(format!(
                "{first} is a user, so this looks like a line of /etc/crontab or /etc/cron.d. Remove that column, and start \
                 `tenure cron` as that user"
            ));
        }

        if command.contains("# tenure:") || command.contains("#tenure:") {
            self.warn("`# tenure:` is ignored after a command. Move it above the line");
        }
        Ok(())
    }

    /// Whether `word` is a program on this line's PATH.
    fn is_program(&self, word: &str) -> bool {
        let path = match self.value("PATH") {
            Some(path) => OsString::from(path),
            None => env::var_os("PATH").unwrap_or(OsString::from("/usr/bin:/bin")),
        };
        env::split_paths(&path).any(|folder| folder.join(word).is_file())
    }
}

fn is_user(word: &str) -> bool {
    // The lookup may query a directory server, which fuzzer input must not reach.
    !cfg!(fuzzing) && matches!(User::from_name(word), Ok(Some(_)))
}

/// The comment above a line counts towards its length.
fn check_encoding_and_length(line: &[u8], comment_above: Option<&str>) -> Result<(), String> {
    if std::str::from_utf8(line).is_err() {
        return Err("the line is not UTF-8. Save the file as UTF-8".to_owned());
    }
    let comment_length = comment_above.map_or(0, str::len);
    if line.len() + comment_length > LINE_MAX {
        return Err("the line is longer than 32 KiB. Move its text into a script".to_owned());
    }
    Ok(())
}
