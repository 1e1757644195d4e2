//! The network between the processes and the store. It delays, loses and repeats messages. The store can fail, lose its data, and
//! have its clock changed.
//!
//! ```text
//!   process 0 ── SimulatedStore ──┐ request  ┌─────────┐
//!                                 ├─────────▶│ Network │──▶ Memory, the real store
//!   process 1 ── SimulatedStore ──┘◀─────────│         │──▶ History, which checks the record after each operation
//!                        reply, notification └─────────┘
//! ```
//!
//! For a quorum, each node is a `Memory`, and each process has a `SimulatedStore` for each node. A request may arrive although its
//! sender has stopped waiting for the reply.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use futures_util::FutureExt;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tenure::internals::{Cause, Env, because, cause};
use tenure::record::{Entry, Inbox, Micros, Notification, NotificationKind, Op, Reply, RequestId};
use tenure::store::{HoldListener, Hub, Memory, Quorum, Store, Wakeup, Watch};
use tenure::{Client, Error, ErrorKind, Guard, Key, Result};
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep, sleep_until};

use crate::history::{History, log};
use crate::judge::evidence::{End, Exchange, Span, request_of};
use crate::lazy::OrderedLazy;
use crate::scenario::{Odds, Scenario};
use crate::store::{SimulatedStore, name_of, name_of_lock, number_of};
use crate::task::TICKS;

#[derive(Clone)]
pub(crate) struct Network(Arc<Inner>);

struct Inner {
    scenario: Arc<Scenario>,
    history: Arc<History>,
    start: Instant,
    /// The store's clock.
    env: Env,
    state: Mutex<State>,
    /// For each process, ends the requests that are in flight.
    hang_ups: Vec<Notify>,
}

struct State {
    rng: StdRng,
    nodes: Vec<Node>,
    /// In the order of their requests, so that a seed always does the same.
    relays: Vec<Relay>,
    links: Vec<Link>,
    /// Deliver notifications to the holders of a process that a node sent: by process and node.
    holders: HashMap<(usize, usize), Hub>,
    /// The process of each request.
    senders: HashMap<RequestId, usize>,
    jumped: i64,
}

/// The store, or one node of a quorum.
struct Node {
    memory: Memory,
    outbox: Arc<Outbox>,
    /// Since when it has lost no data.
    kept_since: Micros,
    down_until: Instant,
}

/// The notifications to holders that a node has sent, and the network has not accepted yet.
#[derive(Default)]
struct Outbox(Mutex<Vec<(RequestId, NotificationKind)>>);

/// The connection of a process.
#[derive(Clone, Copy)]
struct Link {
    cut_until: Instant,
    loud: bool,
    paused_until: Instant,
    dead: bool,
}

/// Forwards the store's notifications for one request to its process.
struct Relay {
    process: usize,
    node: usize,
    key: Key,
    id: RequestId,
    from: Watch,
    to: Hub,
}

/// What happens to a request and its reply.
struct Trip {
    there: Duration,
    back: Duration,
    again: Option<Duration>,
    lost: bool,
    unanswered: bool,
    refused: bool,
    /// If a message is lost, the sender gets an error. Otherwise it waits until its time limit.
    noticed: bool,
}

/// An exchange in the evidence, which ends when this is dropped.
struct NotedExchange<'a> {
    history: &'a History,
    index: usize,
}

impl<'a> NotedExchange<'a> {
    fn begin(history: &'a History, store: &SimulatedStore, ops: &[(Key, Op)]) -> Self {
        let only = if let [only] = ops { Some(only) } else { None };
        let exchanges = &mut history.evidence().exchanges;
        exchanges.push(Exchange {
            process: store.process,
            node: store.node,
            lock: only.and_then(|(key, _)| number_of(key)),
            request: only.and_then(|(_, op)| request_of(op)),
            span: Span::open(history.now()),
            is_struck: false,
            end: End::GivenUp,
        });
        Self { history, index: exchanges.len() - 1 }
    }

    fn strike(&self) {
        self.history.evidence().exchanges[self.index].is_struck = true;
    }
}

impl Drop for NotedExchange<'_> {
    fn drop(&mut self) {
        self.history.evidence().exchanges[self.index].span.to = self.history.now();
    }
}

impl Node {
    fn new(env: &Env) -> Self {
        let (memory, outbox) = (Memory::with_env(env.clone()), Arc::<Outbox>::default());
        let listener: Weak<Outbox> = Arc::downgrade(&outbox);
        memory.listen(listener);
        Self { memory, outbox, kept_since: 0, down_until: Instant::now() }
    }
}

impl Outbox {
    fn send(&self, id: RequestId, kind: NotificationKind) {
        self.0.lock().expect("no panic").push((id, kind));
    }

    fn take(&self) -> Vec<(RequestId, NotificationKind)> {
        std::mem::take(&mut self.0.lock().expect("no panic"))
    }
}

impl HoldListener for Outbox {
    fn broken(&self, id: RequestId, by: &str) {
        self.send(id, NotificationKind::Broken(by.into()));
    }

    fn wanted(&self, id: RequestId) {
        self.send(id, NotificationKind::Wanted);
    }
}

impl Network {
    pub(crate) fn new(scenario: &Arc<Scenario>, history: &Arc<History>) -> Self {
        let (start, env) = (Instant::now(), Env::simulated(scenario.seed));
        let link = Link { cut_until: start, loud: false, paused_until: start, dead: false };
        let state = State {
            rng: StdRng::seed_from_u64(scenario.seed ^ 0x5eed),
            nodes: (0..scenario.nodes).map(|_| Node::new(&env)).collect(),
            relays: Vec::new(),
            links: vec![link; scenario.processes.len()],
            holders: HashMap::new(),
            senders: HashMap::new(),
            jumped: 0,
        };
        let (scenario, history) = (scenario.clone(), history.clone());
        let hang_ups = scenario.processes.iter().map(|_| Notify::new()).collect();
        Self(Arc::new(Inner { scenario, history, start, env, state: Mutex::new(state), hang_ups }))
    }

    /// How long the store remembers the last fence of a free lock.
    pub(crate) fn retention(&self) -> Duration {
        self.0.scenario.longest(|lock| lock.retention)
    }

    /// The store as a process sees it.
    pub(crate) fn store(&self, process: usize, env: &Env) -> Arc<dyn Store> {
        let store = |node| Arc::new(SimulatedStore { network: self.clone(), process, node });
        let scenario = &self.0.scenario;
        if !scenario.is_quorum() {
            return self.perhaps_lazy(process, SimulatedStore { network: self.clone(), process, node: 0 });
        }
        let quorum = if scenario.is_ring { Quorum::ring() } else { Quorum::builder() };
        let quorum = quorum.env(env.clone()).longest_ttl(scenario.longest(|lock| lock.ttl));
        let quorum = quorum.node_timeout(3 * scenario.trip() + Duration::from_millis(5)).retention(self.retention());
        let quorum = (0..scenario.nodes).fold(quorum, |quorum, node| quorum.node(node.to_string(), store(node)));
        Arc::new(quorum.build().expect("the options are valid"))
    }

    fn perhaps_lazy(&self, process: usize, store: SimulatedStore) -> Arc<dyn Store> {
        if !self.0.scenario.processes[process].is_lazy {
            return Arc::new(store);
        }
        Arc::new(OrderedLazy::new(store, self.0.scenario.longest(|lock| lock.op_timeout)))
    }

    pub(crate) fn watch(&self, store: &SimulatedStore, key: &Key, id: RequestId) -> Watch {
        let (to, mut state) = (Hub::new(), self.state());
        let (from, watch) = (state.nodes[store.node].memory.watch(key, id), to.watch(id));
        state.relays.push(Relay { process: store.process, node: store.node, key: key.clone(), id, from, to });
        watch
    }

    pub(crate) fn listen(&self, store: &SimulatedStore, listener: Weak<dyn HoldListener>) {
        self.state().holders.entry((store.process, store.node)).or_default().listen(listener);
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    pub(crate) fn cut(&self, process: usize, time: Duration, loud: bool) {
        let link = &mut self.state().links[process];
        (link.cut_until, link.loud) = (Instant::now() + time, loud);
    }

    pub(crate) fn hang_up(&self, process: usize) {
        self.0.hang_ups[process].notify_waiters();
    }

    pub(crate) fn stop_node(&self, node: usize, time: Duration) {
        self.state().nodes[node].down_until = Instant::now() + time;
    }

    pub(crate) fn pause(&self, process: usize, time: Duration) {
        self.state().links[process].paused_until = Instant::now() + time;
    }

    pub(crate) fn kill(&self, process: usize) {
        self.state().links[process].dead = true;
    }

    pub(crate) fn jump(&self, micros: i64) {
        self.state().jumped += micros;
    }

    /// The store, or a node of it, restarts without data. The waiters' subscriptions are renewed.
    pub(crate) fn empty(&self, node: usize) {
        let mut state = self.state();
        self.set_clock(&state);
        let fresh = Node::new(&self.0.env);
        let memory = &fresh.memory;
        let seen = memory.read(&Key::new("any").expect("a name")).now_or_never().expect("it does not wait");
        let relays = state.relays.iter_mut().filter(|relay| relay.node == node);
        relays.for_each(|relay| relay.from = memory.watch(&relay.key, relay.id));
        state.nodes[node] = Node { kept_since: seen.expect("it does not fail").now, ..fresh };
    }

    pub(crate) fn kept_since(&self, node: usize) -> Micros {
        self.state().nodes[node].kept_since
    }

    /// Breaks a lock without the network.
    pub(crate) async fn break_lock(&self, lock: usize) {
        let locks = Client::builder(Arc::new(self.memory(0))).env(self.0.env.clone()).build().expect("valid");
        let key = Key::new(name_of_lock(lock)).expect("a name");
        let seen = self.memory(0).read(&key).await.expect("memory does not fail");
        self.0.history.broken(lock, seen.now.max(seen.record.fence + 1));
        locks.break_lock(key.as_str()).await.expect("memory does not fail");
        self.after(0, &key);
    }

    /// The store or a node of it, with its clock set, and without subscriptions of waiters that are gone.
    pub(crate) fn memory(&self, node: usize) -> Memory {
        let mut state = self.state();
        state.relays.retain(|relay| !relay.to.is_empty());
        self.set_clock(&state);
        state.nodes[node].memory.clone()
    }

    /// Waits until the process is not paused.
    pub(crate) async fn running(&self, process: usize) {
        loop {
            let until = self.state().links[process].paused_until;
            if until <= Instant::now() {
                return;
            }
            sleep_until(until).await;
        }
    }

    pub(crate) fn is_clear(&self) -> bool {
        self.0.start.elapsed() >= self.0.scenario.clear_at
    }

    fn odds(&self) -> Odds {
        if self.is_clear() { Odds::default() } else { self.0.scenario.odds }
    }

    fn trip(&self) -> Trip {
        let (odds, scenario) = (self.odds(), &self.0.scenario);
        let mut state = self.state();
        let rng = &mut state.rng;
        let mut time = || Duration::from_millis(rng.random_range(scenario.delay.0..=scenario.delay.1));
        let (there, back, gap) = (time(), time(), time());
        let mut happens = |odds: u32| odds > 0 && rng.random_ratio(odds, 1_000);
        let (late, again) = (happens(odds.late), happens(odds.twice));
        let (lost, unanswered, refused) = (happens(odds.lost), happens(odds.lost), happens(odds.refused));
        let (very_late, noticed) = (scenario.very_late().mul_f64(rng.random()), rng.random());
        let there = if late { there + very_late } else { there };
        let again = again.then(|| gap + if rng.random() { Duration::ZERO } else { very_late });
        Trip { there, back, again, lost, unanswered, refused, noticed }
    }

    /// Makes a trip longer if its node is slow now.
    fn slow_down(&self, node: usize, mut trip: Trip) -> Trip {
        let now = self.0.start.elapsed();
        let mut slowdowns = self.0.scenario.slowdowns.iter();
        if let Some(slow) = slowdowns.find(|slow| slow.during.contains(&now) && slow.nodes.contains(&node)) {
            let rng = &mut self.state().rng;
            let added = rng.random_range(slow.adds.0..=slow.adds.1);
            let before = added.mul_f64(rng.random_range(slow.before.0..=slow.before.1));
            trip.there += before;
            trip.back += added.saturating_sub(before);
        }
        trip
    }

    /// `None` if the process is connected. Otherwise, whether its requests fail at once.
    fn is_cut(&self, process: usize) -> Option<bool> {
        let link = self.state().links[process];
        (link.dead || link.cut_until > Instant::now()).then_some(link.loud && !link.dead)
    }

    /// Sends a request and waits for its answer.
    pub(crate) async fn send(&self, store: &SimulatedStore, ops: Arc<[(Key, Op)]>) -> Result<Vec<Reply>> {
        let noted = NotedExchange::begin(&self.0.history, store, &ops);
        let hang_up = self.0.hang_ups[store.process].notified();
        let result = tokio::select! {
            biased;
            result = self.exchange(store, ops, &noted) => result,
            () = hang_up => Err(because(Error::new(ErrorKind::NoReply, "the connection was closed"), Cause::HungUp)),
        };
        let end = match &result {
            Ok(replies) => replies.first().map_or(End::OtherReply, |reply| End::of(reply.outcome)),
            Err(error) if cause(error) == Cause::HungUp => End::HungUp,
            Err(error) if error.is_ambiguous() => End::Broken,
            Err(_) => End::Refused,
        };
        self.0.history.evidence().exchanges[noted.index].end = end;
        result
    }

    async fn exchange(
        &self,
        store: &SimulatedStore,
        ops: Arc<[(Key, Op)]>,
        noted: &NotedExchange<'_>,
    ) -> Result<Vec<Reply>> {
        let SimulatedStore { process, node, .. } = *store;
        self.running(process).await;
        let trip = self.slow_down(node, self.trip());
        let cut = self.is_cut(process);
        let is_refused = trip.refused || self.state().nodes[node].down_until > Instant::now();
        let is_delayed = trip.there.max(trip.back) > self.0.scenario.trip();
        if cut.is_some() || is_refused || is_delayed || trip.lost || trip.unanswered {
            noted.strike();
        }
        if cut == Some(true) || (cut.is_none() && is_refused) {
            sleep(trip.there.min(self.0.scenario.trip())).await;
            return Err(Error::new(ErrorKind::Unavailable, "the store cannot be reached"));
        }
        let noticed = trip.noticed;
        let (send_reply, reply) = oneshot::channel();
        if cut.is_none() && !trip.lost {
            tokio::spawn(self.clone().deliver((process, node), ops, trip, send_reply));
        } else {
            drop(send_reply);
        }
        let reply = reply.await;
        if reply.is_err() {
            noted.strike();
        }
        self.running(process).await;
        match reply {
            Ok(replies) => Ok(replies),
            Err(_) if noticed && !self.state().links[process].dead => {
                Err(Error::new(ErrorKind::NoReply, "the connection broke before the reply"))
            }
            Err(_) => std::future::pending().await,
        }
    }

    /// Brings a request to the store and its reply back. If one of them is lost, `send_reply` is dropped.
    async fn deliver(
        self,
        at: (usize, usize),
        ops: Arc<[(Key, Op)]>,
        trip: Trip,
        send_reply: oneshot::Sender<Vec<Reply>>,
    ) {
        let (process, node) = at;
        if !trip.there.is_zero() {
            sleep(trip.there).await;
        }
        if self.is_cut(process).is_some() {
            return;
        }
        let replies = self.apply_all(process, node, &ops);
        if !trip.back.is_zero() {
            sleep(trip.back).await;
        }
        if !trip.unanswered && self.is_cut(process).is_none() {
            let _ = send_reply.send(replies);
        } else {
            drop(send_reply);
        }
        if let Some(later) = trip.again {
            sleep(later).await;
            self.apply_all(process, node, &ops);
        }
    }

    fn apply_all(&self, process: usize, node: usize, ops: &[(Key, Op)]) -> Vec<Reply> {
        ops.iter().map(|(key, op)| self.apply(process, node, key, op)).collect()
    }

    fn apply(&self, process: usize, node: usize, key: &Key, op: &Op) -> Reply {
        let memory = self.memory(node);
        if let Op::Acquire(acquire) = op {
            self.state().senders.insert(acquire.id, process);
        }
        if let (Op::Release(release), Some(lock)) = (op, number_of(key)) {
            let seen = memory.read(key).now_or_never().expect("it does not wait").expect("it does not fail");
            // An owner's holds share their fence, so a fence does not name one of them.
            let is_released = |entry: &&Entry| entry.id == release.id && entry.owner.is_none();
            if let Some(entry) = seen.record.holders.iter().find(is_released) {
                self.0.history.ended_by_release(lock, process, node, entry.fence.max(release.fence));
            }
        }
        let reply = memory.apply(key, op).now_or_never().expect("it does not wait").expect("it does not fail");
        log!(self.0.history, "  p{process} n{node} lock {} {} ▶ {:?}", key.as_str(), name_of(op), reply.outcome);
        self.after(node, key);
        reply
    }

    /// Checks that a new guard's deadline comes before its expiry in the store.
    pub(crate) fn check_deadline(&self, lock: usize, guard: &Guard) {
        let scenario = &self.0.scenario;
        if scenario.is_quorum() || scenario.may_overlap() || scenario.has_break() {
            return;
        }
        let key = Key::new(name_of_lock(lock)).expect("a name");
        let seen = self.memory(0).read(&key).now_or_never().expect("it does not wait").expect("it does not fail");
        // After a local hand-off, the store doesn't know the guard's fence.
        let entries = seen.record.holders.iter().filter(|entry| entry.fence == guard.fence().get());
        let Some(until) = entries.map(|entry| entry.until).max() else { return };
        let (ours, theirs) = (guard.remaining(), Duration::from_micros(until - seen.now));
        self.0.history.check(ours <= theirs, || format!("a guard has {ours:?} left, and its entry only {theirs:?}"));
    }

    /// Checks the lock's record when its release has certainly arrived.
    pub(crate) fn check_later(&self, lock: usize) {
        let (network, key) = (self.clone(), Key::new(name_of_lock(lock)).expect("a name"));
        tokio::spawn(async move {
            sleep(3 * network.0.scenario.trip() + 2 * TICKS).await;
            network.after(0, &key);
        });
    }

    /// After an operation: checks the record, and sends the notifications to waiters and holders.
    fn after(&self, node: usize, key: &Key) {
        let mut notifications = Vec::new();
        let mut state = self.state();
        let State { nodes, relays, holders, senders, .. } = &mut *state;
        let seen = nodes[node].memory.read(key).now_or_never().expect("it does not wait").expect("it does not fail");
        if let Some(lock) = number_of(key) {
            let history = &self.0.history;
            history.evidence().note_record(lock, node, &seen, history.now(), |id| senders[&id]);
        }
        relays.retain_mut(|relay| {
            let notification = relay.from.next().now_or_never();
            if let Some(Wakeup::Granted(fence)) = notification {
                let notification =
                    Notification { id: relay.id, inbox: Inbox::from(""), kind: NotificationKind::Granted(fence) };
                notifications.push((relay.process, relay.to.clone(), notification));
            }
            !relay.to.is_empty()
        });
        for (id, kind) in nodes[node].outbox.take() {
            let Some(process) = senders.get(&id).copied() else { continue };
            let hub = holders.entry((process, node)).or_default().clone();
            notifications.push((process, hub, Notification { id, inbox: Inbox::from(""), kind }));
        }
        drop(state);
        if let Some(lock) = number_of(key).filter(|_| !self.0.scenario.is_quorum()) {
            self.0.history.check_record(lock, &seen);
        }
        self.0.history.check_holds();
        notifications.into_iter().for_each(|(process, hub, notification)| self.notify(process, hub, notification));
    }

    /// Notifies a waiter or a holder, unless the notification is lost. It may arrive twice.
    fn notify(&self, process: usize, hub: Hub, notification: Notification) {
        let odds = self.odds();
        let to_holder = !matches!(notification.kind, NotificationKind::Granted(_));
        let lost = self.draw(odds.notification_lost) || (to_holder && self.draw(self.0.scenario.holders_miss));
        let trip = self.trip();
        if lost || self.is_cut(process).is_some() {
            return;
        }
        log!(self.0.history, "  p{process} is notified: {notification}");
        let network = self.clone();
        tokio::spawn(async move {
            if !trip.there.is_zero() {
                sleep(trip.there).await;
            }
            network.running(process).await;
            hub.deliver(&notification);
            if let Some(later) = trip.again {
                sleep(later).await;
                network.running(process).await;
                hub.deliver(&notification);
            }
        });
        if self.draw(odds.spurious) {
            self.state().relays.iter().for_each(|relay| relay.to.wake_all());
        }
    }

    fn draw(&self, odds: u32) -> bool {
        odds > 0 && self.state().rng.random_ratio(odds, 1_000)
    }

    fn set_clock(&self, state: &State) {
        let drift = self.0.start.elapsed().as_micros() as i64 * self.0.scenario.drift / 1_000_000;
        self.0.env.shift(drift + state.jumped);
        let (at, micros) = self.0.scenario.set_at;
        self.0.env.skew(if self.0.start.elapsed() < at { 0 } else { micros });
    }
}
