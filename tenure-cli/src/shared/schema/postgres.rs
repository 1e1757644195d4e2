//! The objects that the migration creates in Postgres. Their names come from its text, so the two cannot disagree.

use tenure::internals::PostgresServer;
use tenure::store::{Postgres, PostgresClient};
use tenure::{Error, ErrorKind, Result};

/// All objects of a schema, in the words of [`expected`].
const FOUND: &str = "
    WITH space AS (SELECT oid FROM pg_namespace WHERE nspname = $1),
         ours AS (SELECT * FROM pg_class WHERE relnamespace = (TABLE space) AND starts_with(relname, 'tenure_'))
    SELECT 'the table ' || relname FROM ours WHERE relkind IN ('r', 'p')
    UNION ALL SELECT 'the property LOGGED of ' || relname FROM ours WHERE relpersistence = 'p'
    UNION ALL SELECT 'the index ' || relname FROM ours JOIN pg_index ON indexrelid = ours.oid AND indisvalid
    UNION ALL SELECT format('the primary key %s.%s', relname, pg_get_indexdef(indexrelid, 1, true))
        FROM ours JOIN pg_index ON indrelid = ours.oid AND indisprimary AND indisvalid AND indimmediate AND indnkeyatts = 1
    UNION ALL SELECT format('the column %s.%s of type %s', relname, attname, atttypid::regtype)
        FROM ours JOIN pg_attribute ON attrelid = ours.oid
    UNION ALL SELECT 'the function ' || proname FROM pg_proc WHERE pronamespace = (TABLE space) AND starts_with(proname, 'tenure_')";

/// The differences of the schema that the URL leads to. Of an earlier version's schema, it only compares the tables that are there.
pub(crate) async fn differences(server: &PostgresServer) -> Result<Vec<String>> {
    let (table, _) = server.lock_tables().await?;
    let found = PostgresClient::query(&mut server.clone(), FOUND, &[&table.schema]).await;
    let found = found.map_err(|error| {
        Error::new(ErrorKind::Unavailable, format!("the schema of {} cannot be read: {error:?}", server.location()))
    })?;
    let is_due = |(_, parent): &(String, Option<String>)| {
        parent.as_ref().map_or(table.is_current, |parent| found.contains(parent))
    };
    let missing = expected().into_iter().filter(is_due).filter(|(object, _)| !found.contains(object));
    Ok(missing.map(|(object, _)| format!("{object} is missing")).collect())
}

/// Each object, and the table of which it is a part.
fn expected() -> Vec<(String, Option<String>)> {
    let (mut objects, mut table) = (Vec::new(), None);
    for line in Postgres::MIGRATION.lines() {
        let words: Vec<_> = line.split([' ', ',', '(', '\'']).filter(|word| !word.is_empty()).collect();
        match (&words[..], table) {
            (["CREATE", "TABLE", .., name], _) => {
                table = Some(*name);
                objects.push((format!("the table {name}"), None));
                objects.push((format!("the property LOGGED of {name}"), Some(format!("the table {name}"))));
            }
            _ if line.starts_with(')') => table = None,
            ([name, kind, ..], Some(table)) => {
                let parent = Some(format!("the table {table}"));
                objects.extend(
                    line.contains("PRIMARY KEY").then(|| (format!("the primary key {table}.{name}"), parent.clone())),
                );
                objects.push((format!("the column {table}.{name} of type {kind}"), parent));
            }
            (["CREATE", "OR", "REPLACE", "FUNCTION", name, ..], _) => {
                objects.push((format!("the function {name}"), None))
            }
            ([name, ..], _) if name.starts_with("tenure_request_") => objects.push((format!("the index {name}"), None)),
            _ => {}
        }
    }
    objects
}
