//! The tables of a SQLite file, and their repair. A file of another program or of another format is left alone.

use std::path::Path;
use std::time::Duration;

use rusqlite::{Connection, OpenFlags, Result, TransactionBehavior};
use tenure::ErrorKind;
use tenure::internals::{SQLITE_SCHEMA, sqlite_explain};

use super::Difference;

/// Each table, and the column by which the latest of several rows with one name is known.
const TABLES: [(&str, &str); 3] = [("record", "expires"), ("clock", "seen"), ("note", "version")];

/// Whether a difference can be the reason why the store does not open.
pub(crate) fn may_explain(error: &tenure::Error) -> bool {
    matches!(error.kind(), ErrorKind::Foreign | ErrorKind::Corrupt)
}

pub(crate) fn differences(path: &Path) -> tenure::Result<Vec<Difference>> {
    let faults = open(path).and_then(|file| faults(&file)).map_err(|error| sqlite_explain(path, error))?;
    let difference = |(found, repair): (String, String)| {
        let fix = if repair.is_empty() {
            "stop all clients, drop the table with other columns, and run `tenure migrate`"
        } else {
            "run `tenure migrate`, unless a restore is still running"
        };
        Difference::new(found, fix)
    };
    Ok(faults.into_iter().map(difference).collect())
}

/// Repairs all differences but those of columns.
pub(crate) fn repair(path: &Path) -> tenure::Result<()> {
    let repair = |mut file: Connection| {
        if faults(&file)?.is_empty() {
            return Ok(());
        }
        let tx = file.transaction_with_behavior(TransactionBehavior::Immediate)?;
        faults(&tx)?.iter().try_for_each(|(_, repair)| tx.execute_batch(repair))?;
        tx.commit()?;
        file.execute_batch("PRAGMA journal_mode = WAL")
    };
    open(path).and_then(repair).map_err(|error| sqlite_explain(path, error))
}

fn open(path: &Path) -> Result<Connection> {
    let file = Connection::open_with_flags(path, OpenFlags::SQLITE_OPEN_READ_WRITE)?;
    file.busy_timeout(Duration::from_secs(10)).map(|()| file)
}

/// Each difference, with the statements that repair it.
fn faults(file: &Connection) -> Result<Vec<(String, String)>> {
    let (id, schema) = SQLITE_SCHEMA;
    let model = Connection::open_in_memory()?;
    let mark = format!("PRAGMA application_id = {id};");
    model.execute_batch(&(mark.clone() + &schema.concat()))?;
    let marks = |of: &Connection| {
        of.query_row("SELECT * FROM pragma_application_id, pragma_user_version", [], |row| row.try_into())
    };
    let (found, expected): ((i64, i64), (i64, i64)) = (marks(file)?, marks(&model)?);
    let columns = |of, table| text(of, "SELECT group_concat(name) FROM pragma_table_info(?1)", table);
    let is_ours = |table| Result::<_>::Ok(columns(file, table)? == columns(&model, table)?);

    let mut faults = Vec::new();
    if found == (0, 0) && is_ours("record")? && is_ours("clock")? {
        // A dump in SQL has the tables, but not the file's header.
        faults.push((
            "the file's marks are missing, as after a restore from `.dump`".to_owned(),
            format!("{mark} PRAGMA user_version = {}", expected.1),
        ));
    } else if found != expected {
        return Ok(faults);
    }
    for (table, age) in TABLES {
        let create = text(&model, "SELECT sql FROM sqlite_schema WHERE name = ?1", table)?.unwrap_or_default();
        let key = text(file, "SELECT group_concat(name) FROM pragma_table_info(?1) WHERE pk", table)?;
        faults.push(match columns(file, table)? {
            // The first job creates it.
            None if table == "note" => continue,
            None => (format!("the table {table} is missing"), create),
            Some(_) if !is_ours(table)? => (format!("the table {table} has other columns"), String::new()),
            Some(_) if key.as_deref() == Some("name") => continue,
            Some(_) => (
                format!("the primary key {table}.name is missing"),
                format!(
                    "ALTER TABLE {table} RENAME TO without_key; {create};
                     INSERT OR REPLACE INTO {table} SELECT * FROM without_key ORDER BY {age}; DROP TABLE without_key"
                ),
            ),
        });
    }
    Ok(faults)
}

fn text(file: &Connection, query: &str, table: &str) -> Result<Option<String>> {
    file.query_row(query, [table], |row| row.get(0))
}
