//! `tenure jobs history`.

use std::time::SystemTime;

use jiff::Timestamp;
use tenure::Client;
use tenure::job::{Gap, History, RunInfo};

use super::unknown;
use crate::shared::duration;
use crate::shared::exit::Result;
use crate::shared::output::{Output, fields, printable, table};
use crate::shared::view::job::{HistoryJson, gap_result, newer_runs, overdue_since, source_text};

pub(super) async fn history(client: &Client, name: &str, out: Output) -> Result<()> {
    let job = client.job(name);
    let (Some(info), Some(history)) = (job.info().await?, job.history().await?) else {
        return Err(unknown(client, name).await);
    };
    let rows = rows(&history);
    let header = ["SLOT", "ATTEMPT", "STARTED", "MACHINE", "TOOK", "RESULT"];
    let parts = [
        source_text(&info).map(|source| printable(&source) + "\n"),
        overdue_since(&info)
            .map(|slot| format!("OVERDUE: no machine has begun the slot {}, or any later one.\n", exact(slot))),
        (!rows.is_empty()).then(|| table(&header, &rows)),
        history.last_failure.as_ref().map(failure),
    ];
    let text = parts.into_iter().flatten().collect::<Vec<_>>().join("\n");
    if history.runs.is_empty() {
        out.say(&format!("the job {name} has not run yet"));
    }
    if text.is_empty() && !out.json { Ok(()) } else { out.print(&HistoryJson::new(&info, &history), &text) }
}

/// The runs and the gaps, the newest first.
fn rows(history: &History) -> Vec<Vec<String>> {
    let mut rows: Vec<_> = history.runs.iter().map(row).collect();
    for gap in history.gaps.iter().rev() {
        rows.insert(newer_runs(gap, &history.runs), gap_row(gap));
    }
    rows
}

fn gap_row(gap: &Gap) -> Vec<String> {
    let slots = match gap.slots {
        Some(1) => String::new(),
        Some(slots) => format!(" {slots} slots, up to {}", exact(gap.last)),
        None => format!(" many slots, up to {}", exact(gap.last)),
    };
    let result = format!("{}{slots}: {}", gap_result(gap), gap.cause());
    [&exact(gap.first), "-", "-", "-", "-", &result].map(str::to_owned).into()
}

fn row(run: &RunInfo) -> Vec<String> {
    let took = run.duration.map_or("-".to_owned(), duration::text);
    let result =
        format!("{}{}", run.result.as_str(), run.cause().map(|cause| format!(": {cause}")).unwrap_or_default());
    vec![slot(run), run.attempt.to_string(), second(run.started), run.host.clone(), took, result]
}

fn failure(run: &RunInfo) -> String {
    let fields = fields([
        ("slot", Some(format!("{}, attempt {}", slot(run), run.attempt))),
        ("started", Some(second(run.started))),
        ("machine", Some(format!("{}, process {}", run.host, run.pid))),
        ("took", run.duration.map(duration::text)),
        ("cause", run.cause().map(str::to_owned)),
    ]);
    // The bar keeps a line of the output from looking like one of ours.
    let line = |line: &str| format!("  | {}\n", printable(&line.replace('\t', "    ")));
    let output = run.output.as_ref().map(|output| output.lines().map(line).collect::<String>());
    let output = output.map(|lines| format!("\nThe end of its output:\n{lines}")).unwrap_or_default();
    format!("The latest failure:\n{fields}{output}")
}

fn slot(run: &RunInfo) -> String {
    if run.triggered { "triggered".to_owned() } else { exact(run.slot) }
}

/// As in TENURE_SLOT.
fn exact(slot: SystemTime) -> String {
    Timestamp::try_from(slot).map_or("-".to_owned(), |time| time.to_string())
}

fn second(time: SystemTime) -> String {
    Timestamp::try_from(time).map_or("-".to_owned(), |time| format!("{time:.0}"))
}
