//! Keeps a session to one server open. It reports each event to `sessions.rs`, and carries out what that file decides.
//!
//! `attempt.rs` opens a `session.rs`, and `subscription.rs` subscribes that session to the store's notifications.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use redis::{PushKind, Value};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use self::attempt::Attempt;
use self::session::Session;
use super::sessions::{Action, Id, Sessions};
use super::target::Target;
use crate::base::env::{Env, Executor, Moment};
use crate::base::error::{Cause, Error};
use crate::base::process::Process;
use crate::base::sync::Mutex;
use crate::record::{Inbox, Notification, NotificationKind};
use crate::store::builtin::redis::connection::data_loss::Run;
use crate::store::builtin::redis::connection::role::{Identity, Role};
use crate::store::builtin::redis::connection::silence::Standing;
use crate::store::builtin::redis::connection::socket::Push;
use crate::store::builtin::redis::connection::user_connection::RedisConnection;
use crate::store::builtin::redis::errors;
use crate::store::builtin::redis::url::Config;
use crate::store::shared::Hub;

mod attempt;
pub(super) mod session;
pub(super) mod subscription;

pub(super) struct Connector {
    pub(super) env: Env,
    pub(super) process: Process,
    pub(super) config: Config,
    pub(super) target: Arc<Target>,
    /// The program's connection, which then gets all commands. Ours is only for notifications.
    pub(super) user: Option<Arc<dyn RedisConnection>>,
    pub(super) role_of_user: Mutex<Role>,
    /// What the server of the first session said about itself.
    pub(super) first: Arc<OnceLock<Identity>>,
    pub(super) hub: Hub,
    /// Where this store's notifications are published.
    pub(super) channel: Arc<str>,
    /// Whether each session subscribes to `channel`.
    pub(super) subscribes: AtomicBool,
    /// The key of a quorum node's marker; see `connection/data_loss.rs`.
    pub(super) marker: Option<String>,
    pub(super) kept_since: AtomicU64,
    pub(super) state: watch::Sender<State>,
}

pub(super) struct State {
    pub(super) sessions: Sessions,
    /// The present session, and those that were replaced.
    pub(super) open: BTreeMap<Id, Arc<Session>>,
    /// The tasks of the attempts to connect.
    pub(super) connecting: BTreeMap<Id, JoinHandle<()>>,
    /// The task that wakes `sessions`.
    timer: Option<JoinHandle<()>>,
    /// The server's run at the last session.
    pub(super) run: Run,
    /// Why there is no session.
    pub(super) error: Error,
    /// The number of finished attempts to connect.
    pub(super) attempts: u64,
}

impl State {
    pub(super) fn present(&self) -> Option<&Arc<Session>> {
        self.open.get(&self.sessions.present()?)
    }

    pub(super) fn usable(&self) -> Option<&Arc<Session>> {
        self.present().filter(|session| session.socket.standing() != Standing::Overdue)
    }
}

impl Connector {
    pub(super) fn new(config: Config, target: Target, env: Env) -> Self {
        let state = State {
            sessions: Sessions::new(),
            open: BTreeMap::new(),
            connecting: BTreeMap::new(),
            timer: None,
            run: Run::default(),
            error: errors::unavailable(&config, "not connected yet"),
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

    pub(super) fn attempt(self: &Arc<Self>, id: Id) -> Attempt {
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
    pub(super) fn update<T>(self: &Arc<Self>, event: impl FnOnce(&mut State, Moment) -> T) -> T {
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

    pub(super) fn connected(self: &Arc<Self>, session: Session) {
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
            subscription::subscribe(self, &session);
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
                        state.error =
                            errors::unavailable(&inner.config, "it sent no reply in time").because(Cause::Silent);
                    }
                    state.sessions.standing_changed(id, standing);
                });
            }
        });
    }

    /// The server has answered a write of that session.
    pub(super) fn has_written(self: &Arc<Self>, session: &Session) {
        if !session.has_written.load(Ordering::Relaxed) {
            session.has_written.store(true, Ordering::Relaxed);
            self.update(|state, _| state.sessions.has_written(session.id));
        }
    }

    /// Ends a session. If it is the present one, this starts to connect again.
    pub(super) fn lost(self: &Arc<Self>, id: Id) {
        self.update(|state, now| {
            if state.sessions.present() == Some(id) {
                state.error = errors::unavailable(&self.config, "the connection was lost");
            }
            state.sessions.lost(id, &self.env, now);
        });
    }

    /// Connects in the background, unless that is under way or not needed.
    pub(super) fn reconnect(self: &Arc<Self>) {
        // An update wakes all waiting commands, so a crowd of them must not cause one each.
        if !self.state.borrow().sessions.is_searching() {
            self.update(|state, _| state.sessions.wanted());
        }
    }
}
