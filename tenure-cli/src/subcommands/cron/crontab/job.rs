//! A crontab job: one line, plus the comment and variables above it.

use std::sync::Arc;

use tenure::Client;
use tenure::internals::job::{Plan, Schedule};

use super::mistakes::Mistake;
use super::options::{Options, Predecessor};

pub(crate) const DEFAULT_SHELL: &str = "/bin/sh";

#[derive(Clone, Debug)]
pub(crate) struct Job {
    pub(crate) name: String,
    /// Whether its default name starts with a file name that other applications use too, such as `crontab`.
    pub(crate) has_generic_name: bool,
    /// Whether none of the inputs to its default name appear to change between releases.
    pub(crate) has_stable_name: bool,
    /// The application name in effect at this line, or `None` if it falls back to the file name.
    pub(crate) app: Option<String>,
    /// The crontab's path as it was given.
    pub(crate) file: String,
    pub(crate) line: usize,
    /// The form of the command that's written to the store.
    pub(crate) label: String,
    /// The schedule as written.
    pub(crate) when: String,
    pub(crate) zone: String,
    /// Whether `zone` is just this machine's zone, which may differ on other machines.
    pub(crate) is_machine_zone: bool,
    pub(crate) schedule: Schedule,
    pub(crate) options: Options,
    pub(crate) written_command: String,
    /// What the job's shell runs: the command as written, unless one of the next two fields is set.
    pub(crate) command: String,
    /// Whether `command` turns `pipefail` on for a dump's pipeline.
    pub(crate) has_pipefail: bool,
    /// Whether `command` hands the line over to bash.
    pub(crate) has_stand_in: bool,
    /// The command's stdin: the text after the first `%`.
    pub(crate) input: String,
    pub(super) variables: Variables,
    pub(crate) mistake: Option<Mistake>,
    /// Equal for lines that do the same work, whatever their names. `None` with `--each-host`.
    pub(crate) line_hash: Option<u32>,
    pub(crate) namesake: Option<Namesake>,
}

/// The same `--each-host` line under this machine's other host name.
#[derive(Clone, Debug)]
pub(crate) enum Namesake {
    /// The job of the machine that has kept the plain host name.
    Elder(String),
    /// Our own job from before we took the plain name back.
    Former(String),
}

impl Namesake {
    pub(crate) fn name(&self) -> &str {
        let (Self::Elder(name) | Self::Former(name)) = self;
        name
    }
}

impl Job {
    /// With `--each-host`, the part of the name that all hosts share.
    pub(crate) fn name_without_host(&self) -> Option<&str> {
        let (name, _host) = self.name.rsplit_once('@').filter(|_| self.options.placement.is_each_host)?;
        Some(name)
    }

    /// The names of the jobs that this one runs after.
    pub(crate) fn predecessors(&self) -> Vec<String> {
        self.options.after.iter().map(|predecessor| self.name_of(predecessor)).collect()
    }

    fn name_of(&self, Predecessor { name, is_per_host }: &Predecessor) -> String {
        match self.name.rsplit_once('@') {
            Some((_, host)) if *is_per_host => format!("{name}@{host}"),
            _ => name.clone(),
        }
    }

    pub(crate) fn renamed(&self, name: &str) -> Self {
        Self { name: name.to_owned(), ..self.clone() }
    }

    /// The variables above the job's line, in file order. Later ones override earlier ones.
    pub(crate) fn variables(&self) -> impl DoubleEndedIterator<Item = (&str, &str)> {
        let above = &self.variables.all[..self.variables.count_above];
        above.iter().map(|variable| (variable.name.as_str(), variable.value.as_str()))
    }

    pub(crate) fn variable(&self, name: &str) -> Option<&str> {
        self.variables().rfind(|(other, _)| *other == name).map(|(_, value)| value)
    }

    /// Whether the command gets this variable, from the crontab or from our own environment.
    pub(super) fn has_variable(&self, name: &str) -> bool {
        self.variable(name).is_some() || std::env::var_os(name).is_some()
    }

    pub(crate) fn shell(&self) -> &str {
        self.variable("SHELL").filter(|shell| !shell.is_empty()).unwrap_or(DEFAULT_SHELL)
    }

    pub(crate) fn plan(&self, client: &Client, schedule: Schedule) -> tenure::Result<Plan> {
        let plan = Plan::new(client, &self.name, schedule, self.options.attempts, self.options.late)?;
        let elder = self.namesake.as_ref().filter(|namesake| matches!(namesake, Namesake::Elder(_)));
        Ok(plan
            .after(&self.predecessors())?
            .with_spread(self.options.spread)?
            .with_backoff()
            .paused_with(elder.map(Namesake::name))
            .with_app(self.app.clone())
            .with_attempt_delay(self.options.attempt_delay)
            .with_warn_after(self.options.warn_after)
            .with_hook(self.options.on_failure.is_some())
            .with_change_hook(self.options.on_change.is_some()))
    }
}

/// A job's variables. All jobs share one list, to keep memory linear in the file size.
#[derive(Clone, Debug)]
pub(super) struct Variables {
    /// Every variable in the file. Empty until parsing is complete.
    pub(super) all: Arc<[Variable]>,
    /// How many of them precede the job's line.
    pub(super) count_above: usize,
}

#[derive(Debug)]
pub(super) struct Variable {
    pub(super) name: String,
    pub(super) value: String,
}
