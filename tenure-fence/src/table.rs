//! The database table of fencing tokens, and its SQL statements.

#[cfg(any(feature = "tokio-postgres", feature = "sqlx"))]
mod postgres;
#[cfg(feature = "rusqlite")]
mod sqlite;

use crate::{Error, ErrorKind, Result};

/// A database table that records each resource's newest fencing token, so that you can check tokens inside your own
/// transactions.
///
/// ```text
///   holder A, fence 7     BEGIN  check(7) ✓  UPDATE …  COMMIT
///   A is paused, its hold expires, B gets the lock
///   holder B, fence 8                                          BEGIN  check(8) ✓  UPDATE …  COMMIT
///   A goes on             BEGIN  check(7) ✗  nothing of this transaction can be committed
/// ```
///
/// The lock can be in any store, because the database only ever sees the tokens.
///
/// # How to use it
///
/// 1. Create the table once, using [`postgres_migration`](Self::postgres_migration) or
///    [`sqlite_migration`](Self::sqlite_migration). On Supabase, also run
///    [`supabase_migration`](Self::supabase_migration).
/// 2. Start every transaction that touches the resource with a check:
#[cfg_attr(feature = "rusqlite", doc = "    * [`check_rusqlite`](Self::check_rusqlite) for rusqlite 0.44;")]
#[cfg_attr(
    feature = "tokio-postgres",
    doc = "    * [`check_tokio_postgres`](Self::check_tokio_postgres) for tokio-postgres 0.7;"
)]
#[cfg_attr(feature = "sqlx", doc = "    * [`check_sqlx`](Self::check_sqlx) for sqlx on Postgres;")]
///     * [`postgres_statement`](Self::postgres_statement) and [`sqlite_statement`](Self::sqlite_statement) for other
///       clients.
/// 3. If the check fails, roll back the transaction.
///
/// **Check first, then read, then write.** If a write depends on a value from an earlier transaction, that transaction
/// must also have checked the token before reading the value. Otherwise an older holder may have changed it since.
///
/// # What is accepted
///
/// The check accepts a token that is at least as new as the newest one committed for the resource. The same token can
/// be used repeatedly, because one holder may run several transactions. Rolling back a transaction also discards the
/// token it recorded.
///
/// # Concurrent transactions
///
/// The check locks the resource's row until the transaction ends, so a second transaction has to wait. What happens
/// after the first one commits depends on the database:
///
/// | Database | The second transaction |
/// | --- | --- |
/// | Postgres, `READ COMMITTED` (the default) | Is checked against the first one's token |
/// | Postgres, `REPEATABLE READ`, `SERIALIZABLE` | Fails with SQLSTATE 40001 ([`ErrorKind::Retry`]), whatever its token |
/// | SQLite | Is checked against the first one's token, after waiting for at most `busy_timeout` |
///
/// # Size
///
/// The table has one row per resource. Don't delete a row while a transaction from an old holder could still arrive,
/// because any token is accepted once the row is gone. The `changed` column records when a token was last accepted.
///
/// # Examples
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
    /// The quoted name, as it appears in statements.
    quoted: String,
}

/// The fill factor leaves half of each page free, so that Postgres can update rows without touching the index.
///
/// Migration tools checksum this text, so any change needs a separate migration.
const POSTGRES_MIGRATION: &str = "\
CREATE TABLE IF NOT EXISTS tenure_fence (
    resource text PRIMARY KEY,
    fence bigint NOT NULL CHECK (fence > 0),
    changed timestamptz NOT NULL
) WITH (fillfactor = 50);
";

const SUPABASE_MIGRATION: &str = "\
-- Supabase gives these roles all privileges on new tables, and its API serves them to anyone who has the public key.
DO $$ DECLARE exposed regclass; api_role name; BEGIN
FOR exposed, api_role IN
    SELECT one, rolname FROM unnest(ARRAY['tenure_fence']::regclass[]) one, pg_roles
    WHERE rolname IN ('anon', 'authenticated') AND to_regrole('supabase_admin') IS NOT NULL
LOOP
    -- Concurrent changes to a table's privileges fail.
    PERFORM pg_advisory_xact_lock(1952804469);
    EXECUTE format('REVOKE ALL ON %s FROM %I', exposed, api_role);
    -- For anyone but the owner, REVOKE only warns.
    IF EXISTS (SELECT FROM pg_class, aclexplode(relacl) WHERE oid = exposed AND grantee = api_role::text::regrole) THEN
        RAISE insufficient_privilege
        USING MESSAGE = format('the role %s can still use %s. Run this migration as the owner of the table', api_role, exposed);
    END IF;
END LOOP;
END $$;
";

const SQLITE_MIGRATION: &str = "\
CREATE TABLE IF NOT EXISTS tenure_fence (
    resource TEXT NOT NULL PRIMARY KEY,
    fence INTEGER NOT NULL CHECK (fence > 0),
    changed TEXT NOT NULL
) WITHOUT ROWID;
";

/// The tokens are compared in the update's `WHERE` clause, which sees the row as it is after any wait for another
/// transaction. A subquery would see it as it was before the wait.
const POSTGRES_CHECK: &str = "\
INSERT INTO tenure_fence AS newest (resource, fence, changed) VALUES ($1, $2, clock_timestamp()) \
ON CONFLICT (resource) DO UPDATE SET fence = excluded.fence, changed = excluded.changed \
WHERE excluded.fence >= newest.fence";

const SQLITE_CHECK: &str = "\
INSERT INTO tenure_fence AS newest (resource, fence, changed) VALUES (?1, ?2, strftime('%Y-%m-%dT%H:%M:%fZ', 'now')) \
ON CONFLICT (resource) DO UPDATE SET fence = excluded.fence, changed = excluded.changed \
WHERE excluded.fence >= newest.fence";

/// The table name used in the statements above.
const DEFAULT_NAME: &str = "tenure_fence";

/// Postgres truncates longer names.
const NAME_MAX: usize = 63;

impl Default for FenceTable {
    /// Returns the table `tenure_fence`, which Postgres looks up through the search path.
    fn default() -> Self {
        Self { quoted: DEFAULT_NAME.to_owned() }
    }
}

impl FenceTable {
    /// Returns a table with a custom name, written as `name` or `schema.name`.
    ///
    /// Each part consists of up to 63 ASCII letters, digits and underscores, and must not start with a digit. On
    /// Postgres, the name is case-sensitive.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if the name doesn't follow these rules.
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

    /// Returns the SQL that creates the table on Postgres 12 or later, if it doesn't already exist.
    ///
    /// **On Supabase, run [`supabase_migration`](Self::supabase_migration) after it.**
    pub fn postgres_migration(&self) -> String {
        self.with_table_name(POSTGRES_MIGRATION)
    }

    /// Returns the SQL that revokes the privileges of Supabase's `anon` and `authenticated` roles on the table.
    ///
    /// Run it as the table's owner. It's safe to run again, and does nothing on other Postgres servers.
    pub fn supabase_migration(&self) -> String {
        self.with_table_name(SUPABASE_MIGRATION)
    }

    /// Returns the SQL that creates the table on SQLite 3.24 or later, if it doesn't already exist.
    pub fn sqlite_migration(&self) -> String {
        self.with_table_name(SQLITE_MIGRATION)
    }

    /// Returns the check as a statement that any Postgres client can run.
    ///
    /// Run it first in your transaction, binding `$1` to the resource name (`text`) and `$2` to the token (`bigint`).
    /// It affects one row if the token is accepted. If it affects none, roll back the transaction.
    pub fn postgres_statement(&self) -> String {
        self.with_table_name(POSTGRES_CHECK)
    }

    /// Returns the check as a statement that any SQLite client can run.
    ///
    /// Use it like [`postgres_statement`](Self::postgres_statement), with the parameters `?1` and `?2`.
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

/// Helpers shared by the checks for all databases.
#[cfg(any(feature = "rusqlite", feature = "tokio-postgres", feature = "sqlx"))]
mod shared {
    use crate::gate::no_fence_error;
    use crate::{Error, ErrorKind, Fence, Result};

    const MAX_RESOURCE_BYTES: usize = 1024;

    /// Validates the resource name and the token, and returns the token as the database stores it.
    pub(super) fn validate_and_convert_fence(resource: &str, fence: Fence) -> Result<i64> {
        if resource.is_empty() || resource.len() > MAX_RESOURCE_BYTES || resource.contains('\0') {
            // The name may be very long, so truncate it.
            const CHARS_SHOWN: usize = 24;
            let start: String = resource.chars().take(CHARS_SHOWN).collect();
            let length = resource.len();
            let message = format!(
                "invalid resource name {start:?} of {length} bytes: expected 1 to {MAX_RESOURCE_BYTES}, with no NUL \
                 bytes"
            );
            return Err(Error::new(ErrorKind::Invalid, message));
        }
        if fence == Fence::NONE {
            return Err(no_fence_error(resource));
        }

        crate::sql::to_bigint(fence)
    }

    /// The error for a stale token. `newest` is the accepted token, if we could read it.
    pub(super) fn stale_error(resource: &str, fence: Fence, newest: Option<i64>) -> Error {
        let accepted = match newest {
            Some(number) => format!("fence {number}"),
            None => "a newer fence".to_owned(),
        };
        let message = format!(
            "{resource:?} has accepted {accepted}, so {fence} is too old: someone else has held the lock since. Roll \
             back, and take the lock again"
        );
        Error::new(ErrorKind::Stale, message)
    }
}
