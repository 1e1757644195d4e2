//! A store as one client uses it: every reply has a time limit, and counts for the measured health of the node.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::future::BoxFuture;

use crate::base::env::{self, Env, Executor, Moment, Started, Trace};
use crate::base::error::{Cause, Error, ErrorKind, Result};
use crate::base::health::{Health, NodeChange};
use crate::base::key::Key;
use crate::base::lateness::Lateness;
use crate::base::process::Process;
use crate::record::{Op, Reply};
use crate::store::admission::{Admission, Admitted, Lane};
use crate::store::builtin::properties;
use crate::store::note_watch::NoteWatch;
use crate::store::shared::{Properties, Snapshot, Store};
use crate::telemetry::Telemetry;
use crate::telemetry::event::EventKind;

/// The store of a client, its clock, and where its events and metrics go.
#[derive(Debug)]
pub(crate) struct ClientStore {
    pub(crate) inner: Arc<dyn Store>,
    /// The store's kind, which also names its node where it has only one.
    pub(crate) kind: &'static str,
    pub(crate) properties: Properties,
    /// The process that has built the client.
    pub(crate) process: Process,
    pub(crate) env: Env,
    pub(crate) telemetry: Arc<Telemetry>,
    pub(crate) health: Health,
    /// The note that says which jobs were changed.
    pub(crate) note_watch: Arc<NoteWatch>,
    /// The latest reading of the store's wall clock for a job.
    pub(crate) wall_clock: tokio::sync::watch::Sender<Option<(u64, Moment)>>,
    admission: Admission,
    lateness: Arc<Lateness>,
    /// The subscriber for the events of nodes, which belong to no lock.
    trace: Trace,
    /// [`Capabilities::members`](crate::store::Capabilities::members) as last reported.
    members: AtomicU64,
}

impl ClientStore {
    pub(crate) fn new(inner: Arc<dyn Store>, env: Env, telemetry: Arc<Telemetry>) -> Self {
        let kind = inner.capabilities().kind;
        Self {
            kind,
            properties: properties(&*inner),
            process: Process::default(),
            inner,
            env,
            telemetry,
            health: Health::default(),
            note_watch: Arc::default(),
            wall_clock: Default::default(),
            admission: Admission::default(),
            lateness: Arc::default(),
            trace: Trace::detached(),
            members: AtomicU64::default(),
        }
    }

    /// Where the client's background work runs. A lazy store may only know that once it is open.
    pub(crate) fn executor(&self) -> Executor {
        let properties = self.inner.properties().filter(|_| !self.env.is_simulated());
        properties.map_or(Executor::Caller, |properties| properties.executor)
    }

    /// Begins an operation, which then runs on the [executor](Self::executor).
    pub(crate) fn start<T: Send + 'static>(
        &self,
        work: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Started<T> {
        env::start_on((self.executor() == Executor::Thread).then(|| Executor::Thread.runtime()).flatten(), work)
    }

    /// Waits until the node of that key has room for an operation, or for several. Their time limit begins afterwards.
    /// Call it on the executor, never in a future that the program polls.
    pub(crate) async fn admit(&self, lane: Lane, key: &Key, wanted: usize, limit: Duration) -> Admitted {
        let gate = self.admission.gate(lane, self.inner.node_of(key), self.properties.load);
        gate.admit(key, wanted, limit, &self.env).await
    }

    /// Makes room for the next operations, and returns the result of these.
    pub(crate) fn end<T>(&self, admitted: Admitted, result: Result<T>) -> Result<T> {
        admitted.end(result.is_ok(), self.properties.load, self.env.now());
        result
    }

    /// Takes no new locks at that node for a while.
    pub(crate) fn pause_requests(&self, node: usize, time: Duration) {
        self.admission.pause_requests(node, self.env.now() + time);
    }

    /// Runs an operation on the executor, when its node has room.
    async fn admitted<T: Send + 'static, F: Future<Output = Result<T>> + Send>(
        self: &Arc<Self>,
        lane: Lane,
        key: &Key,
        limit: Duration,
        operation: impl FnOnce(Arc<Self>, Key) -> F + Send + 'static,
    ) -> Result<T> {
        self.process.check()?;
        let (store, key) = (self.clone(), key.clone());
        let work = async move {
            let admitted = store.admit(lane, &key, 1, limit).await;
            let result = operation(store.clone(), key).await;
            store.end(admitted, result)
        };
        self.start(work).await
    }

    /// Releases a lock, [patiently](Self::patiently).
    pub(crate) async fn release(self: &Arc<Self>, key: &Key, op: Op, limit: Duration) -> Result<Reply> {
        self.admitted(Lane::Releases, key, limit, async move |store, key| {
            let ours = store.clone();
            store.patiently(Box::pin(async move { ours.answer(&key, &op).await }), limit).await
        })
        .await
    }

    /// Reads a lock's record. The reply may take as long as `limit`.
    pub(crate) async fn read(self: &Arc<Self>, key: &Key, limit: Duration) -> Result<Snapshot> {
        self.admitted(Lane::Others, key, limit, async move |store, key| {
            let snapshot = store.env.timeout(limit, again_after_hang_up(|| store.inner.read(&key))).await;
            snapshot.unwrap_or_else(|| Err(store.unanswered(ErrorKind::Unavailable, limit)))
        })
        .await
    }

    /// Reads or writes for a job, [patiently](Self::patiently). It may call `operation` twice.
    pub(crate) fn for_job<'a, T: Send + 'static>(
        self: &'a Arc<Self>,
        key: &'a Key,
        limit: Duration,
        operation: impl for<'b> Fn(&'b dyn Store, &'b Key) -> BoxFuture<'b, Result<T>> + Send + Sync + 'static,
    ) -> BoxFuture<'a, Result<T>> {
        Box::pin(self.admitted(Lane::Others, key, limit, move |store, key| async move {
            let ours = store.clone();
            let answer = async move { ours.recorded(again_after_hang_up(|| operation(&*ours.inner, &key))).await };
            store.patiently(Box::pin(answer), limit).await
        }))
    }

    /// Waits for an answer for as long as `usual`, and for longer while the store is known to be slow.
    pub(crate) async fn patiently<T: Send + 'static>(
        &self,
        answer: BoxFuture<'static, Result<T>>,
        usual: Duration,
    ) -> Result<T> {
        let (sent, limit) = (self.env.now(), || self.patience(usual));
        let answer = self.lateness.within((&self.env, self.executor()), limit, answer).await;
        answer.unwrap_or_else(|| Err(self.timed_out(sent, limit())))
    }

    pub(crate) fn patience(&self, usual: Duration) -> Duration {
        self.lateness.limit(usual, self.env.now())
    }

    /// Carries out one operation. Its reply may take as long as `limit`.
    pub(crate) async fn apply(&self, key: &Key, op: &Op, limit: Duration) -> Result<Reply> {
        self.measured(self.inner.apply(key, op), limit).await
    }

    /// The same without a time limit.
    pub(crate) async fn answer(&self, key: &Key, op: &Op) -> Result<Reply> {
        self.recorded(self.inner.apply(key, op)).await
    }

    /// The same for several operations. It fails if the node has failed all of them.
    pub(crate) async fn answers(&self, ops: &[(Key, Op)]) -> Result<Vec<Result<Reply>>> {
        self.recorded(async {
            let replies = self.inner.apply_many(ops).await;
            let has_failed = replies.iter().all(|reply| reply.as_ref().is_err_and(is_of_the_node));
            let errors = replies.iter().filter_map(|reply| reply.as_ref().err()).filter(|_| has_failed);
            errors.max_by_key(|error| error.is_ambiguous()).cloned().map_or(Ok(replies), Err)
        })
        .await
    }

    /// Waits for an answer of the store for no longer than `limit`, and records it for the node's health.
    pub(crate) async fn measured<T>(&self, operation: impl Future<Output = Result<T>>, limit: Duration) -> Result<T> {
        let sent = self.env.now();
        self.env.timeout(limit, self.recorded(operation)).await.unwrap_or_else(|| Err(self.timed_out(sent, limit)))
    }

    async fn recorded<T>(&self, operation: impl Future<Output = Result<T>>) -> Result<T> {
        self.process.check()?;
        let (sent, result) = (self.env.now(), operation.await);
        self.record(sent, result.as_ref().err());
        result
    }

    /// Records that no answer came within `limit` to what was sent at `sent`. Returns the error.
    pub(crate) fn timed_out(&self, sent: Moment, limit: Duration) -> Error {
        let error = self.unanswered(ErrorKind::NoReply, limit);
        self.record(sent, Some(&error));
        error
    }

    fn unanswered(&self, kind: ErrorKind, limit: Duration) -> Error {
        let limit = Duration::from_millis(limit.as_millis() as u64);
        let doubt = if kind == ErrorKind::NoReply { "; it may have done what was asked" } else { "" };
        let (late, slowest) =
            (format!("did not answer within {limit:?}{doubt}"), self.lateness.slowest(self.env.now()));
        let error = match slowest > limit && !self.health.is_down() {
            true => Error::new(
                kind,
                format!("the store is slow, and {late}. Allow more than the {slowest:.1?} that it took lately"),
            ),
            false => Error::new(kind, format!("the store {late}")),
        };
        error.because(Cause::Silent)
    }

    /// Records how the node answered to what was sent at `sent`.
    fn record(&self, sent: Moment, error: Option<&Error>) {
        let now = self.env.now();
        let error = error.filter(|error| is_of_the_node(error));
        let turn = match error {
            None => {
                self.lateness.answered(sent, now);
                self.health.answered(sent, now)
            }
            Some(error) => self.health.failed(sent, now, error.is_ambiguous()),
        };
        #[cfg(feature = "metrics")]
        self.telemetry.report_nodes(now, turn.is_some(), || {
            let nodes = self.inner.nodes();
            let alone = || vec![self.health.health(self.kind.to_owned(), 0, None)];
            if nodes.is_empty() { alone() } else { nodes }
        });
        self.report_members();
        let Some(turn) = turn else { return };
        let Ok(node) = Key::new(self.kind) else { return };
        let event = match (turn, error) {
            (NodeChange::Down, Some(error)) => EventKind::NodeDown { error: error.to_string() },
            _ => EventKind::NodeUp,
        };
        self.telemetry.send(&node, &self.trace, event);
    }

    /// Reports a change of the store's members, which the store notices while it is used.
    fn report_members(&self) {
        let capabilities = self.inner.capabilities();
        // The number only rises. So exactly one of several replies that come at once reports a change.
        let is_later = |known: u64| capabilities.members > known;
        if !(is_later(self.members.load(Relaxed)) && is_later(self.members.fetch_max(capabilities.members, Relaxed))) {
            return;
        }
        let Ok(store) = Key::new(capabilities.kind) else { return };
        let members = self.inner.nodes().into_iter().map(|node| node.node).collect();
        self.telemetry.send(&store, &self.trace, EventKind::MembersChanged { members });
    }

    /// A wait ends without the reply to what was sent then. Returns the error, unless a working store may take so long: a request
    /// may take several round trips.
    pub(crate) fn overdue(&self, sent: Moment) -> Option<Error> {
        let waited = Duration::from_millis((self.env.now() - sent).as_millis() as u64);
        let is_short = waited < 3 * self.health.usual().unwrap_or(Duration::from_millis(50));
        let error = self.timed_out(sent, waited);
        (self.health.is_down() || !is_short).then_some(error)
    }

    /// Lists the names of the locks. As there may be many, the reply may take ten times as long as `limit`.
    pub(crate) async fn scan(&self, limit: Duration) -> Result<Vec<Key>> {
        self.process.check()?;
        let names = self.env.timeout(10 * limit, again_after_hang_up(|| self.inner.scan())).await;
        names.unwrap_or_else(|| Err(self.unanswered(ErrorKind::Unavailable, 10 * limit)))
    }
}

/// Whether the error says something about the node, and not only about what was asked.
fn is_of_the_node(error: &Error) -> bool {
    error.is_transient() || error.kind() == ErrorKind::Denied
}

/// Sends an operation once more if the server has closed the connection, as it may have done while this process was frozen.
pub(crate) async fn again_after_hang_up<T, F: Future<Output = Result<T>>>(send: impl Fn() -> F) -> Result<T> {
    let first = match send().await {
        Err(error) if error.is_hang_up() => error,
        result => return result,
    };
    send().await.map_err(|second| if first.is_ambiguous() { first } else { second })
}
