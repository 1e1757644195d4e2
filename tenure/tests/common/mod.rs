//! A memory store that can fail, and clients of it, for tests under a paused clock.

#![allow(dead_code, unreachable_pub, unused_imports, reason = "each test program uses a part of it")]
#![allow(clippy::disallowed_methods, reason = "tests have their time and their tasks from tokio")]

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use async_trait::async_trait;
use tenure::internals::Env;
use tenure::record::{Inbox, Notification, NotificationKind, Op, Reply, RequestId};
use tenure::store::{Capabilities, HoldListener, Hub, Memory, Snapshot, Store, Watch};
use tenure::{Client, Error, ErrorKind, Key, Result};

pub use self::requests::ms;

pub mod requests;

/// What happens to operations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    None,
    /// It is refused, and not carried out.
    Refuse,
    /// It is carried out, and the reply is lost.
    LoseReply,
    /// It is not carried out, and not answered.
    Hang,
    /// It is refused, because the lock's key has a value of another program.
    Foreign,
}

/// A memory store with faults. Clones share it.
#[derive(Clone, Debug)]
pub struct Chaos {
    pub memory: Memory,
    state: Arc<State>,
}

#[derive(Debug)]
struct State {
    fault: Mutex<Fault>,
    yields: AtomicUsize,
    mute: AtomicBool,
    polled: AtomicBool,
    refuse_acquires: AtomicBool,
    ops: Mutex<Vec<Op>>,
    reads: AtomicUsize,
    delay: Mutex<Duration>,
    behind: Mutex<Duration>,
    /// The time that each operation takes, and when the last one ends.
    cost: Mutex<(Duration, Option<tokio::time::Instant>)>,
    hung: Mutex<Option<Named>>,
    second: Mutex<Option<Named>>,
    sends: Mutex<Vec<Send>>,
    /// The watches of clients that get no notifications.
    hub: Hub,
}

/// Selects locks by name.
pub type Named = fn(&str) -> bool;

/// Operations that were sent together.
#[derive(Clone, Debug)]
pub struct Send {
    pub at: tokio::time::Instant,
    pub keys: Vec<Key>,
    pub ops: Vec<Op>,
}

impl Send {
    pub fn is_renewal(&self) -> bool {
        matches!(self.ops[0], Op::Renew(_))
    }
}

impl Chaos {
    pub fn new(env: Env) -> Self {
        let state = State {
            fault: Mutex::new(Fault::None),
            yields: AtomicUsize::new(0),
            mute: AtomicBool::new(false),
            polled: AtomicBool::new(false),
            refuse_acquires: AtomicBool::new(false),
            ops: Mutex::default(),
            reads: AtomicUsize::new(0),
            delay: Mutex::default(),
            behind: Mutex::default(),
            cost: Mutex::default(),
            hung: Mutex::default(),
            second: Mutex::default(),
            sends: Mutex::default(),
            hub: Hub::new(),
        };
        Self { memory: Memory::with_env(env), state: Arc::new(state) }
    }

    pub fn fault(&self, fault: Fault) {
        *self.state.fault.lock().unwrap() = fault;
    }

    /// Each operation yields so often before and after it is carried out, so that a test can cancel it there.
    pub fn yields(&self, n: usize) {
        self.state.yields.store(n, SeqCst);
    }

    /// Sets the time of a round trip.
    pub fn delay(&self, delay: Duration) {
        *self.state.delay.lock().unwrap() = delay;
    }

    /// Sets the time that the store works for each operation, one after the other.
    pub fn cost(&self, cost: Duration) {
        *self.state.cost.lock().unwrap() = (cost, None);
    }

    /// Does not answer requests with such a lock.
    pub fn hang_on(&self, names: Named) {
        *self.state.hung.lock().unwrap() = Some(names);
    }

    /// Makes it a store of two nodes. The second one has such locks.
    pub fn split(&self, names: Named) {
        *self.state.second.lock().unwrap() = Some(names);
    }

    /// All that was sent since the last call.
    pub fn take_sends(&self) -> Vec<Send> {
        std::mem::take(&mut self.state.sends.lock().unwrap())
    }

    /// Refuses acquisitions, and nothing else.
    pub fn refuse_acquires(&self, refuse: bool) {
        self.state.refuse_acquires.store(refuse, SeqCst);
    }

    /// Other programs poll for the same locks.
    pub fn polled(&self) {
        self.state.polled.store(true, SeqCst);
    }

    /// Loses all notifications.
    pub fn mute(&self) {
        self.state.mute.store(true, SeqCst);
    }

    /// Notifies a waiter that gets no other notifications.
    pub fn push(&self, id: RequestId, fence: u64) {
        self.state.hub.deliver(&Notification { id, inbox: Inbox::from(""), kind: NotificationKind::Granted(fence) });
    }

    /// The operations that were carried out since the last call.
    pub fn take_ops(&self) -> Vec<Op> {
        std::mem::take(&mut self.state.ops.lock().unwrap())
    }

    /// The number of reads since the last call.
    pub fn take_reads(&self) -> usize {
        self.state.reads.swap(0, SeqCst)
    }

    /// The time in each reply is earlier by so much.
    pub fn set_back(&self, time: Duration) {
        *self.state.behind.lock().unwrap() = time;
    }

    pub fn acquires(&self) -> usize {
        self.state.ops.lock().unwrap().iter().filter(|op| matches!(op, Op::Acquire(_))).count()
    }

    /// The delay of a round trip with these operations.
    async fn travel(&self, ops: &[(&Key, &Op)]) {
        let (keys, sent) = ops.iter().map(|(key, op)| ((*key).clone(), (*op).clone())).unzip();
        let send = Send { at: tokio::time::Instant::now(), keys, ops: sent };
        self.state.sends.lock().unwrap().push(send);
        let (delay, hung) = (*self.state.delay.lock().unwrap(), *self.state.hung.lock().unwrap());
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        let done = {
            let mut cost = self.state.cost.lock().unwrap();
            let now = tokio::time::Instant::now();
            let done = cost.1.unwrap_or(now).max(now) + cost.0 * ops.len() as u32;
            cost.1 = Some(done);
            done
        };
        tokio::time::sleep_until(done).await;
        if hung.is_some_and(|hung| ops.iter().any(|(key, _)| hung(key.as_str()))) {
            std::future::pending::<()>().await;
        }
    }

    async fn pause(&self) {
        for _ in 0..self.state.yields.load(SeqCst) {
            tokio::task::yield_now().await;
        }
    }

    async fn pass(&self, key: &Key, op: &Op) -> Result<Reply> {
        let fault = *self.state.fault.lock().unwrap();
        self.pause().await;
        if self.state.refuse_acquires.load(SeqCst) && matches!(op, Op::Acquire(_)) {
            return Err(Error::new(ErrorKind::Unavailable, "the test refuses acquisitions"));
        }
        match fault {
            Fault::Refuse => return Err(Error::new(ErrorKind::Unavailable, "the test refuses")),
            Fault::Foreign => return Err(Error::new(ErrorKind::Foreign, "the test has another value there")),
            Fault::Hang => return std::future::pending().await,
            Fault::None | Fault::LoseReply => {}
        }
        self.state.ops.lock().unwrap().push(op.clone());
        let reply = self.memory.apply(key, op).await;
        self.pause().await;
        if fault == Fault::LoseReply {
            return Err(Error::new(ErrorKind::NoReply, "the test loses the reply"));
        }
        reply.map(|reply| Reply { now: reply.now - self.state.behind.lock().unwrap().as_micros() as u64, ..reply })
    }
}

#[async_trait]
impl Store for Chaos {
    async fn apply(&self, key: &Key, op: &Op) -> Result<Reply> {
        self.travel(&[(key, op)]).await;
        self.pass(key, op).await
    }

    async fn apply_many(&self, ops: &[(Key, Op)]) -> Vec<Result<Reply>> {
        self.travel(&ops.iter().map(|(key, op)| (key, op)).collect::<Vec<_>>()).await;
        let mut replies = Vec::new();
        for (key, op) in ops {
            replies.push(self.pass(key, op).await);
        }
        replies
    }

    fn watch(&self, key: &Key, id: RequestId) -> Watch {
        match self.state.mute.load(SeqCst) {
            true => self.state.hub.watch(id),
            false => self.memory.watch(key, id),
        }
    }

    fn listen(&self, holders: Weak<dyn HoldListener>) -> bool {
        self.memory.listen(holders)
    }

    async fn notify(&self, key: &Key, notification: Notification) {
        if !self.state.mute.load(SeqCst) {
            self.memory.notify(key, notification).await;
        }
    }

    async fn read(&self, key: &Key) -> Result<Snapshot> {
        self.state.reads.fetch_add(1, SeqCst);
        self.pause().await;
        let seen = self.memory.read(key).await;
        self.pause().await;
        seen
    }

    async fn scan(&self) -> Result<Vec<Key>> {
        self.pause().await;
        let keys = self.memory.scan().await;
        self.pause().await;
        keys
    }

    async fn ping(&self) -> Result<()> {
        Ok(())
    }

    fn node_of(&self, key: &Key) -> usize {
        self.state.second.lock().unwrap().is_some_and(|second| second(key.as_str())).into()
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities { polled: self.state.polled.load(SeqCst), ..self.memory.capabilities() }
    }
}

/// A client, and its store.
pub fn client() -> (Client, Chaos) {
    let env = Env::simulated(7);
    let store = Chaos::new(env.clone());
    (another(&store, &env), store)
}

/// A client as in another process.
pub fn another(store: &Chaos, env: &Env) -> Client {
    Client::builder(Arc::new(store.clone())).env(env.clone()).build().expect("the defaults are valid")
}

/// Two clients on one store.
pub fn two_clients() -> (Client, Client, Chaos) {
    let env = Env::simulated(7);
    let store = Chaos::new(env.clone());
    (another(&store, &env), another(&store, &env), store)
}

/// The numbers of holders and waiters.
pub async fn crowd(store: &Chaos, name: &str) -> (usize, usize) {
    let seen = store.read(&Key::new(name).unwrap()).await.unwrap();
    (seen.record.holders.len(), seen.record.queue.len())
}

/// Runs all tasks until they wait. No time passes.
pub async fn run_ready() {
    for _ in 0..100 {
        tokio::task::yield_now().await;
    }
}
