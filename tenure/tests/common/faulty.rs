//! A memory store with faults and delays, for tests under a paused clock.

#![allow(dead_code, unreachable_pub, reason = "each test program uses a part of it")]

use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::join_all;
use tenure::internals::Env;
use tenure::record::{Inbox, Notification, NotificationKind, Op, Reply, RequestId};
use tenure::store::{Capabilities, HoldListener, Hub, Memory, Note, NoteStore, Snapshot, Store, Watch};
use tenure::{Error, ErrorKind, Key, Result};
use tokio::time::{Instant, sleep, sleep_until};

/// What happens to requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Fault {
    #[default]
    None,
    /// They are refused, and not carried out.
    Refuse,
    /// Only writes are refused, as by a full server.
    RefuseWrites,
    /// Only acquisitions are refused.
    RefuseAcquires,
    /// Acquisitions are refused, because the lock has as many holders and waiters as the store allows.
    Full,
    /// They are refused, because the client lacks the permission.
    Deny,
    /// They are refused, because the lock's key has a value of another program.
    Foreign,
    /// They are not carried out, and not answered.
    Hang,
    /// They take so many milliseconds, instead of the store's usual delay.
    Delay(u64),
    /// They are carried out, and their replies are lost.
    LoseReply,
    /// The same, only for requests that raise a note.
    LoseNoteReply,
    /// Each request gets a lock of its own, as if the store kept losing them.
    NoExclusion,
    /// The store says that it has no notes.
    NoNotes,
}

/// A memory store with faults. Clones share it.
#[derive(Clone, Debug)]
pub struct FaultyStore {
    /// The same records, without any fault.
    pub memory: Memory,
    scope: Scope,
    state: Arc<Mutex<State>>,
    /// The watches of a muted store.
    hub: Hub,
}

/// The requests that meet faults and delays.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Scope {
    /// Only operations on locks, so that a test can read the records during a fault. The operations of a batch travel together,
    /// and the store logs them. It has no notes.
    Operations,
    /// Also reads, pings and notes. Each request travels alone. The store logs none, because jobs run for simulated days.
    AllRequests,
}

#[derive(Debug, Default)]
struct State {
    kind: &'static str,
    fault: Fault,
    delay: Duration,
    answer_delay: Option<Duration>,
    yields: usize,
    cost: Duration,
    /// When the store has paid the cost of all operations so far.
    busy_until: Option<Instant>,
    hung_locks: Option<Named>,
    locks_of_second_node: Option<Named>,
    clock_behind: Duration,
    is_muted: bool,
    is_polled: bool,
    lacks_notifications: bool,
    /// The store takes no listener, and passes on no notification from one client to another.
    ignores_listeners: bool,
    requests: usize,
    reads: usize,
    ops: Vec<Op>,
    sends: Vec<Send>,
}

/// What a request does, as far as the faults differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Access {
    Read,
    Acquire,
    RaiseNote,
    OtherWrite,
}

/// Selects locks by name.
pub type Named = fn(&str) -> bool;

/// Operations that were sent together.
#[derive(Clone, Debug)]
pub struct Send {
    pub at: Instant,
    pub keys: Vec<Key>,
    pub ops: Vec<Op>,
}

impl Send {
    pub fn is_renewal(&self) -> bool {
        matches!(self.ops[0], Op::Renew(_))
    }
}

impl FaultyStore {
    /// A store for tests of locks. Faults and delays strike only operations, so a test can always read. It has no notes.
    pub fn new(env: Env) -> Self {
        Self::with(Memory::with_env(env), Scope::Operations, State { kind: "memory", ..State::default() })
    }

    /// The store as one machine reaches it. Faults strike all requests, and each request takes a millisecond.
    pub fn remote(memory: Memory) -> Self {
        let state = State { kind: "remote", delay: Duration::from_millis(1), ..State::default() };
        Self::with(memory, Scope::AllRequests, state)
    }

    /// A store that carries out all requests at once, and [answers later](Self::answer_after). It notifies no holders.
    pub fn late(memory: Memory) -> Self {
        let state =
            State { kind: "memory", answer_delay: Some(Duration::ZERO), ignores_listeners: true, ..State::default() };
        Self::with(memory, Scope::AllRequests, state)
    }

    fn with(memory: Memory, scope: Scope, state: State) -> Self {
        Self { memory, scope, state: Arc::new(Mutex::new(state)), hub: Hub::new() }
    }

    pub fn fault(&self, fault: Fault) {
        self.state().fault = fault;
    }

    /// Sets the time before a request is carried out. If the client gives up meanwhile, it is not carried out.
    pub fn delay(&self, delay: Duration) {
        self.state().delay = delay;
    }

    /// Sets the time between carrying out a request and answering it.
    pub fn answer_after(&self, delay: Duration) {
        self.state().answer_delay = Some(delay);
    }

    /// Each request yields so often before and after it is carried out, so that a test can cancel it there.
    pub fn yields(&self, n: usize) {
        self.state().yields = n;
    }

    /// Sets the time that the store works for each operation, one after the other.
    pub fn cost(&self, cost: Duration) {
        let mut state = self.state_of_batches();
        state.cost = cost;
        state.busy_until = None;
    }

    /// Does not answer batches with such a lock.
    pub fn hang_on(&self, names: Named) {
        self.state_of_batches().hung_locks = Some(names);
    }

    /// Makes it a store of two nodes. The second one has such locks.
    pub fn split(&self, names: Named) {
        self.state().locks_of_second_node = Some(names);
    }

    /// The time in each reply is earlier by so much.
    pub fn set_back(&self, time: Duration) {
        self.state().clock_behind = time;
    }

    /// Other programs poll for the same locks.
    pub fn polled(&self) {
        self.state().is_polled = true;
    }

    /// The store says that it has no notifications, so waiters poll.
    pub fn without_notifications(&self) {
        self.state().lacks_notifications = true;
    }

    /// Loses all notifications.
    pub fn mute(&self) {
        self.state().is_muted = true;
    }

    /// Notifies a waiter of a muted store.
    pub fn push(&self, id: RequestId, fence: u64) {
        self.hub.deliver(&Notification { id, inbox: Inbox::from(""), kind: NotificationKind::Granted(fence) });
    }

    /// How many requests have arrived where faults strike.
    pub fn requests(&self) -> usize {
        self.state().requests
    }

    /// The number of reads since the last call.
    pub fn take_reads(&self) -> usize {
        std::mem::take(&mut self.state().reads)
    }

    /// All that was sent since the last call.
    pub fn take_sends(&self) -> Vec<Send> {
        std::mem::take(&mut self.state_of_batches().sends)
    }

    /// The operations that were carried out since the last call.
    pub fn take_ops(&self) -> Vec<Op> {
        std::mem::take(&mut self.state_of_batches().ops)
    }

    /// How many acquisitions were carried out since the last call of `take_ops`.
    pub fn acquires(&self) -> usize {
        self.state_of_batches().ops.iter().filter(|op| matches!(op, Op::Acquire(_))).count()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    /// Without this check, a test could pass because a log stays empty or a setting has no effect.
    fn state_of_batches(&self) -> MutexGuard<'_, State> {
        assert_eq!(self.scope, Scope::Operations, "this needs a store from `FaultyStore::new`");
        self.state()
    }

    /// The way of a request to the store.
    async fn travel(&self) {
        let delay = {
            let state = self.state();
            if let Fault::Delay(ms) = state.fault { Duration::from_millis(ms) } else { state.delay }
        };
        if !delay.is_zero() {
            sleep(delay).await;
        }
    }

    /// The way of a batch to the store, and its wait until the store has time for it.
    async fn travel_together(&self, keys: Vec<Key>, ops: Vec<Op>) {
        let count = ops.len() as u32;
        let hung_locks = self.state().hung_locks;
        let hangs = hung_locks.is_some_and(|is_hung| keys.iter().any(|key| is_hung(key.as_str())));
        self.state().sends.push(Send { at: Instant::now(), keys, ops });
        self.travel().await;
        let done = {
            let mut state = self.state();
            let now = Instant::now();
            let done = state.busy_until.unwrap_or(now).max(now) + state.cost * count;
            state.busy_until = Some(done);
            done
        };
        sleep_until(done).await;
        if hangs {
            std::future::pending::<()>().await;
        }
    }

    /// Carries out a request that has arrived, as far as the fault allows.
    async fn serve<T>(&self, access: Access, request: impl Future<Output = Result<T>>) -> Result<T> {
        self.state().requests += 1;
        let fault = self.state().fault;
        self.pause().await;
        if let Some(error) = refusal(fault, access) {
            return Err(error);
        }
        if fault == Fault::Hang {
            return std::future::pending().await;
        }
        let answer = request.await;
        self.pause().await;
        let answer_delay = self.state().answer_delay;
        if let Some(delay) = answer_delay {
            sleep(delay).await;
        }
        let is_lost = fault == Fault::LoseReply || (fault == Fault::LoseNoteReply && access == Access::RaiseNote);
        if is_lost {
            return Err(Error::new(ErrorKind::NoReply, "the test loses the reply"));
        }
        answer
    }

    async fn serve_operation(&self, key: &Key, op: &Op) -> Result<Reply> {
        let access = if matches!(op, Op::Acquire(_)) { Access::Acquire } else { Access::OtherWrite };
        let apply = async {
            if self.scope == Scope::Operations {
                self.state().ops.push(op.clone());
            }
            self.memory.apply(key, op).await
        };
        let reply = self.serve(access, apply).await?;
        Ok(Reply { now: reply.now - self.state().clock_behind.as_micros() as u64, ..reply })
    }

    /// The whole course of a request that is not an operation.
    async fn query<T>(&self, access: Access, request: impl Future<Output = Result<T>>) -> Result<T> {
        match self.scope {
            Scope::Operations => {
                self.pause().await;
                let answer = request.await;
                self.pause().await;
                answer
            }
            Scope::AllRequests => {
                self.travel().await;
                self.serve(access, request).await
            }
        }
    }

    async fn pause(&self) {
        let yields = self.state().yields;
        for _ in 0..yields {
            tokio::task::yield_now().await;
        }
    }
}

fn refusal(fault: Fault, access: Access) -> Option<Error> {
    let (kind, message) = match fault {
        Fault::Refuse => (ErrorKind::Unavailable, "the test refuses"),
        Fault::RefuseWrites if access != Access::Read => (ErrorKind::Unavailable, "the test refuses writes"),
        Fault::RefuseAcquires if access == Access::Acquire => (ErrorKind::Unavailable, "the test refuses acquisitions"),
        Fault::Full if access == Access::Acquire => (ErrorKind::Overloaded, "the test has no room"),
        Fault::Deny => (ErrorKind::Denied, "the test denies"),
        Fault::Foreign => (ErrorKind::Foreign, "the test has another value there"),
        _ => return None,
    };
    Some(Error::new(kind, message))
}

#[async_trait]
impl Store for FaultyStore {
    async fn apply(&self, key: &Key, op: &Op) -> Result<Reply> {
        let excludes = self.state().fault != Fault::NoExclusion;
        let key = if excludes { key.clone() } else { Key::new(op.id().to_string())? };
        match self.scope {
            Scope::Operations => self.travel_together(vec![key.clone()], vec![op.clone()]).await,
            Scope::AllRequests => self.travel().await,
        }
        self.serve_operation(&key, op).await
    }

    async fn apply_many(&self, batch: &[(Key, Op)]) -> Vec<Result<Reply>> {
        if self.scope == Scope::AllRequests {
            return join_all(batch.iter().map(|(key, op)| self.apply(key, op))).await;
        }
        let (keys, ops) = batch.iter().cloned().unzip();
        self.travel_together(keys, ops).await;
        let mut replies = Vec::new();
        for (key, op) in batch {
            replies.push(self.serve_operation(key, op).await);
        }
        replies
    }

    async fn read(&self, key: &Key) -> Result<Snapshot> {
        self.state().reads += 1;
        self.query(Access::Read, self.memory.read(key)).await
    }

    async fn scan(&self) -> Result<Vec<Key>> {
        self.query(Access::Read, self.memory.scan()).await
    }

    async fn ping(&self) -> Result<()> {
        match self.scope {
            Scope::Operations => Ok(()),
            Scope::AllRequests => self.scan().await.map(drop),
        }
    }

    fn watch(&self, key: &Key, id: RequestId) -> Watch {
        let is_muted = self.state().is_muted;
        if is_muted { self.hub.watch(id) } else { self.memory.watch(key, id) }
    }

    fn listen(&self, listener: Weak<dyn HoldListener>) -> bool {
        if self.state().ignores_listeners {
            return false;
        }
        self.memory.listen(listener)
    }

    async fn notify(&self, key: &Key, notification: Notification) {
        let is_lost = {
            let state = self.state();
            state.is_muted || state.ignores_listeners
        };
        if !is_lost {
            self.memory.notify(key, notification).await;
        }
    }

    fn node_of(&self, key: &Key) -> usize {
        match self.state().locks_of_second_node {
            Some(is_on_second) if is_on_second(key.as_str()) => 1,
            _ => 0,
        }
    }

    fn capabilities(&self) -> Capabilities {
        let state = self.state();
        let notifications = !state.lacks_notifications;
        Capabilities { kind: state.kind, polled: state.is_polled, notifications, ..self.memory.capabilities() }
    }

    fn note_store(&self) -> Option<&dyn NoteStore> {
        let has_notes = self.scope == Scope::AllRequests && self.state().fault != Fault::NoNotes;
        has_notes.then_some(self)
    }
}

#[async_trait]
impl NoteStore for FaultyStore {
    async fn get(&self, key: &Key) -> Result<Option<Note>> {
        self.query(Access::Read, self.memory.get(key)).await
    }

    async fn raise(&self, key: &Key, note: &Note) -> Result<Note> {
        self.query(Access::RaiseNote, self.memory.raise(key, note)).await
    }

    async fn list(&self) -> Result<Vec<Key>> {
        self.query(Access::Read, self.memory.list()).await
    }

    async fn remove(&self, key: &Key) -> Result<()> {
        self.query(Access::OtherWrite, self.memory.remove(key)).await
    }
}
