//! `tenure jobs` and `tenure jobs --check`.

use std::io::{Write, stdout};
use std::time::SystemTime;

use tenure::Client;
use tenure::job::{JobInfo, RunInfo, RunResult};

use crate::shared::duration;
use crate::shared::exit::{FOUND, Result};
use crate::shared::output::{Output, json, printable, table};
use crate::shared::reader::is_troubled;
use crate::shared::view::job::{JobJson, overdue_since, source_text};

const BLOCKED: &str = "its last run had a clock in the future, so nothing starts before `tenure jobs forget`";

pub(super) async fn list(client: &Client, out: Output) -> Result<()> {
    let jobs = client.jobs().await?;
    if out.json {
        out.print(&jobs.iter().map(JobJson::from).collect::<Vec<_>>(), "")
    } else if jobs.is_empty() {
        out.say("no job has run: see --every and --cron in `tenure run --help`");
        Ok(())
    } else {
        let mut header = vec!["NAME", "SCHEDULE", "LAST RUN", "MACHINE", "TOOK", "LAST SUCCESS", "NEXT SLOT", "RESULT"];
        let mut rows: Vec<_> = jobs.iter().map(row).collect();
        if jobs.iter().any(|job| job.source.is_some()) {
            // The result stays last, because one long cause would widen every row.
            let column = header.len() - 1;
            header.insert(column, "COMMAND");
            for (row, job) in rows.iter_mut().zip(&jobs) {
                row.insert(column, source_text(job).unwrap_or_else(|| "-".to_owned()));
            }
        }
        out.print(&(), &table(&header, &rows))
    }
}

/// Returns the exit code.
pub(super) async fn check(client: &Client, out: Output) -> Result<u8> {
    let jobs: Vec<JobInfo> = client.jobs().await?.into_iter().filter(is_troubled).collect();
    let line = |job: &JobInfo| printable(&format!("{}: {}", job.name, trouble(job))) + "\n";
    let text = if out.json {
        json(&jobs.iter().map(JobJson::from).collect::<Vec<_>>()) + "\n"
    } else {
        jobs.iter().map(line).collect()
    };
    // The exit code is the answer. `Output::print` would exit with 0 if nobody reads the lines.
    let _ = stdout().write_all(text.as_bytes());
    Ok(if jobs.is_empty() { 0 } else { FOUND })
}

fn trouble(job: &JobInfo) -> String {
    let run = job.last_run.as_ref().filter(|run| job.has_failed() || run.result == RunResult::Running);
    let parts = [
        job.unreadable.clone(),
        job.blocked.then(|| format!("blocked: {BLOCKED}")),
        overdue_since(job).map(|slot| format!("overdue: its slot was {}", relative(job, slot))),
        run.map(|run| format!("{} (on {}, {})", outcome(job, run), run.host, relative(job, run.started))),
        pause(job),
        source_text(job).map(|source| format!("from {source}")),
    ];
    parts.into_iter().flatten().collect::<Vec<_>>().join("; ")
}

fn row(job: &JobInfo) -> Vec<String> {
    let run = job.last_run.as_ref();
    let next = |slot| match () {
        () if job.paused.is_some() => "PAUSED".to_owned(),
        () if job.blocked => "BLOCKED".to_owned(),
        () if job.overdue => format!("{}, OVERDUE", relative(job, slot)),
        () => relative(job, slot),
    };
    let remarks = [
        job.blocked.then(|| BLOCKED.to_owned()).or(run.map(|run| outcome(job, run))),
        job.retry_pending.then(|| "a retry is pending".to_owned()),
        pause(job),
        job.unreadable.clone(),
    ];
    let cells = [
        Some(job.name.clone()),
        job.unreadable.is_none().then(|| job.schedule.clone()),
        run.map(|run| relative(job, run.started)),
        run.map(|run| run.host.clone()),
        run.and_then(|run| run.duration).map(duration::text),
        job.last_success.map(|time| relative(job, time)),
        job.next_slot.map(next),
        remarks.into_iter().flatten().reduce(|all, remark| format!("{all}; {remark}")),
    ];
    cells.into_iter().map(|cell| cell.unwrap_or_else(|| "-".to_owned())).collect()
}

fn relative(job: &JobInfo, time: SystemTime) -> String {
    match job.read_at.duration_since(time) {
        Ok(past) => format!("{} ago", duration::text(past)),
        Err(future) => format!("in {}", duration::text(future.duration())),
    }
}

/// `failed (attempt 2 of 3): exit code 1`, or `running, after a failure: exit code 1`.
fn outcome(job: &JobInfo, run: &RunInfo) -> String {
    let attempt = if run.triggered {
        " (triggered)".to_owned()
    } else if run.attempts > 1 {
        format!(" (attempt {} of {})", run.attempt, run.attempts)
    } else {
        String::new()
    };
    let previous = job.previous_failure.as_ref().map(|cause| format!(", after a failure: {cause}"));
    let cause = run.cause().map(|cause| format!(": {cause}")).or(previous).unwrap_or_default();
    format!("{}{attempt}{cause}", run.result.as_str())
}

/// `paused 5m ago on web1, ends in 2h: the database moves`.
fn pause(job: &JobInfo) -> Option<String> {
    let pause = job.paused.as_ref()?;
    let until = pause.until.map(|until| format!(", ends {}", relative(job, until))).unwrap_or_default();
    let reason = if pause.reason.is_empty() { String::new() } else { format!(": {}", pause.reason) };
    Some(format!("paused {} on {}{until}{reason}", relative(job, pause.since), pause.host))
}
