//! The pool of connections that this crate opens itself. It is small, and statements share its connections.
//!
//! `state.rs` makes all the decisions; this file feeds it events and executes its actions. There is one task per
//! connection, one per statement, and one for the timer.
//!
//! Only a *direct* connection, which has a backend of its own, gets named statements, session settings or pipelined
//! statements. Behind a pooler, another process could run a statement that we prepared, in place of its own.

use std::collections::BTreeMap;
use std::error::Error as _;
use std::future::pending;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join;
use tokio::sync::{Notify, oneshot, watch};
use tokio::task::JoinHandle;
use tokio_postgres::SimpleQueryMessage;

use self::state::{Action, Condition, ConnectionId, Limits, Refusal, State, Ticket};
pub(crate) use self::state::{ROW_WAIT, SUSPECT_AFTER, StatementClass};
use super::batch::{NOTE_WAIT, Tables};
use super::cancel::Canceller;
use super::dial::Connector;
use super::login_errors::is_pooler_full;
use super::session::Session;
use super::standby::{check_stuck_commits, unconfirmed};
use super::user_connection::{PostgresError, first_column, first_column_of_batch, typed};
use crate::base::env::{Env, Executor, Moment};
use crate::base::error::{Cause, Error, ErrorKind, Result};
use crate::base::health::Health;
use crate::base::process::Process;
use crate::base::sync::Mutex;
use crate::store::builtin::postgres::errors::explain;
use crate::store::builtin::postgres::sqlstate;
use crate::store::builtin::postgres::url::Options;
use crate::store::shared::net::server::KnownServer;

mod state;

const DEFAULT_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a cancel request may take, including the wait for the server to close its connection.
const CANCEL_TIMEOUT: Duration = Duration::from_millis(2_500);
/// How long a graceful close may take.
const CLOSE_TIMEOUT: Duration = SUSPECT_AFTER;

pub(crate) type Rows = Result<Vec<String>, PostgresError>;

pub(crate) struct Pool {
    pub(crate) connector: Arc<Connector>,
    process: Process,
    /// A `SELECT` that configures a new session, or empty. It never runs behind a pooler, which would leak the
    /// settings to other clients.
    settings: String,
    /// Tracks the server's response times.
    health: Health,
    /// Has one receiver for each cancel request in flight.
    cancellations: watch::Sender<()>,
    /// A connection was closed without cancelling its statement, so its backend may still be there.
    may_have_left_backend: Arc<AtomicBool>,
    shared: Mutex<Shared>,
}

/// The state machine, and the resources behind its ids and tickets.
struct Shared {
    state: State,
    connections: BTreeMap<ConnectionId, Connection>,
    waiters: BTreeMap<Ticket, oneshot::Sender<Result<Grant>>>,
    timer: Option<Timer>,
}

/// Dropping this closes the connection, or cancels the attempt to open it.
struct Connection {
    /// `None` while connecting, and while the connection is lent out.
    session: Option<Arc<Session>>,
    /// Asks the connection's task to cancel its statement.
    cancel: oneshot::Sender<Cancellation>,
}

/// Lives as long as a cancel request is in flight.
type Cancellation = watch::Receiver<()>;

/// Dropping this stops the timer task.
struct Timer {
    due: Moment,
    _stop: oneshot::Sender<()>,
}

struct Grant {
    id: ConnectionId,
    session: Arc<Session>,
    /// There's no pooler, which would leak prepared statements to other clients.
    is_direct: bool,
}

/// Releases a ticket when it is dropped.
struct TicketGuard {
    pool: Arc<Pool>,
    ticket: Ticket,
}

/// A statement's use of a connection. The grant is dropped first, because the next user may need exclusive access.
struct InUse {
    grant: Grant,
    guard: TicketGuard,
}

/// A permit to send a statement on a connection.
pub(crate) struct Reserved(Arc<InUse>);

/// A connection for the caller's exclusive use. It's closed unless the caller [gives it back](Self::give_back).
pub(crate) struct Lent {
    pub(crate) session: Session,
    id: ConnectionId,
    guard: TicketGuard,
}

impl Pool {
    pub(crate) fn new(options: Options, settings: String) -> Arc<Self> {
        let connector = Connector::new(options);
        let state = State::new(Limits {
            size: connector.options.pool_size,
            idle_timeout: connector.options.idle_timeout.unwrap_or(DEFAULT_IDLE_TIMEOUT),
            stuck_timeout: connector.time_limit(),
        });

        let shared = Shared { state, connections: BTreeMap::new(), waiters: BTreeMap::new(), timer: None };
        Arc::new(Self {
            connector,
            process: Process::current(),
            settings,
            health: Health::default(),
            cancellations: watch::Sender::new(()),
            may_have_left_backend: Arc::default(),
            shared: Mutex::new(shared),
        })
    }

    pub(crate) fn location(&self) -> &str {
        &self.connector.options.location
    }

    pub(crate) fn has_settings(&self) -> bool {
        !self.settings.is_empty()
    }

    /// From now on, a connection counts as direct if it passes its [check](super::pooler).
    pub(crate) fn allow_direct(&self) {
        self.shared.lock().state.allow_direct();
    }

    /// Sets whether idle connections stay open. If not, a connection only stays open while a caller needs it.
    pub(crate) fn keep_idle(self: &Arc<Self>, keeps_idle: bool) {
        self.report_and_act(|shared, now| shared.state.keep_idle(keeps_idle, now));
        if !keeps_idle {
            // Cancel any connection attempt that timed out and is still running in the background.
            for host in &self.connector.options.hosts {
                KnownServer::find_or_create(&host.location).late_answer_waiter.give_up();
            }
        }
    }

    /// Gives in-flight cancel requests a moment to finish, because exiting would drop them.
    pub(crate) async fn finish_cancellations(&self) {
        if !self.cancellations.is_closed() {
            Env::system().timeout(CLOSE_TIMEOUT, self.cancellations.closed()).await;
        }
    }

    pub(crate) async fn reserve(self: &Arc<Self>, class: StatementClass) -> Result<Reserved> {
        Ok(Reserved(Arc::new(self.wait_for_connection(class).await?)))
    }

    /// Waits for a connection for the caller's exclusive use. The pool must not [allow](Self::allow_direct) direct
    /// connections.
    pub(crate) async fn lend(self: &Arc<Self>) -> Result<Lent> {
        // A pool that lends connections renews no locks, so the caller may use the one reserved for renewals.
        let class = StatementClass { is_renewal: true, ..StatementClass::SLOW };
        let InUse { grant, guard } = self.wait_for_connection(class).await?;

        self.report_and_act(|shared, _| {
            shared.state.lend(guard.ticket);
            // The grant must have the only reference to the session.
            shared.set_session(grant.id, None);
        });
        let session = Arc::into_inner(grant.session).expect("only direct connections are shared");
        Ok(Lent { session, id: grant.id, guard })
    }

    /// Queues a statement, and waits until the state grants it a connection or fails it.
    async fn wait_for_connection(self: &Arc<Self>, class: StatementClass) -> Result<InUse> {
        self.process.check_not_forked()?;

        let (sender, receiver) = oneshot::channel();
        let ticket = self.report_and_act(|shared, now| {
            let slowest_answer = self.health.slowest_recent_answer(now);
            let ticket = shared.state.reserve(class, slowest_answer, now);
            shared.waiters.insert(ticket, sender);
            ticket
        });
        // If the caller stops waiting, this guard takes the ticket out of the queue.
        let guard = TicketGuard { pool: self.clone(), ticket };

        // The pool drops the sender if the connection closed before it could be granted.
        let Ok(answer) = receiver.await else { return Err(self.unavailable("has lost a connection. Try again")) };
        let grant = answer?;
        Ok(InUse { grant, guard })
    }

    /// Applies `event` to the state under the mutex, executes the resulting actions, and sets the timer for the next
    /// deadline.
    fn report_and_act<T>(self: &Arc<Self>, event: impl FnOnce(&mut Shared, Moment) -> T) -> T {
        let mut shared = self.shared.lock();
        let now = Env::system().now();
        let result = event(&mut shared, now);

        while let Some(action) = shared.state.next_action() {
            self.carry_out(action, &mut shared, now);
        }

        if let Some(due) = shared.state.next_wake(now) {
            // A timer that fires too early does no harm: it calls this function, which sets the next timer.
            let is_timer_in_time = shared.timer.as_ref().is_some_and(|timer| timer.due <= due);
            if !is_timer_in_time {
                shared.timer = Some(self.start_timer(due));
            }
        }
        result
    }

    fn carry_out(self: &Arc<Self>, action: Action, shared: &mut Shared, now: Moment) {
        match action {
            Action::Connect(id) => {
                let (cancel, order_to_end) = oneshot::channel();
                let opening = open(self.connector.clone(), self.settings.clone(), self.may_have_left_backend.clone());
                let has_started = Executor::OwnThread
                    .spawn(run_connection(Arc::downgrade(self), id, opening, order_to_end))
                    .is_some();
                if has_started {
                    shared.connections.insert(id, Connection { session: None, cancel });
                } else {
                    let why = "cannot be reached, because tenure's thread cannot start. Raise the limits on threads and open files";
                    let is_server_full = false;
                    shared.state.failed(id, Refusal { error: self.unavailable(why), is_full: is_server_full }, now);
                }
            }
            Action::Close(id) => {
                shared.connections.remove(&id);
            }
            Action::Cancel(id) => {
                if let Some(connection) = shared.connections.remove(&id) {
                    let _ = connection.cancel.send(self.cancellations.subscribe());
                }
            }
            Action::Grant { ticket, connection: id } => {
                let session = shared.connections.get(&id).and_then(|connection| connection.session.clone());
                // If the connection has closed in the meantime, dropping the sender notifies the caller.
                let waiter = shared.waiters.remove(&ticket);
                if let Some(waiter) = waiter
                    && let Some(session) = session
                {
                    let _ = waiter.send(Ok(Grant { id, session, is_direct: shared.state.is_direct(id) }));
                }
            }
            Action::Fail { ticket, error } => shared.fail(ticket, error),
            Action::TimeOut(ticket) => shared.fail(ticket, no_reply_error(&self.connector)),
        }
    }

    /// Spawns a task that advances the state at `due`. Dropping the [`Timer`] stops it.
    fn start_timer(self: &Arc<Self>, due: Moment) -> Timer {
        let (stop, stopped) = oneshot::channel();
        let pool = Arc::downgrade(self);
        Executor::OwnThread.spawn(async move {
            let env = Env::system();
            let was_stopped = env.timeout(due - env.now(), stopped).await.is_some();
            if !was_stopped {
                report_if_alive(&pool, |shared, now| {
                    shared.timer = None;
                    shared.state.advance(now);
                });
            }
        });
        Timer { due, _stop: stop }
    }

    fn unavailable(&self, what: &str) -> Error {
        Error::new(ErrorKind::Unavailable, format!("{} {what}", self.location()))
    }
}

impl Shared {
    fn set_session(&mut self, id: ConnectionId, session: Option<Session>) {
        if let Some(connection) = self.connections.get_mut(&id) {
            connection.session = session.map(Arc::new);
        }
    }

    fn fail(&mut self, ticket: Ticket, error: Error) {
        if let Some(waiter) = self.waiters.remove(&ticket) {
            let _ = waiter.send(Err(error));
        }
    }
}

impl Drop for TicketGuard {
    fn drop(&mut self) {
        self.pool.report_and_act(|shared, now| {
            shared.waiters.remove(&self.ticket);
            shared.state.release(self.ticket, now);
        });
    }
}

impl Lent {
    pub(crate) fn give_back(self) {
        let Self { session, id, guard } = self;
        guard.pool.report_and_act(|shared, now| {
            shared.set_session(id, Some(session));
            shared.state.answered(guard.ticket, Condition::Usable, now);
        });
    }
}

impl Reserved {
    pub(crate) fn may_be_pooler(&self) -> bool {
        self.0.grant.session.pooler_check.may_be_pooler()
    }

    /// Runs a statement whose parameters and result are text.
    ///
    /// The statement runs in a task that keeps the connection reserved until the reply arrives, even if the caller is
    /// gone. That way a hung connection still counts, and the pool doesn't keep opening new ones.
    pub(crate) async fn query(&self, statement: &str, parameters: &[&str], tables: Tables) -> Rows {
        let (mut reply_to, reply) = oneshot::channel();
        let in_use = self.0.clone();
        let statement = statement.to_owned();
        let parameters: Vec<String> = parameters.iter().map(ToString::to_string).collect();

        Executor::OwnThread.spawn(async move {
            let mut run = pin!(in_use.run(&statement, &parameters, tables));
            tokio::select! {
                biased;
                rows = &mut run => {
                    let _ = reply_to.send(rows);
                    return;
                }
                () = reply_to.closed() => {}
            }

            // The statement is still in flight. The pool may now cancel it, and this task waits for it to finish.
            let TicketGuard { pool, ticket } = &in_use.guard;
            pool.report_and_act(|shared, now| shared.state.abandon(*ticket, now));
            let _ = run.await;
        });

        reply.await.unwrap_or_else(|_| Err(PostgresError::NoReply("the task that sent it panicked".into())))
    }
}

impl InUse {
    /// Runs a statement, and reports to the pool how long it took and whether the connection is still usable.
    ///
    /// It also fails after an unconfirmed commit.
    async fn run(&self, statement: &str, parameters: &[String], tables: Tables) -> Rows {
        let session = &self.grant.session;
        let TicketGuard { pool, ticket } = &self.guard;
        let parameters: Vec<&str> = parameters.iter().map(String::as_str).collect();

        let unconfirmed_commits_before = session.unconfirmed_commits();
        let sent_at = Env::system().now();
        let rows = self.send(statement, &parameters, tables).await;
        if rows.is_ok() {
            let now = Env::system().now();
            pool.health.record_latency(now - sent_at, now);
        }

        let condition = match &rows {
            Ok(_) => Condition::Usable,
            Err(PostgresError::Refused { code, .. }) => self.recover_from_refusal(code).await,
            // The connection may still be busy with the statement.
            Err(PostgresError::NotSent(_) | PostgresError::NoReply(_)) => Condition::Broken,
        };
        pool.report_and_act(|shared, now| shared.state.answered(*ticket, condition, now));

        // The warning about an unconfirmed commit does not say which statement it is about, so it may be ours.
        if session.unconfirmed_commits() != unconfirmed_commits_before {
            return Err(PostgresError::NoReply(unconfirmed(pool.location()).into()));
        }
        rows
    }

    /// Sends the statement with a server-side lock timeout. Behind a pooler, nothing else would end a wait for a lock.
    async fn send(&self, statement: &str, parameters: &[&str], tables: Tables) -> Rows {
        let Grant { session, is_direct, .. } = &self.grant;
        let rows = match tables {
            Tables::None if *is_direct => session.query_prepared(statement, parameters).await,
            // A prepared statement would keep scanning a table that has grown since it was planned.
            Tables::Locks if *is_direct => session.query_unprepared(statement, parameters).await,
            // Behind a pooler, other programs use the session too. `query_prepared` would leave a prepared statement in
            // it, and `query_unprepared` a setting.
            Tables::None => session.client.query_typed(statement, &typed(parameters)).await,
            Tables::Locks => session.query_with_lock_timeout(ROW_WAIT, statement, parameters).await,
            Tables::Notes => session.query_with_lock_timeout(NOTE_WAIT, statement, parameters).await,
            Tables::NotesInBatch => return first_column_of_batch(session.client.simple_query(statement).await),
        };
        first_column(rows)
    }

    /// Fixes the cause of an error in the session if possible, and returns whether the connection is still usable.
    async fn recover_from_refusal(&self, code: &str) -> Condition {
        match code {
            // Another transaction changed the row. That's only an error at isolation levels stricter than READ
            // COMMITTED, so lower the level. Only a direct connection may do that, because a pooler would leak the setting to
            // other clients.
            sqlstate::SERIALIZATION_FAILURE if self.grant.is_direct => {
                let client = &self.grant.session.client;
                match client.batch_execute("SET default_transaction_isolation = 'read committed'").await {
                    Ok(()) => Condition::Usable,
                    Err(_) => Condition::Broken,
                }
            }
            // The server has become a replica. A new connection may reach the primary.
            sqlstate::READ_ONLY_TRANSACTION => Condition::Broken,
            // The session's plans are for a table that was replaced. A new connection makes new plans.
            sqlstate::DATATYPE_MISMATCH => Condition::Broken,
            _ if sqlstate::is_away(code) => Condition::Broken,
            _ => Condition::Usable,
        }
    }
}

/// The task that drives a socket. It's aborted on drop, because it would wait forever for a lost reply.
struct SocketTask {
    task: JoinHandle<()>,
}

impl Drop for SocketTask {
    fn drop(&mut self) {
        self.task.abort();
    }
}

struct Opened {
    session: Session,
    socket: SocketTask,
}

/// Runs one connection from open to close, and reports both events and its check for a pooler to the pool.
///
/// The pool closes it through `order_to_end`: by sending a value if the statement must be cancelled first, and
/// otherwise by dropping the sender.
async fn run_connection(
    pool: Weak<Pool>,
    id: ConnectionId,
    opening: impl Future<Output = Result<Opened>>,
    mut order_to_end: oneshot::Receiver<Cancellation>,
) {
    let result_or_panic = tokio::select! {
        biased;
        // The pool abandoned this connection attempt.
        _ = &mut order_to_end => return,
        caught = AssertUnwindSafe(opening).catch_unwind() => caught,
    };
    let result = match result_or_panic {
        Ok(result) => result,
        Err(_panic) => Err(Error::new(ErrorKind::Unavailable, "the task that was connecting panicked. Try again")),
    };
    let Opened { session, mut socket } = match result {
        Ok(opened) => opened,
        Err(error) => {
            report_if_alive(&pool, |shared, now| {
                shared.connections.remove(&id);
                shared.state.failed(id, Refusal { is_full: is_full(&error), error }, now);
            });
            return;
        }
    };

    let canceller = session.canceller.clone();
    let pooler_check = session.pooler_check.clone();
    report_if_alive(&pool, |shared, now| {
        shared.set_session(id, Some(session));
        shared.state.opened(id, now);
    });
    let report_end = || {
        report_if_alive(&pool, |shared, now| {
            shared.connections.remove(&id);
            shared.state.ended(id, now);
        });
    };

    let report_check = async {
        let has_own_backend = pooler_check.has_own_backend().await;
        report_if_alive(&pool, |shared, _| shared.state.checked(id, has_own_backend));
        pending::<!>().await
    };

    tokio::select! {
        _ = report_check => {}
        _ = &mut socket.task => {}
        order = order_to_end => match order {
            // A cancel request that a stalled server leaves unanswered can crash PgBouncer 1.18. So we only close the
            // connection. The statement's `lock_timeout` ends it, unless it's waiting for a standby.
            Ok(_cancellation) if pooler_check.may_be_pooler() => {
                if let Some(pool) = pool.upgrade() {
                    pool.may_have_left_backend.store(true, Relaxed);
                }
            }
            Ok(_cancellation) => return cancel_statement(canceller, report_end).await,
            Err(_) => {
                let _ = Env::system().timeout(CLOSE_TIMEOUT, &mut socket.task).await;
            }
        },
    }

    drop(socket);
    report_end();
}

/// Calls `report_end` as soon as the request is sent or has failed. A frozen server never closes the request's
/// connection, and the pool must not wait for that before it opens the replacement that a renewal needs.
async fn cancel_statement(canceller: Canceller, report_end: impl FnOnce()) {
    let sent = Arc::new(Notify::new());
    let cancel = async {
        Env::system().timeout(CANCEL_TIMEOUT, canceller.cancel(sent.clone())).await;
        sent.notify_one();
    };
    let report = async {
        sent.notified().await;
        report_end();
    };
    join(cancel, report).await;
}

/// Opens a connection, and runs the SQL in `settings` on it. Fails if too many backends were left behind.
async fn open(connector: Arc<Connector>, settings: String, may_have_left_backend: Arc<AtomicBool>) -> Result<Opened> {
    let mut session = connector.connect().await?;
    // A pooler may forward other clients' notifications. Nothing reads them, so close the queue before they pile up.
    session.notifications.close();
    // The pool takes over the socket's task in order to watch and abort it.
    let task = session.task.take().expect("this runs on tenure's thread, so the task has started");
    let mut opened = Opened { session, socket: SocketTask { task } };
    let needs_check = may_have_left_backend.load(Relaxed);
    let settings = if settings.is_empty() { None } else { opened.session.pooler_check.only_on_own_backend(&settings) };
    if settings.is_none() && !needs_check {
        return Ok(opened);
    }

    let location = connector.options.location.clone();
    let pool_size = connector.options.pool_size;
    let prepare = async move {
        let client = &opened.session.client;
        if needs_check && check_stuck_commits(client, pool_size, &location).await? == 0 {
            may_have_left_backend.store(false, Relaxed);
        }
        if let Some(settings) = settings {
            let reply = client.simple_query(&settings).await.map_err(|error| explain(&location, error))?;
            // Pgpool-II can pass the check for a pooler on one of its servers, and run this on another.
            opened.session.has_settings = reply.iter().any(|message| matches!(message, SimpleQueryMessage::Row(_)));
        }
        Ok(opened)
    };
    connector.check_in_time(prepare).await
}

/// Calls [`Pool::report_and_act`] if the pool still exists. Used by tasks, which must not keep the pool alive.
fn report_if_alive(pool: &Weak<Pool>, event: impl FnOnce(&mut Shared, Moment)) {
    if let Some(pool) = pool.upgrade() {
        pool.report_and_act(event);
    }
}

fn no_reply_error(connector: &Connector) -> Error {
    let message = format!(
        "{} has not replied on its open connections for {:?}",
        connector.options.location,
        connector.time_limit()
    );
    Error::new(ErrorKind::Unavailable, message).with_cause(Cause::Silent)
}

/// Whether the server or a pooler is at its connection limit.
fn is_full(error: &Error) -> bool {
    let failure = error.source().and_then(|source| source.downcast_ref::<tokio_postgres::Error>());
    let Some(answer) = failure.and_then(tokio_postgres::Error::as_db_error) else { return false };
    answer.code().code() == sqlstate::TOO_MANY_CONNECTIONS || is_pooler_full(answer.message())
}
