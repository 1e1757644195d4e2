//! The two formats of a file, and the migration from the first to the second.
//!
//! A process reads the format once, when it opens the file. So the file is migrated only while nobody else has it open. Until then this
//! version reads and writes the first format, and older processes keep their holds.

use bytes::Bytes;
use rusqlite::{Connection, params};

use crate::record::{Entry, Inbox, Micros, Owner, Record, RequestId, Tombstone};

/// "tenu", in the header of the file.
pub(super) const APPLICATION_ID: i64 = 0x7465_6e75;

/// For `clock` see `clock.rs`: `zero` is the time at which the machine was started, and `seen` the latest time that was written.
pub(super) const SCHEMA: &str = "
    CREATE TABLE record (name TEXT PRIMARY KEY, value BLOB NOT NULL, expires INTEGER NOT NULL) STRICT, WITHOUT ROWID;
    CREATE TABLE clock (name TEXT PRIMARY KEY, zero INTEGER NOT NULL, seen INTEGER NOT NULL) STRICT, WITHOUT ROWID;
    PRAGMA user_version = 2;
";

/// The `user_version` of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Format {
    First,
    Second,
}

/// The first format also has the last place in the queue, and a time before which nothing expires.
type FirstRecord = (u64, u32, i64, Micros, Micros, Micros, Vec<FirstEntry>, Vec<FirstEntry>, Vec<Tombstone>);
/// It also has each entry's place in the queue.
type FirstEntry = (RequestId, Option<Owner>, u32, Micros, Micros, u64, i64, Inbox, Bytes);

impl Format {
    pub(super) fn decode(self, bytes: &[u8]) -> Option<Record> {
        if self == Self::Second {
            return Record::from_bytes(bytes);
        }
        let (fence, limit, _, _, retention, expires, holders, queue, tombstones): FirstRecord =
            rmp_serde::from_slice(bytes.strip_prefix(&[1])?).ok()?;
        let entry = |(id, owner, permits, since, until, fence, _, inbox, meta): FirstEntry| Entry {
            id,
            owner,
            permits,
            since,
            until,
            fence,
            inbox,
            meta,
        };
        let [holders, queue] = [holders, queue].map(|entries| entries.into_iter().map(entry).collect());
        Some(Record { fence, limit, retention, expires, holders, queue, tombstones })
    }

    pub(super) fn save(self, connection: &Connection, name: &str, record: &Record) -> rusqlite::Result<()> {
        let (save, bytes) = match self {
            Self::First => ("INSERT OR REPLACE INTO record VALUES (?1, ?2, ?3, ?3)", encode_first(record.clone())),
            Self::Second => ("INSERT OR REPLACE INTO record VALUES (?1, ?2, ?3)", record.to_bytes()),
        };
        connection.prepare_cached(save)?.execute(params![name, bytes, record.expires as i64]).map(drop)
    }

    /// SQL for the name of a clock: what a row's name is, and which values store the name `?1`.
    pub(super) fn clock_name(self) -> (&'static str, &'static str) {
        match self {
            Self::First => (
                "iif(boot = '', '', boot || ' ' || namespace)",
                "substr(?1, 1, instr(?1, ' ') - 1), substr(?1, instr(?1, ' ') + 1)",
            ),
            Self::Second => ("name", "?1"),
        }
    }
}

fn encode_first(Record { fence, limit, retention, expires, holders, queue, tombstones }: Record) -> Vec<u8> {
    let entry = |(it, place): (Entry, i64)| {
        (it.id, it.owner, it.permits, it.since, it.until, it.fence, place, it.inbox, it.meta)
    };
    let last = queue.len() as i64;
    let [holders, queue] = [holders, queue].map(|entries| entries.into_iter().zip(1..).map(entry).collect());
    let record: FirstRecord = (fence, limit, last, 0, retention, expires, holders, queue, tombstones);
    let mut bytes = vec![1];
    rmp_serde::encode::write(&mut bytes, &record).expect("every record can be encoded");
    bytes
}

/// Migrates a file of the first format in one transaction, and leaves any other alone. Only `connection` may have it open.
pub(super) fn migrate(connection: &mut Connection) -> rusqlite::Result<()> {
    let is_first =
        "SELECT 1 FROM pragma_application_id, pragma_user_version WHERE application_id = ?1 AND user_version = 1";
    if !connection.prepare(is_first)?.exists([APPLICATION_ID])? {
        return Ok(());
    }
    let (tx, (clock_name, _)) = (connection.transaction()?, Format::First.clock_name());
    tx.execute_batch(&format!(
        "ALTER TABLE record RENAME TO first_record; ALTER TABLE clock RENAME TO first_clock; {SCHEMA}
         INSERT INTO clock SELECT {clock_name}, zero, seen FROM first_clock;
         INSERT INTO record SELECT name, value, expires FROM first_record;"
    ))?;
    for row in tx.prepare("SELECT name, value FROM first_record")?.query_map([], |row| row.try_into())? {
        let (name, value): (String, Vec<u8>) = row?;
        // A damaged record stays as it is.
        if let Some(record) = Format::First.decode(&value) {
            Format::Second.save(&tx, &name, &record)?;
        }
    }
    tx.execute_batch("DROP TABLE first_record; DROP TABLE first_clock")?;
    tx.commit()
}
