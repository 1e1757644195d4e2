//! Support for sqlx pools, connections and transactions.
//!
//! sqlx prepares any statement that has parameters in a separate round trip, even an unnamed one, and a pooler in
//! transaction mode may then execute it on another connection. So we inline the parameters.

use async_trait::async_trait;
use sqlx_core::{error::Error, executor::Executor, row::Row, sql_str::AssertSqlSafe, transaction::Transaction};
use sqlx_postgres::{PgConnection, PgDatabaseError, PgPool, PgSeverity, Postgres};

use super::batch::with_values;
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
        let statement = with_values(statement, parameters);
        let rows = self.fetch_all(AssertSqlSafe(statement)).await?;
        Ok(rows.iter().map(|row| row.try_get(0)).collect::<Result<_, Error>>()?)
    }
}

#[async_trait]
impl PostgresClient for PgPool {
    async fn query(&mut self, statement: &str, parameters: &[&str]) -> Result<Vec<String>, PostgresError> {
        match self.acquire().await {
            Ok(mut connection) => PostgresClient::query(&mut *connection, statement, parameters).await,
            // Authentication failed, so the statement wasn't sent, regardless of the severity.
            Err(Error::Database(answer)) => Err(PostgresError::Refused {
                code: answer.code().unwrap_or_default().into_owned(),
                message: answer.message().to_owned(),
            }),
            Err(error) => Err(PostgresError::NotSent(error.into())),
        }
    }

    fn accepts_batches(&self) -> bool {
        true
    }
}

#[async_trait]
impl PostgresClient for Transaction<'_, Postgres> {
    async fn query(&mut self, statement: &str, parameters: &[&str]) -> Result<Vec<String>, PostgresError> {
        PostgresClient::query(&mut **self, statement, parameters).await
    }
}

impl PostgresTransaction for Transaction<'_, Postgres> {}
