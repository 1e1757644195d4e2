//! A single connection attempt: finds the server, greets it, and checks that it's the right one.

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock, Weak};

use futures_util::future::BoxFuture;
use tokio::sync::watch;
use tracing::Level;

use super::Connector;
use super::session::Session;
use crate::base::env::{self, Env, Executor};
use crate::base::error::Result;
use crate::base::sync::Mutex;
use crate::store::builtin::redis::connection::data_loss::ServerRun;
use crate::store::builtin::redis::connection::delete::ConditionalDelete;
use crate::store::builtin::redis::connection::dial;
use crate::store::builtin::redis::connection::fitness::{Fitness, Unsupported};
use crate::store::builtin::redis::connection::one_server::OneServer;
use crate::store::builtin::redis::connection::role::{Identity, Role};
use crate::store::builtin::redis::connection::socket::{Event, OnEvent};
use crate::store::builtin::redis::errors;
use crate::store::builtin::redis::topologies::sessions::Id;
use crate::store::builtin::redis::topologies::target::Target;
use crate::store::builtin::redis::url::{Address, Config};

pub(super) struct SessionAttempt {
    id: Id,
    /// Weak, or attempts against a hung server would keep the connector alive and never end.
    connector: Weak<Connector>,
    env: Env,
    config: Config,
    target: Arc<Target>,
    marker_key: Option<String>,
    /// What the server of the connector's first session said about itself.
    first_identity: Arc<OnceLock<Identity>>,
    /// The connector still has a session, but it's unresponsive.
    pub(super) is_beside_silent_session: bool,
}

impl SessionAttempt {
    pub(super) fn new(connector: &Arc<Connector>, id: Id) -> Self {
        Self {
            id,
            connector: Arc::downgrade(connector),
            env: connector.env.clone(),
            config: connector.config.clone(),
            target: connector.target.clone(),
            marker_key: connector.marker_key.clone(),
            first_identity: connector.first_identity.clone(),
            is_beside_silent_session: false,
        }
    }

    /// Connects, and reports the result to the connector.
    pub(super) fn run(self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            // A silent cluster node may have failed, and no error would tell us that a replica took over. Refresh the
            // map on every attempt, because a failover outlasts a single one.
            if self.is_beside_silent_session {
                self.target.refresh_cluster_map();
            }

            let result = self.connect().await;
            let Some(connector) = self.connector.upgrade() else { return };
            match result {
                Ok(session) => connector.adopt_session(session),
                Err(error) => connector.record_failed_attempt(self.id, error),
            }
        })
    }

    pub(super) fn connect(&self) -> BoxFuture<'_, Result<Session>> {
        Box::pin(async move {
            let has_ended = Arc::new(watch::Sender::new(false));
            let on_event = self.event_reporter(has_ended.clone());
            let named_by_sentinels = self.target.named_by_sentinels().await?;
            let config = match &named_by_sentinels {
                Some(named) => self.config.at(&named.address),
                None => self.config.clone(),
            };

            // The server reports its role in the greeting, and `Role::new` needs to know how old that is.
            let asked_at = self.env.now();
            let (socket, identity) = dial::connect(&config, &self.env, on_event).await?;
            let reached = config.mapped_address().map_or_else(|| config.server.clone(), |mapped| mapped.to_string());
            identity.check_can_store_locks(&reached)?;

            let mut questions = vec![Role::read_only_question(), Fitness::memory_question(), Fitness::crdt_question()];
            questions.extend(ServerRun::questions(self.marker_key.as_deref()));
            let answers = socket.send(&questions).await.map_err(|error| errors::unreachable(&config, error))?;
            let read_only_setting = &answers[0];
            let answers_about_run = &answers[3..];
            let run = ServerRun::of(&config.server, answers_about_run)?;
            let mut fitness = Fitness {
                unsupported: Unsupported::of(ServerRun::server_info(answers_about_run)),
                // `HELLO` shows KeyDB's role even to a user who may not call `INFO`.
                is_active_replica: identity.is_active_replica(),
                ..Fitness::of(&reached)
            };
            fitness.record(&answers[1], ServerRun::replication_info(answers_about_run));
            fitness.record_crdt(&answers[2]);

            if let Target::Node(cluster) = &*self.target {
                Box::pin(cluster.check(&config, &socket)).await?;
            } else {
                // The store chose its key names based on the first session's server.
                let first_identity = self.first_identity.get_or_init(|| identity.clone());
                identity.check_has_same_mode(first_identity, &config.server)?;
            }

            let role = Mutex::new(Role::new(&identity, read_only_setting, asked_at));
            if let Some(named) = named_by_sentinels {
                self.target.check_run_id(&named, &run).await?;
                self.target.check_role(&self.config, &named.address, &identity)?;
                self.watch_for_failover(named.address, run.id().to_owned(), &has_ended);
            }

            let conditional_delete = ConditionalDelete::for_server(&identity);
            let one_server = OneServer::unproved(&identity);
            Ok(Session {
                id: self.id,
                socket,
                identity,
                role,
                run,
                fitness,
                is_local: config.is_local(),
                conditional_delete,
                one_server,
                has_written: AtomicBool::new(false),
                was_denied: AtomicBool::new(false),
                is_replaced: watch::Sender::new(false),
                has_ended,
            })
        })
    }

    /// The callback through which the socket reports pushes and its end to the connector.
    fn event_reporter(&self, has_ended: Arc<watch::Sender<bool>>) -> OnEvent {
        let id = self.id;
        let connector = self.connector.clone();
        Box::new(move |event| {
            let Some(connector) = connector.upgrade() else { return };
            match event {
                Event::Pushed(push) => connector.deliver_notification(&push),
                Event::Ended => {
                    has_ended.send_replace(true);
                    connector.end_session(id);
                }
            }
        })
    }

    /// Spawns a task that ends the session once the Sentinels name a different server.
    fn watch_for_failover(&self, address: Address, run_id: String, has_ended: &Arc<watch::Sender<bool>>) {
        let id = self.id;
        let target = self.target.clone();
        let mut end_of_session = has_ended.subscribe();
        // Weak references keep the task from holding the connector or the session's state alive.
        let connector = self.connector.clone();
        let weak_has_ended = Arc::downgrade(has_ended);

        Executor::OwnThread.spawn(async move {
            tokio::select! {
                () = target.until_moved(&address, &run_id) => {}
                _ = end_of_session.wait_for(|is_over| *is_over) => return,
            }

            let Some(connector) = connector.upgrade() else { return };
            let Some(has_ended) = weak_has_ended.upgrade() else { return };
            let server = connector.config.server.clone();
            env::log(Level::INFO, move || tracing::info!(%server, from = %address, "the master has moved"));
            has_ended.send_replace(true);
            connector.end_session(id);
        });
    }
}
