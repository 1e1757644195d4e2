//! Keeps a session open to one server, by feeding each event to `sessions.rs` and acting on its decisions.
//!
//! `attempt.rs` opens a session (`session.rs`), and `subscription.rs` subscribes it to the store's notifications.
//! `grants.rs` keeps what the sessions have shown about the server's grants, and `outage.rs` how long it has been
//! unreachable.
//!
//! A command waits for the first session for as long as connecting may take, and for later sessions for up to
//! [`CONNECT_WAIT`].

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinHandle;

use self::attempt::SessionAttempt;
use self::grants::Grants;
use self::outage::Outage;
use self::session::Session;
use super::sessions::{Action, Id, Sessions};
use super::target::Target;
use crate::base::env::{Env, Executor, Moment};
use crate::base::error::{Cause, Error, Result};
use crate::base::process::Process;
use crate::base::sync::Mutex;
use crate::record::{Inbox, Micros, Notification, NotificationKind};
use crate::store::builtin::redis::connection::data_loss::ServerRun;
use crate::store::builtin::redis::connection::dial;
use crate::store::builtin::redis::connection::fitness::Fitness;
use crate::store::builtin::redis::connection::role::{Identity, Role};
use crate::store::builtin::redis::connection::silence::Standing;
use crate::store::builtin::redis::connection::socket::Push;
use crate::store::builtin::redis::connection::user_connection::RedisConnection;
use crate::store::builtin::redis::errors;
use crate::store::builtin::redis::keys::Keys;
use crate::store::builtin::redis::url::Config;
use crate::store::shared::net::server::KnownServer;
use crate::store::shared::{Hub, Incarnation};

mod attempt;
pub(super) mod grants;
mod outage;
pub(super) mod session;
mod subscription;

/// How long a command waits for a reconnect, unless half of `response_timeout` is longer.
const CONNECT_WAIT: Duration = Duration::from_secs(1);

/// The `kept_since` value when we can't know what the server has lost. No time is later, so no write is vouched for.
const KEPT_SINCE_UNKNOWN: Micros = Micros::MAX;

pub(super) struct Connector {
    pub(super) env: Env,
    pub(super) process: Process,
    pub(super) config: Config,
    target: Arc<Target>,
    /// If set, all commands use the application's connection, and our sessions only carry notifications.
    pub(super) user_connection: Option<Arc<dyn RedisConnection>>,
    pub(super) role_behind_user_connection: Mutex<Role>,
    /// What the server of the first session said about itself.
    first_identity: Arc<OnceLock<Identity>>,
    hub: Hub,
    /// Where this store's notifications are published.
    channel: Arc<str>,
    /// Whether each session subscribes to `channel`.
    subscribes: AtomicBool,
    /// Whether it subscribes to the channel for broadcasts too.
    hears_broadcasts: AtomicBool,
    /// The key of a quorum node's marker; see `connection/data_loss.rs`.
    pub(super) marker_key: Option<String>,
    /// The time on the server's clock since which it has kept every acknowledged write.
    kept_since: AtomicU64,
    /// `None` before the first session, and when using the application's connection.
    incarnation: Mutex<Option<Incarnation>>,
    pub(super) grants: Grants,
    /// Every command that is waiting for a session holds a receiver.
    state: watch::Sender<State>,
}

struct State {
    sessions: Sessions,
    /// The current session, and any replaced ones.
    open: BTreeMap<Id, Arc<Session>>,
    connecting: BTreeMap<Id, JoinHandle<()>>,
    /// The task that wakes `sessions`.
    timer: Option<JoinHandle<()>>,
    /// The run of the server's process that the last session reached.
    run: ServerRun,
    /// When the latest session became the current one.
    adopted_at: Option<Moment>,
    outage: Outage,
    /// Why there is no session.
    error: Error,
    /// The number of connection attempts that have succeeded or failed.
    finished_attempts: u64,
    /// Another server has taken over, so no session may open again.
    is_deposed: bool,
}

impl State {
    fn search_if_needed(&mut self) {
        if !self.is_deposed {
            self.sessions.search_if_needed();
        }
    }

    fn present(&self) -> Option<&Arc<Session>> {
        let id = self.sessions.present()?;
        self.open.get(&id)
    }

    /// The current session, if it accepts commands.
    fn usable(&self) -> Option<&Arc<Session>> {
        self.present().filter(|session| session.socket.standing() != Standing::Overdue)
    }
}

impl Connector {
    /// Creates an unconnected connector without notifications.
    pub(super) fn new(config: Config, target: Target, env: Env) -> Self {
        let state = State {
            sessions: Sessions::new(),
            open: BTreeMap::new(),
            connecting: BTreeMap::new(),
            timer: None,
            run: ServerRun::default(),
            adopted_at: None,
            outage: Outage::default(),
            error: errors::unavailable(&config, "not connected yet"),
            finished_attempts: 0,
            is_deposed: false,
        };

        Self {
            env,
            process: Process::current(),
            grants: Grants::new(&config.server, config.accepted_risks),
            config,
            target: Arc::new(target),
            user_connection: None,
            role_behind_user_connection: Mutex::new(Role::Unchecked),
            first_identity: Arc::default(),
            hub: Hub::new(),
            channel: Arc::from(""),
            subscribes: AtomicBool::new(false),
            hears_broadcasts: AtomicBool::new(false),
            marker_key: None,
            kept_since: AtomicU64::new(0),
            incarnation: Mutex::default(),
            state: watch::Sender::new(state),
        }
    }

    /// Creates a store's connector, which forwards notifications from `channel` to `hub`.
    pub(super) fn with_inbox(
        config: Config,
        target: Target,
        env: Env,
        hub: Hub,
        channel: Arc<str>,
        user_connection: Option<Arc<dyn RedisConnection>>,
    ) -> Self {
        let mut connector = Self { user_connection, hub, channel, ..Self::new(config, target, env) };
        if connector.user_connection.is_some() {
            // The application's connection could reconnect to a server that has lost data without us noticing.
            connector.kept_since = AtomicU64::new(KEPT_SINCE_UNKNOWN);
        } else {
            connector.marker_key = Some(Keys::new(&connector.config.prefix).marker_key());
        }
        connector
    }

    /// Makes one connection attempt, unless commands use the application's connection.
    pub(super) async fn open(self: &Arc<Self>) -> Result<()> {
        if self.user_connection.is_some() {
            return Ok(());
        }

        let id = self.update(|state, now| state.sessions.begin_attempt(now));
        match SessionAttempt::new(self, id).connect().await {
            Ok(session) => {
                self.adopt_session(session);
                Ok(())
            }
            // A single server may be an unsuitable proxy, which `explain` detects.
            Err(error) if matches!(*self.target, Target::Server) => {
                Err(dial::explain(&self.config, &self.env, error).await)
            }
            Err(error) => Err(error),
        }
    }

    /// Closes the connections once their commands have completed. The next command reconnects.
    pub(super) fn disconnect(self: &Arc<Self>) {
        self.subscribes.store(false, Ordering::Release);
        self.hears_broadcasts.store(false, Ordering::Release);
        let has_waiting_commands = self.has_waiting_commands();
        self.update(|state, _| {
            state.sessions.clear();
            // Drop the sessions without closing their sockets. In-flight commands hold their own references, so each
            // socket closes after its last command.
            for session in std::mem::take(&mut state.open).into_values() {
                session.has_ended.send_replace(true);
            }
            for attempt in std::mem::take(&mut state.connecting).into_values() {
                attempt.abort();
            }

            if has_waiting_commands {
                state.search_if_needed();
            }
        });

        // A timed-out attempt is no longer in `connecting`, but keeps running in `late_answer_waiter`.
        KnownServer::find_or_create(&self.config.server).late_answer_waiter.give_up();
        if let Target::Master(sentinels) = &*self.target {
            sentinels.disconnect();
        }
    }

    /// Ends all sessions for good. Commands in flight fail as unanswered, and all others as not sent.
    pub(super) fn depose(self: &Arc<Self>) {
        self.update(|state, _| {
            state.is_deposed = true;
            state.sessions.clear();
            let ids: Vec<Id> = state.open.keys().chain(state.connecting.keys()).copied().collect();
            for id in ids {
                self.carry_out(Action::End(id), state);
            }
        });
    }

    pub(super) fn usable_session(&self) -> Option<Arc<Session>> {
        self.state.borrow().usable().cloned()
    }

    /// Since when all commands have used the current session, if it's usable and its server is known to be the master.
    pub(super) fn known_master_since(&self) -> Option<Moment> {
        let state = self.state.borrow();
        let is_known_master = state.usable()?.role.lock().is_known_master(self.env.now());
        if is_known_master { state.adopted_at } else { None }
    }

    /// The current session, or the next one if it opens soon.
    pub(super) async fn session(self: &Arc<Self>) -> Result<Arc<Session>> {
        match self.usable_session() {
            Some(session) => Ok(session),
            // Boxed to keep every operation's future small.
            None => Box::pin(self.next_session()).await,
        }
    }

    /// Starts connecting and waits for a session. Fails if an attempt fails, or if none opens soon.
    async fn next_session(self: &Arc<Self>) -> Result<Arc<Session>> {
        // `has_waiting_commands` counts receivers, so this command counts as waiting from here on.
        let mut changes = self.state.subscribe();
        let attempts_before = changes.borrow_and_update().finished_attempts;
        self.reconnect();

        let session_or_failure = changes.wait_for(|state| {
            state.usable().is_some() || state.is_deposed || state.finished_attempts > attempts_before
        });
        let Config { connect_timeout, response_timeout, .. } = self.config;
        let is_first_session = attempts_before == 0;
        let limit =
            if is_first_session { connect_timeout + response_timeout } else { CONNECT_WAIT.max(response_timeout / 2) };
        // However the wait ends, the state has either a session or the reason why there isn't one.
        let _ = self.env.timeout(limit, session_or_failure).await;

        let state = self.state.borrow();
        if state.is_deposed {
            // `HungUp` makes the caller retry once, which reaches the new master.
            return Err(
                errors::unavailable(&self.config, "another node has taken over. Try again").with_cause(Cause::HungUp)
            );
        }
        state.usable().cloned().ok_or_else(|| state.error.clone())
    }

    /// Connects in the background, unless that's unnecessary or already in progress.
    fn reconnect(self: &Arc<Self>) {
        // An update wakes every waiting command, so only the first one should trigger it.
        let is_searching = self.state.borrow().sessions.is_searching();
        if !is_searching {
            self.update(|state, _| state.search_if_needed());
        }
    }

    /// Subscribes the present session and all later ones to the store's channel.
    pub(super) fn subscribe(self: &Arc<Self>) {
        // Most calls stop at this cheap load. The swap below picks one of any that race past it.
        if self.is_subscribed() {
            return;
        }
        let was_subscribed = self.subscribes.swap(true, Ordering::AcqRel);
        if was_subscribed {
            return;
        }

        let session = self.state.borrow().present().cloned();
        match session {
            Some(session) => subscription::start(self, &session, self.channel.clone()),
            // The new session subscribes when it opens.
            None => self.reconnect(),
        }
    }

    pub(super) fn subscribe_to_broadcasts(self: &Arc<Self>) {
        if self.hears_broadcasts.swap(true, Ordering::AcqRel) {
            return;
        }
        self.subscribe();
        let session = self.state.borrow().present().cloned();
        if let Some(session) = session {
            subscription::start(self, &session, self.broadcast_channel());
        }
    }

    fn broadcast_channel(&self) -> Arc<str> {
        Keys::new(&self.config.prefix).broadcast_channel().into()
    }

    pub(super) fn is_subscribed(&self) -> bool {
        self.subscribes.load(Ordering::Relaxed)
    }

    pub(super) fn kept_since(&self) -> Micros {
        self.kept_since.load(Ordering::Acquire)
    }

    pub(super) fn incarnation(&self) -> Option<Incarnation> {
        *self.incarnation.lock()
    }

    pub(super) fn with_unreported_failover(&self, run: ServerRun) -> ServerRun {
        run.with_failover_since(&self.state.borrow().run)
    }

    /// Sets `kept_since` from the marker of `run`, if `run` wrote it and is the run that the last session reached.
    pub(super) fn adopt_marker_of(&self, run: &ServerRun) {
        // Keep the state locked until the time is stored. Otherwise, a new session could reach another run in between,
        // and we'd overwrite its time with the old one.
        let state = self.state.borrow();
        if let Some(since) = run.time_in_own_marker()
            && state.run.is_same_as(run)
        {
            self.kept_since.store(since, Ordering::Release);
        }
    }

    /// Only a session's first answered write matters to `sessions.rs`.
    pub(super) fn write_was_answered(self: &Arc<Self>, session: &Session) {
        if !session.has_written.load(Ordering::Relaxed) {
            session.has_written.store(true, Ordering::Relaxed);
            self.update(|state, _| state.sessions.write_was_answered(session.id));
        }
    }

    /// Ends a session, and starts reconnecting if it was the current one.
    pub(super) fn end_session(self: &Arc<Self>, id: Id) {
        self.update(|state, now| {
            if state.sessions.present() == Some(id) {
                state.error = errors::unavailable(&self.config, "the connection was lost");
            }
            state.sessions.lost(id, &self.env, now);
        });
    }

    fn record_failed_attempt(self: &Arc<Self>, id: Id, error: Error) {
        self.update(|state, now| {
            state.error = error;
            state.outage.record_failure(now);
            state.finished_attempts += 1;
            state.sessions.failed(id, &self.env, now);
        });
    }

    /// Makes a newly opened session the current one, unless its attempt was canceled.
    fn adopt_session(self: &Arc<Self>, session: Session) {
        let session = Arc::new(session);
        let id = session.id;
        let mut may_have_lost_holds = false;
        let is_present = self.update(|state, now| {
            state.connecting.remove(&id);
            state.open.insert(id, session.clone());
            state.sessions.connected(id, now);

            let is_present = state.sessions.present() == Some(id);
            if is_present {
                // Without `INFO`, all runs look the same. Assuming a failover then would cost a slow server its holds.
                if session.identity.is_replica() || !session.run.is_same_as(&state.run) {
                    state.sessions.master_has_changed();
                }
                let may_be_other_run = session.run.id().is_empty() || !session.run.is_same_as(&state.run);
                may_have_lost_holds = state.adopted_at.is_some() && may_be_other_run;
                state.adopted_at = Some(now);
                // No command can use the session before this update ends, so no grant slips through.
                let outage = state.outage.end(now);
                self.update_grants(&session, &state.run, outage, now);
                state.run = session.run.clone().with_failover_since(&state.run);
                // A restart or a failover since the last session may have lost writes.
                self.kept_since.fetch_max(state.run.kept_since(), Ordering::AcqRel);
                if self.user_connection.is_none() {
                    *self.incarnation.lock() = Some(state.run.incarnation());
                }
                state.finished_attempts += 1;
            }
            is_present
        });
        if !is_present {
            return;
        }

        self.watch_standing(&session);
        if self.subscribes.load(Ordering::Acquire) {
            subscription::start(self, &session, self.channel.clone());
        }
        if self.hears_broadcasts.load(Ordering::Acquire) {
            subscription::start(self, &session, self.broadcast_channel());
        }
        if may_have_lost_holds {
            self.hub.check_holds();
            // Schedulers watch for a restart, also without a subscription. A subscription wakes them once it's confirmed.
            if !(self.is_subscribed() && session.socket.has_pushes) {
                self.hub.wake_all();
            }
        }

        // If the socket ended before the session became current, that report was ignored, so repeat it.
        if *session.has_ended.borrow() {
            self.end_session(id);
        }
    }

    /// Records what a new session says about the server's grants. `before` is the run that the last session reached.
    fn update_grants(&self, session: &Session, before: &ServerRun, outage: Duration, now: Moment) {
        let is_same_run = session.run.is_same_as(before);
        let is_same_address = self.grants.server() == session.fitness.server;
        self.grants.update_fitness(|fitness| {
            // The probe recognises an unsupported server even without `INFO`, but only when the store is opened.
            let known = fitness.unsupported.filter(|_| is_same_run);
            *fitness = Fitness { unsupported: session.fitness.unsupported.or(known), ..session.fitness.clone() };
        });
        self.grants.schedule_check(&session.fitness, now);

        if !is_same_run {
            // If the Sentinels name another address, that is a failover and not a restart.
            let unknown = ServerRun::default();
            let at_this_address = if is_same_address { before } else { &unknown };
            let wait = session.run.hold_back(at_this_address, session.is_local, outage);
            if !wait.is_zero() {
                self.grants.hold_back_until(now + wait);
            }
        }
    }

    /// Spawns a task that reports whenever the session goes silent or recovers.
    fn watch_standing(self: &Arc<Self>, session: &Session) {
        let connector = Arc::downgrade(self);
        let id = session.id;
        let mut standings = session.socket.standings();
        // The standing may already have changed, so start by reporting the current one.
        standings.mark_changed();

        Executor::OwnThread.spawn(async move {
            while standings.changed().await.is_ok() {
                let Some(connector) = connector.upgrade() else { return };
                let standing = *standings.borrow_and_update();
                connector.standing_changed(id, standing);
            }
        });
    }

    fn standing_changed(self: &Arc<Self>, id: Id, standing: Standing) {
        self.update(|state, _| {
            if standing == Standing::Overdue && state.sessions.present() == Some(id) {
                state.error = errors::unavailable(&self.config, "it sent no reply in time").with_cause(Cause::Silent);
            }
            state.sessions.standing_changed(id, standing);
        });
    }

    fn deliver_notification(&self, push: &Push) {
        let Some(text) = push.published_text() else { return };
        let text = String::from_utf8_lossy(text);
        // A received notification doesn't need a destination channel.
        let no_channel = Inbox::from("");
        let Some(notification) = Notification::parse(&text, no_channel) else { return };

        let request_id = notification.id;
        // A notification means that the lock's value has probably changed, so a conditional delete would fail.
        if let Some(session) = self.state.borrow().present() {
            session.conditional_delete.forget_value_of(request_id);
        }

        match notification.kind {
            // With `replicas=k`, a notification doesn't show that the replicas have the grant. Just wake the waiter,
            // whose next request waits for them.
            NotificationKind::Granted(_) if self.config.replicas > 0 => self.hub.wake(request_id),
            _ => self.hub.deliver(&notification),
        }
    }

    /// Applies `change` to the state, runs the actions that `sessions.rs` says are due, and sets the timer for the next
    /// ones. This wakes every command that is waiting for a session.
    fn update<T>(self: &Arc<Self>, change: impl FnOnce(&mut State, Moment) -> T) -> T {
        let mut result = None;
        // A holder must reconnect as soon as its server is back, to learn of a lost lock before others may use it. This
        // calls into the clients, so do it before locking the state.
        let has_holds = self.hub.has_holds();
        self.state.send_modify(|state| {
            let now = self.env.now();
            result = Some(change(state, now));
            for action in state.sessions.actions(has_holds || self.is_awaited(), now) {
                self.carry_out(action, state);
            }

            if let Some(timer) = state.timer.take() {
                timer.abort();
            }
            if let Some(moment) = state.sessions.wakes_at() {
                state.timer = self.start_timer(moment);
            }
        });
        result.expect("`send_modify` calls its function")
    }

    /// Spawns a task that runs the actions due at `moment`.
    fn start_timer(self: &Arc<Self>, moment: Moment) -> Option<JoinHandle<()>> {
        let env = self.env.clone();
        let connector = Arc::downgrade(self);
        Executor::OwnThread.spawn(async move {
            env.sleep_until(moment).await;
            if let Some(connector) = connector.upgrade() {
                connector.update(|_, _| {});
            }
        })
    }

    fn has_waiting_commands(&self) -> bool {
        self.state.receiver_count() > 0
    }

    /// Whether a command or a waiter needs a session.
    fn is_awaited(&self) -> bool {
        // When commands use the application's connection, none of them would reconnect for notifications.
        let is_for_notifications = self.user_connection.is_some() && self.is_subscribed();
        self.has_waiting_commands() || !self.hub.is_empty() || is_for_notifications
    }

    fn carry_out(self: &Arc<Self>, action: Action, state: &mut State) {
        match action {
            Action::Connect(id) => {
                let mut attempt = SessionAttempt::new(self, id);
                // If there is a session, an attempt only starts because it's silent.
                attempt.is_beside_silent_session = state.present().is_some();
                if let Some(task) = Executor::OwnThread.spawn(attempt.run()) {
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
                // The ID belongs to either an attempt or a session.
                if let Some(task) = state.connecting.remove(&id) {
                    task.abort();
                }
                if let Some(session) = state.open.remove(&id) {
                    session.has_ended.send_replace(true);
                    session.socket.close();
                }
            }
        }
    }
}
