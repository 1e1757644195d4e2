//! The operations whose callers only want an answer in time. Each is one [attempt](super::attempt).

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;

use crate::base::error::Result;
use crate::base::key::Key;
use crate::base::time_limit::under_limits_of_store;
use crate::record::{Op, Outcome, Reply, Role};
use crate::store::attempt::{self, Answer, Plan, Purpose};
use crate::store::client_store::ClientStore;
use crate::store::shared::{Snapshot, Store};

/// A listing may take this many times as long as one answer.
const LISTING: u32 = 10;

/// Carries out one attempt on the executor. It may call `send` twice.
pub(crate) async fn once<T, F>(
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
    store.process.check()?;
    let task_store = store.clone();
    let key = key.cloned();
    let work = async move {
        let plan = Plan { purpose, key: key.as_ref(), operations: 1, limit };
        let send_one = |_count| send(task_store.inner.clone());
        let ending = attempt::carry_out(&task_store, plan, send_one).await;
        ending.in_time(&task_store)
    };
    store.start(work).await
}

/// Carries out one attempt of an operation on a lock.
pub(crate) fn apply<'a>(
    store: &'a Arc<ClientStore>,
    purpose: Purpose,
    key: &'a Key,
    op: Op,
    limit: Duration,
) -> impl Future<Output = Result<Answer<Reply>>> + 'a {
    let owned_key = key.clone();
    // Each future that this returns needs its own copies, because it may outlive the attempt.
    let send = move |inner: Arc<dyn Store>| {
        let key = owned_key.clone();
        let op = op.clone();
        async move { inner.apply(&key, &op).await }
    };
    once(store, purpose, Some(key), limit, send)
}

/// Releases a hold, and says whether the store still had it.
pub(crate) async fn release(store: &Arc<ClientStore>, key: &Key, op: Op, limit: Duration) -> Result<Reply> {
    let Answer { value: reply, unanswered } = apply(store, Purpose::Release, key, op, limit).await?;
    let was_holder = reply.outcome == Outcome::NotHeld { was: Role::Holder };
    match unanswered {
        // The release was sent twice, and the second one found no hold. We cannot tell whether the first one has arrived, or the
        // store has lost the hold.
        Some(first_error) if !was_holder => Err(first_error),
        _ => Ok(reply),
    }
}

/// Reads a lock's record.
pub(crate) async fn read(store: &Arc<ClientStore>, key: &Key, limit: Duration) -> Result<Snapshot> {
    read_or_write(store, Purpose::Read, key, limit, |store, key| store.read(key)).await
}

/// Reads or writes for a job. It may call `operation` twice.
pub(crate) fn for_job<'a, T: Send + 'static>(
    store: &'a Arc<ClientStore>,
    key: &'a Key,
    limit: Duration,
    operation: impl for<'b> Fn(&'b dyn Store, &'b Key) -> BoxFuture<'b, Result<T>> + Send + Sync + 'static,
) -> BoxFuture<'a, Result<T>> {
    read_or_write(store, Purpose::Job, key, limit, operation)
}

/// Carries out an operation that does no harm if the store gets it twice.
pub(crate) fn read_or_write<'a, T: Send + 'static>(
    store: &'a Arc<ClientStore>,
    purpose: Purpose,
    key: &'a Key,
    limit: Duration,
    operation: impl for<'b> Fn(&'b dyn Store, &'b Key) -> BoxFuture<'b, Result<T>> + Send + Sync + 'static,
) -> BoxFuture<'a, Result<T>> {
    // Each future that `send` returns shares these two, because it may outlive the attempt.
    let key_and_operation = Arc::new((key.clone(), operation));
    let send = move |inner: Arc<dyn Store>| {
        let key_and_operation = key_and_operation.clone();
        async move {
            let (key, operation) = &*key_and_operation;
            operation(&*inner, key).await
        }
    };
    Box::pin(async move {
        let answer = once(store, purpose, Some(key), limit, send).await?;
        Ok(answer.value)
    })
}

/// Lists names, or reads many records. That may take [several times](LISTING) as long as `limit`.
pub(crate) async fn list<T, F>(
    store: &Arc<ClientStore>,
    limit: Duration,
    list: impl Fn(Arc<dyn Store>) -> F + Send + Sync + 'static,
) -> Result<T>
where
    T: Send + 'static,
    F: Future<Output = Result<T>> + Send + 'static,
{
    let send = move |inner| under_limits_of_store(list(inner));
    let no_key = None;
    let answer = once(store, Purpose::Listing, no_key, LISTING * limit, send).await?;
    Ok(answer.value)
}
