//! `tenure cron --check`: validates the crontab's store, and prints each job's name, next run times and command.

use std::collections::HashMap;

use jiff::Timestamp;
use jiff::tz::{TimeZone, TimeZoneDatabase};
use serde_json::json;

use super::crontab::{Crontab, Job, StoreVariable};
use super::{Cron, reload};
use crate::shared::clock;
use crate::shared::exit::{Failure, Result};
use crate::shared::output::{Output, printable, table};
use crate::shared::store::StoreChoice;

/// How many upcoming run times to show for each job.
const TIMES: usize = 3;

/// Fails if the daemon would reject the crontab's TENURE_STORE. Doesn't open the store.
pub(super) fn store(crontab: &Crontab, store_option: Option<&str>, options: &Cron, out: Output) -> Result<()> {
    // The machine's configuration only matters here if the crontab has a TENURE_STORE to compare it with.
    if crontab.store.is_none() && !crontab.has_empty_store {
        return Ok(());
    }

    let store = reload::store_of(crontab, store_option, options)?;
    let Some(StoreVariable { line, .. }) = &crontab.store else { return Ok(()) };
    let file = options.file().display();
    store.check_url().map_err(|failure| Failure::usage(format!("{file}:{line}: {}", failure.message)))?;

    // This is only a warning, because CI and image builds check a crontab without its secrets and volumes.
    if let Some(problem) = file_problem(&store) {
        let message = format!("{file}:{line}: `tenure cron` would not start here: {problem}");
        out.report(&json!({ "event": "warning", "line": line, "message": message }), &message);
    }
    Ok(())
}

fn file_problem(store: &StoreChoice) -> Option<String> {
    match store.check() {
        Ok(()) => store.sqlite_path_problem(),
        Err(failure) => Some(failure.message),
    }
}

/// Fails if any line has a serious warning. Call this after [`print()`], since the fix may need the job's name.
pub(super) fn faults(crontab: &Crontab, options: &Cron) -> Result<()> {
    let numbers: Vec<String> = crontab.faulty_lines.iter().map(usize::to_string).collect();
    let lines = match &numbers[..] {
        [] => return Ok(()),
        [only] => format!("line {only}"),
        several => format!("lines {}", several.join(", ")),
    };
    Err(Failure::usage(format!("{} fails the check. Fix what is reported for {lines}", options.file().display())))
}

/// Prints the jobs as a table with times in each job's zone, or as JSON with UTC times. `tags` are this machine's.
pub(super) fn print(crontab: &Crontab, tags: &[String], out: Output) -> Result<()> {
    let jobs = &crontab.jobs;
    let has_placement_column = jobs.iter().any(|job| !job.options.placement.is_default());
    let has_shell_column = jobs.iter().any(|job| runs_under(job).is_some());
    let mut rows = Vec::new();
    let mut json_rows = Vec::new();
    let mut pairings = String::new();
    let by_name: HashMap<&str, &Job> = jobs.iter().map(|job| (job.name.as_str(), job)).collect();
    for job in jobs {
        let schedule = job.schedule.to_string();
        let times = next_times(job)?;
        let local_times = in_zone(&times, &job.zone);
        let runs_under = runs_under(job);
        let mut row = vec![job.line.to_string(), job.name.clone(), schedule.clone(), local_times];
        let placement = &job.options.placement;
        let runs_here = placement.matches(&crontab.identity.host, tags);
        if has_placement_column {
            row.push(placement_text(job, runs_here));
        }
        if has_shell_column {
            row.push(runs_under.as_deref().unwrap_or("-").to_owned());
        }
        row.push(job.written_command.clone());
        rows.push(row);

        let mut after = Vec::new();
        for name in job.predecessors() {
            let predecessor = by_name.get(name.as_str());
            let slot = predecessor.map(|predecessor| paired_slot(predecessor, times[0])).transpose()?;
            let theirs =
                slot.map_or("(not in this file)".to_owned(), |slot| format!("of {}", in_zone(&[slot], &job.zone)));
            let ours = in_zone(&times[..1], &job.zone);
            let zone = if predecessor.is_some_and(|other| other.zone != job.zone) {
                format!(" (both in {})", job.zone)
            } else {
                String::new()
            };
            pairings += &(printable(&format!("{} of {ours} runs after {name} {theirs}{zone}", job.name)) + "\n");
            after.push(json!({ "name": name, "next_slot": slot.map(|slot| format!("{slot:.3}")) }));
        }

        let utc_times: Vec<String> = times.iter().map(|time| format!("{time:.3}")).collect();
        json_rows.push(json!({
            "file": job.file,
            "line": job.line,
            "name": job.name,
            "schedule": schedule,
            "next_slots": utc_times,
            "after": after,
            "runs_here": runs_here,
            "on": placement.on,
            "each_host": placement.is_each_host,
            "runs_under": runs_under,
            "command": job.written_command,
            "stored_command": job.label,
        }));
    }

    let mut header = vec!["LINE", "NAME", "SCHEDULE", "NEXT TIMES"];
    if has_placement_column {
        header.push("RUNS HERE");
    }
    if has_shell_column {
        header.push("RUNS UNDER");
    }
    header.push("COMMAND");
    let mut text = table(&header, &rows);
    if !pairings.is_empty() {
        text += &format!("\n{pairings}");
    }
    out.print_json_or_text(&json_rows, &text)
}

/// The slot of the `predecessor` that a job's `slot` waits for.
fn paired_slot(predecessor: &Job, slot: Timestamp) -> Result<Timestamp> {
    let (latest, _next) = predecessor.schedule.around(slot.as_microsecond() as u64)?;
    Ok(Timestamp::from_microsecond(latest as i64).unwrap_or(Timestamp::MAX))
}

/// Such as `bash` or `sh -o pipefail`. `None` if the line's shell runs it as written.
fn runs_under(job: &Job) -> Option<String> {
    let shell = if job.has_stand_in { "bash" } else { job.shell().rsplit('/').next()? };
    if job.has_pipefail { Some(format!("{shell} -o pipefail")) } else { job.has_stand_in.then(|| shell.to_owned()) }
}

/// Such as `yes`, `no (on db)` or `yes (each host, on web)`.
fn placement_text(job: &Job, runs_here: bool) -> String {
    let placement = &job.options.placement;
    let answer = if runs_here { "yes" } else { "no" };
    let tags = placement.on.join(",");
    match (placement.is_each_host, tags.is_empty()) {
        (false, true) => answer.to_owned(),
        (false, false) => format!("{answer} (on {tags})"),
        (true, true) => format!("{answer} (each host)"),
        (true, false) => format!("{answer} (each host, on {tags})"),
    }
}

/// Formats times like `Fri 2026-03-27 12:15, Fri 2026-03-27 12:30`, with seconds if any of them needs it.
fn in_zone(times: &[Timestamp], zone_name: &str) -> String {
    let zone =
        TimeZone::get(zone_name).or_else(|_| TimeZoneDatabase::bundled().get(zone_name)).unwrap_or(TimeZone::UTC);
    let are_whole_minutes = times.iter().all(|time| time.as_second() % 60 == 0);
    let format = if are_whole_minutes { "%a %F %R" } else { "%a %F %T" };
    let texts: Vec<String> = times.iter().map(|time| zone.to_datetime(*time).strftime(format).to_string()).collect();
    texts.join(", ")
}

fn next_times(job: &Job) -> Result<Vec<Timestamp>> {
    let mut micros = clock::unix_ms(clock::wall()) * 1_000;
    let mut times = Vec::new();
    for _ in 0..TIMES {
        let (_latest_slot, next_slot) = job.schedule.around(micros)?;
        times.push(Timestamp::from_microsecond(next_slot as i64).unwrap_or(Timestamp::MAX));
        micros = next_slot;
    }
    Ok(times)
}
