//! Renders one page's part of the board as JSON. The types are in `page/src/state.d.ts`.
//!
//! A page is either the overview, which a search may narrow, or the page of one lock or job. The timeline is a chart
//! with one row for each lock, called a lane, and one bar for each hold.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use serde_json::{Value, json};
use tenure::Holder;
use tenure::job::{JobInfo, RunInfo};

use super::board::{Board, Hold, Lock, Picture, handle, kind};
use super::history::{Entry, WINDOW};
use super::lines;
use super::runs::{RunOutput, Runs};
use crate::shared::clock::{self, ms, timestamp};
use crate::shared::exit::Failure;
use crate::shared::output::truncate_if_long;
use crate::shared::reader::is_troubled;
use crate::shared::view::job::{GapJson, JobJson, RunJson, latest_slot, overdue_since};
use crate::shared::view::lock::describe_holder;
use crate::shared::view::machine::{Crontab, Machine, MachineJson};

pub(super) const MAX_ROWS: usize = 1_000;
/// The maximum number of holders, and of waiters, per overview row.
const ENTRIES_IN_OVERVIEW: usize = 3;
const MAX_LANES: usize = 12;
const MAX_BARS_PER_LANE: usize = 300;
/// How many of the most contended locks are shown.
const CONTENDED: usize = 6;
/// A slot is late if no machine has started it after this time.
const LATE_AFTER: Duration = Duration::from_secs(5);

pub(super) enum Filter {
    /// The lock and the job with this exact name.
    Name(String),
    /// Everything that contains this lowercase text.
    Search(String),
}

impl Filter {
    /// A search covers `details` as well as the name.
    fn matches(&self, name: &str, details: &[&str]) -> bool {
        match self {
            Self::Name(wanted) => name == wanted,
            Self::Search(text) if text.is_empty() => true,
            Self::Search(text) => {
                let has_text = |part: &str| part.to_lowercase().contains(text);
                has_text(name) || details.iter().any(|detail| has_text(detail))
            }
        }
    }

    fn matches_job(&self, job: &JobInfo, runs: &Runs) -> bool {
        if self.matches(&job.name, &job_words(job, runs)) {
            return true;
        }

        // Checked last, because it's too expensive to do for every job on every request.
        let output = runs.last_failure(job).and_then(|failure| failure.output.as_deref());
        let is_search = matches!(self, Self::Search(_));
        is_search && output.is_some_and(|output| self.matches(&job.name, &[&lines::plain_text(output)]))
    }

    /// Only the overview lists machines.
    fn matches_machine(&self, machine: &Machine) -> bool {
        matches!(self, Self::Search(_)) && self.matches(&machine.info.host, &machine_words(machine))
    }
}

/// The data for the overview, or for a single lock or job. `None` until a read has succeeded.
///
/// Also marks the visible jobs on the board, so their histories are read first.
pub(super) fn picture(board: &Board, filter: &Filter, max_rows: usize) -> Option<Value> {
    let picture = board.picture.as_ref()?;
    let all_locks = picture.locks();
    let all_jobs = picture.jobs();
    let is_overview = matches!(filter, Filter::Search(_));

    let found: Vec<&Lock> = all_locks.iter().filter(|lock| filter.matches(&lock.info.name, &[&lock.words])).collect();
    let (leaders, locks): (Vec<&Lock>, Vec<&Lock>) =
        found.iter().partition(|lock| is_overview && lock.leader.is_some());
    let entries_per_lock = if is_overview { ENTRIES_IN_OVERVIEW } else { max_rows };
    let lock_row = |lock: &&Lock| lock_json(lock, entries_per_lock);

    let jobs: Vec<&JobInfo> = all_jobs.iter().filter(|job| filter.matches_job(job, &board.runs)).collect();
    // A name filter matches at most one job.
    let opened_job = if is_overview { None } else { jobs.first().copied() };
    for job in jobs.iter().take(max_rows) {
        board.runs.mark_as_shown(job);
    }
    if let Some(job) = opened_job {
        board.runs.mark_as_opened(job);
    }

    let all_machines = picture.contents.machines.as_deref().unwrap_or_default();
    let machines: Vec<&Machine> = all_machines.iter().filter(|machine| filter.matches_machine(machine)).collect();

    let machines_error = picture.contents.machines.as_ref().err();
    let locks_error = picture.contents.locks.as_ref().err();
    let jobs_error = picture.contents.jobs.as_ref().err();
    Some(json!({
        "age": ms(clock::now() - picture.at),
        "interval": ms(picture.interval),
        "window": ms(WINDOW),
        // Nothing is sampled while no browser is polling.
        "sampled": ms(board.sampled.recent(picture.at).map(|entry| entry.value).sum::<Duration>().min(WINDOW)),
        // The locks may come from a lagging replica.
        "stale": all_locks.iter().any(|lock| lock.info.stale),
        "totals": {
            "held": all_locks.iter().filter(|lock| lock.info.is_locked() && lock.leader.is_none()).count(),
            "waiters": all_locks.iter().map(|lock| lock.blocked_waiters().len()).sum::<usize>(),
            "leaders": all_locks.iter().filter(|lock| lock.leader.is_some()).count(),
            "troubled": all_jobs.iter().filter(|job| is_troubled(job)).count(),
        },
        "locks": list_or_error(&locks, max_rows, locks_error, lock_row),
        "leaders": list(&leaders, max_rows, lock_row),
        "jobs": list_or_error(&jobs, max_rows, jobs_error, |job| job_json(job, &board.runs)),
        "machines": list_or_error(&machines, max_rows, machines_error, |machine| json!(MachineJson::from(*machine))),
        "troubled_machines": all_machines.iter().filter(|machine| machine.is_troubled()).count(),
        "history": opened_job.and_then(|job| history_json(job, &board.runs)),
        // A retry from the job's page would run this slot.
        "latest_slot": opened_job.and_then(latest_slot).map(timestamp),
        "timeline": timeline(board, picture, filter, &found),
        "contended": contended(board, picture, filter, &found),
    }))
}

fn list<T>(items: &[T], most: usize, row: impl Fn(&T) -> Value) -> Value {
    list_or_error(items, most, None, row)
}

/// `error` is why the store couldn't list the items.
fn list_or_error<T>(items: &[T], most: usize, error: Option<&Failure>, row: impl Fn(&T) -> Value) -> Value {
    let rows: Value = items.iter().take(most).map(row).collect();
    json!({ "total": items.len(), "rows": rows, "error": error.map(|failure| &failure.message) })
}

/// A job's searchable text, in addition to its name and output.
fn job_words<'a>(job: &'a JobInfo, runs: &'a Runs) -> Vec<&'a str> {
    let mut words = state_words(job);
    words.push(job.schedule.as_str());
    words.extend(job.conflicting_apps.iter().chain(&job.duplicates).chain(&job.unreadable).map(String::as_str));
    if let Some(source) = &job.source {
        words.push(source.file.as_str());
        words.push(source.command.as_str());
    }
    if let Some(run) = &job.last_run {
        words.push(run.host.as_str());
        words.extend(run.triggered.then_some(if run.rerun { "rerun" } else { "triggered" }));
        if let Some(requester) = &run.stop_requested_by {
            words.extend(["stop requested by", requester]);
        }
    }
    words.extend(runs.last_failure(job).and_then(RunInfo::cause));
    if let Some(pause) = &job.paused {
        words.push(pause.reason.as_str());
    }
    words
}

/// The dashboard's labels for the job's state.
fn state_words(job: &JobInfo) -> Vec<&'static str> {
    let states = [
        ("failed", job.has_failed()),
        ("overdue", job.overdue),
        ("late", is_late(job)),
        ("waiting", job.waiting_for.is_some()),
        ("blocked", job.blocked),
        ("slow", job.is_slow()),
        ("paused", job.paused.is_some()),
        ("missing slots", job.keeps_missing_slots),
        ("name conflict", !job.conflicting_apps.is_empty() || !job.duplicates.is_empty()),
        ("retry pending", job.retry_pending),
        ("unreadable", job.unreadable.is_some()),
    ];
    let result = job.last_run.as_ref().map_or("not run yet", |run| run.result.as_str());
    states.into_iter().filter_map(|(word, applies)| applies.then_some(word)).chain([result]).collect()
}

fn is_late(job: &JobInfo) -> bool {
    if job.paused.is_some() || (job.waiting_for.is_some() && !job.overdue) {
        return false;
    }
    let Some(slot) = job.next_slot else { return false };
    let is_long_due = job.read_at.duration_since(slot + job.spread).is_ok_and(|delay| delay > LATE_AFTER);
    is_long_due || overdue_since(job).is_some()
}

/// A machine's searchable text, in addition to its host name.
fn machine_words(Machine { info, crontab }: &Machine) -> Vec<&str> {
    let mut words = vec![info.state.as_str(), &info.file, &info.crontab_digest, &info.version];
    words.extend(info.app.as_deref());
    words.extend(info.tags.iter().chain(&info.running).map(String::as_str));
    words.extend(match crontab {
        Crontab::Usual => None,
        Crontab::Outnumbered => Some("crontab differs"),
        Crontab::Tied => Some("crontabs disagree"),
    });
    words.extend(info.ephemeral.then_some("ephemeral"));
    words
}

fn job_json(job: &JobInfo, runs: &Runs) -> Value {
    let mut row = json!(JobJson::from(job));
    // A string, because JavaScript would round a large number.
    row["fence"] = json!(job.last_run.as_ref().map(|run| run.fence.to_string()));
    row["late"] = json!(is_late(job));
    let runs_oldest_first = runs.list(job).iter().rev();
    // The strip is a small chart of the recent runs.
    row["strip"] = runs_oldest_first.map(|run| json!([run.result.as_str(), run.duration.map(ms)])).collect();

    row["last_failure"] = json!(runs.last_failure(job).map(RunJson::from));
    if let Some(failure) = row["last_failure"].as_object_mut() {
        // Only the job's own page shows the output.
        failure.remove("output");
    }
    row
}

/// The history for a job's own page, or `None` until it's been read.
fn history_json(job: &JobInfo, runs: &Runs) -> Option<Value> {
    let entry = runs.of(job)?;
    let history = &entry.history;
    let gaps = history.as_ref().map(GapJson::all).unwrap_or_default();
    let error = history.as_ref().err();
    let rows: Vec<RunJson> = runs.list(job).iter().map(RunJson::from).collect();
    let last_failure = history.as_ref().ok().and_then(|history| history.last_failure.as_ref());
    let outputs = entry.outputs.as_ref().filter(|_| error.is_none());
    let outputs = outputs.map(|outputs| Value::from_iter(outputs.iter().map(|one| output_json(one, last_failure))));
    Some(json!({
        "read_at": timestamp(entry.read_at),
        "runs": { "total": rows.len(), "rows": rows, "error": error },
        "gaps": gaps,
        "outputs": outputs,
    }))
}

/// A run with its stored output. Without `--keep-output=all`, the history may still have the end of the `last_failure`.
fn output_json(RunOutput { run, log, lacks_option }: &RunOutput, last_failure: Option<&RunInfo>) -> Value {
    let failure = last_failure.filter(|failure| failure.fence == run.fence);
    let excerpt = failure.and_then(|failure| failure.output.as_deref());
    let log = match (log, excerpt) {
        (Some(log), _) => {
            json!({ "kind": if log.is_final { "final" } else { "partial" }, "lines": lines::split(&log.tail, log.printed) })
        }
        (None, Some(text)) => json!({ "kind": "excerpt", "lines": lines::split(text.as_bytes(), text.len() as u64) }),
        (None, None) => Value::Null,
    };
    json!({
        "fence": run.fence.to_string(),
        "run": RunJson::from(run),
        "is_latest_failure": failure.is_some(),
        "log": log,
        "lacks_option": lacks_option,
    })
}

fn lock_json(lock: &Lock, max_entries: usize) -> Value {
    let Lock { info, leader, .. } = lock;
    let entry_json = |entry: &Holder| {
        json!({
            // The holder's real ID would be enough to release its lock.
            "handle": handle(entry),
            "who": describe_holder(entry),
            "since": entry.since.map(timestamp),
            "age": lock.age(entry).map(ms),
            "expires_in": entry.until.map(|until| ms(until.duration_since(info.read_at).unwrap_or_default())),
            // A string, because JavaScript would round a large number.
            "fence": entry.fence.map(|fence| fence.to_string()),
        })
    };

    json!({
        "name": info.name,
        "kind": kind(info),
        "address": leader.as_ref().and_then(|leader| leader.address.as_ref()),
        "unreadable": info.unreadable.as_deref().map(truncate_if_long),
        "holders": list(&info.holders, max_entries, entry_json),
        "waiters": list(&info.waiters, max_entries, entry_json),
    })
}

/// The timeline's lanes, with a bar for each current or recent hold. `found` are the locks that match `filter`.
///
/// Lanes are sorted by name, so they don't move between refreshes.
fn timeline(board: &Board, picture: &Picture, filter: &Filter, found: &[&Lock]) -> Value {
    let recent = board.ended.recent(picture.at);
    let ended: Vec<&Entry<Hold>> = recent.filter(|entry| filter.matches(&entry.lock, &[&entry.value.who])).collect();
    let names = lane_names(picture, found, &ended);
    let mut lanes: BTreeMap<&str, Vec<Value>> = names.into_iter().map(|name| (name, Vec::new())).collect();

    for lock in found {
        let Some(bars) = lanes.get_mut(lock.info.name.as_str()) else { continue };
        for holder in &lock.info.holders {
            if bars.len() < MAX_BARS_PER_LANE {
                let hold = lock.hold(holder);
                bars.push(json!({ "who": hold.who, "held": ms(hold.held), "ended": null }));
            }
        }
    }
    for entry in ended {
        let Some(bars) = lanes.get_mut(entry.lock.as_str()) else { continue };
        if bars.len() < MAX_BARS_PER_LANE {
            let hold = &entry.value;
            let ended_ago = picture.at - entry.at;
            bars.push(json!({ "who": hold.who, "held": ms(hold.held), "ended": ms(ended_ago) }));
        }
    }

    lanes.into_iter().map(|(name, holds)| json!({ "name": name, "holds": holds })).collect()
}

/// The start of a current hold, or the end of a recent one. Sorts by most waiters, then by most recent.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct HoldChange<'a> {
    /// Zero for an ended hold.
    waiters: Reverse<usize>,
    ago: Duration,
    lock: &'a str,
}

/// The locks that the timeline shows: those with the most waiters, and then those that changed last.
fn lane_names<'a>(picture: &Picture, found: &[&'a Lock], ended: &[&'a Entry<Hold>]) -> HashSet<&'a str> {
    let mut changes = Vec::new();
    for lock in found {
        for holder in &lock.info.holders {
            // Treat an unknown start time as old.
            let ago = lock.age(holder).unwrap_or(WINDOW);
            changes.push(HoldChange { waiters: Reverse(lock.blocked_waiters().len()), ago, lock: &lock.info.name });
        }
    }
    for hold in ended {
        let ended_ago = picture.at - hold.at;
        changes.push(HoldChange { waiters: Reverse(0), ago: ended_ago, lock: &hold.lock });
    }
    changes.sort_unstable();

    // A lock can appear more than once.
    let mut names = HashSet::new();
    for change in changes {
        names.insert(change.lock);
        if names.len() == MAX_LANES {
            break;
        }
    }
    names
}

/// The locks with the longest recent total wait. `found` are the locks that match `filter`.
fn contended(board: &Board, picture: &Picture, filter: &Filter, found: &[&Lock]) -> Value {
    // `board.waits` only has lock names, but a search also matches holders and waiters, so include the `found` locks.
    let found_with_waiters: HashSet<&str> =
        found.iter().filter(|lock| !lock.blocked_waiters().is_empty()).map(|lock| lock.info.name.as_str()).collect();
    let is_shown = |name: &str| filter.matches(name, &[]) || found_with_waiters.contains(name);

    let sums = board.waits.sums(picture.at);
    let shown = sums.into_iter().filter(|(name, _)| is_shown(name)).take(CONTENDED);
    shown.map(|(name, waited)| json!({ "name": name, "waited": ms(waited) })).collect()
}
