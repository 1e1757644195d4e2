//! Detects what row-level security prevents a user from doing on the lock and transaction tables.
//!
//! Without a policy, Postgres only rejects new rows. `SELECT`, `UPDATE` and `DELETE` succeed and find nothing, so a
//! held lock would look free. Only the catalog can distinguish that from an empty table.

use serde::Deserialize;

use super::connection::user_connection::literal;
use super::errors::unexpected;
use crate::base::error::{Cause, Error, ErrorKind, Result};

/// The commands that can't access any row for this user. A policy's condition isn't evaluated unless it's `false`.
#[derive(Clone, Debug, Deserialize)]
pub struct RowSecurity(Vec<Barred>);

#[derive(Clone, Debug, Deserialize)]
struct Barred {
    table: String,
    /// `SELECT`, `INSERT`, `UPDATE` or `DELETE`.
    command: String,
    /// The statement that gives this user access to all of the table's rows.
    policy: String,
}

/// The kind of operation that row-level security must allow.
#[derive(Clone, Copy)]
pub(super) enum Access {
    ReadLocks,
    ChangeLocks,
    /// Also covers raising a note, because Postgres itself rejects that statement's write.
    ReadNotes,
    RemoveNote,
}

impl Access {
    /// Whether the result would be wrong if `command` found no row in `table`.
    fn relies_on(self, table: &str, command: &str) -> bool {
        matches!(
            (self, table, command),
            (Self::ReadLocks | Self::ChangeLocks, "tenure_lock" | "tenure_request", "SELECT")
                | (Self::ChangeLocks, "tenure_lock" | "tenure_request", "UPDATE")
                | (Self::ChangeLocks, "tenure_request", "DELETE")
                | (Self::ReadNotes | Self::RemoveNote, "tenure_note", "SELECT")
                | (Self::RemoveNote, "tenure_note", "DELETE")
        )
    }
}

impl RowSecurity {
    /// The statement that returns the JSON for these tables. The search path finds those that have no schema.
    pub fn query(tables: &[&str]) -> String {
        let ids: Vec<_> = tables.iter().map(|table| format!("to_regclass({})", literal(table))).collect();
        format!("SELECT {}", Self::json_where(&format!("table_id IN ({})", ids.join(", "))))
    }

    /// An SQL expression with the JSON for the tables that meet a condition on `table_id`, `schema_id` or `table_name`.
    pub fn json_where(condition: &str) -> String {
        let barred = include_str!("sql/barred.sql");
        format!(
            "to_json(ARRAY({barred} SELECT fact FROM barred WHERE {condition} ORDER BY table_name, command_order))::text"
        )
    }

    /// Parses the JSON that `query` returns.
    pub fn parse(json: &str) -> Result<Self> {
        serde_json::from_str(json).map_err(|_| unexpected(json))
    }

    /// Whether `SELECT` finds no row in `table`.
    pub fn hides(&self, table: &str) -> bool {
        self.0.iter().any(|barred| barred.table == table && barred.command == "SELECT")
    }

    /// Fails if one of the `commands` reaches no row in one of the tables.
    pub fn require(&self, commands: &[&str], location: &str) -> Result<()> {
        let needed = Self(self.0.iter().filter(|barred| commands.contains(&&*barred.command)).cloned().collect());
        if needed.0.is_empty() {
            return Ok(());
        }

        let message = format!(
            "{location}: row-level security denies this user access to all rows for {}. The owner must give the user a \
             policy for all rows, and exempt it from any restrictive one. Run {}",
            needed.barred_commands().join("; "),
            needed.missing_policies().join("; ")
        );
        Err(Error::new(ErrorKind::Denied, message).with_cause(Cause::NoRight))
    }

    /// Fails if `access` would silently miss rows.
    pub(super) fn check(&self, access: Access, location: &str) -> Result<()> {
        let Some(Barred { table, command, .. }) = self.first_obstacle(access) else { return Ok(()) };
        let message = format!(
            "{location}: row-level security hides the rows of {table} from this user's {command}. Give the user a \
             policy for all rows, which `tenure doctor` prints"
        );
        Err(Error::new(ErrorKind::Denied, message).with_cause(Cause::NoRight))
    }

    /// Whether no lock can be read. A user who only reads needs no policy for writes.
    pub(super) fn hides_locks(&self) -> bool {
        self.first_obstacle(Access::ReadLocks).is_some()
    }

    fn first_obstacle(&self, access: Access) -> Option<&Barred> {
        self.0.iter().find(|barred| access.relies_on(&barred.table, &barred.command))
    }

    /// Phrases such as `SELECT, UPDATE on tenure_lock`, one for each table.
    pub fn barred_commands(&self) -> Vec<String> {
        let phrase = |of_table: &[Barred]| {
            let commands: Vec<&str> = of_table.iter().map(|barred| barred.command.as_str()).collect();
            format!("{} on {}", commands.join(", "), of_table[0].table)
        };
        self.by_table().map(phrase).collect()
    }

    /// The statements that create the missing policies.
    pub fn missing_policies(&self) -> Vec<&str> {
        self.by_table().map(|of_table| of_table[0].policy.as_str()).collect()
    }

    fn by_table(&self) -> impl Iterator<Item = &[Barred]> {
        self.0.chunk_by(|one, next| one.table == next.table)
    }
}
