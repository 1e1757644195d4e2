//! Joins the commands of operations that are ready at the same time. Nothing waits in order to be joined.
//!
//! ```text
//!   SET a, XADD clock     SET b, XADD clock      ──▶  SET a, SET b, XADD clock
//!   EVALSHA renew c       EVALSHA release d      ──▶  EVALSHA joined c d
//! ```
//!
//! An `XADD` to the clock is a *tick*. A *take* is the `SET` and the tick that take a free lock, and a *call* runs the
//! script for a renewal or a release.
//!
//! Each operation gets the replies that it would get alone. `locks/` makes the single commands, and
//! `scripts/joined.lua` answers a joined call.

use std::cell::RefCell;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::io::Write;

use redis::{Arg, Cmd, RedisWrite, Value};
use smallvec::{SmallVec, smallvec};

use crate::store::builtin::redis::errors;

/// How many locks share a call of the script. The server does nothing else meanwhile.
pub(crate) const LOCKS_PER_CALL: usize = 64;
/// How many locks share a tick. Their number is small, because the tick's entry in the clock has all their ids, and a
/// listing reads a hundred entries.
const LOCKS_PER_TICK: usize = 16;
/// How many operations are sorted into calls and ticks at a time.
const MAX_BATCH_SIZE: usize = 256;
/// The room that is reserved for a new command, so that it seldom has to grow.
const USUAL_WORDS: usize = 10;
const USUAL_BYTES: usize = 256;

thread_local! {
    /// The memory of commands that were written. The allocator itself keeps too few blocks at hand for a batch.
    static SPARE_COMMANDS: RefCell<Vec<Cmd>> = const { RefCell::new(Vec::new()) };
}

/// An empty command. It uses the memory of an earlier one if possible.
pub(crate) fn recycled_command() -> Cmd {
    match SPARE_COMMANDS.try_with(|spare| spare.borrow_mut().pop()) {
        Ok(Some(command)) => command,
        // No command is left over, or the thread is ending and its list is gone.
        Ok(None) | Err(_) => Cmd::with_capacity(USUAL_WORDS, USUAL_BYTES),
    }
}

/// The replies to the commands of one task.
pub(crate) type Replies = SmallVec<[Value; 2]>;

/// The commands of one operation.
pub(crate) enum Part {
    /// `SET lock …`, and `XADD clock … id`.
    Take([Cmd; 2]),
    /// `EVALSHA sha count lock clocks… operation_name id fence ms`, for a renewal, or for a release without a fence and
    /// a tombstone.
    Call([Cmd; 1]),
}

impl Part {
    /// The commands if the operation is alone.
    pub(crate) fn commands(&self) -> &[Cmd] {
        match self {
            Self::Take(commands) => commands,
            Self::Call(commands) => commands,
        }
    }

    fn kind(&self) -> Kind {
        match self {
            Self::Take(_) => Kind::Take,
            Self::Call(_) => Kind::Call,
        }
    }

    fn lock_hash(&self) -> u64 {
        let lock = match self {
            Self::Take([set, _tick]) => words(set).nth(1),
            Self::Call([call]) => lock_of_call(call),
        };
        BuildHasherDefault::<DefaultHasher>::new().hash_one(lock)
    }
}

impl Drop for Part {
    /// Keeps the memory of the commands for [`recycled_command`].
    fn drop(&mut self) {
        let commands: &mut [Cmd] = match self {
            Self::Take(commands) => commands,
            Self::Call(commands) => commands,
        };

        // `try_with` fails while the thread is ending. Then the memory is freed as usual.
        let _ = SPARE_COMMANDS.try_with(|spare| {
            let mut spare = spare.borrow_mut();
            for command in commands {
                if spare.len() < MAX_BATCH_SIZE {
                    command.clear();
                    spare.push(command.take());
                }
            }
        });
    }
}

/// The kind of a [`Part`]. A batch is written in this order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Call,
    Take,
}

/// Operations may be joined if they are in the same group.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Group {
    kind: Kind,
    slot: u16,
}

/// An operation, and the task `T` that waits for it.
struct Operation<T> {
    slot: u16,
    part: Part,
    task: T,
}

impl<T> Operation<T> {
    fn group(&self) -> Group {
        Group { kind: self.part.kind(), slot: self.slot }
    }
}

/// Operations that are not written yet.
pub(super) struct Batch<T> {
    operations: Vec<Operation<T>>,
    /// The hash of the lock of each [`Part::Take`] among the operations.
    hashes_of_taken_locks: Vec<u64>,
}

/// The tasks that wait for the replies to commands that were written together.
pub(super) enum Tasks<T> {
    One(T),
    /// Each has its own `SET`, and they share a tick.
    Tick(Vec<T>),
    /// They share a call of the script.
    Call(Vec<T>),
}

impl<T> Default for Batch<T> {
    fn default() -> Self {
        Self { operations: Vec::new(), hashes_of_taken_locks: Vec::new() }
    }
}

impl<T> Batch<T> {
    pub(super) fn is_empty(&self) -> bool {
        self.operations.is_empty()
    }

    /// Whether the part may be added before the batch is written. If the batch takes a lock, it must not get another
    /// operation on that lock: a call would overtake the `SET`, and a second holder would get the same fence.
    pub(super) fn has_room_for(&self, part: &Part) -> bool {
        self.operations.len() < MAX_BATCH_SIZE && !self.hashes_of_taken_locks.contains(&part.lock_hash())
    }

    /// Adds an operation. Only those of the same `slot` are joined.
    pub(super) fn add(&mut self, slot: u16, part: Part, task: T) {
        if let Part::Take(_) = part {
            self.hashes_of_taken_locks.push(part.lock_hash());
        }
        self.operations.push(Operation { slot, part, task });
    }

    /// Empties the batch, and appends its encoded commands to `out`: first all calls, and then all takes. For each set
    /// of operations that share their commands, it calls `expect_replies` with the number of replies to those commands,
    /// and the tasks that wait for them.
    pub(super) fn write(&mut self, out: &mut Vec<u8>, mut expect_replies: impl FnMut(usize, Tasks<T>)) {
        self.hashes_of_taken_locks.clear();
        self.operations.sort_by_key(Operation::group);

        let mut operations = self.operations.drain(..).peekable();
        while let Some(first) = operations.next() {
            let group = first.group();
            let is_in_group = |operation: &Operation<T>| operation.group() == group;
            let is_alone = !operations.peek().is_some_and(is_in_group);
            if is_alone {
                for command in first.part.commands() {
                    command.write_packed_command(out);
                }
                expect_replies(first.part.commands().len(), Tasks::One(first.task));
                continue;
            }

            let limit = match group.kind {
                Kind::Call => LOCKS_PER_CALL,
                Kind::Take => LOCKS_PER_TICK,
            };
            let mut parts = Vec::new();
            let mut tasks = Vec::new();
            let mut next_to_join = Some(first);
            while let Some(operation) = next_to_join {
                parts.push(operation.part);
                tasks.push(operation.task);
                next_to_join = if parts.len() < limit { operations.next_if(is_in_group) } else { None };
            }

            match group.kind {
                Kind::Call => {
                    write_calls(&parts, out);
                    let reply_count = 1;
                    expect_replies(reply_count, Tasks::Call(tasks));
                }
                Kind::Take => {
                    write_takes(&parts, out);
                    // Each `SET` has a reply, and the tick has one more.
                    let reply_count = tasks.len() + 1;
                    expect_replies(reply_count, Tasks::Tick(tasks));
                }
            }
        }
    }
}

/// Writes one call in place of those of these [`Part::Call`]s.
fn write_calls(parts: &[Part], out: &mut Vec<u8>) {
    let calls: Vec<&Cmd> = parts.iter().map(|part| &part.commands()[0]).collect();
    join_calls(&calls).write_packed_command(out);
}

/// Writes the `SET` of each [`Part::Take`], and then one tick for all of them.
fn write_takes(parts: &[Part], out: &mut Vec<u8>) {
    let mut ticks = Vec::with_capacity(parts.len());
    for part in parts {
        if let Part::Take([set, tick]) = part {
            set.write_packed_command(out);
            ticks.push(tick);
        }
    }
    join_ticks(&ticks).write_packed_command(out);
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

/// One `XADD` in place of several. They differ only in their last word, the request's id. The joined one has all ids in
/// that word.
fn join_ticks(ticks: &[&Cmd]) -> Cmd {
    // The capacity is an estimate: the 8 words of an `XADD`, with 34 bytes for each id and 128 for the rest.
    let mut joined = Cmd::with_capacity(8, 128 + 34 * ticks.len());
    let index_of_id = ticks[0].args_iter().len() - 1;
    for word in words(ticks[0]).take(index_of_id) {
        joined.arg(word);
    }

    let ids = ticks.iter().filter_map(|tick| words(tick).last());
    add_concatenated(&mut joined, ids);
    joined
}

/// One call of the script in place of several that have the form of [`Part::Call`], and the same clocks:
///
/// ```text
///   EVALSHA sha key_count locks… clocks… joined lock_count heads… ttls…
/// ```
///
/// If an exclusive holder is alone, the lock's value usually begins with that holder's id and fence (see
/// `scripts/read.lua`). The *head* of an operation is the beginning that the operation expects: `id fence ` for a
/// renewal, and `id ` for a release. The script tells a renewal from a release by the length of the head. Only renewals
/// have a ttl.
pub(crate) fn join_calls(calls: &[&Cmd]) -> Cmd {
    let first_call: Vec<&[u8]> = words(calls[0]).collect();
    let [evalsha, sha, _key_count, _lock, ref clocks @ .., _operation_name, _id, _fence, _ttl] = first_call[..] else {
        unreachable!("a call has the form of `Part::Call`")
    };

    // Each call adds up to 3 words: its lock, its head and its ttl.
    let estimated_words = 8 + 3 * calls.len();
    let estimated_bytes = 128 + 96 * calls.len();
    let mut joined = Cmd::with_capacity(estimated_words, estimated_bytes);

    let key_count = calls.len() + clocks.len();
    joined.arg(evalsha).arg(sha).arg(key_count);
    for lock in calls.iter().filter_map(|call| lock_of_call(call)) {
        joined.arg(lock);
    }
    for clock in clocks {
        joined.arg(clock);
    }
    joined.arg(JOINED_OPERATION_NAME).arg(calls.len());

    let keys_per_call = 1 + clocks.len();
    let mut ttls = Vec::new();
    for call in calls {
        let mut after_keys = words(call).skip(WORDS_BEFORE_LOCK + keys_per_call);
        let operation_name = after_keys.next().unwrap_or_default();
        let id = after_keys.next().unwrap_or_default();
        let fence = after_keys.next().unwrap_or_default();
        let ttl = after_keys.next().unwrap_or_default();
        if operation_name == b"renew" {
            add_concatenated(&mut joined, [id, b" ", fence, b" "]);
            ttls.push(ttl);
        } else {
            add_concatenated(&mut joined, [id, b" "]);
        }
    }

    for ttl in ttls {
        joined.arg(ttl);
    }
    joined
}

/// This name tells the script that the call has several operations.
const JOINED_OPERATION_NAME: &str = "joined";

/// In a call, `EVALSHA`, the hash and the number of keys come before the lock.
const WORDS_BEFORE_LOCK: usize = 3;

fn lock_of_call(call: &Cmd) -> Option<&[u8]> {
    words(call).nth(WORDS_BEFORE_LOCK)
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

/// Adds one argument that consists of these pieces.
fn add_concatenated<'a>(command: &mut Cmd, pieces: impl IntoIterator<Item = &'a [u8]>) {
    let mut argument = command.writer_for_next_arg();
    for piece in pieces {
        // Writing to memory cannot fail.
        let _ = argument.write_all(piece);
    }
}

/// The name of a command, and then its arguments.
fn words(command: &Cmd) -> impl Iterator<Item = &[u8]> {
    command.args_iter().map(|arg| if let Arg::Simple(word) = arg { word } else { &[] })
}
