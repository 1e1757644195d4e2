//! A scheduler's read of its job: it restores what the store has lost, stores what is missing, and warns about what
//! doesn't match.

use std::time::Duration;

use super::duplicates::Duplicates;
use super::memory::Memory;
use super::news::News;
use super::notice::{Notice, Notices};
use super::other_apps::OtherApps;
use super::restore::{Backup, Repair, repeat_warning};
use super::slot::Slot;
use crate::base::error::Result;
use crate::job::plan::Plan;
use crate::job::stored::source::Source;
use crate::job::stored::state::State;
use crate::record::Micros;

#[derive(Debug)]
pub(super) struct Reader {
    notices: Notices,
    pub(super) backup: Backup,
    /// Whether the store had the job after our last read.
    was_job_stored: bool,
    /// Whether the current plan has had its first read.
    has_read_plan: bool,
    source: Option<Source>,
    is_source_stored: bool,
    /// The slots in which we last reported a different schedule, and a possible repeat.
    warned_of_schedule_in: Option<Micros>,
    warned_of_repeat_in: Option<Micros>,
    other_apps: OtherApps,
    duplicates: Duplicates,
    pub(super) news: News,
}

impl Reader {
    pub(super) fn new(notices: Notices) -> Self {
        Self {
            notices,
            backup: Backup::default(),
            was_job_stored: false,
            has_read_plan: false,
            source: None,
            is_source_stored: false,
            warned_of_schedule_in: None,
            warned_of_repeat_in: None,
            other_apps: OtherApps::default(),
            duplicates: Duplicates::default(),
            news: News::default(),
        }
    }

    /// Call this when the job's options have changed.
    pub(super) fn start_over(&mut self) {
        self.has_read_plan = false;
        self.warned_of_schedule_in = None;
        self.news = News::default();
    }

    pub(super) fn set_source(&mut self, source: Option<Source>) {
        let is_established = self.source.as_ref().is_some_and(|source| source.is_established);
        let source = source.map(|source| Source { is_established, ..source });
        if source != self.source {
            self.source = source;
            self.is_source_stored = false;
        }
    }

    /// Returns the job's state during the current `slot`.
    ///
    /// The slot must be chosen before the read. Otherwise a slot could run between the two steps, and would look missed
    /// because the state lacks that run.
    pub(super) async fn read(&mut self, slot: &Slot, memory: &mut Memory) -> Result<State> {
        let plan = &*slot.plan;
        let alerts = &plan.alerts;
        let read_at = slot.clock.now();
        let stored = self.read_and_repair(slot, memory).await?;
        let is_new_job = stored.is_none();
        self.warn_of_differences(slot, stored.as_ref());

        if !self.has_read_plan {
            plan.check_server().await?;
        }
        let state = store_schedule(slot, stored, memory).await?;
        self.was_job_stored = true;
        self.store_source(plan, &state).await;
        self.backup.save(plan, &state, read_at).await?;
        if is_new_job || !self.has_read_plan {
            // New marks treat all earlier failures as reported. Create them now, or a failure of the next attempt might
            // never raise an alert.
            alerts.ensure_marks(&state).await;
        }
        self.has_read_plan = true;

        self.look_for_conflicts(slot, &state).await;
        self.news.look_at(&state, &slot.clock, alerts);
        if let Some(run) = state.run.as_ref().filter(|run| !run.has_ended()) {
            alerts.expect_attempt(slot.clock.since(run.started));
        }
        Ok(state)
    }

    /// Unlike [`read`](Self::read), this leaves a forgotten job deleted.
    pub(super) async fn update_backup(&mut self, slot: &Slot, memory: &mut Memory) -> Result<()> {
        let read_at = slot.clock.now();
        let Some(state) = self.read_and_repair(slot, memory).await? else { return Ok(()) };
        self.backup.save(&slot.plan, &state, read_at).await
    }

    async fn read_and_repair(&mut self, slot: &Slot, memory: &mut Memory) -> Result<Option<State>> {
        let plan = &*slot.plan;
        let (state, was_lost) = loop {
            let stored = State::read(&plan.client, &plan.key).await?;
            match self.backup.repair(plan, stored, slot.at).await? {
                Repair::Done { state, was_lost } => break (state, was_lost),
                Repair::RetryIn(time) => plan.env().sleep(time).await,
            }
        };
        if was_lost && let Some(restored) = &state {
            memory.note_restore(slot.at, restored);
        }
        self.is_source_stored &= !was_lost && state.is_some();
        Ok(state)
    }

    fn warn_of_differences(&mut self, slot: &Slot, stored: Option<&State>) {
        match stored {
            Some(stored) => {
                if let Some(message) = slot.schedule_warning(stored)
                    && self.warned_of_schedule_in.replace(slot.at) != Some(slot.at)
                {
                    self.notices.send(Notice::OtherSchedule(message));
                }
            }
            None if self.was_job_stored => self.notices.send(Notice::Vanished(format!(
                "the store no longer has the job {:?}, because someone has forgotten it, along with its history and any \
                 pause. If it must not run, pause it again or stop scheduling it",
                slot.plan.key
            ))),
            None => {}
        }
        // Storing the job may fail repeatedly, which must not repeat the warning.
        self.was_job_stored = stored.is_some();
    }

    /// The job can run without its source. If the write fails, we try again at the next read.
    async fn store_source(&mut self, plan: &Plan, state: &State) {
        if !self.is_source_stored
            && let Some(source) = &mut self.source
            && let Ok(other_names) = source.store(&plan.client, &plan.key, state).await
        {
            self.is_source_stored = true;
            self.duplicates.add(other_names);
        }
    }

    async fn look_for_conflicts(&mut self, slot: &Slot, state: &State) {
        if let Some(notice) = self.other_apps.check(slot, state).await {
            self.notices.send(notice);
        }
        if let Some(source) = &self.source {
            self.duplicates.check(slot, source, state, &self.notices).await;
        }
    }

    /// Call this before a slot starts.
    pub(super) fn warn_of_repeat(&mut self, slot: &Slot, state: &State) {
        if self.warned_of_repeat_in == Some(slot.at) || self.backup.has_survived_restart(&slot.plan) {
            return;
        }
        if let Some(warning) = repeat_warning(&slot.plan, state, slot.at) {
            self.warned_of_repeat_in = Some(slot.at);
            self.notices.send(warning);
        }
    }
}

/// Stores our schedule unless the store has it, and returns the job's state. This is checked on every read, because a
/// machine with a different schedule may have overwritten ours and then gone away.
async fn store_schedule(slot: &Slot, stored: Option<State>, memory: &mut Memory) -> Result<State> {
    let done_up_to = memory.done_up_to(&slot.plan.rules, slot.at, stored.as_ref(), slot.clock.now());
    // The job may only look new because an operator deleted it. Our `done_up_to` may then be stale, and a schedule
    // starting there would immediately be overdue, so start no earlier than the current slot.
    let since = if stored.is_none() { done_up_to.max(slot.at.saturating_sub(1)) } else { done_up_to };

    // A scheduler starts each slot on time.
    let lag = Duration::ZERO;
    let state = slot.ensure_schedule_stored(stored, since, lag).await?;
    memory.set_done_up_to(done_up_to);
    Ok(state)
}
