//! A circuit breaker around a store. When the store keeps failing, requests for locks fail at once instead of waiting for it.
//!
//! ```text
//!             failures in a row                 cool-down over: one request is the trial
//!   ┌────────┐ ──────────────▶ ┌──────┐ ─────────────────────────────────▶ ┌───────────┐
//!   │ closed │                 │ open │                                    │ half-open │
//!   └────────┘ ◀────────────── └──────┘ ◀───────────────────────────────── └───────────┘
//!        ▲     any answer, such as              the trial failed                 │
//!        │     one to a renewal                                                  │
//!        └───────────────────────────────────────────────────────────────────────┘
//!                                    the trial was answered
//! ```
//!
//! While it is open, `Acquire`, `read` and `scan` fail fast. `Renew`, `Release` and `ping` always pass, so the breaker never costs
//! a hold. There are few of them, and an answer to one closes the breaker before the cool-down is over.

use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::join_all;

use self::circuit::{Circuit, Pass};
use super::{Capabilities, CommitStore, HoldListener, Snapshot, Store, Watch};
use crate::base::duration::within;
use crate::base::env::Env;
#[cfg(doc)]
use crate::base::error::ErrorKind;
use crate::base::error::{Error, Result, invalid};
use crate::base::health::NodeHealth;
use crate::base::key::Key;
use crate::record::{Notification, Op, Reply, RequestId};

mod circuit;

/// A store behind a circuit breaker. Clones share the breaker; keep one to look at its [state](Self::state).
///
/// ```
/// # fn main() -> tenure::Result<()> {
/// use std::sync::Arc;
/// use std::time::Duration;
/// use tenure::store::{Breaker, Memory};
///
/// let breaker = Breaker::builder(Arc::new(Memory::new())).failures(3).cool_down(Duration::from_secs(1)).build()?;
/// let client = tenure::Client::new(breaker.clone());
/// # Ok(())
/// # }
/// ```
///
/// These are failures: [`Unavailable`](ErrorKind::Unavailable), [`NoReply`](ErrorKind::NoReply), and a request that its caller
/// gave up after [`silence`](BreakerBuilder::silence). Any other answer shows that the store is up. A request that fails fast
/// was not sent, so it was certainly not carried out.
///
/// A breaker is for a store with one node. A quorum and a ring leave out their dead nodes themselves. Around a Redis Cluster, a breaker
/// also refuses the locks of healthy nodes while one is dead.
///
/// A client that waits for a lock keeps asking. The first one that asks after the cool-down finds out whether the store is back.
#[derive(Clone, Debug)]
pub struct Breaker(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    store: Arc<dyn Store>,
    circuit: Circuit,
}

/// The state of a [`Breaker`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum BreakerState {
    /// All requests pass.
    Closed,
    /// Requests for locks fail fast.
    Open {
        /// How long until one of them passes. Zero: the next one does.
        retry_in: Duration,
    },
    /// One request is on its way to the store. The others fail fast until it is answered.
    HalfOpen,
}

impl Breaker {
    /// A breaker around the store, with the default thresholds.
    pub fn new(store: Arc<dyn Store>) -> Self {
        Self::builder(store).build().expect("the default thresholds are valid")
    }

    /// A breaker around the store, with other thresholds.
    pub fn builder(store: Arc<dyn Store>) -> BreakerBuilder {
        let (cool_down, silence) = (Duration::from_secs(2), Duration::from_millis(250));
        BreakerBuilder { store, failures: 5, cool_down, silence, env: Env::system() }
    }

    /// Its present state.
    pub fn state(&self) -> BreakerState {
        self.0.circuit.state()
    }
}

/// The thresholds of a [`Breaker`].
#[derive(Clone, Debug)]
#[must_use = "nothing is made before `build`"]
pub struct BreakerBuilder {
    store: Arc<dyn Store>,
    failures: u32,
    cool_down: Duration,
    silence: Duration,
    env: Env,
}

impl BreakerBuilder {
    /// How many failures in a row open it: 5 by default, 1 to 1,000,000. Operations that are sent together count as one.
    pub fn failures(mut self, failures: u32) -> Self {
        self.failures = failures;
        self
    }

    /// How long it stays open before a request for a lock may try the store: 2 s by default, 1 ms to 1 h.
    pub fn cool_down(mut self, cool_down: Duration) -> Self {
        self.cool_down = cool_down;
        self
    }

    /// A request that its caller gives up counts as a failure if it went without a reply for so long: 250 ms by default, 1 ms to
    /// 10 min.
    ///
    /// Give less than the client's [`op_timeout`](crate::ClientBuilder::op_timeout), and less than the timeouts of the locks. Otherwise
    /// a silent store never opens the breaker.
    pub fn silence(mut self, silence: Duration) -> Self {
        self.silence = silence;
        self
    }

    /// Where time comes from: the system by default.
    #[cfg(feature = "internals")]
    pub fn env(mut self, env: Env) -> Self {
        self.env = env;
        self
    }

    /// Makes the breaker. It is closed.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] for a threshold out of its range.
    pub fn build(self) -> Result<Breaker> {
        let Self { store, failures, cool_down, silence, env } = self;
        if !(1..=1_000_000).contains(&failures) {
            return Err(invalid(format!("failures of {failures} is out of range: give 1 to 1000000")));
        }
        within("cool_down", cool_down, (Duration::from_millis(1), Duration::from_secs(3600)))?;
        within("silence", silence, (Duration::from_millis(1), Duration::from_secs(600)))?;
        let (kind, status) = (store.capabilities().kind, Default::default());
        let circuit = Circuit { kind, failures, cool_down, silence, env, status };
        Ok(Breaker(Arc::new(Inner { store, circuit })))
    }
}

#[deny(clippy::missing_trait_methods, reason = "what is not passed on is lost")]
#[async_trait]
impl Store for Breaker {
    async fn apply(&self, key: &Key, op: &Op) -> Result<Reply> {
        let request = self.0.circuit.admit(Pass::of(op))?;
        request.end(self.0.store.apply(key, op).await)
    }

    async fn apply_many(&self, ops: &[(Key, Op)]) -> Vec<Result<Reply>> {
        let Some(pass) = ops.first().map(|(_, op)| Pass::of(op)) else { return Vec::new() };
        if ops.iter().any(|(_, op)| Pass::of(op) != pass) {
            return join_all(ops.iter().map(|(key, op)| self.apply(key, op))).await;
        }
        let mut request = match self.0.circuit.admit(pass) {
            Ok(request) => request,
            Err(refusal) => return vec![Err(refusal); ops.len()],
        };
        let replies = self.0.store.apply_many(ops).await;
        // One answer shows that the store is up.
        let answered = replies.iter().any(|reply| !reply.as_ref().is_err_and(Error::is_transient));
        request.judge(replies.iter().find_map(|reply| reply.as_ref().err()).filter(|_| !answered));
        replies
    }

    async fn read(&self, key: &Key) -> Result<Snapshot> {
        let request = self.0.circuit.admit(Pass::AsTrial)?;
        request.end(self.0.store.read(key).await)
    }

    async fn scan(&self) -> Result<Vec<Key>> {
        let request = self.0.circuit.admit(Pass::AsTrial)?;
        request.end(self.0.store.scan().await)
    }

    async fn ping(&self) -> Result<()> {
        let request = self.0.circuit.admit(Pass::Always)?;
        request.end(self.0.store.ping().await)
    }

    async fn mark(&self, is_new: bool) -> Result<()> {
        let request = self.0.circuit.admit(Pass::Always)?;
        request.end(self.0.store.mark(is_new).await)
    }

    fn watch(&self, key: &Key, id: RequestId) -> Watch {
        self.0.store.watch(key, id)
    }

    fn listen(&self, listener: Weak<dyn HoldListener>) -> bool {
        self.0.store.listen(listener)
    }

    async fn notify(&self, key: &Key, notification: Notification) {
        self.0.store.notify(key, notification).await;
    }

    fn node_of(&self, key: &Key) -> usize {
        self.0.store.node_of(key)
    }

    fn nodes(&self) -> Vec<NodeHealth> {
        self.0.store.nodes()
    }

    async fn read_many(&self, keys: &[Key]) -> Vec<Result<Snapshot>> {
        self.0.store.read_many(keys).await
    }

    fn note_store(&self) -> Option<&dyn super::NoteStore> {
        self.0.store.note_store()
    }

    /// A commit is made under a hold, so it always passes.
    fn commit_store(&self) -> Option<&dyn CommitStore> {
        self.0.store.commit_store()
    }

    fn capabilities(&self) -> Capabilities {
        self.0.store.capabilities()
    }
}
