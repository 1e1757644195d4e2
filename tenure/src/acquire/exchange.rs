//! A single attempt at a request. It runs on the store's executor, and is cancelled on drop.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::FutureExt;
use tokio::runtime;

use crate::acquire::own_releases::apply_during_own_releases;
use crate::acquire::request::Request;
use crate::base::env::{self, Moment, NEVER, Started};
use crate::base::error::{Error, Result};
use crate::hold::holds::Holds;
use crate::record::{Op, Reply};
use crate::store::ClientStore;
use crate::store::attempt::{self, Answer, Ending, Plan, Purpose};

/// The minimum timeout for a queued request, however short its `queue_ttl`. Retrying earlier wouldn't help, because a
/// dead connection isn't replaced much faster than this.
const SHORTEST_QUEUED_LIMIT: Duration = Duration::from_millis(1_500);

pub(super) struct Exchange {
    pub(super) progress: Started<Progress>,
    operation: Arc<Operation>,
    /// The runtime that started the exchange. On an application-supplied connection, the exchange dies with it.
    pub(super) runtime: Option<runtime::Id>,
}

/// State shared by the exchange, its task and each send.
struct Operation {
    holds: Arc<Holds>,
    request: Arc<Request>,
    purpose: Purpose,
    op: Op,
    /// When it was first sent; [`NEVER`] if it was cancelled before that. Sending and cancelling both try to set it,
    /// and the first one wins.
    first_sent: OnceLock<Moment>,
}

pub(super) enum Progress {
    Replied(Answer<Replied>),
    /// Timed out. The operation keeps running in the background for as long as a grant would be useful.
    Overdue {
        error: Error,
        late: Started<Answer<Replied>>,
    },
}

pub(super) struct Replied {
    pub(super) reply: Reply,
    pub(super) sent: Moment,
    /// The TTL that the operation requested for its queue entry.
    pub(super) queue_ttl: Duration,
}

impl Exchange {
    pub(super) fn begin(holds: &Arc<Holds>, request: &Arc<Request>, purpose: Purpose, op: Op) -> Self {
        let operation =
            Operation { holds: holds.clone(), request: request.clone(), purpose, op, first_sent: OnceLock::new() };
        let operation = Arc::new(operation);
        let of_task = operation.clone();
        let progress = holds.store.start(|| run(of_task));
        Self { progress, operation, runtime: env::runtime_id() }
    }

    /// Returns `None` while backpressure is holding the operation back.
    pub(super) fn sent(&self) -> Option<Moment> {
        self.operation.first_sent.get().copied()
    }

    /// Returns `true` if the operation was already sent. Otherwise, it never will be.
    pub(super) fn cancel(self) -> bool {
        let is_cancelled_in_time = self.operation.first_sent.set(NEVER).is_ok();
        !is_cancelled_in_time
    }
}

async fn run(operation: Arc<Operation>) -> Result<Progress> {
    let Operation { ref holds, ref request, purpose, .. } = *operation;
    let store = &holds.store;
    let limit = time_limit(store, request, purpose);
    let plan = Plan { purpose, key: Some(request.key()), operations: 1, limit };
    let send = |_batch_size| {
        let now = store.env.now();
        let first_sent_at = *operation.first_sent.get_or_init(|| now);
        let is_cancelled = first_sent_at == NEVER;
        send_unless_cancelled(operation.clone(), now, is_cancelled)
    };

    match attempt::carry_out(store, plan, send).await {
        Ending::Answered(answer) => Ok(Progress::Replied(answer)),
        Ending::Failed(error) => Err(error),
        Ending::Overdue { error, late: pending_answer } => {
            let env = store.env.clone();
            // A late grant is still useful, but the later it arrives, the less of its TTL is left.
            let whole_wait = request.terms.longest_useful_wait().max(request.terms.op_timeout);
            let rest_of_wait = whole_wait.saturating_sub(limit);

            let overdue_error = error.clone();
            let wait_for_late_answer = async move {
                let late_result = env.timeout(rest_of_wait, pending_answer).await;
                late_result.unwrap_or(Err(overdue_error))
            };
            let late = store.executor().start(|| wait_for_late_answer);
            Ok(Progress::Overdue { error, late })
        }
    }
}

/// Returns the reply timeout: `op_timeout`, or possibly less for a queued request, which must retry before its entry
/// expires if its connection has died.
fn time_limit(store: &ClientStore, request: &Request, purpose: Purpose) -> Duration {
    if purpose != Purpose::QueuedRequest {
        return request.terms.op_timeout;
    }
    let in_time_for_entry = (request.queue_ttl / 2).max(SHORTEST_QUEUED_LIMIT);
    store.health.adaptive_timeout(in_time_for_entry, store.env.now()).min(request.terms.op_timeout)
}

/// Sends the operation and waits for its reply. If it was cancelled, sends nothing and never completes.
async fn send_unless_cancelled(operation: Arc<Operation>, mut sent: Moment, is_cancelled: bool) -> Result<Replied> {
    if is_cancelled {
        return std::future::pending().await;
    }

    let Operation { holds, request, purpose, op, .. } = &*operation;
    let store = &holds.store;
    let key = request.key();
    let queue_ttl = if let Op::Acquire(acquire) = op { acquire.queue_ttl } else { Duration::ZERO };

    // A new request can overtake this client's releases of the same lock, and find it still held. That doesn't matter
    // for a queued request, which already has its position.
    let is_new = *purpose == Purpose::Request;
    let own_releases = if is_new { holds.releases_under_way.until_answered(key) } else { None };
    let reply = match own_releases {
        None => store.inner.apply(key, op).await?,
        Some(own_releases) => {
            let is_queued_if_busy = !queue_ttl.is_zero();
            // This may move `sent` to a later time.
            apply_during_own_releases(own_releases, store, request, op, is_queued_if_busy, &mut sent).boxed().await?
        }
    };
    Ok(Replied { reply, sent, queue_ttl })
}
