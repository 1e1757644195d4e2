//! Operations whose callers have no use for a late reply. Each is a single [attempt](super::attempt).

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;

use crate::base::error::Result;
use crate::base::health::MAX_LATENCY;
use crate::base::key::Key;
use crate::base::paging;
use crate::base::time_limit::with_store_timeouts;
use crate::record::{Op, Outcome, Reply, Role};
use crate::store::attempt::{self, Answer, Ending, Plan, Purpose};
use crate::store::client_store::ClientStore;
use crate::store::shared::{Snapshot, Store};

/// The timeout for one page of a listing, as a multiple of a single operation's. Some stores have only one page.
const LISTING_LIMIT_FACTOR: u32 = 10;

type Operation<T> = Arc<dyn for<'a> Fn(&'a dyn Store, &'a Key) -> BoxFuture<'a, Result<T>> + Send + Sync>;
type Sender<T> = Box<dyn Fn(Arc<dyn Store>) -> BoxFuture<'static, Result<T>> + Send + Sync>;

/// Runs one attempt on the executor, and fails if there's no reply within `limit`. May call `send` several times.
pub(crate) async fn one_attempt<T, F>(
    store: &Arc<ClientStore>,
    purpose: Purpose,
    key: Option<&Key>,
    limit: Duration,
    send: impl Fn(Arc<dyn Store>) -> F + Send + Sync + 'static,
) -> Result<Answer<T>>
where
    T: Send + 'static,
    F: Future<Output = Result<T>> + Send + 'static,
{
    store.process.check_not_forked()?;

    let task_store = store.clone();
    let key = key.cloned();
    let make_work = move || async move {
        let plan = Plan { purpose, key: key.as_ref(), operations: 1, limit };
        let send_batch = |_batch_size| send(task_store.inner.clone());
        let ending = attempt::carry_out(&task_store, plan, send_batch).await;
        ending.into_timely_result(&task_store)
    };
    store.start(make_work).await
}

pub(crate) fn apply<'a>(
    store: &'a Arc<ClientStore>,
    purpose: Purpose,
    key: &'a Key,
    op: Op,
    limit: Duration,
) -> impl Future<Output = Result<Answer<Reply>>> + 'a {
    let owned_key = key.clone();
    // A late reply may be awaited after this call returns, so each future owns its key and operation.
    let send = move |inner: Arc<dyn Store>| {
        let key = owned_key.clone();
        let op = op.clone();
        async move { inner.apply(&key, &op).await }
    };
    one_attempt(store, purpose, Some(key), limit, send)
}

/// Releases a hold. The reply says whether the store still had it.
pub(crate) async fn release(store: &Arc<ClientStore>, key: &Key, op: Op, limit: Duration) -> Result<Reply> {
    let Answer { value: reply, first_send_error } = apply(store, Purpose::Release, key, op, limit).await?;
    let has_ended_hold = reply.outcome == Outcome::NotHeld { was: Role::Holder };
    match first_send_error {
        // The release was sent twice, and the second found no hold. We can't tell whether the first one ended it, or
        // the store had lost it.
        Some(first_error) if !has_ended_hold => Err(first_error),
        _ => Ok(reply),
    }
}

pub(crate) async fn read(store: &Arc<ClientStore>, key: &Key, limit: Duration) -> Result<Snapshot> {
    read_or_write(store, Purpose::Read, key, limit, |store, key| store.read(key)).await
}

/// Reads or writes on behalf of a job. May call `operation` several times.
pub(crate) fn for_job_with_timeout<'a, T: Send + 'static>(
    store: &'a Arc<ClientStore>,
    key: &'a Key,
    limit: Duration,
    operation: impl for<'b> Fn(&'b dyn Store, &'b Key) -> BoxFuture<'b, Result<T>> + Send + Sync + 'static,
) -> BoxFuture<'a, Result<T>> {
    read_or_write(store, Purpose::Job, key, limit, operation)
}

/// Runs an idempotent operation.
pub(crate) fn read_or_write<'a, T: Send + 'static>(
    store: &'a Arc<ClientStore>,
    purpose: Purpose,
    key: &'a Key,
    limit: Duration,
    operation: impl for<'b> Fn(&'b dyn Store, &'b Key) -> BoxFuture<'b, Result<T>> + Send + Sync + 'static,
) -> BoxFuture<'a, Result<T>> {
    answer_to(store, purpose, key, limit, sender_of(key.clone(), Arc::new(operation)))
}

/// Like [`read_or_write`], for a request that runs in the background of a hold and must not endanger it.
///
/// A failure doesn't count against the node's health. An overdue reply is awaited for up to [`MAX_LATENCY`], so that
/// a caller's requests can't pile up on a blocked server.
pub(crate) fn in_background<'a, T: Send + 'static>(
    store: &'a Arc<ClientStore>,
    key: &'a Key,
    limit: Duration,
    operation: impl for<'b> Fn(&'b dyn Store, &'b Key) -> BoxFuture<'b, Result<T>> + Send + Sync + 'static,
) -> BoxFuture<'a, Result<T>> {
    let send = sender_of(key.clone(), Arc::new(operation));
    let task_store = store.clone();
    let make_work = move || async move {
        let plan = Plan { purpose: Purpose::Hint, key: None, operations: 1, limit };
        let answer = match attempt::carry_out(&task_store, plan, |_| send(task_store.inner.clone())).await {
            Ending::Answered(answer) => answer,
            Ending::Failed(error) => return Err(error),
            Ending::Overdue { error, late } => task_store.env.timeout(MAX_LATENCY, late).await.ok_or(error)??,
        };
        Ok(answer.value)
    };
    Box::pin(async move {
        store.process.check_not_forked()?;
        store.executor().start(make_work).await
    })
}

/// A late reply may be awaited after the call returns, so each future owns its key and operation.
fn sender_of<T: 'static>(key: Key, operation: Operation<T>) -> Sender<T> {
    Box::new(move |inner| {
        let key = key.clone();
        let operation = operation.clone();
        Box::pin(async move { operation(&*inner, &key).await })
    })
}

/// Boxing lets all operations with the same result type share one instance of [`one_attempt`].
fn answer_to<'a, T: Send + 'static>(
    store: &'a Arc<ClientStore>,
    purpose: Purpose,
    key: &'a Key,
    limit: Duration,
    send: Sender<T>,
) -> BoxFuture<'a, Result<T>> {
    Box::pin(async move { Ok(one_attempt(store, purpose, Some(key), limit, send).await?.value) })
}

/// Lists names, or reads many records. Each page may take [several times](LISTING_LIMIT_FACTOR) as long as `limit`.
pub(crate) async fn list<T, F>(
    store: &Arc<ClientStore>,
    limit: Duration,
    list_from: impl Fn(Arc<dyn Store>) -> F + Send + Sync + 'static,
) -> Result<T>
where
    T: Send + 'static,
    F: Future<Output = Result<T>> + Send + 'static,
{
    store.process.check_not_forked()?;

    let task_store = store.clone();
    let make_work = move || async move {
        let plan = Plan { purpose: Purpose::Listing, key: None, operations: 1, limit: LISTING_LIMIT_FACTOR * limit };
        // Our timeout is too long to detect a dead connection, so the store has to bound each round trip too.
        let send = |_batch_size| with_store_timeouts(list_from(task_store.inner.clone()));
        let ending = paging::track(&task_store.env, attempt::carry_out(&task_store, plan, send)).await;
        Ok(ending.into_timely_result(&task_store)?.value)
    };
    store.executor().start(make_work).await
}
