//! Repeats an operation that is unanswered, although its time limit has not passed.
//!
//! With the default `op_timeout`, callers repeat an operation soon. Those repeats use a new connection, and keep the
//! store searching for a new master. A longer limit must not take that away.
//!
//! A repeat would only add to the load of a slow server. So a ping goes first, which also keeps the search going. Each
//! connection answers in order, so a ping that overtakes the operation has found a better one.

use std::time::Duration;

use futures_util::future::{BoxFuture, Fuse, FutureExt};
use futures_util::stream::{FuturesUnordered, StreamExt};

use crate::base::env::Moment;
use crate::base::error::{Cause, Error, ErrorKind, Result};
use crate::base::time_limit::{Timed, under_timer_of_caller};
use crate::store::client_store::ClientStore;

type PendingAnswer<T> = BoxFuture<'static, Result<T>>;

/// When to check on an operation that is sent now. A store that is known to be slow gets more time.
pub(super) fn next_at(store: &ClientStore, after: Duration) -> Moment {
    let now = store.env.now();
    now + store.health.grown_limit(after, now)
}

/// Returns the result of the first send, or an earlier success of a repeat. `None` if neither has come by `due`.
/// `send` may decline to repeat the operation.
pub(super) async fn until_answered<T: 'static>(
    store: &ClientStore,
    after: Duration,
    due: &(dyn Fn() -> Moment + Sync),
    first_answer: &mut PendingAnswer<T>,
    send: &mut (dyn FnMut() -> Option<PendingAnswer<T>> + Send),
) -> Option<Result<T>> {
    let mut repeats = FuturesUnordered::<PendingAnswer<T>>::new();
    let mut ping = Fuse::terminated();
    let mut ping_at = store.env.now();
    loop {
        let now = store.env.now();
        if now >= due() {
            return None;
        }
        if now >= ping_at {
            ping = store.inner.ping().fuse();
            ping_at = next_at(store, after);
        }

        tokio::select! {
            biased;
            result = &mut *first_answer => return Some(result),
            Some(result) = repeats.next() => {
                // The first send may still succeed after a repeat has failed.
                if result.is_ok() {
                    return Some(result);
                }
            }
            pong = &mut ping => {
                if pong.is_ok() && let Some(answer) = send() {
                    repeats.push(under_timer_of_caller(answer).boxed());
                }
            }
            () = store.env.sleep_until(ping_at.min(due())) => {}
        }
    }
}

/// The error which says that the store may carry out a copy of a repeated write, even if it has refused another one.
pub(super) fn ambiguity<T>(timed: &Timed<T>) -> Error {
    if let Timed::InTime(Err(error)) = timed {
        return error.clone().with_kind(ErrorKind::NoReply);
    }
    let message = "the store answered late, so the operation was sent again; it may have done what was asked";
    Error::new(ErrorKind::NoReply, message).with_cause(Cause::Silent)
}
