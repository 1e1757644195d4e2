//! The table of fences in a database, and its statements.

#[cfg(any(feature = "tokio-postgres", feature = "sqlx", feature = "sqlx-09"))]
mod postgres;
#[cfg(feature = "rusqlite")]
mod sqlite;

use crate::{Error, ErrorKind, Result};

/// A table in which a database keeps the newest fence of each resource, to check fences inside your own transactions.
///
/// ```text
///   holder A, fence 7     BEGIN  check(7) ✓  UPDATE …  COMMIT
///   A is paused, its hold expires, B gets the lock
///   holder B, fence 8                                          BEGIN  check(8) ✓  UPDATE …  COMMIT
///   A goes on             BEGIN  check(7) ✗  nothing of this transaction can be committed
/// ```
///
/// The lock can be in any store. The database only sees fences.
///
/// # How to use it
///
/// 1. Create the table once, with [`postgres_migration`](Self::postgres_migration) or
///    [`sqlite_migration`](Self::sqlite_migration).
/// 2. Begin each transaction that uses the resource with a check.
#[cfg_attr(feature = "rusqlite", doc = "    * [`check_rusqlite`](Self::check_rusqlite) for rusqlite 0.42;")]
#[cfg_attr(
    feature = "tokio-postgres",
    doc = "    * [`check_tokio_postgres`](Self::check_tokio_postgres) for tokio-postgres 0.7;"
)]
#[cfg_attr(feature = "sqlx", doc = "    * [`check_sqlx`](Self::check_sqlx) for sqlx 0.8 on Postgres;")]
#[cfg_attr(feature = "sqlx-09", doc = "    * [`check_sqlx_09`](Self::check_sqlx_09) for sqlx 0.9 on Postgres;")]
///     * [`postgres_statement`](Self::postgres_statement) and [`sqlite_statement`](Self::sqlite_statement) for other
///       clients.
/// 3. If the check fails, roll the transaction back.
///
/// **Check first, then read, then write.** If a write depends on a value from an earlier transaction, that transaction
/// must have checked the fence before it read the value. Otherwise an older holder may have changed it meanwhile.
///
/// # What is accepted
///
/// A fence at least as new as the newest committed one of the resource. The same fence is accepted again, because one
/// holder may run several transactions. If the transaction is rolled back, its fence is forgotten too.
///
/// # Concurrent transactions
///
/// The check locks the resource's row until the transaction ends, so a second transaction waits. When the first has
/// committed:
///
/// | database | the second transaction |
/// | --- | --- |
/// | Postgres, `READ COMMITTED` (the default) | is compared with the first one's fence |
/// | Postgres, `REPEATABLE READ`, `SERIALIZABLE` | fails with SQLSTATE 40001 ([`ErrorKind::Retry`]), whatever its fence |
/// | SQLite | has waited for at most `busy_timeout`, and is compared with the first one's fence |
///
/// # Size
///
/// The table keeps a row for each resource. Do not delete a row while a transaction of an old holder may still arrive:
/// without it, every fence is accepted. The column `changed` has the time of the last accepted fence.
///
/// ```
/// use tenure_fence::FenceTable;
///
/// let table = FenceTable::named("billing.fences")?;
/// assert!(table.postgres_migration().starts_with(r#"CREATE TABLE IF NOT EXISTS "billing"."fences" ("#));
/// assert!(FenceTable::named("fences; DROP TABLE users").is_err());
/// # Ok::<(), tenure_fence::Error>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FenceTable {
    /// The name as it is written in statements, in quotes.
    quoted: String,
}

/// Half of each page stays free, so that Postgres can update rows without touching the index.
const POSTGRES_MIGRATION: &str = "\
CREATE TABLE IF NOT EXISTS tenure_fence (
    resource text PRIMARY KEY,
    fence bigint NOT NULL CHECK (fence > 0),
    changed timestamptz NOT NULL
) WITH (fillfactor = 50);
";

const SQLITE_MIGRATION: &str = "\
CREATE TABLE IF NOT EXISTS tenure_fence (
    resource TEXT NOT NULL PRIMARY KEY,
    fence INTEGER NOT NULL CHECK (fence > 0),
    changed TEXT NOT NULL
) WITHOUT ROWID;
";

/// The fences are compared in the `WHERE` of the update, which sees the row after any wait for another transaction. A
/// sub-select would see the row as it was before that wait.
const POSTGRES_CHECK: &str = "\
INSERT INTO tenure_fence AS newest (resource, fence, changed) VALUES ($1, $2, clock_timestamp()) \
ON CONFLICT (resource) DO UPDATE SET fence = excluded.fence, changed = excluded.changed \
WHERE excluded.fence >= newest.fence";

const SQLITE_CHECK: &str = "\
INSERT INTO tenure_fence AS newest (resource, fence, changed) VALUES (?1, ?2, strftime('%Y-%m-%dT%H:%M:%fZ', 'now')) \
ON CONFLICT (resource) DO UPDATE SET fence = excluded.fence, changed = excluded.changed \
WHERE excluded.fence >= newest.fence";

/// The name in the statements above.
const DEFAULT_NAME: &str = "tenure_fence";

/// Postgres truncates longer names.
const NAME_MAX: usize = 63;

impl Default for FenceTable {
    /// The table `tenure_fence`, in the schema where Postgres looks first.
    fn default() -> Self {
        Self { quoted: DEFAULT_NAME.to_owned() }
    }
}

impl FenceTable {
    /// A table named `name` or `schema.name`: each of up to 63 letters, digits and underscores, not starting with a
    /// digit. Postgres distinguishes upper and lower case here.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] for any other name.
    pub fn named(name: &str) -> Result<Self> {
        let parts: Vec<&str> = name.split('.').collect();
        let is_valid = parts.len() <= 2 && parts.iter().all(|part| is_identifier(part));
        if !is_valid {
            let message = format!(
                "invalid table name {name:?}: expected \"name\" or \"schema.name\", each of up to {NAME_MAX} letters, digits and \
                 underscores, not starting with a digit"
            );
            return Err(Error::new(ErrorKind::Invalid, message));
        }

        let quoted: Vec<String> = parts.iter().map(|part| format!("\"{part}\"")).collect();
        Ok(Self { quoted: quoted.join(".") })
    }

    /// The SQL that creates the table in Postgres 12 or later, if it does not exist.
    pub fn postgres_migration(&self) -> String {
        self.with_table_name(POSTGRES_MIGRATION)
    }

    /// The SQL that creates the table in SQLite 3.24 or later, if it does not exist.
    pub fn sqlite_migration(&self) -> String {
        self.with_table_name(SQLITE_MIGRATION)
    }

    /// The check as a statement for any Postgres client. Run it first in a transaction: `$1` is the resource, as
    /// `text`, and `$2` the fence, as `bigint`. It affects one row if the fence is accepted. If it affects none, roll
    /// the transaction back.
    pub fn postgres_statement(&self) -> String {
        self.with_table_name(POSTGRES_CHECK)
    }

    /// The same for any SQLite client, with `?1` and `?2`.
    pub fn sqlite_statement(&self) -> String {
        self.with_table_name(SQLITE_CHECK)
    }

    fn with_table_name(&self, statement: &str) -> String {
        statement.replacen(DEFAULT_NAME, &self.quoted, 1)
    }
}

fn is_identifier(text: &str) -> bool {
    let has_valid_length = (1..=NAME_MAX).contains(&text.len());
    let has_valid_characters = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
    let starts_with_digit = text.starts_with(|first: char| first.is_ascii_digit());
    has_valid_length && has_valid_characters && !starts_with_digit
}

/// What the checks of all databases have in common.
#[cfg(any(feature = "rusqlite", feature = "tokio-postgres", feature = "sqlx", feature = "sqlx-09"))]
mod shared {
    use crate::gate::no_fence_error;
    use crate::{Error, ErrorKind, Fence, Result};

    const MAX_RESOURCE_BYTES: usize = 1024;

    /// Checks the resource's name and the fence. Returns the fence as the number that the database stores.
    pub(super) fn validate_and_convert_fence(resource: &str, fence: Fence) -> Result<i64> {
        if resource.is_empty() || resource.len() > MAX_RESOURCE_BYTES || resource.contains('\0') {
            // The name may be very long, so the message shows only its start.
            const CHARS_SHOWN: usize = 24;
            let start: String = resource.chars().take(CHARS_SHOWN).collect();
            let length = resource.len();
            let message = format!(
                "invalid resource name {start:?} of {length} bytes: expected 1 to {MAX_RESOURCE_BYTES}, without a zero byte"
            );
            return Err(Error::new(ErrorKind::Invalid, message));
        }
        if fence == Fence::NONE {
            return Err(no_fence_error(resource));
        }

        // Postgres and SQLite have only signed 64-bit integers.
        i64::try_from(fence.get()).map_err(|_| {
            Error::new(ErrorKind::Invalid, format!("invalid fence {fence}: no store grants such a large one"))
        })
    }

    /// The error for a fence that is too old. `newest` is the accepted fence, if it could be read.
    pub(super) fn stale_error(resource: &str, fence: Fence, newest: Option<i64>) -> Error {
        let accepted = match newest {
            Some(number) => format!("fence {number}"),
            None => "a newer fence".to_owned(),
        };
        let message = format!(
            "{resource:?} has accepted {accepted}, so {fence} is too old: somebody else had the lock since. Roll back, and take the \
             lock again"
        );
        Error::new(ErrorKind::Stale, message)
    }
}
