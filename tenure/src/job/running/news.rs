//! Decides when a scheduler has its job's history checked for alerts.
//!
//! A check costs up to seven requests, and most runs need none: they start on time and succeed.

use std::time::Duration;

use crate::base::env::Moment;
use crate::job::alerts::Alerts;
use crate::job::stored::run_record::{Kind, RunRecord};
use crate::job::stored::state::State;
use crate::job::time::clock::Clock;

/// The minimum interval between checks. A job with a short period changes constantly.
const SHORTEST_PAUSE: Duration = Duration::from_secs(30);
/// A job that changes is checked at least this often, because something can come and go between two of our reads.
const LONGEST_PAUSE: Duration = Duration::from_secs(600);
/// An attempt that is this young has hardly had time to die, and the next read sees it again.
const JUST_STARTED: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct News {
    /// The state at the previous read.
    previous: Option<State>,
    checked_at: Option<Moment>,
    pub(super) is_check_due: bool,
}

impl News {
    /// Call this after each read of the job.
    pub(super) fn look_at(&mut self, state: &State, clock: &Clock, alerts: &Alerts) {
        let since_check = self.checked_at.map_or(Duration::MAX, |checked_at| clock.moment() - checked_at);
        let previous = self.previous.replace(state.clone());
        self.is_check_due |= previous.is_none_or(|previous| {
            // A run without a recorded end is either still running or has died.
            let may_have_died =
                state.run.as_ref().is_some_and(|run| !run.has_ended() && clock.since(run.started) > JUST_STARTED);
            let has_changed = previous.version() != state.version();
            let matters = !is_routine(&previous, state) || alerts.has_open_incident() || since_check > LONGEST_PAUSE;
            may_have_died || (has_changed && matters)
        });

        if self.is_check_due && since_check >= SHORTEST_PAUSE {
            self.is_check_due = false;
            self.checked_at = Some(clock.moment());
            alerts.look_again();
        }
    }
}

/// Whether nothing has happened between the two states, except that the expected slot has started on time, and has
/// neither failed nor been slow.
fn is_routine(before: &State, after: &State) -> bool {
    let Some(run) = &after.run else { return false };
    let is_same_attempt = before.run.as_ref().is_some_and(|earlier| earlier.id() == run.id());
    let is_expected = matches!(run.kind, Kind::Scheduled { .. })
        && run.attempt == 1
        && run.slot == before.timetable.next
        && run.started <= before.timetable.overdue
        && before.run.as_ref().is_none_or(RunRecord::has_succeeded)
        && before.trigger.is_none()
        && !before.retry;
    let was_slow = run.warn_after.is_some_and(|limit| run.duration() >= Some(limit));
    (is_same_attempt || is_expected) && run.error().is_none() && !was_slow
}
