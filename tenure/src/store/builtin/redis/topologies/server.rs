//! Sends commands to one server. `connector/` keeps a session open for them, and reconnects.
//!
//! Commands and notifications share one connection. Notifications are delivered in order, although during a loan a reply
//! may overtake them. Nothing is sent twice. If no session opens soon, a command fails as
//! [`Unavailable`](ErrorKind::Unavailable): the server didn't run it. If the session ends before the reply, the
//! command fails as [`NoReply`](ErrorKind::NoReply).

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use redis::{Arg, Cmd, Value};

use super::connector::Connector;
use super::connector::grants::Grants;
use super::connector::session::Session;
use super::sessions::Id;
use super::target::Target;
use crate::base::env::{Env, Executor, Moment};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::sync::Mutex;
use crate::record::{Micros, RequestId};
use crate::store::builtin::redis::connection::data_loss::ServerRun;
use crate::store::builtin::redis::connection::delete;
use crate::store::builtin::redis::connection::fitness::Fitness;
use crate::store::builtin::redis::connection::join::Replies;
use crate::store::builtin::redis::connection::part::Part;
use crate::store::builtin::redis::connection::role::{self, Identity, Role};
use crate::store::builtin::redis::connection::socket::Submitted;
use crate::store::builtin::redis::connection::transport::Transport;
use crate::store::builtin::redis::connection::user_connection::{self, RedisConnection};
use crate::store::builtin::redis::errors;
use crate::store::builtin::redis::keys::Keys;
use crate::store::builtin::redis::scripts::Script;
use crate::store::builtin::redis::url::Config;
use crate::store::shared::{Hub, Incarnation};

/// How long to wait for a replica before asking the master.
const REPLICA_LIMIT: Duration = Duration::from_millis(500);

/// The connection to one server. Clones share it.
#[derive(Clone)]
pub(crate) struct ServerConnection(Arc<Connector>);

/// How commands reach the server.
#[derive(Clone, Copy)]
enum Route<'a> {
    Session(&'a Session),
    UserConnection(&'a dyn RedisConnection),
}

impl Route<'_> {
    /// The command that returns the server's [`Identity`].
    fn identity_question(self) -> Cmd {
        match self {
            // Redis 6.0 only accepts `HELLO` with a protocol version.
            Self::Session(session) if session.socket.has_pushes => redis::cmd("HELLO").arg(3).take(),
            Self::Session(_) => redis::cmd("INFO"),
            // Passing a version could change the protocol of the application's connection.
            Self::UserConnection(_) => redis::cmd("HELLO"),
        }
    }
}

impl ServerConnection {
    /// Creates a connection that connects on first use.
    pub(crate) fn new(config: Config, target: Target, env: Env) -> Self {
        Self(Arc::new(Connector::new(config, target, env)))
    }

    /// Creates a store's connection. After [`subscribe`](Self::subscribe), notifications on `channel` go to `hub`.
    /// Commands use `user_connection` if there is one.
    pub(crate) fn with_inbox(
        config: Config,
        target: Target,
        env: Env,
        hub: Hub,
        channel: Arc<str>,
        user_connection: Option<Arc<dyn RedisConnection>>,
    ) -> Self {
        Self(Arc::new(Connector::with_inbox(config, target, env, hub, channel, user_connection)))
    }

    /// Connects now, and fails if the first attempt does.
    pub(crate) fn open(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(self.0.open())
    }

    /// Subscribes this and all later sessions to the store's channel, in the background. All waiters are then woken, as
    /// they may have missed a notification.
    pub(crate) fn subscribe(&self) {
        self.0.subscribe();
    }

    /// Like [`subscribe`](Self::subscribe), and adds the channel that all clients share.
    pub(crate) fn subscribe_to_broadcasts(&self) {
        self.0.subscribe_to_broadcasts();
    }

    pub(super) fn is_subscribed(&self) -> bool {
        self.0.is_subscribed()
    }

    /// Closes the connections once their commands have completed. The next command reconnects.
    pub(super) fn disconnect(&self) {
        self.0.disconnect();
    }

    /// Another server has taken over, so this one's replies no longer count. The connection stays closed.
    pub(super) fn depose(&self) {
        self.0.depose();
    }

    /// The earliest time, by the server's clock, since which it has lost nothing that it acknowledged. If asked after a
    /// reply, it is valid for that reply.
    pub(crate) fn kept_since(&self) -> Micros {
        self.0.kept_since()
    }

    pub(crate) fn incarnation(&self) -> Option<Incarnation> {
        self.0.incarnation()
    }

    pub(crate) fn grants(&self) -> &Grants {
        &self.0.grants
    }

    /// How much longer grants are held back because the server has just started.
    pub(crate) fn held_back_for(&self) -> Option<Duration> {
        self.0.grants.held_back_for(&self.0.env)
    }

    /// Returns the error for new locks if the server is unfit for them. A refused server is asked again each time, so
    /// that `CONFIG SET` takes effect at once.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Unavailable`] if the server can't be reached.
    pub(crate) async fn refusal(&self) -> Result<Option<Error>> {
        self.0.process.check_not_forked()?;
        if self.0.user_connection.is_none() {
            // A new session may reach a different server, which must be checked before it gets the caller's command.
            self.0.session().await?;
        }
        if !self.0.grants.is_refused() {
            return Ok(None);
        }

        self.check_fitness().await.map_err(errors::no_reply_as_unavailable)?;
        Ok(self.0.grants.refusal())
    }

    /// Checks in the background whether the server is still fit, if that's due. No operation waits for the result, and
    /// none fails with it.
    pub(crate) fn check_fitness_if_due(&self, executor: Executor) {
        // A new session is checked anyway, and this must not reopen a connection that was closed on purpose.
        let is_connected = || self.0.user_connection.is_some() || self.0.usable_session().is_some();
        if self.0.grants.claim_check(self.0.env.now()) && is_connected() {
            let connection = self.clone();
            executor.spawn(async move {
                let Connector { env, config, .. } = &*connection.0;
                // The application's connection may have no timeout of its own.
                env.timeout(config.response_timeout, connection.check_fitness()).await;
            });
        }
    }

    async fn check_fitness(&self) -> Result<()> {
        let answers = self.send(&Fitness::questions()).await?;
        self.0.grants.record_check(&answers[0], &answers[1], self.0.env.now());
        Ok(())
    }

    /// Identifies the current session, or the next one if it opens soon.
    pub(crate) async fn session_id(&self) -> Result<Id> {
        self.0.process.check_not_forked()?;
        Ok(self.0.session().await?.id)
    }

    /// What the server says about itself, and whether it can push notifications.
    pub(crate) async fn identity(&self) -> Result<(Identity, bool)> {
        if let Some(connection) = self.0.user_connection.as_deref() {
            let identity = self.ask_role(Route::UserConnection(connection)).await?;
            let has_pushes = !self.0.config.is_resp2;
            return Ok((identity, has_pushes));
        }

        let session = self.0.session().await?;
        Ok((session.identity.clone(), session.socket.has_pushes))
    }

    /// Sends read-only commands to this replica. Returns `None` if it's slow or rejects one, so the caller can ask the
    /// master instead.
    pub(crate) async fn read(&self, commands: &[Cmd]) -> Option<Vec<Value>> {
        let Some(Ok(answers)) = self.0.env.timeout(REPLICA_LIMIT, self.send(commands)).await else { return None };
        let is_refused = answers.iter().any(|answer| matches!(answer, Value::ServerError(_)));
        if is_refused { None } else { Some(answers) }
    }

    /// Reads the marker again, and writes it if it is missing or outdated; see
    /// [`Store::mark`](crate::store::Store::mark). `is_new` says that the server has never granted a lock.
    pub(crate) async fn mark(&self, is_new: bool) -> Result<()> {
        let Some(key) = &self.0.marker_key else { return Ok(()) };
        let answers = self.send(&ServerRun::questions(Some(key))).await?;
        let reported_run = ServerRun::of(self.server(), &answers)?;
        // The server doesn't report every failover. The connector finds the rest by comparing with its last session.
        let mut run = self.0.with_unreported_failover(reported_run);

        let command_to_store_marker = run.prepare_new_marker(key, is_new);
        if let Some(command) = command_to_store_marker {
            let reply = self.write(&[command]).await?.remove(0);
            errors::check_reply(self.server(), || "marking the server's data".into(), reply)?;
        }

        self.0.adopt_marker_of(&run);
        Ok(())
    }

    /// Since when all commands have used the current session, if a grant in a reply on it would now count without any
    /// further check.
    pub(crate) fn trusted_since(&self) -> Option<Moment> {
        if self.0.user_connection.is_some() || self.0.process.has_forked() {
            return None;
        }
        // An unfit or restarted server is recorded before its session is adopted, so read the session first.
        let since = self.0.known_master_since()?;
        (!self.0.grants.is_refused() && self.held_back_for().is_none()).then_some(since)
    }

    /// The current session, if it can send commands immediately and in order.
    pub(crate) fn ready_session(&self) -> Option<Ready<'_>> {
        // After a fork, the session belongs to the parent process.
        if self.0.user_connection.is_some() || self.0.process.has_forked() {
            return None;
        }

        let session = self.0.usable_session()?;
        Some(Ready { connection: self, session })
    }

    async fn send_on(&self, route: Route<'_>, commands: &[Cmd]) -> Result<Vec<Value>> {
        match route {
            Route::Session(session) => {
                let replies = session.socket.send(commands).await;
                self.check_replies_and_end_stale_session(session, replies)
            }
            Route::UserConnection(connection) => {
                Box::pin(user_connection::send(connection, self.server(), commands)).await
            }
        }
    }

    /// Converts socket errors, and ends the session if a reply shows that the server is no longer the master or no
    /// longer accepts our credentials.
    fn check_replies_and_end_stale_session<R: AsMut<[Value]>>(
        &self,
        session: &Session,
        replies: io::Result<R>,
    ) -> Result<R> {
        let mut replies = replies.map_err(|error| errors::no_reply(self.server(), &error))?;
        for reply in replies.as_mut() {
            errors::unwrap_script_error(reply);
            let Value::ServerError(error) = reply else { continue };
            // `UNBLOCKED` ends a `WAIT` when the master becomes a replica.
            if matches!(error.code(), "READONLY" | "UNBLOCKED" | "NOAUTH") {
                // Reconnecting finds the new master, or picks up the new password.
                self.0.end_session(session.id);
            }
        }
        Ok(replies)
    }

    /// Awaits `read`, but fails as soon as this session is replaced, so that the caller can retry on the new one.
    ///
    /// A session is replaced for being silent, and the new one has just replied to its first commands, so it will
    /// probably serve a read too. Script calls don't use this, because slow writes would be just as slow on the new
    /// session.
    async fn unless_replaced<T>(&self, session: &Session, read: impl Future<Output = Result<T>>) -> Result<T> {
        let mut is_replaced = session.is_replaced.subscribe();
        tokio::select! {
            biased;
            replies = read => replies,
            _ = is_replaced.wait_for(|is_replaced| *is_replaced) => {
                Err(errors::no_reply(self.server(), &io::Error::from(io::ErrorKind::ConnectionAborted)))
            }
        }
    }

    /// Sends commands that only a master may run.
    async fn write_on(&self, route: Route<'_>, commands: &[Cmd]) -> Result<Vec<Value>> {
        if self.claim_role_check(route) {
            Box::pin(self.write_and_check_role(route, commands)).await
        } else {
            self.send_on(route, commands).await
        }
    }

    fn role<'a>(&'a self, route: Route<'a>) -> &'a Mutex<Role> {
        match route {
            Route::Session(session) => &session.role,
            Route::UserConnection(_) => &self.0.role_behind_user_connection,
        }
    }

    /// Whether the caller's write must be followed by a role check.
    fn claim_role_check(&self, route: Route<'_>) -> bool {
        self.role(route).lock().claim_check(self.0.env.now())
    }

    /// Identifies the server, and records its role and fitness.
    async fn ask_role(&self, route: Route<'_>) -> Result<Identity> {
        let asked_at = self.0.env.now();
        let mut questions = vec![route.identity_question(), Role::read_only_question(), Fitness::crdt_question()];
        questions.extend(Fitness::questions());
        let answers = self.send_on(route, &questions).await.map_err(errors::no_reply_as_unavailable)?;

        let identity = Identity::of(&answers[0]);
        let read_only_setting = &answers[1];
        *self.role(route).lock() = Role::new(&identity, read_only_setting, asked_at);
        self.0.grants.record_check(&answers[3], &answers[4], asked_at);
        self.0.grants.update_fitness(|fitness| fitness.record_crdt(&answers[2]));
        Ok(identity)
    }

    /// Pipelines a role check after the write. A replica may accept writes, but its grants must not count, so if the
    /// server turns out to be one, this ends the session and fails the write.
    async fn write_and_check_role(&self, route: Route<'_>, commands: &[Cmd]) -> Result<Vec<Value>> {
        // Check first too, to avoid writing to a server that is still a replica.
        let was_replica = matches!(*self.role(route).lock(), Role::Replica);
        if was_replica {
            let is_still_replica = self.ask_role(route).await?.is_replica();
            if is_still_replica {
                self.end_session_to_replica(route);
                // Send nothing, and fail each command with `READONLY` as a read-only replica would.
                return Ok(vec![role::refusal(); commands.len()]);
            }
        }

        let asked_at = self.0.env.now();
        let commands_and_question = [commands, &[route.identity_question()]].concat();
        let mut replies = self.send_on(route, &commands_and_question).await?;
        let identity = Identity::of(&replies.pop().unwrap_or_default());
        if !identity.is_replica() {
            self.role(route).lock().confirm(asked_at);
            return Ok(replies);
        }

        *self.role(route).lock() = Role::Replica;
        self.end_session_to_replica(route);
        // If the replica rejected every command, nothing was written, and its own errors say why.
        let has_refused_all = replies.iter().all(|reply| matches!(reply, Value::ServerError(_)));
        if has_refused_all {
            return Ok(replies);
        }

        // The server may have been the master until just after the write, so the write may be in effect.
        let advice = match route {
            Route::Session(_) => "Connect to its master, or use redis-sentinel://",
            Route::UserConnection(_) => user_connection::ADVICE_ON_FAILOVER,
        };
        let message =
            format!("Redis at {} has become a replica, so its answer does not count. {advice}", self.server());
        Err(Error::new(ErrorKind::NoReply, message))
    }

    /// Reconnecting may find the new master.
    fn end_session_to_replica(&self, route: Route<'_>) {
        if let Route::Session(session) = route {
            self.0.end_session(session.id);
        }
    }
}

impl Transport for ServerConnection {
    fn server(&self) -> &str {
        &self.0.config.server
    }

    fn send<'a>(&'a self, commands: &'a [Cmd]) -> BoxFuture<'a, Result<Vec<Value>>> {
        Box::pin(async move {
            self.0.process.check_not_forked()?;
            if let Some(connection) = self.0.user_connection.as_deref() {
                return self.send_on(Route::UserConnection(connection), commands).await;
            }

            let session = self.0.session().await?;
            self.unless_replaced(&session, self.send_on(Route::Session(&session), commands)).await
        })
    }

    /// Sends commands that need the master: writes, and reads that a replica must not answer.
    async fn write(&self, commands: &[Cmd]) -> Result<Vec<Value>> {
        self.0.process.check_not_forked()?;
        if let Some(connection) = self.0.user_connection.as_deref() {
            return self.write_on(Route::UserConnection(connection), commands).await;
        }

        let session = self.0.session().await?;
        let pending_replies = self.write_on(Route::Session(&session), commands);
        let is_script_call = commands.first().is_some_and(is_script);
        let replies = if is_script_call {
            // A script may change a lock, so we wait for its reply even if a new session replaces this one.
            let replies = pending_replies.await?;
            self.0.write_was_answered(&session);
            replies
        } else {
            Box::pin(self.unless_replaced(&session, pending_replies)).await?
        };

        session.remember_missing_right(&replies);
        Ok(replies)
    }
}

fn is_script(command: &Cmd) -> bool {
    matches!(command.args_iter().next(), Some(Arg::Simple(name)) if name.starts_with(b"EVAL"))
}

/// An open session, for operations that take a short way.
pub(crate) struct Ready<'a> {
    connection: &'a ServerConnection,
    session: Arc<Session>,
}

/// Whether an operation may be batched with others; see `connection/join.rs`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Joining {
    WithinSlot,
    Never,
}

enum Sending {
    Joined(Submitted),
    Alone(Vec<Cmd>),
    WithRoleCheck(Vec<Cmd>),
}

impl Ready<'_> {
    pub(crate) fn server(&self) -> &str {
        self.connection.server()
    }

    /// Whether the server has denied a command in this session.
    pub(crate) fn was_denied(&self) -> bool {
        self.session.was_denied()
    }

    /// Whether the server has a conditional delete, and has not refused it; see
    /// [`delete_if_unchanged`](Self::delete_if_unchanged).
    pub(crate) fn has_conditional_delete(&self) -> bool {
        self.session.conditional_delete.is_usable()
    }

    /// Remembers the value with which a request takes its lock, so that the release can use a conditional delete.
    pub(crate) fn remember_value_for_release(&self, id: RequestId, value: &[u8]) {
        self.session.conditional_delete.remember_value_of(id, value);
    }

    /// Forgets the remembered value of a request, so that its release uses the script at once.
    pub(crate) fn forget_value_for_release(&self, id: RequestId) {
        self.session.conditional_delete.forget_value_of(id);
    }

    /// Whether an operation sent now wouldn't be batched.
    pub(crate) fn is_quiet(&self) -> bool {
        self.session.socket.is_quiet()
    }

    /// Whether the session was recently proved to reach a single server. While it's busy, this also starts or renews
    /// that proof in the background. A quiet session would gain nothing from it.
    pub(crate) fn is_one_server(&self, keys: &Keys) -> bool {
        let env = &self.connection.0.env;
        let one_server = &self.session.one_server;
        let now = env.now();
        if one_server.is_attempt_due(now) && !self.is_quiet() && one_server.claim_attempt(now) {
            let session = self.session.clone();
            let keys = keys.clone();
            let env = env.clone();
            Executor::OwnThread.spawn(async move { session.one_server.attempt(&session.socket, &keys, &env).await });
        }
        one_server.is_proved(now)
    }

    /// Sends one lock operation and returns its replies. It may be sent before the future is polled, so that the future
    /// doesn't have to hold `part`. Fails like [`Transport::send`].
    pub(crate) fn write(&self, joining: Joining, part: Part) -> impl Future<Output = Result<Replies>> {
        let connection = self.connection;
        let session = &*self.session;
        let route = Route::Session(session);
        let sending = if connection.claim_role_check(route) {
            Sending::WithRoleCheck(part.commands())
        } else if joining == Joining::WithinSlot {
            Sending::Joined(session.socket.join(part))
        } else {
            Sending::Alone(part.commands())
        };

        async move {
            let replies = match sending {
                Sending::Joined(submitted) => {
                    let replies = session.socket.receive(submitted).await;
                    connection.check_replies_and_end_stale_session(session, replies)?
                }
                Sending::Alone(commands) => Box::pin(connection.write_on(route, &commands)).await?.into(),
                Sending::WithRoleCheck(commands) => {
                    Box::pin(connection.write_and_check_role(route, &commands)).await?.into()
                }
            };
            session.remember_missing_right(&replies);
            connection.0.write_was_answered(session);
            Ok(replies)
        }
    }

    /// Loads a script that the server reported missing. On failure, the next script call retries and reports the error.
    pub(crate) async fn try_to_load(&self, script: &Script) {
        let _ = self.connection.write_on(Route::Session(&self.session), &[script.load()]).await;
    }

    /// Releases a lock without the script, by deleting its key only if it still has the request's value. Returns
    /// `false` if that wasn't possible, in which case nothing has changed. Fails like [`Transport::send`].
    pub(crate) async fn delete_if_unchanged(&self, lock: &str, id: RequestId) -> Result<bool> {
        let Some(command) = self.session.conditional_delete.take_command(lock, id) else { return Ok(false) };
        let replies = self.connection.write_on(Route::Session(&self.session), &[command]).await?;
        self.connection.0.write_was_answered(&self.session);
        self.session.conditional_delete.disable_if_refused(&replies[0]);

        // If the key was deleted despite an error, the script would report that the hold had been lost.
        if !delete::is_about_the_key(&replies[0]) {
            errors::check_outcome_is_known(self.server(), lock, &replies[0])?;
        }
        let has_deleted = replies[0] == Value::Int(1);
        Ok(has_deleted)
    }
}
