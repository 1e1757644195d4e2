//! Reads the record of the first release. `scripts/legacy.lua` changes it.
//!
//! ```text
//!   header   'tenure2'  number of entries (1 byte)  retention  fence  ticket  limit  next expiry  expires
//!   entry    until  since  fence  ticket  id (16 bytes)  permits  owner (2 + n bytes)  rest (4 + n bytes): inbox (2 + n bytes), meta
//! ```
//!
//! Numbers are doubles, and all is little-endian. A small record is a string: the header, then the entries. A large one is a hash
//! with the header in `h`, and an entry in each `e<id>`. A tombstone has no permits, and a waiter no fence. Tickets order the queue.

use std::collections::HashMap;

use bytes::{Buf, Bytes};
use redis::Value;

use crate::base::error::Result;
use crate::record::{Entry, Micros, Owner, Record, RequestId, Tombstone};
use crate::store::builtin::redis::errors;
use crate::store::builtin::redis::topologies::Servers;

const HEADER: usize = 56;

/// Whether a string, or the field `h` of a hash, begins with such a header.
pub(crate) fn is_record(value: &[u8]) -> bool {
    value.len() >= HEADER && value.starts_with(b"tenure2")
}

/// The whole stored value, if the lock has such a record. `value` is the answer to `GET`.
pub(super) async fn find(servers: &Servers, lock: &str, value: &Value) -> Result<Option<Value>> {
    let begins_record = |value: &Value| matches!(value, Value::BulkString(text) if is_record(text));
    if !errors::has_code(value, "WRONGTYPE") {
        return Ok(begins_record(value).then(|| value.clone()));
    }
    let header = servers.read(lock, &[redis::cmd("HGET").arg(lock).arg("h").take()]).await?.pop();
    if !header.as_ref().is_some_and(begins_record) {
        return Ok(None);
    }
    Ok(servers.read(lock, &[redis::cmd("HGETALL").arg(lock).take()]).await?.pop())
}

/// Reads the value that [`find`] returned. The record itself says when it expires.
pub(super) fn decode(value: Value, _expires: Micros) -> Option<Record> {
    match value {
        Value::BulkString(text) => of_string(text.into()),
        fields => of_hash(redis::from_redis_value(fields).ok()?),
    }
}

fn of_hash(fields: HashMap<Vec<u8>, Vec<u8>>) -> Option<Record> {
    let mut bytes = fields.get(&b"h"[..])?.get(..HEADER)?.to_vec();
    bytes.extend(fields.into_iter().filter(|(name, _)| name.starts_with(b"e")).flat_map(|(_, entry)| entry));
    of_string(bytes.into())
}

fn of_string(mut bytes: Bytes) -> Option<Record> {
    take(&mut bytes, 8)?;
    let [retention, fence, _, limit, _, expires] = numbers(&mut bytes)?.map(|number| number as u64);
    let mut record = Record { fence, limit: limit as u32, retention, expires, ..Record::default() };
    let mut entries = Vec::new();
    while !bytes.is_empty() {
        entries.push(entry(&mut bytes)?);
    }
    entries.sort_by_key(|(ticket, entry)| (entry.fence, *ticket));
    for (_, entry) in entries {
        match entry {
            Entry { permits: 0, id, until, .. } => record.tombstones.push(Tombstone { id, until }),
            Entry { fence: 0, .. } => record.queue.push(entry),
            _ => record.holders.push(entry),
        }
    }
    Some(record)
}

/// The next entry, and its ticket. It gets no inbox, because its client would not understand our notifications.
fn entry(bytes: &mut Bytes) -> Option<(i64, Entry)> {
    let [until, since, fence] = numbers(bytes)?.map(|number| number as u64);
    let ([ticket], id, [permits]) = (numbers(bytes)?, RequestId::new(bytes.try_get_u128().ok()?), numbers(bytes)?);
    let length = bytes.try_get_u16_le().ok()?;
    let owner = std::str::from_utf8(&take(bytes, length.into())?).ok()?.strip_prefix('o').map(Owner::new);
    let length = bytes.try_get_u32_le().ok()?;
    let mut meta = take(bytes, length as usize)?;
    let length = meta.try_get_u16_le().ok()?;
    take(&mut meta, length.into())?;
    Some((ticket as i64, Entry { id, owner, permits: permits as u32, since, until, fence, inbox: "".into(), meta }))
}

fn numbers<const N: usize>(bytes: &mut Bytes) -> Option<[f64; N]> {
    (bytes.len() >= 8 * N).then(|| [(); N].map(|()| bytes.get_f64_le()))
}

fn take(bytes: &mut Bytes, length: usize) -> Option<Bytes> {
    (bytes.len() >= length).then(|| bytes.split_to(length))
}
