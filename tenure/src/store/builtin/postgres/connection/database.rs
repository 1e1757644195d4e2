//! Runs the store's statements: over our pool or the program's client, and in the schema that has the tables.

use std::sync::Arc;

use futures_util::future::BoxFuture;

use super::gate::{Gate, Priority};
use super::pool::Pool;
use super::standby;
use super::user_connection::{PostgresClient, PostgresError, literal};
use crate::base::env::{Executor, start, with_result};
use crate::base::error::Result;
use crate::base::process::Process;
use crate::store::builtin::postgres::errors::unexpected;

/// Clones the program's client.
pub(crate) type Connect = Arc<dyn Fn() -> Box<dyn PostgresClient> + Send + Sync>;

/// How often a statement is sent again after a serialization failure.
const RETRIES: u32 = 100;

pub(crate) enum Connections {
    Own(Arc<Pool>),
    /// The program's pool serves in the order of arrival, so only few statements may be in it. Holders have the second gate.
    Borrowed(Connect, Arc<[Gate; 2]>),
}

pub(crate) struct Database {
    pub(crate) connections: Connections,
    /// The schema of the tables, unless the session's search path finds them.
    pub(crate) schema: Option<String>,
    process: Process,
}

impl Database {
    pub(crate) fn new(connections: Connections) -> Self {
        Self { connections, schema: None, process: Process::default() }
    }

    pub(crate) fn executor(&self) -> Executor {
        if let Connections::Own(_) = self.connections { Executor::Thread } else { Executor::Caller }
    }

    /// Runs work that others wait for in a task, because the caller might never be polled again. Dropping the caller ends it.
    pub(crate) async fn in_task<T: Send + 'static>(
        &self,
        work: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<T> {
        let (task, result) = with_result(work);
        match self.executor() {
            Executor::Thread => _ = Executor::Thread.spawn(task),
            // The caller may drop a guard, and then block the runtime.
            Executor::Caller => start(task),
        }
        result.await
    }

    /// The server, as messages name it.
    pub(crate) fn location(&self) -> &str {
        match &self.connections {
            Connections::Own(pool) => pool.location(),
            Connections::Borrowed(..) => "Postgres",
        }
    }

    /// Runs a statement that returns rows. It has an `@` before the names of our tables and functions.
    pub(crate) async fn query(&self, priority: Priority, statement: &str, parameters: &[&str]) -> Result<Vec<String>> {
        self.run(priority, &self.complete(statement, false), parameters).await
    }

    pub(crate) async fn query_one(&self, priority: Priority, statement: &str, parameters: &[&str]) -> Result<String> {
        self.query(priority, statement, parameters).await?.pop().ok_or_else(|| unexpected(""))
    }

    /// Runs a statement whose writes the synchronous standbys must have, unless it turns `synchronous_commit` off.
    pub(crate) async fn write(&self, priority: Priority, statement: &str, parameters: &[&str]) -> Result<Vec<String>> {
        let rows = self.run(priority, &self.complete(statement, true), parameters).await?;
        let ask = |position: String| async move { self.query(Priority::HOLDER, standby::LACKING, &[&position]).await };
        standby::confirm(self.location(), rows, ask).await
    }

    pub(crate) async fn write_one(&self, priority: Priority, statement: &str, parameters: &[&str]) -> Result<String> {
        self.write(priority, statement, parameters).await?.pop().ok_or_else(|| unexpected(""))
    }

    fn run<'a>(
        &'a self,
        priority: Priority,
        statement: &'a str,
        parameters: &'a [&'a str],
    ) -> BoxFuture<'a, Result<Vec<String>>> {
        Box::pin(async move {
            self.process.check()?;
            let mut retries = 0..RETRIES;
            loop {
                match self.send(priority, statement, parameters).await {
                    // Somebody else changed the row first. With READ COMMITTED, the statement would have seen the new row.
                    Err(PostgresError::Refused { code, .. }) if code == "40001" && retries.next().is_some() => {}
                    rows => return rows.map_err(|error| error.explain(self.location())),
                }
            }
        })
    }

    /// Adds the settings that a statement needs: the search path by which the functions find the tables, and those for standbys. A
    /// pooler keeps no setting of a session, so each statement sets them: Postgres checks a condition without columns before it
    /// reads any row.
    fn complete(&self, statement: &str, is_write: bool) -> String {
        let schema = self.schema.as_deref().filter(|_| statement.contains('@')).map(quoted);
        let statement = statement.replace('@', &schema.as_ref().map_or(String::new(), |schema| format!("{schema}.")));
        let path = schema.map(|schema| format!("(SELECT set_config('search_path', {}, true)) <> ''", literal(&schema)));
        let settings: Vec<&str> = path.as_deref().into_iter().chain(is_write.then_some(standby::WAIT)).collect();
        if settings.is_empty() {
            return statement;
        }
        let mark = if is_write && matches!(self.connections, Connections::Borrowed(..)) { standby::MARK } else { "" };
        let settings = settings.join(" AND ");
        format!("WITH result (answer) AS MATERIALIZED ({statement}) SELECT answer{mark} FROM result WHERE {settings}")
    }

    async fn send(
        &self,
        priority: Priority,
        statement: &str,
        parameters: &[&str],
    ) -> Result<Vec<String>, PostgresError> {
        let (mut client, gates) = match &self.connections {
            Connections::Own(pool) => return pool.query(priority, statement, parameters).await,
            Connections::Borrowed(connect, gates) => (connect(), gates.clone()),
        };
        let (statement, parameters): (_, Vec<_>) =
            (statement.to_owned(), parameters.iter().map(ToString::to_string).collect());
        let rows = self.in_task(async move {
            let _permit = gates[usize::from(priority.is_holder)].enter(priority.lock).await;
            Ok(client.query(&statement, &parameters.iter().map(String::as_str).collect::<Vec<_>>()).await)
        });
        rows.await.unwrap_or_else(|ended| Err(PostgresError::NoReply(ended.into())))
    }
}

/// A name as an identifier in SQL.
pub(crate) fn quoted(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}
