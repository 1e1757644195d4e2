//! Makes sure that a commit or rollback works in the same schemas as its prepare.
//!
//! Tenants often have identically named tables in different schemas, so the wrong search path would silently apply one
//! tenant's work to another's data.
//!
//! A record normally stores both the prepare's `search_path` setting and the schemas that it resolved to. An older
//! record may have only the schemas, or neither. If it has neither, we only proceed when the catalog shows that the
//! share and each name in its work can be in just one schema.

use std::collections::BTreeSet;

use tenure::internals::{Params, RowSecurity};
use tenure::{Error, ErrorKind, Result};
use tokio_postgres::types::Type;
use tokio_postgres::{Client, Row};

use super::PostgresParticipant;
use super::search_path::SearchPath;
use crate::participant::{Branch, Site, Statement};

const TABLES: &str = "('tenure_share', 'tenure_share_fence')";

/// What is known about the search path of a prepare.
#[derive(Clone, Copy)]
pub(super) enum Origin<'a> {
    /// The transaction was prepared through this participant, so the path is already right.
    Here,
    /// The record has the prepare's schemas, and usually its `search_path` setting too.
    Recorded {
        schemas: &'a [String],
        setting: Option<&'a str>,
        /// Whether the participant's own setting can stand in for a missing one. It can if the application built the
        /// participant, or if an operator supplied the path for this transaction.
        trusts_own_setting: bool,
    },
    /// The record has no schemas, but an operator says that the prepare used this participant's path. We believe them,
    /// unless we find the prepared share in another schema.
    Claimed,
    /// The record has no schemas, so the catalog has to rule out every other path.
    Unknown,
}

impl<'a> Origin<'a> {
    /// Reads the recorded search path for a participant that the application built itself.
    pub(super) fn of(site: &'a Site) -> Self {
        match &site.schemas {
            Some(schemas) => Self::Recorded { schemas, setting: site.search_path.as_deref(), trusts_own_setting: true },
            None => Self::Unknown,
        }
    }

    /// Whether the step runs as the application that prepared, and so sees the same tables.
    fn is_program(self) -> bool {
        matches!(self, Self::Here | Self::Recorded { trusts_own_setting: true, .. })
    }
}

/// Whether a step's search path stays correct if the work changes the role.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RoleChange {
    Safe,
    /// The step has the prepare's schemas, but can't use its setting. That setting may have contained `"$user"`, in
    /// which case the work expects a role change to switch schemas too.
    Unsafe,
}

/// One of the database's `tenure_share` tables. Each schema can have its own.
pub(super) struct ShareTable {
    pub(super) schema: String,
    /// Our search path resolves to this table.
    pub(super) is_ours: bool,
    may_select: bool,
    pub(super) is_on_path: bool,
    /// Row-level security applies to the user, even if its policies allow all rows.
    pub(super) has_row_security: bool,
    /// The user's policies on this table, and on the `tenure_share_fence` table in the same schema.
    row_security: RowSecurity,
}

/// How strongly a schema's rows suggest that a transaction was prepared there, from weakest to strongest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Evidence {
    Nothing,
    /// The schema has a fence row for the lock, or the user isn't allowed to check.
    Possible,
    /// The schema has a rolled-back share. That isn't proof, because a rollback also writes one where it finds no
    /// share, and an older client may have run that rollback in the wrong schema.
    Tombstone,
    /// The schema has a staged or committed share.
    Prepared,
}

impl ShareTable {
    /// Builds a query that returns one row for each `tenure_share` table in the database. `row_security` is an SQL
    /// expression that yields a [`RowSecurity`] as JSON.
    fn query(row_security: &str) -> String {
        format!(
            "SELECT nspname::text, pg_table_is_visible(c.oid),
                has_schema_privilege(n.oid, 'USAGE') AND has_table_privilege(c.oid, 'SELECT'),
                nspname = ANY (current_schemas(false)), row_security_active(c.oid), {row_security},
                EXISTS (SELECT FROM pg_class ours WHERE ours.relnamespace = n.oid
                    AND ours.relname IN {TABLES} AND row_security_active(ours.oid)) AS needs_policies
            FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace WHERE relname = 'tenure_share' ORDER BY 1"
        )
    }

    fn of_row(row: &Row) -> Result<Self> {
        Ok(Self {
            schema: row.get(0),
            is_ours: row.get(1),
            may_select: row.get(2),
            is_on_path: row.get(3),
            has_row_security: row.get(4),
            row_security: RowSecurity::parse(row.get(5))?,
        })
    }

    pub(super) fn is_readable(&self) -> bool {
        self.may_select && !self.row_security.hides("tenure_share")
    }
}

impl PostgresParticipant {
    /// Checks that this connection resolves to the schemas of the prepare, and switches to the prepare's `search_path`
    /// setting if that resolves to them too.
    ///
    /// This must run before the step writes its fence row. Otherwise the step would find its own row, and take it as
    /// [`Evidence`] that it's in the right schema.
    pub(super) async fn enter_schemas(&self, tx: &Client, origin: Origin<'_>, branch: &Branch) -> Result<RoleChange> {
        let explain = |error| self.server.explain(error);
        match origin {
            Origin::Here => {}
            Origin::Recorded { schemas, setting, trusts_own_setting } => {
                let ours = SearchPath::read(tx).await.map_err(explain)?;
                if !ours.leads_to(schemas) {
                    return Err(self.elsewhere(branch, &schemas.join(",")));
                }

                let Some(setting) = setting else {
                    return Ok(if trusts_own_setting { RoleChange::Safe } else { RoleChange::Unsafe });
                };
                if setting != ours.setting && !SearchPath::set(tx, setting).await.map_err(explain)?.leads_to(schemas) {
                    SearchPath::set(tx, &ours.setting).await.map_err(explain)?;
                    return Ok(RoleChange::Unsafe);
                }
            }
            Origin::Claimed => {
                let (evidence, tables) = self.possible_tables(tx, branch).await?;
                if evidence == Evidence::Prepared && !tables.iter().any(|table| table.is_ours) {
                    self.check_no_share_is_hidden(tx, &self.share_tables(tx).await?, origin, branch).await?;
                    return Err(self.ambiguous(branch, &format!("its work is in {}.tenure_share", tables[0].schema)));
                }
            }
            Origin::Unknown => {
                if let Some(table) = self.only_table(tx, branch).await?
                    && !table.is_ours
                {
                    return Err(self.ambiguous(branch, &format!("its work may be in {}.tenure_share", table.schema)));
                }
            }
        }
        Ok(RoleChange::Safe)
    }

    /// Runs the user's statements, and fails as soon as one changes the role. The caller then rolls back.
    pub(super) async fn run_without_role_change(
        &self,
        tx: &Client,
        origin: Origin<'_>,
        branch: &Branch,
        statements: &[Statement],
    ) -> Result<()> {
        // `current_user` alone would miss a `SET ROLE` to the role that recovery already runs as, although that was a
        // real change for the application. The `role` setting reveals it.
        const ROLE: &str = "SELECT ARRAY[current_user::text, current_setting('role')]";
        let read_role = async || -> Result<Vec<String>> {
            Ok(tx.query_typed_one(ROLE, &[]).await.map_err(|error| self.server.explain(error))?.get(0))
        };

        let role = read_role().await?;
        for statement in statements.chunks(1) {
            self.run_statements(tx, statement).await?;
            if read_role().await? != role {
                return Err(self.changes_role(origin, branch));
            }
        }
        Ok(())
    }

    /// Fails if the share is in a table that ours shadows. That happens when `tenure_share` is created in an earlier
    /// schema of the search path after the prepare, and the share would otherwise be reported as lost.
    pub(super) async fn check_no_share_is_hidden(
        &self,
        tx: &Client,
        tables: &[ShareTable],
        origin: Origin<'_>,
        branch: &Branch,
    ) -> Result<()> {
        let Some(ours) = tables.iter().find(|table| table.is_ours) else { return Ok(()) };

        for other in tables.iter().filter(|table| table.is_on_path && !table.is_ours) {
            // If row-level security hides this table's rows, an operator can't rule out that the share is among them.
            // The application can, because it couldn't have staged work there. It typically sees such a table when
            // another tenant lives in `public`.
            if other.may_select && other.row_security.hides("tenure_share") && !origin.is_program() {
                other.row_security.require(&["SELECT"], self.server.location())?;
            }
            if self.evidence(tx, other, branch).await? == Evidence::Prepared {
                return Err(self.hidden(branch, other, ours));
            }
        }
        Ok(())
    }

    /// Finds the table that the transaction's share belongs in, whether or not the share exists yet. Returns `None` if
    /// the database has no share table, and fails if the evidence doesn't single one out.
    pub(super) async fn only_table(&self, tx: &Client, branch: &Branch) -> Result<Option<ShareTable>> {
        let (_, mut tables) = self.possible_tables(tx, branch).await?;
        match tables.as_slice() {
            [table] if !table.is_readable() && !table.is_ours => {
                table.row_security.require(&["SELECT"], self.server.location())?;
                Err(self.ambiguous(branch, &format!("this user may not read {}.tenure_share", table.schema)))
            }
            [] | [_] => Ok(tables.pop()),
            several => {
                let schemas: Vec<_> = several.iter().map(|table| table.schema.as_str()).collect();
                Err(self.ambiguous(branch, &format!("tenure_share exists in {}", schemas.join(", "))))
            }
        }
    }

    pub(super) async fn share_tables(&self, tx: &Client) -> Result<Vec<ShareTable>> {
        let explain = |error| self.server.explain(error);
        // Only read the policies if row-level security applies, so that other users don't need access to `pg_policy`.
        let mut rows = tx.query_typed(&ShareTable::query("'[]'::text"), &[]).await.map_err(explain)?;
        if rows.iter().any(|row| row.get("needs_policies")) {
            let row_security = RowSecurity::json_where(&format!("schema_id = n.oid AND table_name IN {TABLES}"));
            rows = tx.query_typed(&ShareTable::query(&row_security), &[]).await.map_err(explain)?;
        }
        rows.iter().map(ShareTable::of_row).collect()
    }

    /// Returns the strongest evidence of the transaction in any table, and all the tables with evidence that strong.
    async fn possible_tables(&self, tx: &Client, branch: &Branch) -> Result<(Evidence, Vec<ShareTable>)> {
        let mut tables = Vec::new();
        for table in self.share_tables(tx).await? {
            tables.push((self.evidence(tx, &table, branch).await?, table));
        }

        let strongest = tables.iter().map(|(evidence, _)| *evidence).max().unwrap_or(Evidence::Nothing);
        tables.retain(|(evidence, _)| *evidence == strongest);
        Ok((strongest, tables.into_iter().map(|(_, table)| table).collect()))
    }

    async fn evidence(&self, tx: &Client, table: &ShareTable, branch: &Branch) -> Result<Evidence> {
        if !table.is_readable() {
            return Ok(Evidence::Possible);
        }

        let schema = quoted(&table.schema);
        let find = format!(
            "SELECT (SELECT state FROM {schema}.tenure_share WHERE participant = $1 AND id = $2),
                EXISTS (SELECT FROM {schema}.tenure_share_fence WHERE participant = $1 AND lock = $3) AS knows_lock"
        );
        let id = branch.id.to_string();
        let params: &Params<'_> = &[(&self.name, Type::TEXT), (&id, Type::TEXT), (&branch.lock, Type::TEXT)];
        let row = tx.query_typed_one(&find, params).await.map_err(|error| self.server.explain(error))?;

        Ok(match row.get("state") {
            Some("rolled-back") => Evidence::Tombstone,
            Some(_) => Evidence::Prepared,
            None if row.get("knows_lock") => Evidence::Possible,
            None if table.row_security.hides("tenure_share_fence") => Evidence::Possible,
            None => Evidence::Nothing,
        })
    }

    /// Returns the schemas of the tables and functions that `statements` refer to, directly or through functions and
    /// triggers. Fails if a name exists in more than one schema.
    ///
    /// The SQL isn't parsed. Every word is treated as a possible name, so this errs on the side of refusing.
    pub(super) async fn schemas_of_work(
        &self,
        tx: &Client,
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

        let mut found = BTreeSet::new();
        let mut seen = BTreeSet::new();
        let mut names: Vec<_> = statements.iter().flat_map(|statement| unqualified_names(&statement.sql)).collect();
        while !names.is_empty() {
            let rows = tx.query_typed(OBJECTS, &[(&names, Type::TEXT_ARRAY)]).await.map_err(explain)?;
            seen.extend(names.drain(..));
            for row in rows {
                // Don't break a tie in favour of the share's schema. The prepare's path may have started with another
                // schema, which had the work's tables but no `tenure_share` at the time.
                let schemas: Vec<String> = row.get("schemas");
                if schemas.len() > 1 {
                    let name: &str = row.get("name");
                    return Err(self.ambiguous(branch, &format!("{name} exists in {}", schemas.join(", "))));
                }
                found.extend(schemas);
                names.extend(unqualified_names(row.get("code")).into_iter().filter(|name| !seen.contains(name)));
            }
        }
        Ok(found)
    }

    fn elsewhere(&self, branch: &Branch, search_path: &str) -> Error {
        let message = format!(
            "the participant {:?} was left unchanged, because the transaction {} needs the search path {search_path}, \
             and this connection has another: recover with that search path, as a user who may use its schemas",
            self.name, branch.id
        );
        Error::new(ErrorKind::Mismatch, message)
    }

    fn changes_role(&self, origin: Origin<'_>, branch: &Branch) -> Error {
        let Self { name, server, .. } = self;
        let id = branch.id;
        let way_out = match origin {
            Origin::Recorded { schemas, setting: Some(setting), .. } => format!(
                "its search path {setting} does not resolve to {} for this user: recover in the program, or as the \
                 program's user and role, with PGUSER or `--participant '{name}=postgres://USER@…'`",
                schemas.join(","),
            ),
            _ => format!(
                "the record does not say what its search path resolves to after that: recover in the program, or run \
                 `tenure tx recover {id} --participant '{name}={}?search_path=…'` with the program's user and search \
                 path. For the Postgres default, write search_path=$user,public",
                server.location(),
            ),
        };
        let message = format!(
            "the participant {name:?} was left unchanged, because the work of {id} changes the role, and {way_out}"
        );
        Error::new(ErrorKind::Mismatch, message)
    }

    fn hidden(&self, branch: &Branch, other: &ShareTable, ours: &ShareTable) -> Error {
        let message = format!(
            "the participant {:?} was left unchanged, because the work is in {other}.tenure_share, which \
             {ours}.tenure_share hides. If the transaction began with this search path, move the row and recover \
             again: `WITH moved AS (DELETE FROM {other}.tenure_share WHERE participant = '{}' AND id = '{}' RETURNING \
             *) INSERT INTO {ours}.tenure_share TABLE moved ON CONFLICT (participant, id) DO UPDATE SET state = \
             excluded.state, work = excluded.work, finished = NULL`",
            self.name,
            self.name.replace('\'', "''"),
            branch.id,
            other = quoted(&other.schema),
            ours = quoted(&ours.schema),
        );
        Error::new(ErrorKind::Mismatch, message)
    }

    fn ambiguous(&self, branch: &Branch, doubt: &str) -> Error {
        let message = format!(
            "the participant {name:?} was left unchanged, because no schema is recorded for the transaction, and \
             {doubt}: run `tenure tx recover {} --participant '{name}={}?search_path=…'` with the search path of the \
             program that began it",
            branch.id,
            self.server.location(),
            name = self.name,
        );
        Error::new(ErrorKind::Mismatch, message)
    }
}

fn quoted(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// Returns every word in `sql` that Postgres might look up on the search path.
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
