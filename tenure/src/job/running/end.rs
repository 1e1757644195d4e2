//! Writes an attempt's end to the job's state, which may have been changed, forgotten or lost in the meantime.

use std::time::Duration;

use super::restore::Server;
use crate::base::error::Result;
use crate::job::plan::Plan;
use crate::job::stored::companion::ReadFor;
use crate::job::stored::logs::Forgotten;
use crate::job::stored::pages::Pages;
use crate::job::stored::run_record::{Leftovers, Phase, RunRecord, StopRequest};
use crate::job::stored::state::{LastStop, State};
use crate::job::stored::text::{MAX_TEXT, shorten};
use crate::job::stored::{forgotten, wake};

/// How long an attempt's end waits for a scheduler to restore a lost job, and how often it checks.
const WAIT_FOR_RESTORE: Duration = Duration::from_secs(3);
const RESTORE_POLL: Duration = Duration::from_millis(200);

/// What ended an attempt's work, as far as other machines have to know.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum EndedBy {
    /// Anything else.
    #[default]
    Other,
    /// An operator's stop, and nothing else went wrong. This raises no alert.
    Stop,
    /// The same, but the work didn't return within the grace period, so its future was dropped.
    Cancellation,
    /// The loss of its lock.
    LostLock,
    /// The command failed or was killed, but some of its processes are still alive and keep the lock held.
    Leftovers,
}

/// A finished attempt, and what it knows from its start.
pub(super) struct Ending<'a> {
    pub(super) plan: &'a Plan,
    pub(super) run: RunRecord,
    pub(super) by: EndedBy,
    /// The state that we stored at the start, and where.
    pub(super) begun: &'a State,
    pub(super) server: Server,
    pub(super) forgotten: &'a Forgotten,
}

pub(super) enum Written {
    /// The record as written, and whether the history that we read at the start is still there.
    Run { run: Box<RunRecord>, has_same_history: bool },
    /// Nothing, because the job was forgotten.
    Nothing,
}

impl Ending<'_> {
    /// This can be repeated after a lost reply.
    pub(super) async fn write(&self) -> Result<Written> {
        let Plan { client, key, alerts, .. } = self.plan;
        let stored = self.read_state().await?;
        if stored.is_none() && self.forgotten.is_set() {
            return Ok(Written::Nothing);
        }

        let stored = stored.filter(|stored| self.is_included_in(stored));
        if stored.is_none() || self.server.has_restarted(self.plan) {
            // The marks may be lost too, and any that were created after our write would count our failure as reported.
            alerts.ensure_marks(self.begun).await;
        }
        let has_same_history = stored.as_ref().is_some_and(|stored| stored.page == self.begun.page);
        let mut state = stored.unwrap_or_else(|| State { page: None, ..self.begun.clone() });

        let mut run = self.run.clone();
        self.accept_unheard_stop(&mut run, &mut state);
        if must_end_as_last_of_slot(&run, state.run.as_ref()) {
            run.make_last_of_slot();
        }
        self.add_markers(&mut run, &mut state).await;
        state.run = Some(run.clone());
        let is_success_of_job = run.has_succeeded() && !self.reruns_earlier_slot();
        let slot = Some(run.shown_numbers().slot);
        // Earlier releases drop `success_slot`, and a rerun mustn't pass its slot off as the latest.
        let may_have_later_success = state.success_slot.is_none() && state.success >= slot;
        if is_success_of_job || (run.has_succeeded() && !may_have_later_success) {
            state.success_slot = state.success_slot.max(slot);
        }
        if is_success_of_job {
            state.success = run.ended();
            state.retry = false;
        }
        if is_success_of_job || run.rerun.is_none() {
            state.previous_failure = None;
        }

        // An end is a higher step than its start, so this state is newer than `begun` at any revision. With revision 0, a
        // repeated write can't overwrite a change that an operator made in between.
        state.revision = 0;
        state.write_if_newer(client, key).await?;
        Ok(Written::Run { run: Box::new(run), has_same_history })
    }

    /// The success of such a run says nothing about the job's latest slot.
    fn reruns_earlier_slot(&self) -> bool {
        let Some(slot) = self.run.rerun else { return false };
        let ended = self.run.ended().unwrap_or(self.run.started);
        let latest_due = self.plan.rules.schedule.slot_at(ended).ok();
        // A triggered run's record has the slot of the attempt before it.
        slot < self.run.slot || Some(slot) < latest_due
    }

    /// Versions only increase, so a lower one means that the job was forgotten or lost, and then stored again.
    fn is_included_in(&self, stored: &State) -> bool {
        stored.version() >= self.begun.version()
    }

    /// Reads the job, and finds out why if it no longer has our attempt.
    async fn read_state(&self) -> Result<Option<State>> {
        let Plan { client, key, .. } = self.plan;
        let mut stored = State::read(client, key).await?;
        if stored.as_ref().is_some_and(|stored| self.is_included_in(stored)) || self.forgotten.is_set() {
            return Ok(stored);
        }
        if forgotten::since(client, key, self.run.started).await? {
            // Our write removes the evidence.
            self.forgotten.set();
            return Ok(stored);
        }

        // A scheduler goes first, because it also restores the pause and reports the loss.
        if stored.is_none() && self.plan.follows_schedule() {
            wake::announce(client, key).await;
            let give_up_at = self.plan.env().now() + WAIT_FOR_RESTORE;
            while stored.is_none() && self.plan.env().now() < give_up_at {
                self.plan.env().sleep(RESTORE_POLL).await;
                stored = State::read(client, key).await?;
            }
        }
        Ok(stored)
    }

    /// An attempt that fails before it has heard of a stop must not be followed by another one either.
    fn accept_unheard_stop(&self, run: &mut RunRecord, state: &mut State) {
        let Some(stop) = state.same_run_mut(run).and_then(|stored| stored.stop.clone()) else { return };
        if run.stop.is_none()
            && let Phase::Failed { cause, leftovers: Leftovers::None, .. } = &mut run.phase
        {
            *cause = cause_to_store(cause, self.by, Some(&stop));
            run.stop = Some(StopRequest { is_accepted: true, ..stop });
        }
    }

    /// Records a stop or a lost lock in the state, where that outlasts the attempt's record.
    async fn add_markers(&self, run: &mut RunRecord, state: &mut State) {
        match self.by {
            EndedBy::Stop | EndedBy::Cancellation => {
                state.mark_as_stopped(LastStop { fence: run.fence, was_cancelled: self.by == EndedBy::Cancellation });
            }
            EndedBy::LostLock => {
                state.lost = Some(run.fence);
                if let Some(stored_cause) = self.cause_stored_by_break(state).await
                    && let Some(cause) = run.error_mut()
                {
                    *cause = stored_cause;
                }
            }
            EndedBy::Leftovers | EndedBy::Other => {}
        }
    }

    /// The holder only learns who broke its lock from a notification, and an alert may have quoted the stored cause
    /// already.
    async fn cause_stored_by_break(&self, state: &State) -> Option<String> {
        let id = self.run.id();
        if let Some(stored) = state.run.as_ref().filter(|stored| stored.id() == id) {
            return stored.error().map(str::to_owned);
        }
        // The next attempt has moved our record to the history.
        let pages = Pages::read(&self.plan.client, &self.plan.key, ReadFor::Display).await.ok()?;
        pages.error_of(id).map(str::to_owned)
    }
}

/// Whether the end of `run` needs the raised position of a stopped attempt. `stored` is the job's latest attempt.
fn must_end_as_last_of_slot(run: &RunRecord, stored: Option<&RunRecord>) -> bool {
    match stored {
        // We lost the lock before our acceptance was stored. The raised position would replace the next attempt.
        Some(stored) if stored.id() > run.id() => false,
        // An earlier attempt's acceptance was delayed in the network and replaced our record. It must not hide our end.
        Some(stored) if stored.id() < run.id() && stored.position() > run.position() => true,
        _ => run.stop.is_some(),
    }
}

/// Shortens a failure's cause, and adds who asked to stop the attempt unless that's already included. A lost lock has
/// the same cause everywhere.
pub(super) fn cause_to_store(cause: &str, by: EndedBy, stop: Option<&StopRequest>) -> String {
    match stop {
        Some(stop) if by != EndedBy::LostLock && !cause.contains(&stop.by) => {
            shorten(&format!("{cause}; stop requested by {}", stop.by), MAX_TEXT)
        }
        _ => shorten(cause, MAX_TEXT),
    }
}
