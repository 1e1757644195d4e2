//! `tenure jobs`: did each job run, and when is it due? And `tenure jobs forget`.

use std::time::SystemTime;

use clap::{Args, Subcommand};
use serde_json::json;
use tenure::job::{JobInfo, RunInfo};

use crate::shared::duration;
use crate::shared::exit::Result;
use crate::shared::help::help;
use crate::shared::output::{Output, table};
use crate::shared::store::{Choice, open_to_read};
use crate::shared::view::job::JobJson;

/// List the jobs: last run, result, next slot
#[derive(Debug, Args)]
#[command(after_help = help!("help.txt"))]
pub(crate) struct Jobs {
    #[command(subcommand)]
    action: Option<Action>,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Delete the state of a job; its current slot can then run again
    Forget {
        /// The job's name
        name: String,
    },
}

pub(crate) async fn jobs(store: &Choice, options: &Jobs, out: Output) -> Result<u8> {
    match &options.action {
        None => list(store, out).await,
        Some(Action::Forget { name }) => forget(store, name, out).await,
    }
}

async fn list(store: &Choice, out: Output) -> Result<u8> {
    out.say(&format!("using {}", store.name()));
    let jobs = open_to_read(store, out).await?.jobs().await?;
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

async fn forget(store: &Choice, name: &str, out: Output) -> Result<u8> {
    out.say(&format!("using {}", store.name()));
    let job = open_to_read(store, out).await?.job(name);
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
