//! What jobs and leaders cost: a hand-over against etcd's own election, a slot that is done, a long list of jobs. And the
//! command through PgBouncer.

#![allow(missing_docs, reason = "a benchmark")]
#![allow(clippy::disallowed_methods, reason = "a benchmark runs in real time")]

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use etcd_client::ResignOptions;
use futures_util::{StreamExt, stream};
use tenure::block_on;
use tenure::job::Outcome;
use tenure::leader::{Election, Term};
use testkit::bench::{Limit, figure, median};
use testkit::{Etcd, PgBouncer, Postgres, Redis};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::time::sleep;

const TURNS: usize = 31;
/// The time for the last leader to queue again.
const SETTLE: Duration = Duration::from_millis(50);

fn main() {
    let (redis, postgres, etcd) = (Redis::start(), Postgres::start(), Etcd::start());
    time(&postgres.url(), "migrate");
    let stores = [("etcd", etcd.url()), ("Redis", redis.url()), ("Postgres", postgres.url())];
    runtime().block_on(hand_over(&stores, etcd.port()));
    for (name, url) in &stores {
        crash(name, url);
        let (done, plain) = ("run --every 366d --tz UTC done -- true", "run x -- true");
        in_turns(&format!("a slot that is done / a plain run, {name}"), 1.0, (url, done), (url, plain));
    }
    let (bouncer, plain) = (PgBouncer::start(&postgres), "run x -- true");
    in_turns("a run through PgBouncer / directly", 1.5, (&bouncer.url(), plain), (&postgres.url(), plain));
    listing();
}

fn runtime() -> Runtime {
    Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap()
}

fn ms(start: Instant, end: Instant) -> f64 {
    (end - start).as_secs_f64() * 1e3
}

fn compare(name: &str, limit: f64, ours: Vec<f64>, theirs: Vec<f64>) {
    let (ours, theirs) = (median(ours), median(theirs));
    figure(name, ours / theirs, Limit::AtMost(limit), &format!("{ours:.2} ms against {theirs:.2} ms"));
}

fn tenure(url: &str, line: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_tenure"));
    command.args(line.split(' ')).env("TENURE_STORE", url);
    command
}

fn time(url: &str, line: &str) -> f64 {
    let start = Instant::now();
    let output = tenure(url, line).output().unwrap();
    assert!(output.status.success(), "{line}: {output:?}");
    ms(start, Instant::now())
}

/// Compares two commands, each with its store. The first turn only warms up.
fn in_turns(name: &str, limit: f64, ours: (&str, &str), theirs: (&str, &str)) {
    let (ours, theirs) = (0..=TURNS).map(|_| (time(ours.0, ours.1), time(theirs.0, theirs.1))).skip(1).unzip();
    compare(name, limit, ours, theirs);
}

/// Campaigns, and reports when each term begins.
async fn campaign(election: Election, began: UnboundedSender<Instant>) {
    let work = |term: Term| {
        let _ = began.send(Instant::now());
        async move {
            term.ending().await;
            Ok(())
        }
    };
    election.run(work).await.unwrap();
}

/// Two candidates, of which one leads.
struct Pair {
    resign: Box<dyn Fn()>,
    began: UnboundedReceiver<Instant>,
    times: Vec<f64>,
}

impl Pair {
    async fn of_tenure(url: &str) -> Self {
        let ((sender, began), mut elections) = (unbounded_channel(), Vec::new());
        for _ in 0..2 {
            let election = tenure::open(url).await.unwrap().leader("hand-over");
            tokio::spawn(campaign(election.clone(), sender.clone()));
            elections.push(election);
        }
        Self { resign: Box::new(move || elections.iter().for_each(Election::step_down)), began, times: Vec::new() }
    }

    async fn of_etcd(port: u16) -> Self {
        let ((sender, began), resign) = (unbounded_channel(), std::sync::Arc::new(tokio::sync::Notify::new()));
        for _ in 0..2 {
            let mut client = etcd_client::Client::connect([format!("127.0.0.1:{port}")], None).await.unwrap();
            let (lease, sender, resign) =
                (client.lease_grant(600, None).await.unwrap().id(), sender.clone(), resign.clone());
            tokio::spawn(async move {
                while let Ok(mut won) = client.campaign("election", "address", lease).await {
                    let _ = sender.send(Instant::now());
                    resign.notified().await;
                    let _ = client.resign(Some(ResignOptions::new().with_leader(won.take_leader().unwrap()))).await;
                }
            });
        }
        Self { resign: Box::new(move || resign.notify_one()), began, times: Vec::new() }
    }
}

/// From the request to step down until the next leader's work begins.
async fn hand_over(stores: &[(&str, String)], etcd_port: u16) {
    let mut pairs = vec![Pair::of_etcd(etcd_port).await];
    for (_, url) in stores {
        pairs.push(Pair::of_tenure(url).await);
    }
    for pair in &mut pairs {
        pair.began.recv().await.unwrap();
    }
    for _ in 0..TURNS {
        for pair in &mut pairs {
            sleep(SETTLE).await;
            let start = Instant::now();
            (pair.resign)();
            pair.times.push(ms(start, pair.began.recv().await.unwrap()));
        }
    }
    for ((name, _), pair) in stores.iter().zip(&pairs[1..]) {
        compare(&format!("hand-over on {name} / etcd's election"), 1.0, pair.times.clone(), pairs[0].times.clone());
    }
}

/// The worst case: the leader dies as its term begins, so that the whole ttl is left. A lease stands in for it.
fn crash(name: &str, url: &str) {
    let ttl = Duration::from_secs(2);
    let took = runtime().block_on(async {
        let (dead, next) = (tenure::open(url).await.unwrap(), tenure::open(url).await.unwrap());
        let _never_released = dead.lock("crash").build().unwrap().lease(ttl).await.unwrap();
        let (start, (sender, mut began)) = (Instant::now(), unbounded_channel());
        tokio::spawn(campaign(next.leader("crash").ttl(ttl), sender));
        ms(start, began.recv().await.unwrap())
    });
    let name = format!("new leader after a crash / (ttl + 1 s), {name}");
    figure(&name, took / 3_000.0, Limit::AtMost(1.0), &format!("{took:.0} ms with a ttl of 2 s"));
}

fn listing() {
    let [few, many] = [1_000, 10_000].map(|count| {
        let redis = Redis::start();
        let client = &block_on(tenure::open(&redis.url())).unwrap();
        block_on(stream::iter(0..count).for_each_concurrent(64, |n| async move {
            let job = client.job(format!("report-{n}")).cron("30 1 * * *").time_zone("Europe/Berlin");
            assert!(matches!(job.run_once(|_| async { Ok(()) }).await.unwrap(), Outcome::Succeeded));
        }));
        redis
    });
    let (ours, theirs) = (0..7).map(|_| (time(&many.url(), "jobs"), time(&few.url(), "jobs"))).unzip();
    compare("tenure jobs, 10,000 / 1,000", 12.0, ours, theirs);

    let mut child = tenure(&many.url(), "jobs").stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    // The table is complete before its header is printed, and the full pipe keeps the process alive.
    lines.next();
    let status = std::fs::read_to_string(format!("/proc/{}/status", child.id())).unwrap();
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
    let megabytes = peak.trim().trim_end_matches(" kB").parse::<f64>().unwrap() * 1_024.0 / 1e6;
    assert!(lines.count() == 10_000 && child.wait().unwrap().success());
    figure(
        "tenure jobs, 10,000, memory / 100 MB",
        megabytes / 100.0,
        Limit::AtMost(1.0),
        &format!("{megabytes:.0} MB"),
    );
}
