//! The pools, connections and transactions of sqlx.
//!
//! sqlx prepares each statement with parameters in a round trip of its own, even one without a name. A pooler in transaction mode
//! may run it on another connection. So the parameters go into the statement's text.

use super::user_connection::literal;

/// The statement with a quoted value in the place of each `$1`, `$2` and so on.
fn with_values(statement: &str, parameters: &[&str]) -> String {
    let (mut text, mut rest) = (String::new(), statement);
    while let Some(at) = rest.find(['$', '\'', '"']) {
        let (mark, after) = rest[at..].split_at(1);
        let (length, value) = if mark == "$" {
            let digits = after.bytes().take_while(u8::is_ascii_digit).count();
            (digits, after[..digits].parse().ok().and_then(|n: usize| parameters.get(n.checked_sub(1)?)))
        } else {
            (after.find(mark).map_or(after.len(), |end| end + 1), None)
        };
        match value {
            Some(value) => text.extend([&rest[..at], "(", &literal(value), "::text)"]),
            None => text.push_str(&rest[..=at + length]),
        }
        rest = &after[length..];
    }
    text + rest
}

/// The same code for each version. `$sql` makes a query of a `&str`.
macro_rules! clients {
    ($module:ident, $core:ident, $postgres:ident, $sql:path) => {
        mod $module {
            use async_trait::async_trait;
            use $core::{error::Error, executor::Executor, row::Row, transaction::Transaction};
            use $postgres::{PgConnection, PgPool, Postgres};

            use crate::store::{PostgresClient, PostgresError, PostgresTransaction};

            impl From<Error> for PostgresError {
                fn from(error: Error) -> Self {
                    match &error {
                        Error::Database(answer) => Self::Refused {
                            code: answer.code().unwrap_or_default().into_owned(),
                            message: answer.message().to_owned(),
                        },
                        Error::PoolTimedOut | Error::PoolClosed => Self::NotSent(error.into()),
                        _ => Self::NoReply(error.into()),
                    }
                }
            }

            #[async_trait]
            impl PostgresClient for PgConnection {
                async fn query(&mut self, statement: &str, parameters: &[&str]) -> Result<Vec<String>, PostgresError> {
                    let statement = super::with_values(statement, parameters);
                    let rows = self.fetch_all($sql(statement.as_str())).await?;
                    Ok(rows.iter().map(|row| row.try_get(0)).collect::<Result<_, Error>>()?)
                }
            }

            #[async_trait]
            impl PostgresClient for PgPool {
                async fn query(&mut self, statement: &str, parameters: &[&str]) -> Result<Vec<String>, PostgresError> {
                    match self.acquire().await {
                        Ok(mut connection) => PostgresClient::query(&mut *connection, statement, parameters).await,
                        Err(error @ Error::Database(_)) => Err(error.into()),
                        Err(error) => Err(PostgresError::NotSent(error.into())),
                    }
                }
            }

            #[async_trait]
            impl PostgresClient for Transaction<'_, Postgres> {
                async fn query(&mut self, statement: &str, parameters: &[&str]) -> Result<Vec<String>, PostgresError> {
                    PostgresClient::query(&mut **self, statement, parameters).await
                }
            }

            impl PostgresTransaction for Transaction<'_, Postgres> {}
        }
    };
}

#[cfg(feature = "sqlx")]
clients!(v08, sqlx_core, sqlx_postgres, std::convert::identity);
#[cfg(feature = "sqlx-09")]
clients!(v09, sqlx_core_09, sqlx_postgres_09, sqlx_core_09::sql_str::AssertSqlSafe);
