//! Notices a *twin*: another daemon that writes our entry, because it has the same host name, application and file.
//!
//! That's normal for a moment, while a daemon is replaced. If it lasts, the two split each other's `--each-host` jobs.
//! Nothing here reads the store or a clock.

use super::entry::{Entry, MachineState};

/// A twin is lasting once it has overwritten our entry in this many rounds.
const ROUNDS_UNTIL_LASTING: u32 = 3;
/// A daemon is gone once it hasn't written in this many rounds. Its heartbeats drift against ours, so one isn't enough.
const ROUNDS_UNTIL_GONE: u32 = 2;

#[derive(Debug)]
pub(super) struct Twin {
    pub(super) entry: Entry,
    /// Whether we could see its process. If it's in another container, we can't.
    pub(super) was_visible: bool,
    /// Whether it has overwritten our entry, which a predecessor that crashed can't have done.
    pub(super) is_concurrent: bool,
}

/// Counts the rounds in which a twin has written. Rounds that fail don't count.
#[derive(Debug, Default)]
pub(super) struct Sightings {
    is_seen_in_this_round: bool,
    rounds_seen: u32,
    rounds_unseen: u32,
}

impl Sightings {
    pub(super) fn note(&mut self, twin: &Twin) {
        // A daemon that is draining starts no more runs.
        self.is_seen_in_this_round |= twin.is_concurrent && twin.entry.state == MachineState::Up;
    }

    pub(super) fn end_round(&mut self) {
        if std::mem::take(&mut self.is_seen_in_this_round) {
            self.rounds_seen = self.rounds_seen.saturating_add(1);
            self.rounds_unseen = 0;
            return;
        }
        self.rounds_unseen = self.rounds_unseen.saturating_add(1);
        if self.rounds_unseen >= ROUNDS_UNTIL_GONE {
            self.rounds_seen = 0;
        }
    }

    pub(super) fn is_lasting(&self) -> bool {
        self.rounds_seen >= ROUNDS_UNTIL_LASTING
    }
}

/// What to do about a lasting twin.
#[derive(Debug, PartialEq)]
pub(super) enum Remedy {
    /// The twin is another machine, and the younger one, so it takes another name.
    Keep,
    /// We take this name.
    Rename(String),
    /// The two may share a disk, where running a job twice could do harm.
    Page,
}

impl Remedy {
    pub(super) fn of(own: &Entry, twin: &Entry) -> Self {
        match (&own.boot, &twin.boot) {
            (Some(ours), Some(theirs)) if ours != theirs => {
                let is_younger = (own.started, own.instance) > (twin.started, twin.instance);
                if is_younger { Self::Rename(format!("{}~{ours:.4}", own.host)) } else { Self::Keep }
            }
            _ => Self::Page,
        }
    }
}

/// Watches the daemon that has kept the name we gave up.
#[derive(Debug, Default)]
pub(super) struct Elder {
    entry: Option<Entry>,
    /// `None` before the first read, and after an error.
    rounds_unchanged: Option<u32>,
}

impl Elder {
    /// Call this with its entry in each round.
    pub(super) fn is_gone(&mut self, entry: Option<Entry>) -> bool {
        self.rounds_unchanged = match self.rounds_unchanged {
            Some(rounds) if entry == self.entry => Some(rounds + 1),
            _ => Some(0),
        };
        let is_leaving = entry.as_ref().is_some_and(|entry| entry.state != MachineState::Up);
        self.entry = entry;
        is_leaving || self.rounds_unchanged >= Some(ROUNDS_UNTIL_GONE)
    }
}
