//! A journal in a SQLite file.
//!
//! SQLite's calls block, so one thread owns the connection, and the async methods send it jobs.

use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use async_trait::async_trait;
use rusqlite::{Connection, OpenFlags, OptionalExtension, Params, Row, TransactionBehavior, params};
use tenure::internals::{
    Env, SqliteFiles, SqliteOpenFile, SqliteOptions, spawn_thread, sqlite_create, sqlite_explain, sqlite_options,
};
use tenure::{Error, ErrorKind, Result};
use tokio::sync::oneshot;

use super::{Entry, Journal, Keep, Written};
use crate::micros;

/// "tenj" in ASCII. Stored in the file's header to mark it as a journal.
const APPLICATION_ID: i64 = 0x7465_6e6a;
/// Stored in the file's header as `user_version`.
const SCHEMA_VERSION: i64 = 1;

/// Times are wall-clock microseconds.
const SCHEMA: &str = "
    CREATE TABLE entry (id TEXT PRIMARY KEY, version INTEGER NOT NULL, value BLOB NOT NULL, expires INTEGER)
        STRICT, WITHOUT ROWID;
    CREATE INDEX entry_expires ON entry (expires) WHERE expires IS NOT NULL;
    CREATE INDEX entry_unsettled ON entry (id) WHERE expires IS NULL;
";

/// A journal in a SQLite file, shared by the processes on one machine.
///
/// The journal needs its own file, and can't share one with a lock store. Its URL is `sqlite:path`, and it accepts the
/// `busy_timeout` and `create` options of [`tenure::store::Sqlite`]. Every write reaches the disk before it's
/// acknowledged.
///
/// Clones share one connection and one thread.
#[derive(Clone, Debug)]
pub struct SqliteJournal {
    path: Arc<PathBuf>,
    jobs: mpsc::Sender<Job>,
    env: Env,
}

type Job = Box<dyn FnOnce(&mut Database) + Send>;

impl SqliteJournal {
    /// Opens the journal at `sqlite:path`, by default creating the file if it doesn't exist.
    ///
    /// # Errors
    ///
    /// Any error from [`tenure::store::Sqlite::connect`], or [`ErrorKind::Foreign`] if the file contains something
    /// else, such as locks.
    ///
    /// # Cancel safety
    ///
    /// If you drop the future, the file may already have been created.
    pub async fn connect(url: impl AsRef<str>) -> Result<Self> {
        let SqliteOptions { path, busy_timeout, may_create, .. } = sqlite_options(url.as_ref())?;
        let (jobs, job_queue) = mpsc::channel::<Job>();
        let (send_opened, opened) = oneshot::channel();
        let path = Arc::new(path);
        let thread_path = path.clone();

        // A send fails only if the caller has stopped waiting.
        let thread_main = move || match Database::open(&thread_path, busy_timeout, may_create) {
            Ok(mut database) => {
                let _ = send_opened.send(Ok(()));
                // The loop ends when the last clone of the journal is dropped.
                for job in job_queue {
                    job(&mut database);
                }
            }
            Err(error) => {
                let _ = send_opened.send(Err(error));
            }
        };
        spawn_thread("tenure-journal", thread_main).map_err(|error| {
            let message = format!("failed to spawn a thread for {}: {error}", path.display());
            Error::with_source(ErrorKind::Unavailable, message, error)
        })?;

        match opened.await {
            Ok(Ok(())) => Ok(Self { path, jobs, env: Env::system() }),
            Ok(Err(error)) => Err(error),
            Err(_) => Err(thread_ended_error(&path, ErrorKind::Unavailable)),
        }
    }

    /// Runs `work` on the thread that owns the connection, and waits for its result.
    async fn run_on_thread<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Connection) -> rusqlite::Result<T> + Send + 'static,
    ) -> Result<T> {
        let (send_answer, answer) = oneshot::channel();
        let path = self.path.clone();
        let env = self.env.clone();
        let job: Job = Box::new(move |database| {
            let _ = send_answer.send(database.run(&path, &env, work));
        });

        // If the send fails, the job has certainly not run.
        self.jobs.send(job).map_err(|_| thread_ended_error(&self.path, ErrorKind::Unavailable))?;
        // If the thread ends after the send, the job may have run. `NoReply` tells the caller that the outcome is
        // unknown.
        answer.await.map_err(|_| thread_ended_error(&self.path, ErrorKind::NoReply))?
    }

    async fn query(&self, sql: &'static str, params: impl Params + Send + 'static) -> Result<Vec<Entry>> {
        let query = move |connection: &mut Connection| {
            let mut statement = connection.prepare(sql)?;
            statement.query_map(params, entry_from_row)?.collect()
        };
        self.run_on_thread(query).await
    }
}

struct Database {
    connection: Connection,
    files: SqliteFiles,
    /// Registers the file as open in this process, so that a forked child refuses to open it: SQLite's file locks would
    /// not work there. It has to outlive the connection, so it is the last field.
    _fork_guard: SqliteOpenFile,
}

impl Database {
    fn open(path: &Path, busy_timeout: Duration, may_create: bool) -> Result<Self> {
        if may_create {
            sqlite_create(path)?;
        }
        let fork_guard = SqliteOpenFile::new(path)?;
        let connection = open_connection(path, busy_timeout)?;
        Ok(Self { connection, files: SqliteFiles::share_and_remember(path), _fork_guard: fork_guard })
    }

    /// Fails if the file has been deleted or replaced, because no other process would see our writes.
    fn run<T>(
        &mut self,
        path: &Path,
        env: &Env,
        work: impl FnOnce(&mut Connection) -> rusqlite::Result<T>,
    ) -> Result<T> {
        self.files.check_and_touch(env.wall())?;
        let value = work(&mut self.connection).map_err(|error| sqlite_explain(path, error))?;
        // If the file went missing in between, it's unknown whether the work has reached it.
        let outcome_is_unknown = |error: Error| Error::with_source(ErrorKind::NoReply, error.to_string(), error);
        self.files.check_and_touch(env.wall()).map_err(outcome_is_unknown)?;
        Ok(value)
    }
}

/// Connects to an existing file, with settings that make each commit durable. Creates the schema if the file is empty.
fn open_connection(path: &Path, busy_timeout: Duration) -> Result<Connection> {
    let explain = |error| sqlite_explain(path, error);
    // If `try_exists` itself fails, opening the file below reports the problem.
    let is_certainly_missing = matches!(path.try_exists(), Ok(false));
    if is_certainly_missing {
        return Err(Error::new(ErrorKind::Missing, format!("there is no journal at {}", path.display())));
    }

    // Only one thread uses the connection, so SQLite needs no mutex for it.
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let mut connection = Connection::open_with_flags(path, flags).map_err(explain)?;
    connection.busy_timeout(busy_timeout).map_err(explain)?;
    // `fullfsync` makes macOS flush the disk's own cache, which its normal `fsync` does not. Other systems ignore this
    // setting.
    connection.execute_batch("PRAGMA fullfsync = ON").map_err(explain)?;

    // Switching to WAL modifies the file, so first make sure that it isn't another application's database.
    refuse_foreign_file(&connection, path)?;
    connection.execute_batch("PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL").map_err(explain)?;

    // `Immediate` takes the write lock up front, so two processes can't both find the file empty.
    let tx = connection.transaction_with_behavior(TransactionBehavior::Immediate).map_err(explain)?;
    if read_contents(&tx, path)? == Contents::Nothing {
        let write_header = format!("PRAGMA application_id = {APPLICATION_ID}; PRAGMA user_version = {SCHEMA_VERSION};");
        tx.execute_batch(&format!("{SCHEMA}{write_header}")).map_err(explain)?;
    }
    tx.commit().map_err(explain)?;
    Ok(connection)
}

/// Fails unless the file is empty, or a journal of this version.
fn refuse_foreign_file(connection: &Connection, path: &Path) -> Result<()> {
    match read_contents(connection, path)? {
        Contents::Nothing | Contents::Journal => Ok(()),
    }
}

#[derive(PartialEq)]
enum Contents {
    Nothing,
    Journal,
}

/// Fails if the file contains anything but a journal of this version.
fn read_contents(connection: &Connection, path: &Path) -> Result<Contents> {
    const READ_HEADER_AND_COUNT_TABLES: &str =
        "SELECT application_id, user_version, (SELECT count(*) FROM sqlite_schema)
                 FROM pragma_application_id, pragma_user_version";
    let explain = |error| sqlite_explain(path, error);
    let read_columns = |row: &Row<'_>| Ok((row.get(0)?, row.get(1)?, row.get(2)?));
    let (application_id, version, tables): (i64, i64, i64) =
        connection.query_row(READ_HEADER_AND_COUNT_TABLES, [], read_columns).map_err(explain)?;

    if application_id == APPLICATION_ID && version == SCHEMA_VERSION {
        return Ok(Contents::Journal);
    }
    // In a new SQLite file, both numbers in the header are 0.
    let is_empty = application_id == 0 && version == 0 && tables == 0;
    if !is_empty {
        let message = format!(
            "{} is not a journal that this version can use, and was not changed: use another file (locks need a \
             separate one)",
            path.display()
        );
        return Err(Error::new(ErrorKind::Foreign, message));
    }
    Ok(Contents::Nothing)
}

/// The result of a write whose statements all succeeded up to the commit.
enum WriteOutcome {
    Committed {
        version: u64,
    },
    Conflict,
    /// The entry may still have been written.
    CommitFailed(rusqlite::Error),
}

fn failed_commit_error(path: &Path, error: rusqlite::Error) -> Error {
    let message = format!("{} may or may not have been written: {error}", path.display());
    Error::with_source(ErrorKind::NoReply, message, error)
}

fn thread_ended_error(path: &Path, kind: ErrorKind) -> Error {
    Error::new(kind, format!("the thread for {} exited unexpectedly", path.display()))
}

fn entry_from_row(row: &Row<'_>) -> rusqlite::Result<Entry> {
    Ok(Entry { id: row.get(0)?, version: row.get::<_, i64>(1)? as u64, value: row.get(2)? })
}

#[async_trait]
impl Journal for SqliteJournal {
    async fn load(&self, id: &str) -> Result<Option<Entry>> {
        const LOAD: &str = "SELECT id, version, value FROM entry WHERE (expires IS NULL OR expires > ?1) AND id = ?2";
        let id = id.to_owned();
        let now = self.env.wall() as i64;
        self.run_on_thread(move |connection| connection.query_row(LOAD, params![now, id], entry_from_row).optional())
            .await
    }

    async fn write(&self, id: &str, expected: Option<u64>, value: &[u8], keep: Keep) -> Result<Written> {
        const SELECT_VERSION: &str = "SELECT version FROM entry WHERE id = ?1";
        const UPSERT: &str = "INSERT INTO entry (id, version, value, expires) VALUES (?1, ?2, ?3, ?4)
                       ON CONFLICT (id) DO UPDATE SET version = ?2, value = ?3, expires = ?4";

        let id = id.to_owned();
        let value = value.to_vec();
        let now = self.env.wall() as i64;
        let expires = match keep {
            Keep::UntilForgotten => None,
            Keep::For(time) => {
                let keep_micros = i64::try_from(micros(time)).unwrap_or(i64::MAX);
                Some(now.saturating_add(keep_micros))
            }
        };

        let write = move |connection: &mut Connection| {
            let tx = connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
            // Each write first deletes all expired entries, so an expired entry counts as absent below.
            tx.execute("DELETE FROM entry WHERE expires <= ?1", [now])?;
            let stored_version: Option<i64> = tx.query_row(SELECT_VERSION, [&id], |row| row.get(0)).optional()?;
            if stored_version.map(|version| version as u64) != expected {
                return Ok(WriteOutcome::Conflict);
            }

            let version = stored_version.unwrap_or(0) + 1;
            tx.execute(UPSERT, params![id, version, value, expires])?;
            // Unlike the errors above, a failed commit may still have written the entry.
            match tx.commit() {
                Ok(()) => Ok(WriteOutcome::Committed { version: version as u64 }),
                Err(error) => Ok(WriteOutcome::CommitFailed(error)),
            }
        };

        match self.run_on_thread(write).await? {
            WriteOutcome::Committed { version } => Ok(Written::Done(version)),
            WriteOutcome::Conflict => Ok(Written::Conflict),
            WriteOutcome::CommitFailed(error) => Err(failed_commit_error(&self.path, error)),
        }
    }

    async fn forget(&self, id: &str, expected: u64) -> Result<bool> {
        const DELETE: &str = "DELETE FROM entry WHERE id = ?1 AND version = ?2";
        let id = id.to_owned();
        let delete = move |connection: &mut Connection| {
            let tx = connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
            let deleted_rows = tx.execute(DELETE, params![id, expected as i64])?;
            Ok((deleted_rows, tx.commit()))
        };

        let (deleted_rows, commit) = self.run_on_thread(delete).await?;
        commit.map_err(|error| failed_commit_error(&self.path, error))?;
        Ok(deleted_rows == 1)
    }

    async fn list(&self) -> Result<Vec<Entry>> {
        const LIST: &str = "SELECT id, version, value FROM entry WHERE expires IS NULL OR expires > ?1 ORDER BY id";
        let now = self.env.wall() as i64;
        self.query(LIST, [now]).await
    }

    async fn unsettled(&self) -> Result<Vec<Entry>> {
        const UNSETTLED: &str = "SELECT id, version, value FROM entry WHERE expires IS NULL ORDER BY id";
        self.query(UNSETTLED, ()).await
    }

    async fn unsettled_except(&self, prefix: &str) -> Result<Vec<Entry>> {
        const UNSETTLED: &str =
            "SELECT id, version, value FROM entry WHERE expires IS NULL AND instr(id, ?1) <> 1 ORDER BY id";
        self.query(UNSETTLED, (prefix.to_owned(),)).await
    }

    async fn require_durable(&self) -> Result<()> {
        Ok(())
    }

    fn location(&self) -> String {
        format!("SQLite at {}", self.path.display())
    }
}
