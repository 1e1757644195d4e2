//! The script `lock.lua`: its arguments, its answers, and the records that it stores.

use std::time::Duration;

use bytes::Bytes;
use redis::{Cmd, RedisWrite, Value};
use serde::Deserialize;

use crate::base::error::{Error, ErrorKind, Result};
use crate::record::{
    Entry, Inbox, Micros, Op, Outcome, Owner, Permits, Record, Refusal, Reply, RequestId, Role, Tombstone, micros,
};
use crate::store::builtin::redis::connection::join;
pub use crate::store::builtin::redis::scripts::LOCK;
use crate::store::shared::Snapshot;

/// The command that carries out an operation. Notifications to the request go to the channel `inbox`, unless that is empty.
/// Without a clock, nobody new is granted the lock.
#[cfg(feature = "internals")]
pub fn command(lock: &str, clock: Option<&str>, op: &Op, inbox: &str) -> Cmd {
    command_with(lock, clock.as_slice(), op, inbox)
}

/// The same with any number of clocks.
pub(crate) fn command_with(lock: &str, clocks: &[&str], op: &Op, inbox: &str) -> Cmd {
    let mut cmd = match op {
        Op::Acquire(_) => Cmd::with_capacity(19, 512),
        Op::Renew(_) | Op::Release(_) => join::command(),
    };
    cmd.arg("EVALSHA").arg(&LOCK.sha).arg(1 + clocks.len()).arg(lock).arg(clocks);
    let mut request = |name: &str, id: RequestId, fence: u64, time: Duration| {
        cmd.arg(name).write_arg(&request_text(id));
        match fence {
            0 => cmd.write_arg(b"0-0"),
            _ => cmd.write_arg_fmt(format_args!("{}-{}", fence / 1_000, fence % 1_000)),
        }
        cmd.arg(millis(time));
    };
    match op {
        Op::Renew(renew) => request("renew", renew.id, renew.fence, renew.ttl),
        Op::Release(release) => request("release", release.id, release.fence, release.tombstone),
        Op::Acquire(acquire) => {
            request("acquire", acquire.id, acquire.fence, acquire.ttl);
            let (owner, limit) = (acquire.owner.as_ref(), acquire.permits.limit());
            cmd.arg(inbox).arg(&acquire.meta[..]).arg(millis(acquire.queue_ttl));
            cmd.arg(acquire.permits.count()).arg(limit);
            // The letter distinguishes an owner with an empty name from no owner.
            cmd.arg(owner.map_or(String::new(), |owner| format!("o{owner}"))).arg(acquire.owner_limit);
            cmd.arg(millis(acquire.retention));
        }
    }
    cmd
}

/// A request as it stands in a record: `t:` and its id in hex digits.
pub(super) fn request_text(id: RequestId) -> [u8; 34] {
    let mut text = *b"t:00000000000000000000000000000000";
    for (digits, byte) in text[2..].chunks_exact_mut(2).zip(id.as_bytes()) {
        digits.copy_from_slice(&[byte >> 4, byte & 15].map(|digit| b"0123456789abcdef"[usize::from(digit)]));
    }
    text
}

/// The server counts in milliseconds.
pub(super) fn millis(duration: Duration) -> u64 {
    micros(duration).div_ceil(1_000)
}

/// Decodes the script's answer.
///
/// # Errors
///
/// [`ErrorKind::Corrupt`] for an unexpected answer.
pub fn reply(op: &Op, answer: &Value) -> Result<Reply> {
    let reply = match answer {
        Value::Array(words) => full_reply(words),
        answer => short_reply(op, answer),
    };
    reply.ok_or_else(|| Error::new(ErrorKind::Corrupt, "unexpected answer of the script"))
}

/// The answer in the usual cases: the time that a renewed hold has left, or the number of deleted keys.
fn short_reply(op: &Op, answer: &Value) -> Option<Reply> {
    match (op, answer) {
        (Op::Renew(renew), Value::Int(left)) => {
            let until = u64::try_from(*left).ok()? * 1_000;
            Some(Reply { outcome: Outcome::Held { fence: renew.fence, until, waiting: 0 }, now: 0 })
        }
        (Op::Release(_), Value::Int(_)) => Some(Reply { outcome: Outcome::NotHeld { was: Role::Holder }, now: 0 }),
        _ => None,
    }
}

fn full_reply(words: &[Value]) -> Option<Reply> {
    let (Value::BulkString(kind), numbers) = words.split_first()? else { return None };
    let number = |n: usize| match numbers.get(n)? {
        Value::Int(number) => u64::try_from(*number).ok(),
        _ => None,
    };
    let not_held = |was| Some(Outcome::NotHeld { was });
    let outcome = match &kind[..] {
        b"held" => Some(Outcome::Held { fence: number(0)?, until: number(1)?, waiting: number(2)? as u32 }),
        b"busy" => Some(Outcome::Busy { ahead: number(0)? as u32, retry_in: Duration::from_micros(number(1)?) }),
        b"holder" => not_held(Role::Holder),
        b"waiter" => not_held(Role::Waiter),
        b"none" => not_held(Role::None),
        b"deadlock" => Some(Outcome::Refused(Refusal::Deadlock)),
        b"owner limit" => Some(Outcome::Refused(Refusal::OwnerLimit)),
        b"full" => Some(Outcome::Refused(Refusal::Full)),
        b"released" => Some(Outcome::Refused(Refusal::AlreadyReleased)),
        b"limit" => Some(Outcome::Refused(Refusal::LimitMismatch { limit: number(0)? as u32 })),
        _ => None,
    };
    Some(Reply { outcome: outcome?, now: number(numbers.len().checked_sub(1)?)? })
}

/// The fence for a time of the clock, such as `1700000000000-7`. `None` if the number does not fit into a fence.
pub(super) fn fence_of(time: &[u8]) -> Option<u64> {
    let (millis, number) = std::str::from_utf8(time).ok()?.split_once('-')?;
    let number = number.parse::<u64>().ok().filter(|number| *number < 1_000)?;
    Some(millis.parse::<u64>().ok()? * 1_000 + number)
}

/// A notification that was published to `inbox`.
#[cfg(feature = "internals")]
pub fn notification(text: &str, inbox: Inbox) -> Option<crate::record::Notification> {
    crate::record::Notification::parse(text, inbox)
}

/// The commands that read a record, how long it has left, and the server's clock.
pub fn read_commands(lock: &str) -> [Cmd; 3] {
    [redis::cmd("GET").arg(lock).take(), redis::cmd("PTTL").arg(lock).take(), redis::cmd("TIME")]
}

/// A record as `lock.lua` stores it.
#[derive(Deserialize)]
struct Stored {
    fence: u64,
    limit: u32,
    retention: Micros,
    holders: Vec<StoredEntry>,
    queue: Vec<StoredEntry>,
    tombstones: Vec<StoredTombstone>,
}

#[derive(Deserialize)]
struct StoredEntry {
    id: String,
    owner: String,
    permits: u32,
    since: Micros,
    ends: Micros,
    fence: u64,
    inbox: Inbox,
    meta: Bytes,
}

#[derive(Deserialize)]
struct StoredTombstone {
    id: String,
    ends: Micros,
}

/// Decodes the answers to [`read_commands`].
///
/// # Errors
///
/// [`ErrorKind::Corrupt`] for a damaged record.
#[cfg(feature = "internals")]
pub fn snapshot(answers: Vec<Value>) -> Result<Snapshot> {
    snapshot_with(answers, decode)
}

/// Reads a record from the value of its key, and the time at which the key expires.
pub(super) type Decode = fn(Value, Micros) -> Option<Record>;

/// Reads a record in today's format.
pub(super) fn decode(value: Value, expires: Micros) -> Option<Record> {
    match value {
        Value::BulkString(text) if text.starts_with(b"t=\x86") => {
            rmp_serde::from_slice::<Stored>(&text[2..]).ok()?.decode(expires)
        }
        Value::BulkString(text) => Some(single(text.into(), expires)),
        _ => None,
    }
}

/// The lock in the answers to [`read_commands`], whose first answer `decode` understands.
pub(super) fn snapshot_with(answers: Vec<Value>, decode: Decode) -> Result<Snapshot> {
    let decoded = || {
        let [text, left, time] = <[Value; 3]>::try_from(answers).ok()?;
        let (seconds, fraction): (u64, u64) = redis::from_redis_value(time).ok()?;
        let now = seconds * 1_000_000 + fraction;
        let left: i64 = redis::from_redis_value(left).ok()?;
        // A key lives until the end of its last millisecond. Another library may hold a lock without an expiry.
        let expires = u64::try_from(left).map_or(Micros::MAX, |left| now - now % 1_000 + (left + 1) * 1_000);
        let record = match text {
            Value::Nil => Record::default(),
            // The key was deleted between the two commands.
            _ if left == -2 => Record::default(),
            value => decode(value, expires)?,
        };
        Some(Snapshot { record: record.snapshot_at(now), now })
    };
    decoded().ok_or_else(|| {
        Error::new(ErrorKind::Corrupt, "the lock's record is damaged. Wait until it expires, or delete its key")
    })
}

/// How many bytes of a value [`is_ours`] needs.
pub(super) const HEAD: usize = 35;

/// Whether a value that begins like this is a lock of tenure.
pub(crate) fn is_ours(head: &[u8]) -> bool {
    let holder = || id(std::str::from_utf8(head.get(..HEAD)?).ok()?.strip_suffix(' ')?);
    head.starts_with(b"t=\x86") || holder().is_some()
}

/// The record of a lock with one exclusive holder. The text of another library's lock becomes the metadata.
fn single(text: Bytes, until: Micros) -> Record {
    let entry = |id, since, fence, inbox, meta| Entry {
        id,
        owner: None,
        permits: Permits::ALL,
        since,
        until,
        fence,
        inbox,
        meta,
    };
    let ours = || {
        let mut words = text.splitn(4, |byte| *byte == b' ');
        let mut word = || std::str::from_utf8(words.next()?).ok();
        let (id, granted, inbox) = (id(word()?)?, word()?, word()?.into());
        let (since, fence) = match granted.parse::<u64>() {
            Ok(ttl) => (until.saturating_sub(ttl.saturating_add(1).saturating_mul(1_000)), 0),
            Err(_) => fence_of(granted.as_bytes()).map(|fence| (fence, fence))?,
        };
        Some(entry(id, since, fence, inbox, text.slice_ref(words.next()?)))
    };
    let entry = ours().unwrap_or_else(|| entry(RequestId::new(0), 0, 0, Inbox::from(""), text.clone()));
    Record { fence: entry.fence, limit: Permits::ALL, expires: until, holders: vec![entry], ..Record::default() }
}

fn id(text: &str) -> Option<RequestId> {
    RequestId::parse(text.strip_prefix("t:")?)
}

impl Stored {
    fn decode(self, expires: Micros) -> Option<Record> {
        let entries = |entries: Vec<StoredEntry>| entries.into_iter().map(StoredEntry::decode).collect::<Option<_>>();
        let tombstones = self.tombstones.into_iter();
        Some(Record {
            fence: self.fence,
            limit: self.limit,
            retention: self.retention,
            expires,
            holders: entries(self.holders)?,
            queue: entries(self.queue)?,
            tombstones: tombstones
                .map(|one| Some(Tombstone { id: id(&one.id)?, until: one.ends }))
                .collect::<Option<_>>()?,
        })
    }
}

impl StoredEntry {
    fn decode(self) -> Option<Entry> {
        let Self { id: text, owner, permits, since, ends: until, fence, inbox, meta } = self;
        let owner = owner.strip_prefix('o').map(Owner::new);
        Some(Entry { id: id(&text)?, owner, permits, since, until, fence, inbox, meta })
    }
}
