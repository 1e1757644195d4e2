//! Real servers, real processes, real faults, and a checker of what the clients saw.
//!
//! ```text
//!   process of clients ─┐                    ┌─ link ── server
//!   process of clients ─┼── locks, by URL ───┼─ link ── server      ◀── nemesis
//!   process of clients ─┘                    └─ link ── server
//!        │      └── reads and writes with its token ──▶ a resource that refuses older ones
//!        └── history ──▶ checker
//! ```
//!
//! As a test it runs a short selection, and shows that the checker sees what it is to see. `cargo xtask chaos` runs the
//! rest. A seed decides what is done and when it is meant to be; how the machine's processes take turns it cannot decide,
//! so a run is repeated in kind, not in each step.
//!
//! * `topology.rs` is what is deployed, `nemesis.rs` what is done to it, `faults.rs`, `failover.rs` and `../deployment` how;
//! * `worker.rs` is a process of clients, `candidate.rs` one that wants to lead, `job.rs` their job, `crowd.rs` all of them, `resource.rs` what they protect;
//! * `history.rs` is what they tell, `checker.rs` what must be so of it, `planted.rs` where it is not;
//! * `run.rs` does one run and reports.
//!
//! Tier: ci, weight 5.

#![allow(missing_docs, reason = "a test")]
#![allow(clippy::disallowed_methods, reason = "tests live in real time")]
#![cfg_attr(not(target_os = "linux"), allow(unused, reason = "it needs /proc and LD_PRELOAD"))]

use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use libtest_mimic::{Arguments, Trial};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

mod candidate;
mod chance;
mod checker;
mod crowd;
#[path = "../deployment/mod.rs"]
mod deployment;
mod failover;
mod faults;
mod history;
mod job;
mod nemesis;
mod planted;
mod probe;
mod resource;
mod run;
mod topology;
mod worker;

use deployment::routine::Routine;
use nemesis::Nemesis;
use run::{Plan, run};
use topology::Topology;

/// What runs with all other tests: each topology, a pause, a lost reply, a failover, a change of members.
const SHORT: &[(Topology, Nemesis)] = &[
    (Topology::Single, Nemesis::LoseReply),
    (Topology::Quorum3, Nemesis::Members),
    (Topology::Quorum5, Nemesis::StopMinority),
    (Topology::Ring3, Nemesis::KillKeep),
    (Topology::Sentinel, Nemesis::Failover),
    (Topology::Cluster, Nemesis::SlotMigration),
    (Topology::Postgres, Nemesis::Restore),
    (Topology::PgBouncer, Nemesis::Slow),
    (Topology::PgBouncer, Nemesis::PoolMode),
    (Topology::Standby, Nemesis::FailoverLagging),
    (Topology::Etcd, Nemesis::RollingRestart),
    (Topology::Kubernetes, Nemesis::Upkeep(Routine::Reapply)),
    (Topology::Sqlite, Nemesis::StopClientLong),
];

/// Ctrl-C: everything ends in order.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Interrupted;

static INTERRUPTED: AtomicBool = AtomicBool::new(false);

pub(crate) fn is_interrupted() -> bool {
    INTERRUPTED.load(Relaxed)
}

/// Sleeps, unless all is to end.
pub(crate) fn rest(length: Duration) -> Result<(), Interrupted> {
    let until = Instant::now() + length;
    while !is_interrupted() {
        let left = until.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Ok(());
        }
        std::thread::sleep(left.min(Duration::from_millis(50)));
    }
    Err(Interrupted)
}

fn main() -> ExitCode {
    if let Some((_, args)) = testkit::child::role() {
        worker::main(&args[0]);
        return ExitCode::SUCCESS;
    }
    // Each connection through a link takes seven files.
    let files = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files }).expect("the limit can be raised");
    let args: Vec<String> = std::env::args().skip(1).collect();
    let words: Vec<&str> = args.iter().map(String::as_str).collect();
    match words.as_slice() {
        ["chaos", rest @ ..] => {
            heed_signals();
            command(rest)
        }
        _ => tests(),
    }
}

fn tests() -> ExitCode {
    heed_signals();
    let planted = planted::PLANTED.iter().map(|(name, check)| {
        Trial::test(format!("checker::{name}"), move || {
            check();
            Ok(())
        })
    });
    let short = SHORT.iter().map(|&(topology, nemesis)| {
        let tier = if topology == Topology::Kubernetes { "kubernetes" } else { "ci" };
        Trial::test(format!("{topology}::{nemesis}"), move || {
            let seed = std::env::var("TENURE_SEED").ok().and_then(|seed| seed.parse().ok());
            // A change of members takes some seconds, and one that joined has to leave.
            let seconds = if nemesis == Nemesis::Members { 8 } else { 5 };
            let plan = Plan { topology, nemesis, seconds, seed: seed.unwrap_or(1), keep: false, is_timed: false };
            let report = run(plan).map_err(|Interrupted| "interrupted")?;
            println!("{}", report.text());
            if report.is_good() { Ok(()) } else { Err(report.text().into()) }
        })
        .with_kind(tier)
        .with_ignored_flag(tier != "ci")
    });
    let trials = planted.chain(short).collect();
    let mut arguments = Arguments::from_args();
    // They wait more than they work.
    arguments.test_threads = arguments.test_threads.or(Some(3));
    libtest_mimic::run(&arguments, trials).exit_code()
}

/// `[--list] [--topology T]… [--nemesis N]… [--seconds S | --minutes M] [--seed X] [--json] [--keep]`
fn command(args: &[&str]) -> ExitCode {
    let asked = match Asked::read(args) {
        Ok(asked) => asked,
        Err(why) => {
            eprintln!("{why}");
            return ExitCode::FAILURE;
        }
    };
    if asked.list {
        list();
        return ExitCode::SUCCESS;
    }
    let mut good = true;
    for topology in Topology::all().filter(|one| asked.topologies.is_empty() || asked.topologies.contains(one)) {
        let mut reports = Vec::new();
        for plan in asked.plans(topology) {
            let Ok(report) = run(plan) else {
                eprintln!("interrupted; all processes are ended");
                return ExitCode::FAILURE;
            };
            good &= report.is_good();
            let json = asked.json.then(|| serde_json::to_string(&report).expect("it can be written"));
            println!("{}", json.unwrap_or_else(|| report.text()));
            reports.push(report);
        }
        if reports.len() > 1 && !asked.json {
            println!("{}", run::row(topology, &reports));
        }
    }
    if good { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

#[derive(Debug, Default)]
struct Asked {
    topologies: Vec<Topology>,
    nemeses: Vec<Nemesis>,
    seconds: Option<u64>,
    /// For each topology, shared among its faults.
    minutes: Option<u64>,
    seed: Option<u64>,
    json: bool,
    keep: bool,
    list: bool,
}

impl Asked {
    fn read(args: &[&str]) -> Result<Self, String> {
        let (mut asked, mut args) = (Self::default(), args.iter());
        while let Some(arg) = args.next() {
            match *arg {
                "--json" => asked.json = true,
                "--keep" => asked.keep = true,
                "--list" => asked.list = true,
                "--topology" | "--nemesis" | "--seconds" | "--minutes" | "--seed" => {
                    let value = *args.next().ok_or_else(|| format!("{arg} wants a value"))?;
                    let unknown = || format!("{arg} {value:?} is none of those that there are: see --list");
                    match *arg {
                        "--topology" => asked.topologies.push(Topology::named(value).ok_or_else(unknown)?),
                        "--nemesis" => asked.nemeses.push(Nemesis::named(value).ok_or_else(unknown)?),
                        _ => {
                            let number = value.parse().map_err(|_| format!("{arg} wants a number, not {value:?}"))?;
                            match *arg {
                                "--seed" => asked.seed = Some(number),
                                "--minutes" => asked.minutes = Some(number),
                                _ => asked.seconds = Some(number),
                            }
                        }
                    }
                }
                other => return Err(format!("`cargo xtask chaos` does not know {other}: see --help")),
            }
        }
        if let ([topology], [nemesis]) = (&asked.topologies[..], &asked.nemeses[..])
            && !nemesis.fits(*topology)
        {
            return Err(format!("{nemesis} cannot be done to {topology}: see --list"));
        }
        Ok(asked)
    }

    /// A run for each named nemesis that fits the topology, or for each that fits if none is named.
    fn plans(&self, topology: Topology) -> impl Iterator<Item = Plan> {
        let is_wanted = |nemesis: &Nemesis| self.nemeses.is_empty() || self.nemeses.contains(nemesis);
        let nemeses: Vec<_> = Nemesis::all().filter(|nemesis| nemesis.fits(topology) && is_wanted(nemesis)).collect();
        let share = self.minutes.map(|minutes| (60 * minutes).div_ceil(nemeses.len().max(1) as u64));
        let (seconds, seed) = (self.seconds.or(share).unwrap_or(10), self.seed.unwrap_or(1));
        nemeses.into_iter().map(move |nemesis| Plan {
            topology,
            nemesis,
            seconds,
            seed,
            keep: self.keep,
            is_timed: true,
        })
    }
}

fn list() {
    for nemesis in Nemesis::all() {
        let name = |topology| format!(" {topology}{}", if nemesis.breaks(topology).is_some() { "*" } else { "" });
        let names: String = Topology::all().filter(|topology| nemesis.fits(*topology)).map(name).collect();
        println!("{:19}{}\n{:19}on{names}", nemesis.name(), nemesis.does(), "");
    }
    println!("\n*: holds may overlap, which is only counted");
}

/// SIGINT and SIGTERM end a run in order, so that it takes its processes along.
fn heed_signals() {
    std::thread::spawn(|| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.expect("a runtime can be built").block_on(async {
            let terminate = tokio::signal::unix::SignalKind::terminate();
            let mut terminate = tokio::signal::unix::signal(terminate).expect("a signal can be heeded");
            tokio::select! {
                _ = tokio::signal::ctrl_c() => {}
                _ = terminate.recv() => {}
            }
            INTERRUPTED.store(true, Relaxed);
        });
    });
}
