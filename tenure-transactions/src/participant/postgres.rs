//! This uses tables of staged work instead of `PREPARE TRANSACTION`, which is off by default, keeps its row locks until
//! the decision, and prevents vacuuming.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use async_trait::async_trait;
use serde::{Deserialize, Serialize};
use tenure::internals::{End, PostgresServer};
use tenure::{Error, ErrorKind, Fence, Result};
use tokio_postgres::Transaction;
use tokio_postgres::types::private::BytesMut;
use tokio_postgres::types::{Format, IsNull, ToSql, Type, to_sql_checked};

use super::{Ack, Branch, HeuristicAction, Participant, Share, ShareState, Vote, Work};
use crate::invalid;

/// A Postgres database, 12 or newer, as a participant. Its work is an [`SqlWork`].
///
/// It stores its shares in the tables `tenure_share` and `tenure_share_fence`. Each step is one SQL transaction. Steps
/// under the same lock run one after another, others in parallel.
///
/// The URL can ask for TLS, as that of a [journal](crate::journal::PostgresJournal#tls). Records contain it without these
/// options, so pass `--participant NAME=URL` to `tenure tx recover` if you need them. Clones share up to eight connections.
///
/// Connect to the server itself: a pooler in transaction mode would give the settings of these sessions to other programs.
#[derive(Clone, Debug)]
pub struct PostgresParticipant {
    name: String,
    server: PostgresServer,
    /// Counts calls of `forget`.
    forgotten: Arc<AtomicU32>,
}

/// After this many calls of `forget`, the rows of unused locks are deleted.
const SWEEP_EVERY: u32 = 256;

impl PostgresParticipant {
    /// The SQL that creates the tables, if they do not exist.
    pub const MIGRATION: &'static str = include_str!("postgres.sql");

    /// Connects the participant `name` to `postgres://user:password@host:port/database`. [`migrate`](Self::migrate)
    /// creates its tables.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] for an invalid URL, [`ErrorKind::Unavailable`] if the server cannot be reached,
    /// [`ErrorKind::Denied`] for a wrong user or password, [`ErrorKind::Unsupported`] with `fsync=off`, or if the
    /// server has no TLS or certificate as `sslmode` requires.
    ///
    /// # Cancel safety
    ///
    /// Nothing is left behind.
    pub async fn connect(name: impl Into<String>, url: &str) -> Result<Self> {
        let server = PostgresServer::connect(url).await?;
        server.require_fsync().await?;
        Ok(Self { name: name.into(), server, forgotten: Arc::default() })
    }

    /// Creates the tables, if they do not exist.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Denied`] if this user may not create them, otherwise those of the server.
    ///
    /// # Cancel safety
    ///
    /// The tables may have been created.
    pub async fn migrate(&self) -> Result<()> {
        self.server.migrate(Self::MIGRATION).await
    }

    /// Locks the row of the lock, stores `fence` if it is newer, and returns the newest.
    ///
    /// It always writes. So a repeated step that finds its work done still commits, and waits until a synchronous standby has that work.
    async fn enter(&self, tx: &Transaction<'_>, lock: &str, fence: u64) -> Result<u64> {
        const ENTER: &str = "INSERT INTO tenure_share_fence AS f (participant, lock, fence) VALUES ($1, $2, $3)
            ON CONFLICT (participant, lock) DO UPDATE SET fence = GREATEST(f.fence, excluded.fence), used = now()
            RETURNING fence";
        let row = tx.query_one(ENTER, &[&self.name, &lock, &(fence as i64)]).await;
        row.map(|row| row.get::<_, i64>(0) as u64).map_err(|error| self.server.explain(error))
    }

    async fn find(&self, tx: &Transaction<'_>, branch: &Branch) -> Result<Option<(ShareState, SqlWork)>> {
        const FIND: &str = "SELECT state, work FROM tenure_share WHERE participant = $1 AND id = $2";
        let row = tx.query_opt(FIND, &[&self.name, &branch.id.to_string()]).await;
        let Some(row) = row.map_err(|error| self.server.explain(error))? else { return Ok(None) };
        let work: Option<&[u8]> = row.get(1);
        let work = work.map(|work| self.parse(work)).transpose()?.unwrap_or_default();
        Ok(Some((state(row.get(0)), work)))
    }

    fn parse(&self, work: &[u8]) -> Result<SqlWork> {
        serde_json::from_slice(work)
            .map_err(|error| invalid(format!("the work for {:?} is not an SqlWork: {error}", self.name)))
    }

    async fn put(&self, tx: &Transaction<'_>, branch: &Branch, state: &str, work: Option<&[u8]>) -> Result<()> {
        const PUT: &str = "INSERT INTO tenure_share (participant, id, lock, fence, state, work)
            VALUES ($1, $2, $3, $4, $5, $6)
            ON CONFLICT (participant, id) DO UPDATE SET state = excluded.state, work = excluded.work";
        let (id, fence) = (branch.id.to_string(), branch.fence.get() as i64);
        let put = tx.execute(PUT, &[&self.name, &id, &branch.lock, &fence, &state, &work]).await;
        put.map(drop).map_err(|error| self.server.explain(error))
    }

    async fn stage(&self, tx: &Transaction<'_>, branch: &Branch, work: &[u8]) -> Result<End<Vote>> {
        const OLDER: &str = "SELECT id FROM tenure_share
            WHERE participant = $1 AND lock = $2 AND fence < $3 AND state = 'staged' LIMIT 1";
        // A hold of some days may have left millions.
        const FORGET: &str = "DELETE FROM tenure_share WHERE ctid = ANY (ARRAY(SELECT ctid FROM tenure_share
            WHERE participant = $1 AND lock = $2 AND fence < $3 AND finished IS NOT NULL LIMIT 1000))";
        let explain = |error| self.server.explain(error);
        let refuse = |vote| Ok(End::RollBack(vote));
        let fence = branch.fence.get();
        let newest = self.enter(tx, &branch.lock, fence).await?;
        match self.find(tx, branch).await? {
            Some((ShareState::Staged | ShareState::Committed, _)) => return Ok(End::Commit(Vote::Prepared)),
            Some((ShareState::RolledBack, _)) => return refuse(Vote::RolledBack),
            None => {}
        }
        if newest > fence {
            return refuse(Vote::Stale { newest: Fence::new(newest) });
        }
        let older = tx.query_opt(OLDER, &[&self.name, &branch.lock, &(fence as i64)]).await.map_err(explain)?;
        if let Some(row) = older {
            return refuse(Vote::InDoubt { id: row.get::<_, String>(0).parse()? });
        }
        match self.try_out(tx, work).await {
            Ok(()) => {}
            Err(error) if error.is_transient() => return Err(error),
            Err(error) => return refuse(Vote::Unable(error.to_string())),
        }
        self.put(tx, branch, "staged", Some(work)).await?;
        tx.execute(FORGET, &[&self.name, &branch.lock, &(fence as i64)]).await.map_err(explain)?;
        Ok(End::Commit(Vote::Prepared))
    }

    /// Reserves what the commit needs. Then it tries the commit and the rollback, and undoes each.
    async fn try_out(&self, tx: &Transaction<'_>, work: &[u8]) -> Result<()> {
        let work = self.parse(work)?;
        self.run(tx, &work.reserve).await?;
        for statements in [&work.commit, &work.rollback] {
            if !statements.is_empty() {
                let explain = |error| self.server.explain(error);
                tx.batch_execute("SAVEPOINT tenure_trial").await.map_err(explain)?;
                self.run(tx, statements).await?;
                // Otherwise a deferred constraint would only be checked at the end, when it is too late to refuse.
                tx.batch_execute("SET CONSTRAINTS ALL IMMEDIATE").await.map_err(explain)?;
                let undo = "ROLLBACK TO SAVEPOINT tenure_trial; RELEASE SAVEPOINT tenure_trial";
                tx.batch_execute(undo).await.map_err(explain)?;
            }
        }
        Ok(())
    }

    async fn run(&self, tx: &Transaction<'_>, statements: &[Statement]) -> Result<()> {
        for statement in statements {
            let explain = |error| self.server.explain(error);
            let prepared = tx.prepare(&statement.sql).await.map_err(explain)?;
            let params: Vec<&(dyn ToSql + Sync)> = statement.params.iter().map(|param| param as _).collect();
            let (given, needed) = (params.len(), prepared.params().len());
            if given != needed {
                return Err(invalid(format!("{:?} needs {needed} parameters, but has {given}", statement.sql)));
            }
            let count = tx.execute(&prepared, &params).await.map_err(explain)?;
            if let Some(expected) = statement.rows.filter(|&expected| expected != count) {
                let message = format!("{:?} affected {count} rows instead of {expected}", statement.sql);
                return Err(Error::new(ErrorKind::Unsupported, message));
            }
        }
        Ok(())
    }
}

fn state(text: &str) -> ShareState {
    match text {
        "staged" => ShareState::Staged,
        "committed" => ShareState::Committed,
        _ => ShareState::RolledBack,
    }
}

#[async_trait]
impl Participant for PostgresParticipant {
    fn name(&self) -> &str {
        &self.name
    }

    fn location(&self) -> String {
        self.server.location().to_owned()
    }

    async fn learn_fence(&self, lock: &str, fence: Fence) -> Result<()> {
        self.server.transact(async |tx| self.enter(tx, lock, fence.get()).await.map(|_| End::Commit(()))).await
    }

    async fn prepare(&self, branch: &Branch, work: &[u8]) -> Result<Vote> {
        self.server.transact(async |tx| self.stage(tx, branch, work).await).await
    }

    async fn commit(&self, branch: &Branch) -> Result<Ack> {
        let step = async |tx: &Transaction<'_>| {
            self.enter(tx, &branch.lock, 0).await?;
            match self.find(tx, branch).await? {
                Some((ShareState::Staged, work)) => {
                    self.run(tx, &work.commit).await?;
                    self.put(tx, branch, "committed", None).await?;
                    Ok(End::Commit(Ack::Done))
                }
                Some((ShareState::Committed, _)) => Ok(End::Commit(Ack::Done)),
                Some((ShareState::RolledBack, _)) => Ok(End::RollBack(Ack::Heuristic(HeuristicAction::RollBack))),
                None => Ok(End::RollBack(Ack::Heuristic(HeuristicAction::Lose))),
            }
        };
        self.server.transact(step).await
    }

    async fn rollback(&self, branch: &Branch) -> Result<Ack> {
        let step = async |tx: &Transaction<'_>| {
            let newest = self.enter(tx, &branch.lock, 0).await?;
            match self.find(tx, branch).await? {
                Some((ShareState::Staged, work)) => self.run(tx, &work.rollback).await?,
                Some((ShareState::RolledBack, _)) => return Ok(End::Commit(Ack::Done)),
                Some((ShareState::Committed, _)) => {
                    return Ok(End::RollBack(Ack::Heuristic(HeuristicAction::Commit)));
                }
                // The fence refuses a late prepare.
                None if newest > branch.fence.get() => return Ok(End::Commit(Ack::Done)),
                None => {}
            }
            self.put(tx, branch, "rolled-back", None).await?;
            Ok(End::Commit(Ack::Done))
        };
        self.server.transact(step).await
    }

    async fn forget(&self, branch: &Branch) -> Result<()> {
        // A lock that was not used for a week has no messages under way.
        const SWEEP: &str = "WITH gone AS (DELETE FROM tenure_share_fence AS f WHERE participant = $1
                AND used < now() - interval '7 days' AND NOT EXISTS (SELECT FROM tenure_share AS s
                    WHERE s.participant = f.participant AND s.lock = f.lock AND s.finished IS NULL)
                RETURNING lock)
            DELETE FROM tenure_share WHERE participant = $1 AND lock IN (SELECT lock FROM gone)";
        const FORGET: &str =
            "DELETE FROM tenure_share WHERE participant = $1 AND id = $2 AND fence < $3 AND state <> 'staged'";
        const FINISH: &str =
            "UPDATE tenure_share SET finished = now() WHERE participant = $1 AND id = $2 AND state <> 'staged'";
        let step = async |tx: &Transaction<'_>| {
            let newest = self.enter(tx, &branch.lock, 0).await? as i64;
            let id = branch.id.to_string();
            tx.execute(FORGET, &[&self.name, &id, &newest]).await.map_err(|error| self.server.explain(error))?;
            tx.execute(FINISH, &[&self.name, &id]).await.map_err(|error| self.server.explain(error))?;
            Ok(End::Commit(()))
        };
        self.server.transact(step).await?;
        if self.forgotten.fetch_add(1, Ordering::Relaxed).is_multiple_of(SWEEP_EVERY) {
            let _ = self.server.read(async |client| client.execute(SWEEP, &[&self.name]).await).await;
        }
        Ok(())
    }

    async fn list(&self, lock: Option<&str>) -> Result<Vec<Share>> {
        const LIST: &str = "SELECT id, lock, fence, state FROM tenure_share
            WHERE participant = $1 AND finished IS NULL AND lock = COALESCE($2, lock) ORDER BY fence, id";
        let rows = self.server.read(async |client| client.query(LIST, &[&self.name, &lock]).await).await?;
        let share = |row: &tokio_postgres::Row| {
            let id = row.get::<_, String>(0).parse()?;
            let branch = Branch { id, lock: row.get(1), fence: Fence::new(row.get::<_, i64>(2) as u64) };
            Ok(Share { branch, state: state(row.get(3)) })
        };
        rows.iter().map(share).collect()
    }
}

/// Work for a [`PostgresParticipant`]. Each of its steps is one SQL transaction.
///
/// ```
/// use tenure_transactions::participant::{SqlWork, Statement};
///
/// let (account, cents) = (17_i64, 2_500_i64);
/// let take = "UPDATE accounts SET cents = cents - $1 WHERE id = $2 AND cents >= $1";
/// let give = "UPDATE accounts SET cents = cents + $1 WHERE id = $2";
/// let debit = SqlWork::new()
///     .reserve(Statement::new(take).param(cents).param(account).rows(1))
///     .rollback(Statement::new(give).param(cents).param(account).rows(1));
/// let credit = SqlWork::new().commit(Statement::new(give).param(cents).param(account).rows(1));
/// ```
///
/// The statements of `commit` are tried at prepare and undone, so that impossible ones are refused there. If others change
/// the data in between, the commit can still fail. Then the transaction stays committed but unfinished, and `tenure tx ls`
/// shows it. Statements must not begin or end SQL transactions.
pub type SqlWork = Work<Statement>;

/// An SQL statement with its parameters.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[must_use]
pub struct Statement {
    sql: String,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    params: Vec<Param>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    rows: Option<u64>,
}

/// A parameter. The database converts a text to the type that it needs: a number, a date, JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[allow(missing_docs, reason = "the names say it")]
pub enum Param {
    Null,
    Text(String),
    Bytes(Vec<u8>),
}

impl Statement {
    /// An SQL statement, with `$1`, `$2`, … for its parameters.
    pub fn new(sql: impl Into<String>) -> Self {
        Self { sql: sql.into(), params: Vec::new(), rows: None }
    }

    /// Its next parameter.
    pub fn param(mut self, value: impl Into<Param>) -> Self {
        self.params.push(value.into());
        self
    }

    /// The number of rows that it must affect. With any other number, the step fails.
    pub fn rows(mut self, count: u64) -> Self {
        self.rows = Some(count);
        self
    }
}

macro_rules! text_params {
    ($($type:ty)*) => {$(
        impl From<$type> for Param {
            fn from(value: $type) -> Self {
                Self::Text(value.to_string())
            }
        }
    )*};
}

text_params!(i16 i32 i64 u16 u32 u64 f32 f64 bool &str String serde_json::Value);

impl From<Vec<u8>> for Param {
    fn from(value: Vec<u8>) -> Self {
        Self::Bytes(value)
    }
}

impl<T: Into<Param>> From<Option<T>> for Param {
    fn from(value: Option<T>) -> Self {
        value.map_or(Self::Null, Into::into)
    }
}

/// Sends text, which the server converts to the type that it needs.
impl ToSql for Param {
    fn to_sql(&self, _: &Type, out: &mut BytesMut) -> Result<IsNull, Box<dyn std::error::Error + Sync + Send>> {
        match self {
            Self::Null => return Ok(IsNull::Yes),
            Self::Text(text) => out.extend_from_slice(text.as_bytes()),
            Self::Bytes(bytes) => out.extend_from_slice(bytes),
        }
        Ok(IsNull::No)
    }

    fn accepts(_: &Type) -> bool {
        true
    }

    fn encode_format(&self, _: &Type) -> Format {
        if let Self::Bytes(_) = self { Format::Binary } else { Format::Text }
    }

    to_sql_checked!();
}
