//! The connections that this crate opens itself. There are few, and statements share them.
//!
//! `state.rs` makes all decisions. This file reports the events to it, and carries out its actions. Each connection has a task, each
//! statement has one, and one more is the timer.

use std::collections::BTreeMap;
use std::error::Error as _;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::FutureExt;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio_postgres::error::SqlState;

use self::state::{Action, Condition, ConnectionId, Limits, Refusal, State, Ticket};
pub(crate) use self::state::{Class, ROW_WAIT, SUSPECT};
use super::dial::{Connector, Session};
use super::standby::unconfirmed;
use super::user_connection::{PostgresError, first_column, typed};
use crate::base::env::{Env, Executor, Moment};
use crate::base::error::{Cause, Error, ErrorKind, Result};
use crate::base::health::Health;
use crate::base::process::Process;
use crate::base::sync::{Mutex, MutexGuard};
use crate::store::builtin::postgres::errors::{explain, is_away};
use crate::store::builtin::postgres::url::Options;
use crate::store::shared::net::server::KnownServer;

mod state;

/// How long the request that cancels a statement may take.
const CANCEL_TIMEOUT: Duration = Duration::from_millis(2_500);

pub(crate) type Rows = Result<Vec<String>, PostgresError>;

pub(crate) struct Pool {
    pub(crate) connector: Arc<Connector>,
    process: Process,
    /// SQL that sets the options of a new session. Empty if a connection pooler may be in between: other programs would get them too.
    settings: String,
    health: Health,
    shared: Mutex<Shared>,
}

/// The state, and the things that its ids and tickets stand for.
struct Shared {
    state: State,
    connections: BTreeMap<ConnectionId, Connection>,
    waiters: BTreeMap<Ticket, oneshot::Sender<Result<Grant>>>,
    timer: Option<Timer>,
}

/// Dropping this closes the connection, or ends the attempt to open it.
struct Connection {
    /// `None` while it is being opened, and while it is lent.
    session: Option<Arc<Session>>,
    /// Asks the task of the connection to cancel its statement.
    cancel: oneshot::Sender<()>,
}

/// Dropping this ends the task of the timer.
struct Timer {
    due: Moment,
    _stop: oneshot::Sender<()>,
}

struct Grant {
    id: ConnectionId,
    session: Arc<Session>,
    /// No connection pooler is between us and the server. It would give prepared statements to other programs.
    is_direct: bool,
}

/// Releases a ticket when it is dropped.
struct TicketGuard {
    pool: Arc<Pool>,
    ticket: Ticket,
}

/// A statement's use of a connection. The grant is dropped first, because the next user may need the session for itself.
struct InUse {
    grant: Grant,
    guard: TicketGuard,
}

/// The right to send a statement on a connection.
pub(crate) struct Reserved(Arc<InUse>);

/// A connection that the caller has for itself. It closes unless the caller [gives it back](Self::give_back).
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
            idle_timeout: connector.options.idle_timeout,
            stuck_timeout: connector.limit(),
        });
        let shared = Shared { state, connections: BTreeMap::new(), waiters: BTreeMap::new(), timer: None };
        Arc::new(Self {
            connector,
            process: Process::default(),
            settings,
            health: Health::default(),
            shared: Mutex::new(shared),
        })
    }

    pub(crate) fn location(&self) -> &str {
        &self.connector.options.location
    }

    pub(crate) fn set_direct(&self) {
        self.lock().state.set_direct();
    }

    /// Without `keeps_idle`, a connection only stays open while a caller needs it.
    pub(crate) fn keep_idle(self: &Arc<Self>, keeps_idle: bool) {
        self.report(|shared, now| shared.state.keep_idle(keeps_idle, now));
        if !keeps_idle {
            for host in &self.connector.options.hosts {
                KnownServer::named(&host.location).straggler.give_up();
            }
        }
    }

    /// Waits for a connection on which a statement can be sent.
    pub(crate) async fn reserve(self: &Arc<Self>, class: Class) -> Result<Reserved> {
        Ok(Reserved(Arc::new(self.wait(class).await?)))
    }

    /// Waits for a connection that the caller can use as it likes. The pool must not be [direct](Self::set_direct).
    pub(crate) async fn lend(self: &Arc<Self>) -> Result<Lent> {
        // Such a pool serves no holds, so it need not keep a place for renewals.
        let InUse { grant, guard } = self.wait(Class { is_renewal: true, may_wait: true }).await?;
        self.report(|shared, _| {
            shared.state.lend(guard.ticket);
            shared.set_session(grant.id, None);
        });
        let session = Arc::into_inner(grant.session).expect("only a direct pool shares its connections");
        Ok(Lent { session, id: grant.id, guard })
    }

    async fn wait(self: &Arc<Self>, class: Class) -> Result<InUse> {
        self.process.check()?;
        let (sender, receiver) = oneshot::channel();
        let ticket = self.report(|shared, now| {
            let ticket = shared.state.reserve(class, self.health.slowest(now), now);
            shared.waiters.insert(ticket, sender);
            ticket
        });
        let guard = TicketGuard { pool: self.clone(), ticket };
        let grant = receiver.await.unwrap_or_else(|_| Err(self.unavailable("has lost a connection. Try again")))?;
        Ok(InUse { grant, guard })
    }

    /// Reports an event to the state, and carries out the actions that follow from it.
    fn report<T>(self: &Arc<Self>, event: impl FnOnce(&mut Shared, Moment) -> T) -> T {
        let mut shared = self.lock();
        let now = Env::system().now();
        let result = event(&mut shared, now);
        while let Some(action) = shared.state.next_action() {
            self.carry_out(action, &mut shared, now);
        }
        // A timer that is too early does no harm. So most statements leave it as it is.
        if let Some(due) = shared.state.next_wake(now)
            && shared.timer.as_ref().is_none_or(|timer| due < timer.due)
        {
            shared.timer = Some(self.start_timer(due));
        }
        result
    }

    fn carry_out(self: &Arc<Self>, action: Action, shared: &mut Shared, now: Moment) {
        match action {
            Action::Connect(id) => {
                let (cancel, cancelled) = oneshot::channel();
                let opening = open(self.connector.clone(), self.settings.clone());
                if Executor::Thread.spawn(attend(Arc::downgrade(self), id, opening, cancelled)).is_some() {
                    shared.connections.insert(id, Connection { session: None, cancel });
                } else {
                    let why = "cannot be reached, because tenure's thread cannot start. Raise the limits on threads and open files";
                    shared.state.failed(id, Refusal { error: self.unavailable(why), is_full: false }, now);
                }
            }
            Action::Close(id) => drop(shared.connections.remove(&id)),
            Action::Cancel(id) => {
                if let Some(connection) = shared.connections.remove(&id) {
                    let _ = connection.cancel.send(());
                }
            }
            Action::Grant { ticket, connection: id } => {
                let session = shared.connections.get(&id).and_then(|connection| connection.session.clone());
                if let (Some(waiter), Some(session)) = (shared.waiters.remove(&ticket), session) {
                    let _ = waiter.send(Ok(Grant { id, session, is_direct: shared.state.is_direct() }));
                }
            }
            Action::Fail { ticket, error } => shared.fail(ticket, error),
            Action::TimeOut(ticket) => shared.fail(ticket, silent(&self.connector)),
        }
    }

    fn start_timer(self: &Arc<Self>, due: Moment) -> Timer {
        let (stop, stopped) = oneshot::channel();
        let pool = Arc::downgrade(self);
        Executor::Thread.spawn(async move {
            let env = Env::system();
            if env.timeout(due - env.now(), stopped).await.is_none() {
                report_to(&pool, |shared, now| {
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

    fn lock(&self) -> MutexGuard<'_, Shared> {
        self.shared.lock()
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
        self.pool.report(|shared, now| {
            shared.waiters.remove(&self.ticket);
            shared.state.release(self.ticket, now);
        });
    }
}

impl Lent {
    pub(crate) fn give_back(self) {
        let Self { session, id, guard } = self;
        guard.pool.report(|shared, now| {
            shared.set_session(id, Some(session));
            shared.state.answered(guard.ticket, Condition::Usable, now);
        });
    }
}

impl Reserved {
    /// Runs a statement whose parameters and result are text.
    ///
    /// A task of its own keeps the connection until the reply has come. So statements that hang do not open more and more
    /// connections.
    pub(crate) async fn query(&self, statement: &str, parameters: &[&str], may_prepare: bool) -> Rows {
        let (mut reply_to, reply) = oneshot::channel();
        let in_use = self.0.clone();
        let statement = statement.to_owned();
        let parameters: Vec<String> = parameters.iter().map(ToString::to_string).collect();
        Executor::Thread.spawn(async move {
            let mut run = pin!(in_use.run(may_prepare, &statement, &parameters));
            tokio::select! {
                biased;
                rows = &mut run => return drop(reply_to.send(rows)),
                () = reply_to.closed() => {}
            }
            let TicketGuard { pool, ticket } = &in_use.guard;
            pool.report(|shared, now| shared.state.abandon(*ticket, now));
            let _ = run.await;
        });
        reply.await.unwrap_or_else(|_| Err(PostgresError::NoReply("the task that sent it has panicked".into())))
    }
}

impl InUse {
    async fn run(&self, may_prepare: bool, statement: &str, parameters: &[String]) -> Rows {
        let Grant { session, is_direct, .. } = &self.grant;
        let TicketGuard { pool, ticket } = &self.guard;
        let parameters: Vec<&str> = parameters.iter().map(String::as_str).collect();
        let cancelled_waits = session.cancelled_waits();
        let sent = Env::system().now();
        let rows = first_column(if !is_direct {
            session.client.query_typed(statement, &typed(&parameters)).await
        } else if may_prepare {
            session.query_prepared(statement, &parameters).await
        } else {
            session.query_with_lock_timeout(statement, &parameters).await
        });
        if rows.is_ok() {
            let now = Env::system().now();
            pool.health.took(now - sent, now);
        }
        let is_usable = match &rows {
            // On a stricter level, a statement fails where it should wait for its turn.
            Err(PostgresError::Refused { code, .. }) if code == "40001" && *is_direct => {
                session.client.batch_execute("SET default_transaction_isolation = 'read committed'").await.is_ok()
            }
            // Its server is a replica now, or its plans are for a table that was replaced. A new connection may work.
            Err(PostgresError::Refused { code, .. }) => code != "25006" && code != "42804" && !is_away(code),
            // After another error it may still be busy.
            rows => rows.is_ok(),
        };
        let condition = if is_usable { Condition::Usable } else { Condition::Broken };
        pool.report(|shared, now| shared.state.answered(*ticket, condition, now));
        // The warning does not say which statement it is about, so it counts for all that were under way.
        if session.cancelled_waits() != cancelled_waits {
            return Err(PostgresError::NoReply(unconfirmed(pool.location()).into()));
        }
        rows
    }
}

/// The task that reads and writes a socket. It is aborted when this is dropped, because it would wait for ever for a lost reply.
struct SocketTask(JoinHandle<()>);

impl Drop for SocketTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

struct Opened {
    session: Session,
    socket: SocketTask,
}

/// The life of one connection. `cancelled` fails when the pool drops the [`Connection`].
async fn attend(
    pool: Weak<Pool>,
    id: ConnectionId,
    opening: impl Future<Output = Result<Opened>>,
    mut cancelled: oneshot::Receiver<()>,
) {
    let opened = tokio::select! {
        biased;
        _ = &mut cancelled => return,
        opened = AssertUnwindSafe(opening).catch_unwind() => opened,
    };
    let panicked = |_| Err(Error::new(ErrorKind::Unavailable, "connecting has panicked. Try again"));
    let Opened { session, mut socket } = match opened.unwrap_or_else(panicked) {
        Ok(opened) => opened,
        Err(error) => {
            return report_to(&pool, |shared, now| {
                shared.connections.remove(&id);
                shared.state.failed(id, Refusal { is_full: is_full(&error), error }, now);
            });
        }
    };
    let token = session.client.cancel_token();
    let tls = session.tls.clone();
    report_to(&pool, |shared, now| {
        shared.set_session(id, Some(session));
        shared.state.opened(id, now);
    });
    tokio::select! {
        _ = &mut socket.0 => {}
        order = cancelled => match order {
            Ok(()) => drop(Env::system().timeout(CANCEL_TIMEOUT, Box::pin(token.cancel_query(tls))).await),
            // The socket's task says goodbye to the server.
            Err(_) => drop(Env::system().timeout(SUSPECT, &mut socket.0).await),
        },
    }
    drop(socket);
    report_to(&pool, |shared, now| {
        shared.connections.remove(&id);
        shared.state.ended(id, now);
    });
}

async fn open(connector: Arc<Connector>, settings: String) -> Result<Opened> {
    let mut session = connector.connect().await?;
    // A pooler may pass on those of other programs.
    session.notifications.close();
    let socket = SocketTask(session.task.take().expect("this runs on tenure's thread, so the task has started"));
    if !settings.is_empty() {
        let set = Env::system().timeout(connector.limit(), session.client.batch_execute(&settings)).await;
        set.ok_or_else(|| silent(&connector))?.map_err(|error| explain(&connector.options.location, error))?;
    }
    Ok(Opened { session, socket })
}

/// Reports an event from a task, which must not keep the pool alive.
fn report_to(pool: &Weak<Pool>, event: impl FnOnce(&mut Shared, Moment)) {
    if let Some(pool) = pool.upgrade() {
        pool.report(event);
    }
}

fn silent(connector: &Connector) -> Error {
    let message =
        format!("{} has not replied on its open connections for {:?}", connector.options.location, connector.limit());
    Error::new(ErrorKind::Unavailable, message).because(Cause::Silent)
}

fn is_full(error: &Error) -> bool {
    let code = error.source().and_then(|source| source.downcast_ref::<tokio_postgres::Error>()?.code());
    code == Some(&SqlState::TOO_MANY_CONNECTIONS)
}
