//! `tenure cron --check`: the name, the next times and the command of each job.

use jiff::Timestamp;
use jiff::tz::{TimeZone, TimeZoneDatabase};
use serde_json::json;

use super::crontab::Job;
use crate::shared::clock;
use crate::shared::exit::Result;
use crate::shared::output::{Output, table};

const TIMES: usize = 3;
/// The tasks of Laravel, Crunz, Yii, Magento and Symfony's bundles that start whatever is due in their minute.
const DISPATCHERS: [&str; 3] = ["schedule:run", "schedule/run", "cron:run"];

pub(super) fn print(jobs: &[Job], out: Output) -> Result<()> {
    let (mut rows, mut values) = (Vec::new(), Vec::new());
    for job in jobs {
        warn_of_dispatcher(job, out);
        let (schedule, times) = (job.schedule.to_string(), next_times(job)?);
        let zone = TimeZone::get(&job.zone).or_else(|_| TimeZoneDatabase::bundled().get(&job.zone));
        let zone = zone.unwrap_or(TimeZone::UTC);
        let format = if times.iter().all(|time| time.as_second() % 60 == 0) { "%a %F %R" } else { "%a %F %T" };
        let local = times.iter().map(|time| zone.to_datetime(*time).strftime(format).to_string());
        let next = local.collect::<Vec<_>>().join(", ");
        rows.push(vec![job.line.to_string(), job.name.clone(), schedule.clone(), next, job.command.clone()]);
        let next: Vec<String> = times.iter().map(|time| format!("{time:.3}")).collect();
        values.push(json!({
            "file": job.file,
            "line": job.line,
            "name": job.name,
            "schedule": schedule,
            "next_slots": next,
            "command": job.command,
            "stored_command": job.label,
        }));
    }
    out.print(&values, &table(&["LINE", "NAME", "SCHEDULE", "NEXT TIMES", "COMMAND"], &rows))
}

fn warn_of_dispatcher(job: &Job, out: Output) {
    // This leaves out a comment at the end of the line.
    let command = shlex::split(&job.command).map_or_else(|| job.command.clone(), |words| words.join(" "));
    let mut words = command.split(|letter: char| letter.is_whitespace() || ";&|<>()".contains(letter));
    let Some(dispatcher) = words.find(|word| DISPATCHERS.contains(word)) else { return };
    if command.ends_with('&') && command.split_once(dispatcher).is_some_and(|(_, rest)| redirects_all_output(rest)) {
        return;
    }
    let Job { file, line, name, .. } = job;
    let message = format!(
        "{file}:{line}: {dispatcher} starts the tasks that are due in its minute. Each run waits for the previous one, so a long \
         task makes it lose the next minutes. If the line has no name, first write `# tenure: {name}` above it, because an edit \
         would make it a new job. End the line with `>> /dev/null 2>&1 &`, so that the run ends at once. With --keep-output, a \
         dispatcher in the background dies at its first output unless that is redirected"
    );
    out.report(&json!({ "event": "warning", "line": line, "message": message }), &message);
}

/// Whether these words redirect both stdout and stderr. `&>` does not count, because `/bin/sh` may read it as `&` and `>`.
fn redirects_all_output(words: &str) -> bool {
    let (mut has_stdout, mut has_stderr) = (false, false);
    for word in words.split_whitespace() {
        if word.starts_with("2>&1") {
            has_stderr = has_stdout;
        } else if word.starts_with("2>") {
            has_stderr = true;
        } else if word.contains('>') && !word.contains("&>") {
            has_stdout = true;
        }
    }
    has_stdout && has_stderr
}

fn next_times(job: &Job) -> Result<Vec<Timestamp>> {
    let (mut time, mut times) = (clock::unix_ms(clock::wall()) * 1_000, Vec::new());
    for _ in 0..TIMES {
        time = job.schedule.around(time)?.1;
        times.push(Timestamp::from_microsecond(time as i64).unwrap_or(Timestamp::MAX));
    }
    Ok(times)
}
