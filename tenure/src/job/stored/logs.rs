//! The tail of an attempt's output, in three notes: for the running attempt, the latest success and the latest failure.
//!
//! ```text
//!   version:  fence (64 bits) │ stage (2) │ rewrites (18) │ bytes printed so far (44)
//!   value:    the last bytes
//! ```
//!
//! A progress bar can change the last line without making the output longer. `rewrites` raises the version then.
//!
//! A write needs no read, and a late write never replaces newer output. For the same reason, output is deleted by
//! writing an empty note over it: a late `remove` could hit the next attempt's output, and needs more permissions.
//!
//! An attempt also leaves a [spare copy](spare_parts) of its final output for a while, because the next attempt can
//! replace the other one before a follower has read it.
//!
//! Readers match the fence, so they never show one attempt's output for another.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;

use super::companion::Part;
use super::info::{RunInfo, RunResult};
use super::notes::{notes_of, poll_note, raise_note, with_notes};
use super::run_record::RunRecord;
use super::state::State;
use crate::base::env::Moment;
use crate::base::error::Result;
use crate::base::key::Key;
use crate::client::client::Client;
use crate::job::time::clock::Clock;
use crate::store::{Note, ask};

/// The maximum output that any store keeps per attempt, in bytes.
pub const MAX_LOG: usize = Note::MAX_LARGE;
/// The rate limit for a running attempt's writes, on a store that keeps every write until the next compaction.
const BYTES_PER_SECOND: u64 = 1024;
/// The delay after a failed write.
const PAUSE_AFTER_ERROR: Duration = Duration::from_secs(30);
/// How long a follower, which polls every second, gets to read an attempt's final output. A running attempt's first write
/// comes later than this.
const TIME_FOR_FOLLOWERS: Duration = Duration::from_secs(3);
const PRINTED_BITS: u32 = 44;
const REWRITES_BITS: u32 = 18;

/// The tail of an attempt's output. Treat it as untrusted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Log {
    /// The last bytes. They may start and end in the middle of a character.
    pub tail: Bytes,
    /// The length of the whole output, in which a redrawn line counts once. A redraw can therefore lower it.
    pub printed: u64,
    /// Whether the attempt had ended when this was stored.
    pub is_final: bool,
}

/// Orders the writes of one attempt. The numbers are stored.
#[derive(Clone, Copy)]
enum Stage {
    /// Deletes the output of earlier attempts.
    Before = 0,
    Partial = 1,
    Final = 2,
    /// Also deletes this attempt's output.
    After = 3,
}

fn version(fence: u64, stage: Stage) -> u128 {
    (u128::from(fence) << 64) | ((stage as u128) << (REWRITES_BITS + PRINTED_BITS))
}

fn empty_note(fence: u64, stage: Stage) -> Note {
    Note { version: version(fence, stage), value: Bytes::new() }
}

fn has_output_of(note: &Note, fence: u64) -> bool {
    (version(fence, Stage::Partial)..version(fence, Stage::After)).contains(&note.version)
}

fn part_for_result(has_succeeded: bool) -> Part {
    if has_succeeded { Part::SuccessLog } else { Part::FailureLog }
}

/// The notes that can take a spare copy of an attempt's final output, in order of preference. After a failure, the note
/// of the latest success is free, because that's only shown as the latest finished attempt.
fn spare_parts(has_succeeded: bool) -> &'static [Part] {
    if has_succeeded { &[Part::RunningLog] } else { &[Part::RunningLog, Part::SuccessLog] }
}

/// Reads the output of one attempt of the job `name`. Returns `None` if it isn't stored.
///
/// # Errors
///
/// Returns an error if the store fails.
///
/// # Cancel safety
///
/// This function is cancel safe: it only reads from the store.
pub async fn read_log(client: &Client, name: &str, run: &RunInfo) -> Result<Option<Log>> {
    let key = &Key::new(name)?;
    let fence = run.fence.get();
    let read_part = async |part: Part| -> Result<Option<Note>> {
        let note = with_notes(client, &part.key(key), |notes, key| notes.peek(key)).await?;
        Ok(note.filter(|note| has_output_of(note, fence)))
    };

    // Output is only deleted from this note once it's in another one, so read it first.
    let running = read_part(Part::RunningLog).await?;
    let ended = match run.result {
        RunResult::Running => None,
        result => read_part(part_for_result(result == RunResult::Succeeded)).await?,
    };

    let mut note = ended.or(running);
    if note.is_none() && run.result == RunResult::Failed {
        note = read_part(Part::SuccessLog).await?;
    }

    let Some(note) = note else { return Ok(None) };
    let printed = (note.version % (1 << PRINTED_BITS)) as u64;
    Ok(Some(Log {
        printed: printed.max(note.value.len() as u64),
        is_final: note.version >= version(fence, Stage::Final),
        tail: note.value,
    }))
}

/// Returns whether any attempt of the job `name` has been set to store its output.
///
/// # Errors
///
/// Returns an error if the store fails.
///
/// # Cancel safety
///
/// This function is cancel safe: it only reads from the store.
pub async fn has_logs(client: &Client, name: &str) -> Result<bool> {
    let state = State::peek(client, &Key::new(name)?).await?;
    Ok(state.is_some_and(|state| state.has_logs))
}

/// Deletes the output of the attempt with this fence and of all earlier ones, including any that's still on its way.
pub(in crate::job) async fn delete_up_to(client: &Client, key: &Key, fence: u64) -> Result<()> {
    for part in [Part::RunningLog, Part::SuccessLog, Part::FailureLog] {
        raise_note(client, &part.key(key), empty_note(fence, Stage::After)).await?;
    }
    Ok(())
}

/// Set once an attempt has found that its job was forgotten. It then stores no more output, even if the job is back.
#[derive(Clone, Debug, Default)]
pub(in crate::job) struct Forgotten(Arc<AtomicBool>);

impl Forgotten {
    pub(in crate::job) fn set(&self) {
        self.0.store(true, Relaxed);
    }

    pub(in crate::job) fn is_set(&self) -> bool {
        self.0.load(Relaxed)
    }
}

/// Stores the output of one attempt, and deletes the output that it makes obsolete.
#[derive(Debug)]
pub struct LogWriter {
    client: Client,
    key: Key,
    fence: u64,
    clock: Clock,
    /// The attempts before this one. The previous one is last.
    earlier: Vec<RunRecord>,
    forgotten: Forgotten,
    /// Whether the previous attempt's output is known to be where it belongs.
    has_filed_previous: bool,
    /// The output of the latest write, which may have reached the store even if it failed.
    sent: Option<Log>,
    rewrites: u32,
    /// Whether the store is known to have `sent`.
    is_stored: bool,
    next_write_at: Moment,
}

impl LogWriter {
    /// `earlier` must end with the attempt before the one with this `fence`.
    pub(in crate::job) fn new(
        client: &Client,
        key: &Key,
        fence: u64,
        clock: Clock,
        earlier: Vec<RunRecord>,
        forgotten: Forgotten,
    ) -> Self {
        Self {
            client: client.clone(),
            key: key.clone(),
            fence,
            clock,
            earlier,
            forgotten,
            has_filed_previous: false,
            sent: None,
            rewrites: 0,
            is_stored: false,
            next_write_at: Moment::default(),
        }
    }

    /// Stores the output of the running attempt if it has changed, unless the last write was too recent.
    ///
    /// # Errors
    ///
    /// Returns an error if the store fails.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn write_if_due(&mut self, log: Log) -> Result<()> {
        let env = self.client.core.store.env.clone();
        // An empty log is stored once too, so that readers can tell a silent attempt from one that keeps no output.
        let is_unchanged = self.is_stored && self.sent.as_ref() == Some(&log);
        if is_unchanged || self.forgotten.is_set() || env.now() < self.next_write_at {
            return Ok(());
        }

        self.next_write_at = env.now() + PAUSE_AFTER_ERROR;
        self.file_previous().await?;
        let note = self.next_note(log, Stage::Partial)?;
        let pause = Duration::from_secs(note.value.len() as u64 / BYTES_PER_SECOND);
        self.raise(Part::RunningLog, note).await?;

        let is_limited = self.client.core.store.properties.keeps_old_writes;
        self.next_write_at = if is_limited { env.now() + pause } else { env.now() };
        self.is_stored = true;
        Ok(())
    }

    /// Stores the attempt's final output, if it keeps any, and deletes the output that can no longer be shown. Call this
    /// after the attempt's result is recorded.
    ///
    /// # Errors
    ///
    /// Returns an error if the store fails.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the next attempt deletes what is left.
    pub async fn finish(mut self, log: Option<Log>, has_succeeded: bool) -> Result<()> {
        let log = log.filter(|_| !self.forgotten.is_set());
        let output = log.map(|log| self.next_note(log, Stage::Final)).transpose()?;
        let no_output = empty_note(self.fence, Stage::Before);
        self.raise(part_for_result(has_succeeded), output.clone().unwrap_or(no_output)).await?;

        self.file_previous().await?;
        let Some(output) = output else {
            return self.raise(Part::RunningLog, empty_note(self.fence, Stage::After)).await;
        };
        for &part in spare_parts(has_succeeded) {
            if !self.may_follower_need(part).await? {
                return self.raise(part, output).await;
            }
        }
        Ok(())
    }

    /// Whether that note still has the output of an attempt that has only just ended.
    async fn may_follower_need(&self, part: Part) -> Result<bool> {
        let has_just_ended =
            |run: &&RunRecord| run.ended().is_some_and(|end| self.clock.since(end) < TIME_FOR_FOLLOWERS);
        let just_ended: Vec<&RunRecord> = self.earlier.iter().filter(has_just_ended).collect();
        if just_ended.is_empty() {
            return Ok(false);
        }
        let note = poll_note(&self.client, &part.key(&self.key)).await?;
        Ok(note.is_some_and(|note| just_ended.iter().any(|run| has_output_of(&note, run.fence))))
    }

    /// Cleans up after the previous attempt, which may have died before it could. Only the first call has an effect.
    ///
    /// # Errors
    ///
    /// Returns an error if the store fails.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn file_previous(&mut self) -> Result<()> {
        let Some(previous) = self.earlier.last().filter(|_| !self.has_filed_previous) else { return Ok(()) };
        let running = poll_note(&self.client, &Part::RunningLog.key(&self.key)).await?;

        let finished = version(previous.fence, Stage::Final)..=version(previous.fence, Stage::After);
        let note = match running {
            // It filed its output itself before it wrote this.
            Some(note) if finished.contains(&note.version) => None,
            Some(note) if has_output_of(&note, previous.fence) => Some(note),
            _ => Some(empty_note(previous.fence, Stage::Before)),
        };
        if let Some(note) = note {
            self.raise(part_for_result(previous.has_succeeded()), note).await?;
        }
        // A success is only shown as the latest finished attempt.
        if !previous.has_succeeded() {
            self.raise(Part::SuccessLog, empty_note(previous.fence, Stage::Before)).await?;
        }
        self.has_filed_previous = true;
        Ok(())
    }

    /// Returns a note with as much of the log as the store accepts, and with a version that replaces our earlier ones.
    fn next_note(&mut self, log: Log, stage: Stage) -> Result<Note> {
        let is_rewrite = self.sent.as_ref().is_some_and(|sent| log.printed <= sent.printed && log != *sent);
        if is_rewrite {
            self.rewrites = (self.rewrites + 1).min((1 << REWRITES_BITS) - 1);
        }
        let printed = log.printed.min((1 << PRINTED_BITS) - 1);
        let version = version(self.fence, stage) | (u128::from(self.rewrites) << PRINTED_BITS) | u128::from(printed);

        // A custom store may have the `kind` of a built-in one, so only what the store itself reports counts.
        let limit = self.client.store().properties().map_or(Note::MAX, |properties| properties.max_log);
        let tail = log.tail.slice(log.tail.len().saturating_sub(limit)..);
        self.sent = Some(log);
        self.is_stored = false;
        Note::large(version, tail)
    }

    async fn raise(&self, part: Part, note: Note) -> Result<()> {
        let key = part.key(&self.key);
        let limit = self.client.options.op_timeout;
        let request = ask::in_background(&self.client.core.store, &key, limit, move |store, key| {
            let note = note.clone();
            Box::pin(async move { notes_of(store)?.raise(key, &note).await })
        });
        request.await?;
        Ok(())
    }
}
