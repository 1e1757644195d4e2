//! The objects that the migration creates in Postgres. Their names come from its text, so the two cannot disagree.

use serde::Deserialize;
use tenure::internals::PostgresServer;
use tenure::store::{Postgres, PostgresClient};
use tenure::{Error, ErrorKind, Result};

use super::Difference;

const MIGRATE: &str = "run `tenure migrate` as the owner of the tables, unless a restore is still running";
const REPAIR: &str = "let the restore end, or repeat it with --clean. Only if you cannot, run `tenure migrate --repair` as the owner of \
                      the tables, which brings back no rows";

/// The [`Schema`] of a name. Postgres may put quotes around each name that it prints, so this reads the catalogs themselves.
const FOUND: &str = r#"
    WITH space AS (SELECT oid FROM pg_namespace WHERE nspname = $1),
         ours AS (SELECT * FROM pg_class WHERE relnamespace = (TABLE space) AND starts_with(relname, 'tenure_'))
    SELECT json_build_object(
        'tables', ARRAY(
            SELECT json_build_object('name', relname, 'is_logged', relpersistence = 'p', 'columns', ARRAY(
                SELECT json_build_object(
                    'name', attname,
                    'kind', CASE WHEN atttypid = 'varchar'::regtype AND atttypmod < 0 THEN 'text' ELSE btrim(atttypid::regtype::text, '"') END,
                    'is_key', EXISTS (SELECT FROM pg_index WHERE indrelid = attrelid AND indkey[0] = attnum AND indnkeyatts = 1
                                      AND indisunique AND indisvalid AND indimmediate AND indpred IS NULL),
                    'needs_value', attnotnull AND NOT atthasdef AND attidentity = '')
                FROM pg_attribute WHERE attrelid = ours.oid AND attnum > 0 AND NOT attisdropped ORDER BY attnum))
            FROM ours WHERE relkind IN ('r', 'p')),
        'indexes', ARRAY(SELECT relname FROM ours JOIN pg_index ON indexrelid = ours.oid),
        'invalid_indexes', ARRAY(SELECT relname FROM ours JOIN pg_index ON indexrelid = ours.oid AND NOT indisvalid),
        'functions', ARRAY(SELECT proname FROM pg_proc WHERE pronamespace = (TABLE space) AND starts_with(proname, 'tenure_')))::text"#;

#[derive(Default, Deserialize)]
struct Schema {
    tables: Vec<Table>,
    indexes: Vec<String>,
    invalid_indexes: Vec<String>,
    functions: Vec<String>,
}

#[derive(Deserialize)]
struct Table {
    name: String,
    is_logged: bool,
    columns: Vec<Column>,
}

#[derive(Deserialize)]
struct Column {
    name: String,
    kind: String,
    is_key: bool,
    /// An `INSERT` fails if it leaves this column out.
    needs_value: bool,
}

impl Table {
    fn column(&self, name: &str) -> Option<&Column> {
        self.columns.iter().find(|column| column.name == name)
    }
}

/// The differences of the schema that the URL leads to. Of an earlier version's schema, it only compares the tables that are there.
pub(crate) async fn differences(server: &PostgresServer) -> Result<Vec<Difference>> {
    let (locks, _) = server.lock_tables().await?;
    let found = read(server, &locks.schema).await?;
    let expected = expected();

    let mut differences = Vec::new();
    for table in &expected.tables {
        match found.tables.iter().find(|found| found.name == table.name) {
            Some(found) => differences.extend(compare(&locks.schema, table, found)),
            None if locks.is_current => {
                differences.push(Difference::new(format!("the table {} is missing", table.name), MIGRATE));
            }
            None => {}
        }
    }
    if !locks.is_current {
        return Ok(differences);
    }
    for name in &expected.indexes {
        let difference = if found.invalid_indexes.contains(name) {
            let fix = format!("run `REINDEX INDEX CONCURRENTLY {}.{name}`", quoted(&locks.schema));
            Difference::new(format!("the index {name} is invalid"), fix)
        } else if !found.indexes.contains(name) {
            Difference::new(format!("the index {name} is missing"), MIGRATE)
        } else {
            continue;
        };
        differences.push(Difference { is_only_slow: true, ..difference });
    }
    for name in expected.functions.iter().filter(|name| !found.functions.contains(name)) {
        differences.push(Difference::new(format!("the function {name} is missing"), MIGRATE));
    }
    Ok(differences)
}

async fn read(server: &PostgresServer, schema: &str) -> Result<Schema> {
    let unreadable = |why: String| {
        Error::new(ErrorKind::Unavailable, format!("the schema of {} cannot be read: {why}", server.location()))
    };
    let rows = PostgresClient::query(&mut server.clone(), FOUND, &[schema]).await;
    let rows = rows.map_err(|error| unreadable(format!("{error:?}")))?;
    serde_json::from_str(&rows.concat()).map_err(|error| unreadable(error.to_string()))
}

/// The differences of one table.
fn compare(schema: &str, expected: &Table, found: &Table) -> Vec<Difference> {
    let table = &expected.name;
    let full_name = format!("{}.{table}", quoted(schema));
    // Without a timeout, the statement would keep all renewals waiting for as long as a backup runs.
    let alter = |change: String| format!("run `SET lock_timeout = '500ms'; ALTER TABLE {full_name} {change}`");
    let replace = format!(
        "stop all clients, and restore {table} from a backup. Without a backup, run `DROP TABLE {full_name} CASCADE`, \
         which loses its rows and grants, migrate, and grant the rights again"
    );

    let mut differences = Vec::new();
    if !found.is_logged {
        differences.push(Difference::new(format!("the property LOGGED of {table} is missing"), MIGRATE));
    }
    for Column { name, kind, is_key, .. } in &expected.columns {
        let Some(column) = found.column(name) else {
            differences.push(Difference::new(format!("the column {table}.{name} of type {kind} is missing"), &replace));
            continue;
        };
        if column.kind != *kind {
            let what = format!("the column {table}.{name} has the type {} instead of {kind}", column.kind);
            let collation = if kind == "text" { r#" COLLATE "C""# } else { "" };
            differences.push(Difference::new(
                what,
                alter(format!("ALTER {name} TYPE {kind}{collation} USING {name}::{kind}")),
            ));
        }
        if *is_key && !column.is_key {
            differences.push(Difference::new(format!("the primary key {table}.{name} is missing"), REPAIR));
        }
    }

    // The functions write values by their position. They build whole rows of tenure_request, and the first columns of the others.
    let places =
        expected.columns.iter().filter_map(|column| found.columns.iter().position(|one| one.name == column.name));
    let places: Vec<usize> = places.collect();
    if !places.is_sorted() {
        differences.push(Difference::new(format!("the columns of {table} are in another order"), &replace));
    }
    for (place, column) in found.columns.iter().enumerate() {
        if expected.column(&column.name).is_some() {
            continue;
        }
        let change = if table == "tenure_request" || places.iter().any(|ours| *ours > place) {
            format!("DROP COLUMN {}", quoted(&column.name))
        } else if column.needs_value {
            format!("ALTER {} DROP NOT NULL", quoted(&column.name))
        } else {
            continue;
        };
        let what = format!("the additional column {table}.{} keeps tenure from adding rows", column.name);
        differences.push(Difference::new(what, alter(change)));
    }
    differences
}

/// A name as an identifier in SQL.
fn quoted(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// The schema that the migration creates.
fn expected() -> Schema {
    let mut schema = Schema::default();
    let mut open_table: Option<Table> = None;
    for line in Postgres::MIGRATION.lines() {
        let words: Vec<_> = line.split([' ', ',', '(', '\'']).filter(|word| !word.is_empty()).collect();
        match (&words[..], &mut open_table) {
            (["CREATE", "TABLE", .., name], _) => {
                open_table = Some(Table { name: name.to_string(), is_logged: true, columns: Vec::new() });
            }
            _ if line.starts_with(')') => schema.tables.extend(open_table.take()),
            ([name, kind, ..], Some(table)) => table.columns.push(Column {
                name: name.to_string(),
                kind: kind.to_string(),
                is_key: line.contains("PRIMARY KEY"),
                needs_value: line.contains("NOT NULL"),
            }),
            (["CREATE", "OR", "REPLACE", "FUNCTION", name, ..], _) => schema.functions.push(name.to_string()),
            ([name, ..], _) if name.starts_with("tenure_request_") => schema.indexes.push(name.to_string()),
            _ => {}
        }
    }
    schema
}
