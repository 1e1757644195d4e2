//! Many transfers between the accounts of a bank, by processes (*tellers*) that fail at random.
//!
//! ```text
//!   tellers ── transfers ─────────────────▶ the accounts   A teller may be killed. Another one replaces it.
//!      │                                                   It may pause for longer than its hold lasts.
//!      ├── locks ── its own connection ───▶ Redis          Requests may be delayed, and replies lost.
//!      └── its plans, and their outcomes ─▶ a log file for each teller
//! ```
//!
//! In the end, the balances must agree with the ledgers, the ledgers with the log files, and no transfer may be half
//! done. `redis.rs`, `postgres.rs`, `both.rs` and `sagas.rs` are different ways to make a transfer.
//! `tenants.rs` also compares each outcome with the data as soon as it is reported.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use rand::{RngExt, SeedableRng, rngs::StdRng};
use serde::{Deserialize, Serialize};
use tenure::Client;
use tenure::store::Store;
use testkit::child::{Process, Role};

use crate::arena::{Bank, CENTS, On, Servers, Transfer};

mod both;
mod postgres;
mod redis;
mod sagas;
mod tenants;

/// The number of transfers and of faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Size {
    pub transfers: u64,
    pub accounts: u32,
    pub processes: u32,
    /// The number of processes that are killed. Each other fault happens about as often.
    pub kills: u32,
}

impl Size {
    /// Whether a fault happens. It is asked once per transfer.
    fn has_fault(self) -> bool {
        faults().random_range(0..self.transfers) < u64::from(self.kills)
    }

    /// Sometimes blocks the process for longer than its hold lasts.
    fn pause(self) {
        if self.has_fault() {
            let beyond = ms(faults().random_range(100..1_000));
            std::thread::sleep(TTL + beyond);
        }
    }
}

/// Draws the faults of this process. Each teller seeds it. It is global because the steps of a saga cannot reach their teller.
fn faults() -> MutexGuard<'static, StdRng> {
    static FAULTS: LazyLock<Mutex<StdRng>> = LazyLock::new(|| Mutex::new(StdRng::seed_from_u64(0)));
    FAULTS.lock().unwrap()
}

fn ms(n: u64) -> Duration {
    Duration::from_millis(n)
}

/// The arguments of a teller.
#[derive(Debug, Serialize, Deserialize)]
struct Order {
    bank: Bank,
    folder: PathBuf,
    number: u32,
    seed: u64,
    size: Size,
}

/// The number of locks, where each lock protects a group of accounts.
const GROUPS: u32 = 16;
/// The number of transfers that a teller takes at a time. Where a lock protects a group, they share one hold.
const BATCH: u32 = 8;
/// How long the hold of a killed teller blocks others.
const TTL: Duration = Duration::from_secs(2);
/// Makes transfers until all tellers together have made enough.
pub fn teller(order: &str) {
    let _ = rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL));
    let order: Order = serde_json::from_str(order).unwrap();
    // With a single thread, a pause also stops the renewals.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let (bank, mut teller) = (order.bank.clone(), Teller::open(order));
        match bank.on {
            On::Redis => redis::work(&bank, &mut teller).await,
            On::Postgres => postgres::work(&bank, &mut teller).await,
            On::Both => both::work(&bank, &mut teller).await,
            On::Tenants => tenants::work(&bank, &mut teller).await,
            On::Saga => sagas::work(&bank, &mut teller).await,
        }
    });
}

/// A teller: its connection to the locks, and its log. The log survives the process, since the system has it after each
/// write.
struct Teller {
    log: File,
    /// Has a byte for each transfer that some teller took.
    taken: File,
    random: StdRng,
    number: u32,
    count: u32,
    size: Size,
    link: Arc<testkit::Link>,
}

impl Teller {
    fn open(Order { bank, folder, number, seed, size }: Order) -> Self {
        let append = |name: &str| OpenOptions::new().create(true).append(true).open(folder.join(name)).unwrap();
        let mut random = StdRng::seed_from_u64(seed ^ (u64::from(number) << 32));
        *faults() = StdRng::from_rng(&mut random);
        let server = bank.redis.rsplit(':').next().and_then(|port| port.parse().ok()).unwrap();
        let link = Arc::new(testkit::Link::to(server));
        Self { log: append(&format!("{number}.log")), taken: append("taken"), random, number, count: 0, size, link }
    }

    /// A client with its own connection. Every second teller gives up requests long before its hold ends.
    async fn client(&self) -> Client {
        client(&format!("redis://127.0.0.1:{}", self.link.port()), self.op_timeout()).await
    }

    fn op_timeout(&self) -> Duration {
        if self.number.is_multiple_of(2) { ms(300) } else { ms(1_200) }
    }

    /// Sometimes loses a reply, or delays all requests from now on: either until after the teller has given them up,
    /// but its hold is still valid; or until after its hold has ended, while the teller still waits.
    fn disturb(&self) {
        if self.size.has_fault() {
            self.link.lose(1);
        }
        if self.size.has_fault() {
            self.link.hold_requests();
            let late = 3 * self.op_timeout() + ms(50);
            let late = if late < TTL { late..late + ms(300) } else { TTL + ms(50)..late - ms(500) };
            let (link, late) = (self.link.clone(), faults().random_range(late));
            tokio::spawn(async move {
                tokio::time::sleep(late).await;
                link.heal();
            });
        }
    }

    /// The next transfers, from accounts of one group. Empty when there have been enough.
    fn next(&mut self) -> Vec<Transfer> {
        self.taken.write_all(&[b'.'; BATCH as usize]).unwrap();
        if self.taken.metadata().unwrap().len() > self.size.transfers.next_multiple_of(u64::from(BATCH)) {
            return Vec::new();
        }
        let group = self.random.random_range(0..GROUPS.min(self.size.accounts));
        (0..BATCH).map(|_| self.draw(group)).collect()
    }

    fn draw(&mut self, group: u32) -> Transfer {
        self.count += 1;
        let accounts = self.size.accounts;
        let members = (accounts - group).div_ceil(GROUPS);
        let from = group + GROUPS * self.random.random_range(0..members);
        let to = (from + self.random.random_range(1..accounts)) % accounts;
        Transfer { entry: format!("{}-{}", self.number, self.count), from, to, cents: self.random.random_range(1..100) }
    }

    /// Logs a planned transfer, with the id of its transaction.
    fn plan(&mut self, transfer: &Transfer, id: &str) {
        let Transfer { entry, from, to, cents } = transfer;
        self.log.write_all(format!("try {entry} {from} {to} {cents} {id}\n").as_bytes()).unwrap();
    }

    /// Logs the outcome of a transfer.
    fn note(&mut self, transfer: &Transfer, what: &str) {
        self.log.write_all(format!("{what} {}\n", transfer.entry).as_bytes()).unwrap();
    }
}

/// A lock client for this URL.
async fn client(url: &str, op_timeout: Duration) -> Client {
    let store: Arc<dyn Store> = Arc::new(insist(|| tenure::store::Redis::connect(url)).await);
    Client::builder(store).ttl(TTL).op_timeout(op_timeout).build().unwrap()
}

/// Repeats an attempt until the network does not disturb it.
async fn insist<T>(mut attempt: impl AsyncFnMut() -> tenure::Result<T>) -> T {
    loop {
        match attempt().await {
            Ok(value) => return value,
            Err(error) if error.is_transient() || error.is_ambiguous() || error.is_lost() => {
                tokio::time::sleep(ms(5)).await;
            }
            Err(error) => panic!("{error:?}"),
        }
    }
}

/// What the logs say about a transfer.
#[derive(Debug)]
struct Logged {
    transfer: Transfer,
    id: String,
    end: Option<String>,
    was_unknown: bool,
}

/// Runs the tellers, and checks the bank. Returns a summary.
pub fn run(servers: &Servers, on: On, size: Size) -> String {
    let seed = std::env::var("TENURE_SEED").ok().and_then(|seed| seed.parse().ok()).unwrap_or(1);
    let Size { transfers, accounts, processes, kills } = size;
    let (bank, folder) = (servers.bank_on(on, &format!("soak-{on:?}"), accounts), tempfile::tempdir().unwrap());
    if on == On::Tenants {
        tenants::create(servers);
    }
    let start = Instant::now();
    let launch = |number: u32| {
        let order = Order { bank: bank.clone(), folder: folder.path().to_owned(), number, seed, size };
        let order = serde_json::to_string(&order).unwrap();
        Role::new("teller").arg(order).start()
    };
    let mut random = StdRng::seed_from_u64(seed);
    let mut tellers: Vec<Process> = (0..processes).map(launch).collect();
    let (mut number, mut killed) = (processes, 0);
    let taken = || std::fs::metadata(folder.path().join("taken")).map_or(0, |file| file.len());
    while tellers.iter_mut().any(Process::is_running) {
        std::thread::sleep(ms(1));
        // Spread the kills over the whole run.
        if killed == kills || taken() < transfers * u64::from(killed + 1) / u64::from(kills + 1) {
            continue;
        }
        std::thread::sleep(ms(random.random_range(0..20)));
        let n = random.random_range(0..tellers.len());
        assert!(tellers[n].is_running() || tellers[n].wait().success(), "seed {seed}: a teller failed");
        // This drops the old teller, which kills it.
        tellers[n] = launch(number);
        (number, killed) = (number + 1, killed + 1);
    }
    for teller in &mut tellers {
        assert!(teller.wait().success(), "seed {seed}: a teller failed");
    }
    let elapsed = start.elapsed().as_secs_f64();
    let mut logged = read(folder.path());
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    let counts = runtime.block_on(async {
        match on {
            On::Tenants => return tenants::finish(&bank, logged.values()).await,
            On::Redis => redis::finish(&bank, &mut logged).await,
            On::Postgres => {}
            On::Both => both::finish(&bank).await,
            On::Saga => sagas::finish(&bank, &mut logged).await,
        }
        compare(servers, &bank, &logged, seed)
    });
    let rate = transfers as f64 / elapsed;
    format!(
        "{on:?}: {transfers} transfers by {processes} processes, {killed} of which were killed, in {elapsed:.1} s \
         ({rate:.0}/s): {counts}; seed {seed}"
    )
}

/// Reads the logs.
fn read(folder: &Path) -> BTreeMap<String, Logged> {
    let mut logged = BTreeMap::new();
    for file in std::fs::read_dir(folder).unwrap() {
        let path = file.unwrap().path();
        if path.extension().is_none_or(|extension| extension != "log") {
            continue;
        }
        for line in std::fs::read_to_string(path).unwrap().lines() {
            match line.split(' ').collect::<Vec<_>>()[..] {
                ["try", entry, from, to, cents, id] => {
                    let [from, to] = [from, to].map(|n| n.parse().unwrap());
                    let transfer = Transfer { entry: entry.to_owned(), from, to, cents: cents.parse().unwrap() };
                    logged.insert(
                        entry.to_owned(),
                        Logged { transfer, id: id.to_owned(), end: None, was_unknown: false },
                    );
                }
                ["unknown", entry] => logged.get_mut(entry).expect("each outcome follows a plan").was_unknown = true,
                [what, entry] => {
                    logged.get_mut(entry).expect("each outcome follows a plan").end = Some(what.to_owned())
                }
                _ => panic!("{line:?}"),
            }
        }
    }
    logged
}

/// Checks that each transfer has happened completely or not at all, as its teller logged it, and that the balances
/// agree with the ledgers.
fn compare(servers: &Servers, bank: &Bank, logged: &BTreeMap<String, Logged>, seed: u64) -> String {
    let (balances, ledgers) = servers.read(bank);
    let mut expected: BTreeMap<u32, i64> = (0..bank.accounts).map(|n| (n, CENTS)).collect();
    let mut counts = BTreeMap::<&str, u64>::new();
    for (entry, Logged { transfer, end, was_unknown, .. }) in logged {
        let sides = (0..2).filter(|side| bank.takes_part(*side, transfer));
        let happened: Vec<bool> = sides.map(|side| ledgers[side].contains(entry)).collect();
        assert!(happened.iter().all(|is| *is == happened[0]), "seed {seed}: {transfer:?} is half done");
        match end.as_deref() {
            Some("committed") => assert!(happened[0], "seed {seed}: {transfer:?} was committed, but is missing"),
            Some("rolled-back") => assert!(!happened[0], "seed {seed}: {transfer:?} was rolled back, but happened"),
            _ => {}
        }
        if happened[0] {
            *expected.get_mut(&transfer.from).unwrap() -= transfer.cents;
            *expected.get_mut(&transfer.to).unwrap() += transfer.cents;
        }
        *counts.entry("unknown at first").or_default() += u64::from(*was_unknown);
        *counts.entry(end.as_deref().unwrap_or("without an outcome")).or_default() += 1;
    }
    for entry in ledgers.iter().flatten() {
        assert!(logged.contains_key(entry), "seed {seed}: {entry} was never planned");
    }
    assert_eq!(
        balances.values().sum::<i64>(),
        i64::from(bank.accounts) * CENTS,
        "seed {seed}: the sum of all balances changed"
    );
    assert_eq!(balances, expected, "seed {seed}: the balances disagree with the ledgers");
    counts.iter().map(|(what, count)| format!("{count} {what}")).collect::<Vec<_>>().join(", ")
}
