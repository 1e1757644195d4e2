//! Writes a job's state and pause back after the store has lost them, as in a restart, a failover or a `FLUSHDB`.
//!
//! Without this, a slot that had already run would run again, and a paused job would resume. Whatever is missing was
//! lost, unless an operator [forgot](crate::job::stored::forgotten) the job.

use std::future::pending;
use std::ops::ControlFlow::{self, Break, Continue};
use std::time::Duration;

use super::notice::Notice;
use crate::base::env::Moment;
use crate::base::error::Result;
use crate::base::key::Key;
use crate::job::plan::Plan;
use crate::job::stored::companion::{Part, unless_its_server_is_down};
use crate::job::stored::pause::SavedPause;
use crate::job::stored::state::State;
use crate::job::stored::{forgotten, wake};
use crate::job::time::clock::timestamp;
use crate::record::{Micros, RequestId};
use crate::store::{Incarnation, Watch};

/// Long enough for the job's other schedulers to be [woken](wake).
const TIME_FOR_BETTER_COPY: Duration = Duration::from_secs(3);

/// What a scheduler or a lookout last read of its job.
#[derive(Debug, Default)]
pub(super) struct Backup {
    saved: Option<Saved>,
    /// The server process from which the job was first read.
    first_server: Option<Server>,
    /// These wake when the client has reconnected, which it does without waiting for a request while they exist. A ring
    /// may have the state and the pause on different servers.
    reconnects: Option<[Watch; 2]>,
    /// Whether an operator has changed the job since its pause was saved.
    is_pause_stale: bool,
    /// A restore can be interrupted after its write, and the next one then finds nothing missing.
    is_loss_unreported: bool,
    /// Until then we leave a lost job to machines with a better copy.
    others_first_until: Option<Moment>,
}

#[derive(Debug)]
struct Saved {
    state: State,
    /// `None` if its server was down.
    pause: Option<SavedPause>,
    server: Server,
    /// A time before the read, on the store's clock.
    time: Micros,
}

/// One life of the store's server, if it's one that can lose data in a restart.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Server(Option<u64>);

impl Server {
    pub(super) fn current(plan: &Plan) -> Self {
        Self(incarnation(plan).map(|server| server.id))
    }

    pub(super) fn has_restarted(self, plan: &Plan) -> bool {
        self != Self::current(plan)
    }
}

/// The result of [`Backup::repair`].
#[expect(clippy::large_enum_variant, reason = "it is never stored")]
pub(super) enum Repair {
    Done {
        /// What is stored now.
        state: Option<State>,
        /// Whether we had to write something back, which raises an alert.
        was_lost: bool,
    },
    /// The job is lost, but another machine goes first. Try again after this time.
    RetryIn(Duration),
}

impl Backup {
    /// Whether we were already running before the server last restarted.
    pub(super) fn has_survived_restart(&self, plan: &Plan) -> bool {
        self.first_server.is_some_and(|server| server.has_restarted(plan))
    }

    /// Whether our copy shows an attempt in progress.
    pub(super) fn has_unfinished_run(&self) -> bool {
        self.saved.as_ref().is_some_and(|saved| saved.state.has_unfinished_run())
    }

    /// Whether the job may be paused, as far as we know without a request.
    pub(super) fn may_be_paused(&self, now: Micros) -> bool {
        let pause = self.saved.as_ref().and_then(|saved| saved.pause.as_ref());
        self.is_pause_stale || pause.is_none_or(|pause| pause.lasts_at(now))
    }

    /// Keeps a copy of the `state`, which was read after `time`, and of the job's pause.
    pub(super) async fn save(&mut self, plan: &Plan, state: &State, time: Micros) -> Result<()> {
        let Plan { client, key, .. } = plan;
        let server = Server::current(plan);
        self.first_server.get_or_insert(server);
        if server.0.is_some() {
            let store = &client.core.store;
            let watch = |key: &Key| store.inner.watch(key, RequestId::new(store.env.random_bits()));
            self.reconnects.get_or_insert_with(|| [watch(key), watch(&Part::Pause.key(key))]);
        }

        // Reading the pause every time would add a request a minute to each idle job.
        let mut pause = self.saved.as_ref().and_then(|saved| saved.pause.clone());
        let may_have_changed = self
            .saved
            .as_ref()
            .is_none_or(|saved| saved.state.paused_until != state.paused_until || saved.server != server);
        if may_have_changed || self.is_pause_stale {
            let read = unless_its_server_is_down(client, key, || SavedPause::read(client, key)).await?;
            // The pause may have been lost since the last repair, in which case the next one needs our copy.
            let is_lost = |read| pause.as_ref().is_some_and(|ours| ours.lasts_at(time) && ours.is_newer_than(read));
            if read.as_ref().is_some_and(|read| !is_lost(read)) && !server.has_restarted(plan) {
                pause = read;
                self.is_pause_stale = false;
            }
        }

        self.saved = Some(Saved { state: state.clone(), pause, server, time });
        Ok(())
    }

    /// Call this when an operator has changed the job. If the job was forgotten, this discards the backup and returns
    /// `true`, so that a later loss can't bring the job back.
    pub(super) async fn discard_if_forgotten(&mut self, plan: &Plan) -> bool {
        let Plan { client, key, .. } = plan;
        self.is_pause_stale = true;
        let Some(saved) = &self.saved else { return false };
        let is_gone = matches!(State::read(client, key).await, Ok(None));
        let is_forgotten = is_gone && matches!(forgotten::since(client, key, saved.time).await, Ok(true));
        if is_forgotten {
            self.saved = None;
        }
        is_forgotten
    }

    /// Waits until the client has reached a different server process from the one the job was saved from.
    pub(super) async fn until_restart(&mut self, plan: &Plan) {
        let (Some(saved), Some([of_state, of_pause])) = (&self.saved, &mut self.reconnects) else {
            return pending().await;
        };
        loop {
            tokio::select! {
                biased;
                _ = of_state.next() => {}
                _ = of_pause.next() => {}
            }
            if saved.server.has_restarted(plan) {
                return;
            }
        }
    }

    /// Writes back whatever the store has lost, given the state that was just read during `slot`.
    pub(super) async fn repair(&mut self, plan: &Plan, stored: Option<State>, slot: Micros) -> Result<Repair> {
        let alerts = &plan.alerts;
        let state = match self.write_back(plan, stored).await? {
            Continue(state) => state,
            Break(time) => return Ok(Repair::RetryIn(time)),
        };
        self.others_first_until = None;
        let was_lost = state.is_some() && self.is_loss_unreported;
        if was_lost && let Some(state) = &state {
            if state.has_unfinished_run() {
                // A machine with a better copy may still be reconnecting.
                alerts.late_results.expect();
            }
            alerts.ensure_marks(state).await;
            alerts.add_data_loss(slot);
            self.is_loss_unreported = false;
        }
        Ok(Repair::Done { state, was_lost })
    }

    /// Continues with the job's state, or breaks with the time to wait.
    async fn write_back(&mut self, plan: &Plan, stored: Option<State>) -> Result<ControlFlow<Duration, Option<State>>> {
        let Plan { client, key, .. } = plan;
        let Some(saved) = &self.saved else { return Ok(Continue(stored)) };
        let is_doubtful = saved.is_newer_than(stored.as_ref()) || saved.server.has_restarted(plan);
        let is_paused = saved.pause.as_ref().is_some_and(|pause| pause.lasts_at(saved.time));
        // If the pause has a server of its own, this read may be the first to reach its new process.
        if !is_doubtful && (!is_paused || saved.lost_pause(plan).await?.is_none()) && !saved.server.has_restarted(plan)
        {
            return Ok(Continue(stored));
        }

        // The reads so far may have been answered before the loss.
        let stored = State::read(client, key).await?;
        let lost_pause = saved.lost_pause(plan).await?;
        let is_state_lost = saved.is_newer_than(stored.as_ref());
        if !is_state_lost && lost_pause.is_none() {
            return Ok(Continue(stored));
        }
        if forgotten::since(client, key, saved.time).await? {
            self.saved = None;
            return Ok(Continue(stored));
        }

        self.is_loss_unreported = true;
        // Restore the pause first, or another machine could see the restored state and run a paused job.
        if let Some(pause) = lost_pause {
            pause.write(client, key).await?;
        }
        if !is_state_lost {
            return Ok(Continue(stored));
        }
        if saved.state.has_unfinished_run() {
            // That attempt may have ended since our read, and would look interrupted. Its machine then has a better copy.
            if self.others_first_until.is_none() {
                wake::announce(client, key).await;
            }
            let now = plan.env().now();
            let until = *self.others_first_until.get_or_insert(now + TIME_FOR_BETTER_COPY);
            if now < until {
                return Ok(Break(until - now));
            }
        }
        // An operator's request may have been carried out since our read, and the history may be gone.
        let state = State { retry: false, trigger: None, rerun: None, page: None, ..saved.state.clone() };
        Ok(Continue(Some(state.write_if_newer(client, key).await?)))
    }
}

impl Saved {
    fn is_newer_than(&self, stored: Option<&State>) -> bool {
        stored.is_none_or(|stored| stored.version() < self.state.version())
    }

    /// Returns the saved pause if the store has an older one.
    async fn lost_pause(&self, plan: &Plan) -> Result<Option<&SavedPause>> {
        let Plan { client, key, .. } = plan;
        let Some(pause) = &self.pause else { return Ok(None) };
        let check = || pause.is_lost(client, key);
        let is_lost = if pause.lasts_at(self.time) && self.server.has_restarted(plan) {
            // A Cluster node refuses requests for a few seconds after it starts. The error makes the caller retry.
            check().await?
        } else {
            unless_its_server_is_down(client, key, check).await? == Some(true)
        };
        Ok(is_lost.then_some(pause))
    }
}

/// Returns a warning if the store expects this `slot` to run, but may have forgotten that it already has.
///
/// Nothing in the store distinguishes that from a slot that came due while the server was down.
pub(super) fn repeat_warning(plan: &Plan, state: &State, slot: Micros) -> Option<Notice> {
    let started = incarnation(plan)?.started_without_log?;
    // A job that was first stored after the restart expects a later slot.
    let was_due_before_restart = state.timetable.next <= slot && slot < started;
    was_due_before_restart.then(|| {
        Notice::MayRepeat(format!(
            "the job {:?} was due before the server started at {:.0}. If the server had crashed, this slot may now run for \
             the second time. `tenure doctor` explains how to make the server keep its data",
            plan.key,
            timestamp(started)
        ))
    })
}

fn incarnation(plan: &Plan) -> Option<Incarnation> {
    plan.client.store().capabilities().incarnation
}
