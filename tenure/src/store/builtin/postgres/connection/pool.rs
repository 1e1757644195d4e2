//! The connections that this crate opens itself: few, and with room for the holders of locks.

use std::error::Error as _;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::task::{AbortHandle, JoinHandle};
use tokio_postgres::error::SqlState;

use super::dial::{Connector, Session};
use super::gate::{Gate, Priority};
use super::standby::unconfirmed;
use super::user_connection::{PostgresClient, PostgresError, first_column};
use crate::base::env::{Env, Executor, Moment};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::process::Process;
use crate::store::builtin::postgres::errors::explain;
use crate::store::builtin::postgres::url::{Options, SILENCE};

/// A connection that has not replied for so long may be dead.
const SUSPECT: Duration = Duration::from_millis(500);
/// How many statements in a second wait for the only connection before a second one opens.
const RARE_WAITS: u32 = 4;

type Rows = Result<Vec<String>, PostgresError>;
pub(crate) type Permits = [Option<OwnedSemaphorePermit>; 2];

pub(crate) struct Pool {
    pub(crate) connector: Connector,
    process: Process,
    /// SQL that sets the options of a new session. Empty if a connection pooler may be in between: other programs would get them too.
    settings: String,
    /// No connection pooler is between us and the server. It would give prepared statements to other programs.
    is_direct: AtomicBool,
    /// One for each running statement.
    running: Gate,
    /// Other statements than the holders' queue here first. It has one permit less.
    others: Gate,
    /// One for each connection, also if it still waits for the reply to a statement that was given up.
    open: Arc<Semaphore>,
    state: Mutex<State>,
    returned: Notify,
}

#[derive(Default)]
struct State {
    /// With the time of their last reply.
    idle: Vec<(Pooled, Moment)>,
    /// How many statements have waited for the only connection, and since when.
    waits: (u32, Moment),
}

pub(crate) struct Pooled {
    pub(crate) session: Session,
    task: Option<AbortHandle>,
}

impl Pool {
    pub(crate) fn new(options: Options, settings: String) -> Arc<Self> {
        let size = options.pool_size;
        Arc::new(Self {
            connector: Connector::new(options),
            process: Process::default(),
            settings,
            is_direct: false.into(),
            running: Gate::new(size),
            others: Gate::new((size - 1).max(1)),
            open: Semaphore::new(2 * size).into(),
            state: Mutex::default(),
            returned: Notify::new(),
        })
    }

    pub(crate) fn location(&self) -> &str {
        &self.connector.options.location
    }

    pub(crate) fn set_direct(&self) {
        self.is_direct.store(true, Relaxed);
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) async fn permits(&self, priority: Priority) -> Permits {
        if priority.is_holder {
            return [self.running.enter(priority.lock).await, None];
        }
        let other = self.others.enter(priority.lock).await;
        [self.running.enter(None).await, other]
    }

    /// An idle connection, or a new one.
    pub(crate) async fn take(self: &Arc<Self>) -> Result<Pooled> {
        self.process.check()?;
        if let Some(pooled) = self.take_idle() {
            return Ok(pooled);
        }
        let env = Env::system();
        if self.is_rarely_busy(env.now())
            && let Some(pooled) = env.timeout(SUSPECT, self.next_idle()).await
        {
            return Ok(pooled);
        }
        let error = match Box::pin(self.open()).await {
            Ok(pooled) => return Ok(pooled),
            Err(error) => error,
        };
        let code = error.source().and_then(|source| source.downcast_ref::<tokio_postgres::Error>()?.code());
        if code != Some(&SqlState::TOO_MANY_CONNECTIONS) {
            return Err(error);
        }
        env.timeout(2 * SUSPECT, self.next_idle()).await.ok_or(error)
    }

    /// Whether to wait for the only connection. Two statements that meet now and then are no reason for another server process.
    fn is_rarely_busy(&self, now: Moment) -> bool {
        let size = self.connector.options.pool_size;
        let (waits, since) = &mut self.state().waits;
        if now - *since > Duration::from_secs(1) {
            (*waits, *since) = (0, now);
        }
        *waits += 1;
        *waits <= RARE_WAITS && self.open.available_permits() + 1 == 2 * size && self.running.available() + 1 < size
    }

    fn take_idle(&self) -> Option<Pooled> {
        let idle = &mut self.state().idle;
        std::iter::from_fn(|| idle.pop()).map(|(pooled, _)| pooled).find(|pooled| !pooled.session.client.is_closed())
    }

    async fn next_idle(&self) -> Pooled {
        loop {
            if let Some(pooled) = self.take_idle() {
                return pooled;
            }
            self.returned.notified().await;
        }
    }

    pub(crate) fn put_back(&self, pooled: Pooled) {
        self.state().idle.push((pooled, Env::system().now()));
        self.returned.notify_one();
    }

    async fn open(self: &Arc<Self>) -> Result<Pooled> {
        let (env, limit, location) = (Env::system(), self.connector.limit(), self.location());
        let silent = || {
            Error::new(
                ErrorKind::Unavailable,
                format!("{location} has not replied on its open connections for {limit:?}"),
            )
        };
        let permit =
            env.timeout(limit, self.open.clone().acquire_owned()).await.and_then(Result::ok).ok_or_else(silent)?;
        let mut session = self.connector.connect().await?;
        // A pooler may pass on those of other programs.
        session.notifications.close();
        let task = session.task.as_ref().map(JoinHandle::abort_handle);
        if let Some(task) = session.task.take() {
            Executor::Thread.spawn(attend(Arc::downgrade(self), task, permit, self.connector.options.idle_timeout));
        }
        if !self.settings.is_empty() {
            let set = env.timeout(limit, session.client.batch_execute(&self.settings)).await;
            set.ok_or_else(silent)?.map_err(|error| explain(location, error))?;
        }
        Ok(Pooled { session, task })
    }

    /// Runs a statement whose parameters and result are text.
    ///
    /// A task of its own keeps the connection until the reply has come. So a caller that nobody polls any more keeps none, and
    /// statements that hang do not open more and more of them.
    pub(crate) async fn query(self: &Arc<Self>, priority: Priority, statement: &str, parameters: &[&str]) -> Rows {
        let (reply_to, reply) = oneshot::channel();
        let parameters = parameters.iter().map(ToString::to_string).collect();
        Executor::Thread.spawn(self.clone().serve(priority, statement.to_owned(), parameters, reply_to));
        reply.await.unwrap_or_else(|_| Err(PostgresError::NoReply("the task that sent it has ended".into())))
    }

    async fn serve(
        self: Arc<Self>,
        priority: Priority,
        statement: String,
        parameters: Vec<String>,
        mut reply_to: oneshot::Sender<Rows>,
    ) {
        let permits = tokio::select! {
            biased;
            () = reply_to.closed() => return,
            permits = self.permits(priority) => permits,
        };
        // Connecting goes on if nobody waits any more. Otherwise impatient callers would never get a connection.
        let pooled = match self.take().await {
            Ok(pooled) if reply_to.is_closed() => return self.put_back(pooled),
            Ok(pooled) => pooled,
            Err(error) => return drop(reply_to.send(Err(PostgresError::NotSent(error.into())))),
        };
        let (env, sent) = (Env::system(), Env::system().now());
        let (token, tls, task) =
            (pooled.session.client.cancel_token(), pooled.session.tls.clone(), pooled.task.clone());
        let mut run = pin!(self.run(pooled, &statement, &parameters));
        let is_given_up = async {
            env.sleep(SUSPECT).await;
            // A NAT that has forgotten this connection has forgotten the idle ones too. A retry needs a new one.
            self.state().idle.retain(|(_, replied)| *replied > sent);
            reply_to.closed().await;
        };
        tokio::select! {
            biased;
            rows = &mut run => return drop((permits, reply_to.send(rows))),
            () = is_given_up => drop(permits),
        }
        if env.timeout(SILENCE, run).await.is_none() {
            let _ = env.timeout(SILENCE / 2, Box::pin(token.cancel_query(tls))).await;
            // If the statement never reached the server, no reply would end the connection.
            task.iter().for_each(AbortHandle::abort);
        }
    }

    async fn run(&self, mut pooled: Pooled, statement: &str, parameters: &[String]) -> Rows {
        let parameters: Vec<&str> = parameters.iter().map(String::as_str).collect();
        let (session, is_direct) = (&mut pooled.session, self.is_direct.load(Relaxed));
        let rows = match is_direct {
            true => first_column(session.query_prepared(statement, &parameters).await),
            false => PostgresClient::query(&mut session.client, statement, &parameters).await,
        };
        let is_usable = match &rows {
            // On a stricter level, a statement fails where it should wait for its turn.
            Err(PostgresError::Refused { code, .. }) if code == "40001" && is_direct => {
                session.client.batch_execute("SET default_transaction_isolation = 'read committed'").await.is_ok()
            }
            // With this code, its server is a replica now. The next connection may reach the primary.
            Err(PostgresError::Refused { code, .. }) => code != "25006",
            // After another error it may still be busy.
            rows => rows.is_ok(),
        };
        let is_unconfirmed = session.take_unconfirmed();
        if is_usable {
            self.put_back(pooled);
        }
        if is_unconfirmed { Err(PostgresError::NoReply(unconfirmed(self.location()).into())) } else { rows }
    }
}

/// Counts a connection until its task ends, and closes idle connections meanwhile.
async fn attend(pool: Weak<Pool>, mut task: JoinHandle<()>, _permit: OwnedSemaphorePermit, idle_timeout: Duration) {
    let env = Env::system();
    while env.timeout(idle_timeout / 4, &mut task).await.is_none() {
        let Some(pool) = pool.upgrade() else { return };
        pool.state().idle.retain(|(_, replied)| env.now() - *replied < idle_timeout);
    }
}
