//! `tenure jobs`: did each job run, and when is it due? And `tenure jobs forget`.

use std::time::SystemTime;

use clap::Subcommand;
use serde::Serialize;
use serde_json::json;
use tenure::job::{JobInfo, RunInfo};

use crate::clock::ms;
use crate::duration;
use crate::exit::Result;
use crate::inspect::{open, timestamp};
use crate::output::{Output, table};
use crate::store::Choice;

#[derive(Debug, Subcommand)]
pub(crate) enum JobsAction {
    /// Delete the state of a job; its current slot can then run again
    Forget {
        /// The job's name
        name: String,
    },
}

pub(crate) async fn list(store: &Choice, out: Output) -> Result<u8> {
    out.say(&format!("using {}", store.name()));
    let jobs = open(store, out).await?.jobs().await?;
    if out.json {
        out.print(&jobs.iter().map(JobJson::from).collect::<Vec<_>>(), "")?;
    } else if jobs.is_empty() {
        out.say("no job has run: see --every and --cron in `tenure run --help`");
    } else {
        let header = ["NAME", "SCHEDULE", "LAST RUN", "MACHINE", "TOOK", "LAST SUCCESS", "NEXT SLOT", "RESULT"];
        out.print(&(), &table(&header, &jobs.iter().map(row).collect::<Vec<_>>()))?;
    }
    Ok(0)
}

pub(crate) async fn forget(store: &Choice, name: &str, out: Output) -> Result<u8> {
    out.say(&format!("using {}", store.name()));
    let job = open(store, out).await?.job(name);
    let was_known = job.info().await?.is_some();
    job.forget().await?;
    if out.json {
        out.print(&json!({ "name": name, "was_known": was_known }), "")?;
    }
    out.say(&if was_known { format!("forgot the job {name}") } else { format!("there is no job {name}") });
    Ok(0)
}

fn row(job: &JobInfo) -> Vec<String> {
    let relative = |time: SystemTime| match job.read_at.duration_since(time) {
        Ok(past) => format!("{} ago", duration::text(past)),
        Err(future) => format!("in {}", duration::text(future.duration())),
    };
    let run = job.last_run.as_ref();
    let cells = [
        Some(job.name.clone()),
        job.unreadable.is_none().then(|| job.schedule.clone()),
        run.map(|run| relative(run.started)),
        run.map(|run| run.host.clone()),
        run.and_then(|run| run.duration).map(duration::text),
        job.last_success.map(relative),
        job.next_slot.map(relative).map(|next| if job.overdue { format!("{next}, OVERDUE") } else { next }),
        run.map(result).or_else(|| job.unreadable.clone()),
    ];
    cells.into_iter().map(|cell| cell.unwrap_or_else(|| "-".to_owned())).collect()
}

/// `failed (attempt 2 of 3): exit code 1`.
fn result(run: &RunInfo) -> String {
    let attempt =
        if run.attempts > 1 { format!(" (attempt {} of {})", run.attempt, run.attempts) } else { String::new() };
    let error = run.error.as_ref().map(|error| format!(": {error}")).unwrap_or_default();
    format!("{}{attempt}{error}", run.result.as_str())
}

#[derive(Serialize)]
pub(crate) struct JobJson {
    name: String,
    schedule: String,
    last_run: Option<RunJson>,
    last_success: Option<String>,
    next_slot: Option<String>,
    failed: bool,
    overdue: bool,
    read_at: String,
    unreadable: Option<String>,
}

#[derive(Serialize)]
struct RunJson {
    slot: String,
    attempt: u32,
    attempts: u32,
    host: String,
    pid: u32,
    fence: u64,
    started: String,
    duration_ms: Option<u64>,
    result: &'static str,
    exit_code: Option<u8>,
    error: Option<String>,
}

impl From<&JobInfo> for JobJson {
    fn from(job: &JobInfo) -> Self {
        let last_run = job.last_run.as_ref().map(|run| RunJson {
            slot: timestamp(run.slot),
            attempt: run.attempt,
            attempts: run.attempts,
            host: run.host.clone(),
            pid: run.pid,
            fence: run.fence.get(),
            started: timestamp(run.started),
            duration_ms: run.duration.map(ms),
            result: run.result.as_str(),
            exit_code: run.exit_code,
            error: run.error.clone(),
        });
        Self {
            name: job.name.clone(),
            schedule: job.schedule.clone(),
            last_run,
            last_success: job.last_success.map(timestamp),
            next_slot: job.next_slot.map(timestamp),
            failed: job.has_failed(),
            overdue: job.overdue,
            read_at: timestamp(job.read_at),
            unreadable: job.unreadable.clone(),
        }
    }
}
