//! Runs the store's statements: over our pool or the program's client, and in the schema that has the tables.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::pool::{Class, Plan, Pool, Reserved, Rows};
use super::standby;
use super::user_connection::{PostgresClient, PostgresError, literal};
use crate::base::env::{Executor, start, with_result};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::process::Process;
use crate::store::builtin::postgres::errors::unexpected;
use crate::store::builtin::postgres::schema::{self, LockTable, quoted};
use crate::store::builtin::postgres::sqlstate;

/// Clones the program's client.
pub(crate) type Connect = Arc<dyn Fn() -> Box<dyn PostgresClient> + Send + Sync>;

/// How often a statement is sent again after a serialization failure.
const RETRIES: u32 = 100;
/// The same for a statement that [reads the table](Reservation::reading_table). It serves several locks, and one busy lock must not
/// delay the others for long.
const RETRIES_WHEN_READING_TABLE: u32 = 2;
/// Locks the table as a writer. A transaction that reads the table before its functions write it can deadlock with `REINDEX`.
const WRITER: &str = "writer AS (DELETE FROM @tenure_lock WHERE false), ";

#[derive(Clone)]
pub(crate) enum Connections {
    /// Our own pool.
    Own(Arc<Pool>),
    /// The program's client.
    Borrowed {
        connect: Connect,
        /// The program's pool serves in the order of arrival, so only few statements may be in it. Renewals need no permit.
        permits: Arc<Semaphore>,
    },
}

#[derive(Clone)]
pub(crate) struct Database {
    pub(crate) connections: Connections,
    /// The schema of the tables, unless the session's search path finds them.
    pub(crate) schema: Option<Arc<str>>,
    /// The database had all tables when the store was opened.
    pub(crate) was_complete: bool,
    pub(crate) process: Process,
}

/// The right to send one statement. A statement has an `@` before the names of our tables and functions.
pub(crate) struct Reservation<'a> {
    database: &'a Database,
    way: Way<'a>,
    /// See [`Self::reading_table`].
    reads_table: bool,
}

enum Way<'a> {
    Own(Reserved),
    Borrowed { connect: &'a Connect, _permit: Option<OwnedSemaphorePermit> },
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// The store does not make sure that the synchronous standbys have what the statement writes, if it writes at all.
    Query,
    /// The synchronous standbys must have what the statement writes.
    Write,
}

impl Database {
    pub(crate) fn new(connections: Connections) -> Self {
        Self { connections, schema: None, was_complete: false, process: Process::default() }
    }

    /// The server, as messages name it.
    pub(crate) fn location(&self) -> &str {
        match &self.connections {
            Connections::Own(pool) => pool.connector.location(),
            Connections::Borrowed { .. } => "Postgres",
        }
    }

    pub(crate) fn executor(&self) -> Executor {
        match self.connections {
            Connections::Own(_) => Executor::Thread,
            Connections::Borrowed { .. } => Executor::Caller,
        }
    }

    /// Runs work that others wait for in a task, because the caller might never be polled again.
    pub(crate) fn start(&self, work: impl Future<Output = ()> + Send + 'static) {
        match self.executor() {
            Executor::Thread => {
                Executor::Thread.spawn(work);
            }
            // `start` takes the first step at once, because the caller may drop a guard and then block the runtime.
            Executor::Caller => start(work),
        }
    }

    /// The same with a result. Dropping the future ends the work.
    pub(crate) async fn in_task<T: Send + 'static>(
        &self,
        work: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<T> {
        self.process.check()?;
        let (task, result) = with_result(work);
        self.start(task);
        result.await
    }

    /// Waits until a statement can be sent. Call it in a [task](Self::start).
    pub(crate) fn reserve(&self, class: Class) -> BoxFuture<'_, Result<Reservation<'_>>> {
        Box::pin(async move {
            let way = match &self.connections {
                Connections::Own(pool) => {
                    let reserved = pool.reserve(class).await.map_err(|error| self.treat_missing_as_outage(error))?;
                    Way::Own(reserved)
                }
                Connections::Borrowed { connect, permits } => {
                    let permit = if class.is_renewal { None } else { permits.clone().acquire_owned().await.ok() };
                    Way::Borrowed { connect, _permit: permit }
                }
            };
            Ok(Reservation { database: self, way, reads_table: false })
        })
    }

    /// A restore drops the tables and creates them again. That must end no wait, campaign or schedule. So if the tables were there
    /// before, their absence is a transient error.
    fn treat_missing_as_outage(&self, error: Error) -> Error {
        let is_gone = self.was_complete && error.kind() == ErrorKind::Missing;
        if is_gone { Error::with_source(ErrorKind::Unavailable, error.to_string(), error) } else { error }
    }

    /// The table for locks that [`schema::choose`] picks, and all others.
    pub(crate) async fn find_table(&self, named: &[String]) -> Result<(LockTable, Vec<LockTable>)> {
        schema::choose(self.location(), &self.query(Class::QUICK, schema::TABLES, &[]).await?, named)
    }

    /// Runs a statement that returns rows.
    pub(crate) async fn query(&self, class: Class, statement: &str, parameters: &[&str]) -> Result<Vec<String>> {
        self.run(Kind::Query, class, statement, parameters).await
    }

    pub(crate) async fn query_one(&self, class: Class, statement: &str, parameters: &[&str]) -> Result<String> {
        self.query(class, statement, parameters).await?.pop().ok_or_else(|| unexpected(""))
    }

    /// Runs a statement whose writes the synchronous standbys must have, unless it turns `synchronous_commit` off.
    pub(crate) async fn write_one(&self, class: Class, statement: &str, parameters: &[&str]) -> Result<String> {
        self.write(class, statement, parameters).await?.pop().ok_or_else(|| unexpected(""))
    }

    pub(crate) async fn write(&self, class: Class, statement: &str, parameters: &[&str]) -> Result<Vec<String>> {
        self.run(Kind::Write, class, statement, parameters).await
    }

    /// Reserves a connection and runs the statement, both in a task.
    fn run(
        &self,
        kind: Kind,
        class: Class,
        statement: &str,
        parameters: &[&str],
    ) -> BoxFuture<'_, Result<Vec<String>>> {
        let database = self.clone();
        let statement = statement.to_owned();
        let parameters: Vec<String> = parameters.iter().map(ToString::to_string).collect();
        Box::pin(self.in_task(async move {
            let reservation = database.reserve(class).await?;
            let parameters: Vec<&str> = parameters.iter().map(String::as_str).collect();
            match kind {
                Kind::Query => reservation.query(&statement, &parameters).await,
                Kind::Write => reservation.write(&statement, &parameters).await,
            }
        }))
    }
}

impl Reservation<'_> {
    /// The same for a joined statement that reads the table for locks itself, and not only through our functions. The server has to
    /// plan it each time: a prepared one would keep scanning a table that has grown since.
    pub(crate) fn reading_table(self) -> Self {
        Self { reads_table: true, ..self }
    }

    /// See [`Database::query`].
    pub(crate) async fn query(self, statement: &str, parameters: &[&str]) -> Result<Vec<String>> {
        self.run(&self.complete(Kind::Query, statement), parameters).await
    }

    /// See [`Database::write_one`].
    pub(crate) async fn write(self, statement: &str, parameters: &[&str]) -> Result<Vec<String>> {
        let database = self.database;
        let rows = self.run(&self.complete(Kind::Write, statement), parameters).await?;
        // The questions about the standbys make reservations of their own. They have the priority of renewals.
        drop(self);
        let class = Class { is_renewal: true, ..Class::QUICK };
        let ask = |position: String| async move { database.query(class, standby::LACKING, &[&position]).await };
        standby::confirm(database.location(), rows, ask).await
    }

    /// Puts the schema in the place of each `@`, and adds the settings that the statement needs: the search path by which the
    /// functions find the tables, and the settings for standbys.
    ///
    /// A pooler keeps no setting of a session, so each statement makes its own settings, in conditions that are always true.
    /// Postgres checks a condition without columns before it reads any row.
    fn complete(&self, kind: Kind, statement: &str) -> String {
        let schema = match &self.database.schema {
            Some(schema) if statement.contains('@') => Some(quoted(schema)),
            _ => None,
        };
        let prefix = match &schema {
            Some(schema) => format!("{schema}."),
            None => String::new(),
        };
        let statement = statement.replace('@', &prefix);

        let set_path =
            schema.map(|schema| format!("(SELECT set_config('search_path', {}, true)) <> ''", literal(&schema)));
        let mut settings: Vec<&str> = Vec::new();
        if let Some(set_path) = &set_path {
            settings.push(set_path);
        }
        if kind == Kind::Write {
            settings.push(standby::WAIT);
        }
        if settings.is_empty() && !self.reads_table {
            return statement;
        }

        let writer = if self.reads_table { WRITER.replace('@', &prefix) } else { String::new() };
        // The program's client does not pass on the warning of a cancelled wait for a standby, so the store has to ask afterwards.
        let is_borrowed = matches!(self.database.connections, Connections::Borrowed { .. });
        let mark = if kind == Kind::Write && is_borrowed { standby::MARK } else { "" };
        let condition = if settings.is_empty() { "true" } else { &settings.join(" AND ") };
        format!(
            "WITH {writer}result (answer) AS MATERIALIZED ({statement}) SELECT answer{mark} FROM result WHERE {condition}"
        )
    }

    /// Sends the statement, and repeats it after a serialization failure.
    async fn run(&self, statement: &str, parameters: &[&str]) -> Result<Vec<String>> {
        let mut retries_left = if self.reads_table { RETRIES_WHEN_READING_TABLE } else { RETRIES };
        loop {
            match self.send(statement, parameters).await {
                Ok(rows) => return Ok(rows),
                // Somebody else changed the row first. With READ COMMITTED, the statement would have seen the new row.
                Err(PostgresError::Refused { code, .. })
                    if code == sqlstate::SERIALIZATION_FAILURE && retries_left > 0 =>
                {
                    retries_left -= 1;
                }
                Err(error) => {
                    let error = error.explain(self.database.location());
                    return Err(self.database.treat_missing_as_outage(error));
                }
            }
        }
    }

    async fn send(&self, statement: &str, parameters: &[&str]) -> Rows {
        match &self.way {
            Way::Own(reserved) => {
                let plan = if self.reads_table { Plan::EachTime } else { Plan::MayBeKept };
                reserved.query(statement, parameters, plan).await
            }
            Way::Borrowed { connect, .. } => connect().query(statement, parameters).await,
        }
    }
}
