//! A store as one client uses it: every reply has a time limit, and counts for the measured health of the node.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use crate::base::env::{Env, Executor, Moment, Trace};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::health::{Health, NodeChange};
use crate::base::key::Key;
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
    admission: Admission,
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
            admission: Admission::default(),
            trace: Trace::detached(),
            members: AtomicU64::default(),
        }
    }

    /// Where the client's background work runs. A lazy store may only know that once it is open.
    pub(crate) fn executor(&self) -> Executor {
        let properties = self.inner.properties().filter(|_| !self.env.is_simulated());
        properties.map_or(Executor::Caller, |properties| properties.executor)
    }

    /// Waits until the node of that key has room for an operation, or for several. Their time limit begins afterwards.
    pub(crate) fn admit<'a>(
        &'a self,
        lane: Lane,
        key: &'a Key,
        wanted: usize,
        limit: Duration,
    ) -> impl Future<Output = Admitted> + use<'a> {
        self.admission.admit(lane, (self.inner.node_of(key), key), wanted, limit, &self.env)
    }

    /// Makes room for the next operations, and returns the result of these.
    pub(crate) fn end<T>(&self, admitted: Admitted, result: Result<T>) -> Result<T> {
        admitted.end(result.as_ref().err(), self.properties.node_timeout, self.env.now());
        result
    }

    /// Releases a lock when its node has room.
    pub(crate) async fn release(&self, key: &Key, op: &Op, limit: Duration) -> Result<Reply> {
        let admitted = self.admit(Lane::Releases, key, 1, limit).await;
        let reply = self.apply(key, op, limit).await;
        self.end(admitted, reply)
    }

    /// Reads or writes a note when its node has room.
    pub(crate) async fn note<T>(
        &self,
        key: &Key,
        operation: impl Future<Output = Result<T>>,
        limit: Duration,
    ) -> Result<T> {
        self.process.check()?;
        let admitted = self.admit(Lane::Others, key, 1, limit).await;
        let result = self.measured(operation, limit).await;
        self.end(admitted, result)
    }

    /// Carries out one operation. Its reply may take as long as `limit`.
    ///
    /// It is no `async fn`, because that would make the future of each lock larger.
    pub(crate) fn apply<'a>(
        &'a self,
        key: &'a Key,
        op: &'a Op,
        limit: Duration,
    ) -> impl Future<Output = Result<Reply>> + 'a {
        self.measured(self.inner.apply(key, op), limit)
    }

    /// Carries out several operations. The last reply may take as long as `limit`.
    pub(crate) async fn apply_many(&self, ops: &[(Key, Op)], limit: Duration) -> Vec<Result<Reply>> {
        let sent = self.env.now();
        let replies = self.env.timeout(limit, self.inner.apply_many(ops)).await;
        let replies = replies.unwrap_or_else(|| ops.iter().map(|_| Err(no_reply(limit))).collect());
        // One answer shows that the node is there.
        let failed = replies.iter().all(|reply| reply.as_ref().is_err_and(is_of_the_node));
        self.record(sent, replies.first().and_then(|reply| reply.as_ref().err()).filter(|_| failed));
        replies
    }

    /// Waits for an answer of the store for no longer than `limit`, and records it for the node's health.
    pub(crate) async fn measured<T>(&self, operation: impl Future<Output = Result<T>>, limit: Duration) -> Result<T> {
        self.process.check()?;
        let sent = self.env.now();
        let result = self.env.timeout(limit, operation).await.unwrap_or_else(|| Err(no_reply(limit)));
        self.record(sent, result.as_ref().err());
        result
    }

    /// Records how the node answered to what was sent at `sent`.
    fn record(&self, sent: Moment, error: Option<&Error>) {
        let now = self.env.now();
        let error = error.filter(|error| is_of_the_node(error));
        let turn = match error {
            None => self.health.answered(sent, now),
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
        let error = no_reply(waited);
        self.record(sent, Some(&error));
        (self.health.is_down() || !is_short).then_some(error)
    }

    /// Reads a lock's record. The reply may take as long as `limit`.
    pub(crate) async fn read(&self, key: &Key, limit: Duration) -> Result<Snapshot> {
        self.process.check()?;
        let admitted = self.admit(Lane::Others, key, 1, limit).await;
        let snapshot = self.env.timeout(limit, self.inner.read(key)).await.unwrap_or_else(|| Err(unavailable(limit)));
        self.end(admitted, snapshot)
    }

    /// Lists the names of the locks. As there may be many, the reply may take ten times as long as `limit`.
    pub(crate) async fn scan(&self, limit: Duration) -> Result<Vec<Key>> {
        self.process.check()?;
        self.env.timeout(10 * limit, self.inner.scan()).await.unwrap_or_else(|| Err(unavailable(10 * limit)))
    }
}

/// Whether the error says something about the node, and not only about what was asked.
fn is_of_the_node(error: &Error) -> bool {
    error.is_transient() || error.kind() == ErrorKind::Denied
}

fn unavailable(limit: Duration) -> Error {
    Error::new(ErrorKind::Unavailable, format!("the store did not answer within {limit:?}"))
}

fn no_reply(limit: Duration) -> Error {
    let message = format!("the store did not answer within {limit:?}; it may have done what was asked");
    Error::new(ErrorKind::NoReply, message)
}
