//! The SQLite file: opening it, its transactions, and its log.
//!
//! Many processes may open a new file at the same moment. So each step checks what is there, takes the write lock if something is
//! missing, and checks again.

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rusqlite::{Connection, OpenFlags, Transaction, TransactionBehavior};

use super::errors::{explain, is_busy, missing};
use super::fork::OpenFile;
use super::format::{APPLICATION_ID, Format, SCHEMA};
use super::place::{Files, check_only_path, create, create_folders, missing_beside, removed_in_use};
use super::url::{Create, Options};
use crate::base::backoff::Backoff;
use crate::base::env::Env;
use crate::base::error::{Error, ErrorKind, Result};

/// The longest pause between two attempts to get the file: for a holder, and for a process that only asks for locks. So holders come
/// first, and a crowd of waiters leaves the processor to the one that has the file.
const PAUSES: (Duration, Duration) = (Duration::from_millis(2), Duration::from_millis(50));
/// In a long wait, the pause grows to the time waited divided by these. Otherwise hundreds of holders that renew at the same moment
/// would take the processor from the one that has the file, and none of them would get it in time.
const SHARES: (u32, u32) = (8, 4);

/// By how many bytes the write-ahead log grows before it is cut.
const LOG_GROWS_BY: u64 = 8 << 20;
/// The length at which it is cut when the file is opened. Processes that were killed may have left it on a small disk.
const LEFT_LOG: u64 = 256 << 10;

#[derive(Debug)]
pub(super) struct File {
    connection: Connection,
    pub(super) format: Format,
    path: PathBuf,
    busy_timeout: Duration,
    is_durable: bool,
    env: Env,
    files: Files,
    /// The length at which the write-ahead log is cut.
    log_limit: Cell<u64>,
    _open: OpenFile,
}

impl File {
    /// Opens the file, which is created if the options allow it.
    pub(super) fn open(options: &Options) -> Result<Self> {
        let path = &options.path;
        match options.create {
            Create::Nothing if matches!(path.try_exists(), Ok(false)) => return Err(missing(path)),
            Create::Nothing => {}
            Create::File => create(path)?,
            Create::Folders => create_folders(path).and_then(|()| create(path))?,
        }
        let open = OpenFile::new(path)?;
        check_only_path(path)?;
        check_log(options)?;
        let file = Self::connect(options, open.clone())?;
        if file.format == Format::Second {
            return Ok(file);
        }
        drop(file);
        if let Err(error) = alone(path).and_then(|mut connection| Format::migrate(&mut connection)) {
            tracing::debug!(path = %path.display(), %error, "the file keeps its first format for now");
        }
        Self::connect(options, open)
    }

    fn connect(options: &Options, open: OpenFile) -> Result<Self> {
        let mut file = Self {
            connection: connection(&options.path).map_err(|error| explain(&options.path, error))?,
            format: Format::Second,
            path: options.path.clone(),
            busy_timeout: options.busy_timeout,
            is_durable: options.is_durable,
            env: Env::system(),
            files: Files::default(),
            log_limit: Cell::new(LEFT_LOG),
            _open: open,
        };
        file.format = file.set_up(options)?;
        file.files = Files::opened(&file.path);
        file.checkpoint();
        Ok(file)
    }

    fn set_up(&self, options: &Options) -> Result<Format> {
        let mut format = self.read_format()?;
        if format.is_none() {
            if options.create == Create::Nothing {
                return Err(missing(&self.path));
            }
            let mode: String = self.run(|c| c.query_row("PRAGMA journal_mode = WAL", [], |row| row.get(0)))?;
            if mode != "wal" {
                let message = format!(
                    "the file system of {} has no shared memory, which SQLite needs for several processes. Use a local disk",
                    self.path.display()
                );
                return Err(Error::new(ErrorKind::Unsupported, message));
            }
            let tx = self.write(|| true)?;
            format = self.read_format()?;
            if format.is_none() {
                let marks = format!("PRAGMA application_id = {APPLICATION_ID};");
                tx.execute_batch(&(SCHEMA.to_owned() + &marks)).map_err(|error| self.explain(error))?;
            }
            tx.commit().map_err(|error| self.explain(error))?;
        }
        self.run(|connection| connection.execute_batch("PRAGMA wal_autocheckpoint = 0"))?;
        self.set_durable(self.is_durable)?;
        Ok(format.unwrap_or(Format::Second))
    }

    fn set_durable(&self, is_durable: bool) -> Result<()> {
        let setting = if is_durable { "PRAGMA synchronous = FULL" } else { "PRAGMA synchronous = NORMAL" };
        self.run(|connection| connection.execute_batch(setting))
    }

    /// Runs `work` in a transaction that is on the disk when this returns, whatever the option `synchronous` says.
    pub(super) fn write_durably<T>(&self, work: impl FnOnce(&Connection) -> rusqlite::Result<T>) -> Result<T> {
        self.set_durable(true)?;
        let written = self.write(|| true).and_then(|tx| {
            let value = work(&tx).map_err(|error| self.explain(error))?;
            self.commit(tx).map(|()| value)
        });
        // If this fails, later transactions are only slower.
        let _ = self.set_durable(self.is_durable);
        self.checkpoint();
        written
    }

    /// `None` if the file is empty.
    ///
    /// # Errors
    ///
    /// If it contains something else than a store of a known format.
    fn read_format(&self) -> Result<Option<Format>> {
        let sql = "SELECT application_id, user_version, (SELECT count(*) FROM sqlite_schema)
                   FROM pragma_application_id, pragma_user_version";
        let (application, version, tables): (i64, i64, i64) =
            self.run(|c| c.query_row(sql, [], |row| Ok((row.get(0)?, row.get(1)?, row.get(2)?))))?;
        let found = match (application, version) {
            (APPLICATION_ID, 1) => return Ok(Some(Format::First)),
            (APPLICATION_ID, 2) => return Ok(Some(Format::Second)),
            (0, 0) if tables == 0 => return Ok(None),
            (APPLICATION_ID, _) => "was made by another version of tenure. It was left alone. Upgrade this program",
            _ => {
                "is a SQLite database with something else in it. It was left alone. Use another file, or `tenure migrate` if it was restored from a dump"
            }
        };
        let message = format!("{} {found}", self.path.display());
        Err(Error::new(ErrorKind::Foreign, message))
    }

    /// Runs a statement. While others keep the file locked, it tries again.
    pub(super) fn run<'a, T>(&'a self, mut statement: impl FnMut(&'a Connection) -> rusqlite::Result<T>) -> Result<T> {
        retry(&self.env, self.busy_timeout, || true, || statement(&self.connection))
            .map_err(|error| self.explain(error))
    }

    /// Begins a transaction that writes. It waits for those of other processes, and tries more often while it `is_urgent`.
    pub(super) fn write(&self, is_urgent: impl FnMut() -> bool) -> Result<Transaction<'_>> {
        let begin = || Transaction::new_unchecked(&self.connection, TransactionBehavior::Immediate);
        let tx = retry(&self.env, self.busy_timeout, is_urgent, begin).map_err(|error| self.explain(error))?;
        // The wait may have taken long.
        self.check_in_place()?;
        Ok(tx)
    }

    /// Checks that the paths still lead to the files that are open here.
    pub(super) fn check_in_place(&self) -> Result<()> {
        self.files.check(self.env.wall())
    }

    /// Moves a long log to the file, and cuts it.
    ///
    /// SQLite's automatic checkpoints never finish while many processes keep writing. So the log would grow without bound.
    pub(super) fn checkpoint(&self) {
        if self.files.log_length() < self.log_limit.get() {
            return;
        }
        let cut = "PRAGMA busy_timeout = 100; PRAGMA wal_checkpoint(TRUNCATE); PRAGMA busy_timeout = 0";
        let done = self.connection.execute_batch(cut);
        // It cannot be cut while somebody reads old data. Then the next attempt is made when the log has grown further.
        let left = self.files.log_length();
        self.log_limit.set(left + LOG_GROWS_BY);
        tracing::debug!(path = %self.path.display(), left, ?done, "checkpoint");
    }

    /// Explains the error of a statement. Its transaction is rolled back.
    pub(super) fn explain(&self, error: rusqlite::Error) -> Error {
        explain(&self.path, error)
    }

    /// Commits.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::NoReply`]: the transaction may have reached the disk all the same.
    pub(super) fn commit(&self, tx: Transaction<'_>) -> Result<()> {
        tx.commit().map_err(|error| {
            let message = format!("{} may or may not have been written: {error}", self.path.display());
            Error::with_source(ErrorKind::NoReply, message, error)
        })
    }
}

/// A connection that has not read anything yet.
fn connection(path: &Path) -> rusqlite::Result<Connection> {
    let connection =
        Connection::open_with_flags(path, OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX)?;
    // SQLite's own waits are too long for a lock, and do not cover each step. See `retry`.
    connection.busy_timeout(Duration::ZERO)?;
    // Even reading would create a log that belongs to this user, and that keeps the file's owner out.
    if connection.is_readonly("main")? {
        return Err(rusqlite::Error::SqliteFailure(rusqlite::ffi::Error::new(rusqlite::ffi::SQLITE_READONLY), None));
    }
    // On macOS, a plain sync leaves the data in the disk's cache. Other systems ignore this.
    connection.execute_batch("PRAGMA fullfsync = ON")?;
    Ok(connection)
}

/// A connection that keeps all others out of a store's file. It is busy, and creates no log, if anybody else has the file open.
fn alone(path: &Path) -> rusqlite::Result<Connection> {
    let connection = connection(path)?;
    connection.execute_batch("PRAGMA locking_mode = EXCLUSIVE; PRAGMA user_version")?;
    Ok(connection)
}

/// Refuses a file whose log was removed while others use it. SQLite would begin a second log, in which their locks are free.
fn check_log(Options { path, busy_timeout, .. }: &Options) -> Result<()> {
    // The log is also missing for a moment while another process opens or closes the file.
    let is_new = || path.metadata().is_ok_and(|file| file.len() == 0);
    let check = || if is_new() || missing_beside(path).is_none() { Ok(()) } else { alone(path).map(drop) };
    match (retry(&Env::system(), *busy_timeout, || false, check), missing_beside(path)) {
        (Err(error), Some(missing)) if is_busy(&error) => Err(removed_in_use(&missing)),
        (checked, _) => checked.map_err(|error| explain(path, error)),
    }
}

/// Repeats an attempt while others keep the file locked, for at most `limit`.
fn retry<T>(
    env: &Env,
    limit: Duration,
    mut is_urgent: impl FnMut() -> bool,
    mut attempt: impl FnMut() -> rusqlite::Result<T>,
) -> rusqlite::Result<T> {
    let begun = env.now();
    let mut backoff = Backoff::new(Duration::from_micros(50), Duration::MAX);
    let mut pause = backoff.next_delay();
    loop {
        match attempt() {
            Err(error) if is_busy(&error) && env.now() - begun < limit => {
                env.pause(env.jitter(pause).min(begun + limit - env.now()));
                let (longest, share) = if is_urgent() { (PAUSES.0, SHARES.0) } else { (PAUSES.1, SHARES.1) };
                pause = backoff.next_delay().min(longest.max((env.now() - begun) / share));
            }
            done => return done,
        }
    }
}
