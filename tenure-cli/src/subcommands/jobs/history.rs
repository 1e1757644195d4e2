//! `tenure jobs history`.

use std::time::SystemTime;

use jiff::Timestamp;
use tenure::Client;
use tenure::job::{Gap, History, JobInfo, RunInfo};

use super::no_such_job;
use crate::shared::duration;
use crate::shared::exit::Result;
use crate::shared::output::{Output, fields, printable, printable_lines, table};
use crate::shared::view::job::{HistoryJson, NO_OUTPUT_HINT, gap_result, newer_runs, overdue_since, source_text};

pub(super) async fn history(client: &Client, name: &str, out: Output) -> Result<()> {
    let job = client.job(name);
    let info = job.info().await?;
    let history = job.history().await?;
    let (Some(info), Some(history)) = (info, history) else {
        return Err(no_such_job(client, name).await);
    };

    if history.runs.is_empty() {
        out.say(&format!("the job {name} has not run yet"));
    }
    let text = history_text(&info, &history);
    if text.is_empty() && !out.json {
        return Ok(());
    }
    out.print_json_or_text(&HistoryJson::new(&info, &history), &text)
}

fn history_text(info: &JobInfo, history: &History) -> String {
    let mut paragraphs = Vec::new();
    if let Some(source) = source_text(info) {
        paragraphs.push(printable(&source) + "\n");
    }
    if let Some(slot) = overdue_since(info) {
        paragraphs.push(format!("OVERDUE: no machine has started the slot {}, or any later one.\n", exact_time(slot)));
    }
    let rows = rows(history);
    if !rows.is_empty() {
        paragraphs.push(table(&["SLOT", "ATTEMPT", "STARTED", "MACHINE", "TOOK", "RESULT"], &rows));
    }
    if let Some(run) = &history.last_failure {
        paragraphs.push(failure_text(run));
    }
    paragraphs.join("\n")
}

/// Runs and gaps, newest first.
fn rows(history: &History) -> Vec<Vec<String>> {
    let mut rows: Vec<_> = history.runs.iter().map(run_row).collect();
    // Insert the oldest gap first, so that only runs precede each insertion point and their count is the index.
    for gap in history.gaps.iter().rev() {
        let index = newer_runs(gap, &history.runs);
        rows.insert(index, gap_row(gap));
    }
    rows
}

fn gap_row(gap: &Gap) -> Vec<String> {
    let skipped_or_missed = gap_result(gap);
    let cause = gap.cause();
    let result = match gap.slots {
        // The SLOT column already names it.
        Some(1) => format!("{skipped_or_missed}: {cause}"),
        Some(slots) => format!("{skipped_or_missed} {slots} slots, up to {}: {cause}", exact_time(gap.last)),
        // There were too many slots to count.
        None => format!("{skipped_or_missed} many slots, up to {}: {cause}", exact_time(gap.last)),
    };
    let dash = || "-".to_owned();
    vec![exact_time(gap.first), dash(), dash(), dash(), dash(), result]
}

fn run_row(run: &RunInfo) -> Vec<String> {
    let took = run.duration.map_or("-".to_owned(), duration::text);
    let mut result = run.result.as_str().to_owned();
    if let Some(cause) = run.cause() {
        result += &format!(": {cause}");
    }
    vec![slot_text(run), run.attempt.to_string(), time_to_the_second(run.started), run.host.clone(), took, result]
}

fn failure_text(run: &RunInfo) -> String {
    let fields = fields([
        ("slot", Some(format!("{}, attempt {}", slot_text(run), run.attempt))),
        ("started", Some(time_to_the_second(run.started))),
        ("machine", Some(format!("{}, process {}", run.host, run.pid))),
        ("took", run.duration.map(duration::text)),
        ("cause", run.cause().map(str::to_owned)),
    ]);
    let mut text = format!("The latest failure:\n{fields}");

    if run.output.as_ref().is_some_and(|output| output.trim().is_empty()) {
        text += &format!("\nIt printed no output. {NO_OUTPUT_HINT}.\n");
    } else if let Some(output) = &run.output {
        text += "\nThe end of its output:\n";
        for line in output.lines() {
            // The bar keeps the job's output from passing for ours.
            text += &format!("  | {}\n", printable_lines(line));
        }
    }
    text
}

fn slot_text(run: &RunInfo) -> String {
    if run.rerun {
        format!("{} (rerun)", exact_time(run.slot))
    } else if run.triggered {
        "triggered".to_owned()
    } else {
        exact_time(run.slot)
    }
}

/// Uses the same format as `TENURE_SLOT`.
fn exact_time(slot: SystemTime) -> String {
    Timestamp::try_from(slot).map_or("-".to_owned(), |time| time.to_string())
}

fn time_to_the_second(time: SystemTime) -> String {
    Timestamp::try_from(time).map_or("-".to_owned(), |time| format!("{time:.0}"))
}
