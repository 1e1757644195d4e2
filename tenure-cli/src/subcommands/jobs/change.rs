//! `tenure jobs retry`, and `pause`, `resume` and `forget` for one job.
//!
//! Each attempt holds the job's lock, so its fencing token identifies the attempt.

use std::time::{Duration, SystemTime};

use jiff::Timestamp;
use serde_json::{Value, json};
use tenure::job::{JobInfo, RunResult};
use tenure::{Client, Error, ErrorKind, Fence};

use super::no_such_job;
use crate::shared::exit::{Failure, Result};
use crate::shared::output::Output;
use crate::shared::view::job::{has_attempts_left, latest_slot};
use crate::shared::{clock, duration, open_incident};

/// Allows one more attempt at the job's latest slot, or brings a planned one forward.
///
/// Does nothing if `after` is set and isn't the latest attempt's fencing token.
pub(super) async fn retry(client: &Client, name: &str, after: Option<u64>, out: Output) -> Result<()> {
    let job = client.job(name);
    let Some(info) = job.info().await? else { return Err(no_such_job(client, name).await) };
    let latest_fence = info.last_run.as_ref().map(|run| run.fence.get());
    if after.is_some() && after != latest_fence {
        let text = format!("the latest attempt of {name} has a different fence, so nothing was changed");
        return report(&json!({ "name": name, "allowed": false }), &text, out);
    }

    match latest_fence {
        Some(fence) => {
            // Another attempt may have started since we read the job, so use the conditional `retry_after` even without
            // --after.
            let retried = job.retry_after(Fence::new(fence)).await;
            retried.map_err(|error| with_advice_to_repeat(error, fence))?;
        }
        None => job.retry().await?,
    }

    let when_attempt_begins = match info.paused {
        Some(_) => "The job is paused, so the attempt starts after `tenure jobs resume`",
        None => "`tenure cron` or a program starts it within 5s; otherwise, run the job's `tenure run` line",
    };
    let slot = latest_slot(&info);
    let effect = match info.last_run.as_ref().filter(|run| has_attempts_left(&info, run)) {
        Some(run) => format!(
            "has attempts left, so this only lets attempt {} of {} start without a delay, even if it is late",
            run.attempt + 1,
            run.attempts
        ),
        None => "may have one more attempt".to_owned(),
    };
    let text = format!("the latest slot of {name} {effect}. {}. {when_attempt_begins}", describe_slot(slot, &info));
    report(&json!({ "name": name, "allowed": true, "slot": slot.map(clock::timestamp) }), &text, out)
}

/// After a transient error the retry may or may not be stored, so explain how to repeat it safely.
fn with_advice_to_repeat(error: Error, fence: u64) -> Failure {
    let mut failure = Failure::from(error);
    if failure.is_transient {
        failure.message +=
            &format!(". The retry may be stored. Repeat it with --after {fence}, which cannot allow a second one");
    }
    failure
}

/// Describes the slot that a retry runs, and whether it ran before. `slot` is `None` if the schedule is unreadable.
fn describe_slot(slot: Option<SystemTime>, info: &JobInfo) -> String {
    const UNKNOWN_SLOT: &str = "That is the latest scheduled time, however old it is, and even if it has succeeded";
    let Some(slot) = slot else { return UNKNOWN_SLOT.to_owned() };
    let Ok(time) = Timestamp::try_from(slot) else { return UNKNOWN_SLOT.to_owned() };

    let age_in_seconds = info.read_at.duration_since(slot).unwrap_or_default().as_secs();
    let age = Duration::from_secs(age_in_seconds);
    let state_of_slot = match &info.last_run {
        Some(run) if run.slot == slot && run.result == RunResult::Succeeded => "has already succeeded",
        Some(run) if run.slot == slot => "has failed",
        // A triggered run's `slot` is its start time. It hides any earlier run, so we can't tell whether our slot ran.
        Some(run) if run.triggered && run.slot > slot => "may have run already",
        _ => "has never run",
    };
    format!("That is the slot {time} ({} ago), which {state_of_slot}", duration::text(age))
}

/// Converts a library error, suggesting similar names if the job doesn't exist.
pub(super) async fn explain_error(client: &Client, name: &str, error: Error) -> Failure {
    // `Invalid` covers other mistakes besides an unknown job.
    if error.kind() == ErrorKind::Invalid {
        let stored = client.job(name).info().await;
        if let Ok(None) = stored {
            return no_such_job(client, name).await;
        }
    }
    Failure::from(error)
}

pub(super) async fn pause(
    client: &Client,
    name: &str,
    reason: &str,
    length: Option<Duration>,
    out: Output,
) -> Result<()> {
    if let Err(error) = client.job(name).pause(reason, length).await {
        return Err(explain_error(client, name, error).await);
    }

    let end = match length {
        Some(length) => format!("for {}", duration::text(length)),
        None => "until `tenure jobs resume`".to_owned(),
    };
    let mut text = format!("paused the job {name} {end}");
    // Check the lock rather than the job's result, because a failed job may still be running.
    if client.info(name).await.is_ok_and(|lock| lock.is_locked()) {
        text += ". It may still be running until `tenure show` reports that its lock is free";
    }
    report(&json!({ "name": name, "paused": true }), &text, out)
}

pub(super) async fn resume(client: &Client, name: &str, out: Output) -> Result<()> {
    let was_paused = match client.job(name).resume().await {
        Ok(was_paused) => was_paused,
        Err(error) => return Err(explain_error(client, name, error).await),
    };
    let text = if was_paused { format!("resumed the job {name}") } else { format!("the job {name} is not paused") };
    report(&json!({ "name": name, "was_paused": was_paused }), &text, out)
}

pub(super) async fn forget(client: &Client, name: &str, out: Output) -> Result<()> {
    let job = client.job(name);
    let was_known = job.info().await?.is_some();
    job.forget().await?;
    let text = if was_known { format!("forgot the job {name}") } else { no_such_job(client, name).await.message };
    report(&json!({ "name": name, "was_known": was_known }), &text, out)?;
    open_incident::mention(client, name, out).await;
    Ok(())
}

/// Prints `text` to stderr and, with --json, `json` to stdout.
pub(super) fn report(json: &Value, text: &str, out: Output) -> Result<()> {
    out.say(text);
    if out.json { out.print_json_or_text(json, "") } else { Ok(()) }
}
