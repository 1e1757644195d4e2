//! One attempt to connect. It finds the server, greets it, and checks that it is the right one.

use std::sync::{Arc, OnceLock, Weak};

use futures_util::future::BoxFuture;
use tokio::sync::watch;
use tracing::Level;

use super::Connector;
use super::session::Session;
use crate::base::env::{self, Env, Executor};
use crate::base::error::Result;
use crate::base::sync::Mutex;
use crate::store::builtin::redis::connection::data_loss::Run;
use crate::store::builtin::redis::connection::delete::Delete;
use crate::store::builtin::redis::connection::dial;
use crate::store::builtin::redis::connection::role::{Identity, Role};
use crate::store::builtin::redis::connection::socket::Push;
use crate::store::builtin::redis::errors;
use crate::store::builtin::redis::topologies::sessions::Id;
use crate::store::builtin::redis::topologies::target::Target;
use crate::store::builtin::redis::url::{Address, Config};

/// One attempt to connect. It does not keep the connection alive, whose attempts would otherwise never end on a server that hangs.
pub(crate) struct Attempt {
    pub(super) id: Id,
    pub(super) connection: Weak<Connector>,
    pub(super) env: Env,
    pub(super) config: Config,
    pub(super) target: Arc<Target>,
    pub(super) marker: Option<String>,
    pub(super) first: Arc<OnceLock<Identity>>,
    pub(super) is_beside_silent_session: bool,
}

impl Attempt {
    /// Connects, and reports the result to the connection.
    pub(super) fn run(self) -> BoxFuture<'static, ()> {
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

    pub(crate) async fn connect(&self) -> Result<Session> {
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
