//! A special case: a task drops its guard and asks for the lock again, while the release is still on its way.

use crate::acquire::request::Request;
use crate::base::env::Moment;
use crate::base::error::Result;
use crate::record::{Op, Outcome, Reply};
use crate::store::ClientStore;

/// Asks for a lock while releases of this client are on their way to it. `releases` completes when they are answered.
///
/// The request may overtake them. Usually it does not, or it is queued and granted a moment later. So it is sent at once,
/// and sent again behind the releases only if the answer would end the acquisition.
///
/// It moves `sent` to the time at which it sends the operation whose reply it returns, because a hold counts from then.
pub(super) async fn apply_behind(
    releases: impl Future<Output = ()>,
    store: &ClientStore,
    request: &Request,
    op: &Op,
    is_queued_if_busy: bool,
    sent: &mut Moment,
) -> Result<Reply> {
    let env = &store.env;
    let key = request.key();
    // The releases get a third of the `op_timeout`, so that they and two operations fit into that time.
    let time_for_releases = request.terms.op_timeout / 3;
    let wait_until = env.now() + time_for_releases;
    let may_end_if_busy = !is_queued_if_busy || request.retries.is_some();

    // Two kinds of requests wait before they ask. An owner that may enter the lock again would get the fence of its old hold.
    // And on a quorum, which has no queue of its own, a refused attempt can stay at a slow node and block the next one.
    let could_block_itself = may_end_if_busy && !store.properties.has_queue;
    if request.may_reenter || could_block_itself {
        env.timeout(time_for_releases, releases).await;
        *sent = env.now();
        return store.inner.apply(key, op).await;
    }

    let first = store.inner.apply(key, op).await?;
    let would_end_acquisition = match first.outcome {
        Outcome::Busy { .. } => may_end_if_busy,
        Outcome::Refused(_) => true,
        Outcome::Held { .. } | Outcome::NotHeld { .. } => false,
    };
    if !would_end_acquisition || env.now() >= wait_until {
        return Ok(first);
    }
    let are_releases_answered = env.timeout(wait_until - env.now(), releases).await.is_some();
    if !are_releases_answered {
        return Ok(first);
    }

    let sent_again = env.now();
    match store.inner.apply(key, op).await {
        // The store has done nothing, so the first answer stands.
        Err(error) if !error.is_ambiguous() => Ok(first),
        second => {
            *sent = sent_again;
            second
        }
    }
}
