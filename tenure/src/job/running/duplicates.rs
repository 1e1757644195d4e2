//! Notices that a job's crontab line also runs under another name, as when one machine has the name mistyped.
//!
//! This never keeps a slot from running. Two jobs may do different work with the same line, and withholding one would
//! lose that work silently.

use std::time::Duration;

use super::notice::{Notice, Notices};
use super::slot::Slot;
use crate::base::error::Result;
use crate::base::key::Key;
use crate::base::system::host_name;
use crate::client::info::to_system_time;
use crate::job::plan::Plan;
use crate::job::stored::source::Source;
use crate::job::stored::state::State;
use crate::record::Micros;

/// We compare the jobs for this long after ours has started. If the other one starts later, its machine does.
const COMPARE_FOR: Duration = Duration::from_secs(150);

/// The other names of one job's line.
#[derive(Debug, Default)]
pub(super) struct Duplicates {
    others: Vec<Other>,
    /// When this machine first read the job.
    since: Option<Micros>,
}

#[derive(Debug)]
struct Other {
    key: Key,
    is_in_conflict: bool,
}

enum Comparison {
    /// It's gone, or has another line by now.
    Unrelated,
    /// Both jobs were running before conflicts were detected.
    Deliberate,
    SameSlot,
    /// One of the two hasn't started the other's slot, but is about to.
    Undecided,
    DifferentSlots,
}

impl Duplicates {
    pub(super) fn add(&mut self, names: Vec<String>) {
        for key in names.into_iter().filter_map(|name| Key::new(name).ok()) {
            if self.others.iter().all(|other| other.key != key) {
                self.others.push(Other { key, is_in_conflict: false });
            }
        }
    }

    /// Call this after each read of the job, with the current `slot`.
    pub(super) async fn check(&mut self, slot: &Slot, source: &Source, state: &State, notices: &Notices) {
        let key = &slot.plan.key;
        let has_just_run = state.run.as_ref().is_some_and(|run| slot.clock.since(run.started) < COMPARE_FOR);
        let since = *self.since.get_or_insert(slot.clock.now());
        let mut index = 0;
        while let Some(other) = self.others.get_mut(index) {
            index += 1;
            if !other.is_in_conflict && !has_just_run {
                continue;
            }
            // If the store fails, the next read tries again.
            let Ok(comparison) = compare(slot, source, state, &other.key, since).await else { continue };

            let name = &other.key;
            let other_job = Some(name.as_str().to_owned());
            match comparison {
                Comparison::Undecided => continue,
                Comparison::SameSlot if other.is_in_conflict => continue,
                Comparison::SameSlot => {
                    let cause = format!(
                        "the jobs {key:?} and {name:?} have the same line, so it runs twice. Use one name on all machines, \
                         and forget the other job. If each machine needs its own run, use --on or --each-host"
                    );
                    let slot = to_system_time(state.run.as_ref().map_or(slot.at, |run| run.slot));
                    notices.send(Notice::Conflict { other_job, slot, cause });
                }
                _ if other.is_in_conflict => notices.send(Notice::ConflictEnded { other_job }),
                Comparison::Deliberate => notices.send(Notice::SameLine(format!(
                    "the jobs {key:?} and {name:?} have the same line, so it runs twice. If that's intended, give each \
                     line an --on that names its machines"
                ))),
                Comparison::Unrelated | Comparison::DifferentSlots => {}
            }

            other.is_in_conflict = matches!(comparison, Comparison::SameSlot);
            if let Comparison::Unrelated | Comparison::Deliberate = comparison {
                index -= 1;
                self.others.remove(index);
            }
        }
    }
}

async fn compare(slot: &Slot, source: &Source, ours: &State, other: &Key, since: Micros) -> Result<Comparison> {
    let Plan { client, .. } = &*slot.plan;
    let Some(theirs) = State::peek(client, other).await? else { return Ok(Comparison::Unrelated) };
    let Some(their_source) = Source::read(client, other).await else { return Ok(Comparison::Undecided) };
    if their_source.line_hash != source.line_hash {
        return Ok(Comparison::Unrelated);
    }
    if their_source.is_established && source.is_established {
        return Ok(Comparison::Deliberate);
    }

    let now = slot.clock.now();
    let is_paused = |state: &State| state.paused_until.is_some_and(|until| now < until);
    let is_overdue = |state: &State| now > state.timetable.overdue;
    let latest_slot = |state: &State| state.run.as_ref().filter(|run| !run.is_triggered()).map(|run| run.slot);
    // This machine made the other run itself, before its name for the line was corrected.
    let is_old = |state: &State| state.run.as_ref().is_some_and(|run| run.started < since);
    let is_repaired = is_old(ours) && is_old(&theirs) && theirs.run.as_ref().is_some_and(|run| run.host == host_name());
    Ok(if is_paused(ours) || is_paused(&theirs) || is_repaired {
        Comparison::DifferentSlots
    } else if latest_slot(ours).is_some() && latest_slot(ours) == latest_slot(&theirs) {
        Comparison::SameSlot
    } else if is_overdue(ours) || is_overdue(&theirs) {
        Comparison::DifferentSlots
    } else {
        Comparison::Undecided
    })
}
