//! Runs tests side by side, in as many processes as their weights allow. Each process writes to a log file.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use super::programs::{Program, Test};
use super::total::Total;
use crate::run::target_folder;

/// The weight that one processor carries.
const PROCESSOR: usize = 8;
/// The tests of one process share tenure's thread, so a process runs only this weight at a time, or one heavier test.
const PROCESS: usize = 4;
/// The weight that the API servers of a process add.
const API_SERVERS: usize = 4;
/// After this time without output, the running processes are named.
const SILENCE: Duration = Duration::from_secs(120);
/// A process that has printed nothing for so long hangs, unless `TENURE_CASES` has asked for a long run.
const HANGS: Duration = Duration::from_secs(15 * 60);

/// The tests for one process. They have the same weight.
pub(super) struct Batch<'a> {
    program: &'a Program,
    tests: Vec<&'a Test>,
}

struct Running<'a> {
    batch: Batch<'a>,
    process: Child,
    log: PathBuf,
    since: Instant,
}

/// Divides the wanted tests among processes, the longest first.
pub(super) fn batches(programs: &[Program], is_wanted: impl Fn(&Test) -> bool) -> Vec<Batch<'_>> {
    let mut batches = Vec::new();
    for program in programs {
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for test in program.tests.iter().filter(|test| is_wanted(test)) {
            groups.entry((&test.process, test.needs.weight)).or_default().push(test);
        }
        batches.extend(groups.into_values().map(|tests| Batch { program, tests }));
    }
    batches.sort_by_key(|batch| (Reverse(batch.tests.len() * batch.weight()), batch.name()));
    batches
}

/// Runs all batches with these variables, also after one has failed.
pub(super) fn run(mut waiting: Vec<Batch<'_>>, variables: &[(&str, PathBuf)]) -> Total {
    let capacity = PROCESSOR * std::thread::available_parallelism().map_or(1, usize::from).min(8);
    let logs = target_folder().join("test-logs").join(std::process::id().to_string());
    let (mut running, mut total, mut printed) = (Vec::<Running>::new(), Total::default(), Instant::now());
    while !waiting.is_empty() || !running.is_empty() {
        let load: usize = running.iter().map(Running::load).sum();
        if let Some(next) = waiting.iter().position(|batch| load == 0 || load + batch.load(0) <= capacity) {
            let batch = waiting.remove(next);
            let name = batch.name();
            match batch.start(&logs, variables) {
                Ok(started) => running.push(started),
                Err(error) => total.add_failure(&format!("{name} did not start: {error}")),
            }
            continue;
        }
        std::thread::sleep(Duration::from_millis(100));
        running.retain_mut(|one| {
            if one.hangs() {
                println!("{} has printed nothing for {HANGS:?}, and is killed", one.batch.name());
                let _ = one.process.kill();
            }
            let Some(status) = one.process.try_wait().expect("it is our child") else { return true };
            one.report(status, &mut total);
            printed = Instant::now();
            false
        });
        if printed.elapsed() > SILENCE {
            running.iter().for_each(|one| println!("still running: {}, see {}", one.batch.name(), one.log.display()));
            printed = Instant::now();
        }
    }
    // The folder stays if it has the log of a failure.
    let _ = fs::remove_dir(logs);
    total
}

impl<'a> Batch<'a> {
    fn name(&self) -> String {
        format!("{} {}", self.program.name, self.tests[0].process).trim_end().to_owned()
    }

    fn weight(&self) -> usize {
        self.tests[0].needs.weight
    }

    fn threads(&self) -> usize {
        (PROCESS / self.weight()).max(1)
    }

    /// The weight of the tests that run after so many have ended.
    fn load(&self, ended: usize) -> usize {
        let servers = if self.tests[0].starts_api_servers() { API_SERVERS } else { 0 };
        servers + self.weight() * self.tests.len().saturating_sub(ended).clamp(1, self.threads())
    }

    fn start(self, logs: &Path, variables: &[(&str, PathBuf)]) -> std::io::Result<Running<'a>> {
        let Test { needs, .. } = self.tests[0];
        let log = format!("{}-{}-{}.log", self.name().replace(['/', ' ', ':'], "-"), needs.tier.name(), needs.weight);
        let log = logs.join(log);
        fs::create_dir_all(logs)?;
        let (file, mut command) = (File::create(&log)?, self.program.command());
        command.args(["--include-ignored", "--exact", "--color=never", &format!("--test-threads={}", self.threads())]);
        // libtest-mimic takes only one name to run, but any number to skip.
        let others = self.program.tests.iter().filter(|test| self.tests.iter().all(|ours| ours.name != test.name));
        command.args(others.map(|test| format!("--skip={}", test.name))).envs(variables.iter().cloned());
        let process = command.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file).spawn()?;
        Ok(Running { batch: self, process, log, since: Instant::now() })
    }
}

impl Running<'_> {
    fn output(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.log).unwrap_or_default()).into_owned()
    }

    fn hangs(&self) -> bool {
        let silence = fs::metadata(&self.log).and_then(|log| log.modified()).ok().and_then(|at| at.elapsed().ok());
        silence > Some(HANGS) && self.since.elapsed() > HANGS && std::env::var_os("TENURE_CASES").is_none()
    }

    fn load(&self) -> usize {
        self.batch.load(self.output().lines().filter(|line| line.starts_with("test ") && line.ends_with(" ok")).count())
    }

    fn report(&self, status: ExitStatus, total: &mut Total) {
        let (name, count) = (self.batch.name(), self.batch.tests.len());
        let source = format!("{name} ({status}, see {})", self.log.display());
        let has_passed = total.add(&source, &self.output(), count, status.success());
        let verdict = if has_passed { "ok" } else { "FAILED" };
        println!("{verdict:6}{count:5} tests{:7.1} s  {name}", self.since.elapsed().as_secs_f64());
        if has_passed {
            let _ = fs::remove_file(&self.log);
        }
    }
}
