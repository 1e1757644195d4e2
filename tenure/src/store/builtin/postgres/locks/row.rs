//! A lock's record as a row of the table `tenure_lock`; `sql/tables.sql` describes the columns.

use bytes::Bytes;

use crate::base::error::Result;
use crate::base::key::Key;
use crate::record::{Acquire, Entry, Inbox, Micros, Permits, Record, RequestId};
use crate::store::builtin::postgres::errors::{damaged, holders_elsewhere, unexpected};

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
    /// `-` if the row has none.
    holder: String,
    data: String,
}

impl Answer {
    pub(crate) fn parse(text: &str) -> Result<Self> {
        let read = || {
            let words: Vec<&str> = text.split(' ').collect();
            let [done, now, version, fence, until, holder, data] = words[..] else { return None };
            let number = |word: &str| word.parse::<u64>().ok();
            Some(Self {
                done: done == "t",
                now: number(now)?,
                version: number(version)?,
                fence: number(fence)?,
                until: number(until)?,
                holder: holder.to_owned(),
                data: data.to_owned(),
            })
        };
        read().ok_or_else(|| unexpected(text))
    }

    /// The lock's record, without what has expired.
    pub(crate) fn record(&self, key: &Key) -> Result<Record> {
        if self.until <= self.now {
            // Only the last fence counts.
            return Ok(Record { fence: self.fence, expires: self.now + 1, ..Record::default() });
        }
        let data = from_hex(&self.data).unwrap_or_default();
        let record = match &*self.holder {
            // See `tenure_save` in `sql/record.sql`.
            "-" if data.starts_with(&[0x02, 0xdc]) && data.get(40) == Some(&0xc1) => {
                return Err(holders_elsewhere(key));
            }
            "-" => Record::from_bytes(&data),
            holder => RequestId::parse(holder).map(|id| self.held(id, data)),
        };
        record.map(|record| record.snapshot_at(self.now)).ok_or_else(|| damaged(key))
    }

    fn held(&self, id: RequestId, data: Vec<u8>) -> Record {
        let until = self.until;
        let end = data.iter().position(|byte| *byte == b'\n').unwrap_or(0);
        let (inbox, meta) = (String::from_utf8_lossy(&data[..end]), data.get(end + 1..).unwrap_or_default());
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
    let digits = bytes.iter().flat_map(|byte| [byte >> 4, byte & 15]).map(|n| b"0123456789abcdef"[usize::from(n)]);
    "\\x".chars().chain(digits.map(char::from)).collect()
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

pub(crate) fn sorted_keys(names: &[String]) -> Result<Vec<Key>> {
    let keys = names.iter().map(|name| Key::new(name.replace("%00", "\0").replace("%25", "%")));
    let mut keys = keys.collect::<Result<Vec<_>>>()?;
    keys.sort();
    Ok(keys)
}
