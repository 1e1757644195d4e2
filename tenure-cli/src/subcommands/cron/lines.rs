//! Divides a crontab into the lines that this machine runs, and those that it leaves to others.
//!
//! Only this machine's host name and tags decide that, so nothing in the store can start or block a run.

use std::collections::BTreeSet;
use std::rc::Rc;

use super::Cron;
use super::crontab::{Crontab, Identity, Job, Namesake, Options, parse_tag};
use crate::shared::exit::{Failure, Result};
use crate::shared::output::{count, excerpt};

/// The tags have to fit into the machine's entry in the store.
const MAX_TAGS: usize = 16;
const MAX_TAG_BYTES: usize = 256;

/// The tags from `--tag`, or else from TENURE_TAGS.
pub(super) fn own_tags(cron: &Cron) -> Result<Vec<String>> {
    let mut tags: BTreeSet<String> = cron.tags.iter().cloned().collect();
    let variable = std::env::var_os("TENURE_TAGS").unwrap_or_default();
    if tags.is_empty() && !variable.is_empty() {
        for tag in variable.to_string_lossy().split(',') {
            let invalid = |why| Failure::usage(format!("TENURE_TAGS has the invalid tag '{}': {why}", excerpt(tag)));
            tags.insert(parse_tag(tag).map_err(invalid)?);
        }
    }

    if tags.len() > MAX_TAGS || tags.iter().map(String::len).sum::<usize>() > MAX_TAG_BYTES {
        return Err(Failure::usage(format!(
            "a machine can have up to {MAX_TAGS} tags, with {MAX_TAG_BYTES} characters in total. Leave out those that no \
             line uses"
        )));
    }
    Ok(tags.into_iter().collect())
}

/// The name that this machine's `--each-host` jobs run under.
#[derive(Clone, PartialEq)]
pub(super) enum HostName {
    Plain,
    /// Another machine has had the plain name for longer.
    Alias(String),
    /// The plain name, after a time under this alias.
    Regained(String),
}

#[derive(Clone)]
pub(super) struct Lines {
    pub(super) own: Vec<Rc<Job>>,
    /// The lines whose `--on` doesn't match this machine.
    pub(super) others: Vec<Rc<Job>>,
    /// The lines that have a mistake, whichever machine they are for.
    pub(super) withheld: Vec<Rc<Job>>,
    pub(super) identity: Identity,
    tags: Vec<String>,
    daemon_options: Options,
}

impl Lines {
    pub(super) fn new(crontab: Crontab, tags: &[String]) -> Self {
        let Crontab { jobs, withheld, identity, daemon_options, .. } = crontab;
        let withheld = withheld.into_iter().map(Rc::new).collect();
        let tags = tags.to_vec();
        let mut lines = Self { own: Vec::new(), others: Vec::new(), withheld, identity, tags, daemon_options };
        for job in jobs {
            lines.add(Rc::new(job));
        }
        lines
    }

    pub(super) fn add(&mut self, job: Rc<Job>) {
        if self.is_for_this_machine(&job) { self.own.push(job) } else { self.others.push(job) }
    }

    /// The lines with the `--each-host` jobs renamed for this machine's current host name.
    pub(super) fn under(&self, name: &HostName) -> Self {
        let mut lines = self.clone();
        for job in lines.own.iter_mut().filter(|job| job.options.placement.is_each_host) {
            let with_alias = |alias: &str| format!("{}@{alias}", job.name_without_host().unwrap_or_default());
            let (name, namesake) = match name {
                HostName::Plain => continue,
                HostName::Alias(alias) => (with_alias(alias), Namesake::Elder(job.name.clone())),
                HostName::Regained(alias) => (job.name.clone(), Namesake::Former(with_alias(alias))),
            };
            let mut renamed = job.renamed(&name);
            renamed.namesake = Some(namesake);
            *job = Rc::new(renamed);
        }
        lines
    }

    pub(super) fn is_for_this_machine(&self, job: &Job) -> bool {
        job.options.placement.matches(&self.identity.host, &self.tags)
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &Rc<Job>> {
        self.own.iter().chain(&self.others)
    }

    /// Such as `3 jobs`, or `3 jobs (1 more is for other machines)`.
    pub(super) fn summary(&self) -> String {
        let own = count(self.own.len(), "job");
        match self.others.len() {
            0 => own,
            1 => format!("{own} (1 more is for other machines)"),
            others => format!("{own} ({others} more are for other machines)"),
        }
    }

    /// A copy of a line that isn't for this machine, for reporting the alerts of the job `name`.
    ///
    /// It only has the daemon's hooks, because the line's own may need something that only its machines have.
    pub(super) fn stand_in(&self, line: &Job, name: &str) -> Rc<Job> {
        let mut job = line.renamed(name);
        job.namesake = None;
        job.options = self.daemon_options.clone();
        job.options.attempts = line.options.attempts;
        job.options.late = line.options.late;
        job.options.spread = line.options.spread;
        Rc::new(job)
    }

    /// The line for reporting the alerts of another host's `--each-host` job.
    pub(super) fn for_host_job(&self, name: &str) -> Option<Rc<Job>> {
        let (line_name, _host) = name.rsplit_once('@')?;
        let is_its_line = |line: &&Rc<Job>| line.name_without_host() == Some(line_name);
        if let Some(line) = self.own.iter().find(is_its_line) {
            let mut job = line.renamed(name);
            job.namesake = None;
            return Some(Rc::new(job));
        }
        // That host may have another crontab. Any line will do then, as the lookout goes by the stored schedule.
        let line = self.others.iter().find(is_its_line).or_else(|| self.all().next())?;
        Some(self.stand_in(line, name))
    }
}
