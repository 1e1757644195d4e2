//! Runs the store's statements: over our pool or the program's client, and in the schema that has the tables.

use std::borrow::Cow;
use std::sync::Arc;

use tokio::sync::{Semaphore, oneshot};

use super::client::{PostgresClient, PostgresError, literal};
use super::error::unexpected;
use super::pool::{Pool, Priority};
use crate::base::env::start;
use crate::base::error::Result;
use crate::record::Op;

/// Clones the program's client.
pub(super) type Connect = Arc<dyn Fn() -> Box<dyn PostgresClient> + Send + Sync>;

/// How often a statement is sent again after a serialization failure.
const RETRIES: u32 = 100;

pub(super) enum Connections {
    Own(Arc<Pool>),
    /// The program's pool serves in the order of arrival. So only few new requests may be in it, ahead of a renewal.
    Borrowed(Connect, Arc<Semaphore>),
}

pub(super) struct Database {
    pub(super) connections: Connections,
    /// The schema of the tables, unless the session's search path finds them.
    pub(super) schema: Option<String>,
}

impl Database {
    /// The server, as messages name it.
    pub(super) fn location(&self) -> &str {
        match &self.connections {
            Connections::Own(pool) => pool.location(),
            Connections::Borrowed(..) => "Postgres",
        }
    }

    /// Runs a statement that returns rows. It has an `@` before the names of our tables and functions.
    pub(super) async fn query(&self, priority: Priority, statement: &str, parameters: &[&str]) -> Result<Vec<String>> {
        let (statement, mut retries) = (self.in_schema(statement), 0..RETRIES);
        loop {
            match self.send(priority, &statement, parameters).await {
                // Somebody else changed the row first. With READ COMMITTED, the statement would have seen the new row.
                Err(PostgresError::Refused { code, .. }) if code == "40001" && retries.next().is_some() => {}
                rows => return rows.map_err(|error| error.explain(self.location())),
            }
        }
    }

    pub(super) async fn query_one(&self, priority: Priority, statement: &str, parameters: &[&str]) -> Result<String> {
        self.query(priority, statement, parameters).await?.pop().ok_or_else(|| unexpected(""))
    }

    /// The functions find the tables by the search path. A pooler keeps no setting of a session, so each statement sets it: Postgres
    /// checks a condition without columns before it reads any row.
    fn in_schema<'a>(&self, statement: &'a str) -> Cow<'a, str> {
        match self.schema.as_deref().map(quoted) {
            _ if !statement.contains('@') => statement.into(),
            None => statement.replace('@', "").into(),
            Some(schema) => format!(
                "WITH result AS MATERIALIZED ({}) SELECT * FROM result WHERE (SELECT set_config('search_path', {}, true)) <> ''",
                statement.replace('@', &format!("{schema}.")),
                literal(&schema),
            )
            .into(),
        }
    }

    async fn send(
        &self,
        priority: Priority,
        statement: &str,
        parameters: &[&str],
    ) -> Result<Vec<String>, PostgresError> {
        let (mut client, others) = match &self.connections {
            Connections::Own(pool) => return pool.query(priority, statement, parameters).await,
            Connections::Borrowed(connect, _) if priority == Priority::Holder => {
                return connect().query(statement, parameters).await;
            }
            Connections::Borrowed(connect, others) => (connect(), others.clone()),
        };
        let (statement, parameters): (_, Vec<_>) =
            (statement.to_owned(), parameters.iter().map(ToString::to_string).collect());
        let rows = in_task(async move {
            let _permit = others.acquire().await;
            client.query(&statement, &parameters.iter().map(String::as_str).collect::<Vec<_>>()).await
        });
        rows.await.unwrap_or_else(|| Err(PostgresError::NoReply("the async runtime has ended".into())))
    }
}

/// Runs work that others wait for in a task, because the caller might never be polled again. Dropping the caller ends it.
pub(super) async fn in_task<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> Option<T> {
    let (mut reply_to, reply) = oneshot::channel();
    start(async move {
        tokio::select! {
            biased;
            () = reply_to.closed() => {}
            value = work => drop(reply_to.send(value)),
        }
    });
    reply.await.ok()
}

/// A name as an identifier in SQL.
pub(super) fn quoted(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

pub(super) fn priority(op: &Op) -> Priority {
    if matches!(op, Op::Acquire(_)) { Priority::Other } else { Priority::Holder }
}
