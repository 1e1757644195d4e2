//! A process of clients: this program, started again. Some tasks take locks, hold them for a while, use what they protect
//! and let go, until nobody wants them any more: that is when the input ends.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tenure::internals::Lending;
use tenure::{Client, Guard, Lock};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use crate::chance::Chance;
use crate::history::{End, Entry, Held, History, Who, now};
use crate::{candidate, job};

/// What a process is told.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Order {
    pub(crate) url: String,
    pub(crate) folder: PathBuf,
    pub(crate) resource: u16,
    pub(crate) process: u32,
    pub(crate) tasks: u32,
    pub(crate) candidates: u32,
    pub(crate) ttl: Duration,
    pub(crate) seed: u64,
}

/// The tasks share the first three locks. The fourth is always held for longer than its ttl.
pub(crate) const LOCKS: [&str; 6] = ["lock-0", "lock-1", "lock-2", "long", candidate::NAME, job::NAME];
pub(crate) const OP_TIMEOUT: Duration = Duration::from_millis(800);
/// How long a lock is waited for.
const WAIT: Duration = Duration::from_secs(5);

static IS_OVER: AtomicBool = AtomicBool::new(false);

/// The whole life of such a process.
pub(crate) fn main(order: &str) {
    // Nobody is left behind, also where the one who started this is killed.
    let _ = rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL));
    let order: Order = serde_json::from_str(order).expect("it was written so");
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    runtime.expect("a runtime can be built").block_on(work(order));
}

async fn work(order: Order) {
    let ended = tokio::spawn(async move {
        let _ = tokio::io::stdin().read_to_end(&mut Vec::new()).await;
        IS_OVER.store(true, Relaxed);
    });
    let store = loop {
        match tenure::store::open(&order.url).await {
            Ok(store) => break store,
            Err(error) if IS_OVER.load(Relaxed) => panic!("the store was never reached: {error}"),
            Err(_) => sleep(Duration::from_millis(50)).await,
        }
    };
    // Every run mixes all three.
    let lending = [Lending::Always, Lending::Never, Lending::WhenBusy][order.process as usize % 3];
    let locks = Client::builder(store)
        .lending(lending)
        .op_timeout(OP_TIMEOUT)
        .ttl(order.ttl)
        .queue_ttl(order.ttl)
        .build()
        .expect("a client can be made");
    let history = History::begin(&order.folder, order.process);
    let seed = |task| order.seed ^ (u64::from(order.process) << 32) ^ u64::from(task);
    let start = |task, names: &[&str], keeps| {
        let own_name = format!("own-{}-{task}", order.process);
        let own_lock = order.url.starts_with("etcd").then(|| locks.lock(own_name).build().expect("a lock can be made"));
        let locks = names.iter().map(|name| locks.lock(*name).build().expect("a lock can be made")).collect();
        let (who, chance) = (Who(order.process, task), Chance::new(seed(task)));
        let task = Task { who, count: 0, locks, own_lock, resource: order.resource, chance, keeps };
        tokio::spawn(task.work(history.clone()))
    };
    let mut tasks: Vec<_> = (0..order.tasks).map(|task| start(task, &LOCKS[..3], None)).collect();
    for task in order.tasks..order.tasks + order.candidates {
        let (election, who) = (locks.leader(candidate::NAME).ttl(order.ttl), Who(order.process, task));
        tasks.push(tokio::spawn(candidate::campaign(election, who, seed(task), history.clone(), over())));
    }
    tasks.push(start(order.tasks + order.candidates, &LOCKS[3..4], Some(2 * order.ttl)));
    tasks.push(tokio::spawn(job::schedule(locks.clone(), history.clone(), over())));
    for task in tasks {
        task.await.expect("no task panics");
    }
    locks.close().await;
    ended.abort();
    // The task that reads the input is a thread which does not end.
    std::process::exit(0);
}

async fn over() {
    while !IS_OVER.load(Relaxed) {
        sleep(Duration::from_millis(50)).await;
    }
}

/// One of those that take locks.
struct Task {
    who: Who,
    count: u64,
    locks: Vec<Lock>,
    /// A lock that nobody else wants. A client of etcd only guesses that a lock is free after an uncontended one, and
    /// the shared locks hardly ever are.
    own_lock: Option<Lock>,
    resource: u16,
    chance: Chance,
    /// For how long it keeps each lock, if that is not left to chance.
    keeps: Option<Duration>,
}

impl Task {
    async fn work(mut self, history: History) {
        while !IS_OVER.load(Relaxed) {
            if let Some(lock) = &self.own_lock
                && self.chance.below(4) == 0
                && let Ok(Some(guard)) = lock.try_lock().await
            {
                let _ = guard.release().await;
            }

            let entry = self.take_one().await;
            history.add(&entry);
            let pause = if matches!(entry.end, End::Failed(_)) { 50 } else { self.chance.below(10) };
            sleep(Duration::from_millis(pause)).await;
        }
    }

    async fn take_one(&mut self) -> Entry {
        self.count += 1;
        let id = (u64::from(self.who.0) << 48) | (u64::from(self.who.1) << 40) | self.count;
        let lock = self.locks[self.chance.below(self.locks.len() as u64) as usize].clone();
        let called = now();
        let answer = match self.chance.below(4) {
            _ if self.keeps.is_some() => lock.lock().await.map(Some),
            0 => lock.try_lock().await,
            _ => lock.lock().timeout(WAIT).await.map(Some),
        };
        let granted = now();
        let (end, hold) = match answer {
            Ok(Some(guard)) => self.hold(guard, id, granted).await,
            Ok(None) => (End::Busy, None),
            Err(error) if error.is_timeout() => (End::Timeout, None),
            Err(error) => (End::Failed(error.to_string()), None),
        };
        Entry { who: self.who, id, name: lock.name().to_owned(), called, end, ended: now(), hold }
    }

    /// Most holds are short, some are longer than a ttl.
    async fn hold(&mut self, guard: Guard, id: u64, granted: u64) -> (End, Option<Held>) {
        let mut held = Held { fence: guard.fence().get(), granted, certain: None, refused: None };
        let length = match self.chance.below(100) {
            0..80 => 1 + self.chance.below(15),
            80..96 => 50 + self.chance.below(250),
            _ => 1_200 + self.chance.below(600),
        };
        let until = granted + self.keeps.map_or(length * 1_000, |time| time.as_micros() as u64);
        let mut certain = look(&guard, &mut held);
        let read = self.use_it("read", &guard, id, "", &mut held).await;
        while certain && now() < until && !IS_OVER.load(Relaxed) {
            let left = until.saturating_sub(now()) / 1_000;
            sleep(Duration::from_millis(left.clamp(1, 25))).await;
            certain = look(&guard, &mut held);
        }
        // Also where it is lost: a resource that checks the token is there for the sake of those who don't look.
        if let Some(value) = read {
            self.use_it("write", &guard, id, &format!(" {}", value + 1), &mut held).await;
        }
        certain = look(&guard, &mut held);
        let end = match guard.release().await {
            _ if !certain => End::Lost,
            Ok(()) => End::Released,
            Err(error) if error.is_lost() => End::Lost,
            Err(error) => End::Unsure(error.to_string()),
        };
        (end, Some(held))
    }

    /// Asks the resource; `None` where it refused, or did not answer.
    async fn use_it(&self, what: &str, guard: &Guard, id: u64, value: &str, held: &mut Held) -> Option<u64> {
        let request = format!("{what} {} {} {id}{value}\n", guard.name(), held.fence);
        let answer = timeout(Duration::from_secs(2), ask(self.resource, &request)).await.ok()?.ok()?;
        let granted = answer.strip_prefix("ok ").and_then(|value| value.trim().parse().ok());
        if granted.is_none() && look(guard, held) {
            held.refused = held.certain.map(|(_, last)| last);
        }
        granted
    }
}

/// Whether the hold is certain; then it was at the moment before, and since it was first.
fn look(guard: &Guard, held: &mut Held) -> bool {
    let before = now();
    let certain = guard.is_held();
    if certain {
        let first = held.certain.map_or(before, |(first, _)| first);
        held.certain = Some((first, before));
    }
    certain
}

async fn ask(port: u16, request: &str) -> std::io::Result<String> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).await?;
    stream.set_nodelay(true)?;
    stream.write_all(request.as_bytes()).await?;
    let mut answer = String::new();
    BufReader::new(stream).read_line(&mut answer).await?;
    Ok(answer)
}
