//! An alert is an entry of the history that nobody has reported yet. Nothing here reads the store or a clock.

#![cfg_attr(not(feature = "internals"), expect(unreachable_pub, reason = "`internals` exports some of this"))]

use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use super::clock::{micros, text};
use super::gaps::{Gap, GapReason};
use super::history::History;
use super::info::{RunInfo, RunResult};
use crate::base::key::Key;
use crate::record::Micros;

/// The pauses after each try but the last, if the hook fails.
pub const RETRIES: [Duration; 4] =
    [Duration::from_secs(5), Duration::from_secs(30), Duration::from_secs(180), Duration::from_secs(900)];
const MAX_TRIES: usize = RETRIES.len() + 1;
/// After so many microseconds, a hook without a result has died with its machine. It may run for a minute.
const HOOK: Micros = 75_000_000;
/// For so many microseconds, a failure is left to its own machine, whose hook may want to read local files.
const HEAD_START: Micros = 15_000_000;
/// For so many microseconds, a machine whose hook has failed leaves a further try to the others, whose hooks may work.
const OTHERS_FIRST: Micros = 15_000_000;
/// So many unfinished alerts fit into a note. Further ones wait in the history.
const MAX_OPEN: usize = 16;

/// The kind of an entry, and its place among those of that kind.
type Id = (usize, (u64, u32));
const ATTEMPT: usize = 0;
const GAP: usize = 1;
const BLOCKED: usize = 2;

/// A failed or interrupted attempt, or missed slots in a row.
#[derive(Clone, Debug)]
#[cfg_attr(not(feature = "internals"), expect(dead_code, reason = "the command passes these to its hook"))]
pub struct Alert {
    /// The attempt's slot, or the first missed one.
    pub slot: SystemTime,
    /// The number of the attempt; 0 for missed slots.
    pub attempt: u32,
    /// The number of attempts that the slot may get.
    pub attempts: u32,
    /// The cause, in words.
    pub cause: String,
    /// The attempt.
    pub run: Option<RunInfo>,
    /// A line for the log. A failed attempt has none, because its own machine has logged it.
    pub message: Option<String>,
    pub(super) id: Id,
    /// Whether `cause` names a failure of the store.
    pub(super) blames_store: bool,
}

impl Alert {
    /// All entries of the history that need a report, the oldest of each kind first. `blocked` is a run in the future.
    pub(super) fn all(key: &Key, attempts: u32, history: &History, blocked: Option<&RunInfo>) -> Vec<Self> {
        let overdue = |slot, id, cause: String| {
            let message = Some(format!("the job {key:?} is {cause}"));
            Self { slot, attempt: 0, attempts, cause, run: None, message, id, blames_store: false }
        };
        let missed = |gap: &Gap| {
            let more = if gap.last > gap.first {
                format!(" and those up to {}", text(micros(gap.last)))
            } else {
                String::new()
            };
            let cause =
                format!("overdue: the slot {}{more} did not begin in time: {}", text(micros(gap.first)), gap.cause());
            let blames_store = gap.reason == GapReason::StoreFailed;
            Self { blames_store, ..overdue(gap.first, (GAP, (micros(gap.first), 0)), cause) }
        };
        let failed = |run: &RunInfo| {
            let (RunInfo { slot, attempt, attempts, ref host, .. }, cause) = (run.clone(), run.cause()?.to_owned());
            let message =
                format!("the job {key:?} was interrupted on {host:?}, in the slot {}: {cause}", text(micros(slot)));
            let message = (run.result == RunResult::Interrupted).then_some(message);
            let id = (ATTEMPT, place(run));
            Some(Self { slot, attempt, attempts, cause, run: Some(run.clone()), message, id, blames_store: false })
        };
        let ahead = |run: &RunInfo| {
            overdue(run.slot, (BLOCKED, place(run)), "overdue: its last run had a clock that was far ahead".to_owned())
        };
        let gaps = history.gaps.iter().filter(|gap| !gap.reason.is_skipped() && gap.reason != GapReason::Various);
        let runs = history.runs.iter().chain(&history.last_failure).filter_map(failed);
        let mut all: Vec<_> = runs.chain(gaps.map(missed)).chain(blocked.map(ahead)).collect();
        all.sort_by_key(|alert| alert.id);
        all
    }

    /// The time from which a machine of that name may report it.
    fn free_at(&self, host: &str) -> Micros {
        let ended = self.run.as_ref().filter(|run| run.host != host).and_then(|run| Some(run.started + run.duration?));
        ended.map_or(0, |ended| micros(ended) + HEAD_START)
    }
}

fn place(run: &RunInfo) -> (u64, u32) {
    (run.fence.get(), run.attempt)
}

/// Which entries have been reported.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Marks {
    /// For each kind, the entries up to this place are reported, unless they are open.
    seen: [(u64, u32); 3],
    open: Vec<Open>,
}

/// An alert that no hook has reported yet.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(from = "StoredOpen", into = "StoredOpen")]
struct Open {
    id: Id,
    tries_begun: usize,
    next_try_at: Micros,
}

type StoredOpen = (Id, usize, Micros);

impl From<StoredOpen> for Open {
    fn from((id, tries_begun, next_try_at): StoredOpen) -> Self {
        Self { id, tries_begun, next_try_at }
    }
}

impl From<Open> for StoredOpen {
    fn from(open: Open) -> Self {
        (open.id, open.tries_begun, open.next_try_at)
    }
}

/// A machine that asks for an alert.
pub(super) struct Reporter {
    pub(super) host: String,
    /// Whether its latest try has failed.
    pub(super) has_failed: bool,
}

impl Reporter {
    /// The time from which it may begin the next try.
    fn may_try_at(&self, open: &Open, alert: &Alert) -> Micros {
        let delay = if self.has_failed && open.tries_begun > 0 { OTHERS_FIRST } else { 0 };
        open.next_try_at.saturating_add(delay).max(alert.free_at(&self.host))
    }
}

/// The answer to a machine that asks for an alert.
pub(super) enum Claim {
    Due(Box<Alert>),
    DueIn(Duration),
    Nothing,
}

impl Marks {
    /// The attempts before that fence and the slots up to that time count as reported.
    pub(super) fn new(fence: u64, slot: Micros) -> Self {
        Self { seen: [(fence, 0), (slot, 0), (0, 0)], open: Vec::new() }
    }

    /// Whether this attempt or an earlier one may still need a report.
    pub(super) fn lacks(&self, run: &RunInfo) -> bool {
        place(run) > self.seen[ATTEMPT] || self.open.iter().any(|open| open.id.0 == ATTEMPT)
    }

    /// Whether the alert is about an attempt without an end, and no machine has seen it yet.
    pub(super) fn is_new_interruption(&self, alert: &Alert) -> bool {
        alert.run.as_ref().is_some_and(|run| run.result == RunResult::Interrupted && place(run) > self.seen[ATTEMPT])
    }

    /// Opens the new alerts. It drops those that were open `before` the history was read, and that the history no longer has.
    pub(super) fn take_in(&mut self, alerts: &[Alert], before: &Self) {
        self.open.retain(|open| !before.open.contains(open) || alerts.iter().any(|alert| alert.id == open.id));
        for (kind, place) in alerts.iter().map(|alert| alert.id) {
            if place <= self.seen[kind] {
                continue;
            }
            if self.open.len() >= MAX_OPEN {
                let Some(tried) = self.open.iter().position(|open| open.tries_begun > 0) else { return };
                self.open.remove(tried);
            }
            self.seen[kind] = place;
            self.open.push(Open { id: (kind, place), tries_begun: 0, next_try_at: 0 });
        }
    }

    /// A mark after that time was set with a wrong clock, and would hide all gaps before it.
    pub(super) fn cut_at(&mut self, time: Micros, latest_run: Micros) {
        if self.seen[GAP].0 > time {
            self.seen[GAP].0 = latest_run;
        }
    }

    /// Of the alerts that are due, it begins a try at the one that has had the fewest.
    /// `salt` is a random number of microseconds, so that two machines never write the same note.
    pub(super) fn claim(&mut self, alerts: &[Alert], reporter: &Reporter, now: Micros, salt: Micros) -> Claim {
        self.open.retain(|open| open.tries_begun < MAX_TRIES || open.next_try_at > now);
        let alert = |open: &Open| alerts.iter().find(|alert| alert.id == open.id);
        let time = |open: &Open| alert(open).map_or(now + HOOK, |alert| reporter.may_try_at(open, alert));
        let Some(soonest) = self.open.iter().map(time).min() else { return Claim::Nothing };
        let due = self.open.iter_mut().filter(|open| time(open) <= now).min_by_key(|open| open.tries_begun);
        if let Some(open) = due
            && let Some(alert) = alert(open)
        {
            open.tries_begun += 1;
            open.next_try_at = now + HOOK + salt;
            return Claim::Due(Box::new(alert.clone()));
        }
        Claim::DueIn(Duration::from_micros(soonest.saturating_sub(now)))
    }

    /// Ends a try, which has failed at that time or has succeeded.
    pub(super) fn settle(&mut self, alert: &Alert, failed_at: Option<Micros>) {
        let Some(index) = self.open.iter().position(|open| open.id == alert.id) else { return };
        let open = &mut self.open[index];
        match (failed_at, RETRIES.get(open.tries_begun.saturating_sub(1))) {
            (Some(failed_at), Some(pause)) => open.next_try_at = failed_at + pause.as_micros() as Micros,
            _ => {
                self.open.remove(index);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::info::time;
    use crate::job::state::Record;

    /// An alert of each kind: a failed attempt, a gap at the slot 20, and a run in the future.
    fn alerts() -> Vec<Alert> {
        let failed = Record { fence: 10, attempt: 2, attempts: 3, ..Record::default() };
        let ahead = Record { fence: 30, attempt: 4, attempts: 5, ..Record::default() };
        let gap = Gap { first: time(20), last: time(20), slots: Some(1), reason: GapReason::Busy, detail: None };
        let history = History { runs: vec![RunInfo::new(failed, true)], last_failure: None, gaps: vec![gap] };
        Alert::all(&Key::new("x").unwrap(), 1, &history, Some(&RunInfo::new(ahead, true)))
    }

    #[test]
    fn marks_keep_their_stored_form() {
        let mut marks = Marks::new(7, 8);
        assert_eq!(serde_json::to_string(&marks).unwrap(), r#"{"seen":[[7,0],[8,0],[0,0]],"open":[]}"#);

        let reporter = Reporter { host: String::new(), has_failed: false };
        let now = 1_000;
        let salt = 9;
        marks.take_in(&alerts(), &Marks::default());
        marks.claim(&alerts(), &reporter, now, salt);
        let stored = concat!(
            r#"{"seen":[[10,2],[20,0],[30,4]],"#,
            r#""open":[[[0,[10,2]],1,75001009],[[1,[20,0]],0,0],[[2,[30,4]],0,0]]}"#
        );
        assert_eq!(serde_json::to_string(&marks).unwrap(), stored);
        assert_eq!(serde_json::from_str::<Marks>(stored).unwrap(), marks);
    }

    #[test]
    fn marks_with_an_unknown_kind_of_alert_can_be_read() {
        let stored = r#"{"seen":[[1,2],[3,0],[4,5]],"open":[[[9,[6,7]],1,8]]}"#;
        let marks: Marks = serde_json::from_str(stored).unwrap();
        assert_eq!(serde_json::to_string(&marks).unwrap(), stored);
    }
}
