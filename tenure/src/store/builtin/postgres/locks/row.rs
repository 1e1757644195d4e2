//! A lock's record as a row of the table `tenure_lock`; `sql/tables.sql` describes the columns.

use bytes::Bytes;

use crate::base::error::Result;
use crate::base::key::Key;
use crate::record::{Acquire, Entry, Inbox, Micros, Permits, Record, RequestId};
use crate::store::builtin::postgres::errors::{damaged, holders_elsewhere, unexpected};

/// An answer has this word in place of a column that is `NULL`.
const NULL: &str = "-";

/// The answer of the functions in `sql/row.sql`: whether it is done, and the row as it is now.
#[derive(Debug)]
pub(super) struct Answer {
    pub(super) done: bool,
    /// The server's clock.
    pub(crate) now: Micros,
    /// Zero if there is no row.
    pub(crate) version: u64,
    pub(super) fence: u64,
    pub(super) until: Micros,
    /// The request of a lone exclusive holder, or [`NULL`].
    holder: String,
    /// In hex: the [data of the lone holder](holder_data), or otherwise the lock's record.
    data: String,
}

impl Answer {
    pub(crate) fn parse(text: &str) -> Result<Self> {
        Self::from_words(text).ok_or_else(|| unexpected(text))
    }

    fn from_words(text: &str) -> Option<Self> {
        let words: Vec<&str> = text.split(' ').collect();
        let [done, now, version, fence, until, holder, data] = words[..] else { return None };
        Some(Self {
            done: done == "t",
            now: now.parse().ok()?,
            version: version.parse().ok()?,
            fence: fence.parse().ok()?,
            until: until.parse().ok()?,
            holder: holder.to_owned(),
            data: data.to_owned(),
        })
    }

    /// The lock's record, without what has expired.
    pub(crate) fn record(&self, key: &Key) -> Result<Record> {
        if self.until <= self.now {
            // The lock is free, and only its last fence counts. A record that has expired would lose that fence.
            return Ok(Record { fence: self.fence, expires: self.now + 1, ..Record::default() });
        }
        let data = from_hex(&self.data).unwrap_or_default();
        let record = if self.holder != NULL {
            let id = RequestId::parse(&self.holder).ok_or_else(|| damaged(key))?;
            self.record_of_lone_holder(id, &data)
        } else if lacks_holders(&data) {
            return Err(holders_elsewhere(key));
        } else {
            Record::from_bytes(&data).ok_or_else(|| damaged(key))?
        };
        Ok(record.snapshot_at(self.now))
    }

    /// `data` has the holder's inbox, a line break, and the holder's description.
    fn record_of_lone_holder(&self, id: RequestId, data: &[u8]) -> Record {
        let line_break = data.iter().position(|byte| *byte == b'\n').unwrap_or(0);
        let inbox = String::from_utf8_lossy(&data[..line_break]);
        let meta = data.get(line_break + 1..).unwrap_or_default();
        let until = self.until;
        let holder = Entry {
            id,
            owner: None,
            permits: Permits::ALL,
            since: self.fence,
            until,
            fence: self.fence,
            inbox: Inbox::from(&*inbox),
            meta: Bytes::copy_from_slice(meta),
        };
        Record { fence: self.fence, limit: Permits::ALL, expires: until, holders: vec![holder], ..Record::default() }
    }
}

/// Whether this is the record of a lock with several holders. `tenure_save` in `sql/record.sql` breaks such a record off where the
/// holders would begin, with a byte that is no MessagePack.
fn lacks_holders(data: &[u8]) -> bool {
    const START_OF_RECORD: [u8; 2] = [0x02, 0xdc];
    const OFFSET_OF_HOLDERS: usize = 40;
    const BREAK: u8 = 0xc1;
    data.starts_with(&START_OF_RECORD) && data.get(OFFSET_OF_HOLDERS) == Some(&BREAK)
}

/// Whether the holder fits into a row without a record, if nobody else is there.
pub(super) fn is_plain(acquire: &Acquire) -> bool {
    acquire.permits == Permits::EXCLUSIVE
        && acquire.owner.is_none()
        && acquire.retention.is_zero()
        && acquire.fence == 0
}

/// The column `data` for a lone holder.
pub(super) fn holder_data(inbox: &Inbox, meta: &[u8]) -> String {
    to_hex(&[inbox.as_bytes(), b"\n", meta].concat())
}

/// The text form of `bytea`.
pub(crate) fn to_hex(bytes: &[u8]) -> String {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    let mut text = String::with_capacity(2 + 2 * bytes.len());
    text.push_str("\\x");
    for byte in bytes {
        for half in [byte >> 4, byte & 0x0f] {
            text.push(char::from(DIGITS[usize::from(half)]));
        }
    }
    text
}

pub(crate) fn from_hex(text: &str) -> Option<Vec<u8>> {
    let digits = text.strip_prefix("\\x")?.as_bytes();
    let byte = |pair: &[u8]| u8::from_str_radix(std::str::from_utf8(pair).ok()?, 16).ok();
    digits.chunks(2).map(byte).collect()
}

/// The lock's name in the table. Postgres has no text with a zero byte.
pub(crate) fn encode(key: &Key) -> String {
    key.as_str().replace('%', "%25").replace('\0', "%00")
}

/// The reverse of [`encode`].
fn decode(name: &str) -> Result<Key> {
    Key::new(name.replace("%00", "\0").replace("%25", "%"))
}

pub(crate) fn sorted_keys(names: &[String]) -> Result<Vec<Key>> {
    let mut keys = names.iter().map(|name| decode(name)).collect::<Result<Vec<Key>>>()?;
    keys.sort();
    Ok(keys)
}
