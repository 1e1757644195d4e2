//! `tenure jobs trigger`.

use std::time::{Duration, SystemTime};

use clap::Args;
use serde_json::json;
use signal_hook::consts::SIGINT;
use tenure::Client;
use tenure::job::{RunInfo, RunResult};
use tokio::signal::unix::{SignalKind, signal};

use super::change::{explain_error, report};
use super::logs::{follow_output, read_run_again};
use crate::shared::exit::{End, Failure, LOST, Result};
use crate::shared::output::Output;
use crate::shared::view::job::{RunJson, parse_slot};
use crate::shared::{clock, duration};

/// The interval between reads of the run doubles from the first to the longest.
const FIRST_POLL: Duration = Duration::from_millis(10);
const LONGEST_POLL: Duration = Duration::from_millis(500);
/// An attempt that has lost its lock in an outage keeps trying to record its result for this long.
const LATE_RESULT: Duration = Duration::from_secs(30);
/// The exit code for a failed run that has none of its own, such as a library job's.
const FAILED: u8 = 1;

/// Run a job now, on a machine that is scheduling it; exit with 75 if none starts it within 10s
///
/// If a failed slot is waiting for its next attempt, that attempt starts instead. Concurrent triggers share one run.
///
/// With --wait, the exit code is the command's, or 1 if the run failed without one. It is 76 if the result is unknown,
/// because the run was interrupted or the job was forgotten. To tell the command's exit codes from tenure's own, use
/// --json, which only prints a result if the run has one.
#[derive(Debug, Args)]
pub(super) struct Trigger {
    /// The job's name
    name: String,

    /// Rerun this past slot, with its TENURE_SLOT. Unless it is the latest slot, a success does not resolve the job's
    /// page
    #[arg(long, value_name = "TIME", value_parser = parse_slot)]
    slot: Option<SystemTime>,

    /// Wait until the run ends, print its output if the job has --keep-output=all, and exit with its result. Ctrl-C
    /// only stops waiting
    #[arg(short, long)]
    wait: bool,
}

pub(super) async fn trigger(client: &Client, options: &Trigger, out: Output) -> Result<u8> {
    let name = options.name.as_str();
    if !options.wait {
        let run = start(client, name, options.slot).await?;
        let text = format!("{name} has started on {}. `tenure jobs history` shows its result", run.host);
        report(&json!({ "name": name, "run": RunJson::from(&run) }), &text, out)?;
        return Ok(0);
    }

    let mut ctrl_c =
        signal(SignalKind::interrupt()).map_err(|error| Failure::system("cannot listen for signals", error))?;
    let run = tokio::select! {
        run = start(client, name, options.slot) => run?,
        _ = ctrl_c.recv() => return Ok(detach(name, "The run may still start", out)),
    };

    let event = json!({ "event": "started", "name": name, "run": RunJson::from(&run) });
    out.report(&event, &format!("{name} has started on {}; waiting for its result", run.host));
    let left_alone = format!("The run continues on {}, unless you end it with `tenure jobs stop`", run.host);
    let run = tokio::select! {
        run = until_ended(client, name, run, out) => run?,
        _ = ctrl_c.recv() => return Ok(detach(name, &left_alone, out)),
    };

    report(&json!({ "name": name, "run": RunJson::from(&run) }), &describe_end(name, &run), out)?;
    Ok(match run.result {
        RunResult::Succeeded => 0,
        RunResult::Failed => run.exit_code.filter(|code| *code != 0).unwrap_or(FAILED),
        _ => LOST,
    })
}

async fn start(client: &Client, name: &str, slot: Option<SystemTime>) -> Result<RunInfo> {
    let job = client.job(name);
    let started = match slot {
        Some(slot) => job.rerun(slot).await,
        None => job.trigger().await,
    };
    match started {
        Ok(run) => Ok(run),
        Err(error) => Err(explain_error(client, name, error).await),
    }
}

/// Reports what happens to the run, then re-raises SIGINT so that a calling script stops too.
fn detach(name: &str, consequence: &str, out: Output) -> u8 {
    let message = format!("stopped waiting for {name}. {consequence}. `tenure jobs history` shows its result");
    out.report(&json!({ "event": "detached", "name": name, "message": message }), &message);
    End::Signal(SIGINT).exit_code_or_raise_signal()
}

/// Waits for the run's result, even through a store outage.
async fn until_ended(client: &Client, name: &str, mut run: RunInfo, out: Output) -> Result<RunInfo> {
    if !out.json {
        // The result matters more than the output, and the loop below reports any error that affects it too.
        let _ = follow_output(client, name, run.clone(), out).await;
    }

    let mut is_in_outage = false;
    let mut give_up_at = None;
    let mut pause = FIRST_POLL;
    loop {
        match read_run_again(client, name, &run).await {
            Ok(Some(current)) => {
                run = current;
                is_in_outage = false;
            }
            Ok(None) => {
                let message = format!("the result of {name} is unknown: the job was forgotten, or the store lost it");
                return Err(Failure::new(LOST, message));
            }
            Err(error) if error.is_transient() => {
                if !is_in_outage {
                    out.say(&format!("waiting for the store: {error}"));
                }
                is_in_outage = true;
            }
            Err(error) => return Err(error.into()),
        }

        match (run.result, give_up_at) {
            (RunResult::Running, _) => {}
            (RunResult::Interrupted, None) => {
                let limit = duration::text(LATE_RESULT);
                out.say(&format!("the run no longer holds its lock; waiting {limit} in case it records a result"));
                give_up_at = Some(clock::now() + LATE_RESULT);
            }
            (RunResult::Interrupted, Some(time)) if is_in_outage || clock::now() < time => {}
            _ => return Ok(run),
        }
        clock::sleep(pause).await;
        pause = (pause * 2).min(LONGEST_POLL);
    }
}

fn describe_end(name: &str, run: &RunInfo) -> String {
    let took = run.duration.map(|took| format!(" after {}", duration::text(took))).unwrap_or_default();
    let Some(cause) = run.cause() else { return format!("{name} succeeded on {}{took}", run.host) };

    let verb = if run.result == RunResult::Failed { "failed" } else { "was interrupted" };
    let mut text = format!("{name} {verb} on {}{took}: {cause}", run.host);
    if !run.triggered {
        text += &format!(". That was attempt {} of {} at its latest slot", run.attempt, run.attempts);
    }
    text
}
