//! The `search_path` setting, and the schemas that it resolves to.

use tenure::internals::PostgresServer;
use tokio_postgres::types::Type;
use tokio_postgres::{Client, Error, Row};

const READ: &str = "SELECT current_setting('search_path'), current_schemas(false)::text[]";

pub(super) struct SearchPath {
    pub(super) setting: String,
    /// The schemas that exist and that the current role may use, with `"$user"` resolved.
    pub(super) schemas: Vec<String>,
}

impl SearchPath {
    /// Reads the search path that transactions on `server` start with.
    pub(super) async fn of(server: &PostgresServer) -> tenure::Result<Self> {
        Ok(Self::of_row(&server.read(READ, &[]).await?[0]))
    }

    pub(super) async fn read(tx: &Client) -> Result<Self, Error> {
        Ok(Self::of_row(&tx.query_typed_one(READ, &[]).await?))
    }

    fn of_row(row: &Row) -> Self {
        let mut schemas: Vec<String> = row.get(1);
        schemas.retain(|name| !is_temporary(name));
        Self { setting: row.get(0), schemas }
    }

    /// Sets the search path for the rest of the transaction.
    pub(super) async fn set(tx: &Client, setting: &str) -> Result<Self, Error> {
        tx.execute_typed("SELECT set_config('search_path', $1, true)", &[(&setting, Type::TEXT)]).await?;
        Self::read(tx).await
    }

    /// Whether this path starts with the `recorded` schemas, in the same order. Any further schemas are harmless,
    /// because they can't shadow a table in an earlier one.
    pub(super) fn leads_to(&self, recorded: &[String]) -> bool {
        let mut ours = self.schemas.iter();
        recorded.iter().filter(|name| !is_temporary(name)).all(|name| ours.next() == Some(name))
    }
}

/// Temporary schemas are left out of comparisons, because `pg_temp` resolves differently in every session.
fn is_temporary(schema: &str) -> bool {
    schema.starts_with("pg_temp_")
}
