//! The part of the board that one page shows, as JSON. `page/src/state.d.ts` has its types.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use serde_json::{Value, json};
use tenure::Holder;
use tenure::job::JobInfo;

use super::board::{Board, Hold, Lock, Picture, handle};
use super::history::WINDOW;
use super::runs::Runs;
use crate::shared::clock::{self, ms, timestamp};
use crate::shared::exit::Failure;
use crate::shared::output::brief;
use crate::shared::reader::is_troubled;
use crate::shared::view::job::{GapJson, JobJson, RunJson, latest_slot};
use crate::shared::view::lock::{kind_text, who};

/// The most rows of a list.
pub(super) const MAX_ROWS: usize = 1_000;
/// The most holders, and waiters, in a row of the overview.
const ENTRIES: usize = 3;
/// The most locks in the timeline, and the most holds of each.
const LANES: usize = 12;
const BARS: usize = 300;
/// How many of the most contended locks are shown.
const CONTENDED: usize = 6;

pub(super) enum Filter {
    /// The lock and the job of this name.
    Name(String),
    /// All that contains this text, which is in lower case.
    Search(String),
}

impl Filter {
    fn matches(&self, name: &str, details: &[&str]) -> bool {
        match self {
            Self::Name(wanted) => name == wanted,
            Self::Search(text) => {
                text.is_empty() || [name].iter().chain(details).any(|part| part.to_lowercase().contains(text))
            }
        }
    }
}

/// `None` until a read of the store has succeeded.
pub(super) fn picture(board: &Board, filter: &Filter, rows: usize) -> Option<Value> {
    let picture = board.picture.as_ref()?;
    let (all_locks, all_jobs) = (picture.locks(), picture.jobs());
    let is_overview = matches!(filter, Filter::Search(_));
    let found: Vec<&Lock> = all_locks.iter().filter(|lock| filter.matches(&lock.info.name, &[&lock.words])).collect();
    let (leaders, locks): (Vec<&Lock>, _) = found.iter().partition(|lock| is_overview && lock.leader.is_some());
    let lock_row = |lock: &&Lock| lock_json(lock, if is_overview { ENTRIES } else { rows });
    let is_found = |job: &&JobInfo| filter.matches(&job.name, &job_words(job, &board.runs));
    let jobs: Vec<&JobInfo> = all_jobs.iter().filter(is_found).collect();
    Some(json!({
        "age": ms(clock::now() - picture.at),
        "interval": ms(picture.interval),
        "window": ms(WINDOW),
        "stale": all_locks.iter().any(|lock| lock.info.stale),
        "totals": {
            "held": all_locks.iter().filter(|lock| lock.info.is_locked() && lock.leader.is_none()).count(),
            "waiters": all_locks.iter().map(|lock| lock.blocked().len()).sum::<usize>(),
            "leaders": all_locks.iter().filter(|lock| lock.leader.is_some()).count(),
            "troubled": all_jobs.iter().filter(|job| is_troubled(job)).count(),
        },
        "locks": list(&locks, rows, picture.contents.locks.as_ref().err(), lock_row),
        "leaders": list(&leaders, rows, None, lock_row),
        "jobs": list(&jobs, rows, picture.contents.jobs.as_ref().err(), |job| job_json(job, &board.runs)),
        "history": jobs.first().filter(|_| !is_overview).and_then(|job| history_json(job, &board.runs)),
        "latest_slot": jobs.first().filter(|_| !is_overview).and_then(|job| latest_slot(job)).map(timestamp),
        "timeline": timeline(board, picture, filter, &found),
        "contended": contended(board, picture, filter, &found),
    }))
}

fn list<T>(items: &[T], most: usize, error: Option<&Failure>, row: impl Fn(&T) -> Value) -> Value {
    let rows: Value = items.iter().take(most).map(row).collect();
    json!({ "total": items.len(), "rows": rows, "error": error.map(|failure| &failure.message) })
}

/// The texts of a job that a search looks through, besides its name.
fn job_words<'a>(job: &'a JobInfo, runs: &'a Runs) -> [&'a str; 7] {
    let host = job.last_run.as_ref().map(|run| run.host.as_str());
    let (failure, pause) = (runs.last_failure(job), job.paused.as_ref());
    let (cause, output) = (failure.and_then(|run| run.cause()), failure.and_then(|run| run.output.as_deref()));
    let (file, command) = job.source.as_ref().map(|source| (source.file.as_str(), source.command.as_str())).unzip();
    [file, command, host, cause, output, pause.map(|_| "paused"), pause.map(|pause| pause.reason.as_str())]
        .map(Option::unwrap_or_default)
}

fn job_json(job: &JobInfo, runs: &Runs) -> Value {
    runs.mark_as_shown(job);
    let mut row = json!(JobJson::from(job));
    // JavaScript would round a large number.
    row["fence"] = job.last_run.as_ref().map(|run| run.fence.to_string()).into();
    row["strip"] = runs.list(job).iter().rev().map(|run| json!([run.result.as_str(), run.duration.map(ms)])).collect();
    row["last_failure"] = json!(runs.last_failure(job).map(RunJson::from));
    // Only the job's own page shows the output.
    row["last_failure"].as_object_mut().map(|run| run.remove("output"));
    row
}

/// `None` until the history was read.
fn history_json(job: &JobInfo, runs: &Runs) -> Option<Value> {
    runs.mark_as_opened(job);
    let history = runs.of(job)?.history.as_ref();
    let (gaps, error) = (history.map(GapJson::all).unwrap_or_default(), history.err());
    let rows: Vec<RunJson> = runs.list(job).iter().map(RunJson::from).collect();
    let output = runs.last_failure(job).and_then(|run| run.output.as_ref());
    Some(json!({ "runs": { "total": rows.len(), "rows": rows, "error": error }, "gaps": gaps, "output": output }))
}

fn lock_json(lock: &Lock, entries: usize) -> Value {
    let Lock { info, leader, .. } = lock;
    let entry = |entry: &Holder| {
        json!({
            "handle": handle(entry),
            "who": who(entry),
            "since": entry.since.map(timestamp),
            "age": lock.age(entry).map(ms),
            "expires_in": entry.until.map(|until| ms(until.duration_since(info.read_at).unwrap_or_default())),
            // JavaScript would round a large number.
            "fence": entry.fence.map(|fence| fence.to_string()),
        })
    };
    json!({
        "name": info.name,
        // The page also shows jobs, whose slots are times.
        "kind": kind_text(info, "permits"),
        "address": leader.as_ref().and_then(|leader| leader.address.as_ref()),
        "unreadable": info.unreadable.as_deref().map(brief),
        "holders": list(&info.holders, entries, None, entry),
        "waiters": list(&info.waiters, entries, None, entry),
    })
}

/// The holds of the locks with the most waiters, and then of those that changed last. Sorted by name, so that lanes keep their place.
fn timeline(board: &Board, picture: &Picture, filter: &Filter, found: &[&Lock]) -> Value {
    let present = || found.iter().flat_map(|lock| lock.info.holders.iter().map(move |holder| (*lock, holder)));
    let ended: Vec<_> =
        board.ended.recent(picture.at).filter(|hold| filter.matches(&hold.lock, &[&hold.value.who])).collect();
    let starts = present()
        .map(|(lock, holder)| (Reverse(lock.blocked().len()), lock.age(holder).unwrap_or(WINDOW), &lock.info.name));
    let mut changes: Vec<_> =
        starts.chain(ended.iter().map(|hold| (Reverse(0), picture.at - hold.at, &hold.lock))).collect();
    changes.sort_unstable();
    let mut seen = HashSet::new();
    let names = changes.into_iter().map(|(.., name)| name).filter(|name| seen.insert(*name));
    let mut lanes: BTreeMap<&String, Vec<Value>> = names.take(LANES).map(|name| (name, Vec::new())).collect();

    let bar = |hold: &Hold, ended: Option<Duration>| json!({ "who": hold.who, "held": ms(hold.held), "ended": ended.map(ms) });
    for (lock, holder) in present() {
        if let Some(bars) = lanes.get_mut(&lock.info.name).filter(|bars| bars.len() < BARS) {
            bars.push(bar(&lock.hold(holder), None));
        }
    }
    for hold in ended {
        if let Some(bars) = lanes.get_mut(&hold.lock).filter(|bars| bars.len() < BARS) {
            bars.push(bar(&hold.value, Some(picture.at - hold.at)));
        }
    }
    lanes.into_iter().map(|(name, holds)| json!({ "name": name, "holds": holds })).collect()
}

fn contended(board: &Board, picture: &Picture, filter: &Filter, found: &[&Lock]) -> Value {
    let blocked: HashSet<&str> =
        found.iter().filter(|lock| !lock.blocked().is_empty()).map(|lock| &*lock.info.name).collect();
    let sums = board
        .waits
        .sums(picture.at)
        .into_iter()
        .filter(|(name, _)| filter.matches(name, &[]) || blocked.contains(name));
    sums.take(CONTENDED).map(|(name, waited)| json!({ "name": name, "waited": ms(waited) })).collect()
}
