//! How the CLI and the dashboard present a job: its JSON, its slots and their shared messages.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use jiff::Timestamp;
use serde::Serialize;
use tenure::Fence;
use tenure::internals::job::{Log, Schedule};
use tenure::job::{Gap, History, JobInfo, PauseInfo, RunInfo, RunResult, Source, Stopped};

use crate::shared::clock::{ms, timestamp};
use crate::shared::duration;

/// Why the stored output of an attempt can be empty.
pub(crate) const NO_OUTPUT_HINT: &str = "Its command may redirect its output, or buffer it, as Python does in a pipe \
                                         unless PYTHONUNBUFFERED=1 is set";

#[derive(Serialize)]
pub(crate) struct JobJson {
    name: String,
    schedule: String,
    last_run: Option<RunJson>,
    last_success: Option<String>,
    next_slot: Option<String>,
    spread_ms: u64,
    waiting_for: Option<String>,
    next_attempt: Option<String>,
    failed: bool,
    previous_failure: Option<String>,
    overdue: bool,
    slow: bool,
    blocked: bool,
    keeps_missing_slots: bool,
    conflicting_apps: Vec<String>,
    duplicates: Vec<String>,
    paused: Option<PauseJson>,
    retry_pending: bool,
    read_at: String,
    unreadable: Option<String>,
    source: Option<SourceJson>,
}

#[derive(Serialize)]
struct SourceJson {
    file: String,
    line: u32,
    command: String,
}

#[derive(Serialize)]
pub(crate) struct RunJson {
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
    /// The error, or the reason why the run counts as interrupted.
    cause: Option<String>,
    triggered: bool,
    rerun: bool,
    warn_after_ms: Option<u64>,
    stop_requested_by: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    output: Option<String>,
}

#[derive(Serialize)]
pub(crate) struct LogJson {
    /// Invalid UTF-8 is replaced.
    tail: String,
    printed_bytes: u64,
    omitted_bytes: u64,
    #[serde(rename = "final")]
    is_final: bool,
}

#[derive(Serialize)]
struct PauseJson {
    reason: String,
    host: String,
    since: String,
    until: Option<String>,
}

#[derive(Serialize)]
pub(crate) struct HistoryJson {
    runs: Vec<RunJson>,
    last_failure: Option<RunJson>,
    gaps: Vec<GapJson>,
    overdue_since: Option<String>,
    source: Option<SourceJson>,
}

#[derive(Serialize)]
pub(crate) struct GapJson {
    first: String,
    last: String,
    slots: Option<u64>,
    result: &'static str,
    reason: &'static str,
    /// The reason in words.
    cause: String,
    /// How many runs are newer than the gap, which gives its position in the list of runs.
    newer_runs: usize,
}

impl From<&JobInfo> for JobJson {
    fn from(job: &JobInfo) -> Self {
        Self {
            name: job.name.clone(),
            schedule: job.schedule.clone(),
            last_run: job.last_run.as_ref().map(RunJson::from),
            last_success: job.last_success.map(timestamp),
            next_slot: job.next_slot.map(timestamp),
            spread_ms: ms(job.spread),
            waiting_for: job.waiting_for.clone(),
            next_attempt: job.next_attempt.map(timestamp),
            failed: job.has_failed(),
            previous_failure: job.previous_failure.clone(),
            overdue: job.overdue,
            slow: job.is_slow(),
            blocked: job.blocked,
            keeps_missing_slots: job.keeps_missing_slots,
            conflicting_apps: job.conflicting_apps.clone(),
            duplicates: job.duplicates.clone(),
            paused: job.paused.as_ref().map(PauseJson::from),
            retry_pending: job.retry_pending,
            read_at: timestamp(job.read_at),
            unreadable: job.unreadable.clone(),
            source: job.source.as_ref().map(SourceJson::from),
        }
    }
}

impl From<&RunInfo> for RunJson {
    fn from(run: &RunInfo) -> Self {
        Self {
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
            cause: run.cause().map(str::to_owned),
            triggered: run.triggered,
            rerun: run.rerun,
            warn_after_ms: run.warn_after.map(ms),
            stop_requested_by: run.stop_requested_by.clone(),
            output: run.output.clone(),
        }
    }
}

impl From<&Log> for LogJson {
    fn from(log: &Log) -> Self {
        Self {
            tail: String::from_utf8_lossy(&log.tail).into_owned(),
            printed_bytes: log.printed,
            omitted_bytes: log.printed - log.tail.len() as u64,
            is_final: log.is_final,
        }
    }
}

impl From<&PauseInfo> for PauseJson {
    fn from(pause: &PauseInfo) -> Self {
        Self {
            reason: pause.reason.clone(),
            host: pause.host.clone(),
            since: timestamp(pause.since),
            until: pause.until.map(timestamp),
        }
    }
}

impl From<&Source> for SourceJson {
    fn from(source: &Source) -> Self {
        Self { file: source.file.clone(), line: source.line, command: source.command.clone() }
    }
}

impl HistoryJson {
    pub(crate) fn new(job: &JobInfo, history: &History) -> Self {
        Self {
            runs: history.runs.iter().map(RunJson::from).collect(),
            last_failure: history.last_failure.as_ref().map(RunJson::from),
            gaps: GapJson::all(history),
            overdue_since: overdue_since(job).map(timestamp),
            source: job.source.as_ref().map(SourceJson::from),
        }
    }
}

impl GapJson {
    pub(crate) fn all(history: &History) -> Vec<Self> {
        let json = |gap: &Gap| Self {
            first: timestamp(gap.first),
            last: timestamp(gap.last),
            slots: gap.slots,
            result: gap_result(gap),
            reason: gap.reason.as_str(),
            cause: gap.cause(),
            newer_runs: newer_runs(gap, &history.runs),
        };
        history.gaps.iter().map(json).collect()
    }
}

pub(crate) fn gap_result(gap: &Gap) -> &'static str {
    if gap.reason.is_skipped() { "skipped" } else { "missed" }
}

/// The gap's position among `runs`, which are sorted newest first.
pub(crate) fn newer_runs(gap: &Gap, runs: &[RunInfo]) -> usize {
    let time_of = |run: &RunInfo| if run.rerun { run.started } else { run.slot };
    runs.iter().take_while(|run| time_of(run) >= gap.last).count()
}

/// Parses a slot as the history prints it.
pub(crate) fn parse_slot(text: &str) -> Result<SystemTime, String> {
    let advice = "Write it as in `tenure jobs history`, such as 2026-03-29T00:30:00Z, or with an offset such as +01:00";
    let time = text.trim().parse::<Timestamp>().ok().and_then(|time| SystemTime::try_from(time).ok());
    time.ok_or_else(|| format!("this is not an exact time. {advice}"))
}

/// The first slot that an overdue job hasn't started.
pub(crate) fn overdue_since(job: &JobInfo) -> Option<SystemTime> {
    if job.overdue && !job.blocked { job.next_slot } else { None }
}

/// Whether `run` is a failed attempt at the job's latest slot, with more attempts to come.
pub(crate) fn has_attempts_left(job: &JobInfo, run: &RunInfo) -> bool {
    Some(run.slot) == latest_slot(job) && run.cause().is_some() && run.attempt < run.attempts
}

/// When the next attempt is due, unless a pause holds it back or a retry skips its delay.
pub(crate) fn planned_attempt(job: &JobInfo) -> Option<SystemTime> {
    job.next_attempt.filter(|_| job.paused.is_none() && !job.retry_pending)
}

/// Describes the attempt that has started or may start soon, now that attempt `ended` no longer holds the lock.
pub(crate) fn what_follows(job: &JobInfo, ended: Option<Fence>) -> Option<String> {
    let run = job.last_run.as_ref()?;
    if run.result == RunResult::Running && Some(run.fence) != ended {
        let which = if run.attempt > 1 { format!("Attempt {}", run.attempt) } else { "The next slot".to_owned() };
        return Some(format!("{which} has already started on {}", run.host));
    }

    if let Some(wait) = planned_attempt(job).and_then(|due| due.duration_since(job.read_at).ok()) {
        return Some(format!("Attempt {} of {} is due in {}", run.attempt + 1, run.attempts, duration::text(wait)));
    }

    let next = if job.next_slot.is_some_and(|slot| slot + job.spread <= job.read_at) && job.waiting_for.is_none() {
        "The next slot is already due, and may start".to_owned()
    } else if has_attempts_left(job, run) {
        format!("Attempt {} of {} may start", run.attempt + 1, run.attempts)
    } else if job.retry_pending {
        "A retry is pending, and may start".to_owned()
    } else {
        return None;
    };
    Some(match job.paused {
        Some(_) => format!("{next} once the job is resumed"),
        None => format!("{next} at any moment"),
    })
}

/// Returns the outcome's name in JSON, and a sentence about it. `latest` is the attempt to name if none was running.
pub(crate) fn describe_stop(name: &str, outcome: &Stopped, latest: Option<&RunInfo>) -> (&'static str, String) {
    let ending = |run: &RunInfo| run.cause().unwrap_or(run.result.as_str()).to_owned();
    let attempt = |run: &RunInfo| format!("attempt {} of {name} on {}", run.attempt, run.host);
    match outcome {
        Stopped::Stopped(run) => {
            ("stopped", format!("{} has ended: {}. Its slot gets no further attempt", attempt(run), ending(run)))
        }
        Stopped::Cancelled(run) => {
            let text = format!(
                "{} didn't return in time and was cancelled, so its threads or tasks may still be running. Its slot gets no \
                 further attempt. To stop cleanly, have the job's code return when `Run::stopping` completes",
                attempt(run)
            );
            ("cancelled", text)
        }
        Stopped::EndedFirst(run) => {
            ("ended-first", format!("{} ended before it could be stopped: {}", attempt(run), ending(run)))
        }
        Stopped::BetweenAttempts(run) => {
            ("between-attempts", format!("{} has ended ({}), but its slot is not finished", attempt(run), ending(run)))
        }
        Stopped::OtherAttempt(run) => {
            ("other-attempt", format!("{} has the fence {}, so it was left running", attempt(run), run.fence))
        }
        Stopped::LockLost(run) => {
            ("lock-lost", format!("{} has lost its lock, and may still be running: {}", attempt(run), ending(run)))
        }
        _ => {
            let failure = latest.and_then(RunInfo::cause).map(|cause| format!(". Its latest attempt failed: {cause}"));
            ("not-running", format!("{name} is not running, so nothing was stopped{}", failure.unwrap_or_default()))
        }
    }
}

/// `crontab:4: manage.py clearsessions`.
pub(crate) fn source_text(job: &JobInfo) -> Option<String> {
    job.source.as_ref().map(|source| format!("{}:{}: {}", source.file, source.line, source.command))
}

/// The slot that a retry would run now, or `None` if the stored schedule can't be parsed.
///
/// The last run alone doesn't tell: the job may never have run, or may have skipped slots since.
pub(crate) fn latest_slot(job: &JobInfo) -> Option<SystemTime> {
    let schedule = parse_stored_schedule(&job.schedule)?;
    let now_micros = job.read_at.duration_since(UNIX_EPOCH).ok()?.as_micros() as u64;
    let (slot_micros, _next_slot) = schedule.around(now_micros).ok()?;
    let scheduled_slot = UNIX_EPOCH + Duration::from_micros(slot_micros);

    match &job.last_run {
        // The last run's slot wins if it's later, as when its machine had a fast clock or a different schedule.
        // Triggered runs are outside the schedule, so they don't count.
        Some(run) if !run.triggered => Some(scheduled_slot.max(run.slot)),
        _ => Some(scheduled_slot),
    }
}

/// The first slot after `time`, or `None` if the stored schedule can't be parsed.
pub(crate) fn slot_after(job: &JobInfo, time: SystemTime) -> Option<SystemTime> {
    let schedule = parse_stored_schedule(&job.schedule)?;
    let micros = time.duration_since(UNIX_EPOCH).ok()?.as_micros() as u64;
    let (_latest_slot, next_slot) = schedule.around(micros).ok()?;
    Some(UNIX_EPOCH + Duration::from_micros(next_slot))
}

/// Parses text such as `every 1h` or `30 1 * * * in Europe/Berlin`.
fn parse_stored_schedule(stored: &str) -> Option<Schedule> {
    let (when, zone) = stored.rsplit_once(" in ").unwrap_or((stored, "UTC"));
    // As a cron expression, a period is written `@every 1h`.
    let expression = if when.starts_with("every ") { format!("@{when}") } else { when.to_owned() };
    let schedule = Schedule::cron(&expression, Some(zone)).ok()?;
    // Only trust the result if it round-trips.
    (schedule.to_string() == stored).then_some(schedule)
}
