//! The application's own Postgres connections, pools and transactions.

use std::error::Error as StdError;
use std::sync::Arc;

use async_trait::async_trait;
use tokio_postgres::SimpleQueryMessage;
use tokio_postgres::types::{ToSql, Type};

use crate::base::error::{Cause, Error, ErrorKind, Result};
use crate::store::builtin::postgres::errors::{refused, severity};
use crate::store::builtin::postgres::sqlstate::{is_away, may_follow_commit};

/// An existing Postgres connection, pool or transaction that can run statements.
///
/// This trait is implemented for `tokio-postgres` clients and transactions. It's also implemented for sqlx pools,
/// connections and transactions: enable the `sqlx` feature. For anything else,
/// implement its one method on a wrapper type, as `examples/postgres_pool.rs` does for `deadpool-postgres`.
#[async_trait]
pub trait PostgresClient: Send {
    /// Runs a statement once and returns its rows.
    ///
    /// Every parameter has the type `text`, as does the result's only column.
    ///
    /// # Errors
    ///
    /// Returns a [`PostgresError`] that says why the statement failed and whether the server may have executed it.
    async fn query(&mut self, statement: &str, parameters: &[&str]) -> Result<Vec<String>, PostgresError>;

    /// Whether [`query`](Self::query) accepts several statements in one text, if there are no parameters.
    #[doc(hidden)]
    fn accepts_batches(&self) -> bool {
        false
    }
}

/// An open transaction that can be passed to [`Guard::verify`](crate::Guard::verify).
pub trait PostgresTransaction: PostgresClient {}

impl PostgresTransaction for tokio_postgres::Transaction<'_> {}

/// An error returned by a [`PostgresClient`].
#[derive(Debug)]
pub enum PostgresError {
    /// No connection was available, so nothing was sent.
    NotSent(Box<dyn StdError + Send + Sync>),
    /// The server rejected the statement.
    Refused {
        /// The SQLSTATE code, such as `42P01`.
        code: String,
        /// The server's error message.
        message: String,
    },
    /// No reply arrived, or a fatal error closed the connection. The server may have executed the statement.
    NoReply(Box<dyn StdError + Send + Sync>),
}

impl PostgresError {
    /// Classifies an error response from the server or a pooler.
    pub(super) fn of_answer(severity: &str, code: &str, message: &str) -> Self {
        if may_follow_commit(severity, code) && !is_away(code) {
            return Self::NoReply(format!("{code} {message}").into());
        }
        Self::Refused { code: code.to_owned(), message: message.to_owned() }
    }

    pub(crate) fn explain(self, location: &str) -> Error {
        match self {
            Self::NotSent(error) => match error.downcast::<Error>() {
                // An error from tenure's own pool already has its explanation.
                Ok(ours) => *ours,
                Err(error) => {
                    let message = format!("{location} has no connection: {error}");
                    Error::with_source(ErrorKind::Unavailable, message, error)
                }
            },
            // The server may have executed the statement before it went away.
            Self::Refused { code, message } if is_away(&code) => {
                Self::NoReply(format!("{code} {message}").into()).explain(location)
            }
            Self::Refused { code, message } => refused(location, &code, &message),
            Self::NoReply(error) => match error.downcast_ref::<Error>() {
                Some(ours) if ours.kind() == ErrorKind::NoReply => ours.clone(),
                _ => {
                    let message = format!("{location} sent no reply: {error}. The statement may have been executed");
                    Error::with_source(ErrorKind::NoReply, message, error).with_cause(Cause::HungUp)
                }
            },
        }
    }
}

impl From<tokio_postgres::Error> for PostgresError {
    fn from(error: tokio_postgres::Error) -> Self {
        match error.as_db_error() {
            Some(answer) => Self::of_answer(&severity(answer), answer.code().code(), answer.message()),
            None => Self::NoReply(error.into()),
        }
    }
}

#[async_trait]
impl PostgresClient for tokio_postgres::Client {
    async fn query(&mut self, statement: &str, parameters: &[&str]) -> Result<Vec<String>, PostgresError> {
        first_column(self.query_typed(statement, &typed(parameters)).await)
    }
}

#[async_trait]
impl PostgresClient for Arc<tokio_postgres::Client> {
    async fn query(&mut self, statement: &str, parameters: &[&str]) -> Result<Vec<String>, PostgresError> {
        if parameters.is_empty() {
            return first_column_of_batch(self.simple_query(statement).await);
        }
        first_column(self.query_typed(statement, &typed(parameters)).await)
    }

    fn accepts_batches(&self) -> bool {
        true
    }
}

#[async_trait]
impl PostgresClient for tokio_postgres::Transaction<'_> {
    async fn query(&mut self, statement: &str, parameters: &[&str]) -> Result<Vec<String>, PostgresError> {
        first_column(self.query_typed(statement, &typed(parameters)).await)
    }
}

/// With explicit types, a statement needs no round trip to be prepared, and works through any pooler.
pub(super) fn typed<'a>(parameters: &'a [&'a str]) -> Vec<(&'a (dyn ToSql + Sync), Type)> {
    parameters.iter().map(|parameter| (parameter as _, Type::TEXT)).collect()
}

pub(super) fn first_column(
    rows: Result<Vec<tokio_postgres::Row>, tokio_postgres::Error>,
) -> Result<Vec<String>, PostgresError> {
    Ok(rows?.iter().map(|row| row.try_get(0)).collect::<Result<_, _>>()?)
}

pub(super) fn first_column_of_batch(
    messages: Result<Vec<SimpleQueryMessage>, tokio_postgres::Error>,
) -> Result<Vec<String>, PostgresError> {
    let mut texts = Vec::new();
    for message in messages? {
        if let SimpleQueryMessage::Row(row) = message {
            let text = row.try_get(0)?.ok_or_else(|| PostgresError::NoReply("a row is NULL".into()))?;
            texts.push(text.to_owned());
        }
    }
    Ok(texts)
}

/// Quotes a string as an SQL literal, regardless of `standard_conforming_strings`. The server rejects NUL bytes.
pub(crate) fn literal(text: &str) -> String {
    format!("E'{}'", text.replace('\\', "\\\\").replace('\'', "''").replace('\0', "\\000"))
}
