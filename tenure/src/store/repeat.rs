//! Repeats an operation that is unanswered, although its time limit has not passed.
//!
//! With the default `op_timeout`, callers repeat an operation soon. Those repeats use a new connection, and keep the
//! store searching for a new master. A longer limit must not take that away.

use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt};

use crate::base::env::Moment;
use crate::base::error::{Cause, Error, ErrorKind, Result};
use crate::base::time_limit::{Timed, under_timer_of_caller};
use crate::store::client_store::ClientStore;

type PendingAnswer<T> = BoxFuture<'static, Result<T>>;

/// When to repeat an operation that is sent now. A store that is known to be slow gets more time.
pub(super) fn next_at(store: &ClientStore, after: Duration) -> Moment {
    let now = store.env.now();
    now + store.health.grown_limit(after, now)
}

/// Returns the result of the first send, or an earlier success of a repeat. `None` if neither has come by `due`.
pub(super) async fn until_answered<T>(
    store: &ClientStore,
    after: Duration,
    due: &(dyn Fn() -> Moment + Sync),
    first_answer: &mut PendingAnswer<T>,
    send: &mut (dyn FnMut() -> PendingAnswer<T> + Send),
) -> Option<Result<T>> {
    let mut repeats = FuturesUnordered::new();
    let mut repeat_at = store.env.now();
    loop {
        let now = store.env.now();
        if now >= due() {
            return None;
        }
        if now >= repeat_at {
            repeats.push(under_timer_of_caller(send()));
            repeat_at = next_at(store, after);
        }

        tokio::select! {
            biased;
            result = &mut *first_answer => return Some(result),
            Some(result) = repeats.next() => {
                // A repeat may fail for lack of a connection while a slow server still works on the first send.
                if result.is_ok() {
                    return Some(result);
                }
            }
            () = store.env.sleep_until(repeat_at.min(due())) => {}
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
