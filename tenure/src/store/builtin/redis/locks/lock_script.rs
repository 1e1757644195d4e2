//! The lock script's arguments, replies and stored records.
//!
//! The clock entry ID `milliseconds-number` maps to the fencing token `milliseconds * 1000 + number`. All `Micros`
//! values are on the server's clock.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use redis::{Cmd, RedisWrite, Value};
use serde::Deserialize;

use crate::base::error::{Error, ErrorKind, Result};
use crate::record::{
    Entry, Inbox, Micros, Op, Outcome, Owner, Permits, Record, Refusal, Reply, RequestId, Role, Tombstone, micros,
};
use crate::store::builtin::redis::connection::part::{Call, Change};
use crate::store::builtin::redis::connection::resp::leading_number;
use crate::store::builtin::redis::keys::{LockKeys, REQUEST_LENGTH};
pub use crate::store::builtin::redis::scripts::LOCK;
use crate::store::shared::Snapshot;

/// The initial capacity of a call, so that the command rarely has to grow.
const MAX_WORDS: usize = 19;
const USUAL_BYTES: usize = 512;

/// The command that applies an operation. Notifications go to `inbox`, unless it's empty. Without a clock, no new
/// grants are made.
pub fn command(lock: &str, clock: Option<&str>, op: &Op, inbox: &str) -> Cmd {
    command_with_clocks(lock, clock.as_slice(), op, inbox)
}

/// The script call that applies `op` to `lock`; see `scripts/arguments.lua`. Notifications go to `inbox`, unless it's
/// empty. Fencing tokens come from `clocks`, so without one no new grants are made.
pub(crate) fn command_with_clocks(lock: &str, clocks: &[&str], op: &Op, inbox: &str) -> Cmd {
    let mut cmd = Cmd::with_capacity(MAX_WORDS, USUAL_BYTES);
    let key_count = 1 + clocks.len();
    cmd.arg("EVALSHA").arg(&LOCK.sha).arg(key_count).arg(lock).arg(clocks);

    match op {
        Op::Renew(renew) => add_request(&mut cmd, "renew", renew.id, renew.fence, renew.ttl),
        Op::Release(release) => add_request(&mut cmd, "release", release.id, release.fence, release.tombstone),
        Op::Acquire(acquire) => {
            add_request(&mut cmd, "acquire", acquire.id, acquire.fence, acquire.ttl);
            cmd.arg(inbox).arg(&acquire.meta[..]).arg(millis(acquire.queue_ttl));
            cmd.arg(acquire.permits.count()).arg(acquire.permits.limit());
            // An empty string means "no owner", but an owner's name can be empty too, so names get an `o` prefix.
            let owner = match &acquire.owner {
                Some(owner) => format!("o{owner}"),
                None => String::new(),
            };
            cmd.arg(owner).arg(acquire.owner_limit).arg(millis(acquire.retention));
        }
    }
    cmd
}

/// Adds the four arguments that every operation starts with. `time` is the TTL, or a release's tombstone lifetime.
fn add_request(cmd: &mut Cmd, operation: &str, id: RequestId, fence: u64, time: Duration) {
    cmd.arg(operation).write_arg(&request_text(id));
    match fence {
        0 => cmd.write_arg(b"0-0"),
        _ => cmd.write_arg(fence_text(fence).as_bytes()),
    }
    cmd.arg(millis(time));
}

/// The script takes fencing tokens in the clock's format, `milliseconds-number`.
fn fence_text(fence: u64) -> String {
    [itoa::Buffer::new().format(fence / 1_000), "-", itoa::Buffer::new().format(fence % 1_000)].concat()
}

/// Whether the operation may share a call of the script with others; see `joined.lua`.
pub(crate) fn is_joinable(op: &Op) -> bool {
    match op {
        Op::Acquire(_) => false,
        Op::Renew(_) => true,
        // A batched call has no arguments for a release's fencing token or tombstone.
        Op::Release(release) => release.fence == 0 && release.tombstone.is_zero(),
    }
}

/// The call for an operation that [`is_joinable`].
pub(crate) fn joinable_call(keys: LockKeys, common_clock: Option<Arc<str>>, op: &Op) -> Call {
    debug_assert!(is_joinable(op));
    let change = match op {
        Op::Renew(renew) => Change::Renew { fence: fence_text(renew.fence), ttl_millis: millis(renew.ttl) },
        Op::Release(_) => Change::Release,
        Op::Acquire(_) => unreachable!("a request for a lock is not joinable"),
    };
    Call { sha: &LOCK.sha, keys, common_clock, id: request_text(op.id()), change }
}

/// A request ID as stored in a record: `t:` followed by hex digits.
pub(super) fn request_text(id: RequestId) -> [u8; REQUEST_LENGTH] {
    const HEX_DIGITS: &[u8; 16] = b"0123456789abcdef";
    let mut text = *b"t:00000000000000000000000000000000";
    let (pairs_of_digits, _) = text["t:".len()..].as_chunks_mut::<2>();
    for (pair, byte) in pairs_of_digits.iter_mut().zip(id.as_bytes()) {
        pair[0] = HEX_DIGITS[usize::from(byte / 16)];
        pair[1] = HEX_DIGITS[usize::from(byte % 16)];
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
    reply.ok_or_else(|| Error::new(ErrorKind::Corrupt, "unexpected answer from the script"))
}

/// Decodes the single number that the script returns to a sole holder: the milliseconds left after a renewal, or the
/// number of keys deleted by a release.
///
/// It doesn't include the server's time, so `now` is 0 and the outcome's times are relative to the reply.
fn short_reply(op: &Op, answer: &Value) -> Option<Reply> {
    let outcome = match (op, answer) {
        (Op::Renew(renew), Value::Int(millis_left)) => {
            let until = u64::try_from(*millis_left).ok()? * 1_000;
            Outcome::Held { fence: renew.fence, until, waiting: 0 }
        }
        (Op::Release(_), Value::Int(_)) => Outcome::NotHeld { was: Role::Holder },
        _ => return None,
    };
    Some(Reply { outcome, now: 0 })
}

/// Decodes a list reply: the outcome's name, its numbers, and finally the server's time.
fn full_reply(words: &[Value]) -> Option<Reply> {
    let [Value::BulkString(kind), numbers @ ..] = words else { return None };
    let outcome = match (&kind[..], numbers) {
        (b"held", [fence, until, waiting, ..]) => {
            Outcome::Held { fence: number(fence)?, until: number(until)?, waiting: number(waiting)? as u32 }
        }
        (b"busy", [ahead, retry_in, ..]) => {
            Outcome::Busy { ahead: number(ahead)? as u32, retry_in: Duration::from_micros(number(retry_in)?) }
        }
        (b"holder", _) => Outcome::NotHeld { was: Role::Holder },
        (b"waiter", _) => Outcome::NotHeld { was: Role::Waiter },
        (b"none", _) => Outcome::NotHeld { was: Role::None },
        (b"deadlock", _) => Outcome::Refused(Refusal::Deadlock),
        (b"owner limit", _) => Outcome::Refused(Refusal::OwnerLimit),
        (b"full", _) => Outcome::Refused(Refusal::Full),
        (b"released", _) => Outcome::Refused(Refusal::AlreadyReleased),
        (b"limit", [limit, ..]) => Outcome::Refused(Refusal::LimitMismatch { limit: number(limit)? as u32 }),
        _ => return None,
    };

    let now = number(numbers.last()?)?;
    Some(Reply { outcome, now })
}

fn number(value: &Value) -> Option<u64> {
    let Value::Int(number) = value else { return None };
    u64::try_from(*number).ok()
}

/// The fencing token for a clock entry ID such as `1700000000000-7`, or `None` if it doesn't fit.
pub(super) fn fence_of(time: &[u8]) -> Option<u64> {
    let (millis, rest) = leading_number(time)?;
    let (number, rest) = leading_number(rest.strip_prefix(b"-")?)?;
    if number >= 1_000 || !rest.is_empty() {
        return None;
    }
    millis.checked_mul(1_000)?.checked_add(number)
}

/// A notification that was published to `inbox`.
pub fn notification(text: &str, inbox: Inbox) -> Option<crate::record::Notification> {
    crate::record::Notification::parse(text, inbox)
}

/// The commands that read a record, its remaining TTL, and the server's clock.
pub fn read_commands(lock: &str) -> [Cmd; 3] {
    [redis::cmd("GET").arg(lock).take(), redis::cmd("PTTL").arg(lock).take(), redis::cmd("TIME")]
}

/// The prefix of a full record: `t=`, then the MessagePack marker for a six-field map.
const RECORD_START: &[u8] = b"t=\x86";

/// A record as `write.lua` stores it.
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
pub fn snapshot(answers: Vec<Value>) -> Result<Snapshot> {
    snapshot_with(answers, decode)
}

/// Decodes a record from its key's value and expiry time.
pub(super) type Decode = fn(Value, Micros) -> Option<Record>;

/// Decodes a record in the current format.
pub(super) fn decode(value: Value, expires: Micros) -> Option<Record> {
    let Value::BulkString(text) = value else { return None };
    if text.starts_with(RECORD_START) {
        let stored: Stored = rmp_serde::from_slice(&text["t=".len()..]).ok()?;
        stored.decode(expires)
    } else {
        Some(record_of_sole_holder(Bytes::from(text), expires))
    }
}

/// Decodes the replies to [`read_commands`], using `decode` for the value.
pub(super) fn snapshot_with(answers: Vec<Value>, decode: Decode) -> Result<Snapshot> {
    read_snapshot(answers, decode).ok_or_else(|| {
        Error::new(
            ErrorKind::Corrupt,
            "the lock's record is damaged. Wait until it expires. If no other program uses its key and nobody is using \
             the lock, delete its key",
        )
    })
}

/// What `PTTL` returns for a missing key.
const NO_KEY: i64 = -2;

fn read_snapshot(answers: Vec<Value>, decode: Decode) -> Option<Snapshot> {
    let [value, millis_left, time] = <[Value; 3]>::try_from(answers).ok()?;
    let (seconds, microseconds): (u64, u64) = redis::from_redis_value(time).ok()?;
    let now = seconds * 1_000_000 + microseconds;
    let millis_left: i64 = redis::from_redis_value(millis_left).ok()?;

    // The key may have been deleted between `GET` and `PTTL`, so either reply can show that the lock is free.
    let is_free = value == Value::Nil || millis_left == NO_KEY;
    let record = if is_free { Record::default() } else { decode(value, expiry(now, millis_left))? };
    Some(Snapshot { record: record.snapshot_at(now), now })
}

fn expiry(now: Micros, millis_left: i64) -> Micros {
    // `PTTL` is negative for a key with no expiry, which is how another library may hold a lock.
    let Ok(millis_left) = u64::try_from(millis_left) else { return Micros::MAX };
    // A key lives until the end of its last millisecond.
    let start_of_millisecond = now - now % 1_000;
    start_of_millisecond + (millis_left + 1) * 1_000
}

/// How many bytes of a value [`is_ours`] needs: a request, and the space after it.
pub(super) const HEAD_LENGTH: usize = REQUEST_LENGTH + 1;

/// Whether a value that starts with `head` is a tenure lock.
pub(crate) fn is_ours(head: &[u8]) -> bool {
    head.starts_with(RECORD_START) || sole_holder_in(head).is_some()
}

fn sole_holder_in(head: &[u8]) -> Option<RequestId> {
    let request_and_space = std::str::from_utf8(head.get(..HEAD_LENGTH)?).ok()?;
    parse_request(request_and_space.strip_suffix(' ')?)
}

/// The record for a plain string value, which means one exclusive holder. If it isn't in tenure's format, another
/// library holds the lock: the ID, fencing token and grant time are unknown (0), and the whole value is the metadata.
fn record_of_sole_holder(text: Bytes, until: Micros) -> Record {
    let holder = our_sole_holder(&text, until).unwrap_or_else(|| Entry {
        id: RequestId::new(0),
        owner: None,
        permits: Permits::ALL,
        since: 0,
        until,
        fence: 0,
        inbox: Inbox::from(""),
        meta: text,
    });
    Record { fence: holder.fence, limit: Permits::ALL, expires: until, holders: vec![holder], ..Record::default() }
}

/// Parses `t:<id> <ttl> <inbox> <meta>`. The first renewal replaces the TTL with the fencing token, as
/// `milliseconds-number`. `until` is the key's expiry time.
fn our_sole_holder(text: &Bytes, until: Micros) -> Option<Entry> {
    let mut words = text.splitn(4, |byte| *byte == b' ');
    let id = parse_request(std::str::from_utf8(words.next()?).ok()?)?;
    let ttl_or_fence = std::str::from_utf8(words.next()?).ok()?;
    let inbox = Inbox::from(std::str::from_utf8(words.next()?).ok()?);
    let meta = text.slice_ref(words.next()?);

    let mut holder = Entry { id, owner: None, permits: Permits::ALL, since: 0, until, fence: 0, inbox, meta };
    if let Ok(ttl_in_millis) = ttl_or_fence.parse::<u64>() {
        // No fencing token yet. A key lives until the end of its last millisecond, hence the extra 1 ms.
        let lifetime_in_micros = ttl_in_millis.saturating_add(1).saturating_mul(1_000);
        holder.since = until.saturating_sub(lifetime_in_micros);
    } else {
        holder.fence = fence_of(ttl_or_fence.as_bytes())?;
        // A fencing token is roughly the time of its grant in microseconds.
        holder.since = holder.fence;
    }
    Some(holder)
}

/// The inverse of [`request_text`].
fn parse_request(text: &str) -> Option<RequestId> {
    RequestId::parse(text.strip_prefix("t:")?)
}

impl Stored {
    fn decode(self, expires: Micros) -> Option<Record> {
        Some(Record {
            fence: self.fence,
            limit: self.limit,
            retention: self.retention,
            expires,
            holders: self.holders.into_iter().map(StoredEntry::decode).collect::<Option<_>>()?,
            queue: self.queue.into_iter().map(StoredEntry::decode).collect::<Option<_>>()?,
            tombstones: self.tombstones.into_iter().map(StoredTombstone::decode).collect::<Option<_>>()?,
        })
    }
}

impl StoredEntry {
    fn decode(self) -> Option<Entry> {
        let Self { id, owner, permits, since, ends, fence, inbox, meta } = self;
        // `o` followed by the owner's name, or empty if there is no owner.
        let owner = owner.strip_prefix('o').map(Owner::new);
        Some(Entry { id: parse_request(&id)?, owner, permits, since, until: ends, fence, inbox, meta })
    }
}

impl StoredTombstone {
    fn decode(self) -> Option<Tombstone> {
        Some(Tombstone { id: parse_request(&self.id)?, until: self.ends })
    }
}
