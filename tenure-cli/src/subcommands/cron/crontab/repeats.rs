//! Lines that have the same default name. They are numbered by their order, so an edit would give one the name of another.
//!
//! A process that starts cannot know the file's earlier order. So such lines need names in comments, unless they are exact copies.

use std::collections::HashMap;

use super::Job;

/// Jobs that have asked for the same name.
pub(super) struct Repeat {
    /// The line of the second job.
    pub(super) line: usize,
    pub(super) is_error: bool,
    pub(super) message: String,
}

#[derive(Default)]
pub(super) struct Names {
    /// The indices of the jobs that have asked for each name.
    jobs: HashMap<String, Vec<usize>>,
}

impl Names {
    /// The index of the job that has this name.
    pub(super) fn owner(&self, name: &str) -> Option<usize> {
        self.jobs.get(name).map(|jobs| jobs[0])
    }

    /// The name, with a number if another job has it. Earlier versions have stored these names, so this rule can never change.
    pub(super) fn take(&mut self, name: String, index: usize) -> String {
        let jobs = self.jobs.entry(name.clone()).or_default();
        jobs.push(index);
        match jobs.len() {
            1 => name,
            number => self.take(format!("{name}-{number}"), index),
        }
    }

    pub(super) fn repeats(&self, jobs: &[Job]) -> Vec<Repeat> {
        let mut groups: Vec<&Vec<usize>> = self.jobs.values().filter(|group| group.len() > 1).collect();
        groups.sort();
        groups.iter().map(|group| repeat(&group.iter().map(|index| &jobs[*index]).collect::<Vec<_>>())).collect()
    }
}

/// One message has all comments, because the numbers of the other lines change when only some lines get theirs.
fn repeat(jobs: &[&Job]) -> Repeat {
    let comment =
        |job: &&Job| format!("`# tenure: {}` above line {}", shlex::try_quote(&job.name).unwrap_or_default(), job.line);
    let comments: Vec<String> = jobs.iter().filter(|job| job.options.name.is_none()).map(comment).collect();
    let is_error = !jobs.iter().all(|job| is_copy(job, jobs[0]));
    let (first, comments) = (jobs[0].line, comments.join(", "));
    let message = if is_error {
        format!(
            "this line repeats line {first}, and equal lines with different variables or options need names. Otherwise an edit \
             could give one the history and the pause of another. To keep the names that this file has had, write {comments}. If \
             you have just added or moved such a line, give each old line its name from `tenure jobs` instead"
        )
    } else {
        format!(
            "this line repeats line {first}. Both run, but if you remove either, the other has the first one's name and pause. To \
             keep each name with its line, write {comments}"
        )
    };
    Repeat { line: jobs[1].line, is_error, message }
}

/// Whether it makes no difference which of the two jobs runs.
fn is_copy(one: &Job, other: &Job) -> bool {
    one.variables.above == other.variables.above
        && one.options == other.options
        && one.command.trim_end() == other.command.trim_end()
        && one.input == other.input
}
