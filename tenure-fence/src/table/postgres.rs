//! The fencing token check for Postgres.
//!
//! The check is a single upsert of the resource's row, which affects no rows if the token is older than the stored one.

use super::FenceTable;
use super::shared::{stale_error, validate_and_convert_fence};
use crate::{Error, ErrorKind, Fence, Result};

/// Runs after a rejected check, and deliberately fails. That aborts the transaction, so that even a caller who ignores
/// the check's result can't commit it.
const FAIL_TRANSACTION: &str = "DO $$ BEGIN RAISE EXCEPTION USING ERRCODE = 'TF409', \
    MESSAGE = 'tenure: a fencing token was too old, so this transaction cannot be committed'; END $$";

impl FenceTable {
    /// Checks `fence` for `resource` as part of a tokio-postgres transaction.
    ///
    /// The token is accepted unless a newer one has been committed. The check takes one round trip, and waits while
    /// another transaction for the same resource is open.
    ///
    /// ```no_run
    /// # use {tenure_fence::Fence, tokio_postgres::Client};
    /// # async fn example(client: &mut Client, fence: Fence) -> Result<(), Box<dyn std::error::Error>> {
    /// use tenure_fence::FenceTable;
    ///
    /// let tx = client.transaction().await?;
    /// FenceTable::default().check_tokio_postgres(&tx, "account-7", fence).await?;
    /// tx.execute("UPDATE account SET balance = balance - 10 WHERE id = 7", &[]).await?;
    /// tx.commit().await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// * [`ErrorKind::Stale`] if a newer token has been accepted, or `fence` is [`Fence::NONE`]. In the first case, the
    ///   transaction is left in Postgres's aborted state, so committing it writes nothing.
    /// * [`ErrorKind::Retry`] if the database asks for the transaction to be retried, as with SQLSTATE 40001, or
    ///   doesn't respond.
    /// * [`ErrorKind::Invalid`] if the table doesn't exist, the user can't write to it, or the transaction is read-only
    ///   or already aborted. The same kind is returned if the resource name is empty, contains a NUL byte or is longer
    ///   than 1,024 bytes.
    ///
    /// Don't commit the transaction after any error.
    ///
    /// # Cancel safety
    ///
    /// If you drop the future, the token may already have been accepted in the transaction, so drop that too.
    #[cfg(feature = "tokio-postgres")]
    pub async fn check_tokio_postgres(
        &self,
        tx: &tokio_postgres::Transaction<'_>,
        resource: &str,
        fence: Fence,
    ) -> Result<()> {
        use tokio_postgres::types::{ToSql, Type};
        let fence_number = validate_and_convert_fence(resource, fence)?;
        let explain = |error: tokio_postgres::Error| {
            let sqlstate = error.code().map(|state| state.code().to_owned());
            self.explain_postgres(sqlstate.as_deref(), error)
        };

        // Passing the parameter types saves the round trip for preparing the statement.
        let parameters: [(&(dyn ToSql + Sync), Type); 2] = [(&resource, Type::TEXT), (&fence_number, Type::INT8)];
        let changed_rows = tx.execute_typed(&self.postgres_statement(), &parameters).await.map_err(explain)?;
        if changed_rows == 1 {
            return Ok(());
        }

        // The token is stale. We only read the newest one for the error message, so ignore any failure.
        let rows =
            tx.query_typed(&self.select_newest_fence_statement(), &[(&resource, Type::TEXT)]).await.unwrap_or_default();
        let newest = rows.first().and_then(|row| row.try_get(0).ok());
        let _ = tx.batch_execute(FAIL_TRANSACTION).await;
        Err(stale_error(resource, fence, newest))
    }

    /// Checks `fence` for `resource` as part of a sqlx transaction.
    ///
    /// The token is accepted unless a newer one has been committed. The check waits while another transaction for the
    /// same resource is open.
    ///
    /// ```no_run
    /// # mod sqlx { pub use {sqlx_core::{connection::Connection, query::query}, sqlx_postgres::PgConnection}; }
    /// use sqlx::{Connection, PgConnection};
    /// use tenure_fence::{Fence, FenceTable};
    ///
    /// # async fn example(mut connection: PgConnection, fence: Fence) -> Result<(), Box<dyn std::error::Error>> {
    /// let mut tx = connection.begin().await?;
    /// FenceTable::default().check_sqlx(&mut tx, "account-7", fence).await?;
    /// sqlx::query("UPDATE account SET balance = balance - 10 WHERE id = 7").execute(&mut *tx).await?;
    /// tx.commit().await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    #[cfg_attr(feature = "tokio-postgres", doc = "Those of [`check_tokio_postgres`](Self::check_tokio_postgres), plus")]
    /// [`ErrorKind::Invalid`] if the connection isn't in a transaction that was started through sqlx.
    ///
    /// # Cancel safety
    ///
    /// If you drop the future, the token may already have been accepted in the transaction, so drop that too.
    #[cfg(feature = "sqlx")]
    pub async fn check_sqlx(&self, tx: &mut sqlx_postgres::PgConnection, resource: &str, fence: Fence) -> Result<()> {
        use sqlx_core::{connection::Connection, executor::Executor, query::query, row::Row, sql_str::AssertSqlSafe};
        let fence_number = validate_and_convert_fence(resource, fence)?;
        if !tx.is_in_transaction() {
            let message = "the fence was not checked, because the connection is not in a transaction: pass `&mut tx`";
            return Err(Error::new(ErrorKind::Invalid, message));
        }

        let explain = |error: sqlx_core::error::Error| {
            let sqlstate = error.as_database_error().and_then(|error| error.code()).map(|code| code.into_owned());
            self.explain_postgres(sqlstate.as_deref(), error)
        };
        let statement = self.postgres_statement();
        // Behind a connection pooler, a cached statement would linger on a connection that other programs use.
        let check = query(AssertSqlSafe(statement)).persistent(false).bind(resource).bind(fence_number);
        // Call `execute` on the connection rather than the query, or the compiler can't prove this future is `Send`.
        let changed_rows = tx.execute(check).await.map_err(explain)?.rows_affected();
        if changed_rows == 1 {
            return Ok(());
        }

        // The token is stale. We only read the newest one for the error message, so ignore any failure.
        let newest_statement = self.select_newest_fence_statement();
        let select_newest = query(AssertSqlSafe(newest_statement)).persistent(false).bind(resource);
        let newest = match tx.fetch_optional(select_newest).await {
            Ok(Some(row)) => row.try_get(0).ok(),
            Ok(None) | Err(_) => None,
        };
        let _ = tx.execute(FAIL_TRANSACTION).await;
        Err(stale_error(resource, fence, newest))
    }

    fn select_newest_fence_statement(&self) -> String {
        format!("SELECT fence FROM {} WHERE resource = $1", self.quoted)
    }

    /// Converts a failed check's error into one that tells the caller what to do. `sqlstate` is the Postgres error
    /// code, or `None` if the server didn't respond.
    ///
    /// Even without a response, the token counts as not accepted, because the caller must not commit after an error.
    fn explain_postgres(&self, sqlstate: Option<&str>, error: impl std::error::Error + Send + Sync + 'static) -> Error {
        let table = &self.quoted;
        // This matches none of the codes below, so it ends up in the last arm's message.
        let sqlstate = sqlstate.unwrap_or("no answer");
        let retry_advice = "roll back and run the whole transaction again";
        let (kind, message) = match sqlstate {
            // A serialization failure, which happens at isolation levels above `READ COMMITTED`.
            "40001" => (
                ErrorKind::Retry,
                format!(
                    "another transaction's fence was accepted since this one started (SQLSTATE 40001): {retry_advice}"
                ),
            ),
            "40P01" => {
                (ErrorKind::Retry, format!("a deadlock with another transaction (SQLSTATE 40P01): {retry_advice}"))
            }
            // A lock timeout or a statement timeout.
            "55P03" | "57014" => (
                ErrorKind::Retry,
                format!(
                    "timed out waiting for another transaction on the same resource (SQLSTATE {sqlstate}): \
                     {retry_advice}"
                ),
            ),
            // The table or its schema does not exist.
            "42P01" | "3F000" => (
                ErrorKind::Invalid,
                format!("there is no table {table}: create it with FenceTable::postgres_migration"),
            ),
            // A column or the primary key is missing, a column has the wrong type, or the object isn't a table.
            "42703" | "42P10" | "42804" | "42809" => (
                ErrorKind::Invalid,
                format!("{table} does not match the schema from FenceTable::postgres_migration (SQLSTATE {sqlstate})"),
            ),
            "42501" => {
                (ErrorKind::Invalid, format!("this user may not write to {table}: grant it SELECT, INSERT and UPDATE"))
            }
            "25006" => (
                ErrorKind::Invalid,
                "the transaction is read-only, as all are on a replica: begin a writable one on the primary".to_owned(),
            ),
            "25P02" => {
                (ErrorKind::Invalid, "the transaction had already failed, so the fence was not checked".to_owned())
            }
            _ => (ErrorKind::Retry, format!("the fence could not be checked ({error}; {sqlstate}): {retry_advice}")),
        };
        Error::with_source(kind, message, error)
    }
}
