//! Opens a store.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tracing::Level;

use super::connection::database::{Connect, Connections, Database};
use super::connection::pool::Pool;
use super::locks::join::Lines;
use super::locks::legacy::Turns;
use super::notifications::Listener;
use super::upkeep::Upkeep;
use super::url::{MAX_POOL_SIZE, Options};
use super::{Inner, Postgres};
use crate::base::env::{self, Env, Executor};
use crate::base::error::{Result, invalid};
use crate::store::shared::{Hub, Password};
use crate::store::wrappers::Lazy;

/// How long it may take until the store listens.
const LISTENING: Duration = Duration::from_secs(10);

/// Opens a store in Postgres. [`Postgres::builder`] and [`Postgres::over`] create it.
#[derive(Clone)]
pub struct PostgresBuilder {
    source: Source,
    listener: Option<Options>,
    schemas: Vec<String>,
    pool_size: usize,
    password: Option<Password>,
}

#[derive(Clone)]
enum Source {
    Url(Box<Options>),
    Client(Connect),
}

impl PostgresBuilder {
    pub(super) fn of_url(url: &str) -> Result<Self> {
        let options = Options::parse(url)?;
        let listener = options.listen_url.as_deref().map(Options::parse).transpose()?;
        let (schemas, pool_size) = (options.schemas.clone(), options.pool_size);
        Ok(Self { source: Source::Url(options.into()), listener, schemas, pool_size, password: None })
    }

    pub(super) fn of_client(connect: Connect) -> Self {
        Self { source: Source::Client(connect), listener: None, schemas: Vec::new(), pool_size: 32, password: None }
    }

    /// Receives notifications over one more connection, which must lead to the same database, and not through a pooler in
    /// transaction mode. Without notifications, tasks that wait for a lock ask again every 5 to 100 ms.
    ///
    /// # Errors
    ///
    /// [`Invalid`](crate::ErrorKind::Invalid) for an invalid URL.
    pub fn notifications(mut self, url: &str) -> Result<Self> {
        self.listener = Some(Options::parse(url)?);
        Ok(self)
    }

    /// The password for each connection that the store opens, also the one for notifications. It replaces the URL's.
    pub fn password(self, password: Password) -> Self {
        Self { password: Some(password), ..self }
    }

    /// The schema of the tables. Without it, the search path decides.
    pub fn schema(self, name: impl Into<String>) -> Self {
        Self { schemas: vec![name.into()], ..self }
    }

    /// The most connections in use, from 1 to 1,000: by default 8. Over the program's own client it is the most statements at
    /// once, 32 by default, and renewals do not count.
    pub fn pool_size(self, pool_size: usize) -> Self {
        Self { pool_size, ..self }
    }

    /// A store that opens when it is first needed, so that the program can start while the server is down.
    pub fn lazy(self) -> Lazy {
        let executor = if let Source::Url(_) = self.source { Executor::Thread } else { Executor::Caller };
        Lazy::on(executor, "postgres", move || self.clone().open())
    }

    /// Checks that the table exists and that the user may read it.
    ///
    /// # Errors
    ///
    /// As [`Postgres::connect`].
    ///
    /// # Cancel safety
    ///
    /// Nothing is left behind.
    pub async fn open(self) -> Result<Postgres> {
        if !(1..=MAX_POOL_SIZE).contains(&self.pool_size) {
            return Err(invalid(format!("invalid pool_size {}: expected 1 to {MAX_POOL_SIZE}", self.pool_size)));
        }
        let connections = match &self.source {
            Source::Url(options) => Connections::Own(Pool::new(self.complete(options), String::new())),
            Source::Client(connect) => Connections::Borrowed(connect.clone(), Semaphore::new(self.pool_size).into()),
        };
        let mut database = Database::new(connections);
        let (table, others) = database.find_table(&self.schemas).await?;
        database.was_complete = table.has_apply;
        database.schema = (!table.is_default(&others)).then(|| table.schema.as_str().into());
        if let (None, Connections::Own(pool)) = (&database.schema, &database.connections) {
            pool.connector.expect_table_in(&table.schema);
        }
        if table.may_lock && !table.is_current {
            let server = database.location().to_owned();
            env::log(Level::INFO, move || {
                tracing::info!(
                    server,
                    "the functions are of an earlier version: the table's owner should run `tenure migrate`"
                )
            });
        }
        let hub = Hub::new();
        let listener = Box::pin(self.listen(&database, &hub)).await;
        let inbox = listener.as_ref().map(|listener| listener.inbox.clone()).unwrap_or_default();
        Ok(Postgres(Arc::new(Inner {
            upkeep: Upkeep::new(&table, database.location()),
            database,
            hub,
            inbox,
            listener,
            lines: Lines::new(self.pool_size),
            turns: Turns::new(),
        })))
    }

    fn complete(&self, options: &Options) -> Options {
        let mut options = options.clone();
        options.pool_size = self.pool_size;
        if self.password.is_some() {
            (options.password, options.password_source) = (self.password.clone(), "the store's builder");
        }
        options
    }

    async fn listen(&self, database: &Database, hub: &Hub) -> Option<Listener> {
        let options = match (&self.listener, &self.source) {
            (Some(options), _) => self.complete(options),
            (None, Source::Url(options)) => self.complete(options),
            (None, Source::Client(_)) => return None,
        };
        let opened = Env::system().timeout(LISTENING, Listener::open(options, database, hub.clone())).await;
        let Some(Ok(Some(listener))) = opened else {
            let (server, error) =
                (database.location().to_owned(), opened.and_then(Result::err).map(tracing::field::display));
            env::log(Level::INFO, move || {
                tracing::info!(server, error, "no notifications arrive: waiters ask again and again")
            });
            return None;
        };
        // Poolers that give each transaction another session deliver no notifications.
        if let (None, Connections::Own(pool)) = (&self.listener, &database.connections) {
            pool.set_direct();
        }
        Some(listener)
    }
}

impl fmt::Debug for PostgresBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let location = if let Source::Url(options) = &self.source { &options.location } else { "Postgres" };
        f.debug_struct("PostgresBuilder").field("location", &location).finish_non_exhaustive()
    }
}
