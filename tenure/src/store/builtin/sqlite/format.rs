//! The tables of a file, and the choice between their format and the first one, which is in `legacy.rs`.
//!
//! A process reads the format once, when it opens the file. So the file is migrated only while nobody else has it open.
//! Until then this version reads and writes the first format, and older processes keep their holds.

use rusqlite::{Connection, params};

use super::legacy;
use crate::record::Record;

/// "tenu", in the header of the file.
pub(super) const APPLICATION_ID: i64 = 0x7465_6e75;

/// For `clock` see `clock.rs`: `zero` is the time at which the machine was started, and `seen` the latest time that was
/// written.
pub(super) const SCHEMA: &str = "
    CREATE TABLE record (name TEXT PRIMARY KEY, value BLOB NOT NULL, expires INTEGER NOT NULL) STRICT, WITHOUT ROWID;
    CREATE TABLE clock (name TEXT PRIMARY KEY, zero INTEGER NOT NULL, seen INTEGER NOT NULL) STRICT, WITHOUT ROWID;
    PRAGMA user_version = 2;
";

/// It fails if the table has lost its key, so that no lock gets a second row.
const SAVE: &str = "INSERT INTO record VALUES (?1, ?2, ?3) ON CONFLICT (name) DO UPDATE SET value = ?2, expires = ?3";

/// The `user_version` of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Format {
    First,
    Second,
}

/// The SQL for the name of a clock, whose columns depend on the format.
pub(super) struct ClockName {
    /// An expression for the name of a row.
    pub(super) select_sql: &'static str,
    /// The values of the columns that store the name `?1`.
    pub(super) insert_sql: &'static str,
}

impl Format {
    pub(super) fn decode(self, bytes: &[u8]) -> Option<Record> {
        match self {
            Self::First => legacy::decode(bytes),
            Self::Second => Record::from_bytes(bytes),
        }
    }

    pub(super) fn save(self, connection: &Connection, name: &str, record: &Record) -> rusqlite::Result<()> {
        let (save, bytes) = match self {
            Self::First => (legacy::SAVE, legacy::encode(record.clone())),
            Self::Second => (SAVE, record.to_bytes()),
        };
        connection.prepare_cached(save)?.execute(params![name, bytes, record.expires as i64]).map(drop)
    }

    pub(super) fn clock_name(self) -> ClockName {
        match self {
            Self::First => ClockName { select_sql: legacy::CLOCK_NAME_OF_ROW, insert_sql: legacy::CLOCK_NAME_VALUES },
            Self::Second => ClockName { select_sql: "name", insert_sql: "?1" },
        }
    }

    /// Migrates a file of the first format, and leaves any other alone. Only `connection` may have it open.
    pub(super) fn migrate(connection: &mut Connection) -> rusqlite::Result<()> {
        let is_first =
            "SELECT 1 FROM pragma_application_id, pragma_user_version WHERE application_id = ?1 AND user_version = 1";
        if !connection.prepare(is_first)?.exists([APPLICATION_ID])? {
            return Ok(());
        }
        legacy::migrate(connection, SCHEMA)
    }
}
