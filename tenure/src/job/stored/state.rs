//! A job's *state*, which decides which attempt may start.
//!
//! The state is the note that has the job's name.
//!
//! ```text
//!   version:  slot (64 bits) │ step (32) │ revision (32)
//!   steps:    attempt 1 began < attempt 1 failed < attempt 2 began < … < succeeded
//! ```
//!
//! The store only accepts a higher version, so one machine wins each attempt, even if the lock fails. The revision
//! records other changes, such as a new schedule. A step that is written at the same moment overwrites such a change,
//! so everything that must never be lost is in a [companion](super::companion).

use std::ops::Not;

use serde::{Deserialize, Serialize};

use super::notes::{poll_note, raise_note, unreadable, with_notes};
use super::run_record::{RunRecord, is_zero};
use crate::base::error::{Result, invalid};
use crate::base::key::Key;
use crate::client::client::Client;
use crate::job::time::clock::MAX_SKEW;
use crate::record::Micros;
use crate::store::Note;

/// How many [stopped](State::stopped) attempts the state remembers.
const MAX_STOPPED: usize = 8;

/// The value of a job's note, as JSON. Later versions may add fields.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(in crate::job) struct State {
    #[serde(flatten)]
    pub(in crate::job) timetable: Timetable,
    pub(in crate::job) run: Option<RunRecord>,
    pub(in crate::job) success: Option<Micros>,
    /// The latest slot that has succeeded, as users see it. `success` is when the latest success ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(in crate::job) success_slot: Option<Micros>,
    /// Why the attempt before `run` failed. This lasts until `run` ends, or beyond that if it reruns an earlier slot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(in crate::job) previous_failure: Option<String>,
    /// Whether an operator has allowed one more attempt. The next attempt to start consumes it.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub(in crate::job) retry: bool,
    /// When the operator did so, if that's known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(in crate::job) retry_at: Option<Micros>,
    /// Until this time, a scheduler may start one run outside the schedule.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(in crate::job) trigger: Option<Micros>,
    /// The same for a run of a past slot. Earlier releases drop this field, whereas they would run a `trigger` for the
    /// present.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(in crate::job) rerun: Option<RerunRequest>,
    /// A copy of the [pause](super::pause)'s end, in case that note is lost or its server is down.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(in crate::job) paused_until: Option<Micros>,
    /// The fences of the latest attempts that an operator's stop ended cleanly, oldest first. These raise no alert.
    /// History entries can't carry the marker, because earlier releases couldn't read them with another field.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(in crate::job) stopped: Vec<u64>,
    /// How the latest of those attempts ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(in crate::job) last_stop: Option<LastStop>,
    /// The fence of the latest attempt that lost its lock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(in crate::job) lost: Option<u64>,
    /// Whether any attempt may have stored its [output](super::logs), which later attempts have to clean up.
    #[serde(default, rename = "logs", skip_serializing_if = "Not::not")]
    pub(in crate::job) has_logs: bool,
    /// The [history page](super::pages) that has the attempt before `run`. This only saves reads.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(in crate::job) page: Option<usize>,
    pub(in crate::job) revision: u32,
}

/// The schedule, and when the job is expected to run.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(in crate::job) struct Timetable {
    pub(in crate::job) schedule: String,
    #[serde(rename = "since")]
    pub(in crate::job) start: Start,
    /// The first slot that hasn't started. This and `overdue` are stored so that readers don't need a calendar.
    pub(in crate::job) next: Micros,
    /// The job is overdue if `next` hasn't started by this time.
    pub(in crate::job) overdue: Micros,
    /// How long after its time `next` starts. This is only for display, and for the jobs that run after this one.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(in crate::job) spread: Micros,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(in crate::job) waiting: Option<Waiting>,
}

/// The job that the latest slot is waiting for.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(in crate::job) struct Waiting {
    pub(in crate::job) job: String,
    /// After this time, the slot is lost or its machines are gone.
    pub(in crate::job) until: Micros,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(in crate::job) struct RerunRequest {
    pub(in crate::job) slot: Micros,
    pub(in crate::job) until: Micros,
}

/// When a schedule took effect.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(from = "Micros", into = "Micros")]
pub(in crate::job) enum Start {
    /// One of its slots has started.
    #[default]
    Begun,
    /// None of its slots has started, and the time is unknown.
    Unknown,
    /// A scheduler starts with the first slot after this time.
    After(Micros),
}

impl Start {
    /// The start of a schedule that has had no run, and whose first slot is the one after `time`.
    pub(in crate::job) fn after(time: Micros) -> Self {
        Self::from(time.max(Self::Unknown.into()))
    }

    /// No slot up to this time is due.
    pub(in crate::job) fn time(self) -> Micros {
        match self {
            Self::Begun | Self::Unknown => 0,
            Self::After(time) => time,
        }
    }
}

impl From<Micros> for Start {
    fn from(stored: Micros) -> Self {
        match stored {
            0 => Self::Begun,
            1 => Self::Unknown,
            time => Self::After(time),
        }
    }
}

impl From<Start> for Micros {
    fn from(start: Start) -> Self {
        match start {
            Start::Begun => 0,
            Start::Unknown => 1,
            Start::After(time) => time,
        }
    }
}

/// How a stop ended an attempt. It isn't in the attempt's record, which the next slot can replace at once.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(in crate::job) struct LastStop {
    pub(in crate::job) fence: u64,
    /// Whether the work didn't return, so that its future was dropped.
    #[serde(rename = "cancelled")]
    pub(in crate::job) was_cancelled: bool,
}

impl State {
    pub(in crate::job) fn has_unfinished_run(&self) -> bool {
        self.run.as_ref().is_some_and(|run| !run.has_ended())
    }

    /// Whether the last run had a wrong clock, so that its slot is in the future.
    pub(in crate::job) fn has_future_run(&self, now: Micros) -> bool {
        let horizon = now + MAX_SKEW.as_micros() as Micros;
        self.run.as_ref().is_some_and(|run| run.slot > horizon)
    }

    /// When the next attempt at the latest slot is due, if the latest attempt has failed and expects one.
    pub(in crate::job) fn next_attempt(&self, now: Micros) -> Option<Micros> {
        let due = self.run.as_ref()?.next_attempt()?;
        (due.max(now) < self.timetable.next).then_some(due)
    }

    /// Whether an unexpired trigger is waiting for a run.
    pub(in crate::job) fn has_trigger_at(&self, now: Micros) -> bool {
        self.trigger.is_some_and(|until| now < until)
    }

    /// The slot that an unexpired request asks to run again.
    pub(in crate::job) fn rerun_at(&self, now: Micros) -> Option<Micros> {
        self.rerun.filter(|request| now < request.until).map(|request| request.slot)
    }

    /// Whether a retry is pending that wasn't meant for an earlier slot.
    pub(in crate::job) fn has_retry_for(&self, slot: Micros) -> bool {
        self.retry && self.retry_at.is_none_or(|at| at >= slot)
    }

    pub(in crate::job) fn is_waiting_at(&self, now: Micros) -> bool {
        self.timetable.waiting.as_ref().is_some_and(|waiting| now < waiting.until)
    }

    /// Whether `run` has succeeded, unless it was a rerun of an earlier slot than the latest. Only those leave `success`
    /// unchanged.
    pub(in crate::job) fn counts_as_success(&self, run: &RunRecord) -> bool {
        run.has_succeeded() && (!run.is_triggered() || self.success >= Some(run.started))
    }

    pub(in crate::job) fn same_run_mut(&mut self, run: &RunRecord) -> Option<&mut RunRecord> {
        self.run.as_mut().filter(|latest| latest.is_same_attempt_by_same_holder(run))
    }

    pub(in crate::job) fn mark_as_stopped(&mut self, stop: LastStop) {
        self.last_stop = Some(stop);
        if self.stopped.contains(&stop.fence) {
            return;
        }
        if self.stopped.len() >= MAX_STOPPED {
            self.stopped.remove(0);
        }
        self.stopped.push(stop.fence);
    }

    pub(in crate::job) fn version(&self) -> u128 {
        let revision = u128::from(self.revision);
        (self.step() << 32) | revision
    }

    /// The version without the revision, which only changes when an attempt starts or ends.
    pub(in crate::job) fn step(&self) -> u128 {
        self.run.as_ref().map_or(0, RunRecord::step)
    }

    /// Shrinks the state if it's too long for a note.
    fn encode(mut self) -> Result<Note> {
        loop {
            let value = serde_json::to_vec(&self).expect("text and numbers can be encoded");
            match Note::new(self.version(), value) {
                Err(_) if self.shrink() => {}
                note => return note,
            }
        }
    }

    /// Drops a little of the least important data. Returns `false` if there's nothing left to drop.
    fn shrink(&mut self) -> bool {
        if self.page.take().is_some() {
            return true;
        }
        if let Some(run) = &mut self.run
            && run.app.is_some()
        {
            run.app = None;
            return true;
        }
        if self.timetable.waiting.take().is_some() || self.success_slot.take().is_some() {
            return true;
        }
        if self.stopped.len() > 1 {
            self.stopped.remove(0);
            return true;
        }
        if self.cause_mut().and_then(String::pop).is_some() {
            return true;
        }
        let stop = self.run.as_mut().and_then(|run| run.stop.as_mut());
        if stop.and_then(|stop| stop.by.pop()).is_some() {
            return true;
        }
        self.last_stop.take().is_some()
    }

    /// The cause of the previous failure, or else that of the latest attempt.
    fn cause_mut(&mut self) -> Option<&mut String> {
        if let Some(cause) = &mut self.previous_failure {
            return Some(cause);
        }
        self.run.as_mut()?.error_mut()
    }

    pub(super) fn decode(key: &Key, note: &Note) -> Result<Self> {
        match serde_json::from_slice::<Self>(&note.value) {
            Ok(state) if state.version() == note.version => Ok(state),
            _ => Err(unreadable(key)),
        }
    }

    pub(in crate::job) async fn read(client: &Client, key: &Key) -> Result<Option<Self>> {
        let note = with_notes(client, key, |notes, key| notes.get(key)).await?;
        client.core.store.job_watches.publish(key, note.as_ref());
        note.map(|note| Self::decode(key, &note)).transpose()
    }

    /// Reads the state for display, which needs no write permission.
    pub(in crate::job) async fn peek(client: &Client, key: &Key) -> Result<Option<Self>> {
        let note = with_notes(client, key, |notes, key| notes.peek(key)).await?;
        note.map(|note| Self::decode(key, &note)).transpose()
    }

    /// Like [`peek`](Self::peek), for a running attempt. It can't endanger the attempt's lock.
    pub(in crate::job) async fn poll(client: &Client, key: &Key) -> Result<Option<Self>> {
        let note = poll_note(client, key).await?;
        note.map(|note| Self::decode(key, &note)).transpose()
    }

    /// Writes the state unless the store has a later one. Returns what's stored now.
    pub(in crate::job) async fn write_if_newer(&self, client: &Client, key: &Key) -> Result<Self> {
        let note = self.clone().encode()?;
        let stored = raise_note(client, key, note).await?;
        client.core.store.job_watches.publish(key, Some(&stored));
        Self::decode(key, &stored)
    }

    /// Writes the next revision. Returns what's stored now, which lacks the change if another write came first.
    pub(in crate::job) async fn write_revision(self, client: &Client, key: &Key) -> Result<Self> {
        Self { revision: self.revision.saturating_add(1), ..self }.write_if_newer(client, key).await
    }

    /// The state of a job that an operator wants to change.
    pub(in crate::job) async fn read_existing(client: &Client, key: &Key) -> Result<Self> {
        let unknown = || invalid(format!("there is no job {key:?}: `tenure jobs` lists the jobs of this store"));
        Self::read(client, key).await?.ok_or_else(unknown)
    }
}
