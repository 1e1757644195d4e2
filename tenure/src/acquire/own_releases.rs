//! A special case: a task drops its guard and asks for the lock again, while the release is still on its way.

use crate::acquire::request::Request;
use crate::base::env::Moment;
use crate::base::error::Result;
use crate::record::{Op, Outcome, Reply};
use crate::store::ClientStore;

/// Sends `op`, which asks for a lock, while this client's releases of that lock are still on their way. `releases`
/// completes when they are answered.
///
/// The request may overtake the releases, and find the lock busy. Usually it does not, or it is queued and granted a
/// moment later. So it is sent at once, and sent again after the releases only if the first answer would make the task
/// give up.
///
/// If the returned reply is to an operation that was sent later, this sets `sent` to that time, because a hold counts
/// from then.
pub(super) async fn apply_during_own_releases(
    releases: impl Future<Output = ()>,
    store: &ClientStore,
    request: &Request,
    op: &Op,
    is_queued_if_busy: bool,
    sent: &mut Moment,
) -> Result<Reply> {
    let env = &store.env;
    let key = request.key();
    // Two sends and the wait between them share one `op_timeout`.
    let time_for_releases = request.terms.op_timeout / 3;
    let wait_until = env.now() + time_for_releases;
    let may_give_up_if_busy = !is_queued_if_busy || request.retries.is_some();

    // If an owner's request overtook the release, it would enter the old hold again, and get the old fence.
    let could_enter_old_hold = request.may_reenter;
    // A second send can fail on a store without a queue, such as a quorum: a slow node may still have the first
    // attempt, and therefore refuse the second one.
    let could_block_itself = may_give_up_if_busy && !store.properties.has_queue;
    if could_enter_old_hold || could_block_itself {
        env.timeout(time_for_releases, releases).await;
        *sent = env.now();
        return store.inner.apply(key, op).await;
    }

    let first_reply = store.inner.apply(key, op).await?;
    let would_end_acquisition = match first_reply.outcome {
        Outcome::Busy { .. } => may_give_up_if_busy,
        Outcome::Refused(_) => true,
        Outcome::Held { .. } | Outcome::NotHeld { .. } => false,
    };
    if !would_end_acquisition || env.now() >= wait_until {
        return Ok(first_reply);
    }

    let are_releases_answered = env.timeout(wait_until - env.now(), releases).await.is_some();
    if !are_releases_answered {
        return Ok(first_reply);
    }

    let sent_again = env.now();
    match store.inner.apply(key, op).await {
        // The store has certainly not carried out the second operation, so the first answer is still right.
        Err(error) if !error.is_ambiguous() => Ok(first_reply),
        second => {
            *sent = sent_again;
            second
        }
    }
}
