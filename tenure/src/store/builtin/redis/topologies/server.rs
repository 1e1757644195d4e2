//! The connection to one server. It reconnects by itself, as `sessions.rs` decides.
//!
//! Commands and notifications share one connection, so a notification keeps its place among the replies. Nothing is sent
//! twice. A command waits for the first session as long as connecting may take, and for later ones up to [`CONNECT_WAIT`].
//! Then it fails as [`Unavailable`](ErrorKind::Unavailable): the server has not run it. If the session ends before the reply,
//! the command fails as [`NoReply`](ErrorKind::NoReply).

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use futures_util::future::BoxFuture;
use redis::{Arg, Cmd, PushKind, Value};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tracing::Level;

use super::belonging::KnownCluster;
use super::sentinel::Sentinels;
use super::sessions::{Action, Id, Sessions};
use crate::base::env;
use crate::base::env::{Env, Executor, Moment};
use crate::base::error::{Cause, Error, ErrorKind, Result};
use crate::base::process::Process;
use crate::base::sync::{Mutex, MutexGuard};
use crate::record::{Inbox, Micros, Notification, NotificationKind, RequestId};
use crate::store::builtin::redis::connection::data_loss::Run;
use crate::store::builtin::redis::connection::delete::Delete;
use crate::store::builtin::redis::connection::join::{Part, Replies};
use crate::store::builtin::redis::connection::role::{Identity, Role};
use crate::store::builtin::redis::connection::silence::Standing;
use crate::store::builtin::redis::connection::socket::{Push, Socket};
use crate::store::builtin::redis::connection::transport::Transport;
use crate::store::builtin::redis::connection::user_connection::RedisConnection;
use crate::store::builtin::redis::connection::{dial, role, user_connection};
use crate::store::builtin::redis::errors;
use crate::store::builtin::redis::keys::Keys;
use crate::store::builtin::redis::url::{Address, Config};
use crate::store::shared::Hub;
use crate::store::shared::net::listener::keep_listening;
use crate::store::shared::net::server::KnownServer;

/// How long a command waits for a session that is not the first one, unless half of `response_timeout` is longer.
const CONNECT_WAIT: Duration = Duration::from_secs(1);
/// How long a replica may take before the master is asked.
const REPLICA_LIMIT: Duration = Duration::from_millis(500);

/// The server to connect to.
pub(crate) enum Target {
    /// The one in the configuration.
    Server,
    /// The one in the configuration, if it belongs to that cluster.
    Node(Arc<KnownCluster>),
    /// The master that the Sentinels agree on.
    Master(Arc<Sentinels>),
    /// A replica that the Sentinels know, or the master if no replica is fit.
    Replica(Arc<Sentinels>),
}

/// Clones share one connection.
#[derive(Clone)]
pub(crate) struct ServerConnection(Arc<Inner>);

struct Inner {
    env: Env,
    process: Process,
    config: Config,
    target: Arc<Target>,
    /// The program's connection, which then gets all commands. Ours is only for notifications.
    user: Option<Arc<dyn RedisConnection>>,
    role_of_user: Mutex<Role>,
    /// What the server of the first session said about itself.
    first: Arc<OnceLock<Identity>>,
    hub: Hub,
    /// Where this store's notifications are published.
    channel: Arc<str>,
    /// Whether each session subscribes to `channel`.
    subscribes: AtomicBool,
    /// The key of a quorum node's marker; see `connection/data_loss.rs`.
    marker: Option<String>,
    kept_since: AtomicU64,
    state: watch::Sender<State>,
}

struct State {
    sessions: Sessions,
    /// The present session, and those that were replaced.
    open: BTreeMap<Id, Arc<Session>>,
    /// The tasks of the attempts to connect.
    connecting: BTreeMap<Id, JoinHandle<()>>,
    /// The task that wakes `sessions`.
    timer: Option<JoinHandle<()>>,
    /// The server's run at the last session.
    run: Run,
    /// Why there is no session.
    error: Error,
    /// The number of finished attempts to connect.
    attempts: u64,
}

impl State {
    fn present(&self) -> Option<&Arc<Session>> {
        self.open.get(&self.sessions.present()?)
    }

    fn usable(&self) -> Option<&Arc<Session>> {
        self.present().filter(|session| session.socket.standing() != Standing::Overdue)
    }
}

struct Session {
    id: Id,
    socket: Socket,
    identity: Identity,
    role: Mutex<Role>,
    run: Run,
    delete: Delete,
    /// The server has answered a write.
    has_written: AtomicBool,
    /// The user lacked a right.
    has_refused: AtomicBool,
    is_replaced: watch::Sender<bool>,
    ended: Arc<watch::Sender<bool>>,
}

impl ServerConnection {
    /// A connection that is made when a command first needs it.
    pub(crate) fn new(config: Config, target: Target, env: Env) -> Self {
        Self(Arc::new(Inner::new(config, target, env)))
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
        Self(Arc::new(Inner { user, hub, channel, marker, kept_since, ..Inner::new(config, target, env) }))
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
            Some(session) => self.0.subscribe(&session),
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

impl Session {
    fn notice_refusal(&self, replies: &[Value]) {
        if replies.iter().any(|reply| errors::has_code(reply, "NOPERM")) {
            self.has_refused.store(true, Ordering::Relaxed);
        }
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

impl Inner {
    fn new(config: Config, target: Target, env: Env) -> Self {
        let state = State {
            sessions: Sessions::new(),
            open: BTreeMap::new(),
            connecting: BTreeMap::new(),
            timer: None,
            run: Run::default(),
            error: unavailable(&config, "not connected yet"),
            attempts: 0,
        };
        Self {
            env,
            process: Process::default(),
            config,
            target: target.into(),
            user: None,
            role_of_user: Mutex::new(Role::Unchecked),
            first: Arc::default(),
            hub: Hub::new(),
            channel: "".into(),
            subscribes: AtomicBool::new(false),
            marker: None,
            kept_since: AtomicU64::new(0),
            state: watch::Sender::new(state),
        }
    }

    fn attempt(self: &Arc<Self>, id: Id) -> Attempt {
        Attempt {
            id,
            connection: Arc::downgrade(self),
            env: self.env.clone(),
            config: self.config.clone(),
            target: self.target.clone(),
            marker: self.marker.clone(),
            first: self.first.clone(),
            is_beside_silent_session: false,
        }
    }

    fn received(&self, push: &Push) {
        if let (PushKind::Message, [_channel, Value::BulkString(text)]) = (&push.0, &push.1[..])
            && let Some(notification) = Notification::parse(&String::from_utf8_lossy(text), Inbox::from(""))
        {
            if let Some(session) = self.state.borrow().present() {
                session.delete.forget(notification.id);
            }
            match notification.kind {
                // The replicas may not have the grant yet. The waiter asks again, and that reply waits for them.
                NotificationKind::Granted(_) if self.config.replicas > 0 => self.hub.wake(notification.id),
                _ => self.hub.deliver(&notification),
            }
        }
    }

    /// Reports an event to the state, and carries out what `sessions.rs` then decides. Commands that wait for a session look again.
    fn update<T>(self: &Arc<Self>, event: impl FnOnce(&mut State, Moment) -> T) -> T {
        let mut result = None;
        self.state.send_modify(|state| {
            let now = self.env.now();
            result = Some(event(state, now));
            for action in state.sessions.actions(self.is_awaited(), now) {
                self.carry_out(action, state);
            }
            if let Some(timer) = state.timer.take() {
                timer.abort();
            }
            state.timer = state.sessions.wakes_at().and_then(|moment| self.update_at(moment));
        });
        result.expect("`send_modify` calls its function")
    }

    fn update_at(self: &Arc<Self>, moment: Moment) -> Option<JoinHandle<()>> {
        let env = self.env.clone();
        let inner = Arc::downgrade(self);
        Executor::Thread.spawn(async move {
            env.sleep_until(moment).await;
            if let Some(inner) = inner.upgrade() {
                inner.update(|_, _| {});
            }
        })
    }

    /// Whether a command or a waiter needs a session.
    fn is_awaited(&self) -> bool {
        // If commands go to the program's connection, no later command would connect again for the notifications.
        let is_for_notifications = self.user.is_some() && self.subscribes.load(Ordering::Relaxed);
        // Each waiting command has a receiver of the state.
        self.state.receiver_count() > 0 || !self.hub.is_empty() || is_for_notifications
    }

    fn carry_out(self: &Arc<Self>, action: Action, state: &mut State) {
        match action {
            Action::Connect(id) => {
                let attempt = Attempt { is_beside_silent_session: state.present().is_some(), ..self.attempt(id) };
                if let Some(task) = Executor::Thread.spawn(attempt.run()) {
                    state.connecting.insert(id, task);
                }
            }
            Action::Retire(id) => {
                if let Some(session) = state.open.get(&id) {
                    session.is_replaced.send_replace(true);
                    session.socket.retire();
                }
            }
            Action::End(id) => {
                if let Some(task) = state.connecting.remove(&id) {
                    task.abort();
                }
                if let Some(session) = state.open.remove(&id) {
                    session.ended.send_replace(true);
                    session.socket.close();
                }
            }
        }
    }

    fn connected(self: &Arc<Self>, session: Session) {
        let session = Arc::new(session);
        let id = session.id;
        let is_present = self.update(|state, now| {
            state.connecting.remove(&id);
            state.open.insert(id, session.clone());
            state.sessions.connected(id, now);
            let is_present = state.sessions.present() == Some(id);
            if is_present {
                state.run = session.run.clone().after(&state.run);
                self.kept_since.fetch_max(state.run.kept_since(), Ordering::AcqRel);
                state.attempts += 1;
            }
            is_present
        });
        if !is_present {
            return;
        }
        self.watch_standing(&session);
        if self.subscribes.load(Ordering::Acquire) {
            self.subscribe(&session);
        }
        // It may have ended before it was the present one.
        if *session.ended.borrow() {
            self.lost(id);
        }
    }

    fn watch_standing(self: &Arc<Self>, session: &Session) {
        let inner = Arc::downgrade(self);
        let id = session.id;
        let mut standings = session.socket.standings();
        standings.mark_changed();
        Executor::Thread.spawn(async move {
            while let (Ok(()), Some(inner)) = (standings.changed().await, inner.upgrade()) {
                let standing = *standings.borrow_and_update();
                inner.update(|state, _| {
                    if standing == Standing::Overdue && state.sessions.present() == Some(id) {
                        state.error = unavailable(&inner.config, "it sent no reply in time").because(Cause::Silent);
                    }
                    state.sessions.standing_changed(id, standing);
                });
            }
        });
    }

    /// The server has answered a write of that session.
    fn has_written(self: &Arc<Self>, session: &Session) {
        if !session.has_written.load(Ordering::Relaxed) {
            session.has_written.store(true, Ordering::Relaxed);
            self.update(|state, _| state.sessions.has_written(session.id));
        }
    }

    /// Ends a session. If it is the present one, this starts to connect again.
    fn lost(self: &Arc<Self>, id: Id) {
        self.update(|state, now| {
            if state.sessions.present() == Some(id) {
                state.error = unavailable(&self.config, "the connection was lost");
            }
            state.sessions.lost(id, &self.env, now);
        });
    }

    /// Connects in the background, unless that is under way or not needed.
    fn reconnect(self: &Arc<Self>) {
        // An update wakes all waiting commands, so a crowd of them must not cause one each.
        if !self.state.borrow().sessions.is_searching() {
            self.update(|state, _| state.sessions.wanted());
        }
    }

    /// Subscribes a session to the store's channel. If the server refuses, waiters poll, and the subscription is tried again
    /// while the session lasts, as somebody may grant the right.
    fn subscribe(&self, session: &Arc<Session>) {
        if !session.socket.has_pushes {
            return;
        }
        let (mut ended, session) = (session.ended.subscribe(), Arc::downgrade(session));
        let (server, channel, mut is_first) = (self.config.server.clone(), self.channel.clone(), true);
        let listening = keep_listening(self.env.clone(), self.hub.clone(), move |listener| {
            let (session, server, is_first) = (session.upgrade(), server.clone(), std::mem::take(&mut is_first));
            let command = redis::cmd("SUBSCRIBE").arg(&*channel).take();
            async move {
                let Some(session) = session else { return Ok(()) };
                let refusal =
                    session.socket.subscribe(&command).await.map_err(|error| errors::no_reply(&server, &error))?;
                // The session has to end with the store.
                drop(session);
                if refusal.is_none() || is_first {
                    listener.began();
                }
                let Some(Value::ServerError(error)) = refusal else { return std::future::pending().await };
                let error = errors::refused(&server, "subscribing", &error);
                if is_first {
                    let error = error.clone();
                    env::log(
                        Level::WARN,
                        move || tracing::warn!(%error, "no notifications of grants: waiters poll instead"),
                    );
                }
                Err(error)
            }
        });
        // It is sent at once, so that the server has it before this client's next command.
        let Some(runtime) = Executor::Thread.runtime() else { return };
        let _entered = runtime.enter();
        env::start(async move {
            tokio::select! {
                biased;
                _ = ended.wait_for(|ended| *ended) => {}
                () = listening => {}
            }
        });
    }
}

/// One attempt to connect. It does not keep the connection alive, whose attempts would otherwise never end on a server that hangs.
struct Attempt {
    id: Id,
    connection: Weak<Inner>,
    env: Env,
    config: Config,
    target: Arc<Target>,
    marker: Option<String>,
    first: Arc<OnceLock<Identity>>,
    is_beside_silent_session: bool,
}

impl Attempt {
    /// Connects, and reports the result to the connection.
    fn run(self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            // A failover takes longer than one attempt, and commands on a silent session get no error that would show it.
            if self.is_beside_silent_session {
                self.target.may_have_moved();
            }
            let result = self.connect().await;
            let Some(connection) = self.connection.upgrade() else { return };
            match result {
                Ok(session) => connection.connected(session),
                Err(error) => connection.update(|state, now| {
                    state.error = error;
                    state.attempts += 1;
                    state.sessions.failed(self.id, &self.env, now);
                }),
            }
        })
    }

    async fn connect(&self) -> Result<Session> {
        let id = self.id;
        let ended = Arc::new(watch::Sender::new(false));
        let (inner, its_end) = (self.connection.clone(), ended.clone());
        let on_push = move |push: Option<Push>| match (inner.upgrade(), push) {
            (Some(inner), Some(push)) => inner.received(&push),
            (Some(inner), None) => {
                its_end.send_replace(true);
                inner.lost(id);
            }
            (None, _) => {}
        };
        let address = self.target.address().await?;
        let config = address.as_ref().map_or_else(|| self.config.clone(), |address| self.config.at(address));
        let asked = self.env.now();
        let (socket, identity) = dial::connect(&config, &self.env, Box::new(on_push)).await?;
        identity.check(&config.server)?;
        let questions = [vec![Role::setting()], Run::questions(self.marker.as_deref())].concat();
        let answers = socket.send(&questions).await.map_err(|error| errors::unreachable(&config, error))?;
        let run = Run::of(&config.server, &answers[1..])?;
        match &*self.target {
            Target::Node(cluster) => Box::pin(cluster.check(&config, &socket)).await?,
            _ => identity.check_against(self.first.get_or_init(|| identity.clone()), &config.server)?,
        }
        let role = Mutex::new(Role::new(&identity, &answers[0], asked));
        if let Some(address) = address {
            self.target.check_role(&self.config, &address, &identity)?;
            self.watch_for_failover(address, &ended);
        }
        let delete = Delete::of(&identity);
        Ok(Session {
            id,
            socket,
            identity,
            role,
            run,
            delete,
            has_written: false.into(),
            has_refused: false.into(),
            is_replaced: watch::Sender::new(false),
            ended,
        })
    }

    /// Ends the session when the Sentinels name another server.
    fn watch_for_failover(&self, address: Address, ended: &Arc<watch::Sender<bool>>) {
        let id = self.id;
        let (target, mut has_ended) = (self.target.clone(), ended.subscribe());
        let (inner, ended) = (self.connection.clone(), Arc::downgrade(ended));
        Executor::Thread.spawn(async move {
            tokio::select! {
                () = target.moved(&address) => {}
                _ = has_ended.wait_for(|ended| *ended) => return,
            }
            if let Some((inner, ended)) = inner.upgrade().zip(ended.upgrade()) {
                let server = inner.config.server.clone();
                env::log(Level::INFO, move || tracing::info!(%server, from = %address, "the master has moved"));
                ended.send_replace(true);
                inner.lost(id);
            }
        });
    }
}

impl Target {
    /// The address of the server to connect to now, if the Sentinels name it.
    async fn address(&self) -> Result<Option<Address>> {
        match self {
            Self::Server | Self::Node(_) => Ok(None),
            Self::Master(sentinels) => sentinels.master().await.map(Some),
            Self::Replica(sentinels) => sentinels.reader().await.map(Some),
        }
    }

    /// Checks that a master considers itself one. During a failover the Sentinels may know of it earlier or later.
    fn check_role(&self, config: &Config, address: &Address, identity: &Identity) -> Result<()> {
        if matches!(self, Self::Replica(_)) || !identity.is_replica {
            return Ok(());
        }
        let message =
            format!("the Sentinels name {address} as master, but it is a replica. A failover is under way: try again");
        Err(unavailable(config, &message))
    }

    /// Lets a cluster read its map again. The Sentinels are asked anyway.
    fn may_have_moved(&self) {
        if let Self::Node(cluster) = self {
            cluster.node_is_silent();
        }
    }

    /// Completes when the Sentinels no longer name this server.
    async fn moved(&self, from: &Address) {
        match self {
            Self::Server | Self::Node(_) => std::future::pending().await,
            Self::Master(sentinels) => sentinels.master_moved(from).await,
            Self::Replica(sentinels) => sentinels.reader_moved(from).await,
        }
    }
}

fn unavailable(config: &Config, why: &str) -> Error {
    Error::new(ErrorKind::Unavailable, format!("Redis at {}: {why}", config.server))
}
