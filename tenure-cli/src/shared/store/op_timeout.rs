//! `--op-timeout`: how long the store may take for one answer. It applies to all clients of the process.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tenure::internals::Backoff;
use tenure::store::Store;
use tenure::{Client, ClientBuilder};

use crate::shared::exit::{Failure, Result};
use crate::shared::{clock, duration};

const VARIABLE: &str = "TENURE_OP_TIMEOUT";
/// The library's default.
pub(crate) const DEFAULT: Duration = Duration::from_secs(2);
/// The pauses before we connect again.
const RECONNECT: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));
/// The hint for a user whose store is slow.
pub(crate) const HINT: &str = "raise --op-timeout";
/// The hint for a user whose quorum or ring is slow.
pub(crate) const HINT_FOR_NODES: &str = "raise --op-timeout, and also node_timeout in the URL, as in ?node_timeout=10s";

/// The limit that the user has given.
static GIVEN: OnceLock<Duration> = OnceLock::new();

pub(crate) fn parse(text: &str) -> Result<Duration, String> {
    let valid = Duration::from_millis(1)..=Duration::from_secs(600);
    let limit = duration::parse(text)?;
    if valid.contains(&limit) { Ok(limit) } else { Err("give 1ms to 10m".to_owned()) }
}

/// Sets the limit for the whole process, from the option or else from the variable. Without either, it sets none.
pub(crate) fn set_for_process(option: Option<Duration>) -> Result<()> {
    let given = match option {
        Some(limit) => Some(limit),
        None => read_variable()?,
    };
    if let Some(limit) = given {
        GIVEN.get_or_init(|| limit);
    }
    Ok(())
}

/// The limit in [`VARIABLE`]; `None` if that is unset or empty.
fn read_variable() -> Result<Option<Duration>> {
    let text = std::env::var_os(VARIABLE).unwrap_or_default();
    if text.is_empty() {
        return Ok(None);
    }
    let limit =
        parse(&text.to_string_lossy()).map_err(|help| Failure::usage(format!("{VARIABLE} is invalid: {help}")))?;
    Ok(Some(limit))
}

/// The limit that the user has given, or else `usual`.
pub(crate) fn given_or(usual: Duration) -> Duration {
    GIVEN.get().copied().unwrap_or(usual)
}

/// The variable that passes the limit on to a `tenure` in a child process.
pub(crate) fn variable<'a>() -> Option<(&'a str, String)> {
    GIVEN.get().map(|limit| (VARIABLE, format!("{}ms", limit.as_millis())))
}

pub(crate) fn client_builder(store: Arc<dyn Store>) -> ClientBuilder {
    Client::builder(store).op_timeout(given_or(DEFAULT))
}

/// Connects to a server with `attempt`. If the user has given a limit, a server that may only be slow is tried again
/// for that long. Otherwise there is one attempt.
pub(crate) async fn retry_if_slow<T, F: Future<Output = tenure::Result<T>>>(
    attempt: impl Fn() -> F,
) -> tenure::Result<T> {
    let give_up_at = clock::now() + given_or(Duration::ZERO);
    let tries_again = |error: &tenure::Error, took| {
        let failure = Failure::from(error.clone());
        may_be_slow(&failure, took) && clock::now() < give_up_at
    };
    retry_while(attempt, tries_again).await
}

/// Repeats `attempt` until it succeeds. After each failure, `tries_again` gets the error and the time that the attempt
/// took, and decides whether to go on.
///
/// A slow server needs several attempts. After an attempt has timed out, the library still listens for the answer. If
/// that answer comes late, the library gives the next attempt more time.
pub(crate) async fn retry_while<T, E, F: Future<Output = Result<T, E>>>(
    attempt: impl Fn() -> F,
    mut tries_again: impl FnMut(&E, Duration) -> bool,
) -> Result<T, E> {
    let mut backoff = RECONNECT;
    loop {
        let began = clock::now();
        let error = match attempt().await {
            Ok(connected) => return Ok(connected),
            Err(error) => error,
        };

        let took = clock::now() - began;
        if !tries_again(&error, took) {
            return Err(error);
        }
        clock::sleep(backoff.next_delay()).await;
    }
}

/// Whether the store may only be slow: it was silent, or the attempt has taken too long for a refusal. The long time is
/// our only sign of a busy file, and of the system's own timeouts, as for a host without a route.
pub(crate) fn may_be_slow(failure: &Failure, took: Duration) -> bool {
    failure.is_unanswered || (failure.is_transient && took >= Duration::from_secs(1))
}

/// The message of a failure, with the `hint` if the store has not answered in time.
pub(crate) fn message_with_hint_if_slow(failure: impl Into<Failure>, hint: &str) -> String {
    let Failure { message, is_unanswered, .. } = failure.into();
    if is_unanswered { format!("{message}. For a slow store, {hint}") } else { message }
}
