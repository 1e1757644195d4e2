//! One attempt of a request. It runs on the store's executor, and ends when it is dropped.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::FutureExt;
use tokio::runtime;

use crate::acquire::own_releases::apply_behind;
use crate::acquire::request::Request;
use crate::base::env::{self, Moment, NEVER, Started};
use crate::base::error::Result;
use crate::hold::holds::Holds;
use crate::record::{Op, Reply};
use crate::store::attempt::{self, Ending, Plan, Purpose};

pub(super) struct Exchange {
    pub(super) ending: Started<Ending<Replied>>,
    /// When the operation was sent; [`NEVER`] if it was cancelled before.
    sent: Arc<OnceLock<Moment>>,
    /// Over the program's connection, it only goes on while this runtime does.
    pub(super) runtime: Option<runtime::Id>,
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
        let ending = holds.store.start(run(holds.clone(), request.clone(), purpose, op, sent.clone()));
        Self { ending, sent, runtime: env::runtime_id() }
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
) -> Result<Ending<Replied>> {
    let plan = Plan { purpose, key: Some(request.key()), operations: 1, limit: request.terms.op_timeout };
    let send = |_| {
        let now = holds.store.env.now();
        let is_cancelled = *first_sent.get_or_init(|| now) == NEVER;
        let sending = Sending { holds: holds.clone(), request: request.clone(), purpose, op: op.clone(), sent: now };
        sending.reply(is_cancelled)
    };
    Ok(attempt::carry_out(&holds.store, plan, send).await)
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
