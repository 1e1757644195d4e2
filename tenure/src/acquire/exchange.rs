//! One operation of a request, from the wait for room to the reply. It runs on the store's executor, and ends when it is dropped.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::FutureExt;
use tokio::runtime;

use crate::acquire::own_releases::apply_behind;
use crate::acquire::request::Request;
use crate::base::env::{self, Moment, NEVER, Started};
use crate::base::error::{Error, Result};
use crate::hold::holds::Holds;
use crate::record::{Op, Reply};
use crate::store::Lane;

pub(super) struct Exchange {
    pub(super) progress: Started<Progress>,
    /// When the operation was sent; [`NEVER`] if it was cancelled before.
    sent: Arc<OnceLock<Moment>>,
    /// Over the program's connection, it only goes on while this runtime does.
    pub(super) runtime: Option<runtime::Id>,
}

pub(super) enum Progress {
    Replied(Replied),
    /// The `op_timeout` has passed. The reply may still come.
    Overdue(Error, Started<Replied>),
}

pub(super) struct Replied {
    pub(super) reply: Reply,
    pub(super) sent: Moment,
    pub(super) took: Duration,
    /// For how long the operation has asked to stay in the store's queue.
    pub(super) queue_ttl: Duration,
}

impl Exchange {
    pub(super) fn begin(holds: &Arc<Holds>, request: &Arc<Request>, lane: Lane, op: Op) -> Self {
        let sent = Arc::<OnceLock<_>>::default();
        let progress = holds.store.start(run(holds.clone(), request.clone(), lane, op, sent.clone()));
        Self { progress, sent, runtime: env::runtime_id() }
    }

    /// `None` while the operation waits for room.
    pub(super) fn sent(&self) -> Option<Moment> {
        self.sent.get().copied()
    }

    /// Ends it. Returns whether the operation was sent: otherwise it never will be.
    pub(super) fn cancel(self) -> bool {
        self.sent.set(NEVER).is_err()
    }
}

async fn run(
    holds: Arc<Holds>,
    request: Arc<Request>,
    lane: Lane,
    op: Op,
    sent: Arc<OnceLock<Moment>>,
) -> Result<Progress> {
    let (store, limit, longest) = (holds.store.clone(), request.terms.op_timeout, request.terms.latest_answer());
    let admitted = store.admit(lane, request.key(), 1, limit).await;
    let at = admitted.at;
    if sent.set(at).is_err() {
        return std::future::pending().await;
    }
    let mut replied = apply(holds, request, lane, op, at).boxed();
    if let Some(replied) = store.env.timeout(limit, &mut replied).await {
        return store.end(admitted, replied).map(Progress::Replied);
    }
    let error = store.timed_out(at, limit);
    let (failed, env) = (store.end(admitted, Err(error.clone())), store.env.clone());
    let late = async move { env.timeout(longest.saturating_sub(limit), replied).await.unwrap_or(failed) };
    Ok(Progress::Overdue(error, store.start(late.boxed())))
}

async fn apply(holds: Arc<Holds>, request: Arc<Request>, lane: Lane, op: Op, mut sent: Moment) -> Result<Replied> {
    let (store, key) = (&holds.store, request.key());
    let queue_ttl = if let Op::Acquire(op) = &op { op.queue_ttl } else { Duration::ZERO };
    // A new request must not overtake this client's releases of the lock. A queued one has its position already.
    let reply = match (lane == Lane::Requests).then(|| holds.first_attempts.answered(key)).flatten() {
        None => store.answer(key, &op).await?,
        Some(releases) => apply_behind(releases, store, &request, &op, !queue_ttl.is_zero(), &mut sent).boxed().await?,
    };
    Ok(Replied { reply, sent, took: store.env.now() - sent, queue_ttl })
}
