//! Joins the commands of operations that are ready at the same time. Nothing waits in order to be joined.
//!
//! ```text
//!   SET a, XADD clock     SET b, XADD clock      ──▶  SET a, SET b, XADD clock
//!   EVALSHA renew c       EVALSHA release d      ──▶  EVALSHA joined c d
//! ```
//!
//! Each operation gets the replies that it would get alone. `locks/` makes the single commands, and `scripts/joined.lua` answers
//! a joined call.

use std::cell::RefCell;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::io::Write;

use redis::{Arg, Cmd, RedisWrite, Value};
use smallvec::{SmallVec, smallvec};

use crate::store::builtin::redis::errors;

/// How many locks share a call of the script. The server does nothing else meanwhile.
pub(crate) const CALL: usize = 64;
/// How many locks share a tick. Its entry in the clock has all their ids, and a listing reads a hundred entries.
const TICK: usize = 16;
/// How many operations are sorted into calls and ticks at a time.
const BATCH: usize = 256;

thread_local! {
    /// The memory of commands that were written. The allocator itself keeps too few blocks at hand for a batch.
    static UNUSED: RefCell<Vec<Cmd>> = const { RefCell::new(Vec::new()) };
}

/// An empty command.
pub(crate) fn command() -> Cmd {
    UNUSED.try_with(|unused| unused.borrow_mut().pop()).ok().flatten().unwrap_or_else(|| Cmd::with_capacity(10, 256))
}

/// The replies to the commands of one task.
pub(crate) type Replies = SmallVec<[Value; 2]>;

/// The commands of one operation.
pub(crate) enum Part {
    /// `SET lock …`, and `XADD clock … id`.
    Take([Cmd; 2]),
    /// `EVALSHA sha count lock clocks… name id fence ms`, for a renewal, or for a release without a fence and a tombstone.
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

    fn lock(&self) -> u64 {
        let at = if matches!(self, Self::Take(_)) { 1 } else { 3 };
        BuildHasherDefault::<DefaultHasher>::new().hash_one(words(&self.commands()[0]).nth(at))
    }
}

impl Drop for Part {
    fn drop(&mut self) {
        let commands = match self {
            Self::Take(commands) => &mut commands[..],
            Self::Call(commands) => commands,
        };
        commands.iter_mut().for_each(Cmd::clear);
        let _ = UNUSED.try_with(|unused| {
            let room = BATCH - unused.borrow().len();
            unused.borrow_mut().extend(commands.iter_mut().take(room).map(Cmd::take));
        });
    }
}

/// Operations that are not written yet, each with the task `T` that waits for it.
pub(super) struct Batch<T> {
    parts: Vec<(u16, Part, T)>,
    /// The hashes of the locks that the parts take.
    taken: Vec<u64>,
}

/// The tasks that wait for the replies to commands that were written together.
pub(super) enum Tasks<T> {
    One(T),
    Tick(Vec<T>),
    Call(Vec<T>),
}

impl<T> Default for Batch<T> {
    fn default() -> Self {
        Self { parts: Vec::new(), taken: Vec::new() }
    }
}

impl<T> Batch<T> {
    pub(super) fn is_empty(&self) -> bool {
        self.parts.is_empty()
    }

    /// Whether the part may be added before the batch is written. After a lock was taken, its next operation may not: a call would
    /// overtake the `SET`, and a second holder would get the same fence.
    pub(super) fn has_room_for(&self, part: &Part) -> bool {
        self.parts.len() < BATCH && !self.taken.contains(&part.lock())
    }

    /// Adds an operation. Only those of the same `slot` are joined.
    pub(super) fn add(&mut self, slot: u16, part: Part, task: T) {
        if let Part::Take(_) = part {
            self.taken.push(part.lock());
        }
        self.parts.push((slot, part, task));
    }

    /// Writes all calls, and then takes the locks. `expect` gets the number of replies for each group of tasks, in their order.
    pub(super) fn write(&mut self, out: &mut Vec<u8>, mut expect: impl FnMut(usize, Tasks<T>)) {
        let group = |(slot, part, _): &(u16, Part, T)| (matches!(part, Part::Take(_)), *slot);
        self.taken.clear();
        self.parts.sort_by_key(group);
        let mut all = self.parts.drain(..).peekable();
        while let Some(first) = all.next() {
            let own @ (is_take, _) = group(&first);
            if all.peek().is_none_or(|next| group(next) != own) {
                let (_, part, task) = first;
                part.commands().iter().for_each(|command| command.write_packed_command(out));
                expect(part.commands().len(), Tasks::One(task));
                continue;
            }
            let same = std::iter::once(first).chain(std::iter::from_fn(|| all.next_if(|next| group(next) == own)));
            let (parts, tasks): (Vec<Part>, Vec<T>) =
                same.take(if is_take { TICK } else { CALL }).map(|(_, part, task)| (part, task)).unzip();
            let nth = |n: usize| parts.iter().map(|part| &part.commands()[n]).collect::<Vec<_>>();
            if is_take {
                nth(0).into_iter().chain([&tick(&nth(1))]).for_each(|command| command.write_packed_command(out));
                expect(tasks.len() + 1, Tasks::Tick(tasks));
            } else {
                call(&nth(0)).write_packed_command(out);
                expect(1, Tasks::Call(tasks));
            }
        }
    }
}

impl<T> Tasks<T> {
    /// Gives each task its own replies.
    pub(super) fn answer(self, mut replies: Replies, mut give: impl FnMut(T, Replies)) {
        match self {
            Self::One(task) => give(task, replies),
            Self::Tick(tasks) => {
                let time = replies.pop().unwrap_or_default();
                tasks.into_iter().zip(replies).for_each(|(task, set)| give(task, smallvec![set, time.clone()]));
            }
            Self::Call(tasks) => {
                let answers = answers(replies.pop().unwrap_or_default(), tasks.len());
                tasks.into_iter().zip(answers).for_each(|(task, answer)| give(task, smallvec![answer]));
            }
        }
    }
}

/// One `XADD` in place of several, with all their ids in its value.
fn tick(ticks: &[&Cmd]) -> Cmd {
    let mut joined = Cmd::with_capacity(8, 128 + 34 * ticks.len());
    words(ticks[0]).take(ticks[0].args_iter().len() - 1).for_each(|word| _ = joined.arg(word));
    concatenate(&mut joined, ticks.iter().filter_map(|tick| words(tick).last()));
    joined
}

/// One call of the script in place of several that have the form of [`Part::Call`], and the same clocks.
pub(crate) fn call(calls: &[&Cmd]) -> Cmd {
    let first: Vec<&[u8]> = words(calls[0]).collect();
    let clocks = &first[4..first.len() - 4];
    let mut joined = Cmd::with_capacity(8 + 3 * calls.len(), 128 + 96 * calls.len());
    joined.arg(&first[..2]).arg(calls.len() + clocks.len());
    calls.iter().filter_map(|call| words(call).nth(3)).for_each(|lock| _ = joined.arg(lock));
    joined.arg(clocks).arg("joined").arg(calls.len());
    let mut ttls = Vec::new();
    for call in calls {
        let mut rest = words(call).skip(4 + clocks.len());
        let [name, id, fence, ms] = [(); 4].map(|()| rest.next().unwrap_or_default());
        if name == b"renew" {
            concatenate(&mut joined, [id, b" ", fence, b" "]);
            ttls.push(ms);
        } else {
            concatenate(&mut joined, [id, b" "]);
        }
    }
    joined.arg(ttls);
    joined
}

/// The answer for each of the `count` operations of a joined call. It is `Nil` if the server has refused the call because of one
/// of its keys, or of their combination. Then it has run nothing, and each operation has to be sent alone. It is also
/// `Nil` for a lock whose key the server lacks, because another shard may have it.
pub(crate) fn answers(reply: Value, count: usize) -> Vec<Value> {
    let own = |answer| match answer {
        Value::BulkString(error) => {
            let line = String::from_utf8_lossy(&error).replace(['\r', '\n'], " ");
            redis::parse_redis_value(format!("-{line}\r\n").as_bytes()).unwrap_or(Value::BulkString(error))
        }
        answer => answer,
    };
    match reply {
        Value::Array(answers) if answers.len() == count => answers.into_iter().map(own).collect(),
        reply if ["NOPERM", "CROSSSLOT"].iter().any(|code| errors::has_code(&reply, code)) => vec![Value::Nil; count],
        Value::ServerError(_) => vec![reply; count],
        // No operation has this answer, so all fail as corrupt.
        _ => vec![Value::Array(Vec::new()); count],
    }
}

/// Adds one argument that consists of these pieces.
fn concatenate<'a>(command: &mut Cmd, pieces: impl IntoIterator<Item = &'a [u8]>) {
    let mut argument = command.writer_for_next_arg();
    // Writing to memory cannot fail.
    pieces.into_iter().for_each(|piece| _ = argument.write_all(piece));
}

fn words(command: &Cmd) -> impl Iterator<Item = &[u8]> {
    command.args_iter().map(|arg| if let Arg::Simple(word) = arg { word } else { &[] })
}
