//! Many processes of `tenure run` add to one number under one lock. Some of them are killed, and some are stopped.
//!
//! ```text
//!   16 threads, each:   tenure run counter -- this program          until 20 of them have ended well
//!                          └─ worker: logs that it is in, reads the number, waits a little, writes it plus one, logs
//! ```
//!
//! *Without stops* the number lies in a plain file that nothing else protects, and holds may not overlap at all, whoever
//! is killed with `kill -9`, waiting or holding.
//!
//! *With stops* some are stopped for longer than their hold lasts, in the middle of their work, which no lock can prevent
//! from overlapping. The resource then has to check the fence: it refuses whoever comes with one older than the newest
//! it has seen, in reading as well as in writing, each under a file lock of its own. No update may get lost.
//!
//! Everything is judged by the log of the workers, which they append to line by line, with a clock that all of them share.
//!
//! Tier: ci, weight 8.

#![allow(clippy::disallowed_methods, reason = "tests live in real time")]

#[path = "../cli/support/mod.rs"]
mod support;

use std::fs::{File, OpenOptions};
use std::io::{Read, Seek, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{ExitCode, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use libtest_mimic::{Arguments, Failed, Trial};
use rustix::time::{ClockId, clock_gettime};
use testkit::child::{self, Role, Signal};

use support::{Store, eventually};

const PROCESSES: usize = 16;
const ROUNDS: usize = 20;
/// The ttl of a run that is stopped. It must run out.
const SHORT_TTL: Duration = Duration::from_millis(700);
/// The ttl of all other runs. It must not run out while they work, but the test may have to wait for it after a kill.
const TTL: Duration = Duration::from_secs(20);

/// The resource refused the worker's fence.
const REFUSED: u8 = 10;

fn main() -> ExitCode {
    if let Some((part, args)) = child::role() {
        return Worker::new(Path::new(&args[0]), &part).work();
    }
    let trials = |name: &str, store: fn() -> Store| {
        let trial = |promise: &str, stops| Trial::test(format!("{name}::{promise}"), move || contend(&store(), stops));
        [
            trial("holds_never_overlap_whoever_is_killed", false),
            trial("no_update_is_lost_where_fences_are_checked", true),
        ]
    };
    let stores = [("sqlite", Store::sqlite as fn() -> Store), ("redis", Store::redis), ("postgres", Store::postgres)];
    let trials = stores.into_iter().flat_map(|(name, store)| trials(name, store));
    // One after the other, because each starts many processes.
    let arguments = Arguments { test_threads: Some(1), ..Arguments::from_args() };
    libtest_mimic::run(&arguments, trials.collect()).exit_code()
}

// -- the crowd -------------------------------------------------------------------------------------------------------

/// What happens to one run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fate {
    Nothing,
    KilledWhileItWaits,
    KilledWhileItHolds,
    Stopped,
}

impl Fate {
    /// Spreads the faults over the rounds.
    fn of(process: usize, round: usize, stops: bool) -> Self {
        match (process * 17 + round * 7) % 40 {
            0 => Self::KilledWhileItHolds,
            10 => Self::KilledWhileItWaits,
            20 if stops => Self::Stopped,
            _ => Self::Nothing,
        }
    }
}

fn contend(store: &Store, stops: bool) -> Result<(), Failed> {
    let start = Instant::now();
    std::fs::write(store.path("number"), format!("{:020} {:020}", 0, 0)).expect("the file can be written");
    let kills = AtomicUsize::new(0);
    std::thread::scope(|scope| {
        for process in 0..PROCESSES {
            let kills = &kills;
            scope.spawn(move || {
                let (mut round, mut done) = (0, 0);
                while done < ROUNDS {
                    let fate = Fate::of(process, round, stops);
                    done += usize::from(one_run(store, fate, stops, kills));
                    round += 1;
                    assert!(round < 2 * ROUNDS, "process {process} ended well {done} times in {round}");
                }
            });
        }
    });
    eventually("nobody holds or waits any more", || store.counts("counter") == (0, 0));
    let verdict = judge(store, stops, kills.into_inner());
    println!("{verdict}, {:.1?}", start.elapsed());
    Ok(())
}

/// Whether the command succeeded.
fn one_run(store: &Store, fate: Fate, stops: bool, kills: &AtomicUsize) -> bool {
    let part = match (fate, stops) {
        (Fate::Nothing | Fate::KilledWhileItWaits, false) => "plain",
        (Fate::Nothing | Fate::KilledWhileItWaits, true) => "checked",
        (Fate::Stopped, _) => "checked-late",
        (_, false) => "plain-slow",
        (_, true) => "checked-slow",
    };
    // A worker that was stopped must go on after its hold has expired, so that the resource has to refuse it.
    let (ttl, on_lost) = if fate == Fate::Stopped { (SHORT_TTL, "warn") } else { (TTL, "kill") };
    let ttl = format!("{}ms", ttl.as_millis());
    let mut command = support::tenure(
        &testkit::patient(&store.url),
        &["run", "-q", "--ttl", &ttl, "--on-lost", on_lost, "counter", "--"],
    );
    // A stopped process reports its lost hold, as expected.
    command.stderr(if fate == Fate::Stopped { Stdio::null() } else { Stdio::inherit() });
    let mut running = Role::new(part).arg(store.dir.path().display()).through(command).start();
    match fate {
        Fate::Nothing => {}
        Fate::KilledWhileItWaits => {
            std::thread::sleep(Duration::from_millis(25));
            kills.fetch_add(1, Ordering::Relaxed);
            running.signal(Signal::KILL);
        }
        // On a busy machine, the hold may expire before the worker has read the number.
        Fate::Stopped if running.hear("read").is_none() => {}
        Fate::KilledWhileItHolds => {
            running.hear("read").expect("the worker starts");
            kills.fetch_add(1, Ordering::Relaxed);
            running.signal(Signal::KILL);
        }
        Fate::Stopped => {
            running.signal(Signal::STOP);
            std::thread::sleep(SHORT_TTL * 3 / 2);
            running.signal(Signal::CONT);
            // The worker writes only after a later holder has used the resource.
            assert!(one_run(store, Fate::Nothing, stops, kills), "the lock of a stopped process expires");
            running.proceed();
        }
    }
    running.wait().success()
}

// -- the verdict -----------------------------------------------------------------------------------------------------

/// One worker's lines of the log.
#[derive(Debug, Default)]
struct Stay {
    from: u64,
    to: u64,
    wrote: Option<u64>,
    /// The resource refused its fence.
    refused: bool,
    /// It works on after its hold has expired.
    late: bool,
}

fn judge(store: &Store, stops: bool, kills: usize) -> String {
    let log = std::fs::read_to_string(store.path("log")).expect("there is a log");
    let stays = stays(&log);
    for (n, earlier) in stays.iter().enumerate() {
        if earlier.late {
            assert!(earlier.refused, "a late worker is refused: {earlier:?}");
            continue;
        }
        for later in &stays[n + 1..] {
            assert!(earlier.to < later.from, "one at a time, in the order of their fences: {earlier:?}, {later:?}");
        }
    }
    let written: Vec<u64> = stays.iter().filter_map(|stay| stay.wrote).collect();
    for pair in written.windows(2) {
        assert!(pair[0] < pair[1], "an update was lost: {} was written after {}", pair[1], pair[0]);
    }
    let (number, _) = parse(&std::fs::read_to_string(store.path("number")).expect("there is a number"));
    // A worker may have been killed between its write and its line in the log.
    let unlogged = number - written.len() as u64;
    assert!(unlogged <= kills as u64, "the number is {number} after {} updates", written.len());
    assert!(written.len() >= PROCESSES * ROUNDS, "{} updates", written.len());
    let refused = stays.iter().filter(|stay| stay.refused).count();
    assert!(!stops || refused > 0, "some came too late and were refused");
    if let Some(redis) = &store.redis {
        for key in redis.command(&["KEYS", "*"]).lines().filter(|line| line.contains("counter")) {
            let left = redis.command(&["PTTL", key]);
            assert!(left.trim().trim_start_matches(':').parse::<i64>().is_ok_and(|left| left > 0), "{key}: {left}");
        }
    }
    format!("{} updates, {kills} killed, {refused} refused", written.len())
}

fn stays(log: &str) -> Vec<Stay> {
    let mut stays = std::collections::BTreeMap::<u64, Stay>::new();
    for line in log.lines() {
        let fields: Vec<&str> = line.split(' ').collect();
        let [fence, time, what, value] = fields.as_slice() else { panic!("{line:?}") };
        let number = |text: &str| text.parse::<u64>().unwrap_or_else(|error| panic!("{line:?}: {error}"));
        let stay = stays.entry(number(fence)).or_default();
        stay.to = number(time);
        match *what {
            "in" => {
                assert_eq!(stay.from, 0, "one worker for each fence: {line}");
                stay.from = number(time);
                stay.late = value.ends_with("late");
            }
            "wrote" => stay.wrote = Some(number(value)),
            "refused" => stay.refused = true,
            _ => {}
        }
    }
    stays.into_values().collect()
}

/// The number, and the newest fence that the resource has seen.
fn parse(text: &str) -> (u64, u64) {
    let (number, fence) = text.split_once(' ').unwrap_or_else(|| panic!("{text:?}"));
    (number.parse().expect("a number"), fence.trim().parse().expect("a fence"))
}

// -- the worker ------------------------------------------------------------------------------------------------------

struct Worker {
    folder: PathBuf,
    part: String,
    fence: u64,
    log: File,
}

impl Worker {
    fn new(folder: &Path, part: &str) -> Self {
        let fence = std::env::var("TENURE_FENCE").expect("there is a fence").parse().expect("it is a number");
        let log = OpenOptions::new().create(true).append(true).open(folder.join("log")).expect("the log can be opened");
        Self { folder: folder.to_owned(), part: part.to_owned(), fence, log }
    }

    fn work(mut self) -> ExitCode {
        self.note("in", &self.part.clone());
        let Some(number) = self.read() else { return self.refused() };
        println!("read");
        if self.part.ends_with("late") {
            child::wait_for_parent();
        } else if self.part.ends_with("slow") {
            // If this worker survives the kill, it writes while others hold the lock.
            std::thread::sleep(Duration::from_millis(800));
        } else {
            std::thread::sleep(Duration::from_millis(1));
        }
        if !self.write(number + 1) {
            return self.refused();
        }
        self.note("wrote", &(number + 1).to_string());
        ExitCode::SUCCESS
    }

    fn refused(mut self) -> ExitCode {
        self.note("refused", "-");
        ExitCode::from(REFUSED)
    }

    /// The number, unless the resource has seen a newer fence.
    fn read(&self) -> Option<u64> {
        let mut file = self.resource();
        let (number, newest) = contents(&mut file);
        if !self.part.starts_with("checked") {
            return Some(number);
        }
        self.is_current(newest).then(|| put(&file, number, self.fence)).map(|()| number)
    }

    /// Whether it was written.
    fn write(&self, number: u64) -> bool {
        let mut file = self.resource();
        let (_, newest) = contents(&mut file);
        let may = !self.part.starts_with("checked") || self.is_current(newest);
        if may {
            put(&file, number, self.fence);
        }
        may
    }

    fn is_current(&self, newest: u64) -> bool {
        self.fence >= newest
    }

    /// The file. It is locked if the resource checks fences, so that check and write are one step.
    fn resource(&self) -> File {
        let file =
            OpenOptions::new().read(true).write(true).open(self.folder.join("number")).expect("it can be opened");
        if self.part.starts_with("checked") {
            file.lock().expect("it can be locked");
        }
        file
    }

    fn note(&mut self, what: &str, value: &str) {
        let time = clock_gettime(ClockId::Monotonic);
        let nanos = time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64;
        let line = format!("{} {nanos} {what} {value}\n", self.fence);
        self.log.write_all(line.as_bytes()).expect("the log can be written");
    }
}

fn contents(file: &mut File) -> (u64, u64) {
    let mut text = String::new();
    file.rewind().and_then(|()| file.read_to_string(&mut text)).expect("it can be read");
    parse(&text)
}

/// Writes with one call, which a kill cannot interrupt.
fn put(file: &File, number: u64, fence: u64) {
    file.write_all_at(format!("{number:020} {fence:020}").as_bytes(), 0).expect("it can be written");
}
