//! The changes that the dashboard can make. The caller has checked the request's origin, token, method and permission.

use std::time::{Duration, SystemTime};

use hyper::StatusCode;
use serde_json::json;
use tenure::internals::job::{Requested, break_with_cause, pause_all, request_stop};
use tenure::job::{Job, RunResult, Stopped};
use tenure::{Client, ErrorKind, Fence, Holder, Key};

use super::stops::{Answer, Stops, Waited};
use crate::shared::output::Output;
use crate::shared::store::op_timeout;
use crate::shared::view::job::{describe_stop, what_follows};
use crate::shared::view::lock::describe_holder;
use crate::shared::{clock, duration, identity};

/// The timeout for a change. A trigger waits about 10s for a machine, and the browser waits a little longer than this.
pub(super) const TIME_LIMIT: Duration = Duration::from_secs(20);

pub(super) const HOLDER_IS_GONE_MESSAGE: &str = "Nothing was broken: this holder no longer has the lock.";

pub(super) enum Change {
    Break(Holder),
    Trigger,
    Rerun(SystemTime),
    /// `shown_fence` identifies the last run the user saw, so a second click can't allow a second attempt.
    Retry {
        shown_fence: Option<Fence>,
    },
    /// `shown_fence` identifies the run the user saw, so a late click can't stop the next one.
    Stop {
        shown_fence: Fence,
        /// Whether there's a Break button to suggest.
        can_break: bool,
    },
    Pause {
        reason: String,
        length: Option<Duration>,
    },
    /// `shown_since` is the start of the pause that the user saw, so a click can't end one that has replaced it.
    Resume {
        shown_since: String,
    },
}

/// The result of a change, with a message for the page's user.
enum Applied {
    Done(String),
    /// The store has the request, and [`Stops`] will have its outcome.
    Pending(String),
    /// The job was already in the requested state.
    Needless(String),
    /// The lock or job has changed since it was displayed, so nothing was done.
    Conflict(String),
}

impl Change {
    /// Applies and logs the change. Returns the HTTP status and the user's message, even on failure.
    pub(super) async fn make(&self, client: &Client, name: &str, stops: &Stops, out: Output) -> Answer {
        let made = clock::timeout(TIME_LIMIT, self.apply(client, name, stops)).await;
        let made = made.unwrap_or_else(|| Err(tenure::Error::new(ErrorKind::NoReply, "it did not respond")));
        if matches!(made, Ok(Applied::Done(_) | Applied::Pending(_))) {
            self.log(name, out);
        }
        self.answer(made)
    }

    fn answer(&self, made: tenure::Result<Applied>) -> Answer {
        let error = match made {
            Ok(Applied::Done(text) | Applied::Needless(text)) => return (StatusCode::OK, text),
            Ok(Applied::Pending(text)) => return (StatusCode::ACCEPTED, text),
            Ok(Applied::Conflict(text)) => return (StatusCode::CONFLICT, text),
            Err(error) => error,
        };

        match error.kind() {
            ErrorKind::Invalid => (StatusCode::BAD_REQUEST, format!("Nothing was changed: {error}")),
            // The store is up, but no machine picked up the triggered run in time.
            ErrorKind::Timeout if matches!(self, Self::Trigger | Self::Rerun(_)) => {
                (StatusCode::CONFLICT, format!("The job has not started: {error}"))
            }
            ErrorKind::Timeout if matches!(self, Self::Stop { .. }) => {
                (StatusCode::CONFLICT, capitalized(&format!("{error}.")))
            }
            ErrorKind::Denied => (
                StatusCode::FORBIDDEN,
                format!(
                    "Nothing was changed: the store denied the write. Start tenure ui as a store user with write \
                     permission. The store said: {error}"
                ),
            ),
            _ => (StatusCode::BAD_GATEWAY, format!("The store did not confirm the change: {error}")),
        }
    }

    /// `name` is the lock's name for a break, and the job's otherwise.
    async fn apply(&self, client: &Client, name: &str, stops: &Stops) -> tenure::Result<Applied> {
        match self {
            Self::Break(holder) => {
                let broken = break_with_cause(&with_our_purpose(client)?, name, Some(holder)).await?;
                if broken.is_empty() {
                    return Ok(Applied::Conflict(HOLDER_IS_GONE_MESSAGE.to_owned()));
                }
                Ok(Applied::Done(format!("Took the lock “{name}” away from {}.", describe_holder(holder))))
            }
            Self::Trigger => {
                let run = client.job(name).trigger().await?;
                Ok(Applied::Done(format!("“{name}” has started on {}.", run.host)))
            }
            Self::Rerun(slot) => {
                let run = client.job(name).rerun(*slot).await?;
                Ok(Applied::Done(format!("The rerun of “{name}” has started on {}.", run.host)))
            }
            Self::Retry { shown_fence } => retry(&client.job(name), name, *shown_fence).await,
            Self::Stop { shown_fence, can_break } => {
                stop(with_our_purpose(client)?, name, *shown_fence, *can_break, stops).await
            }
            Self::Pause { reason, length } => pause(client, name, reason, *length).await,
            Self::Resume { shown_since } => resume(&client.job(name), name, shown_since).await,
        }
    }

    fn log(&self, name: &str, out: Output) {
        let (mut event, text) = match self {
            Self::Break(holder) => (
                json!({ "event": "broken", "holder": describe_holder(holder) }),
                format!("broke {name}, held by {}", describe_holder(holder)),
            ),
            Self::Trigger => (json!({ "event": "triggered" }), format!("triggered {name}")),
            Self::Rerun(slot) => {
                let slot = clock::timestamp(*slot);
                (json!({ "event": "triggered", "slot": slot }), format!("triggered {name} for the slot {slot}"))
            }
            Self::Retry { .. } => (json!({ "event": "retry-allowed" }), format!("allowed a retry of {name}")),
            Self::Stop { .. } => (json!({ "event": "stop-requested" }), format!("requested a stop of {name}")),
            Self::Pause { reason, .. } => {
                (json!({ "event": "paused", "reason": reason }), format!("paused {name}: {reason}"))
            }
            Self::Resume { .. } => (json!({ "event": "resumed" }), format!("resumed {name}")),
        };

        event["name"] = json!(name);
        out.report(&event, &text);
    }
}

/// The client's `purpose` tells a holder who broke its lock or stopped its attempt.
fn with_our_purpose(client: &Client) -> tenure::Result<Client> {
    let purpose = format!("tenure ui of {}", identity::user());
    op_timeout::client_builder(client.store().clone()).purpose(purpose).build()
}

/// Asks the attempt with that fencing token to stop, and lets `stops` wait for it in the background.
async fn stop(client: Client, name: &str, fence: Fence, can_break: bool, stops: &Stops) -> tenure::Result<Applied> {
    let default_grace = None;
    let pending = match request_stop(&client, name, Some(fence), default_grace).await? {
        Requested::Over(outcome) => return Ok(report_stop(&client, name, fence, outcome).await),
        Requested::Pending(pending) => pending,
    };

    let job = name.to_owned();
    stops.watch(name, fence, async move {
        let made = match pending.wait().await {
            Ok(outcome) => Ok(report_stop(&client, &job, fence, outcome).await),
            // A break would end neither a transaction nor leftover processes, so it only helps with a running attempt.
            Err(error) if error.is_timeout() && can_break && is_running(&client.job(job.as_str()), fence).await => {
                let advice = "To free the lock by force, use the Pause button and then the Break button";
                Err(tenure::Error::new(ErrorKind::Timeout, format!("{error}. {advice}")))
            }
            Err(error) => Err(error),
        };
        Waited { has_given_up: made.is_err(), answer: Change::Stop { shown_fence: fence, can_break }.answer(made) }
    });
    Ok(Applied::Pending(format!("Asked “{name}” to stop. Waiting for the run to end…")))
}

async fn is_running(job: &Job, fence: Fence) -> bool {
    let last_run = job.info().await.ok().flatten().and_then(|info| info.last_run);
    last_run.is_some_and(|run| run.fence == fence && run.result == RunResult::Running)
}

/// Describes the outcome of a stop, and which attempt may follow.
async fn report_stop(client: &Client, name: &str, fence: Fence, outcome: Stopped) -> Applied {
    let (_, sentence) = describe_stop(name, &outcome, outcome.run());
    let info = client.job(name).info().await.ok().flatten();
    let next =
        info.and_then(|info| what_follows(&info, Some(fence))).filter(|_| !matches!(outcome, Stopped::OtherAttempt(_)));
    let next = next.map(|next| format!(" {next}.")).unwrap_or_default();
    match outcome {
        Stopped::Stopped(_) => Applied::Done(format!("Stopped “{name}”. Its slot gets no further attempt.{next}")),
        Stopped::EndedFirst(_) | Stopped::NotRunning | Stopped::BetweenAttempts(_) | Stopped::OtherAttempt(_) => {
            Applied::Conflict(format!("Not stopped: {sentence}.{next}"))
        }
        Stopped::Cancelled(_) => Applied::Conflict(format!("Not stopped cleanly: {sentence}.{next}")),
        // The work may still be running.
        _ => Applied::Conflict(format!("{}.{next}", capitalized(&sentence))),
    }
}

fn capitalized(sentence: &str) -> String {
    let mut characters = sentence.chars();
    let first = characters.next().map(|first| first.to_ascii_uppercase());
    first.into_iter().chain(characters).collect()
}

/// Allows the job one more attempt, unless it has run again since the page showed it.
///
/// `shown_fence` is `None` if the page showed no run.
async fn retry(job: &Job, name: &str, shown_fence: Option<Fence>) -> tenure::Result<Applied> {
    let info = job.info().await?;
    let last_run = info.as_ref().and_then(|info| info.last_run.as_ref());
    let last_fence = last_run.map(|run| run.fence);
    if last_fence != shown_fence {
        return Ok(Applied::Conflict(
            "Nothing was changed: the job has run again since the page showed it.".to_owned(),
        ));
    }

    match shown_fence {
        // A run may have just started, so use the conditional `retry_after`.
        Some(fence) => job.retry_after(fence).await?,
        None => job.retry().await?,
    }

    let is_paused = info.is_some_and(|info| info.paused.is_some());
    let when = if is_paused { ", which starts once the job is resumed" } else { "" };
    Ok(Applied::Done(format!(
        "Allowed “{name}” one more attempt{when}. If one was planned, this only skips its delay."
    )))
}

/// The page only offers to pause a job that it shows as not paused, so an active pause is someone else's.
async fn pause(client: &Client, name: &str, reason: &str, length: Option<Duration>) -> tenure::Result<Applied> {
    // Unlike `Job::pause`, this keeps an active pause.
    let mut results = pause_all(client, &[Key::new(name)?], reason, length).await?;
    let is_stored = results.remove(0)?;
    if !is_stored {
        return Ok(Applied::Conflict(format!(
            "Nothing was changed: “{name}” has been paused in the meantime. To replace that pause, resume the job \
             first."
        )));
    }

    let end = match length {
        Some(length) => format!("for {}", duration::text(length)),
        None => "until it is resumed".to_owned(),
    };
    Ok(Applied::Done(format!("Paused “{name}” {end}.")))
}

async fn resume(job: &Job, name: &str, shown_since: &str) -> tenure::Result<Applied> {
    let pause = job.info().await?.and_then(|info| info.paused);
    if pause.is_some_and(|pause| clock::timestamp(pause.since) != shown_since) {
        return Ok(Applied::Conflict(format!(
            "Nothing was changed: “{name}” has been paused again since the page showed it. Check the new reason first."
        )));
    }

    let was_paused = job.resume().await?;
    if !was_paused {
        return Ok(Applied::Needless(format!("“{name}” is already resumed.")));
    }
    Ok(Applied::Done(format!("Resumed “{name}”.")))
}
