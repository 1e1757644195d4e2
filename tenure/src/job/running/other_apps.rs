//! Notices that another application runs a job's slots, and records that as a [`Conflict`].
//!
//! This never keeps a slot from running, because the job may only be moving from one application to the other.

use std::time::Duration;

use super::notice::Notice;
use super::slot::Slot;
use crate::client::info::to_system_time;
use crate::job::plan::Plan;
use crate::job::stored::companion::Part;
use crate::job::stored::conflict::Conflict;
use crate::job::stored::kept::Kept;
use crate::job::stored::run_record::{AttemptId, RunRecord};
use crate::job::stored::state::State;
use crate::job::time::clock::MAX_SKEW;
use crate::record::Micros;

/// The minimum time that a machine gets to see who took a slot.
const SHORTEST_MARGIN: Duration = Duration::from_secs(30);

/// What one scheduler has seen of other applications.
#[derive(Debug, Default)]
pub(super) struct OtherApps {
    has_read_job: bool,
    /// The latest attempt when the scheduler first read the job. It took no slot from us.
    inherited: Option<AttemptId>,
    conflict: Kept<Option<Conflict>>,
    /// What we last added to the note.
    written: Option<Conflict>,
    reported: Option<Reported>,
}

/// A conflict is reported when it begins, and again when it recurs.
#[derive(Debug, PartialEq)]
struct Reported {
    first_slot: Micros,
    has_recurred: bool,
}

impl OtherApps {
    /// Checks the latest attempt. Call this after each read of the job, with the current `slot`.
    pub(super) async fn check(&mut self, slot: &Slot, state: &State) -> Option<Notice> {
        match self.check_latest_attempt(slot, state).await {
            Some(notice) => Some(notice),
            None => self.check_end(slot).await,
        }
    }

    async fn check_end(&mut self, slot: &Slot) -> Option<Notice> {
        let Plan { client, key, .. } = &*slot.plan;
        let is_over = || self.conflict.local_copy().is_none_or(|conflict| conflict.until <= slot.clock.now());
        if !self.reported.as_ref()?.has_recurred || !is_over() {
            return None;
        }

        // If we have won the latest slots, only the other application has seen the conflict go on.
        self.conflict.sync(client, key, Part::Conflict).await.ok()?;
        if !is_over() {
            return None;
        }
        self.reported = None;
        Some(Notice::ConflictEnded { other_job: None })
    }

    async fn check_latest_attempt(&mut self, slot: &Slot, state: &State) -> Option<Notice> {
        let Plan { client, key, alerts, .. } = &*slot.plan;
        if !self.has_read_job {
            self.has_read_job = true;
            self.inherited = state.run.as_ref().map(RunRecord::id);
        }

        let ours = alerts.app.as_deref()?;
        let run = state.run.as_ref().filter(|run| !run.is_triggered() && Some(run.id()) != self.inherited)?;
        let theirs = run.app.as_deref().filter(|theirs| *theirs != ours)?;
        let apps = [ours.min(theirs), ours.max(theirs)];
        let seen = Conflict::at_slot(run.slot, apps, time_of_next_sign(slot, run)?);
        if self.written.as_ref() == Some(&seen) {
            return None;
        }

        let add = |stored: &mut Option<Conflict>| *stored = Some(seen.continuing(stored.as_ref()));
        // If the store fails, we report from our own copy, and write again after the next read.
        if self.conflict.change(client, key, Part::Conflict, add).await.is_ok() {
            self.written = Some(seen);
        }

        let conflict = self.conflict.local_copy()?;
        let report = Some(Reported { first_slot: conflict.first_slot, has_recurred: conflict.has_recurred() });
        // An alert's incident stays open until the conflict is over.
        let has_alerted = self.reported.as_ref().is_some_and(|reported| reported.has_recurred);
        if self.reported == report || has_alerted {
            return None;
        }
        self.reported = report;

        let host = &run.host;
        let cause = format!(
            "the application {theirs:?} has run a slot of the job {key:?} on {host:?}, so {ours:?} has lost that run. Unless the \
             job is moving between them, give it a different name in each"
        );
        Some(if conflict.has_recurred() {
            Notice::Conflict { other_job: None, slot: to_system_time(run.slot), cause: format!("once again, {cause}") }
        } else {
            Notice::OtherApp(cause)
        })
    }
}

/// Returns the time by which an ongoing conflict would show up again: shortly after the first slot following `run`.
fn time_of_next_sign(present: &Slot, run: &RunRecord) -> Option<Micros> {
    let busy_until = run.ended().unwrap_or(present.at).max(run.slot);
    let (slot, next) = present.plan.rules.schedule.around(busy_until).ok()?;
    let margin = Duration::from_micros(next - slot).clamp(SHORTEST_MARGIN, MAX_SKEW);
    Some(next + margin.as_micros() as Micros)
}
