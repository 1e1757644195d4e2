//! One store, the machines that use it, and a log of their work.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use async_trait::async_trait;
use tenure::internals::Env;
use tenure::store::{
    Capabilities, HoldListener, Memory, Note, NoteStore, Notification, Op, Reply, RequestId, Snapshot, Store, Watch,
};
use tenure::{Client, ClientBuilder, Error, ErrorKind, Key, Result};

pub(crate) const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

pub(crate) async fn sleep(seconds: u64) {
    tokio::time::sleep(secs(seconds)).await;
}

/// Seconds since the simulation began.
pub(crate) fn second(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).unwrap().as_secs() - 1_735_689_600
}

#[derive(Clone)]
pub(crate) struct World {
    pub(crate) env: Env,
    pub(crate) memory: Memory,
}

impl World {
    pub(crate) fn new(seed: u64) -> Self {
        let env = Env::steady(seed);
        Self { memory: Memory::with_env(env.clone()), env }
    }

    /// A machine whose clock is so many seconds ahead.
    pub(crate) fn builder(&self, ahead: i64) -> (ClientBuilder, Arc<Link>) {
        let env = Env::steady(self.env.bits() as u64);
        env.skew((self.env.wall() - env.wall()) as i64 + ahead * 1_000_000);
        let link = Arc::new(Link { memory: self.memory.clone(), fault: Mutex::new(Fault::None), requests: 0.into() });
        (Client::builder(link.clone()).env(env), link)
    }

    pub(crate) fn machine(&self, ahead: i64) -> (Client, Arc<Link>) {
        let (builder, link) = self.builder(ahead);
        (builder.build().unwrap(), link)
    }

    pub(crate) fn client(&self) -> Client {
        self.machine(0).0
    }

    pub(crate) fn now(&self) -> SystemTime {
        UNIX_EPOCH + Duration::from_micros(self.env.wall())
    }

    pub(crate) fn below(&self, limit: usize) -> usize {
        (self.env.bits() % limit as u128) as usize
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    None,
    Refuse,
    /// It answers reads, as a full server does.
    RefuseWrites,
    Hang,
    Deny,
    /// Each request takes so many milliseconds.
    Delay(u64),
    LoseReplies,
    /// Only those to writes of notes.
    LoseNoteReplies,
    /// Each request gets a lock of its own, as if the store kept losing them.
    NoExclusion,
    NoNotes,
}

/// The store as one machine reaches it.
#[derive(Debug)]
pub(crate) struct Link {
    memory: Memory,
    fault: Mutex<Fault>,
    requests: AtomicUsize,
}

impl Link {
    pub(crate) fn set(&self, fault: Fault) {
        *self.fault.lock().unwrap() = fault;
    }

    pub(crate) fn requests(&self) -> usize {
        self.requests.load(Relaxed)
    }

    fn fault(&self) -> Fault {
        *self.fault.lock().unwrap()
    }

    async fn write<T>(&self, request: impl Future<Output = Result<T>>) -> Result<T> {
        let full = Error::new(ErrorKind::Unavailable, "the test refuses writes");
        self.pass(async { if self.fault() == Fault::RefuseWrites { Err(full) } else { request.await } }).await
    }

    async fn pass<T>(&self, request: impl Future<Output = Result<T>>) -> Result<T> {
        tokio::time::sleep(Duration::from_millis(if let Fault::Delay(ms) = self.fault() { ms } else { 1 })).await;
        self.requests.fetch_add(1, Relaxed);
        match self.fault() {
            Fault::Refuse => Err(Error::new(ErrorKind::Unavailable, "the test refuses")),
            Fault::Deny => Err(Error::new(ErrorKind::Denied, "the test denies")),
            Fault::Hang => std::future::pending().await,
            Fault::LoseReplies => request.await.and(Err(no_reply())),
            _ => request.await,
        }
    }
}

fn no_reply() -> Error {
    Error::new(ErrorKind::NoReply, "the test loses the reply")
}

#[async_trait]
impl Store for Link {
    async fn apply(&self, key: &Key, op: &Op) -> Result<Reply> {
        let key = if self.fault() == Fault::NoExclusion { Key::new(op.id().to_string())? } else { key.clone() };
        self.write(self.memory.apply(&key, op)).await
    }

    async fn read(&self, key: &Key) -> Result<Snapshot> {
        self.pass(self.memory.read(key)).await
    }

    async fn scan(&self) -> Result<Vec<Key>> {
        self.pass(self.memory.scan()).await
    }

    fn watch(&self, key: &Key, id: RequestId) -> Watch {
        self.memory.watch(key, id)
    }

    fn listen(&self, listener: Weak<dyn HoldListener>) -> bool {
        self.memory.listen(listener)
    }

    async fn notify(&self, key: &Key, notification: Notification) {
        self.memory.notify(key, notification).await;
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities::new("remote")
    }

    fn note_store(&self) -> Option<&dyn NoteStore> {
        (self.fault() != Fault::NoNotes).then_some(self)
    }
}

#[async_trait]
impl NoteStore for Link {
    async fn get(&self, key: &Key) -> Result<Option<Note>> {
        self.pass(self.memory.get(key)).await
    }

    async fn raise(&self, key: &Key, note: &Note) -> Result<Note> {
        let stored = self.write(self.memory.raise(key, note)).await;
        if self.fault() == Fault::LoseNoteReplies { Err(no_reply()) } else { stored }
    }

    async fn list(&self) -> Result<Vec<Key>> {
        self.pass(self.memory.list()).await
    }

    async fn remove(&self, key: &Key) -> Result<()> {
        self.write(self.memory.remove(key)).await
    }
}

/// The pieces of work that have begun. Clones share it.
#[derive(Clone)]
pub(crate) struct Log<T>(Arc<Mutex<Vec<Piece<T>>>>);

struct Piece<T> {
    what: T,
    runs: Weak<()>,
    overlaps: bool,
}

impl<T: Clone + std::fmt::Debug> Log<T> {
    pub(crate) fn new() -> Self {
        Self(Arc::default())
    }

    /// The work runs until the returned value is dropped.
    pub(crate) fn begin(&self, what: T) -> Arc<()> {
        let (runs, overlaps) = (Arc::new(()), self.running().is_some());
        self.0.lock().unwrap().push(Piece { what, runs: Arc::downgrade(&runs), overlaps });
        runs
    }

    pub(crate) fn running(&self) -> Option<T> {
        self.0.lock().unwrap().iter().find(|piece| piece.runs.strong_count() > 0).map(|piece| piece.what.clone())
    }

    /// All that have begun. It panics if two of them ran at the same time.
    pub(crate) fn all(&self) -> Vec<T> {
        let pieces = self.0.lock().unwrap();
        pieces.iter().for_each(|piece| assert!(!piece.overlaps, "{:?} began beside other work", piece.what));
        pieces.iter().map(|piece| piece.what.clone()).collect()
    }
}
