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
    /// If the operation was sent twice, this is the error of the first time. It is only set if the store may have carried out that
    /// first operation, or may still do so.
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
    let Plan { purpose, key, operations, limit: usual_limit } = plan;
    let room = match (purpose.lane(), key) {
        (Some(lane), Some(key)) => Some(store.admit(lane, key, operations, usual_limit).await),
        _ => None,
    };
    let count = match &room {
        Some(room) => room.count(operations),
        None => operations,
    };
    let sent = match &room {
        Some(room) => room.at,
        None => store.env.now(),
    };
    // The limit is computed anew for each use, because it may grow during the wait.
    let current_limit =
        || if purpose.has_growing_limit() { store.health.limit(usual_limit, store.env.now()) } else { usual_limit };
    let health = if purpose.is_sample() { Some(&store.health) } else { None };

    let mut has_hung_up = false;
    let mut unanswered = None;
    let timed = loop {
        let due = || sent + current_limit();
        match time_limit::wait(&store.env, health, due, send(count)).await {
            // After the first hang-up, the loop sends once more. The server may have closed an idle connection, for example while
            // this process was frozen.
            Timed::InTime(Err(error)) if error.is_hang_up() && !has_hung_up => {
                has_hung_up = true;
                if error.is_ambiguous() {
                    unanswered = Some(error);
                }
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
            let error = record_overdue(store, purpose, sent, current_limit());
            let store = store.clone();
            let late = Box::pin(async move {
                let result = answer.await;
                finish(&store, purpose, sent, result, unanswered)
            });
            Ending::Overdue { error, late }
        }
    };
    if let Some(room) = room {
        let is_answered = matches!(ending, Ending::Answered(_));
        room.end(is_answered, store.properties.load, store.env.now());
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
                // `record_overdue` gives an ambiguous error only to the attempts that count for the health.
                let counts_for_health = error.is_ambiguous();
                if counts_for_health {
                    store.straggler.await_answer(&store.env, store.executor(), late);
                }
                Err(error)
            }
        }
    }
}

/// Records that a wait has ended while its attempt, which was sent at `sent`, was still within its limit.
///
/// Returns an error if the store is to blame. It is not to blame if the wait was so short that a working store may take that long.
pub(crate) fn cut_off(store: &ClientStore, sent: Moment) -> Option<Error> {
    /// A request may take several round trips.
    const ROUND_TRIPS: u32 = 3;
    /// The round trip that is assumed before the first answer.
    const ASSUMED_ROUND_TRIP: Duration = Duration::from_millis(50);
    let waited = whole_millis(store.env.now() - sent);
    let round_trip = store.health.usual().unwrap_or(ASSUMED_ROUND_TRIP);
    let has_waited_long = waited >= ROUND_TRIPS * round_trip;
    let error = record_overdue(store, Purpose::Request, sent, waited);
    if store.health.is_down() || has_waited_long { Some(error) } else { None }
}

/// Records how the node has answered, and returns the result for the caller.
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
        // An ambiguous error of the first time goes first: the caller must know that the store may have carried out the operation.
        Err(error) => Err(unanswered.unwrap_or(error)),
    }
}

/// Records that no answer has come within `limit`, and returns the error.
fn record_overdue(store: &ClientStore, purpose: Purpose, sent: Moment, limit: Duration) -> Error {
    let limit = whole_millis(limit);
    // The attempts that count for the health are also those that may change a lock or a note. So their outcome is unknown.
    let is_ambiguous = purpose.is_sample();
    let kind = if is_ambiguous { ErrorKind::NoReply } else { ErrorKind::Unavailable };
    let doubt = if is_ambiguous { "; it may have done what was asked" } else { "" };
    let problem = format!("did not answer within {limit:?}{doubt}");
    let slowest = store.health.slowest(store.env.now());
    let is_only_slow = slowest > limit && !store.health.is_down();
    let message = if is_only_slow {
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

/// Rounds down to milliseconds, which are exact enough for a message.
fn whole_millis(duration: Duration) -> Duration {
    Duration::from_millis(duration.as_millis() as u64)
}
