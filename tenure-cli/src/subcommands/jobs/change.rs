//! `tenure jobs trigger`, `retry`, `pause`, `resume` and `forget`.

use std::time::{Duration, SystemTime};

use jiff::Timestamp;
use serde_json::{Value, json};
use tenure::job::{JobInfo, RunResult};
use tenure::{Client, Error, ErrorKind, Fence};

use super::unknown;
use crate::shared::exit::{Failure, Result};
use crate::shared::output::Output;
use crate::shared::view::job::{RunJson, latest_slot};
use crate::shared::{clock, duration};

pub(super) async fn trigger(client: &Client, name: &str, out: Output) -> Result<()> {
    let run = match client.job(name).trigger().await {
        Ok(run) => run,
        Err(error) => return Err(refusal(client, name, error).await),
    };
    let text = format!("{name} has begun on {}. `tenure jobs history` shows its result", run.host);
    report(&json!({ "name": name, "run": RunJson::from(&run) }), &text, out)
}

/// `after` is the value of `--after`.
pub(super) async fn retry(client: &Client, name: &str, after: Option<u64>, out: Output) -> Result<()> {
    let job = client.job(name);
    let Some(info) = job.info().await? else { return Err(unknown(client, name).await) };
    let latest_fence = info.last_run.as_ref().map(|run| run.fence.get());
    if after.is_some() && after != latest_fence {
        let text = format!("the latest attempt of {name} has another fence, so nothing was changed");
        return report(&json!({ "name": name, "allowed": false }), &text, out);
    }
    match latest_fence {
        Some(fence) => job.retry_after(Fence::new(fence)).await.map_err(|error| with_advice_to_repeat(error, fence))?,
        None => job.retry().await?,
    }
    let when = match info.paused {
        Some(_) => "The job is paused, so it begins after `tenure jobs resume`",
        None => "`tenure cron` or a program makes it within 5s; otherwise start the job's `tenure run` line",
    };
    let slot = latest_slot(&info);
    let text = format!("the latest slot of {name} may have one more attempt. {}. {when}", describe(slot, &info));
    report(&json!({ "name": name, "allowed": true, "slot": slot.map(clock::timestamp) }), &text, out)
}

/// After a transient error, nobody knows whether the retry was stored. So the message says how to repeat it safely.
fn with_advice_to_repeat(error: Error, fence: u64) -> Failure {
    let mut failure = Failure::from(error);
    if failure.is_transient {
        failure.message +=
            &format!(". The retry may be stored. Repeat it with --after {fence}, which cannot allow a second one");
    }
    failure
}

/// Says which slot a retry runs, and whether it has run before.
fn describe(slot: Option<SystemTime>, info: &JobInfo) -> String {
    const UNKNOWN_SLOT: &str = "That is the latest scheduled time, however old it is, and even if it has succeeded";
    let Some(slot) = slot else { return UNKNOWN_SLOT.to_owned() };
    let Ok(time) = Timestamp::try_from(slot) else { return UNKNOWN_SLOT.to_owned() };
    let age_in_seconds = info.read_at.duration_since(slot).unwrap_or_default().as_secs();
    let age = Duration::from_secs(age_in_seconds);
    let past = match &info.last_run {
        Some(run) if run.slot == slot && run.result == RunResult::Succeeded => "has succeeded already",
        Some(run) if run.slot == slot => "has failed",
        // We only know the last run. If it was triggered after the slot, it hides the run before it.
        Some(run) if run.triggered && run.slot > slot => "may have run already",
        _ => "has never run",
    };
    format!("That is the slot {time} ({} ago), which {past}", duration::text(age))
}

/// The failure for an error of the library, with suggestions if the job does not exist.
async fn refusal(client: &Client, name: &str, error: Error) -> Failure {
    if error.kind() == ErrorKind::Invalid {
        let stored = client.job(name).info().await;
        if let Ok(None) = stored {
            return unknown(client, name).await;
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
        return Err(refusal(client, name, error).await);
    }
    let end = match length {
        Some(length) => format!("for {}", duration::text(length)),
        None => "until `tenure jobs resume`".to_owned(),
    };
    report(&json!({ "name": name, "paused": true }), &format!("paused the job {name} {end}"), out)
}

pub(super) async fn resume(client: &Client, name: &str, out: Output) -> Result<()> {
    let was_paused = match client.job(name).resume().await {
        Ok(was_paused) => was_paused,
        Err(error) => return Err(refusal(client, name, error).await),
    };
    let text = if was_paused { format!("resumed the job {name}") } else { format!("the job {name} is not paused") };
    report(&json!({ "name": name, "was_paused": was_paused }), &text, out)
}

pub(super) async fn forget(client: &Client, name: &str, out: Output) -> Result<()> {
    let job = client.job(name);
    let was_known = job.info().await?.is_some();
    job.forget().await?;
    let text = if was_known { format!("forgot the job {name}") } else { unknown(client, name).await.message };
    report(&json!({ "name": name, "was_known": was_known }), &text, out)
}

/// JSON goes to stdout, and a text to stderr.
fn report(json: &Value, text: &str, out: Output) -> Result<()> {
    out.say(text);
    if out.json { out.print(json, "") } else { Ok(()) }
}
