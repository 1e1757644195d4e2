//! One attempt: the way of each operation from a client to its store. `docs/design/time-limits.md` has the reasons.
//!
//! ```text
//!   wait for room ──▶ send ──▶ an answer, or a failure ──▶ record the node's health
//!                      ▲ │ └──▶ the limit passes ────────▶ overdue: the answer may still come
//!                      └─┘ once more after a hang-up, and on Redis also during a long silence
//! ```
//!
//! Only [`carry_out`] does these steps. Its callers decide what to do next.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, FutureExt};

use crate::base::env::{Moment, NEVER};
use crate::base::error::{Cause, Error, ErrorKind, Result};
use crate::base::key::Key;
use crate::base::time_limit::{self, Timed};
use crate::store::admission::Lane;
use crate::store::client_store::ClientStore;
use crate::store::repeat;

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

    /// Whether its time limit grows while the node is slow. The remaining purposes need no growth: they can use a late
    /// answer, or have promised their caller a time.
    fn has_growing_limit(self) -> bool {
        matches!(self, Self::Lease | Self::Release | Self::Job | Self::Hint)
    }

    /// Whether it counts for the node's health. A replica may answer a read, a listing takes many round trips, and the
    /// server of a hint may be down while those of our locks are up.
    fn counts_for_health(self) -> bool {
        !matches!(self, Self::Read | Self::Listing | Self::Hint)
    }
}

#[derive(Clone, Copy)]
pub(crate) struct Plan<'a> {
    pub(crate) purpose: Purpose,
    /// The lock, whose name decides at which node the attempt waits for room. With `None`, the attempt does not wait.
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
    /// If the operation was sent more than once, this is the error of a send without an answer. It is only set if the
    /// store may have carried out that other copy, or may still do so.
    pub(crate) first_send_error: Option<Error>,
}

/// Carries out an attempt: waits for room, sends the operations, waits for the answer, and records the node's health.
///
/// `send` gets the number of operations for which there is room. It is called again if the server hangs up, or for a
/// [`repeat`].
///
/// Poll this on the store's executor, and never in a future of the user's program. The program may poll late, and that
/// delay would count against the time limit.
pub(crate) async fn carry_out<T, F>(
    store: &Arc<ClientStore>,
    plan: Plan<'_>,
    mut send: impl FnMut(usize) -> F + Send,
) -> Ending<T>
where
    T: Send + 'static,
    F: Future<Output = Result<T>> + Send + 'static,
{
    if let Err(fork_error) = store.process.check_not_forked() {
        return Ending::Failed(fork_error);
    }

    let Plan { purpose, key, operations, limit: usual_limit } = plan;
    let room = match (purpose.lane(), key) {
        (Some(lane), Some(key)) => Some(store.wait_for_room(lane, key, operations, usual_limit).await),
        _ => None,
    };
    let operations_to_send = match &room {
        Some(room) => room.operations_to_send(operations),
        None => operations,
    };

    // The time limit counts from this moment, also if the operations have to be sent a second time.
    let sent_at = match &room {
        Some(room) => room.admitted_at,
        None => store.env.now(),
    };
    // The limit is computed anew for each use, because it may grow during the wait.
    let current_limit = || {
        if purpose.has_growing_limit() { store.health.grown_limit(usual_limit, store.env.now()) } else { usual_limit }
    };
    let health_to_update = if purpose.counts_for_health() { Some(&store.health) } else { None };

    // A listing takes many round trips, so its duration is no sign of a dead connection.
    let repeat_after =
        store.properties.load.repeat_after.filter(|after| *after < usual_limit && purpose != Purpose::Listing);

    let mut has_hung_up = false;
    let mut first_send_error = None;
    let timed = loop {
        let due = || sent_at + current_limit();
        let pending_answer = send(operations_to_send);
        let repeat_at = repeat_after.map_or(NEVER, |after| repeat::next_at(store, after));
        let mut timed = time_limit::wait(&store.env, health_to_update, || due().min(repeat_at), pending_answer).await;

        if let Some(after) = repeat_after
            && store.env.now() < due()
            && let Timed::Overdue(first_answer) = timed
        {
            let mut has_repeated = false;
            let mut send_again = || {
                // After a second release, nobody could tell a released hold from a lost one.
                if purpose == Purpose::Release {
                    return None;
                }
                has_repeated = true;
                Some(send(operations_to_send).boxed())
            };
            timed = Box::pin(repeat::until_answered(store, after, &due, first_answer, &mut send_again)).await;
            if has_repeated && purpose.counts_for_health() {
                first_send_error = Some(repeat::ambiguity(&timed));
            }
        }

        match timed {
            // A new connection may work: the server may only have closed an idle one, for example while this process
            // was frozen.
            Timed::InTime(Err(error)) if error.is_hang_up() && !has_hung_up => {
                has_hung_up = true;
                if error.is_ambiguous() {
                    first_send_error = Some(error);
                }
            }
            timed => break timed,
        }
    };

    let ending = match timed {
        Timed::InTime(result) => match record_result(store, purpose, sent_at, result, first_send_error) {
            Ok(answer) => Ending::Answered(answer),
            Err(error) => Ending::Failed(error),
        },
        Timed::Overdue(pending_answer) => {
            let error = record_overdue(store, purpose, sent_at, current_limit());
            let store = store.clone();
            let late = Box::pin(async move {
                let result = pending_answer.await;
                record_result(&store, purpose, sent_at, result, first_send_error)
            });
            Ending::Overdue { error, late }
        }
    };

    if let Some(room) = room {
        let is_answered = matches!(ending, Ending::Answered(_));
        // An overdue operation gives its room back too.
        room.free_and_adapt_window(is_answered, store.properties.load, store.env.now());
    }
    ending
}

impl<T: Send + 'static> Ending<T> {
    /// The result for a caller that has no use for a late answer. The client still learns from that answer how slow the
    /// node is.
    pub(crate) fn into_timely_result(self, store: &ClientStore) -> Result<Answer<T>> {
        match self {
            Self::Answered(answer) => Ok(answer),
            Self::Failed(error) => Err(error),
            Self::Overdue { error, late } => {
                // `record_overdue` makes the error ambiguous if and only if the attempt counts.
                let counts_for_health = error.is_ambiguous();
                if counts_for_health {
                    store.late_answer_waiter.wait_in_background(&store.env, store.executor(), late.map(drop).boxed());
                }
                Err(error)
            }
        }
    }
}

/// Records in the node's health that a request got no answer before the lock's timeout ended the wait. The request was
/// sent at `sent_at`, and its own time limit had not passed yet.
///
/// Returns an error if the store is to blame: if it is down, or if a working store would have answered by now.
pub(crate) fn record_unanswered_at_timeout(store: &ClientStore, sent_at: Moment) -> Option<Error> {
    /// A request may take several round trips.
    const ROUND_TRIPS: u32 = 3;
    /// The round trip that is assumed before the first answer.
    const ASSUMED_ROUND_TRIP: Duration = Duration::from_millis(50);

    let waited = whole_millis(store.env.now() - sent_at);
    let usual_round_trip = store.health.longest_usual_answer().unwrap_or(ASSUMED_ROUND_TRIP);
    let has_waited_long = waited >= ROUND_TRIPS * usual_round_trip;
    let error = record_overdue(store, Purpose::Request, sent_at, waited);
    if store.health.is_down() || has_waited_long { Some(error) } else { None }
}

/// Records in the node's health how it has answered, and returns the result for the caller.
fn record_result<T>(
    store: &ClientStore,
    purpose: Purpose,
    sent_at: Moment,
    result: Result<T>,
    first_send_error: Option<Error>,
) -> Result<Answer<T>> {
    if purpose.counts_for_health() {
        store.record_health(sent_at, result.as_ref().err());
    }

    match result {
        Ok(value) => Ok(Answer { value, first_send_error }),
        // The first error wins, because it says that the store may have carried out the operation.
        Err(error) => Err(first_send_error.unwrap_or(error)),
    }
}

/// Returns the error for an attempt that got no answer within `limit`. If the purpose counts for the node's health,
/// this also records the failure there.
fn record_overdue(store: &ClientStore, purpose: Purpose, sent_at: Moment, limit: Duration) -> Error {
    let limit = whole_millis(limit);
    // If a write gets no answer, its outcome is unknown. `counts_for_health` is true for exactly those purposes that
    // may write.
    let is_ambiguous = purpose.counts_for_health();
    let kind = if is_ambiguous { ErrorKind::NoReply } else { ErrorKind::Unavailable };
    let ambiguity_hint = if is_ambiguous { "; it may have done what was asked" } else { "" };
    let problem = format!("did not answer within {limit:?}{ambiguity_hint}");

    let slowest = store.health.slowest_recent_answer(store.env.now());
    let is_only_slow = slowest > limit && !store.health.is_down();
    let message = if is_only_slow {
        format!("the store is slow, and {problem}. Allow more than the {slowest:.1?} that it took lately")
    } else {
        format!("the store {problem}")
    };

    let error = Error::new(kind, message).with_cause(Cause::Silent);
    if purpose.counts_for_health() {
        store.record_health(sent_at, Some(&error));
    }
    error
}

/// Rounds down to milliseconds, which are exact enough for a message.
fn whole_millis(duration: Duration) -> Duration {
    Duration::from_millis(duration.as_millis() as u64)
}
