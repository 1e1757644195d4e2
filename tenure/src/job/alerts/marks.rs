//! The note that tracks which [alerts](super::alert) have been reported, and when to retry the rest.
//!
//! These *marks* record the latest entry of each kind that any machine has *seen*, and list the *open* alerts, which
//! have been seen but not yet reported. Nothing here reads the store or a clock.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::alert::{Alert, Id, Kind, Position};
use super::recipient::REPORT_LIMIT;
use crate::base::env::Env;
use crate::job::stored::info::{RunInfo, RunResult};
use crate::job::time::clock::micros;
use crate::record::Micros;

/// The delays between tries of a failing hook.
pub const RETRIES: [Duration; 4] =
    [Duration::from_secs(5), Duration::from_secs(30), Duration::from_secs(180), Duration::from_secs(900)];
const MAX_TRIES: usize = RETRIES.len() + 1;
/// If a try has no result after this long, we assume that its machine has died.
pub(super) const LONGEST_TRY: Micros = REPORT_LIMIT.as_micros() as Micros + 15_000_000;
/// How long a failure is reserved for the machine it happened on, whose hook may want to read local files.
const HEAD_START: Micros = 15_000_000;
/// How long a machine whose hook failed leaves the retry to the others, whose hooks may work.
pub(super) const OTHERS_FIRST: Micros = 15_000_000;
/// How many open alerts fit in a note. The rest wait in the history.
const MAX_OPEN: usize = 16;
/// The delay after a failed read of the history.
pub(super) const PAUSE_AFTER_ERROR: Duration = Duration::from_secs(10);

/// Returns up to a second of jitter, which a claim adds to its expiry so that no two machines write the same note.
pub(super) fn random_delay(env: &Env) -> Micros {
    env.random_bits() as Micros % 1_000_000
}

/// Tracks which history entries have been reported: all that were seen and are no longer open.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(in crate::job) struct Marks {
    seen: Seen,
    open: Vec<Open>,
    /// The latest slow attempt that a machine has seen. Releases up to 0.1.10 couldn't read a fourth entry in `seen`.
    /// They drop this field, which can repeat an alert.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    slow: Option<Position>,
}

impl Marks {
    /// Treats attempts before `fence`, and slots up to `slot`, as reported.
    pub(super) fn new(fence: u64, slot: Micros) -> Self {
        let seen =
            Seen { attempt: Position::before_fence(fence), gap: Position::of_slot(slot), blocked: Position::default() };
        Self { seen, open: Vec::new(), slow: None }
    }

    /// Whether this attempt or an earlier one may still need a report.
    pub(super) fn may_lack_report(&self, run: &RunInfo) -> bool {
        self.is_new(run) || self.open.iter().any(|open| open.is_of_kind(Kind::Attempt))
    }

    /// Whether the alert is about an attempt without an end, and no machine has seen it yet.
    pub(super) fn is_new_interruption(&self, alert: &Alert) -> bool {
        alert.run.as_ref().is_some_and(|run| run.result == RunResult::Interrupted && self.is_new(run))
    }

    pub(super) fn is_new(&self, run: &RunInfo) -> bool {
        Position::of_run(run) > self.seen.attempt
    }

    /// Rewinds the gap mark to `slot` if it's beyond `horizon`. Such a mark comes from a machine with a wrong clock,
    /// and would hide every gap before it.
    pub(super) fn reset_future_gap(&mut self, horizon: Micros, slot: Micros) {
        if self.seen.gap.fence_or_slot > horizon {
            self.seen.gap.fence_or_slot = slot;
        }
    }

    /// Drops open alerts that are no longer among the history's `alerts`. `before` holds the marks from before the
    /// history was read: any alert that another machine has opened or tried since then is kept.
    ///
    /// So is an alert about the `running` attempt, which is missing from `alerts` if this machine has no `warn_after`.
    pub(super) fn drop_vanished(&mut self, alerts: &[Alert], running: Option<Position>, before: &Self) {
        let is_still_slow = |open: &Open| open.is_of_kind(Kind::Slow) && Some(open.position) == running;
        let has_vanished =
            |open: &Open| before.open.contains(open) && open.find_in(alerts).is_none() && !is_still_slow(open);
        self.open.retain(|open| !has_vanished(open));
    }

    /// Opens the alerts that no machine has seen yet.
    pub(super) fn open_new(&mut self, alerts: &[Alert]) {
        for alert in alerts {
            let Id { kind, position } = alert.id;
            let latest_seen = match kind {
                Kind::Attempt => &mut self.seen.attempt,
                Kind::Gap => &mut self.seen.gap,
                Kind::Blocked => &mut self.seen.blocked,
                Kind::Slow => self.slow.get_or_insert_default(),
            };
            if position <= *latest_seen {
                continue;
            }

            if alert.is_silent {
                *latest_seen = position;
                continue;
            }

            if self.open.len() >= MAX_OPEN {
                // Make room by evicting an alert that has been tried. If there's none, new alerts wait in the history.
                let Some(tried) = self.open.iter().position(|open| open.tries_begun > 0) else { return };
                self.open.remove(tried);
            }

            *latest_seen = position;
            let at_once = 0;
            self.open.push(Open { kind: kind as usize, position, tries_begun: 0, next_try_at: at_once });
        }
    }

    /// Starts a try for the due alert with the fewest tries so far. `alerts` come from the history.
    ///
    /// Two machines may claim an alert at the same moment, and each believes it has won if the stored note equals the
    /// one it wrote. Adding `random_delay` to `next_try_at` makes their notes differ, so only one of them reports it.
    pub(super) fn claim(&mut self, alerts: &[Alert], reporter: &Reporter, now: Micros, random_delay: Micros) -> Claim {
        // An alert stays open while it has tries left, or while its last try may still run. During a try, `next_try_at`
        // is the time at which that try counts as dead.
        self.open.retain(|open| open.tries_begun < MAX_TRIES || open.next_try_at > now);

        let due_at = |open: &Open| match open.find_in(alerts) {
            Some(alert) => reporter.may_try_at(open, alert),
            // This alert isn't in the history that we read, so check again later.
            None => now + LONGEST_TRY,
        };
        let due_alerts = self.open.iter_mut().filter(|open| due_at(open) <= now);
        let least_tried = due_alerts.min_by_key(|open| open.tries_begun);
        if let Some(open) = least_tried
            && let Some(alert) = open.find_in(alerts)
        {
            open.tries_begun += 1;
            // This keeps other machines off the alert while our try runs. `settle` sets the real time if the try fails.
            open.next_try_at = now + LONGEST_TRY + random_delay;
            return Claim::Due(Box::new(alert.clone()));
        }

        let soonest = self.open.iter().map(due_at).min();
        match soonest {
            Some(time) => Claim::DueIn(Duration::from_micros(time.saturating_sub(now))),
            None => Claim::Nothing,
        }
    }

    /// Ends a try. The alert only stays open if the try failed and wasn't the last.
    pub(super) fn settle(&mut self, alert: &Alert, end: TryEnd) {
        let Some(index) = self.open.iter().position(|open| open.is_about(alert)) else { return };
        let open = &mut self.open[index];
        // The last try has no pause in `RETRIES`.
        let index_of_try = open.tries_begun.saturating_sub(1);
        if let TryEnd::FailedAt(failed_at) = end
            && let Some(pause) = RETRIES.get(index_of_try)
        {
            open.next_try_at = failed_at + pause.as_micros() as Micros;
        } else {
            self.open.remove(index);
        }
    }
}

/// For each [`Kind`] but the last, the position of the latest entry that a machine has seen.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(from = "StoredSeen", into = "StoredSeen")]
struct Seen {
    attempt: Position,
    gap: Position,
    blocked: Position,
}

type StoredSeen = [Position; 3];

impl From<StoredSeen> for Seen {
    fn from([attempt, gap, blocked]: StoredSeen) -> Self {
        Self { attempt, gap, blocked }
    }
}

impl From<Seen> for StoredSeen {
    fn from(seen: Seen) -> Self {
        [seen.attempt, seen.gap, seen.blocked]
    }
}

/// An alert that no hook has reported yet.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(from = "StoredOpen", into = "StoredOpen")]
struct Open {
    /// The number of its [`Kind`]. It stays a number, so that an unknown kind does not make the note unreadable.
    kind: usize,
    position: Position,
    tries_begun: usize,
    next_try_at: Micros,
}

impl Open {
    fn is_of_kind(&self, kind: Kind) -> bool {
        self.kind == kind as usize
    }

    fn is_about(&self, alert: &Alert) -> bool {
        self.is_of_kind(alert.id.kind) && self.position == alert.id.position
    }

    fn find_in<'a>(&self, alerts: &'a [Alert]) -> Option<&'a Alert> {
        alerts.iter().find(|alert| self.is_about(alert) && !alert.is_silent)
    }
}

type StoredOpen = ((usize, Position), usize, Micros);

impl From<StoredOpen> for Open {
    fn from(((kind, position), tries_begun, next_try_at): StoredOpen) -> Self {
        Self { kind, position, tries_begun, next_try_at }
    }
}

impl From<Open> for StoredOpen {
    fn from(open: Open) -> Self {
        ((open.kind, open.position), open.tries_begun, open.next_try_at)
    }
}

/// A machine that wants to claim an alert.
pub(super) struct Reporter {
    pub(super) host: String,
    /// Whether its latest try has failed.
    pub(super) has_failed: bool,
}

impl Reporter {
    /// Returns when this machine may start the next try, which is after the stored time if others get to go first.
    fn may_try_at(&self, open: &Open, alert: &Alert) -> Micros {
        let mut time = open.next_try_at;
        if self.has_failed && open.tries_begun > 0 {
            time = time.saturating_add(OTHERS_FIRST);
        }

        // An attempt without a duration was interrupted. Its machine may be dead, and gets no head start.
        if let Some(run) = &alert.run
            && run.host != self.host
            && let Some(duration) = run.duration
        {
            let ended = micros(run.started + duration);
            time = time.max(ended.saturating_add(HEAD_START));
        }
        time
    }
}

/// The result of trying to claim an alert.
pub(super) enum Claim {
    Due(Box<Alert>),
    /// Try again after this long.
    DueIn(Duration),
    Nothing,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum TryEnd {
    Succeeded,
    FailedAt(Micros),
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::key::Key;
    use crate::client::info::to_system_time;
    use crate::job::stored::gaps::{Gap, GapReason};
    use crate::job::stored::history::History;
    use crate::job::stored::run_record::RunRecord;

    /// An alert of each kind: an interrupted attempt, a gap at slot 20, and a run in the future.
    fn alerts() -> Vec<Alert> {
        let interrupted = RunInfo::of_past(RunRecord { fence: 10, attempt: 2, ..RunRecord::default() });
        let ahead = RunInfo::of_past(RunRecord { fence: 30, attempt: 4, ..RunRecord::default() });
        let gap = Gap {
            first: to_system_time(20),
            last: to_system_time(20),
            slots: Some(1),
            reason: GapReason::Busy,
            detail: None,
        };
        let history = History { runs: vec![interrupted], last_failure: None, gaps: vec![gap] };
        Alert::all(&Key::new("x").unwrap(), 1, &history, Some(&ahead))
    }

    #[test]
    fn marks_keep_their_stored_form() {
        let mut marks = Marks::new(7, 8);
        assert_eq!(serde_json::to_string(&marks).unwrap(), r#"{"seen":[[7,0],[8,0],[0,0]],"open":[]}"#);

        let reporter = Reporter { host: String::new(), has_failed: false };
        let now = 1_000;
        let random_delay = 9;
        marks.open_new(&alerts());
        marks.claim(&alerts(), &reporter, now, random_delay);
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

    #[test]
    fn a_damaged_end_of_a_run_does_not_overflow() {
        let mut alert = alerts().remove(0);
        alert.run.as_mut().unwrap().duration = Some(Duration::from_micros(Micros::MAX));
        let open = Open { kind: 0, position: Position::default(), tries_begun: 0, next_try_at: 0 };

        let reporter = Reporter { host: "another".to_owned(), has_failed: false };
        assert_eq!(reporter.may_try_at(&open, &alert), Micros::MAX);
    }
}
