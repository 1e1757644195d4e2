//! Runs the store's statements: over our pool or the program's client, and in the schema that has the tables.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::pool::{Class, Pool, Reserved, Rows};
use super::standby;
use super::user_connection::{PostgresClient, PostgresError, literal};
use crate::base::env::{Executor, start, with_result};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::process::Process;
use crate::store::builtin::postgres::errors::unexpected;
use crate::store::builtin::postgres::schema::{self, LockTable, quoted};

/// Clones the program's client.
pub(crate) type Connect = Arc<dyn Fn() -> Box<dyn PostgresClient> + Send + Sync>;

/// How often a statement is sent again after a serialization failure: any statement, and a joined one. One busy lock
/// must not delay the others in a joined statement for long.
const RETRIES: (u32, u32) = (100, 2);
/// Locks the table as a writer. A transaction that reads the table before its functions write it can deadlock with `REINDEX`.
const WRITER: &str = "writer AS (DELETE FROM @tenure_lock WHERE false), ";

#[derive(Clone)]
pub(crate) enum Connections {
    Own(Arc<Pool>),
    /// The program's pool serves in the order of arrival, so only few statements may be in it. Renewals need no permit.
    Borrowed(Connect, Arc<Semaphore>),
}

#[derive(Clone)]
pub(crate) struct Database {
    pub(crate) connections: Connections,
    /// The schema of the tables, unless the session's search path finds them.
    pub(crate) schema: Option<Arc<str>>,
    /// It had all tables when the store was opened.
    pub(crate) was_complete: bool,
    pub(crate) process: Process,
}

/// The right to send one statement. A statement has an `@` before the names of our tables and functions.
pub(crate) struct Reservation<'a> {
    database: &'a Database,
    way: Way<'a>,
    is_joined: bool,
}

enum Way<'a> {
    Own(Reserved),
    Borrowed { connect: &'a Connect, _permit: Option<OwnedSemaphorePermit> },
}

impl Database {
    pub(crate) fn new(connections: Connections) -> Self {
        Self { connections, schema: None, was_complete: false, process: Process::default() }
    }

    /// The server, as messages name it.
    pub(crate) fn location(&self) -> &str {
        match &self.connections {
            Connections::Own(pool) => pool.connector.location(),
            Connections::Borrowed(..) => "Postgres",
        }
    }

    pub(crate) fn executor(&self) -> Executor {
        if let Connections::Own(_) = self.connections { Executor::Thread } else { Executor::Caller }
    }

    /// Runs work that others wait for in a task, because the caller might never be polled again.
    pub(crate) fn start(&self, work: impl Future<Output = ()> + Send + 'static) {
        match self.executor() {
            Executor::Thread => _ = Executor::Thread.spawn(work),
            // The caller may drop a guard, and then block the runtime.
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
                Connections::Own(pool) => Way::Own(pool.reserve(class).await.map_err(|error| self.as_outage(error))?),
                Connections::Borrowed(connect, _) if class.is_renewal => Way::Borrowed { connect, _permit: None },
                Connections::Borrowed(connect, room) => {
                    Way::Borrowed { connect, _permit: room.clone().acquire_owned().await.ok() }
                }
            };
            Ok(Reservation { database: self, way, is_joined: false })
        })
    }

    /// A restore drops the tables and creates them again. That must end no wait, campaign or schedule.
    fn as_outage(&self, error: Error) -> Error {
        let is_gone = self.was_complete && error.kind() == ErrorKind::Missing;
        if is_gone { Error::with_source(ErrorKind::Unavailable, error.to_string(), error) } else { error }
    }

    /// The table for locks that [`schema::choose`] picks, and all others.
    pub(crate) async fn find_table(&self, named: &[String]) -> Result<(LockTable, Vec<LockTable>)> {
        schema::choose(self.location(), &self.query(Class::QUICK, schema::TABLES, &[]).await?, named)
    }

    /// Runs a statement that returns rows.
    pub(crate) async fn query(&self, class: Class, statement: &str, parameters: &[&str]) -> Result<Vec<String>> {
        self.run(class, statement, parameters, false).await
    }

    pub(crate) async fn query_one(&self, class: Class, statement: &str, parameters: &[&str]) -> Result<String> {
        self.query(class, statement, parameters).await?.pop().ok_or_else(|| unexpected(""))
    }

    /// Runs a statement whose writes the synchronous standbys must have, unless it turns `synchronous_commit` off.
    pub(crate) async fn write_one(&self, class: Class, statement: &str, parameters: &[&str]) -> Result<String> {
        self.write(class, statement, parameters).await?.pop().ok_or_else(|| unexpected(""))
    }

    pub(crate) async fn write(&self, class: Class, statement: &str, parameters: &[&str]) -> Result<Vec<String>> {
        self.run(class, statement, parameters, true).await
    }

    fn run(
        &self,
        class: Class,
        statement: &str,
        parameters: &[&str],
        is_write: bool,
    ) -> BoxFuture<'_, Result<Vec<String>>> {
        let (database, statement) = (self.clone(), statement.to_owned());
        let parameters: Vec<String> = parameters.iter().map(ToString::to_string).collect();
        Box::pin(self.in_task(async move {
            let (reservation, parameters) = (database.reserve(class).await?, parameters.iter().map(String::as_str));
            let parameters: Vec<&str> = parameters.collect();
            match is_write {
                true => reservation.write(&statement, &parameters).await,
                false => reservation.query(&statement, &parameters).await,
            }
        }))
    }

    /// Adds the settings that a statement needs: the search path by which the functions find the tables, and those for standbys. A
    /// pooler keeps no setting of a session, so each statement sets them: Postgres checks a condition without columns before it
    /// reads any row.
    fn complete(&self, statement: &str, is_write: bool, is_joined: bool) -> String {
        let schema = self.schema.as_deref().filter(|_| statement.contains('@')).map(quoted);
        let at = schema.as_ref().map_or(String::new(), |schema| format!("{schema}."));
        let [writer, statement] = [if is_joined { WRITER } else { "" }, statement].map(|text| text.replace('@', &at));
        let path = schema.map(|schema| format!("(SELECT set_config('search_path', {}, true)) <> ''", literal(&schema)));
        let settings: Vec<&str> = path.as_deref().into_iter().chain(is_write.then_some(standby::WAIT)).collect();
        if settings.is_empty() && !is_joined {
            return statement;
        }
        let mark = if is_write && matches!(self.connections, Connections::Borrowed(..)) { standby::MARK } else { "" };
        let settings = if settings.is_empty() { "true" } else { &settings.join(" AND ") };
        format!(
            "WITH {writer}result (answer) AS MATERIALIZED ({statement}) SELECT answer{mark} FROM result WHERE {settings}"
        )
    }
}

impl Reservation<'_> {
    /// The same for a statement that reads the table for locks itself. The server has to plan it each time: a prepared
    /// one would keep scanning a table that has grown since.
    pub(crate) fn joined(self) -> Self {
        Self { is_joined: true, ..self }
    }

    /// See [`Database::query`].
    pub(crate) async fn query(self, statement: &str, parameters: &[&str]) -> Result<Vec<String>> {
        self.run(&self.database.complete(statement, false, self.is_joined), parameters).await
    }

    /// See [`Database::write_one`].
    pub(crate) async fn write(self, statement: &str, parameters: &[&str]) -> Result<Vec<String>> {
        let (database, class) = (self.database, Class { is_renewal: true, ..Class::QUICK });
        let rows = self.run(&database.complete(statement, true, self.is_joined), parameters).await?;
        drop(self);
        let ask = |position: String| async move { database.query(class, standby::LACKING, &[&position]).await };
        standby::confirm(database.location(), rows, ask).await
    }

    async fn run(&self, statement: &str, parameters: &[&str]) -> Result<Vec<String>> {
        let mut retries = 0..if self.is_joined { RETRIES.1 } else { RETRIES.0 };
        loop {
            match self.send(statement, parameters).await {
                // Somebody else changed the row first. With READ COMMITTED, the statement would have seen the new row.
                Err(PostgresError::Refused { code, .. }) if code == "40001" && retries.next().is_some() => {}
                rows => return rows.map_err(|error| self.database.as_outage(error.explain(self.database.location()))),
            }
        }
    }

    async fn send(&self, statement: &str, parameters: &[&str]) -> Rows {
        match &self.way {
            Way::Own(reserved) => reserved.query(statement, parameters, !self.is_joined).await,
            Way::Borrowed { connect, .. } => connect().query(statement, parameters).await,
        }
    }
}
