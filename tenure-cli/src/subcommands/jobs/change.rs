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

pub(super) async fn retry(client: &Client, name: &str, after: Option<u64>, out: Output) -> Result<()> {
    let job = client.job(name);
    let Some(info) = job.info().await? else { return Err(unknown(client, name).await) };
    let latest = info.last_run.as_ref().map(|run| run.fence.get());
    if after.is_some() && after != latest {
        let text = format!("the latest attempt of {name} has another fence, so nothing was changed");
        return report(&json!({ "name": name, "allowed": false }), &text, out);
    }
    let allowed = match latest {
        Some(fence) => job.retry_after(Fence::new(fence)).await,
        None => job.retry().await,
    };
    allowed.map_err(|error| match (Failure::from(error), latest) {
        (failure, Some(fence)) if failure.is_transient => {
            let fix =
                format!("The retry may be stored. Repeat it with --after {fence}, which cannot allow a second one");
            Failure { message: format!("{}. {fix}", failure.message), ..failure }
        }
        (failure, _) => failure,
    })?;
    let when = match info.paused {
        Some(_) => "The job is paused, so it begins after `tenure jobs resume`",
        None => "`tenure cron` or a program makes it within 5s; otherwise start the job's `tenure run` line",
    };
    let slot = latest_slot(&info);
    let text = format!("the latest slot of {name} may have one more attempt. {}. {when}", describe(slot, &info));
    report(&json!({ "name": name, "allowed": true, "slot": slot.map(clock::timestamp) }), &text, out)
}

/// Says which slot a retry runs, and whether it has run before.
fn describe(slot: Option<SystemTime>, info: &JobInfo) -> String {
    let Some((slot, Ok(time))) = slot.map(|slot| (slot, Timestamp::try_from(slot))) else {
        return "That is the latest scheduled time, however old it is, and even if it has succeeded".to_owned();
    };
    let age = Duration::from_secs(info.read_at.duration_since(slot).unwrap_or_default().as_secs());
    let past = match info.last_run.as_ref().filter(|run| run.slot == slot) {
        None if info.last_run.as_ref().is_some_and(|run| run.triggered && run.slot > slot) => "may have run already",
        None => "has never run",
        Some(run) if run.result == RunResult::Succeeded => "has succeeded already",
        Some(_) => "has failed",
    };
    format!("That is the slot {time} ({} ago), which {past}", duration::text(age))
}

/// The failure for an error of the library, with suggestions if the job does not exist.
async fn refusal(client: &Client, name: &str, error: Error) -> Failure {
    let is_unknown = error.kind() == ErrorKind::Invalid && matches!(client.job(name).info().await, Ok(None));
    if is_unknown { unknown(client, name).await } else { error.into() }
}

pub(super) async fn pause(
    client: &Client,
    name: &str,
    reason: &str,
    time: Option<Duration>,
    out: Output,
) -> Result<()> {
    if let Err(error) = client.job(name).pause(reason, time).await {
        return Err(refusal(client, name, error).await);
    }
    let end = time.map_or("until `tenure jobs resume`".to_owned(), |time| format!("for {}", duration::text(time)));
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
