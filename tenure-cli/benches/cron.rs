//! Measures the cost of idle jobs in `tenure cron`, and how soon it starts a job, against Debian's cron. It takes three minutes.

#![allow(missing_docs, reason = "a benchmark")]
#![allow(clippy::disallowed_methods, reason = "a benchmark runs in real time")]

#[path = "../tests/cli/cron/debian.rs"]
mod debian;

use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::thread::sleep;
use std::time::Duration;

use jiff::Timestamp;
use testkit::bench::{Limit, figure, median};
use testkit::{Postgres, Redis, eventually};

/// An idle job asks the store once a minute at least.
const IDLE: Duration = Duration::from_secs(62);
const MINUTES: usize = 2;

fn main() {
    let folder = tempfile::tempdir().unwrap();
    idle(folder.path());
    start(folder.path());
}

struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = (self.0.kill(), self.0.wait());
    }
}

fn tenure(url: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_tenure"));
    command.env("TENURE_STORE", url).stderr(Stdio::null());
    command
}

fn cron(url: &str, file: &Path) -> Process {
    Process(tenure(url).args(["cron", "-q"]).arg(file).spawn().unwrap())
}

/// The number after `name` in a text with one value in each line.
fn number(text: &str, name: &str) -> f64 {
    let value = text.lines().find_map(|line| line.strip_prefix(name)).expect(name);
    value.trim().trim_end_matches(" kB").parse().unwrap()
}

fn idle(folder: &Path) {
    let hour = (Timestamp::now().as_second() / 3_600 + 12) % 24;
    let daemons = [100, 1_000].map(|lines| {
        let (redis, file) = (Redis::start(), folder.join(format!("idle-{lines}")));
        let jobs: String = (0..lines).map(|n| format!("{} {hour} * * * ./report.sh {n}\n", n % 60)).collect();
        fs::write(&file, format!("CRON_TZ=Europe/Berlin\n{jobs}")).unwrap();
        let daemon = cron(&redis.url(), &file);
        let listed = || tenure(&redis.url()).arg("jobs").output().unwrap().stdout.split(|byte| *byte == b'\n').count();
        eventually("the store knows all jobs", || listed() > lines + 1);
        (daemon, redis)
    });
    let traffic = || {
        daemons.each_ref().map(|(_, redis)| {
            let stats = redis.command(&["INFO", "stats"]);
            number(&stats, "total_net_input_bytes:") + number(&stats, "total_net_output_bytes:")
        })
    };
    sleep(Duration::from_secs(2));
    let before = traffic();
    sleep(IDLE);
    let after = traffic();
    let [few, many] = [0, 1].map(|index| (after[index] - before[index]) / 1e3);
    let absolutes = format!("{many:.0} kB against {few:.0} kB in {IDLE:?}");
    figure("1,000 idle lines / 100, store traffic", many / few, Limit::AtMost(12.0), &absolutes);

    let [few, many] = daemons.each_ref().map(|(daemon, _)| {
        number(&fs::read_to_string(format!("/proc/{}/status", daemon.0.id())).unwrap(), "VmHWM:") * 1_024.0 / 1e6
    });
    figure(
        "1,000 idle lines / 100, memory",
        many / few,
        Limit::AtMost(12.0),
        &format!("{many:.1} MB against {few:.1} MB"),
    );
    figure("1,000 idle lines, memory / 50 MB", many / 50.0, Limit::AtMost(1.0), &format!("{many:.1} MB"));
}

/// The time from the full minute until the command runs. All three have the same line, and run in the same minutes.
fn start(folder: &Path) {
    let Some(mut debian) = debian::cron(&folder.join("Debian")) else { return };
    let (redis, postgres) = (Redis::start(), Postgres::start());
    assert!(tenure(&postgres.url()).arg("migrate").output().unwrap().status.success());
    let files = ["Debian", "Redis", "Postgres"].map(|name| {
        let file = folder.join(name);
        fs::write(&file, format!("* * * * * date +\\%s\\%N >> {}.times\n", file.display())).unwrap();
        file
    });
    let _daemons = [Process(debian.spawn().unwrap()), cron(&redis.url(), &files[1]), cron(&postgres.url(), &files[2])];
    // One of them may have missed a minute that began during the start.
    let first = (Timestamp::now().as_second() + 2) / 60 + 1;
    sleep(Duration::from_secs(((first + MINUTES as i64 - 1) * 60 + 5 - Timestamp::now().as_second()) as u64));

    let [debian, on_redis, on_postgres] = files.map(|file| {
        let times = fs::read_to_string(file.with_extension("times")).unwrap();
        let times = times.lines().map(|nanos| nanos.parse::<i64>().unwrap() / 1_000_000);
        let delays: Vec<f64> = times.filter(|ms| ms / 60_000 >= first).map(|ms| (ms % 60_000) as f64).collect();
        assert_eq!(delays.len(), MINUTES, "{}", file.display());
        median(delays)
    });
    for (name, ours) in [("Redis", on_redis), ("Postgres", on_postgres)] {
        let absolutes = format!("{ours:.0} ms against {debian:.0} ms after the minute");
        figure(&format!("start of a job / Debian's cron, {name}"), ours / debian, Limit::AtMost(1.0), &absolutes);
    }
}
