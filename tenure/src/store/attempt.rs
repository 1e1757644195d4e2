//! One attempt: the way of each operation from a client to its store. `docs/design/time-limits.md` has the reasons.
//!
//! ```text
//!   wait for room ──▶ send ──▶ an answer, or a failure ──▶ record the node's health
//!                      ▲ │ └──▶ the limit passes ────────▶ overdue: the answer may still come
//!                      └─┘ once more after a hang-up
//! ```
//!
//! Only [`carry_out`] does these steps. Its callers decide what to do next.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;

use crate::base::env::Moment;
use crate::base::error::{Cause, Error, ErrorKind, Result};
use crate::base::key::Key;
use crate::base::time_limit::{self, Timed};
use crate::store::admission::Lane;
use crate::store::client_store::ClientStore;

/// The purpose of an attempt decides its lane, whether its limit grows, and whether it counts for the health.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// It asks for a lock.
    Request,
    /// It repeats a request that is in the store's queue.
    QueuedRequest,
    /// It renews the holds of guards.
    Renewal,
    /// It renews or resumes a lease.
    Lease,
    Release,
    Commit,
    /// It reads or writes for a job.
    Job,
    /// It reads a lock for the program.
    Read,
    /// It lists locks, or reads many of them.
    Listing,
    /// It reads the note about changed jobs, or sends a notification. Its failure costs nothing.
    Hint,
}

impl Purpose {
    /// The lane in which it waits for room. A hold's deadline leaves renewals and commits no time to wait.
    fn lane(self) -> Option<Lane> {
        match self {
            Self::Request => Some(Lane::Requests),
            Self::QueuedRequest => Some(Lane::Waiters),
            Self::Lease => Some(Lane::Leases),
            Self::Release => Some(Lane::Releases),
            Self::Job | Self::Read => Some(Lane::Others),
            Self::Renewal | Self::Commit | Self::Listing | Self::Hint => None,
        }
    }

    /// Whether its limit grows while the node is slow. The others use a late answer, or have promised their caller a time.
    fn has_growing_limit(self) -> bool {
        matches!(self, Self::Lease | Self::Release | Self::Job | Self::Hint)
    }

    /// Whether it counts for the node's health. A replica may answer a read, a listing takes many round trips, and the server of a
    /// hint may be down while those of our locks are up.
    fn is_sample(self) -> bool {
        !matches!(self, Self::Read | Self::Listing | Self::Hint)
    }
}

/// An attempt that is to be carried out.
#[derive(Clone, Copy)]
pub(crate) struct Plan<'a> {
    pub(crate) purpose: Purpose,
    /// The lock that decides the node. Only an attempt that waits for room needs it.
    pub(crate) key: Option<&'a Key>,
    /// How many operations the caller would like to send together.
    pub(crate) operations: usize,
    /// How long the answer may take. This time begins after the wait for room.
    pub(crate) limit: Duration,
}

pub(crate) enum Ending<T> {
    Answered(Answer<T>),
    Failed(Error),
    /// The limit has passed, which `error` says.
    Overdue {
        error: Error,
        late: Late<T>,
    },
}

/// An answer that may still come. The operation goes on while this is polled, and ends when it is dropped.
pub(crate) type Late<T> = BoxFuture<'static, Result<Answer<T>>>;

pub(crate) struct Answer<T> {
    pub(crate) value: T,
    /// If the operation was sent twice: the error of the first time, if the store may have carried that one out, or may still do so.
    pub(crate) unanswered: Option<Error>,
}

/// Carries out an attempt. `send` gets the number of operations for which there is room, and may be called twice.
///
/// Poll it on the store's executor, and never in a future of the program. Otherwise the limit would measure the program.
pub(crate) async fn carry_out<T, F>(
    store: &Arc<ClientStore>,
    plan: Plan<'_>,
    mut send: impl FnMut(usize) -> F,
) -> Ending<T>
where
    T: Send + 'static,
    F: Future<Output = Result<T>> + Send + 'static,
{
    if let Err(inherited) = store.process.check() {
        return Ending::Failed(inherited);
    }
    let Plan { purpose, key, operations, limit } = plan;
    let room = match purpose.lane().zip(key) {
        Some((lane, key)) => Some(store.admit(lane, key, operations, limit).await),
        None => None,
    };
    let count = room.as_ref().map_or(operations, |room| room.count(operations));
    let sent = room.as_ref().map_or_else(|| store.env.now(), |room| room.at);
    let limit = || if purpose.has_growing_limit() { store.health.limit(limit, store.env.now()) } else { limit };
    let health = purpose.is_sample().then_some(&store.health);

    let mut has_hung_up = false;
    let mut unanswered = None;
    let timed = loop {
        match time_limit::wait(&store.env, health, || sent + limit(), send(count)).await {
            // The server may have closed an idle connection, for example while this process was frozen.
            Timed::InTime(Err(error)) if error.is_hang_up() && !has_hung_up => {
                has_hung_up = true;
                unanswered = error.is_ambiguous().then_some(error);
            }
            timed => break timed,
        }
    };

    let ending = match timed {
        Timed::InTime(result) => match finish(store, purpose, sent, result, unanswered) {
            Ok(answer) => Ending::Answered(answer),
            Err(error) => Ending::Failed(error),
        },
        Timed::Overdue(answer) => {
            let error = overdue(store, purpose, sent, limit());
            let store = store.clone();
            let late = Box::pin(async move { finish(&store, purpose, sent, answer.await, unanswered) });
            Ending::Overdue { error, late }
        }
    };
    if let Some(room) = room {
        room.end(matches!(ending, Ending::Answered(_)), store.properties.load, store.env.now());
    }
    ending
}

impl<T: Send + 'static> Ending<T> {
    /// The result for a caller that has no use for a late answer. The client still learns from that answer how slow the node is.
    pub(crate) fn in_time(self, store: &ClientStore) -> Result<Answer<T>> {
        match self {
            Self::Answered(answer) => Ok(answer),
            Self::Failed(error) => Err(error),
            Self::Overdue { error, late } => {
                // The other attempts do not count for the health.
                if error.is_ambiguous() {
                    store.straggler.await_answer(&store.env, store.executor(), late);
                }
                Err(error)
            }
        }
    }
}

/// A wait has ended while its attempt, which was sent at `sent`, is still within its limit. Returns the error, unless a working store
/// may take so long: a request may take several round trips.
pub(crate) fn cut_off(store: &ClientStore, sent: Moment) -> Option<Error> {
    let waited = Duration::from_millis((store.env.now() - sent).as_millis() as u64);
    let is_short = waited < 3 * store.health.usual().unwrap_or(Duration::from_millis(50));
    let error = overdue(store, Purpose::Request, sent, waited);
    (store.health.is_down() || !is_short).then_some(error)
}

/// Records how the node has answered.
fn finish<T>(
    store: &ClientStore,
    purpose: Purpose,
    sent: Moment,
    result: Result<T>,
    unanswered: Option<Error>,
) -> Result<Answer<T>> {
    if purpose.is_sample() {
        store.record(sent, result.as_ref().err());
    }
    match result {
        Ok(value) => Ok(Answer { value, unanswered }),
        // The caller must know that the store may have carried out the operation.
        Err(error) => Err(unanswered.unwrap_or(error)),
    }
}

/// Records that no answer has come within `limit`, and returns the error.
fn overdue(store: &ClientStore, purpose: Purpose, sent: Moment, limit: Duration) -> Error {
    let limit = Duration::from_millis(limit.as_millis() as u64);
    let (kind, doubt) = if purpose.is_sample() {
        (ErrorKind::NoReply, "; it may have done what was asked")
    } else {
        (ErrorKind::Unavailable, "")
    };
    let problem = format!("did not answer within {limit:?}{doubt}");
    let slowest = store.health.slowest(store.env.now());
    let message = if slowest > limit && !store.health.is_down() {
        format!("the store is slow, and {problem}. Allow more than the {slowest:.1?} that it took lately")
    } else {
        format!("the store {problem}")
    };
    let error = Error::new(kind, message).because(Cause::Silent);
    if purpose.is_sample() {
        store.record(sent, Some(&error));
    }
    error
}
