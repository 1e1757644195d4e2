//! Batches the commands of operations that are ready at the same time. Nothing is delayed to fill a batch.
//!
//! Each operation gets the same replies as it would on its own. The commands are in `part.rs`.

use redis::Value;
use smallvec::SmallVec;

use super::part::{self, Call, LOCKS_PER_CALL, LOCKS_PER_TICK, Part, Take};
use super::vote::{self, Proposal, Vote};
use crate::store::builtin::redis::errors;
use crate::store::builtin::redis::keys::LockKeys;

const MAX_BATCH_SIZE: usize = 256;

/// The replies to the commands of one task.
pub(crate) type Replies = SmallVec<Value, 2>;

/// Unwritten operations, each with its waiting task `T`. They are written in field order.
pub(super) struct Batch<T> {
    calls: BySlot<Call, T>,
    takes: BySlot<Take, T>,
    proposals: BySlot<Proposal, T>,
    returns: BySlot<Vote, T>,
}

/// Operations of one kind, sorted by slot and then by arrival. The first three vectors are parallel.
struct BySlot<P, T> {
    slots: Vec<u16>,
    parts: Vec<P>,
    tasks: Vec<T>,
    /// The hashes of their locks, in any order.
    locks: Vec<u64>,
}

/// The tasks waiting on a group of commands.
pub(super) enum Tasks<T> {
    One(T),
    /// Each has its own `SET`, and they share a tick.
    Tick(Vec<T>),
    /// They share a script call, whose reply comes last.
    Call(Vec<T>),
}

impl<T> Default for Batch<T> {
    fn default() -> Self {
        Self { calls: BySlot::new(), takes: BySlot::new(), proposals: BySlot::new(), returns: BySlot::new() }
    }
}

impl<T> Batch<T> {
    fn len(&self) -> usize {
        self.calls.parts.len() + self.takes.parts.len() + self.proposals.parts.len() + self.returns.parts.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Whether `part` can join this batch. It must not overtake another operation on its lock, and a lock that the
    /// batch takes can't have any other operation, because a second holder would get the same fencing token.
    pub(super) fn has_room_for(&self, part: &Part) -> bool {
        let lock = &part.keys().hash;
        let would_overtake = match part {
            Part::Call(_) | Part::Take(_) => self.proposals.locks.contains(lock) || self.returns.locks.contains(lock),
            Part::Proposal(_) => self.returns.locks.contains(lock),
            Part::Return(_) => false,
        };
        self.len() < MAX_BATCH_SIZE && !would_overtake && !self.takes.locks.contains(lock)
    }

    /// Only operations of the same kind and slot are batched together.
    pub(super) fn add(&mut self, part: Part, task: T) {
        let LockKeys { slot, hash, .. } = *part.keys();
        match part {
            Part::Call(call) => self.calls.insert(slot, hash, call, task),
            Part::Take(take) => self.takes.insert(slot, hash, take, task),
            Part::Proposal(proposal) => self.proposals.insert(slot, hash, proposal, task),
            Part::Return(vote) => self.returns.insert(slot, hash, vote, task),
        }
    }

    /// Drains the batch, encoding its commands into `out`. Calls `expect_replies` for each group of operations that
    /// share commands, with the number of replies and the tasks waiting for them.
    pub(super) fn write(&mut self, out: &mut Vec<u8>, mut expect_replies: impl FnMut(usize, Tasks<T>)) {
        self.calls.drain_in_groups(LOCKS_PER_CALL, Tasks::Call, |calls, tasks| {
            part::write_calls(calls, out);
            expect_replies(1, tasks);
        });
        self.takes.drain_in_groups(LOCKS_PER_TICK, Tasks::Tick, |takes, tasks| {
            part::write_takes(takes, out);
            // One reply per `SET`, plus one for the tick.
            expect_replies(takes.len() + 1, tasks);
        });
        self.proposals.drain_in_groups(LOCKS_PER_CALL, Tasks::Call, |proposals, tasks| {
            vote::write_proposals(proposals, out);
            expect_replies(proposals.len(), tasks);
        });
        self.returns.drain_in_groups(LOCKS_PER_CALL, Tasks::Call, |votes, tasks| {
            vote::write_returns(votes, out);
            expect_replies(1, tasks);
        });
    }
}

impl<P, T> BySlot<P, T> {
    fn new() -> Self {
        Self { slots: Vec::new(), parts: Vec::new(), tasks: Vec::new(), locks: Vec::new() }
    }

    fn insert(&mut self, slot: u16, lock: u64, part: P, task: T) {
        self.locks.push(lock);
        let index = self.slots.partition_point(|other| *other <= slot);
        self.slots.insert(index, slot);
        self.parts.insert(index, part);
        self.tasks.insert(index, task);
    }

    /// Drains the operations into `write`, in same-slot groups of up to `limit`. `several` wraps the tasks of groups
    /// with more than one.
    fn drain_in_groups(
        &mut self,
        limit: usize,
        several: fn(Vec<T>) -> Tasks<T>,
        mut write: impl FnMut(&[P], Tasks<T>),
    ) {
        let mut tasks = self.tasks.drain(..);
        let mut start = 0;
        for group in self.slots.chunk_by(u16::eq).flat_map(|of_one_slot| of_one_slot.chunks(limit)) {
            let its_tasks = match group.len() {
                1 => Tasks::One(tasks.next().expect("each part has a task")),
                count => several(tasks.by_ref().take(count).collect()),
            };
            write(&self.parts[start..start + group.len()], its_tasks);
            start += group.len();
        }
        self.slots.clear();
        self.parts.clear();
        self.locks.clear();
    }
}

impl<T> Tasks<T> {
    pub(super) fn len(&self) -> usize {
        match self {
            Self::One(_) => 1,
            Self::Tick(tasks) | Self::Call(tasks) => tasks.len(),
        }
    }

    /// Gives each task its own replies.
    pub(super) fn answer(self, mut replies: Replies, mut give: impl FnMut(T, Replies)) {
        match self {
            Self::One(task) => give(task, replies),
            Self::Tick(tasks) => {
                let reply_to_tick = replies.pop().unwrap_or_default();
                for (task, reply_to_set) in tasks.into_iter().zip(replies) {
                    give(task, SmallVec::from([reply_to_set, reply_to_tick.clone()]));
                }
            }
            Self::Call(tasks) => {
                let answers = split_reply(replies.pop().unwrap_or_default(), tasks.len());
                for (task, answer) in tasks.into_iter().zip(answers) {
                    give(task, SmallVec::from([answer]));
                }
            }
        }
    }
}

/// Splits the reply to a batched call into one per operation.
///
/// `Nil` means that the operation wasn't run and must be sent on its own. That applies to all of them if a key is
/// denied (`NOPERM`) or the keys span slots (`CROSSSLOT`). The script also returns `Nil` for a missing key, because
/// behind a proxy it may be on another shard.
pub(crate) fn split_reply(reply: Value, count: usize) -> Vec<Value> {
    let is_refused_for_keys = errors::has_code(&reply, "NOPERM") || errors::has_code(&reply, "CROSSSLOT");
    if is_refused_for_keys {
        return vec![Value::Nil; count];
    }

    match reply {
        Value::Array(answers) if answers.len() == count => answers.into_iter().map(restore_error).collect(),
        Value::ServerError(_) => vec![reply; count],
        // An empty array is never a valid reply, so each operation fails as `Corrupt`.
        _ => vec![Value::Array(Vec::new()); count],
    }
}

/// A batched call returns each operation's error as a string. This converts it back.
fn restore_error(answer: Value) -> Value {
    let Value::BulkString(error) = &answer else { return answer };
    let line = String::from_utf8_lossy(error).replace(['\r', '\n'], " ");
    redis::parse_redis_value(format!("-{line}\r\n").as_bytes()).unwrap_or(answer)
}

#[cfg(test)]
mod tests;
