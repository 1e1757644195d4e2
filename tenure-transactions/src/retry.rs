//! Calls to a journal or a participant, with a time limit and retries.

use std::time::Duration;

use tenure::internals::{Backoff, Cause, Env, because};
use tenure::{Error, ErrorKind, Result};

/// The time limit of one call. [`retry`] allows a call half of its whole time, if that is longer.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The pauses between attempts: the first, and the longest.
pub(crate) const PAUSE: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(500));

/// Repeats `call` until it succeeds, fails for good, or `within` is over. Returns the last answer.
pub(crate) async fn retry<T, F>(env: &Env, within: Duration, mut call: impl FnMut() -> F) -> Result<T>
where
    F: Future<Output = Result<T>>,
{
    let deadline = env.now() + within;
    let call_limit = CALL_TIMEOUT.max(within / 2);
    let mut backoff = PAUSE;
    loop {
        let answer = limited_to(env, call_limit, call()).await;
        // The pause before the next attempt, in case one is needed.
        let pause = backoff.failed(env);
        let error = match answer {
            Err(error) if error.is_transient() => error,
            final_answer => return final_answer,
        };
        if env.now() + pause >= deadline {
            return Err(error);
        }
        env.sleep(pause).await;
    }
}

/// Limits the time of one call.
pub(crate) async fn limited<T>(env: &Env, call: impl Future<Output = Result<T>>) -> Result<T> {
    limited_to(env, CALL_TIMEOUT, call).await
}

async fn limited_to<T>(env: &Env, limit: Duration, call: impl Future<Output = Result<T>>) -> Result<T> {
    let Some(answer) = env.timeout(limit, call).await else {
        let message = format!("no answer within {limit:?}: the request may have been carried out");
        return Err(because(Error::new(ErrorKind::NoReply, message), Cause::Silent));
    };
    answer
}
