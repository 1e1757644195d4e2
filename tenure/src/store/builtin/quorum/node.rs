//! One node of a quorum: its store, and whether it is worth asking.
//!
//! A node that failed is left alone for a while, which doubles with each further failure. Then one request tries it
//! again. So a dead node costs its time limit once, and then nothing. A node that answers late gets more time, but only
//! while the others are too few without it. Such an answer also ends its rest.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::{OnceCell, oneshot};

use super::voters::Voters;
use crate::base::backoff::Backoff;
use crate::base::env::{Env, Executor, Moment};
use crate::base::error::{Cause, Error, ErrorKind, Result, invalid};
use crate::base::health::{Health, NodeHealth};
use crate::base::sync::{Mutex, MutexGuard};
use crate::base::time_limit::{self, Straggler, Timed};
use crate::record::micros;
use crate::store::shared::{Hub, Store};

/// Opens the store of a node by the node's name.
pub(super) type Opener = Arc<dyn Fn(String) -> BoxFuture<'static, Result<Arc<dyn Store>>> + Send + Sync>;

/// For how long a node is left alone: after the first failure, and at most.
const REST: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));

/// For how long one request tries a node for the others.
const TRIAL: Duration = Duration::from_millis(500);

pub(super) struct Node {
    pub(super) name: Arc<str>,
    /// Empty until the node was reached for the first time.
    store: OnceCell<Arc<dyn Store>>,
    opener: Option<Opener>,
    listeners: Hub,
    executor: Executor,
    failures: AtomicU32,
    /// Until when it is left alone.
    rests_until: AtomicU64,
    /// When it failed last, and why.
    last_failure: Mutex<Option<(Moment, Error)>>,
    pub(super) health: Arc<Health>,
    pub(super) straggler: Straggler,
}

/// How far an answer of a node is to be trusted, by how long the node has kept all its data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Trust {
    /// It has no vote: it may have forgotten a hold.
    None,
    /// It knows all holds, but may have forgotten a lock's last fence.
    Holds,
    /// It knows everything.
    Full,
}

impl Node {
    /// A node with its store, or one that `opener` reaches when it is asked for the first time.
    pub(super) fn new(
        name: &str,
        store: Option<Arc<dyn Store>>,
        opener: Option<Opener>,
        listeners: Hub,
        executor: Executor,
    ) -> Self {
        Self {
            name: name.into(),
            store: OnceCell::new_with(store),
            opener,
            listeners,
            executor,
            failures: AtomicU32::new(0),
            rests_until: AtomicU64::new(0),
            last_failure: Mutex::default(),
            health: Arc::new(Health::of_member()),
            straggler: Straggler::default(),
        }
    }

    /// Its store, if the node was ever reached.
    pub(super) fn store(&self) -> Option<&Arc<dyn Store>> {
        self.store.get()
    }

    /// Its store, which is opened if it was never reached. That goes on if the caller gives up: a distant node takes
    /// longer to open than to answer.
    pub(super) async fn open(self: &Arc<Self>) -> Result<Arc<dyn Store>> {
        if let Some(store) = self.store() {
            return Ok(store.clone());
        }
        let (node, (result_to, result)) = (self.clone(), oneshot::channel());
        self.executor.spawn(async move { _ = result_to.send(node.open_now().await) });
        result.await.unwrap_or_else(|_| Err(Error::new(ErrorKind::Unavailable, "the async runtime has ended")))
    }

    async fn open_now(&self) -> Result<Arc<dyn Store>> {
        let open = async || {
            let opener = self.opener.as_ref().ok_or_else(|| no_opener(&self.name))?;
            let store = opener(self.name.to_string()).await?;
            check_node(&self.name, &store)?;
            store.listen(self.listeners.relay());
            Ok(store)
        };
        self.store.get_or_try_init(open).await.cloned().map_err(|error: Error| match error.kind() {
            // No operation was sent.
            ErrorKind::NoReply => error.with_kind(ErrorKind::Unavailable),
            _ => error,
        })
    }

    /// Whether it has answered since it last failed.
    pub(super) fn is_well(&self) -> bool {
        self.failures.load(Relaxed) == 0
    }

    /// Whether it has closed the connection since then.
    pub(super) fn has_hung_up(&self, since: Moment) -> bool {
        self.last_failure().as_ref().is_some_and(|(at, error)| *at >= since && error.is_hang_up())
    }

    /// Asks it, and waits for the answer no longer than `limit`.
    pub(super) async fn query<T, F: Future<Output = Result<T>>>(
        self: &Arc<Self>,
        env: &Env,
        limit: Duration,
        query: impl FnOnce(Arc<dyn Store>) -> F,
    ) -> Result<T> {
        // This function is compiled for each caller, so it leaves the common steps to other functions.
        let sent = self.admit(env, limit)?;
        let answer = env.timeout(limit, async { query(self.open().await?).await }).await;
        self.ended(env, sent, limit, answer)
    }

    /// The same, but it also learns from an answer that comes too late.
    pub(super) async fn query_to_the_end<T: Send + 'static>(
        self: &Arc<Self>,
        env: &Env,
        limit: impl Fn() -> Duration,
        query: impl FnOnce(Arc<dyn Store>) -> BoxFuture<'static, Result<T>>,
    ) -> Result<T> {
        let Some(store) = self.store() else { return Box::pin(self.query(env, limit(), query)).await };
        let sent = self.admit(env, limit())?;
        let answer = self.executor.bind(query(store.clone()));
        let answer = match time_limit::wait(env, Some(&self.health), || sent + limit(), answer).await {
            Timed::InTime(answer) => Some(answer),
            Timed::Overdue(late) => {
                let (node, clock) = (self.clone(), env.clone());
                self.straggler.await_answer(env, self.executor, async move {
                    if late.await.is_ok() {
                        node.answered_late(clock.now());
                    }
                });
                None
            }
        };
        self.ended(env, sent, limit(), answer)
    }

    fn ended<T>(&self, env: &Env, sent: Moment, limit: Duration, answer: Option<Result<T>>) -> Result<T> {
        match answer {
            Some(Ok(answer)) => {
                self.answered(env, sent);
                Ok(answer)
            }
            failure => Err(self.failed(env, sent, limit, failure.and_then(Result::err))),
        }
    }

    /// Returns the present time, or an error while the node is left alone.
    fn admit(&self, env: &Env, limit: Duration) -> Result<Moment> {
        let sent = env.now();
        let rests_until = self.rests_until.load(Relaxed);
        if rests_until > sent.0 {
            return Err(self.left_alone());
        }
        // After its rest the first request tries it for the others.
        if rests_until > 0
            && self.rests_until.compare_exchange(rests_until, (sent + limit.min(TRIAL)).0, Relaxed, Relaxed).is_err()
        {
            return Err(self.left_alone());
        }
        Ok(sent)
    }

    fn answered(&self, env: &Env, sent: Moment) {
        self.health.answered(sent, env.now());
        self.failures.store(0, Relaxed);
        self.rests_until.store(0, Relaxed);
    }

    /// The node is not dead, so the next request tries it, and its rests are short again. It is only well once it answers in time.
    fn answered_late(&self, now: Moment) {
        self.failures.fetch_min(1, Relaxed);
        self.rests_until.fetch_min(now.0, Relaxed);
    }

    /// Records an error, or without one that no answer came within `limit`. Returns the error with the node's name.
    fn failed(&self, env: &Env, sent: Moment, limit: Duration, error: Option<Error>) -> Error {
        let silent = || Error::new(ErrorKind::NoReply, format!("no answer within {limit:?}")).because(Cause::Silent);
        let error = error.unwrap_or_else(silent);
        if error.is_transient() {
            self.health.failed(sent, env.now(), error.is_ambiguous());
            self.rest(env, sent, &error);
        } else {
            self.health.answered(sent, env.now());
        }
        named(&self.name, error)
    }

    /// Leaves it alone after a request failed that was sent at `sent`.
    fn rest(&self, env: &Env, sent: Moment, error: &Error) {
        let (mut last, now) = (self.last_failure(), env.now());
        // Requests that were under way together are one failure.
        if self.is_well() || last.as_ref().is_none_or(|(at, _)| sent >= *at) {
            let earlier_failures = self.failures.fetch_add(1, Relaxed);
            let rest = REST.after(earlier_failures).next_delay();
            // It may only have closed an idle connection.
            let may_work = error.is_hang_up() && earlier_failures == 0;
            self.rests_until.store(if may_work { 0 } else { (now + env.jitter(rest)).0 }, Relaxed);
            *last = Some((now, error.clone()));
        }
    }

    pub(super) fn end_rest(&self) {
        self.rests_until.store(0, Relaxed);
    }

    /// The error for a request that is not sent. It may be the only one that the caller sees, so it has the cause.
    fn left_alone(&self) -> Error {
        let Some((_, last)) = self.last_failure().clone() else { return self.objection("failed a moment ago") };
        // A hang-up would have the caller send the request again at once.
        let cause = if last.is_hang_up() { Cause::Other } else { last.cause() };
        let message = format!("{} (a moment ago)", without_address(&self.name, &last));
        Error::with_source(ErrorKind::Unavailable, message, last).because(cause).at_node(&self.name)
    }

    /// Why this node does not count, as a part of an error [with reasons](with_reasons).
    pub(super) fn objection(&self, why: impl Into<String>) -> Error {
        Error::new(ErrorKind::Unavailable, why).at_node(&self.name)
    }

    fn last_failure(&self) -> MutexGuard<'_, Option<(Moment, Error)>> {
        self.last_failure.lock()
    }

    pub(super) fn health(&self, holds: usize) -> NodeHealth {
        self.health.health(self.name.to_string(), holds, None)
    }

    /// How far an answer is to be trusted that the node gave at `now` by its own clock.
    pub(super) fn trust(&self, now: u64, longest_ttl: Duration, retention: Duration) -> Trust {
        let kept_since = self.store().map_or(u64::MAX, |store| store.capabilities().kept_since);
        let kept = now.saturating_sub(kept_since);
        match () {
            () if kept < micros(longest_ttl) => Trust::None,
            () if kept < micros(longest_ttl) + micros(retention) => Trust::Holds,
            () => Trust::Full,
        }
    }
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node").field("name", &self.name).field("store", &self.store.get()).finish_non_exhaustive()
    }
}

/// Checks that a store notices when its server lost data. Otherwise it would never have a vote.
pub(super) fn check_node(name: &str, store: &Arc<dyn Store>) -> Result<()> {
    if store.capabilities().kept_since < u64::MAX {
        return Ok(());
    }
    let kind = store.capabilities().kind;
    Err(invalid(format!(
        "{name:?} cannot be a node, because this {kind} store does not notice when its server lost data. Use a Redis or Postgres \
         server by its URL"
    )))
}

pub(super) fn no_opener(name: &str) -> Error {
    let message = format!(
        "{name:?} has become a member of the quorum, and this client cannot reach it. Give QuorumBuilder an opener, or open \
         the quorum by its URL"
    );
    Error::new(ErrorKind::Unsupported, message)
}

/// The error as that of a node: `name: why`.
pub(super) fn named(name: &Arc<str>, error: Error) -> Error {
    Error::with_source(error.kind(), without_address(name, &error), error).at_node(name)
}

/// Shortens a message that would repeat the node's name. Equal failures of several nodes then have equal words.
fn without_address(name: &str, error: &Error) -> String {
    let (text, address) = (error.to_string(), format!("Redis at {name}"));
    let why = text.strip_prefix(&address).map(|why| why.trim_start_matches([':', ' ']).to_owned());
    why.unwrap_or_else(|| text.replace(&address, "it"))
}

/// The error if too few nodes did something. If so many refuse for good that waiting cannot help, it has the kind and
/// the cause of their errors.
pub(super) fn too_few(did: &str, voters: &Voters, errors: &[(usize, Error)]) -> Error {
    let lasting = || errors.iter().filter(|(_, error)| !error.is_transient());
    let may_pass = voters.agree(|node| lasting().all(|(other, _)| *other != node));
    let all = with_reasons(&format!("too few nodes of the quorum {did}"), errors.iter().map(|(_, error)| error));
    match lasting().next() {
        Some((_, error)) if !may_pass => all.with_kind(error.kind()).because(error.cause()),
        _ => all,
    }
}

/// An error of kind `Unavailable` that says what failed, and why at each node: `what: a, b: why; c: why`.
pub(super) fn with_reasons<'a>(what: &str, errors: impl IntoIterator<Item = &'a Error> + Clone) -> Error {
    let mut reasons: Vec<(String, Vec<&str>)> = Vec::new();
    for error in errors.clone() {
        let why = error.reason();
        match reasons.iter_mut().find(|(other, _)| *other == why) {
            Some((_, names)) => names.extend(error.node()),
            None => reasons.push((why, error.node().into_iter().collect())),
        }
    }
    let reasons = reasons.iter().map(|(why, names)| match names.join(", ").as_str() {
        "" => why.clone(),
        names => format!("{names}: {why}"),
    });
    let message = match reasons.collect::<Vec<_>>().join("; ").as_str() {
        "" => what.to_owned(),
        reasons => format!("{what}: {reasons}"),
    };
    Error::new(ErrorKind::Unavailable, message).because(Cause::of_all(errors))
}
