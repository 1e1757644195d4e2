//! Joins the commands of operations that are ready at the same time. Nothing waits in order to be joined.
//!
//! Each operation gets the replies that it would get alone. `part.rs` has the commands.

use redis::Value;
use smallvec::{SmallVec, smallvec};

use super::part::{self, Call, LOCKS_PER_CALL, LOCKS_PER_TICK, Part, Take};
use super::vote::{self, Proposal, Vote};
use crate::store::builtin::redis::errors;
use crate::store::builtin::redis::keys::LockKeys;

/// How many operations are sorted into calls and ticks at a time.
const MAX_BATCH_SIZE: usize = 256;

/// The replies to the commands of one task.
pub(crate) type Replies = SmallVec<[Value; 2]>;

/// Operations that are not written yet, each with the task `T` that waits for it. They are written in the order of
/// these fields.
pub(super) struct Batch<T> {
    calls: BySlot<Call, T>,
    takes: BySlot<Take, T>,
    proposals: BySlot<Proposal, T>,
    returns: BySlot<Vote, T>,
}

/// Operations of one kind, sorted by slot and then by arrival. Each has the same index in the first three lists.
struct BySlot<P, T> {
    slots: Vec<u16>,
    parts: Vec<P>,
    tasks: Vec<T>,
    /// The hashes of their locks, in any order.
    locks: Vec<u64>,
}

/// The tasks that wait for the replies to commands that were written together.
pub(super) enum Tasks<T> {
    One(T),
    /// Each has its own `SET`, and they share a tick.
    Tick(Vec<T>),
    /// They share a call of the script, whose reply is the last one.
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

    /// Whether the part may be added before the batch is written. It must not overtake an operation on its lock. And a lock
    /// that the batch takes gets no other operation, because a second holder would get the same fence.
    pub(super) fn has_room_for(&self, part: &Part) -> bool {
        let lock = &part.keys().hash;
        let would_overtake = match part {
            Part::Call(_) | Part::Take(_) => self.proposals.locks.contains(lock) || self.returns.locks.contains(lock),
            Part::Proposal(_) => self.returns.locks.contains(lock),
            Part::Return(_) => false,
        };
        self.len() < MAX_BATCH_SIZE && !would_overtake && !self.takes.locks.contains(lock)
    }

    /// Adds an operation. Only those of the same kind and slot are joined.
    pub(super) fn add(&mut self, part: Part, task: T) {
        let LockKeys { slot, hash, .. } = *part.keys();
        match part {
            Part::Call(call) => self.calls.insert(slot, hash, call, task),
            Part::Take(take) => self.takes.insert(slot, hash, take, task),
            Part::Proposal(proposal) => self.proposals.insert(slot, hash, proposal, task),
            Part::Return(vote) => self.returns.insert(slot, hash, vote, task),
        }
    }

    /// Empties the batch, and appends its encoded commands to `out`. For each set of operations that share their
    /// commands, it calls `expect_replies` with the number of replies to those commands, and the tasks that wait for them.
    pub(super) fn write(&mut self, out: &mut Vec<u8>, mut expect_replies: impl FnMut(usize, Tasks<T>)) {
        self.calls.drain_in_groups(LOCKS_PER_CALL, Tasks::Call, |calls, tasks| {
            part::write_calls(calls, out);
            expect_replies(1, tasks);
        });
        self.takes.drain_in_groups(LOCKS_PER_TICK, Tasks::Tick, |takes, tasks| {
            part::write_takes(takes, out);
            // Each `SET` has a reply, and the tick has one more.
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

    /// Removes all operations, and passes up to `limit` of one slot to each call of `write`. `several` wraps the tasks
    /// of a group that has more than one.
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
    /// Gives each task its own replies.
    pub(super) fn answer(self, mut replies: Replies, mut give: impl FnMut(T, Replies)) {
        match self {
            Self::One(task) => give(task, replies),
            Self::Tick(tasks) => {
                let reply_to_tick = replies.pop().unwrap_or_default();
                for (task, reply_to_set) in tasks.into_iter().zip(replies) {
                    give(task, smallvec![reply_to_set, reply_to_tick.clone()]);
                }
            }
            Self::Call(tasks) => {
                let answers = split_reply(replies.pop().unwrap_or_default(), tasks.len());
                for (task, answer) in tasks.into_iter().zip(answers) {
                    give(task, smallvec![answer]);
                }
            }
        }
    }
}

/// The answer for each of the `count` operations of a joined call.
///
/// An answer is `Nil` if the server has not run the operation, which then has to be sent alone. All answers are `Nil`
/// if the user may not use one of the keys (`NOPERM`), or if the keys are in different slots (`CROSSSLOT`). The script
/// also answers `Nil` for a lock whose key is missing, because behind a proxy another shard may have that key.
pub(crate) fn split_reply(reply: Value, count: usize) -> Vec<Value> {
    let is_refused_for_keys = errors::has_code(&reply, "NOPERM") || errors::has_code(&reply, "CROSSSLOT");
    if is_refused_for_keys {
        return vec![Value::Nil; count];
    }

    match reply {
        Value::Array(answers) if answers.len() == count => answers.into_iter().map(restore_error).collect(),
        Value::ServerError(_) => vec![reply; count],
        // The reply is unexpected. Each operation gets an empty array, which is no valid answer, so that it fails as
        // `Corrupt`.
        _ => vec![Value::Array(Vec::new()); count],
    }
}

/// In a joined call, the script returns the error of an operation as a string. This makes it an error again.
fn restore_error(answer: Value) -> Value {
    let Value::BulkString(error) = &answer else { return answer };
    let line = String::from_utf8_lossy(error).replace(['\r', '\n'], " ");
    redis::parse_redis_value(format!("-{line}\r\n").as_bytes()).unwrap_or(answer)
}

#[cfg(test)]
mod tests;
