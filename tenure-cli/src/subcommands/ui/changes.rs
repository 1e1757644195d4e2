//! The changes that a page can ask for. The caller has checked the request's site, token and method, and the right to change.

use std::time::Duration;

use hyper::StatusCode;
use serde_json::json;
use tenure::job::Job;
use tenure::{Client, ErrorKind, Fence, Holder};

use crate::shared::output::Output;
use crate::shared::store::op_timeout;
use crate::shared::view::lock::who;
use crate::shared::{clock, duration, identity};

/// How long a change may take. A trigger waits about 10 s for a machine. The page waits a little longer.
pub(super) const LIMIT: Duration = Duration::from_secs(20);

pub(super) const GONE: &str = "Nothing was broken: this holder no longer has the lock.";

/// The status, and a message for the page's user.
pub(super) type Answer = (StatusCode, String);

pub(super) enum Change {
    Break(Holder),
    Trigger,
    /// `after` is the fence of the last run that the user saw, so that a second click cannot allow a second attempt.
    Retry {
        after: Option<Fence>,
    },
    Pause {
        reason: String,
        length: Option<Duration>,
    },
    Resume,
}

impl Change {
    /// Makes the change to the lock or job of that name, and prints a line about it.
    pub(super) async fn make(&self, client: &Client, name: &str, out: Output) -> Answer {
        let made = clock::timeout(LIMIT, self.apply(client, name)).await;
        let error = match made {
            Some(Ok(Ok(text))) => {
                self.log(name, out);
                return (StatusCode::OK, text);
            }
            Some(Ok(Err(conflict))) => return (StatusCode::CONFLICT, conflict.to_owned()),
            Some(Err(error)) => error,
            None => tenure::Error::new(ErrorKind::NoReply, "it does not answer"),
        };
        match error.kind() {
            ErrorKind::Invalid => (StatusCode::BAD_REQUEST, format!("Nothing was changed: {error}")),
            ErrorKind::Timeout if matches!(self, Self::Trigger) => {
                (StatusCode::CONFLICT, format!("The job has not begun: {error}"))
            }
            ErrorKind::Denied => (
                StatusCode::FORBIDDEN,
                format!(
                    "Nothing was changed: the store does not let the user of tenure ui write. Start tenure ui with a user \
                     who may write. The store said: {error}"
                ),
            ),
            _ => (StatusCode::BAD_GATEWAY, format!("The store did not confirm the change: {error}")),
        }
    }

    /// Says what was done, or why the change no longer applies.
    async fn apply(&self, client: &Client, name: &str) -> tenure::Result<Result<String, &'static str>> {
        Ok(match self {
            Self::Break(holder) => {
                // The holder learns the purpose of the client that breaks its lock.
                let purpose = format!("tenure ui of {}", identity::user());
                let client = op_timeout::client(client.store().clone()).purpose(purpose).build()?;
                let is_broken = client.break_holder(name, holder).await?;
                is_broken.then(|| format!("Took the lock “{name}” away from {}.", who(holder))).ok_or(GONE)
            }
            Self::Trigger => Ok(format!("“{name}” has begun on {}.", client.job(name).trigger().await?.host)),
            Self::Retry { after } => retry(&client.job(name), name, *after).await?,
            Self::Pause { reason, length } => {
                client.job(name).pause(reason, *length).await?;
                let end =
                    length.map_or("until it is resumed".to_owned(), |time| format!("for {}", duration::text(time)));
                Ok(format!("Paused “{name}” {end}."))
            }
            Self::Resume => {
                let was_paused = client.job(name).resume().await?;
                was_paused.then(|| format!("Resumed “{name}”.")).ok_or("Nothing was changed: the job is not paused.")
            }
        })
    }

    fn log(&self, name: &str, out: Output) {
        let (mut event, text) = match self {
            Self::Break(holder) => {
                (json!({ "event": "broken", "holder": who(holder) }), format!("broke {name}, held by {}", who(holder)))
            }
            Self::Trigger => (json!({ "event": "triggered" }), format!("triggered {name}")),
            Self::Retry { .. } => (json!({ "event": "retry-allowed" }), format!("allowed a retry of {name}")),
            Self::Pause { reason, .. } => {
                (json!({ "event": "paused", "reason": reason }), format!("paused {name}: {reason}"))
            }
            Self::Resume => (json!({ "event": "resumed" }), format!("resumed {name}")),
        };
        event["name"] = name.into();
        out.report(&event, &text);
    }
}

async fn retry(job: &Job, name: &str, after: Option<Fence>) -> tenure::Result<Result<String, &'static str>> {
    let info = job.info().await?;
    if info.as_ref().and_then(|info| Some(info.last_run.as_ref()?.fence)) != after {
        return Ok(Err("Nothing was changed: the job has run again since the page showed it."));
    }
    match after {
        Some(fence) => job.retry_after(fence).await?,
        None => job.retry().await?,
    }
    let when = if info.is_some_and(|info| info.paused.is_some()) { ", which begins after the pause" } else { "" };
    Ok(Ok(format!("Allowed “{name}” one more attempt{when}.")))
}
