//! The pools, connections and transactions of sqlx.
//!
//! sqlx prepares each statement with parameters in a round trip of its own, even one without a name. A pooler in
//! transaction mode may run it on another connection. So the parameters go into the statement's text.

use super::user_connection::literal;

/// The statement with a quoted value in the place of each `$1`, `$2` and so on.
///
/// A `$1` inside quotes is not replaced.
fn with_values(statement: &str, parameters: &[&str]) -> String {
    let mut text = String::new();
    let mut rest = statement;
    while let Some(token_start) = rest.find(['$', '\'', '"']) {
        let (before, from_token) = rest.split_at(token_start);
        let (token, after) = from_token.split_at(token_length(from_token));
        text.push_str(before);
        match value_for(token, parameters) {
            Some(value) => {
                // The cast gives the value the type that a real parameter would have.
                text.push('(');
                text.push_str(&literal(value));
                text.push_str("::text)");
            }
            None => text.push_str(token),
        }
        rest = after;
    }
    text + rest
}

/// The length of the token at the start of `text`: a `$` with its digits, or a quoted text with both quotes.
fn token_length(text: &str) -> usize {
    let (opening, rest) = text.split_at(1);
    if opening == "$" {
        let digits = rest.bytes().take_while(u8::is_ascii_digit).count();
        return opening.len() + digits;
    }

    match rest.find(opening) {
        Some(length_between_quotes) => length_between_quotes + 2 * opening.len(),
        // The closing quote is missing.
        None => text.len(),
    }
}

/// The parameter that a token such as `$1` stands for.
fn value_for<'a>(token: &str, parameters: &[&'a str]) -> Option<&'a str> {
    let number: usize = token.strip_prefix('$')?.parse().ok()?;
    let index = number.checked_sub(1)?;
    parameters.get(index).copied()
}

/// Implements our traits for one version of sqlx, whose crates are `$core` and `$postgres`. `$sql` turns a `&str` into
/// what that version accepts as a query.
macro_rules! clients {
    ($module:ident, $core:ident, $postgres:ident, $sql:path) => {
        mod $module {
            use async_trait::async_trait;
            use $core::{error::Error, executor::Executor, row::Row, transaction::Transaction};
            use $postgres::{PgConnection, PgDatabaseError, PgPool, PgSeverity, Postgres};

            use crate::store::{PostgresClient, PostgresError, PostgresTransaction};

            impl From<Error> for PostgresError {
                fn from(error: Error) -> Self {
                    match &error {
                        Error::Database(answer) => {
                            let severity = match answer.try_downcast_ref().map(PgDatabaseError::severity) {
                                Some(PgSeverity::Panic) => "PANIC",
                                Some(PgSeverity::Fatal) => "FATAL",
                                _ => "ERROR",
                            };
                            Self::of_answer(severity, &answer.code().unwrap_or_default(), answer.message())
                        }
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
                        // The server has refused the login, so the statement was not sent, whatever the severity is.
                        Err(Error::Database(answer)) => Err(PostgresError::Refused {
                            code: answer.code().unwrap_or_default().into_owned(),
                            message: answer.message().to_owned(),
                        }),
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
