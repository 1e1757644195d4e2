//! The connections that this crate opens itself. There are few, and statements share them.
//!
//! ```text
//!   closed ──▶ idle ◀──────────────▶ in use ── no reply for some time ──▶ abandoned ──▶ closed
//!                     reserve, drop    │ ▲
//!                                      └─┘ further statements are sent behind the earlier ones
//! ```
//!
//! No statement is sent behind one that [may wait](Class::may_wait), nor behind any statement if a pooler is in between or the
//! server is slow.

use std::error::Error as _;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use futures_util::future::OptionFuture;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::task::{AbortHandle, JoinHandle};
use tokio_postgres::error::SqlState;

use super::dial::{Connector, Session};
use super::standby::unconfirmed;
use super::user_connection::{PostgresError, first_column, typed};
use crate::base::env::{Env, Executor, Moment};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::health::Health;
use crate::base::process::Process;
use crate::store::builtin::postgres::errors::{explain, is_away};
use crate::store::builtin::postgres::url::{Options, SILENCE};

/// A connection that has not replied for so long may be dead.
pub(crate) const SUSPECT: Duration = Duration::from_millis(500);
/// How long a statement may wait for a row: the `lock_timeout` of the functions in `sql/`.
pub(crate) const ROW_WAIT: Duration = Duration::from_secs(3);
/// How many statements in a second find the only connection busy before a second one opens.
const RARE_WAITS: u32 = 4;

pub(crate) type Rows = Result<Vec<String>, PostgresError>;

/// How a statement is treated.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Class {
    /// It renews a hold. One connection is kept for such statements.
    pub(crate) is_renewal: bool,
    /// It may wait for a row, or run for long.
    pub(crate) may_wait: bool,
}

impl Class {
    pub(crate) const QUICK: Self = Self { is_renewal: false, may_wait: false };
    pub(crate) const SLOW: Self = Self { may_wait: true, ..Self::QUICK };
}

pub(crate) struct Pool {
    pub(crate) connector: Arc<Connector>,
    process: Process,
    /// SQL that sets the options of a new session. Empty if a connection pooler may be in between: other programs would get them too.
    settings: String,
    /// No connection pooler is between us and the server. It would give prepared statements to other programs.
    is_direct: AtomicBool,
    /// One for each connection that is in use.
    in_use: Arc<Semaphore>,
    /// One for each statement that needs a connection to itself, except for renewals. It has one permit less.
    alone: Arc<Semaphore>,
    /// One for each connection, also if it is abandoned.
    open: Arc<Semaphore>,
    /// A connection is being opened in the background, or that has just failed.
    is_growing: AtomicBool,
    health: Health,
    state: Mutex<State>,
    /// A connection has become idle, or shared.
    changed: Notify,
}

#[derive(Default)]
struct State {
    /// With the time of their last reply.
    idle: Vec<(Pooled, Moment)>,
    /// The connections in use that take further statements.
    shared: Vec<Weak<InUse>>,
    /// How many statements have found the only connection busy, and since when.
    waits: (u32, Moment),
    /// How many renewals wait for a connection. They get the next idle one.
    renewals: usize,
    /// Until when the server counts as full, and its refusal of the last connection.
    full: Option<(Moment, Error)>,
    closes_idle: bool,
}

pub(crate) struct Pooled {
    pub(crate) session: Session,
    task: Option<AbortHandle>,
}

/// A connection with statements under way. It returns to the pool after the last one.
struct InUse {
    pool: Arc<Pool>,
    /// It is only `None` while this is dropped.
    pooled: Option<Pooled>,
    permits: Mutex<Vec<OwnedSemaphorePermit>>,
    replied_at: Mutex<Moment>,
    is_broken: AtomicBool,
}

/// The right to send a statement on a connection.
pub(crate) struct Reserved {
    connection: Arc<InUse>,
    is_renewal: bool,
}

/// A renewal counts as waiting until this is dropped.
struct WaitingRenewal<'a>(&'a Pool);

impl Drop for WaitingRenewal<'_> {
    fn drop(&mut self) {
        self.0.state().renewals -= 1;
        self.0.changed.notify_waiters();
    }
}

impl Pool {
    pub(crate) fn new(options: Options, settings: String) -> Arc<Self> {
        let size = options.pool_size;
        Arc::new(Self {
            connector: Connector::new(options),
            process: Process::default(),
            settings,
            is_direct: false.into(),
            in_use: Semaphore::new(size).into(),
            alone: Semaphore::new((size - 1).max(1)).into(),
            open: Semaphore::new(2 * size).into(),
            is_growing: false.into(),
            health: Health::default(),
            state: Mutex::default(),
            changed: Notify::new(),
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

    /// Waits for a connection on which a statement can be sent. An idle one is best, and one that is in use is better
    /// than waiting.
    pub(crate) async fn reserve(self: &Arc<Self>, class: Class) -> Result<Reserved> {
        // Slow commits on one connection would add up.
        let is_slow = self.health.slowest(Env::system().now()) > 2 * SUSPECT;
        let is_alone = class.may_wait || is_slow || !self.is_direct.load(Relaxed);
        let alone = if is_alone && !class.is_renewal { self.alone.clone().acquire_owned().await.ok() } else { None };
        let reserved = |connection: Arc<InUse>| {
            connection.permits().extend(alone);
            Ok(Reserved { connection, is_renewal: class.is_renewal })
        };
        self.state().renewals += usize::from(class.is_renewal);
        let _waiting = class.is_renewal.then(|| WaitingRenewal(self));
        let gives_way = || !class.is_renewal && self.state().renewals > 0;
        let (mut granted, mut opening) = (None, None);
        loop {
            let changed = self.changed.notified();
            let permit = granted.take().or_else(|| self.in_use.clone().try_acquire_owned().ok());
            // Attempts to connect may have all permits, and take long on a slow server.
            let may_take = (permit.is_some() || class.is_renewal) && !gives_way();
            if let Some(pooled) = may_take.then(|| self.take_idle()).flatten() {
                return reserved(self.begin_use(pooled, permit, is_alone));
            }
            // A statement that may wait would end the sharing, so it prefers a new connection.
            if (permit.is_none() || !is_alone || self.refusal().is_some())
                && let Some(connection) = self.least_busy(is_alone)
            {
                permit.into_iter().for_each(|permit| self.grow(permit));
                return reserved(connection);
            }
            if let Some(permit) = permit {
                opening.get_or_insert_with(|| Box::pin(self.take_in_task(permit)));
            }
            let is_opening = opening.is_some();
            tokio::select! {
                biased;
                Some(opened) = OptionFuture::from(opening.as_mut()) => {
                    let (pooled, permit) = opened?;
                    if !gives_way() {
                        return reserved(self.begin_use(pooled, Some(permit), is_alone));
                    }
                    self.put_back(pooled);
                    (granted, opening) = (Some(permit), None);
                }
                permit = self.permit(), if !is_opening => granted = permit,
                () = changed => {}
            }
        }
    }

    /// Waits until fewer connections are in use than the pool's size.
    pub(crate) async fn permit(&self) -> Option<OwnedSemaphorePermit> {
        self.in_use.clone().acquire_owned().await.ok()
    }

    fn begin_use(self: &Arc<Self>, pooled: Pooled, permit: Option<OwnedSemaphorePermit>, is_alone: bool) -> Arc<InUse> {
        let (pool, pooled, replied_at) = (self.clone(), Some(pooled), Mutex::default());
        let connection = Arc::new(InUse {
            pool,
            pooled,
            permits: Vec::from_iter(permit).into(),
            replied_at,
            is_broken: false.into(),
        });
        if !is_alone {
            self.state().shared.push(Arc::downgrade(&connection));
            self.changed.notify_waiters();
        }
        connection
    }

    /// The shared connection with the fewest statements. `is_last` ends its sharing.
    fn least_busy(&self, is_last: bool) -> Option<Arc<InUse>> {
        let shared = &mut self.state().shared;
        let live = shared.iter().enumerate().filter(|(_, connection)| connection.strong_count() > 0);
        let (at, _) = live.min_by_key(|(_, connection)| connection.strong_count())?;
        if is_last { shared.swap_remove(at).upgrade() } else { shared[at].upgrade() }
    }

    /// Opens one more connection in the background, for later statements.
    fn grow(self: &Arc<Self>, permit: OwnedSemaphorePermit) {
        if self.is_rarely_busy(Env::system().now()) || self.is_growing.swap(true, Relaxed) {
            return;
        }
        let pool = self.clone();
        Executor::Thread.spawn(async move {
            let opened = pool.open().await.map(|pooled| pool.put_back(pooled));
            drop(permit);
            if opened.is_err() {
                Env::system().sleep(2 * SUSPECT).await;
            }
            pool.is_growing.store(false, Relaxed);
        });
    }

    /// Connecting goes on if nobody waits any more. Otherwise impatient callers would never get a connection.
    async fn take_in_task(self: &Arc<Self>, permit: OwnedSemaphorePermit) -> Result<(Pooled, OwnedSemaphorePermit)> {
        let (pool, (done, taken)) = (self.clone(), oneshot::channel());
        Executor::Thread.spawn(async move {
            if let Err(Ok((pooled, _permit))) = done.send(pool.take().await.map(|pooled| (pooled, permit))) {
                pool.put_back(pooled);
            }
        });
        taken.await.unwrap_or_else(|_| Err(Error::new(ErrorKind::Unavailable, "connecting has panicked. Try again")))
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
        let error = match self.refusal() {
            Some(refusal) => refusal,
            None => match Box::pin(self.open()).await {
                Err(error) if is_full(&error) => {
                    self.state().full = Some((env.now() + SUSPECT, error.clone()));
                    self.changed.notify_waiters();
                    error
                }
                opened => return opened,
            },
        };
        env.timeout(2 * SUSPECT, self.next_idle()).await.ok_or(error)
    }

    /// The error, if the server has refused a connection a moment ago because it is full.
    fn refusal(&self) -> Option<Error> {
        self.state().full.clone().filter(|(until, _)| Env::system().now() < *until).map(|(_, error)| error)
    }

    pub(crate) fn keep_idle(&self, keeps: bool) {
        let mut state = self.state();
        state.closes_idle = !keeps;
        state.idle.retain(|_| keeps);
    }

    /// Whether the only connection will do. Two statements that meet now and then are no reason for another server process.
    fn is_rarely_busy(&self, now: Moment) -> bool {
        let size = self.connector.options.pool_size;
        let (waits, since) = &mut self.state().waits;
        if now - *since > Duration::from_secs(1) {
            (*waits, *since) = (0, now);
        }
        *waits += 1;
        *waits <= RARE_WAITS
            && self.open.available_permits() + 1 == 2 * size
            && self.in_use.available_permits() + 1 < size
    }

    fn take_idle(&self) -> Option<Pooled> {
        let idle = &mut self.state().idle;
        std::iter::from_fn(|| idle.pop()).map(|(pooled, _)| pooled).find(|pooled| !pooled.session.client.is_closed())
    }

    async fn next_idle(&self) -> Pooled {
        loop {
            let changed = self.changed.notified();
            if let Some(pooled) = self.take_idle() {
                return pooled;
            }
            changed.await;
        }
    }

    pub(crate) fn put_back(&self, pooled: Pooled) {
        let mut state = self.state();
        if !state.closes_idle {
            state.idle.push((pooled, Env::system().now()));
        }
        drop(state);
        self.changed.notify_waiters();
    }

    /// A new connection. If no further one may open, this takes the next idle one, which would not close to make room.
    async fn open(self: &Arc<Self>) -> Result<Pooled> {
        let (env, limit, location) = (Env::system(), self.connector.limit(), self.location());
        let silent = || {
            Error::new(
                ErrorKind::Unavailable,
                format!("{location} has not replied on its open connections for {limit:?}"),
            )
        };
        let permit = tokio::select! {
            biased;
            Ok(permit) = self.open.clone().acquire_owned() => permit,
            idle = env.timeout(limit, self.next_idle()) => return idle.ok_or_else(silent),
        };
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
}

impl Reserved {
    /// Runs a statement whose parameters and result are text.
    ///
    /// A task of its own keeps the connection until the reply has come. So statements that hang do not open more and more
    /// connections.
    pub(crate) async fn query(&self, statement: &str, parameters: &[&str], may_prepare: bool) -> Rows {
        let (reply_to, reply) = oneshot::channel();
        let (statement, parameters) = (statement.to_owned(), parameters.iter().map(ToString::to_string).collect());
        Executor::Thread.spawn(self.connection.clone().serve(
            self.is_renewal,
            may_prepare,
            statement,
            parameters,
            reply_to,
        ));
        reply.await.unwrap_or_else(|_| Err(PostgresError::NoReply("the task that sent it has panicked".into())))
    }
}

impl InUse {
    fn pooled(&self) -> &Pooled {
        self.pooled.as_ref().expect("it has its connection until it is dropped")
    }

    async fn serve(
        self: Arc<Self>,
        is_renewal: bool,
        may_prepare: bool,
        statement: String,
        parameters: Vec<String>,
        mut reply_to: oneshot::Sender<Rows>,
    ) {
        let env = Env::system();
        let mut run = pin!(self.run(may_prepare, &statement, &parameters));
        let is_given_up = async {
            let since = self.until_silent().await;
            self.stop_sharing();
            env.sleep_until(since + self.pool.health.limit(SUSPECT, env.now())).await;
            // A NAT that has forgotten this connection has forgotten the idle ones too. A retry needs a new one.
            self.pool.state().idle.retain(|(_, replied)| *replied > since);
            // A caller that waits for a late reply also tries again, which needs room in the pool.
            env.timeout(if is_renewal { Duration::ZERO } else { ROW_WAIT }, reply_to.closed()).await;
            self.permits().clear();
            reply_to.closed().await;
        };
        tokio::select! {
            biased;
            rows = &mut run => return drop(reply_to.send(rows)),
            () = is_given_up => {}
        }
        if env.timeout(SILENCE, run).await.is_none() {
            let Pooled { session, task } = self.pooled();
            self.is_broken.store(true, Relaxed);
            let token = session.client.cancel_token();
            let _ = env.timeout(SILENCE / 2, Box::pin(token.cancel_query(session.tls.clone()))).await;
            // If the statement never reached the server, no reply would end the connection.
            task.iter().for_each(AbortHandle::abort);
        }
    }

    async fn run(&self, may_prepare: bool, statement: &str, parameters: &[String]) -> Rows {
        let parameters: Vec<&str> = parameters.iter().map(String::as_str).collect();
        let (session, is_direct) = (&self.pooled().session, self.pool.is_direct.load(Relaxed));
        let (cancelled_waits, sent) = (session.cancelled_waits(), Env::system().now());
        let rows = first_column(match (is_direct, may_prepare) {
            (true, true) => session.query_prepared(statement, &parameters).await,
            (true, false) => session.query_with_lock_timeout(statement, &parameters).await,
            (false, _) => session.client.query_typed(statement, &typed(&parameters)).await,
        });
        *self.replied_at() = Env::system().now();
        rows.iter().for_each(|_| self.pool.health.took(Env::system().now() - sent, Env::system().now()));
        let is_usable = match &rows {
            // On a stricter level, a statement fails where it should wait for its turn.
            Err(PostgresError::Refused { code, .. }) if code == "40001" && is_direct => {
                session.client.batch_execute("SET default_transaction_isolation = 'read committed'").await.is_ok()
            }
            // Its server is a replica now, or its plans are for a table that was replaced. A new connection may work.
            Err(PostgresError::Refused { code, .. }) => code != "25006" && code != "42804" && !is_away(code),
            // After another error it may still be busy.
            rows => rows.is_ok(),
        };
        if !is_usable {
            self.is_broken.store(true, Relaxed);
            // The others have probably met the same fate, also those whose statements have not failed yet.
            let mut state = self.pool.state();
            state.idle.clear();
            state.shared.clear();
        }
        // The warning does not say which statement it is about, so it counts for all that were under way.
        match session.cancelled_waits() == cancelled_waits {
            true => rows,
            false => Err(PostgresError::NoReply(unconfirmed(self.pool.location()).into())),
        }
    }

    /// Completes when the connection has not replied to any statement for [`SUSPECT`]. Returns when that time began.
    async fn until_silent(&self) -> Moment {
        let (env, mut since) = (Env::system(), Env::system().now());
        loop {
            env.sleep_until(since + SUSPECT).await;
            match *self.replied_at() {
                replied if replied > since => since = replied,
                _ => return since,
            }
        }
    }

    fn stop_sharing(&self) {
        self.pool.state().shared.retain(|connection| !std::ptr::eq(connection.as_ptr(), self));
    }

    fn permits(&self) -> MutexGuard<'_, Vec<OwnedSemaphorePermit>> {
        self.permits.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn replied_at(&self) -> MutexGuard<'_, Moment> {
        self.replied_at.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for InUse {
    fn drop(&mut self) {
        self.stop_sharing();
        if let Some(pooled) = self.pooled.take().filter(|_| !self.is_broken.load(Relaxed)) {
            self.pool.put_back(pooled);
        }
    }
}

fn is_full(error: &Error) -> bool {
    let code = error.source().and_then(|source| source.downcast_ref::<tokio_postgres::Error>()?.code());
    code == Some(&SqlState::TOO_MANY_CONNECTIONS)
}

/// Counts a connection until its task ends, and closes idle connections meanwhile.
async fn attend(pool: Weak<Pool>, mut task: JoinHandle<()>, _permit: OwnedSemaphorePermit, idle_timeout: Duration) {
    let env = Env::system();
    while env.timeout(idle_timeout / 4, &mut task).await.is_none() {
        let Some(pool) = pool.upgrade() else { return };
        pool.state().idle.retain(|(_, replied)| env.now() - *replied < idle_timeout);
    }
}
