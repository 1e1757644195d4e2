//! Postgres as a participant.
//!
//! It uses tables of staged work instead of `PREPARE TRANSACTION`, which is off by default, keeps its row locks until
//! the decision, and prevents vacuuming.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use async_trait::async_trait;
use tenure::internals::{End, PostgresServer};
use tenure::{Error, ErrorKind, Fence, Result};
use tokio_postgres::types::ToSql;
use tokio_postgres::{Row, Transaction};

use super::sql_work::{SqlWork, Statement};
use super::{Ack, Branch, HeuristicAction, Participant, Share, ShareState, Vote};
use crate::{TransactionId, invalid};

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

/// One in this many calls of `forget` also deletes the rows of unused locks.
const SWEEP_EVERY: u32 = 256;

/// What to store in the row of a share. Only a staged share has work.
enum NewState<'a> {
    Staged { work: &'a [u8] },
    Committed,
    RolledBack,
}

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

    /// Locks the row of the lock, so that other steps under this lock wait. Returns the newest fence.
    async fn lock_row(&self, tx: &Transaction<'_>, lock: &str) -> Result<Fence> {
        self.lock_row_and_raise_fence(tx, lock, Fence::NONE).await
    }

    /// Locks the row of the lock, stores `fence` if it is newer, and returns the newest.
    ///
    /// It always writes. So a repeated step that finds its work done still commits, and waits until a synchronous standby has that work.
    async fn lock_row_and_raise_fence(&self, tx: &Transaction<'_>, lock: &str, fence: Fence) -> Result<Fence> {
        const RAISE: &str = "INSERT INTO tenure_share_fence AS f (participant, lock, fence) VALUES ($1, $2, $3)
            ON CONFLICT (participant, lock) DO UPDATE SET fence = GREATEST(f.fence, excluded.fence), used = now()
            RETURNING fence";
        let explain = |error| self.server.explain(error);
        let row = tx.query_one(RAISE, &[&self.name, &lock, &(fence.get() as i64)]).await.map_err(explain)?;
        Ok(fence_in(&row))
    }

    /// The state of our share of a transaction, and its work. The work is empty unless the share is staged.
    async fn find_share(&self, tx: &Transaction<'_>, branch: &Branch) -> Result<Option<(ShareState, SqlWork)>> {
        const FIND: &str = "SELECT state, work FROM tenure_share WHERE participant = $1 AND id = $2";
        let explain = |error| self.server.explain(error);
        let found = tx.query_opt(FIND, &[&self.name, &branch.id.to_string()]).await.map_err(explain)?;
        let Some(row) = found else { return Ok(None) };
        let work = match row.get::<_, Option<&[u8]>>("work") {
            Some(json) => self.parse_work(json)?,
            None => SqlWork::new(),
        };
        Ok(Some((state_in(&row), work)))
    }

    fn parse_work(&self, work: &[u8]) -> Result<SqlWork> {
        serde_json::from_slice(work)
            .map_err(|error| invalid(format!("the work for {:?} is not an SqlWork: {error}", self.name)))
    }

    async fn put_share(&self, tx: &Transaction<'_>, branch: &Branch, new_state: NewState<'_>) -> Result<()> {
        const PUT: &str = "INSERT INTO tenure_share (participant, id, lock, fence, state, work)
            VALUES ($1, $2, $3, $4, $5, $6)
            ON CONFLICT (participant, id) DO UPDATE SET state = excluded.state, work = excluded.work";
        let (state, work) = match new_state {
            NewState::Staged { work } => ("staged", Some(work)),
            NewState::Committed => ("committed", None),
            NewState::RolledBack => ("rolled-back", None),
        };
        let id = branch.id.to_string();
        let fence = branch.fence.get() as i64;
        let explain = |error| self.server.explain(error);
        tx.execute(PUT, &[&self.name, &id, &branch.lock, &fence, &state, &work]).await.map_err(explain)?;
        Ok(())
    }

    /// The SQL transaction of a prepare. It makes the checks in the order that [`Participant`] lists, and stages the work. After a
    /// refusal, the SQL transaction is rolled back.
    async fn stage(&self, tx: &Transaction<'_>, branch: &Branch, work: &[u8]) -> Result<End<Vote>> {
        const STAGED_BY_OLDER_HOLD: &str = "SELECT id FROM tenure_share
            WHERE participant = $1 AND lock = $2 AND fence < $3 AND state = 'staged' LIMIT 1";
        // The number of rows is limited, because a hold that lasted some days may have left millions.
        const DELETE_FINISHED_OF_OLDER_HOLDS: &str =
            "DELETE FROM tenure_share WHERE ctid = ANY (ARRAY(SELECT ctid FROM tenure_share
            WHERE participant = $1 AND lock = $2 AND fence < $3 AND finished IS NOT NULL LIMIT 1000))";
        let explain = |error| self.server.explain(error);
        let refuse = |vote| Ok(End::RollBack(vote));
        let newest = self.lock_row_and_raise_fence(tx, &branch.lock, branch.fence).await?;
        match self.find_share(tx, branch).await? {
            Some((ShareState::Staged | ShareState::Committed, _)) => return Ok(End::Commit(Vote::Prepared)),
            Some((ShareState::RolledBack, _)) => return refuse(Vote::RolledBack),
            None => {}
        }
        if newest > branch.fence {
            return refuse(Vote::Stale { newest });
        }
        let fence = branch.fence.get() as i64;
        let older = tx.query_opt(STAGED_BY_OLDER_HOLD, &[&self.name, &branch.lock, &fence]).await.map_err(explain)?;
        if let Some(row) = older {
            return refuse(Vote::InDoubt { id: id_in(&row)? });
        }
        match self.reserve_and_try_out(tx, work).await {
            Ok(()) => {}
            Err(error) if error.is_transient() => return Err(error),
            Err(error) => return refuse(Vote::Unable(error.to_string())),
        }
        self.put_share(tx, branch, NewState::Staged { work }).await?;
        tx.execute(DELETE_FINISHED_OF_OLDER_HOLDS, &[&self.name, &branch.lock, &fence]).await.map_err(explain)?;
        Ok(End::Commit(Vote::Prepared))
    }

    /// Reserves what the commit needs. Then it tries the commit and the rollback, and undoes each.
    async fn reserve_and_try_out(&self, tx: &Transaction<'_>, work: &[u8]) -> Result<()> {
        let explain = |error| self.server.explain(error);
        let work = self.parse_work(work)?;
        self.run(tx, &work.reserve).await?;
        for statements in [&work.commit, &work.rollback] {
            if statements.is_empty() {
                continue;
            }
            tx.batch_execute("SAVEPOINT tenure_trial").await.map_err(explain)?;
            self.run(tx, statements).await?;
            // This checks deferred constraints. Otherwise only the real commit or rollback would, when it is too late to refuse.
            tx.batch_execute("SET CONSTRAINTS ALL IMMEDIATE").await.map_err(explain)?;
            let undo = "ROLLBACK TO SAVEPOINT tenure_trial; RELEASE SAVEPOINT tenure_trial";
            tx.batch_execute(undo).await.map_err(explain)?;
        }
        Ok(())
    }

    /// Runs the user's statements, and checks that each affects as many rows as the user expects.
    async fn run(&self, tx: &Transaction<'_>, statements: &[Statement]) -> Result<()> {
        let explain = |error| self.server.explain(error);
        for statement in statements {
            let prepared = tx.prepare(&statement.sql).await.map_err(explain)?;
            let params: Vec<_> = statement.params.iter().map(|param| param as &(dyn ToSql + Sync)).collect();
            let given = params.len();
            let needed = prepared.params().len();
            if given != needed {
                return Err(invalid(format!("{:?} needs {needed} parameters, but has {given}", statement.sql)));
            }
            let count = tx.execute(&prepared, &params).await.map_err(explain)?;
            if let Some(expected) = statement.rows
                && count != expected
            {
                let message = format!("{:?} affected {count} rows instead of {expected}", statement.sql);
                return Err(Error::new(ErrorKind::Unsupported, message));
            }
        }
        Ok(())
    }
}

fn id_in(row: &Row) -> Result<TransactionId> {
    row.get::<_, &str>("id").parse()
}

fn fence_in(row: &Row) -> Fence {
    Fence::new(row.get::<_, i64>("fence") as u64)
}

fn state_in(row: &Row) -> ShareState {
    match row.get("state") {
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
        let step = async |tx: &Transaction<'_>| {
            self.lock_row_and_raise_fence(tx, lock, fence).await?;
            Ok(End::Commit(()))
        };
        self.server.transact(step).await
    }

    async fn prepare(&self, branch: &Branch, work: &[u8]) -> Result<Vote> {
        self.server.transact(async |tx| self.stage(tx, branch, work).await).await
    }

    async fn commit(&self, branch: &Branch) -> Result<Ack> {
        // `End` says how this step's own SQL transaction ends, and contains the answer for the coordinator.
        let step = async |tx: &Transaction<'_>| {
            self.lock_row(tx, &branch.lock).await?;
            match self.find_share(tx, branch).await? {
                Some((ShareState::Staged, work)) => {
                    self.run(tx, &work.commit).await?;
                    self.put_share(tx, branch, NewState::Committed).await?;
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
        // `End` says how this step's own SQL transaction ends. So a successful rollback ends with `End::Commit`.
        let step = async |tx: &Transaction<'_>| {
            let newest = self.lock_row(tx, &branch.lock).await?;
            match self.find_share(tx, branch).await? {
                Some((ShareState::Staged, work)) => self.run(tx, &work.rollback).await?,
                Some((ShareState::RolledBack, _)) => return Ok(End::Commit(Ack::Done)),
                Some((ShareState::Committed, _)) => {
                    return Ok(End::RollBack(Ack::Heuristic(HeuristicAction::Commit)));
                }
                // Nothing is staged, and the newer fence refuses a late prepare.
                None if newest > branch.fence => return Ok(End::Commit(Ack::Done)),
                // Nothing is staged. The row that is stored below is a tombstone, which refuses a late prepare.
                None => {}
            }
            self.put_share(tx, branch, NewState::RolledBack).await?;
            Ok(End::Commit(Ack::Done))
        };
        self.server.transact(step).await
    }

    async fn forget(&self, branch: &Branch) -> Result<()> {
        // Deletes the rows of locks that were not used for a week and have only finished shares. After so long, no late message
        // is still on its way.
        const SWEEP: &str = "WITH gone AS (DELETE FROM tenure_share_fence AS f WHERE participant = $1
                AND used < now() - interval '7 days' AND NOT EXISTS (SELECT FROM tenure_share AS s
                    WHERE s.participant = f.participant AND s.lock = f.lock AND s.finished IS NULL)
                RETURNING lock)
            DELETE FROM tenure_share WHERE participant = $1 AND lock IN (SELECT lock FROM gone)";
        // The outcome can be deleted at once if the lock has a newer fence, which refuses a late prepare.
        const DELETE_IF_OLDER: &str =
            "DELETE FROM tenure_share WHERE participant = $1 AND id = $2 AND fence < $3 AND state <> 'staged'";
        // Otherwise the row is only marked, and the prepare of a later hold deletes it.
        const MARK_FINISHED: &str =
            "UPDATE tenure_share SET finished = now() WHERE participant = $1 AND id = $2 AND state <> 'staged'";
        let step = async |tx: &Transaction<'_>| {
            let newest = self.lock_row(tx, &branch.lock).await?.get() as i64;
            let id = branch.id.to_string();
            let explain = |error| self.server.explain(error);
            tx.execute(DELETE_IF_OLDER, &[&self.name, &id, &newest]).await.map_err(explain)?;
            tx.execute(MARK_FINISHED, &[&self.name, &id]).await.map_err(explain)?;
            Ok(End::Commit(()))
        };
        self.server.transact(step).await?;
        let earlier_calls = self.forgotten.fetch_add(1, Ordering::Relaxed);
        if earlier_calls.is_multiple_of(SWEEP_EVERY) {
            // It does not matter whether this succeeds, so it runs through `read`, which does not check that a change is confirmed.
            let _ = self.server.read(async |client| client.execute(SWEEP, &[&self.name]).await).await;
        }
        Ok(())
    }

    async fn list(&self, lock: Option<&str>) -> Result<Vec<Share>> {
        const LIST: &str = "SELECT id, lock, fence, state FROM tenure_share
            WHERE participant = $1 AND finished IS NULL AND lock = COALESCE($2, lock) ORDER BY fence, id";
        let rows = self.server.read(async |client| client.query(LIST, &[&self.name, &lock]).await).await?;
        let mut shares = Vec::new();
        for row in &rows {
            let branch = Branch { id: id_in(row)?, lock: row.get("lock"), fence: fence_in(row) };
            shares.push(Share { branch, state: state_in(row) });
        }
        Ok(shares)
    }
}
