//! A special case: a task drops its guard and asks for the lock again, while the release is still on its way.

use crate::acquire::request::Request;
use crate::base::env::Moment;
use crate::base::error::Result;
use crate::record::{Op, Outcome, Reply};
use crate::store::ClientStore;

/// Asks for a lock while `releases` of this client are on their way to it, which the request may overtake.
///
/// Usually it does not, or it is queued and granted a moment later. So it is sent at once, and sent again behind the
/// releases only if the answer would end the acquisition. But an owner that may enter the lock again waits first: it
/// would get the fence of its old hold. Releases get a third of the `op_timeout`, so that all of this fits into that
/// time.
///
/// It moves `sent` to the time at which it sends the operation whose reply it returns, because a hold counts from then.
pub(super) async fn apply_behind(
    releases: impl Future<Output = ()>,
    store: &ClientStore,
    request: &Request,
    op: &Op,
    waits: bool,
    sent: &mut Moment,
) -> Result<Reply> {
    let (env, key, limit) = (&store.env, request.key(), request.terms.op_timeout);
    let wait_until = env.now() + limit / 3;
    let ends_if_busy = !waits || request.retries.is_some();
    // A quorum has no queue of its own. There, what a refused attempt leaves at a slow node could refuse the next one.
    if request.may_reenter || (ends_if_busy && !store.properties.has_queue) {
        env.timeout(limit / 3, releases).await;
        *sent = env.now();
        return store.inner.apply(key, op).await;
    }
    let first = store.inner.apply(key, op).await?;
    let is_final = match first.outcome {
        Outcome::Busy { .. } => ends_if_busy,
        outcome => matches!(outcome, Outcome::Refused(_)),
    };
    if !is_final || env.now() >= wait_until || env.timeout(wait_until - env.now(), releases).await.is_none() {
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
