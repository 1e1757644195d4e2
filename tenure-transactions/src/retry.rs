//! Calls to a journal or a participant, with a time limit and retries.

use std::time::Duration;

use tenure::internals::{Backoff, Cause, Env, because};
use tenure::{Error, ErrorKind, Result};

/// How long one call may take at least.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The pauses between attempts: the first, and the longest.
pub(crate) const PAUSE: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(500));

/// Repeats `call` until it succeeds, fails for good, or `within` is over.
pub(crate) async fn retry<T, F>(env: &Env, within: Duration, mut call: impl FnMut() -> F) -> Result<T>
where
    F: Future<Output = Result<T>>,
{
    let deadline = env.now() + within;
    let mut backoff = PAUSE;
    loop {
        let answer = limited_to(env, CALL_TIMEOUT.max(within / 2), call()).await;
        let wait = backoff.failed(env);
        match answer {
            Err(error) if error.is_transient() && env.now() + wait < deadline => env.sleep(wait).await,
            answer => return answer,
        }
    }
}

/// Limits the time of one call.
pub(crate) async fn limited<T>(env: &Env, call: impl Future<Output = Result<T>>) -> Result<T> {
    limited_to(env, CALL_TIMEOUT, call).await
}

async fn limited_to<T>(env: &Env, limit: Duration, call: impl Future<Output = Result<T>>) -> Result<T> {
    env.timeout(limit, call).await.unwrap_or_else(|| {
        let message = format!("no answer within {limit:?}: the request may have been carried out");
        Err(because(Error::new(ErrorKind::NoReply, message), Cause::Silent))
    })
}
