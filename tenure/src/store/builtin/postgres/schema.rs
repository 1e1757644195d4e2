//! Finds the table for locks. Clients of two tables would not exclude each other, so it never guesses.

#![cfg_attr(not(feature = "internals"), allow(unreachable_pub, reason = "`PostgresServer` returns the tables"))]

use serde::Deserialize;

use super::errors::{refused, unexpected};
use crate::base::error::{Cause, Error, ErrorKind, Result};

/// A table `tenure_lock`, as this user sees it.
#[derive(Debug, Deserialize)]
#[non_exhaustive]
pub struct LockTable {
    /// Its schema.
    pub schema: String,
    /// The place of that in the search path.
    position: Option<usize>,
    /// The schema is only in the search path because it has the user's name.
    is_implied: bool,
    may_enter: bool,
    may_read: bool,
    /// The user may change it, and call its functions.
    pub may_lock: bool,
    /// The last migration was this version's.
    pub is_current: bool,
    /// The server has the rule, of this version or of an earlier one.
    pub(super) has_apply: bool,
    has_key: bool,
    /// The user has the same rights on `tenure_request` and its functions, if that table exists.
    pub has_all_rights: bool,
}

pub(super) const TABLES: &str = "
    SELECT json_build_object(
        'schema', nspname,
        'position', array_position(current_schemas(false), nspname),
        'is_implied', nspname = current_user AND current_setting('search_path') LIKE '%$user%',
        'may_enter', has_schema_privilege(space.oid, 'USAGE'),
        'may_read', has_any_column_privilege(locks.oid, 'SELECT'),
        'may_lock', may_write AND may_call IS TRUE,
        'is_current', is_current IS TRUE,
        'has_key', EXISTS (SELECT FROM pg_index WHERE indrelid = locks.oid AND indisunique AND indisvalid),
        'has_apply', has_apply IS TRUE AND requests IS NOT NULL,
        'has_all_rights', requests IS NULL OR (has_same AND may_call AND has_table_privilege(requests, 'SELECT')) IS TRUE)::text
    FROM pg_class locks JOIN pg_namespace space ON space.oid = relnamespace,
    LATERAL (SELECT max(oid) AS requests FROM pg_class WHERE relname = 'tenure_request' AND relnamespace = space.oid) tables,
    LATERAL (SELECT bool_and(has_table_privilege(locks.oid, one)) AS may_write,
                    bool_and(has_table_privilege(requests, one) OR NOT has_table_privilege(locks.oid, 'UPDATE')) AS has_same
             FROM unnest('{INSERT,UPDATE,DELETE}'::text[]) one) rights,
    LATERAL (SELECT bool_and(has_function_privilege(oid, 'EXECUTE')) AS may_call,
                    bool_or(proname = 'tenure_apply') AS has_apply,
                    bool_or(CASE proname WHEN 'tenure_acquire' THEN prosrc LIKE '%tenure_refuse%ON CONFLICT (name)%' END) AS is_current
             FROM pg_proc WHERE proname IN ('tenure_verify', 'tenure_acquire', 'tenure_apply') AND pronamespace = space.oid) functions
    WHERE relname = 'tenure_lock'";

impl LockTable {
    /// Whether the server can carry out the rule for this user. It fails without the table's key, which older functions do not notice.
    pub(super) fn has_rule(&self, location: &str) -> Result<bool> {
        if self.has_key {
            Ok(self.has_apply && self.has_all_rights)
        } else {
            Err(refused(location, "42P10", "tenure_lock"))
        }
    }

    /// Whether the search path leads to this table, and to none of the others.
    pub(super) fn is_default(&self, others: &[Self]) -> bool {
        self.position.is_some() && others.iter().all(|other| other.position.is_none())
    }
}

/// The table that the rows of [`TABLES`] lead to now. It fails if that hides the table in the schema `ours`, which the store has opened.
pub(super) fn find_again(location: &str, rows: &[String], named: &[String], ours: &str) -> Result<LockTable> {
    let (table, others) = choose(location, rows, named)?;
    if others.iter().all(|other| other.schema != ours) {
        return Ok(table);
    }
    let what = format!("a new table for locks in the schema {:?} hides the one in {ours:?}", table.schema);
    Err(Error::new(
        ErrorKind::Mismatch,
        format!("{location}: {what}. Drop it with its functions, or restart all clients"),
    ))
}

/// Of the rows of [`TABLES`], the table in the first of the named schemas that has one, or in the search path. And all
/// other tables.
pub(super) fn choose(location: &str, rows: &[String], named: &[String]) -> Result<(LockTable, Vec<LockTable>)> {
    let tables = rows.iter().map(|row| serde_json::from_str(row).map_err(|_| unexpected(row)));
    let mut others = tables.collect::<Result<Vec<LockTable>>>()?;
    let rank = |table: &LockTable| {
        if named.is_empty() { table.position } else { named.iter().position(|name| *name == table.schema) }
    };
    others.sort_by_key(|table| rank(table).unwrap_or(usize::MAX));
    let fail = |kind, what: String| Err(Error::new(kind, format!("{location} {what}")));
    if others.is_empty() {
        let what =
            "lacks the table for locks. If a restore is running, wait for its end. Otherwise run `tenure migrate`";
        return Err(Error::new(ErrorKind::Missing, format!("{location} {what}")).because(Cause::NeedsMigration));
    }
    let table = others.remove(0);
    let name = &table.schema;
    if rank(&table).is_none() {
        let usage = if table.may_enter { "" } else { "grant this user USAGE on it, and " };
        return fail(
            ErrorKind::Missing,
            format!(
                "has its table for locks in the schema {name:?}, where this client does not look. To share these locks, {usage}name that \
             schema with ?schema= or in the search_path. For separate locks, name another schema and migrate"
            ),
        );
    }
    if let Some(hidden) =
        others.first().filter(|other| named.is_empty() && table.is_implied && other.position.is_some())
    {
        return fail(
            ErrorKind::Mismatch,
            format!(
                "has two tables for locks: this user would take the one in the schema {name:?}, and others the one in {:?}. They would \
             not exclude each other. Drop one with its functions, or name one with ?schema=",
                hidden.schema
            ),
        );
    }
    match (table.may_enter, table.may_read) {
        (false, _) => Err(refused(location, "42501", &format!("permission denied for schema {name}"))),
        (_, false) => Err(refused(location, "42501", "permission denied for table tenure_lock")),
        _ => Ok((table, others)),
    }
}

/// The statement that sets the search path of a `SESSION`, or `LOCAL`ly. Empty without schemas.
pub(super) fn set_search_path(scope: &str, schemas: &[String]) -> String {
    let path: Vec<_> = schemas.iter().map(|name| quoted(name)).collect();
    if path.is_empty() { String::new() } else { format!("SET {scope} search_path = {};", path.join(", ")) }
}

/// A name as an identifier in SQL.
pub(crate) fn quoted(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}
