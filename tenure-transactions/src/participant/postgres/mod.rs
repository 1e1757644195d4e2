//! The Postgres participant.
//!
//! It stages work in tables instead of using `PREPARE TRANSACTION`, which is disabled by default, holds its row locks
//! until the decision, and blocks vacuuming.
//!
//! * A *share* is a row in `tenure_share`. It is *finished* once the coordinator has allowed the participant to forget
//!   it.
//! * Each lock has a *fence row* in `tenure_share_fence`, which holds the newest fencing token that this participant
//!   has seen.
//! * A *step* is one call from the coordinator, such as a prepare, and runs as one SQL transaction. It returns an
//!   `End`, which says whether to commit or roll back that SQL transaction and carries the response for the
//!   coordinator.
//!
//! Our own statements are [`pipelined`] to save round trips. The user's statements are sent one at a time, so that none
//! of them runs after an earlier one has failed or has affected the wrong number of rows.

mod row_security;
mod schema;
mod scope;
mod search_path;
pub(super) mod tenants;

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use async_trait::async_trait;
use futures_util::future::join;
use tenure::internals::{End, Params, PostgresServer, requiring_mark};
use tenure::{Error, ErrorKind, Fence, Result};
use tokio_postgres::error::SqlState;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Row};

use self::row_security::HAS_ROW_SECURITY;
use self::schema::{Origin, RoleChange};
use self::scope::{Departure, Scope};
use self::search_path::SearchPath;
use super::sql_work::{SqlWork, Statement};
use super::{Ack, Branch, HeuristicAction, Participant, Share, ShareState, Site, Vote};
use crate::decision::Decision;
use crate::{TransactionId, invalid};

/// A participant backed by a Postgres database, version 12 or later.
///
/// It takes its work as an [`SqlWork`], and stores its shares in the `tenure_share` and `tenure_share_fence` tables.
/// Each step is one SQL transaction. Steps under the same lock run one at a time, while steps under different locks run
/// in parallel.
///
/// The URL can enable TLS in the same way as a [journal's URL](crate::journal::PostgresJournal#tls). Records store the
/// URL without those options, so if you need them, pass `--participant NAME=URL` to `tenure tx recover`.
///
/// If row-level security applies to the user, the user needs a policy that covers all rows of both tables. A `SELECT`
/// policy is enough for listing shares. With such a user, the participant never reports lost work, and the commit fails
/// with [`ErrorKind::Denied`] instead.
///
/// Behind a pooler in transaction mode, add `pgbouncer=true` to the URL. Otherwise the participant's session settings
/// leak to the pooler's other clients.
///
/// Clones share a pool of up to eight connections.
#[derive(Clone, Debug)]
pub struct PostgresParticipant {
    name: String,
    server: PostgresServer,
    forget_calls: Arc<AtomicU32>,
}

/// One in this many calls of `forget` also deletes the rows of unused locks.
const SWEEP_EVERY: u32 = 256;

/// What to store in the row of a share. Only a staged share has work.
enum NewState<'a> {
    Staged { work: &'a [u8] },
    Committed,
    RolledBack,
}

/// What a prepare reads once it has locked the fence row.
struct BeforePrepare {
    newest: Fence,
    /// `None` if this transaction has no share here yet.
    state: Option<ShareState>,
    staged_by_older_hold: Option<Row>,
}

impl PostgresParticipant {
    /// The SQL that creates the tables if they don't already exist.
    ///
    /// **On Supabase, run [`SUPABASE_MIGRATION`](Self::SUPABASE_MIGRATION) after it.**
    // Migration tools keep a checksum of this text, so any change needs a migration of its own.
    pub const MIGRATION: &'static str = include_str!("../postgres.sql");

    /// The SQL that revokes the privileges of Supabase's `anon` and `authenticated` roles on the tables.
    ///
    /// Run it as the owner of the tables. It's safe to run again, and does nothing on other Postgres servers.
    pub const SUPABASE_MIGRATION: &'static str = include_str!("../supabase.sql");

    /// Connects a participant called `name` to a URL of the form `postgres://user:password@host:port/database`.
    ///
    /// Use [`migrate`](Self::migrate) to create its tables.
    ///
    /// # Errors
    ///
    /// * [`ErrorKind::Invalid`] if the URL is invalid.
    /// * [`ErrorKind::Unavailable`] if the server can't be reached.
    /// * [`ErrorKind::Denied`] if the user or password is wrong.
    /// * [`ErrorKind::Unsupported`] if the server has `fsync=off`, or doesn't offer the TLS or the certificate that
    ///   `sslmode` requires.
    /// * [`ErrorKind::Mismatch`] if the URL has a search path but no `pgbouncer=true`, and a pooler's session already
    ///   has a role set, which could be another client's.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe: dropping the future leaves nothing behind.
    pub async fn connect(name: impl Into<String>, url: impl AsRef<str>) -> Result<Self> {
        let server = PostgresServer::connect(url.as_ref()).await?.pinned().await?;
        server.require_fsync().await?;
        Ok(Self { name: name.into(), server, forget_calls: Arc::default() })
    }

    /// Creates the tables if they don't already exist, and runs [`SUPABASE_MIGRATION`](Self::SUPABASE_MIGRATION).
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Denied`] if this user isn't allowed to create them. Any other error comes from the server.
    ///
    /// # Cancel safety
    ///
    /// If you drop the future, the tables may already have been created.
    pub async fn migrate(&self) -> Result<()> {
        self.server.migrate(&[Self::MIGRATION, Self::SUPABASE_MIGRATION].concat()).await
    }

    /// Locks `lock`'s fence row, which serializes the steps under that lock, and raises it to `fence`. Returns the
    /// newest token and the result of `following`, which is pipelined behind it.
    ///
    /// The row is written even if the token is unchanged, so that every step's commit waits for the synchronous
    /// replicas, including a retry that finds its work already done.
    ///
    /// Every step starts with this, so it also fails if row-level security hides the step's rows.
    async fn lock_fence_row<T>(
        &self,
        tx: &Client,
        lock: &str,
        fence: Fence,
        following: impl Future<Output = Result<T>>,
    ) -> Result<(Fence, T)> {
        let raise = async {
            let raise = requiring_mark(&format!(
                "INSERT INTO tenure_share_fence AS f (participant, lock, fence) VALUES ($1, $2, $3)
                ON CONFLICT (participant, lock) DO UPDATE SET fence = GREATEST(f.fence, excluded.fence), used = now()
                RETURNING fence, {HAS_ROW_SECURITY}"
            ));
            let fence = fence.get() as i64;
            let params: &Params<'_> = &[(&self.name, Type::TEXT), (&lock, Type::TEXT), (&fence, Type::INT8)];
            tx.query_typed_one(&raise, params).await.map_err(|error| self.server.explain(error))
        };
        let (row, followed) = pipelined(raise, following).await?;

        if row.get("has_row_security") {
            self.require_policies_for_step(tx).await?;
        }
        Ok((fence_of_row(&row), followed))
    }

    async fn execute(&self, tx: &Client, statement: &str, params: &Params<'_>) -> Result<u64> {
        tx.execute_typed(statement, params).await.map_err(|error| self.server.explain(error))
    }

    async fn execute_batch(&self, tx: &Client, statements: &str) -> Result<()> {
        tx.batch_execute(statements).await.map_err(|error| self.server.explain(error))
    }

    /// Returns our share's state and work. The work is empty unless the share is staged.
    async fn find_share(&self, tx: &Client, branch: &Branch) -> Result<Option<(ShareState, SqlWork)>> {
        const FIND: &str = "SELECT state, work FROM tenure_share WHERE participant = $1 AND id = $2";
        let explain = |error| self.server.explain(error);
        let found = tx
            .query_typed_opt(&requiring_mark(FIND), &[(&self.name, Type::TEXT), (&branch.id.to_string(), Type::TEXT)])
            .await
            .map_err(explain)?;

        let Some(row) = found else { return Ok(None) };
        let work = match row.get::<_, Option<&[u8]>>("work") {
            Some(json) => self.parse_work(json)?,
            None => SqlWork::new(),
        };
        Ok(Some((state_of_row(&row), work)))
    }

    fn parse_work(&self, work: &[u8]) -> Result<SqlWork> {
        serde_json::from_slice(work)
            .map_err(|error| invalid(format!("the work for {:?} is not an SqlWork: {error}", self.name)))
    }

    async fn put_share(&self, tx: &Client, branch: &Branch, new_state: NewState<'_>) -> Result<()> {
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
        tx.execute_typed(
            PUT,
            &[
                (&self.name, Type::TEXT),
                (&id, Type::TEXT),
                (&branch.lock, Type::TEXT),
                (&fence, Type::INT8),
                (&state, Type::TEXT),
                (&work, Type::BYTEA),
            ],
        )
        .await
        .map_err(explain)?;
        Ok(())
    }

    /// Locks and raises the fence row, and reads what a prepare has to check.
    async fn read_for_prepare(&self, tx: &Client, branch: &Branch) -> Result<BeforePrepare> {
        const STAGED_BY_OLDER_HOLD: &str = "SELECT id FROM tenure_share
            WHERE participant = $1 AND lock = $2 AND fence < $3 AND state = 'staged' LIMIT 1";

        let find_older = async {
            let fence = branch.fence.get() as i64;
            let params: &Params<'_> = &[(&self.name, Type::TEXT), (&branch.lock, Type::TEXT), (&fence, Type::INT8)];
            let found = tx.query_typed_opt(&requiring_mark(STAGED_BY_OLDER_HOLD), params).await;
            found.map_err(|error| self.server.explain(error))
        };
        let reads = pipelined(self.find_share(tx, branch), find_older);
        let (newest, (share, staged_by_older_hold)) =
            self.lock_fence_row(tx, &branch.lock, branch.fence, reads).await?;
        Ok(BeforePrepare { newest, state: share.map(|(state, _)| state), staged_by_older_hold })
    }

    /// Completes a prepare: stages the work, deletes the finished shares of older holds, and runs the reserving
    /// statements.
    ///
    /// It refuses to prepare, and changes nothing, if the transaction has already been rolled back here, its fencing
    /// token is stale, an older hold left a share staged, or the work can't be done.
    async fn check_and_stage(
        &self,
        tx: &Client,
        branch: &Branch,
        work: &[u8],
        found: BeforePrepare,
    ) -> Result<End<Vote>> {
        // Deletes at most 1,000 rows, because a hold that lasted for days may have left millions. `DELETE` has no
        // `LIMIT`, so a subquery selects the rows by `ctid`, their physical address.
        const DELETE_FINISHED_OF_OLDER_HOLDS: &str =
            "DELETE FROM tenure_share WHERE ctid = ANY (ARRAY(SELECT ctid FROM tenure_share
            WHERE participant = $1 AND lock = $2 AND fence < $3 AND finished IS NOT NULL LIMIT 1000))";

        let refuse = |vote| Ok(End::RollBack(vote));
        match found.state {
            // A retry of a prepare that already succeeded.
            Some(ShareState::Staged | ShareState::Committed) => return Ok(End::Commit(Vote::Prepared)),
            Some(ShareState::RolledBack) => return refuse(Vote::RolledBack),
            None => {}
        }
        if found.newest > branch.fence {
            return refuse(Vote::Stale { newest: found.newest });
        }
        if let Some(row) = &found.staged_by_older_hold {
            return refuse(Vote::InDoubt { id: transaction_id_of_row(row)? });
        }

        let fence = branch.fence.get() as i64;
        let older_holds: &Params<'_> = &[(&self.name, Type::TEXT), (&branch.lock, Type::TEXT), (&fence, Type::INT8)];
        let stage = pipelined(
            self.put_share(tx, branch, NewState::Staged { work }),
            self.execute(tx, DELETE_FINISHED_OF_OLDER_HOLDS, older_holds),
        );
        // Our own statements come first, because the work may change the role or the search path.
        let (staged, tried) = join(stage, self.reserve_and_dry_run(tx, work)).await;
        staged?;
        match tried {
            Ok(()) => Ok(End::Commit(Vote::Prepared)),
            // The coordinator retries after a transient error. Any other error means that the work is impossible.
            Err(error) if error.is_transient() => Err(error),
            Err(error) => refuse(Vote::Unable(error.to_string())),
        }
    }

    /// Runs the user's reserving statements, then dry-runs the commit and rollback statements, each list inside a
    /// savepoint that is rolled back.
    async fn reserve_and_dry_run(&self, tx: &Client, work: &[u8]) -> Result<()> {
        // Check deferred constraints now. In the real commit or rollback, it would be too late to refuse.
        const CHECK_CONSTRAINTS: &str = "SET CONSTRAINTS ALL IMMEDIATE";
        const UNDO: &str = "ROLLBACK TO SAVEPOINT tenure_trial; RELEASE SAVEPOINT tenure_trial";
        let work = self.parse_work(work)?;

        // The real commit or rollback won't see the reservation's `SET LOCAL`s, so the dry run mustn't either.
        let mut begin_trial = "SAVEPOINT tenure_trial;".to_owned();
        let mut departure = None;
        if !work.reserve.is_empty() {
            // Only reset when necessary. `RESET ALL` also drops the settings from a pooler's `connect_query`, so the
            // dry run would lack settings that the real step has.
            if work.reserve.iter().any(Statement::changes_a_setting) {
                // A pooler applies our client encoding with `SET`, so `RESET ALL` loses it and we have to restore it.
                begin_trial += "RESET ALL; SET LOCAL client_encoding = 'UTF8';";
            }
            begin_trial += self.server.local_settings();
            departure = self.reserve(tx, &work).await?;
        }

        for (step, statements) in [("commit", &work.commit), ("rollback", &work.rollback)] {
            if statements.is_empty() {
                continue;
            }

            let check_scope = async {
                match &departure {
                    Some(departure) => departure.check(step, &self.read_scope(tx).await?),
                    None => Ok(()),
                }
            };
            let check = pipelined(check_scope, self.execute_batch(tx, CHECK_CONSTRAINTS));
            let check_and_undo = pipelined(check, self.execute_batch(tx, UNDO));
            let trial = self.run_statements_then(tx, statements, check_and_undo);
            pipelined(self.execute_batch(tx, &begin_trial), trial).await?;
        }
        Ok(())
    }

    async fn reserve(&self, tx: &Client, work: &SqlWork) -> Result<Option<Departure>> {
        // If the user's statements included a `COMMIT`, our transaction is over. The dry run is sent without waiting
        // for its savepoint, so it would then take effect for real. Creating a savepoint fails outside a transaction,
        // which stops us before that can happen.
        const REQUIRE_TRANSACTION: &str = "SAVEPOINT tenure_trial; RELEASE SAVEPOINT tenure_trial";
        let require_transaction = async {
            let has_trial = !work.commit.is_empty() || !work.rollback.is_empty();
            if has_trial { self.execute_batch(tx, REQUIRE_TRANSACTION).await } else { Ok(()) }
        };

        let reserve = self.run_statements_then(tx, &work.reserve, pipelined(self.read_scope(tx), require_transaction));
        let (before, (after, ())) = pipelined(self.read_scope(tx), reserve).await?;
        Ok(Departure::between(before, after))
    }

    async fn read_scope(&self, tx: &Client) -> Result<Scope> {
        Scope::read(tx).await.map_err(|error| self.server.explain(error))
    }

    /// Runs the user's statements, and pipelines `following` behind the last one.
    async fn run_statements_then<T>(
        &self,
        tx: &Client,
        statements: &[Statement],
        following: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let (earlier, last) = statements.split_at(statements.len().saturating_sub(1));
        self.run_statements(tx, earlier).await?;
        let ((), followed) = pipelined(self.run_statements(tx, last), following).await?;
        Ok(followed)
    }

    /// Runs the user's statements, and checks that each affects as many rows as the user expects.
    async fn run_statements(&self, tx: &Client, statements: &[Statement]) -> Result<()> {
        for statement in statements {
            // The server infers the type of an `UNKNOWN` parameter from the statement.
            let params: Vec<_> =
                statement.params.iter().map(|param| (param as &(dyn ToSql + Sync), Type::UNKNOWN)).collect();
            let count =
                tx.execute_typed(&statement.sql, &params).await.map_err(|error| self.explain_work(statement, error))?;

            if let Some(expected) = statement.rows
                && count != expected
            {
                let message = format!("{:?} affected {count} rows instead of {expected}", statement.sql);
                return Err(Error::new(ErrorKind::Unsupported, message));
            }
        }
        Ok(())
    }

    /// Builds the error for one of the user's statements. For a missing table or privilege, `PostgresServer::explain`
    /// would give misleading advice, because it assumes that the statement is about tenure's own tables.
    fn explain_work(&self, statement: &Statement, error: tokio_postgres::Error) -> Error {
        if lacks_parameters(&error) {
            return invalid(format!("{:?} needs more parameters than its {}", statement.sql, statement.params.len()));
        }
        // Class 42 covers syntax, name and permission errors.
        let Some(answer) = error.as_db_error().filter(|answer| answer.code().code().starts_with("42")) else {
            return self.server.explain(error);
        };

        let advice = if *answer.code() == SqlState::INSUFFICIENT_PRIVILEGE {
            "Run it as a user who has the privilege or policy that it needs"
        } else {
            "Compare the statement with the tables, and check the search path"
        };
        let message = format!(
            "{} refused a statement of the work ({} {}). {advice}",
            self.server.location(),
            answer.code().code(),
            answer.message()
        );
        Error::new(self.server.explain(error).kind(), message)
    }

    /// Returns this participant with the search path that its URL gave the prepare.
    ///
    /// A record without a `search_path` setting was written by a client that replaced `"$user"` with the URL's user, so
    /// its work must be settled with the same substitution.
    fn as_at_prepare(&self, site: &Site) -> Self {
        match site.search_path {
            Some(_) => self.clone(),
            None => Self { server: self.server.with_path_of_old_versions(), ..self.clone() },
        }
    }

    /// Runs a commit or rollback step. In both cases, `End::Commit` commits the step's own SQL transaction.
    async fn settle(&self, origin: Origin<'_>, branch: &Branch, decision: Decision) -> Result<Ack> {
        let enter_schemas = async |tx: &Client| self.enter_schemas(tx, origin, branch).await;
        let step = async |tx: &Client, role_change: RoleChange| {
            let find_share = self.find_share(tx, branch);
            let (newest_fence, share) = self.lock_fence_row(tx, &branch.lock, Fence::NONE, find_share).await?;

            let Some((state, work)) = share else {
                return self.settle_without_share(tx, origin, branch, decision, newest_fence).await;
            };

            let (new_state, statements) = match (state, decision) {
                (ShareState::Staged, Decision::Commit) => (NewState::Committed, &work.commit),
                (ShareState::Staged, Decision::RollBack) => (NewState::RolledBack, &work.rollback),
                (ShareState::Committed, Decision::RollBack) => {
                    return Ok(cannot_follow_decision(HeuristicAction::Commit));
                }
                (ShareState::RolledBack, Decision::Commit) => {
                    return Ok(cannot_follow_decision(HeuristicAction::RollBack));
                }
                // A retry of a step that already succeeded.
                (ShareState::Committed, Decision::Commit) | (ShareState::RolledBack, Decision::RollBack) => {
                    return Ok(End::Commit(Ack::Done));
                }
            };
            if let Origin::Unknown = origin {
                // Called only for its error: it fails if the statements could refer to another tenant's tables.
                self.schemas_of_work(tx, branch, statements).await?;
            }

            let run_work = async {
                match role_change {
                    RoleChange::Safe => self.run_statements(tx, statements).await,
                    RoleChange::Unsafe => self.run_without_role_change(tx, origin, branch, statements).await,
                }
            };
            // Our own statement comes first, because the work may change the role or the search path.
            pipelined(self.put_share(tx, branch, new_state), run_work).await?;
            Ok(End::Commit(Ack::Done))
        };
        self.server.transact_opening_with(enter_schemas, step).await
    }

    async fn settle_without_share(
        &self,
        tx: &Client,
        origin: Origin<'_>,
        branch: &Branch,
        decision: Decision,
        newest_fence: Fence,
    ) -> Result<End<Ack>> {
        let tables = self.share_tables(tx).await?;
        self.check_no_share_is_hidden(tx, &tables, origin, branch).await?;
        let table_with_policies = tables.iter().find(|table| table.is_on_path && table.has_row_security);

        if decision == Decision::Commit {
            return match table_with_policies {
                Some(table) => Err(self.unconfirmed_loss(branch, table)),
                None => Ok(cannot_follow_decision(HeuristicAction::Lose)),
            };
        }

        // The prepare may still arrive, so leave a tombstone unless a newer fencing token would reject it anyway. Under
        // row-level security, always write one: if a policy is hiding a staged share, the write conflicts with that row
        // and fails, so we don't acknowledge a rollback that never ran.
        if newest_fence <= branch.fence || table_with_policies.is_some() {
            self.put_share(tx, branch, NewState::RolledBack).await?;
        }
        Ok(End::Commit(Ack::Done))
    }
}

/// Sends the statements of `second` without waiting for the replies to `first`.
///
/// A statement is sent when its future is first polled. `first` must therefore send all of its statements before it
/// awaits a reply, or those of `second` would overtake them. If both fail, this returns the error from `first`, because
/// that one aborted the transaction and caused the other.
async fn pipelined<A, B>(
    first: impl Future<Output = Result<A>>,
    second: impl Future<Output = Result<B>>,
) -> Result<(A, B)> {
    let (first, second) = join(first, second).await;
    Ok((first?, second?))
}

/// Whether a statement was given too few parameters. Postgres reports that with the same SQLSTATE that a pooler uses
/// for a lost server connection, so it would otherwise be mistaken for a transient error and retried.
fn lacks_parameters(error: &tokio_postgres::Error) -> bool {
    error.as_db_error().is_some_and(|error| {
        *error.code() == SqlState::PROTOCOL_VIOLATION && error.routine() == Some("exec_bind_message")
    })
}

/// Ends a step without changes, and reports a heuristic decision: what actually happened to the work.
fn cannot_follow_decision(what_happened: HeuristicAction) -> End<Ack> {
    End::RollBack(Ack::Heuristic(what_happened))
}

fn transaction_id_of_row(row: &Row) -> Result<TransactionId> {
    row.get::<_, &str>("id").parse()
}

fn fence_of_row(row: &Row) -> Fence {
    Fence::new(row.get::<_, i64>("fence") as u64)
}

fn state_of_row(row: &Row) -> ShareState {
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
        let raise = async |tx: &Client| self.lock_fence_row(tx, lock, fence, async { Ok(()) }).await;
        self.server.transact_opening_with(raise, async |_, _| Ok(End::Commit(()))).await
    }

    async fn prepare(&self, branch: &Branch, work: &[u8]) -> Result<Vote> {
        let read = async |tx: &Client| self.read_for_prepare(tx, branch).await;
        let stage = async |tx: &Client, found: BeforePrepare| self.check_and_stage(tx, branch, work, found).await;
        self.server.transact_opening_with(read, stage).await
    }

    async fn commit(&self, branch: &Branch) -> Result<Ack> {
        self.settle(Origin::Here, branch, Decision::Commit).await
    }

    async fn rollback(&self, branch: &Branch) -> Result<Ack> {
        self.settle(Origin::Here, branch, Decision::RollBack).await
    }

    async fn site(&self) -> Result<Site> {
        let path = SearchPath::of(&self.server).await?;
        let hosts = match self.server.addresses().as_slice() {
            [_] => Vec::new(),
            several => several.iter().map(|&(name, port)| (name.to_owned(), port)).collect(),
        };
        Ok(Site { schemas: Some(path.schemas), search_path: Some(path.setting), hosts })
    }

    async fn settle_at(&self, site: &Site, branch: &Branch, decision: Decision) -> Result<Ack> {
        self.as_at_prepare(site).settle(Origin::of(site), branch, decision).await
    }

    async fn forget(&self, branch: &Branch) -> Result<()> {
        // Deletes the rows of locks that have been unused for a week and have only finished shares. Those rows are only
        // there to reject a late prepare, and we assume that no message is delayed for that long.
        const DELETE_UNUSED_LOCKS: &str = "WITH gone AS (DELETE FROM tenure_share_fence AS f WHERE participant = $1
                AND used < now() - interval '7 days' AND NOT EXISTS (SELECT FROM tenure_share AS s
                    WHERE s.participant = f.participant AND s.lock = f.lock AND s.finished IS NULL)
                RETURNING lock)
            DELETE FROM tenure_share WHERE participant = $1 AND lock IN (SELECT lock FROM gone)";
        // A settled share is only kept to reject a late prepare. If the lock has a newer token by now, that prepare is
        // rejected as stale anyway, so the share can be deleted immediately.
        const DELETE_IF_OLDER: &str =
            "DELETE FROM tenure_share WHERE participant = $1 AND id = $2 AND state <> 'staged'
            AND fence < (SELECT fence FROM tenure_share_fence WHERE participant = $1 AND lock = $3) RETURNING 1";
        // Otherwise, mark the share as finished, so that a later hold's prepare deletes it.
        const MARK_FINISHED: &str = "UPDATE tenure_share SET finished = now() WHERE participant = $1 AND id = $2 AND state <> 'staged' RETURNING 1";

        let finish = async |tx: &Client| {
            let id = branch.id.to_string();
            let params: &Params<'_> = &[(&self.name, Type::TEXT), (&id, Type::TEXT), (&branch.lock, Type::TEXT)];
            let delete = requiring_mark(DELETE_IF_OLDER);
            let mark = requiring_mark(MARK_FINISHED);
            let writes = pipelined(self.execute(tx, &delete, params), self.execute(tx, &mark, &params[..2]));
            self.lock_fence_row(tx, &branch.lock, Fence::NONE, writes).await
        };
        self.server.transact_opening_with(finish, async |_, _| Ok(End::Commit(()))).await?;

        let earlier_calls = self.forget_calls.fetch_add(1, Ordering::Relaxed);
        if earlier_calls.is_multiple_of(SWEEP_EVERY) {
            let sweep = async |tx: &Client| {
                let deleted = tx.execute_typed(DELETE_UNUSED_LOCKS, &[(&self.name, Type::TEXT)]).await;
                deleted.map(End::Commit).map_err(|error| self.server.explain(error))
            };
            // The share has already been forgotten, and a later sweep deletes whatever this one misses.
            let _ = self.server.transact(sweep).await;
        }
        Ok(())
    }

    async fn list(&self, lock: Option<&str>) -> Result<Vec<Share>> {
        // The outer join returns a row even if there are no shares, so we always get `has_row_security` without a
        // second round trip. That row's other columns are NULL.
        let list = format!(
            "SELECT has_row_security, id, lock, fence, state FROM (SELECT {HAS_ROW_SECURITY}) flag
            LEFT JOIN tenure_share ON participant = $1 AND finished IS NULL AND lock = COALESCE($2, lock)
            ORDER BY fence, id"
        );
        let rows = self.server.read(&list, &[(&self.name, Type::TEXT), (&lock, Type::TEXT)]).await?;
        if rows[0].get("has_row_security") {
            self.server.require_policies("tenure_share", &["SELECT"]).await?;
        }

        let mut shares = Vec::new();
        for row in rows.iter().filter(|row| row.get::<_, Option<&str>>("id").is_some()) {
            let branch = Branch { id: transaction_id_of_row(row)?, lock: row.get("lock"), fence: fence_of_row(row) };
            shares.push(Share { branch, state: state_of_row(row) });
        }
        Ok(shares)
    }
}
