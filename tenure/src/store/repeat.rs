//! Repeats an operation that is unanswered, although its time limit has not passed.
//!
//! With the default `op_timeout`, callers repeat an operation soon. Those repeats use a new connection, and keep the
//! store searching for a new master. A longer limit must not take that away.
//!
//! A repeat would only add to the load of a slow server. So a ping goes first, which also keeps the search going. Each
//! connection answers in order, so a ping that overtakes the operation has found a better one.
//!
//! A server that has paused its writes answers pings too, and each repeat blocks one more of the few connections to it.
//! So the second repeat needs a sign that the server has changed: a ping must have gone unanswered since the first.

use std::time::Duration;

use futures_util::future::{BoxFuture, Fuse, FusedFuture, FutureExt};
use futures_util::stream::{FuturesUnordered, StreamExt};

use crate::base::env::Moment;
use crate::base::error::{Cause, Error, ErrorKind, Result};
use crate::base::time_limit::{Timed, under_timer_of_caller};
use crate::store::client_store::ClientStore;
use crate::store::shared::excused;

const MOST_REPEATS: usize = 2;

type PendingAnswer<T> = BoxFuture<'static, Result<T>>;

/// When to check on an operation that is sent now. A store that is known to be slow gets more time.
pub(super) fn next_at(store: &ClientStore, after: Duration) -> Moment {
    let now = store.env.now();
    now + store.health.grown_limit(after, now)
}

/// Returns the result of the first send, or an earlier success of a repeat. If neither has come by `due`, it returns
/// the first send as overdue. `send` may decline to repeat the operation.
pub(super) async fn until_answered<T: 'static>(
    store: &ClientStore,
    after: Duration,
    due: &(dyn Fn() -> Moment + Sync),
    mut first_answer: PendingAnswer<T>,
    send: &mut (dyn FnMut() -> Option<PendingAnswer<T>> + Send),
) -> Timed<T> {
    let mut repeats = FuturesUnordered::<PendingAnswer<T>>::new();
    let mut repeats_sent = 0;
    let mut may_repeat = true;
    let mut ping = Fuse::terminated();
    let mut ping_at = store.env.now();
    loop {
        let now = store.env.now();
        if now >= due() {
            return Timed::Overdue(first_answer);
        }
        if now >= ping_at {
            let is_last_ping_unanswered = !ping.is_terminated();
            may_repeat |= is_last_ping_unanswered;
            ping = excused::always(store.inner.ping()).boxed().fuse();
            ping_at = next_at(store, after);
        }

        // The answer to a repeat, also to that of another operation, closes the connection of the first send.
        let is_first_excused = repeats_sent > 0;
        tokio::select! {
            biased;
            result = excused::when(is_first_excused, &mut first_answer) => return Timed::InTime(result),
            Some(result) = repeats.next() => {
                // The first send may still succeed after a repeat has failed.
                if result.is_ok() {
                    drop(excused::always(first_answer));
                    return Timed::InTime(result);
                }
            }
            pong = &mut ping => {
                if pong.is_err() {
                    may_repeat = true;
                } else if may_repeat && repeats_sent < MOST_REPEATS && let Some(answer) = send() {
                    repeats.push(excused::always(under_timer_of_caller(answer)).boxed());
                    repeats_sent += 1;
                    may_repeat = false;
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

#[cfg(all(test, feature = "internals"))]
mod tests;
