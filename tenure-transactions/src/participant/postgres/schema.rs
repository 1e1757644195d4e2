//! Makes sure that a commit or rollback works in the same schemas as its prepare.
//!
//! A record usually has the search path of the prepare. Versions up to 0.1.5 write none, and drop it when they rewrite
//! a record. Then the catalog has to show that only one schema is possible, both for the share and for its work.

use std::collections::BTreeSet;

use tenure::{Error, ErrorKind, Result};
use tokio_postgres::types::Type;
use tokio_postgres::{Client, Transaction};

use super::{Params, PostgresParticipant};
use crate::participant::{Branch, Statement};

/// What is known about the search path of a prepare.
#[derive(Clone, Copy)]
pub(super) enum Origin<'a> {
    /// The caller has prepared with this participant.
    Here,
    Recorded(&'a [String]),
    /// An operator says that it was this participant's. We only refuse if the share is elsewhere.
    Claimed,
    Unknown,
}

/// A table `tenure_share`.
pub(super) struct ShareTable {
    pub(super) schema: String,
    /// Our search path leads to it.
    pub(super) is_ours: bool,
    pub(super) is_readable: bool,
}

/// What a schema has of a transaction, the weakest evidence first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Evidence {
    Nothing,
    /// It has seen the lock, or we may not look.
    Possible,
    /// An older version may have left one in the wrong schema.
    Tombstone,
    Prepared,
}

/// The schemas of the search path that exist, and that this role may use.
pub(super) async fn search_path(client: &Client) -> Result<Vec<String>, tokio_postgres::Error> {
    Ok(client.query_typed_one("SELECT current_schemas(false)::text[]", &[]).await?.get(0))
}

pub(super) async fn share_tables(client: &Client) -> Result<Vec<ShareTable>, tokio_postgres::Error> {
    const TABLES: &str = "SELECT nspname::text, pg_table_is_visible(c.oid),
            has_schema_privilege(n.oid, 'USAGE') AND has_table_privilege(c.oid, 'SELECT')
        FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace WHERE relname = 'tenure_share' ORDER BY 1";
    let rows = client.query_typed(TABLES, &[]).await?;
    Ok(rows.iter().map(|row| ShareTable { schema: row.get(0), is_ours: row.get(1), is_readable: row.get(2) }).collect())
}

impl PostgresParticipant {
    /// Fails unless the share belongs here. It must run before the step writes its fence row, which counts as evidence.
    pub(super) async fn check_schema(&self, tx: &Transaction<'_>, origin: Origin<'_>, branch: &Branch) -> Result<()> {
        match origin {
            Origin::Here => Ok(()),
            Origin::Recorded(recorded) => {
                let ours = search_path(tx.client()).await.map_err(|error| self.server.explain(error))?;
                // Further schemas at the end hide no table.
                if ours.starts_with(recorded) { Ok(()) } else { Err(self.elsewhere(branch, &recorded.join(","))) }
            }
            Origin::Claimed => {
                let tables = self.possible_tables(tx, branch).await?;
                match tables.first() {
                    Some(other) if !tables.iter().any(|table| table.is_ours) => {
                        Err(self.elsewhere(branch, &other.schema))
                    }
                    _ => Ok(()),
                }
            }
            Origin::Unknown => match self.only_table(tx, branch).await? {
                Some(table) if !table.is_ours => Err(self.elsewhere(branch, &table.schema)),
                _ => Ok(()),
            },
        }
    }

    /// The table that has or would get the share, or `None` if the database has none. Fails if several are possible.
    pub(super) async fn only_table(&self, tx: &Transaction<'_>, branch: &Branch) -> Result<Option<ShareTable>> {
        let mut tables = self.possible_tables(tx, branch).await?;
        if tables.len() > 1 {
            let schemas: Vec<_> = tables.into_iter().map(|table| table.schema).collect();
            return Err(self.ambiguous(branch, "tenure_share", &schemas));
        }
        Ok(tables.pop())
    }

    /// The tables with the strongest evidence of the transaction.
    async fn possible_tables(&self, tx: &Transaction<'_>, branch: &Branch) -> Result<Vec<ShareTable>> {
        let mut tables = Vec::new();
        for table in share_tables(tx.client()).await.map_err(|error| self.server.explain(error))? {
            tables.push((self.evidence(tx, &table, branch).await?, table));
        }
        let strongest = tables.iter().map(|(evidence, _)| *evidence).max();
        Ok(tables.into_iter().filter(|(evidence, _)| Some(*evidence) == strongest).map(|(_, table)| table).collect())
    }

    async fn evidence(&self, tx: &Transaction<'_>, table: &ShareTable, branch: &Branch) -> Result<Evidence> {
        if !table.is_readable {
            return Ok(Evidence::Possible);
        }

        let schema = table.schema.replace('"', r#""""#);
        let find = format!(
            r#"SELECT (SELECT state FROM "{schema}".tenure_share WHERE participant = $1 AND id = $2),
                EXISTS (SELECT FROM "{schema}".tenure_share_fence WHERE participant = $1 AND lock = $3) AS knows_lock"#
        );
        let id = branch.id.to_string();
        let params: &Params<'_> = &[(&self.name, Type::TEXT), (&id, Type::TEXT), (&branch.lock, Type::TEXT)];
        let row = tx.query_typed_one(&find, params).await.map_err(|error| self.server.explain(error))?;
        Ok(match row.get("state") {
            Some("rolled-back") => Evidence::Tombstone,
            Some(_) => Evidence::Prepared,
            None if row.get("knows_lock") => Evidence::Possible,
            None => Evidence::Nothing,
        })
    }

    /// The schemas of the tables and functions that the statements of our share name, also through functions and
    /// triggers. Fails if a name is ambiguous. Any word counts as a name, so it errs on the side of refusing.
    pub(super) async fn schemas_of_work(
        &self,
        tx: &Transaction<'_>,
        branch: &Branch,
        statements: &[Statement],
    ) -> Result<BTreeSet<String>> {
        const OBJECTS: &str = "SELECT name::text, array_agg(DISTINCT nspname::text) AS schemas,
                coalesce(string_agg(DISTINCT code, ' '), '') AS code
            FROM (SELECT relname, relnamespace, prosrc FROM pg_class c
                    LEFT JOIN pg_trigger ON tgrelid = c.oid LEFT JOIN pg_proc p ON p.oid = tgfoid
                UNION ALL SELECT proname, pronamespace, prosrc FROM pg_proc) AS object (name, namespace, code)
            JOIN pg_namespace n ON n.oid = namespace
            WHERE name = ANY ($1::name[]) AND nspname !~ '^pg_' AND nspname <> 'information_schema' GROUP BY name";
        let explain = |error| self.server.explain(error);
        let tables = share_tables(tx.client()).await.map_err(explain)?;
        let table_in = |schema: &String| tables.iter().find(|table| table.schema == *schema);

        let mut found = BTreeSet::new();
        let mut seen = BTreeSet::new();
        let mut names: Vec<_> = statements.iter().flat_map(|statement| unqualified_names(&statement.sql)).collect();
        while !names.is_empty() {
            let rows = tx.query_typed(OBJECTS, &[(&names, Type::TEXT_ARRAY)]).await.map_err(explain)?;
            seen.extend(names.drain(..));
            for row in rows {
                let mut schemas: Vec<String> = row.get("schemas");
                // A schema with shares of its own cannot have come before ours, or it would have got this share.
                if schemas.iter().filter_map(table_in).any(|table| table.is_ours) {
                    schemas.retain(|schema| table_in(schema).is_none_or(|table| table.is_ours));
                }
                if schemas.len() > 1 {
                    return Err(self.ambiguous(branch, row.get("name"), &schemas));
                }
                found.extend(schemas);
                names.extend(unqualified_names(row.get("code")).into_iter().filter(|name| !seen.contains(name)));
            }
        }
        Ok(found)
    }

    fn elsewhere(&self, branch: &Branch, search_path: &str) -> Error {
        let message = format!(
            "the participant {:?} was left alone, because the transaction {} needs the search path {search_path}, and \
             this connection has another: recover with that search path, as a user who may use its schemas",
            self.name, branch.id
        );
        Error::new(ErrorKind::Mismatch, message)
    }

    fn ambiguous(&self, branch: &Branch, object: &str, schemas: &[String]) -> Error {
        let message = format!(
            "the participant {name:?} was left alone, because no schema is recorded for the transaction, and {object} \
             exists in {}: run `tenure tx recover {} --participant '{name}={}?search_path=…'` with the search path of \
             the program that began it",
            schemas.join(", "),
            branch.id,
            self.server.location(),
            name = self.name,
        );
        Error::new(ErrorKind::Mismatch, message)
    }
}

/// Each word of the SQL that the search path might resolve.
fn unqualified_names(sql: &str) -> BTreeSet<String> {
    let is_in_word = |letter: char| letter.is_ascii_alphanumeric() || !letter.is_ascii() || "_$.".contains(letter);
    let mut names = BTreeSet::new();
    for path in sql.split(|letter| !is_in_word(letter)) {
        names.extend(path.split('.').next().map(str::to_ascii_lowercase));
    }
    // A quoted name keeps its case, and may contain any character.
    names.extend(sql.split('"').skip(1).map(str::to_owned));
    names
}
