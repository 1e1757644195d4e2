//! One attempt of a request. It runs on the store's executor, and ends when it is dropped.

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
use crate::store::ClientStore;
use crate::store::attempt::{self, Answer, Ending, Plan, Purpose};

/// The limit of a queued request is never shorter because of its `queue_ttl`. No connection is replaced much sooner.
const SHORTEST_QUEUED_LIMIT: Duration = Duration::from_millis(1_500);

pub(super) struct Exchange {
    pub(super) progress: Started<Progress>,
    /// When the operation was sent; [`NEVER`] if it was cancelled before.
    sent: Arc<OnceLock<Moment>>,
    /// Over the program's connection, it only goes on while this runtime does.
    pub(super) runtime: Option<runtime::Id>,
}

pub(super) enum Progress {
    Replied(Answer<Replied>),
    /// The limit has passed. The operation goes on without a poll, for as long as its grant would be of use.
    Overdue {
        error: Error,
        late: Started<Answer<Replied>>,
    },
}

pub(super) struct Replied {
    pub(super) reply: Reply,
    pub(super) sent: Moment,
    /// For how long the operation has asked to stay in the store's queue.
    pub(super) queue_ttl: Duration,
}

impl Exchange {
    pub(super) fn begin(holds: &Arc<Holds>, request: &Arc<Request>, purpose: Purpose, op: Op) -> Self {
        let sent = Arc::<OnceLock<_>>::default();
        let progress = holds.store.start(run(holds.clone(), request.clone(), purpose, op, sent.clone()));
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
    purpose: Purpose,
    op: Op,
    first_sent: Arc<OnceLock<Moment>>,
) -> Result<Progress> {
    let store = &holds.store;
    let limit = limit(store, &request, purpose);
    let plan = Plan { purpose, key: Some(request.key()), operations: 1, limit };
    let send = |_| {
        let now = store.env.now();
        let first_sent = *first_sent.get_or_init(|| now);
        let sending = Sending { holds: holds.clone(), request: request.clone(), purpose, op: op.clone(), sent: now };
        // The exchange may have been cancelled while it waited for room.
        sending.reply(first_sent == NEVER)
    };
    match attempt::carry_out(store, plan, send).await {
        Ending::Answered(answer) => Ok(Progress::Replied(answer)),
        Ending::Failed(error) => Err(error),
        Ending::Overdue { error, late } => {
            let env = store.env.clone();
            let left = request.terms.latest_answer().max(request.terms.op_timeout).saturating_sub(limit);
            let too_late = Err(error.clone());
            let late = store.start(async move { env.timeout(left, late).await.unwrap_or(too_late) });
            Ok(Progress::Overdue { error, late })
        }
    }
}

/// A waiter whose connection has died has to ask again before its entry in the store's queue expires.
fn limit(store: &ClientStore, request: &Request, purpose: Purpose) -> Duration {
    if purpose != Purpose::QueuedRequest {
        return request.terms.op_timeout;
    }
    let in_time_for_entry = (request.queue_ttl / 2).max(SHORTEST_QUEUED_LIMIT);
    store.health.limit(in_time_for_entry, store.env.now()).min(request.terms.op_timeout)
}

struct Sending {
    holds: Arc<Holds>,
    request: Arc<Request>,
    purpose: Purpose,
    op: Op,
    sent: Moment,
}

impl Sending {
    async fn reply(mut self, is_cancelled: bool) -> Result<Replied> {
        if is_cancelled {
            return std::future::pending().await;
        }
        let Self { holds, request, purpose, op, sent } = &mut self;
        let queue_ttl = if let Op::Acquire(op) = op { op.queue_ttl } else { Duration::ZERO };
        // A new request must not overtake this client's releases of the lock. A queued one has its position already.
        let releases = if *purpose == Purpose::Request { holds.first_attempts.answered(request.key()) } else { None };
        let reply = match releases {
            None => holds.store.inner.apply(request.key(), op).await?,
            Some(releases) => {
                apply_behind(releases, &holds.store, request, op, !queue_ttl.is_zero(), sent).boxed().await?
            }
        };
        Ok(Replied { reply, sent: *sent, queue_ttl })
    }
}
