//! The first format of a file, and its migration. Only `format.rs` calls this.

use bytes::Bytes;
use rusqlite::{Connection, params};

use crate::record::{Entry, Inbox, Micros, Owner, Record, RequestId, Tombstone};

pub(super) const SAVE: &str = "INSERT OR REPLACE INTO record VALUES (?1, ?2, ?3, ?3)";

/// The name of a clock has two columns.
pub(super) const CLOCK_NAME: (&str, &str) = (
    "iif(boot = '', '', boot || ' ' || namespace)",
    "substr(?1, 1, instr(?1, ' ') - 1), substr(?1, instr(?1, ' ') + 1)",
);

/// The first format also has the last place in the queue, and a time before which nothing expires.
type FirstRecord = (u64, u32, i64, Micros, Micros, Micros, Vec<FirstEntry>, Vec<FirstEntry>, Vec<Tombstone>);
/// It also has each entry's place in the queue.
type FirstEntry = (RequestId, Option<Owner>, u32, Micros, Micros, u64, i64, Inbox, Bytes);

pub(super) fn decode(bytes: &[u8]) -> Option<Record> {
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

pub(super) fn encode(Record { fence, limit, retention, expires, holders, queue, tombstones }: Record) -> Vec<u8> {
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

/// Moves everything into the new tables that `schema` creates, in one transaction.
pub(super) fn migrate(connection: &mut Connection, schema: &str) -> rusqlite::Result<()> {
    let tx = connection.transaction()?;
    let (clock_name, _) = CLOCK_NAME;
    tx.execute_batch(&format!(
        "ALTER TABLE record RENAME TO first_record; ALTER TABLE clock RENAME TO first_clock; {schema}
         INSERT INTO clock SELECT {clock_name}, zero, seen FROM first_clock;
         INSERT INTO record SELECT name, value, expires FROM first_record;"
    ))?;
    for row in tx.prepare("SELECT name, value FROM first_record")?.query_map([], |row| row.try_into())? {
        let (name, value): (String, Vec<u8>) = row?;
        // A damaged record stays as it is.
        if let Some(record) = decode(&value) {
            let update = "UPDATE record SET value = ?2, expires = ?3 WHERE name = ?1";
            tx.prepare_cached(update)?.execute(params![name, record.to_bytes(), record.expires as i64])?;
        }
    }
    tx.execute_batch("DROP TABLE first_record; DROP TABLE first_clock")?;
    tx.commit()
}
