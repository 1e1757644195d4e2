//! Sends commands to one server. `connector/` keeps a session open for them, and reconnects.
//!
//! Commands and notifications share one connection, so a notification keeps its place among the replies. Nothing is sent
//! twice. A command waits for the first session as long as connecting may take, and for later ones up to [`CONNECT_WAIT`].
//! Then it fails as [`Unavailable`](ErrorKind::Unavailable): the server has not run it. If the session ends before the reply,
//! the command fails as [`NoReply`](ErrorKind::NoReply).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use redis::{Arg, Cmd, Value};

use super::connector::session::Session;
use super::connector::{Connector, subscription};
use super::target::Target;
use crate::base::env::Env;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::sync::MutexGuard;
use crate::record::{Micros, RequestId};
use crate::store::builtin::redis::connection::data_loss::Run;
use crate::store::builtin::redis::connection::delete::Delete;
use crate::store::builtin::redis::connection::join::{Part, Replies};
use crate::store::builtin::redis::connection::role::{Identity, Role};
use crate::store::builtin::redis::connection::transport::Transport;
use crate::store::builtin::redis::connection::user_connection::RedisConnection;
use crate::store::builtin::redis::connection::{dial, role, user_connection};
use crate::store::builtin::redis::errors;
use crate::store::builtin::redis::keys::Keys;
use crate::store::builtin::redis::url::Config;
use crate::store::shared::Hub;
use crate::store::shared::net::server::KnownServer;

/// How long a command waits for a session that is not the first one, unless half of `response_timeout` is longer.
const CONNECT_WAIT: Duration = Duration::from_secs(1);
/// How long a replica may take before the master is asked.
const REPLICA_LIMIT: Duration = Duration::from_millis(500);

/// Clones share one connection.
#[derive(Clone)]
pub(crate) struct ServerConnection(Arc<Connector>);

impl ServerConnection {
    /// A connection that is made when a command first needs it.
    pub(crate) fn new(config: Config, target: Target, env: Env) -> Self {
        Self(Arc::new(Connector::new(config, target, env)))
    }

    /// The connection of a store on one server. Notifications on `channel` go to `hub` after [`subscribe`](Self::subscribe).
    /// Commands go to the program's connection `user`, if there is one.
    pub(crate) fn with_inbox(
        config: Config,
        target: Target,
        env: Env,
        hub: Hub,
        channel: Arc<str>,
        user: Option<Arc<dyn RedisConnection>>,
    ) -> Self {
        // Nobody notices when the program's connection reaches another run of the server.
        let marker = user.is_none().then(|| Keys::new(&config.prefix).marker());
        let kept_since = AtomicU64::new(if user.is_some() { Micros::MAX } else { 0 });
        Self(Arc::new(Connector { user, hub, channel, marker, kept_since, ..Connector::new(config, target, env) }))
    }

    /// What the server says about itself, and whether it can push notifications.
    pub(crate) async fn identity(&self) -> Result<(Identity, bool)> {
        if self.0.user.is_none() {
            let session = self.session().await?;
            return Ok((session.identity.clone(), session.socket.has_pushes));
        }
        Ok((self.ask_role(None).await?, !self.0.config.is_resp2))
    }

    /// The role of the server behind a session, or behind the program's connection.
    fn role<'a>(&'a self, session: Option<&'a Session>) -> MutexGuard<'a, Role> {
        session.map_or(&self.0.role_of_user, |session| &session.role).lock()
    }

    async fn ask_role(&self, session: Option<&Session>) -> Result<Identity> {
        let asked = self.0.env.now();
        let answers = self.send_on(session, &[who(session), Role::setting()]).await.map_err(errors::of_reading)?;
        let identity = Identity::of(&answers[0]);
        *self.role(session) = Role::new(&identity, &answers[1], asked);
        Ok(identity)
    }

    /// Writes, and asks for the server's role; see `connection/role.rs`.
    async fn write_checked(&self, session: Option<&Session>, commands: &[Cmd]) -> Result<Vec<Value>> {
        // The next attempt to connect may find the new master.
        let leave = || session.iter().for_each(|session| self.0.lost(session.id));
        let was_replica = matches!(*self.role(session), Role::Replica);
        if was_replica && self.ask_role(session).await?.is_replica {
            leave();
            return Ok(vec![role::refusal(); commands.len()]);
        }
        let asked = self.0.env.now();
        let mut replies = self.send_on(session, &[commands, &[who(session)]].concat()).await?;
        if !Identity::of(&replies.pop().unwrap_or_default()).is_replica {
            if let Role::Master { since, .. } = &mut *self.role(session) {
                *since = asked;
            }
            return Ok(replies);
        }
        *self.role(session) = Role::Replica;
        leave();
        if replies.iter().all(|reply| matches!(reply, Value::ServerError(_))) {
            return Ok(replies);
        }
        // It may have been a master until just after the write.
        let problem =
            "has become a replica, so its answer does not count. Connect to its master, or use redis-sentinel://";
        Err(Error::new(ErrorKind::NoReply, format!("Redis at {} {problem}", self.server())))
    }

    /// The session for commands; none if they go to the program's connection.
    async fn own_session(&self) -> Result<Option<Arc<Session>>> {
        self.0.process.check()?;
        if self.0.user.is_some() { Ok(None) } else { self.session().await.map(Some) }
    }

    async fn send_on(&self, session: Option<&Session>, commands: &[Cmd]) -> Result<Vec<Value>> {
        let Some(session) = session else {
            let user = self.0.user.as_deref().expect("commands without a session are for the program's connection");
            return Box::pin(user_connection::send(user, self.server(), commands)).await;
        };
        self.received(session, session.socket.send(commands).await)
    }

    fn received<R: AsMut<[Value]>>(&self, session: &Session, replies: std::io::Result<R>) -> Result<R> {
        let mut replies = replies.map_err(|error| errors::no_reply(self.server(), &error))?;
        for reply in replies.as_mut() {
            errors::reveal(reply);
            // The next attempt to connect finds the new master, or logs in with the new password.
            if matches!(reply, Value::ServerError(error) if matches!(error.code(), "READONLY" | "UNBLOCKED" | "NOAUTH"))
            {
                self.0.lost(session.id);
            }
        }
        Ok(replies)
    }

    /// Connects now.
    ///
    /// # Errors
    ///
    /// Why the first attempt failed.
    pub(crate) fn open(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            if self.0.user.is_some() {
                return Ok(());
            }
            let id = self.0.update(|state, now| state.sessions.begin_attempt(now));
            match (self.0.attempt(id).connect().await, &*self.0.target) {
                (Err(error), Target::Server) => Err(dial::explain(&self.0.config, &self.0.env, error).await),
                (session, _) => session.map(|session| self.0.connected(session)),
            }
        })
    }

    /// Subscribes this and all later sessions to the store's channel. Returns at once. All waiters are woken when it is done,
    /// as they may have missed a notification.
    pub(crate) fn subscribe(&self) {
        if self.0.subscribes.load(Ordering::Relaxed) || self.0.subscribes.swap(true, Ordering::AcqRel) {
            return;
        }
        let session = self.0.state.borrow().present().cloned();
        match session {
            Some(session) => subscription::subscribe(&self.0, &session),
            None => self.0.reconnect(),
        }
    }

    /// Closes the connections when their commands have been answered. The next command connects again.
    pub(super) fn disconnect(&self) {
        self.0.subscribes.store(false, Ordering::Release);
        let has_waiting_commands = self.0.state.receiver_count() > 0;
        self.0.update(|state, _| {
            state.sessions.clear();
            for session in std::mem::take(&mut state.open).into_values() {
                session.ended.send_replace(true);
            }
            for attempt in std::mem::take(&mut state.connecting).into_values() {
                attempt.abort();
            }
            if has_waiting_commands {
                state.sessions.wanted();
            }
        });
        KnownServer::named(self.server()).straggler.give_up();
        if let Target::Master(sentinels) = &*self.0.target {
            sentinels.disconnect();
        }
    }

    /// Whether [`subscribe`](Self::subscribe) was called.
    pub(super) fn is_subscribed(&self) -> bool {
        self.0.subscribes.load(Ordering::Relaxed)
    }

    /// The earliest time, by the server's clock, since which it has lost nothing that it acknowledged. If asked after a reply,
    /// it is valid for that reply.
    pub(crate) fn kept_since(&self) -> u64 {
        self.0.kept_since.load(Ordering::Acquire)
    }

    /// Sends commands that only read to this replica. `None`: it does not answer soon, or refuses them, so ask the master.
    pub(crate) async fn read(&self, commands: &[Cmd]) -> Option<Vec<Value>> {
        let answers = self.0.env.timeout(REPLICA_LIMIT, self.send(commands)).await?.ok()?;
        let is_refused = answers.iter().any(|answer| matches!(answer, Value::ServerError(_)));
        (!is_refused).then_some(answers)
    }

    /// Reads the marker again, and writes it if it is missing; see [`Store::mark`](crate::store::Store::mark).
    pub(crate) async fn mark(&self, is_new: bool) -> Result<()> {
        let Some(key) = &self.0.marker else { return Ok(()) };
        let run = Run::of(self.server(), &self.send(&Run::questions(Some(key))).await?)?;
        let mut run = run.after(&self.0.state.borrow().run);
        if let Some(command) = run.mark(key, is_new) {
            errors::check(
                &self.0.config.server,
                || "marking the server's data".into(),
                self.write(&[command]).await?.remove(0),
            )?;
        }
        // Under the lock of the state, as a new session may be of another run, and then counts alone.
        let state = self.0.state.borrow();
        if let Some(since) = run.marked_since().filter(|_| state.run.is(&run)) {
            self.0.kept_since.store(since, Ordering::Release);
        }
        Ok(())
    }

    /// The present session, if commands would be sent on it at once and in their order.
    pub(crate) fn ready(&self) -> Option<Ready<'_>> {
        let is_ours = self.0.user.is_none() && !self.0.process.is_inherited();
        if !is_ours {
            return None;
        }
        let session = self.0.state.borrow().usable()?.clone();
        Some(Ready { connection: self, session })
    }

    /// Whether the question for the server's role has to follow the next write.
    fn is_role_due(&self, session: Option<&Session>) -> bool {
        let role = *self.role(session);
        match role {
            Role::Master { since, period } => self.0.env.now() - since >= period,
            Role::Replica => true,
            Role::Unchecked => false,
        }
    }

    async fn write_on(&self, session: Option<&Session>, commands: &[Cmd]) -> Result<Vec<Value>> {
        match self.is_role_due(session) {
            true => Box::pin(self.write_checked(session, commands)).await,
            false => self.send_on(session, commands).await,
        }
    }

    /// Fails a read when its session is replaced. The new session has answered its greeting, so it answers reads. Only writes may be
    /// slow there too.
    async fn unless_replaced<T>(&self, session: &Session, read: impl Future<Output = Result<T>>) -> Result<T> {
        let mut is_replaced = session.is_replaced.subscribe();
        tokio::select! {
            biased;
            replies = read => replies,
            _ = is_replaced.wait_for(|is_replaced| *is_replaced) => {
                Err(errors::no_reply(self.server(), &std::io::ErrorKind::ConnectionAborted.into()))
            }
        }
    }

    /// The present session, or the next one if it comes soon.
    async fn session(&self) -> Result<Arc<Session>> {
        let present = self.0.state.borrow().usable().cloned();
        match present {
            Some(session) => Ok(session),
            // In a box, so that the futures of all operations are small.
            None => Box::pin(self.next_session()).await,
        }
    }

    /// The next session, if it comes soon.
    async fn next_session(&self) -> Result<Arc<Session>> {
        let mut changes = self.0.state.subscribe();
        let attempts = changes.borrow_and_update().attempts;
        self.0.reconnect();
        let attempted = changes.wait_for(|state| state.usable().is_some() || state.attempts > attempts);
        let Config { connect_timeout, response_timeout, .. } = self.0.config;
        let limit =
            if attempts == 0 { connect_timeout + response_timeout } else { CONNECT_WAIT.max(response_timeout / 2) };
        let _ = self.0.env.timeout(limit, attempted).await.map(drop);
        let state = self.0.state.borrow();
        state.usable().cloned().ok_or_else(|| state.error.clone())
    }
}

impl Transport for ServerConnection {
    fn server(&self) -> &str {
        &self.0.config.server
    }

    async fn send(&self, commands: &[Cmd]) -> Result<Vec<Value>> {
        let Some(session) = self.own_session().await? else { return self.send_on(None, commands).await };
        self.unless_replaced(&session, self.send_on(Some(&session), commands)).await
    }

    async fn write(&self, commands: &[Cmd]) -> Result<Vec<Value>> {
        let Some(session) = self.own_session().await? else { return self.write_on(None, commands).await };
        let replies = self.write_on(Some(&session), commands);
        // Reads that need the master come this way too.
        let replies = if commands.first().is_some_and(is_script) {
            let replies = replies.await?;
            self.0.has_written(&session);
            replies
        } else {
            Box::pin(self.unless_replaced(&session, replies)).await?
        };
        session.notice_refusal(&replies);
        Ok(replies)
    }
}

/// A session that is open now, for the short ways of operations.
pub(crate) struct Ready<'a> {
    connection: &'a ServerConnection,
    session: Arc<Session>,
}

impl Ready<'_> {
    /// Whether the server has refused the user a command in this session.
    pub(crate) fn has_refused(&self) -> bool {
        self.session.has_refused.load(Ordering::Relaxed)
    }

    pub(crate) fn delete(&self) -> &Delete {
        &self.session.delete
    }

    /// Whether an operation would be written alone now.
    pub(crate) fn is_quiet(&self) -> bool {
        self.session.socket.is_quiet()
    }

    /// Writes an operation. With a `slot`, it may be joined with others of that slot.
    ///
    /// # Errors
    ///
    /// As [`Transport::send`].
    pub(crate) async fn write(&self, slot: Option<u16>, part: Part) -> Result<Replies> {
        let (connection, session) = (self.connection, &*self.session);
        let replies = match slot {
            Some(slot) if !connection.is_role_due(Some(session)) => {
                connection.received(session, session.socket.join(slot, part).await)?
            }
            _ => Box::pin(connection.write_on(Some(session), part.commands())).await?.into(),
        };
        session.notice_refusal(&replies);
        connection.0.has_written(session);
        Ok(replies)
    }

    /// Releases a lock without the script. False if that is not possible: then nothing has changed.
    ///
    /// # Errors
    ///
    /// As [`Transport::send`].
    pub(crate) async fn release(&self, lock: &str, id: RequestId) -> Result<bool> {
        let Some(command) = self.delete().command(lock, id) else { return Ok(false) };
        let replies = self.connection.write_on(Some(&self.session), &[command]).await?;
        self.connection.0.has_written(&self.session);
        Ok(self.delete().has_deleted(&replies[0]))
    }
}

fn is_script(command: &Cmd) -> bool {
    matches!(command.args_iter().next(), Some(Arg::Simple(name)) if name.starts_with(b"EVAL"))
}

/// The question for the server's [`Identity`]. Redis 6.0 needs the protocol, but on the program's connection that could change it.
fn who(session: Option<&Session>) -> Cmd {
    match session {
        Some(session) if session.socket.has_pushes => redis::cmd("HELLO").arg(3).take(),
        Some(_) => redis::cmd("INFO"),
        None => redis::cmd("HELLO"),
    }
}
