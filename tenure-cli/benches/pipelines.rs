//! Times job pipelines on three hosts, in programs and in `tenure cron`, and then `tenure jobs trigger --wait` and
//! `tenure machines forget`. Each runs on Redis at its usual size and at ten times that.
//!
//! The command counts include those that scripts run.

#![allow(missing_docs, reason = "a benchmark")]
#![allow(clippy::disallowed_methods, reason = "a benchmark runs in real time")]

use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::thread::sleep;
use std::time::{Duration, Instant, SystemTime};

use rustix::process::{Pid, Signal, kill_process};
use tenure::block_on;
use tenure::job::WorkError;
use testkit::bench::{Limit, figure, median};
use testkit::{Redis, eventually};
use tokio::runtime::Builder;

const HOSTS: usize = 3;
/// A pipeline that starts no job for this long is stuck.
const PATIENCE: Duration = Duration::from_secs(90);

fn main() {
    for pipeline in [Pipeline::Chain(50), Pipeline::Chain(500), Pipeline::Fan(200), Pipeline::Fan(2_000)] {
        in_programs(pipeline);
        in_daemons(pipeline);
    }
    for jobs in [100, 1_000] {
        operate(jobs);
    }
}

/// The jobs are numbered, and each is scheduled on one host only, so that a chain changes hosts at every link.
#[derive(Clone, Copy)]
enum Pipeline {
    /// This many jobs, each after the one before it.
    Chain(usize),
    /// This many jobs after one.
    Fan(usize),
}

impl Pipeline {
    fn jobs(self) -> usize {
        match self {
            Self::Chain(jobs) => jobs,
            Self::Fan(followers) => followers + 1,
        }
    }

    fn predecessor(self, job: usize) -> Option<String> {
        let previous = job.checked_sub(1)?;
        Some(match self {
            Self::Chain(_) => format!("job{previous}"),
            Self::Fan(_) => "job0".to_owned(),
        })
    }
}

/// A schedule whose next slot is a few seconds away, and which has no other for at least ten minutes.
struct Timing {
    period: Duration,
    slot: SystemTime,
}

impl Timing {
    fn for_jobs(jobs: usize) -> Self {
        let time_to_store_jobs = 4 + jobs as u64 / 200;
        let mut slot = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs() + time_to_store_jobs;
        loop {
            if let Some(period) = (600..10_000_000).find(|period| slot.is_multiple_of(*period)) {
                let slot = SystemTime::UNIX_EPOCH + Duration::from_secs(slot);
                return Self { period: Duration::from_secs(period), slot };
            }
            slot += 1;
        }
    }
}

fn commands(redis: &Redis) -> f64 {
    let stats = redis.command(&["INFO", "stats"]);
    stats.lines().find_map(|line| line.strip_prefix("total_commands_processed:")).unwrap().trim().parse().unwrap()
}

/// Measures from the slot until all jobs have `started`.
fn measure(pipeline: Pipeline, interface: &str, redis: &Redis, timing: &Timing, started: impl Fn() -> usize) {
    let just_before = timing.slot - Duration::from_millis(100);
    sleep(just_before.duration_since(SystemTime::now()).expect("the jobs were set up before their slot"));
    // A job that is first stored after the slot would never run it.
    let stored = redis.command(&["EVAL", "return #redis.call('KEYS', '*:note:{job*')", "0"]);
    assert_eq!(
        stored.trim().trim_start_matches(':'),
        pipeline.jobs().to_string(),
        "the machine was too slow to store all jobs before their slot"
    );
    let commands_before = commands(redis);

    let mut count = 0;
    let mut last_progress = Instant::now();
    while count < pipeline.jobs() {
        sleep(Duration::from_millis(5));
        let previous = std::mem::replace(&mut count, started());
        if count > previous {
            last_progress = Instant::now();
        }
        assert!(last_progress.elapsed() < PATIENCE, "only {count} jobs have started");
    }

    let seconds = timing.slot.elapsed().unwrap().as_secs_f64();
    let commands = (commands(redis) - commands_before) / count as f64;
    let absolutes = format!("all started {seconds:.2} s after the slot, {commands:.0} commands per job");
    match pipeline {
        Pipeline::Chain(jobs) => {
            let per_link = seconds * 1e3 / (jobs - 1) as f64;
            figure(&format!("chain of {jobs}, {interface}, ms per link"), per_link, Limit::AtMost(100.0), &absolutes);
        }
        Pipeline::Fan(jobs) => {
            let per_job = seconds * 1e3 / jobs as f64;
            figure(&format!("{jobs} after one, {interface}, ms per job"), per_job, Limit::AtMost(20.0), &absolutes);
        }
    }
}

fn in_programs(pipeline: Pipeline) {
    let redis = Redis::start();
    let runtime = Builder::new_multi_thread().enable_all().build().unwrap();
    let _entered = runtime.enter();
    let clients = [(); HOSTS].map(|()| block_on(tenure::open(&redis.url())).unwrap());
    let timing = Timing::for_jobs(pipeline.jobs());
    let started = Arc::new(AtomicUsize::new(0));

    let mut schedules = Vec::new();
    for number in 0..pipeline.jobs() {
        let mut job = clients[number % HOSTS].job(format!("job{number}")).every(timing.period);
        if let Some(predecessor) = pipeline.predecessor(number) {
            job = job.after(predecessor);
        }
        let started = started.clone();
        let work = async move |_| {
            started.fetch_add(1, Relaxed);
            Ok::<_, WorkError>(())
        };
        schedules.push(job.start(work).unwrap());
    }
    measure(pipeline, "library", &redis, &timing, || started.load(Relaxed));
}

fn in_daemons(pipeline: Pipeline) {
    let redis = Redis::start();
    let directory = tempfile::tempdir().unwrap();
    let timing = Timing::for_jobs(pipeline.jobs());
    let line = |number: usize| {
        let after = pipeline.predecessor(number).map(|name| format!("--after {name}")).unwrap_or_default();
        let period = timing.period.as_secs();
        format!("# tenure: job{number} --on host{} {after}\n@every {period}s echo >> started\n", number % HOSTS)
    };
    fs::write(directory.path().join("shop"), (0..pipeline.jobs()).map(line).collect::<String>()).unwrap();

    let _daemons: Vec<Daemon> = (0..HOSTS).map(|host| Daemon::start(&redis, directory.path(), host)).collect();
    let started = || fs::metadata(directory.path().join("started")).map_or(0, |file| file.len() as usize);
    measure(pipeline, "cron", &redis, &timing, started);
}

/// Triggers some of a daemon's idle jobs, and then stops the daemon and forgets it.
fn operate(jobs: usize) {
    let redis = Redis::start();
    let directory = tempfile::tempdir().unwrap();
    let line = |number| format!("# tenure: job{number} --each-host\n@every 366d true\n");
    fs::write(directory.path().join("shop"), (0..jobs).map(line).collect::<String>()).unwrap();
    let daemon = Daemon::start(&redis, directory.path(), 0);
    let client = block_on(tenure::open(&redis.url())).unwrap();
    eventually("the store has all jobs", || block_on(client.jobs()).unwrap().len() == jobs);

    let mut of_cli = Vec::new();
    let mut of_library = Vec::new();
    for number in 0..11 {
        // These pauses spread the triggers over the daemon's poll interval.
        sleep(Duration::from_millis(130));
        of_cli.push(milliseconds(|| run(&redis, &format!("jobs trigger --wait job{number}@host0"))));
        sleep(Duration::from_millis(130));
        let job = client.job(format!("job{}@host0", number + 11));
        of_library.push(milliseconds(|| drop(block_on(job.trigger()).unwrap())));
    }
    for (name, times) in [("trigger --wait", of_cli), ("Job::trigger", of_library)] {
        let slowest = times.iter().copied().fold(0.0, f64::max);
        let name = format!("{name} among {jobs} jobs, ms");
        figure(&name, median(times), Limit::AtMost(200.0), &format!("at most {slowest:.0} ms"));
    }

    drop(daemon);
    let commands_before = commands(&redis);
    let seconds = milliseconds(|| run(&redis, "machines forget host0")) / 1e3;
    let absolutes = format!("{:.0} commands per job", (commands(&redis) - commands_before) / jobs as f64);
    assert_eq!(block_on(client.jobs()).unwrap().len(), 0);
    figure(&format!("machines forget with {jobs} jobs, s"), seconds, Limit::AtMost(5.0), &absolutes);
}

fn milliseconds(work: impl FnOnce()) -> f64 {
    let start = Instant::now();
    work();
    start.elapsed().as_secs_f64() * 1e3
}

fn tenure(redis: &Redis, line: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_tenure"));
    command.args(line.split(' ')).env("TENURE_STORE", redis.url());
    command
}

fn run(redis: &Redis, line: &str) {
    let output = tenure(redis, line).output().unwrap();
    assert!(output.status.success(), "{line}: {output:?}");
}

struct Daemon(Child);

impl Daemon {
    fn start(redis: &Redis, directory: &Path, host: usize) -> Self {
        let mut command = tenure(redis, &format!("cron -q --tz UTC --hostname host{host} shop"));
        Self(command.current_dir(directory).stderr(Stdio::null()).spawn().unwrap())
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        let _ = kill_process(Pid::from_child(&self.0), Signal::TERM);
        let _ = self.0.wait();
    }
}
