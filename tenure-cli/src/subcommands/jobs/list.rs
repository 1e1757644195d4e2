//! `tenure jobs` and `tenure jobs --check`.

use std::io::{Write, stdout};
use std::time::SystemTime;

use futures_util::{StreamExt, stream};
use tenure::Client;
use tenure::job::{GapReason, JobInfo, RunInfo, RunResult};

use crate::shared::duration;
use crate::shared::exit::{FOUND, Failure, Result};
use crate::shared::output::{Output, json, print, printable, table};
use crate::shared::reader::is_troubled;
use crate::shared::store::StoreChoice;
use crate::shared::view::job::{JobJson, overdue_since, planned_attempt, slot_after, source_text};

const BLOCKED: &str = "its last run had a clock in the future, so nothing starts before `tenure jobs forget`";
const PARALLEL_READS: usize = 16;

pub(super) async fn list(client: &Client, out: Output) -> Result<()> {
    let jobs = client.jobs().await?;
    if out.json {
        return print(&jobs_json(&jobs));
    }
    if jobs.is_empty() {
        out.say("no job has run: see --every and --cron in `tenure run --help`");
        return Ok(());
    }

    let mut header = vec!["NAME", "SCHEDULE", "LAST RUN", "MACHINE", "TOOK", "LAST SUCCESS", "NEXT SLOT", "RESULT"];
    let rows = stream::iter(&jobs).map(|job| async move { row(job, upcoming_slot(client, job).await) });
    let mut rows: Vec<_> = rows.buffered(PARALLEL_READS).collect().await;
    if jobs.iter().any(|job| job.source.is_some()) {
        // RESULT stays last. It may have a long error message, to whose width every row would otherwise be padded.
        let column = header.len() - 1;
        header.insert(column, "COMMAND");
        for (row, job) in rows.iter_mut().zip(&jobs) {
            row.insert(column, or_dash(source_text(job)));
        }
    }
    print(&table(&header, &rows))
}

/// Prints the jobs that need attention and returns the exit code. Fails if the store has no jobs.
pub(super) async fn check(client: &Client, store: &StoreChoice, out: Output) -> Result<u8> {
    let all_jobs = client.jobs().await?;
    let is_store_empty = all_jobs.is_empty();
    let jobs: Vec<JobInfo> = all_jobs.into_iter().filter(is_troubled).collect();
    let line = |job: &JobInfo| printable(&format!("{}: {}", job.name, trouble(job))) + "\n";
    let text = if out.json { jobs_json(&jobs) + "\n" } else { jobs.iter().map(line).collect() };
    // The exit code says what was found, even if this fails.
    let _ = stdout().write_all(text.as_bytes());

    if is_store_empty {
        let message = format!(
            "there are no jobs in {}. Check that your jobs use this store, and that it hasn't lost its data",
            store.name()
        );
        return Err(Failure::new(FOUND, message));
    }
    Ok(if jobs.is_empty() { 0 } else { FOUND })
}

fn jobs_json(jobs: &[JobInfo]) -> String {
    let jobs: Vec<JobJson> = jobs.iter().map(JobJson::from).collect();
    json(&jobs)
}

/// Summarizes the job's problems and its source on one line.
fn trouble(job: &JobInfo) -> String {
    let mut parts = Vec::new();
    if let Some(read_error) = &job.unreadable {
        parts.push(read_error.clone());
    }
    if job.blocked {
        parts.push(format!("blocked: {BLOCKED}"));
    }
    if let Some(slot) = overdue_since(job) {
        parts.push(format!("overdue: its slot was {}", relative_time(job, slot)));
    }
    parts.extend(waiting_text(job));
    parts.extend(misses_text(job));
    parts.extend(conflict_text(job));
    // A run in progress may be why the job is overdue, so show it too.
    if let Some(run) = &job.last_run
        && (job.has_failed() || run.result == RunResult::Running)
    {
        parts.push(format!("{} (on {}, {})", outcome_text(job, run), run.host, relative_time(job, run.started)));
    }
    parts.extend(pause_text(job));
    if let Some(source) = source_text(job) {
        parts.push(format!("from {source}"));
    }
    parts.join("; ")
}

/// The slot for the NEXT SLOT column.
///
/// The job's state still names a slot that `--late` skipped. Only the history distinguishes that from a slot that is
/// waiting for a machine.
async fn upcoming_slot(client: &Client, job: &JobInfo) -> Option<SystemTime> {
    let slot = job.next_slot?;
    let may_be_skipped = slot <= job.read_at && !job.overdue && job.paused.is_none();
    if may_be_skipped
        && let Ok(Some(history)) = client.job(job.name.as_str()).history().await
        && let Some(gap) = history.gaps.iter().find(|gap| gap.reason == GapReason::TooLate && gap.last >= slot)
    {
        return slot_after(job, gap.last).or(Some(slot));
    }
    Some(slot)
}

/// Every column except COMMAND.
fn row(job: &JobInfo, next_slot: Option<SystemTime>) -> Vec<String> {
    let run = job.last_run.as_ref();
    let schedule = if job.unreadable.is_some() { None } else { Some(job.schedule.clone()) };
    vec![
        job.name.clone(),
        or_dash(schedule),
        or_dash(run.map(|run| relative_time(job, run.started))),
        or_dash(run.map(|run| run.host.clone())),
        or_dash(run.and_then(|run| run.duration).map(duration::text)),
        or_dash(job.last_success.map(|time| relative_time(job, time))),
        or_dash(next_slot.map(|slot| next_slot_cell(job, slot))),
        or_dash(result_cell(job)),
    ]
}

fn or_dash(cell: Option<String>) -> String {
    cell.unwrap_or_else(|| "-".to_owned())
}

fn next_slot_cell(job: &JobInfo, slot: SystemTime) -> String {
    if job.paused.is_some() {
        "PAUSED".to_owned()
    } else if job.blocked {
        "BLOCKED".to_owned()
    } else if job.overdue {
        format!("{}, OVERDUE", relative_time(job, slot))
    } else {
        relative_time(job, slot + job.spread)
    }
}

fn waiting_text(job: &JobInfo) -> Option<String> {
    job.waiting_for.as_ref().map(|other| format!("waiting for {other}"))
}

fn result_cell(job: &JobInfo) -> Option<String> {
    let mut remarks = Vec::from_iter(waiting_text(job));
    if job.blocked {
        remarks.push(BLOCKED.to_owned());
    } else if let Some(run) = &job.last_run {
        remarks.push(outcome_text(job, run));
    }
    remarks.extend(misses_text(job));
    remarks.extend(conflict_text(job));
    remarks.extend(next_attempt_text(job));
    if job.retry_pending {
        remarks.push("a retry is pending".to_owned());
    }
    remarks.extend(pause_text(job));
    if let Some(read_error) = &job.unreadable {
        remarks.push(read_error.clone());
    }
    if remarks.is_empty() { None } else { Some(remarks.join("; ")) }
}

/// `5m ago` or `in 2h`, relative to when the job was read.
fn relative_time(job: &JobInfo, time: SystemTime) -> String {
    match job.read_at.duration_since(time) {
        Ok(past) => format!("{} ago", duration::text(past)),
        Err(future) => format!("in {}", duration::text(future.duration())),
    }
}

/// For example, `failed (attempt 2 of 3): exit code 1` or `running, after a failure: exit code 1`.
fn outcome_text(job: &JobInfo, run: &RunInfo) -> String {
    let attempt = if run.rerun {
        format!(" (rerun of the slot {})", relative_time(job, run.slot))
    } else if run.triggered {
        " (triggered)".to_owned()
    } else if run.attempts > 1 {
        format!(" (attempt {} of {})", run.attempt, run.attempts)
    } else {
        String::new()
    };
    let cause = if let Some(cause) = run.cause() {
        format!(": {cause}")
    } else if let Some(cause) = &job.previous_failure {
        format!(", after a failure: {cause}")
    } else {
        String::new()
    };
    let slow = match run.warn_after {
        Some(limit) if job.is_slow() => format!(", SLOW (over {})", duration::text(limit)),
        _ => String::new(),
    };
    let stop = run.stop_requested_by.as_ref().map(|by| format!(", stop requested by {by}")).unwrap_or_default();
    format!("{}{attempt}{slow}{stop}{cause}", run.result.as_str())
}

fn next_attempt_text(job: &JobInfo) -> Option<String> {
    let due = planned_attempt(job)?;
    let verb = if due > job.read_at { "is" } else { "was" };
    Some(format!("attempt {} {verb} due {}", job.last_run.as_ref()?.attempt + 1, relative_time(job, due)))
}

fn misses_text(job: &JobInfo) -> Option<String> {
    job.keeps_missing_slots.then(|| "keeps missing slots: `tenure jobs history` shows why".to_owned())
}

fn conflict_text(job: &JobInfo) -> Option<String> {
    if !job.duplicates.is_empty() {
        let others = job.duplicates.join(" and ");
        return Some(format!("name conflict: the same line also runs as {others}, so use one name on all machines"));
    }
    let [one, other] = &job.conflicting_apps[..] else { return None };
    Some(format!("name conflict: the applications {one} and {other} both schedule it, so rename it in one of them"))
}

/// For example, `paused 5m ago on web1, ends in 2h: database migration`.
pub(super) fn pause_text(job: &JobInfo) -> Option<String> {
    let pause = job.paused.as_ref()?;
    let until = pause.until.map(|until| format!(", ends {}", relative_time(job, until))).unwrap_or_default();
    let reason = if pause.reason.is_empty() { String::new() } else { format!(": {}", pause.reason) };
    Some(format!("paused {} on {}{until}{reason}", relative_time(job, pause.since), pause.host))
}
