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

use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};

use crate::base::error::{Error, ErrorKind, Result, invalid};
use crate::base::key::Key;
use crate::client::client::Client;
use crate::job::time::clock::{MAX_SKEW, timestamp};
use crate::record::{Micros, RequestId};
use crate::store::{Note, NoteStore, Store, ask};

/// The maximum number of attempts per slot, not counting retries.
pub(in crate::job) const MAX_ATTEMPTS: u32 = 1_000;
/// Each retry or trigger adds a microsecond to the stored slot, which must stay before the next slot. The shortest
/// period is 10 ms.
pub(in crate::job) const MAX_RETRIES: Micros = 9_999;
/// The value of [`Record::attempts`] that marks a triggered run.
pub(in crate::job) const TRIGGERED: u32 = 0;
/// The value of [`Timetable::since`] once a slot of the schedule has started.
pub(in crate::job) const SLOT_HAS_BEGUN: Micros = 0;
/// The value of [`Timetable::since`] if no slot of the schedule has started, and the start time is unknown.
pub(in crate::job) const START_UNKNOWN: Micros = 1;
/// The maximum length of a failure's cause or a pause's reason, in characters.
pub(in crate::job) const MAX_TEXT: usize = 200;
/// How many times a change is tried if it keeps losing to other writes.
pub(in crate::job) const MAX_ROUNDS: u32 = 16;
/// The cause of an attempt that recorded no end.
pub(in crate::job) const INTERRUPTED: &str = "its process died or was cut off";
/// Up to storage format 9, this phrase in an attempt's cause is the only sign of [leftovers](Record::has_leftovers).
const FORMAT_9_LEFTOVERS: &str = "; its remaining processes kept the lock";
/// How many [stopped](State::stopped) attempts the state remembers.
const MAX_STOPPED: usize = 8;

/// The value of a job's note, as JSON. Later versions may add fields.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(in crate::job) struct State {
    #[serde(flatten)]
    pub(in crate::job) timetable: Timetable,
    pub(in crate::job) run: Option<Record>,
    pub(in crate::job) success: Option<Micros>,
    /// While `run` has no end: why the attempt before it failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(in crate::job) previous_failure: Option<String>,
    /// Whether an operator has allowed one more attempt. The next attempt to start consumes it.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub(in crate::job) retry: bool,
    /// Until this time, a scheduler may start one run outside the schedule.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(in crate::job) trigger: Option<Micros>,
    /// A copy of the [pause](super::pause)'s end, in case the pause's server in a ring or a cluster is down.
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
    pub(in crate::job) revision: u32,
}

/// The schedule, and when the job is expected to run.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(in crate::job) struct Timetable {
    pub(in crate::job) schedule: String,
    /// A scheduler starts with the first slot after this time. [`SLOT_HAS_BEGUN`] and [`START_UNKNOWN`] are sentinels.
    pub(in crate::job) since: Micros,
    /// The first slot that hasn't started. This and `overdue` are stored so that readers don't need a calendar.
    pub(in crate::job) next: Micros,
    /// The job is overdue if `next` hasn't started by this time.
    pub(in crate::job) overdue: Micros,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(in crate::job) struct Record {
    /// The slot plus `retries` microseconds. A retry needs a higher version, and no step is higher than a success, so
    /// it raises the slot part of the version instead.
    #[serde(rename = "slot")]
    pub(in crate::job) position: Micros,
    /// How many retries and triggers an operator has added to the slot.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(in crate::job) retries: Micros,
    pub(in crate::job) attempt: u32,
    /// How many attempts the slot may get. 0 marks a triggered run, which is stored like a retry of the previous
    /// attempt. A new field wouldn't work for that, because earlier releases would drop it.
    pub(in crate::job) attempts: u32,
    /// The id of the request that holds the lock for it.
    pub(in crate::job) request: String,
    pub(in crate::job) fence: u64,
    pub(in crate::job) host: String,
    pub(in crate::job) pid: u32,
    pub(in crate::job) started: Micros,
    pub(in crate::job) ended: Option<Micros>,
    pub(in crate::job) exit_code: Option<u8>,
    /// Why it failed. Without `ended`, this is set if an operator is about to break its lock, or has done so.
    pub(in crate::job) error: Option<String>,
    /// Whether it failed with [leftovers](Self::has_leftovers). Since storage format 10, this is set for every
    /// failure.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(in crate::job) leftovers: Option<bool>,
    /// Whether its [leftovers](Self::has_leftovers) have exited while it still held the lock.
    #[serde(default, rename = "gone", skip_serializing_if = "Not::not")]
    pub(in crate::job) are_leftovers_gone: bool,
    /// How long after its end the slot's next attempt is due, by its machine's options. This is only for display.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(in crate::job) delay: Option<Micros>,
    /// The `warn_after` option of its machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(in crate::job) warn_after: Option<Micros>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(in crate::job) stop: Option<StopRequest>,
    /// The application that made it, if that was named explicitly. The history's entries can't carry this, because
    /// earlier releases couldn't read them with another field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(in crate::job) app: Option<String>,
}

/// An operator's request to [stop](crate::job::operator::stop) an attempt.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(in crate::job) struct StopRequest {
    pub(in crate::job) by: String,
    /// `None` leaves the grace period to the attempt, which fills it in when it accepts the request.
    pub(in crate::job) grace_ms: Option<u64>,
    #[serde(default, rename = "accepted", skip_serializing_if = "Not::not")]
    pub(in crate::job) is_accepted: bool,
}

/// How a stop ended an attempt. It isn't in the attempt's record, which the next slot can replace at once.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(in crate::job) struct LastStop {
    pub(in crate::job) fence: u64,
    /// Whether the work didn't return, so that its future was dropped.
    #[serde(rename = "cancelled")]
    pub(in crate::job) was_cancelled: bool,
}

fn is_zero(number: &Micros) -> bool {
    *number == 0
}

/// Identifies an attempt. Later attempts have higher ids, even if a clock was set back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::job) struct AttemptId {
    pub(in crate::job) fence: u64,
    pub(in crate::job) attempt: u32,
}

/// The numbers of an attempt as users see them. For a triggered run, they differ from the stored ones.
pub(in crate::job) struct ShownNumbers {
    pub(in crate::job) slot: Micros,
    pub(in crate::job) attempt: u32,
    pub(in crate::job) attempts: u32,
}

impl Record {
    pub(in crate::job) fn slot(&self) -> Micros {
        self.position.saturating_sub(self.retries)
    }

    /// Changes the record so that no release gives its slot another attempt, by making it look like a retry.
    ///
    /// Lowering `attempts` isn't enough, because each machine compares the attempt number with its own option.
    pub(in crate::job) fn make_last_of_slot(&mut self) {
        if self.retries == 0 {
            self.position += 1;
            self.retries = 1;
            self.attempts = self.attempt;
        }
    }

    pub(in crate::job) fn is_triggered(&self) -> bool {
        self.attempts == TRIGGERED
    }

    /// Whether this attempt consumes a trigger. Between two attempts at a slot, a trigger only starts the next sooner.
    pub(in crate::job) fn answers_trigger(&self) -> bool {
        self.is_triggered() || self.attempt > 1
    }

    pub(in crate::job) fn shown_numbers(&self) -> ShownNumbers {
        if self.is_triggered() {
            // Use its start time as the slot, so that the slot is unique.
            ShownNumbers { slot: self.started, attempt: 1, attempts: 1 }
        } else {
            ShownNumbers { slot: self.slot(), attempt: self.attempt, attempts: self.attempts }
        }
    }

    pub(in crate::job) fn describe(&self) -> String {
        format!("the run that began at {:.0} on {:?}", timestamp(self.started), self.host)
    }

    pub(in crate::job) fn holder(&self) -> Option<RequestId> {
        RequestId::parse(&self.request).map(RequestId::without_attempt)
    }

    pub(in crate::job) fn id(&self) -> AttemptId {
        AttemptId { fence: self.fence, attempt: self.attempt }
    }

    /// The id alone isn't enough: if the lock fails, two machines may share a fence, but never a request.
    pub(in crate::job) fn is_same_attempt_by_same_holder(&self, other: &Self) -> bool {
        self.request == other.request && self.id() == other.id()
    }

    /// The middle part of the note's version. Each attempt has two steps: started and failed. A success is the highest
    /// step.
    fn step(&self) -> u32 {
        if self.has_succeeded() {
            return u32::MAX;
        }
        let began = 2 * self.attempt.min(MAX_ATTEMPTS);
        if self.ended.is_some() { began + 1 } else { began }
    }

    pub(in crate::job) fn duration(&self) -> Option<Micros> {
        self.ended.map(|ended| ended.saturating_sub(self.started))
    }

    pub(in crate::job) fn has_succeeded(&self) -> bool {
        self.ended.is_some() && self.error.is_none()
    }

    /// Whether it was recorded as failed while processes of its killed command were still alive. They may still be
    /// working, and keep the job's lock held until they exit.
    pub(in crate::job) fn has_leftovers(&self) -> bool {
        let has_phrase =
            || self.ended.is_some() && self.error.as_ref().is_some_and(|cause| cause.contains(FORMAT_9_LEFTOVERS));
        self.leftovers.unwrap_or_else(has_phrase)
    }

    /// Whether the work may still be running, as far as the record shows.
    pub(in crate::job) fn may_still_work(&self) -> bool {
        self.ended.is_none() || (self.has_leftovers() && !self.are_leftovers_gone)
    }

    /// Why an attempt that no longer holds the lock didn't succeed.
    pub(in crate::job) fn failure(&self) -> Option<String> {
        match self.ended {
            Some(_) => self.error.clone(),
            None => Some(self.error.as_deref().unwrap_or(INTERRUPTED).to_owned()),
        }
    }
}

impl State {
    /// Whether the last run had a wrong clock, so that its slot is in the future.
    pub(in crate::job) fn has_future_run(&self, now: Micros) -> bool {
        let horizon = now + MAX_SKEW.as_micros() as Micros;
        self.run.as_ref().is_some_and(|run| run.slot() > horizon)
    }

    /// When the next attempt at the latest slot is due, if the latest attempt has failed and expects one.
    pub(in crate::job) fn next_attempt(&self, now: Micros) -> Option<Micros> {
        // A stop may have taken the remaining attempts away since the delay was calculated.
        let run = self.run.as_ref().filter(|run| run.attempt < run.attempts)?;
        let due = run.ended?.saturating_add(run.delay?);
        (due.max(now) < self.timetable.next).then_some(due)
    }

    /// Whether an unexpired trigger is waiting for a run.
    pub(in crate::job) fn has_trigger_at(&self, now: Micros) -> bool {
        self.trigger.is_some_and(|until| now < until)
    }

    pub(in crate::job) fn same_run_mut(&mut self, run: &Record) -> Option<&mut Record> {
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
        let Some(run) = &self.run else { return revision };
        (u128::from(run.position) << 64) | (u128::from(run.step()) << 32) | revision
    }

    /// The version without the revision, which only changes when an attempt starts or ends.
    pub(in crate::job) fn step(&self) -> u128 {
        self.version() >> 32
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
        if let Some(run) = &mut self.run
            && run.app.is_some()
        {
            run.app = None;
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
        self.run.as_mut()?.error.as_mut()
    }

    pub(super) fn decode(key: &Key, note: &Note) -> Result<Self> {
        match serde_json::from_slice::<Self>(&note.value) {
            Ok(state) if state.version() == note.version => Ok(state),
            _ => Err(unreadable(key)),
        }
    }

    pub(in crate::job) async fn read(client: &Client, key: &Key) -> Result<Option<Self>> {
        let note = with_notes(client, key, |notes, key| notes.get(key)).await?;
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

/// Runs `operation` on the store's notes for `key`, and a second time if the server closes the connection. The timeout
/// is the client's `op_timeout`, extended while the store is slow. Fails if the store doesn't support notes.
pub(in crate::job) fn with_notes<'a, T: Send + 'static>(
    client: &'a Client,
    key: &'a Key,
    operation: impl for<'b> Fn(&'b dyn NoteStore, &'b Key) -> BoxFuture<'b, Result<T>> + Send + Sync + 'static,
) -> BoxFuture<'a, Result<T>> {
    let limit = client.options.op_timeout;
    let client_store = &client.core.store;
    ask::for_job_with_timeout(client_store, key, limit, move |store, key| {
        let notes = notes_of(store);
        match notes {
            Ok(notes) => operation(notes, key),
            Err(unsupported) => Box::pin(async { Err(unsupported) }),
        }
    })
}

/// Calls [`NoteStore::poll`] [in the background](ask::in_background).
pub(in crate::job) fn poll_note<'a>(client: &'a Client, key: &'a Key) -> BoxFuture<'a, Result<Option<Note>>> {
    ask::in_background(&client.core.store, key, client.options.op_timeout, |store, key| {
        Box::pin(async move { notes_of(store)?.poll(key).await })
    })
}

pub(in crate::job) async fn raise_note(client: &Client, key: &Key, note: Note) -> Result<Note> {
    with_notes(client, key, move |notes, key| {
        let note = note.clone();
        Box::pin(async move { notes.raise(key, &note).await })
    })
    .await
}

pub(in crate::job) fn unreadable(key: &Key) -> Error {
    let fix = "If no newer version of tenure wrote it, delete it with `tenure jobs forget`";
    Error::new(ErrorKind::Corrupt, format!("the state of the job {key:?} cannot be read. {fix}"))
}

pub(in crate::job) fn cause_of_break(by: &str) -> String {
    format!("lock broken by {by}")
}

pub(in crate::job) fn is_unreadable(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::Corrupt | ErrorKind::Foreign)
}

/// The error for a change that lost to other writes [`MAX_ROUNDS`] times.
pub(in crate::job) fn contended(key: &Key) -> Error {
    let message = format!("the job {key:?} was not changed, because others keep changing it. Try again");
    Error::new(ErrorKind::Unavailable, message)
}

/// Shortens the text to `max_chars` by eliding the middle, because a chain of errors ends with the root cause.
pub(in crate::job) fn shorten(text: &str, max_chars: usize) -> String {
    let length = text.chars().count();
    if length <= max_chars {
        return text.to_owned();
    }

    let head_length = max_chars / 2;
    let tail_length = max_chars.saturating_sub(1) / 2;
    let head = text.chars().take(head_length);
    let tail = text.chars().skip(length - tail_length);
    head.chain(['…']).chain(tail).collect()
}

pub(in crate::job) fn check_has_notes(client: &Client) -> Result<()> {
    notes_of(&**client.store())?;
    Ok(())
}

pub(in crate::job) fn notes_of(store: &dyn Store) -> Result<&dyn NoteStore> {
    store.note_store().ok_or_else(|| {
        let fix = "Use another store, or implement `Store::note_store`";
        let kind = store.capabilities().kind;
        Error::new(ErrorKind::Unsupported, format!("jobs need notes, and this {kind} store has none. {fix}"))
    })
}
