use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use async_trait::async_trait;
use rusqlite::{Connection, OpenFlags, OptionalExtension, Row, TransactionBehavior, params, params_from_iter};
use tenure::internals::{Env, SqliteOpenFile, spawn_thread, sqlite_create, sqlite_explain, sqlite_options};
use tenure::{Error, ErrorKind, Result};
use tokio::sync::oneshot;

use super::{Entry, Journal, Keep, Written};
use crate::micros;

/// "tenj": marks our files in their header.
const APPLICATION_ID: i64 = 0x7465_6e6a;
/// The version of the schema.
const VERSION: i64 = 1;

/// Times are microseconds of the wall clock.
const SCHEMA: &str = "
    CREATE TABLE entry (id TEXT PRIMARY KEY, version INTEGER NOT NULL, value BLOB NOT NULL, expires INTEGER)
        STRICT, WITHOUT ROWID;
    CREATE INDEX entry_expires ON entry (expires) WHERE expires IS NOT NULL;
    CREATE INDEX entry_unsettled ON entry (id) WHERE expires IS NULL;
";

/// A journal in a SQLite file, for the processes of one machine. It needs a file of its own: locks cannot be in the
/// same file.
///
/// The URL is `sqlite:path`, with the options `busy_timeout` and `create` of [`tenure::store::Sqlite`]. Each write is
/// on the disk before it is acknowledged. Clones share one connection and one thread.
#[derive(Clone, Debug)]
pub struct SqliteJournal {
    path: Arc<PathBuf>,
    jobs: mpsc::Sender<Job>,
    env: Env,
}

type Job = Box<dyn FnOnce(&mut Connection) + Send>;

impl SqliteJournal {
    /// Opens the journal at `sqlite:path`. The file is created if it does not exist.
    ///
    /// # Errors
    ///
    /// Those of [`tenure::store::Sqlite::connect`]; [`ErrorKind::Foreign`] if the file contains something else, such as
    /// locks.
    ///
    /// # Cancel safety
    ///
    /// The file may have been created.
    pub async fn connect(url: &str) -> Result<Self> {
        let (path, busy_timeout, create) = sqlite_options(url)?;
        let (jobs, queue) = mpsc::channel::<Job>();
        let (tell, opened) = oneshot::channel();
        let path = Arc::new(path);
        let file = path.clone();
        let work = move || {
            let created = if create { sqlite_create(&file) } else { Ok(()) };
            match created.and_then(|()| Ok((SqliteOpenFile::new(&file)?, open(&file, busy_timeout)?))) {
                Ok((_open, mut connection)) => {
                    let _ = tell.send(Ok(()));
                    queue.into_iter().for_each(|job| job(&mut connection));
                }
                Err(error) => _ = tell.send(Err(error)),
            }
        };
        spawn_thread("tenure-journal", work).map_err(|error| {
            let message = format!("the operating system refused a thread for {}: {error}", path.display());
            Error::with_source(ErrorKind::Unavailable, message, error)
        })?;
        opened.await.map_err(|_| thread_ended(&path, ErrorKind::Unavailable))??;
        Ok(Self { path, jobs, env: Env::system() })
    }

    /// Runs `work` on the connection's thread.
    async fn with<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Connection) -> rusqlite::Result<T> + Send + 'static,
    ) -> Result<T> {
        let (tell, answer) = oneshot::channel();
        let job: Job = Box::new(move |connection| _ = tell.send(work(connection)));
        self.jobs.send(job).map_err(|_| thread_ended(&self.path, ErrorKind::Unavailable))?;
        let answer = answer.await.map_err(|_| thread_ended(&self.path, ErrorKind::NoReply))?;
        answer.map_err(|error| sqlite_explain(&self.path, error))
    }

    async fn query(&self, statement: &'static str, now: Option<i64>) -> Result<Vec<Entry>> {
        self.with(move |connection| connection.prepare(statement)?.query_map(params_from_iter(now), entry)?.collect())
            .await
    }
}

fn open(path: &Path, busy_timeout: Duration) -> Result<Connection> {
    let explain = |error| sqlite_explain(path, error);
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    if matches!(path.try_exists(), Ok(false)) {
        return Err(Error::new(ErrorKind::Missing, format!("there is no journal at {}", path.display())));
    }
    let mut connection = Connection::open_with_flags(path, flags).map_err(explain)?;
    connection.busy_timeout(busy_timeout).map_err(explain)?;
    // On macOS, a plain sync leaves the data in the disk's cache. Other systems ignore this.
    connection.execute_batch("PRAGMA fullfsync = ON").map_err(explain)?;
    connection.execute_batch("PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL").map_err(explain)?;
    let tx = connection.transaction_with_behavior(TransactionBehavior::Immediate).map_err(explain)?;
    let marks = "SELECT application_id, user_version, (SELECT count(*) FROM sqlite_schema)
                 FROM pragma_application_id, pragma_user_version";
    let read = |row: &Row<'_>| Ok((row.get(0)?, row.get(1)?, row.get(2)?));
    let (application, version, tables): (i64, i64, i64) = tx.query_row(marks, [], read).map_err(explain)?;
    match (application, version) {
        (APPLICATION_ID, VERSION) => {}
        (0, 0) if tables == 0 => {
            let marks = format!("PRAGMA application_id = {APPLICATION_ID}; PRAGMA user_version = {VERSION};");
            tx.execute_batch(&(SCHEMA.to_owned() + &marks)).map_err(explain)?;
        }
        _ => {
            let message = format!(
                "{} is not a journal of this version, and was not changed: use another file (locks need one of their own)",
                path.display()
            );
            return Err(Error::new(ErrorKind::Foreign, message));
        }
    }
    tx.commit().map_err(explain)?;
    Ok(connection)
}

fn thread_ended(path: &Path, kind: ErrorKind) -> Error {
    Error::new(kind, format!("the thread for {} has ended unexpectedly", path.display()))
}

fn entry(row: &Row<'_>) -> rusqlite::Result<Entry> {
    Ok(Entry { id: row.get(0)?, version: row.get::<_, i64>(1)? as u64, value: row.get(2)? })
}

#[async_trait]
impl Journal for SqliteJournal {
    async fn load(&self, id: &str) -> Result<Option<Entry>> {
        const LOAD: &str = "SELECT id, version, value FROM entry WHERE (expires IS NULL OR expires > ?1) AND id = ?2";
        let (id, now) = (id.to_owned(), self.env.wall() as i64);
        self.with(move |connection| connection.query_row(LOAD, params![now, id], entry).optional()).await
    }

    async fn write(&self, id: &str, expected: Option<u64>, value: &[u8], keep: Keep) -> Result<Written> {
        let (id, value, now) = (id.to_owned(), value.to_vec(), self.env.wall() as i64);
        let expires = match keep {
            Keep::UntilForgotten => None,
            Keep::For(time) => Some(now.saturating_add(i64::try_from(micros(time)).unwrap_or(i64::MAX))),
        };
        let path = self.path.clone();
        let write = move |connection: &mut Connection| {
            let tx = connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
            tx.execute("DELETE FROM entry WHERE expires <= ?1", [now])?;
            let version = "SELECT version FROM entry WHERE id = ?1";
            let present: Option<i64> = tx.query_row(version, [&id], |row| row.get(0)).optional()?;
            if present.map(|version| version as u64) != expected {
                return Ok(Ok(Written::Conflict));
            }
            let version = present.unwrap_or(0) + 1;
            let put = "INSERT INTO entry (id, version, value, expires) VALUES (?1, ?2, ?3, ?4)
                       ON CONFLICT (id) DO UPDATE SET version = ?2, value = ?3, expires = ?4";
            tx.execute(put, params![id, version, value, expires])?;
            Ok(tx.commit().map(|()| Written::Done(version as u64)))
        };
        self.with(write).await?.map_err(|error| {
            let message = format!("{} may or may not have been written: {error}", path.display());
            Error::with_source(ErrorKind::NoReply, message, error)
        })
    }

    async fn forget(&self, id: &str, expected: u64) -> Result<bool> {
        let (id, expected) = (id.to_owned(), expected as i64);
        let delete = "DELETE FROM entry WHERE id = ?1 AND version = ?2";
        self.with(move |connection| Ok(connection.execute(delete, params![id, expected])? == 1)).await
    }

    async fn list(&self) -> Result<Vec<Entry>> {
        const LIST: &str = "SELECT id, version, value FROM entry WHERE expires IS NULL OR expires > ?1 ORDER BY id";
        self.query(LIST, Some(self.env.wall() as i64)).await
    }

    async fn unsettled(&self) -> Result<Vec<Entry>> {
        const UNSETTLED: &str = "SELECT id, version, value FROM entry WHERE expires IS NULL ORDER BY id";
        self.query(UNSETTLED, None).await
    }

    async fn require_durable(&self) -> Result<()> {
        Ok(())
    }

    fn location(&self) -> String {
        format!("SQLite at {}", self.path.display())
    }
}
