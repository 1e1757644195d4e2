//! Notifications: one connection listens on this client's channel.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinHandle;

use super::connection::database::Database;
use super::connection::dial::{Connector, Session};
use super::connection::pool::Class;
use super::connection::user_connection::PostgresClient;
use super::errors::{explain, unexpected};
use super::url::Options;
use crate::base::env::{Env, Executor};
use crate::base::error::{Cause, Error, ErrorKind, Result};
use crate::base::sync::{Mutex, MutexGuard};
use crate::record::{Inbox, RequestId};
use crate::store::shared::Hub;
use crate::store::shared::net::listener::keep_listening;

/// How long a first notification may take.
const HEARING: Duration = Duration::from_secs(2);
/// The server's process, when it began, and the time now.
const BACKEND: &str = "SELECT concat_ws(' ', pid, coalesce(extract(epoch FROM backend_start), 0), extract(epoch FROM clock_timestamp())) \
                       FROM pg_stat_get_activity(pg_backend_pid())";

pub(super) struct Listener {
    pub(super) inbox: Inbox,
    connector: Arc<Connector>,
    task: Mutex<Option<JoinHandle<()>>>,
}

impl Listener {
    /// Listens, if the notifications that `database` sends arrive there.
    pub(super) async fn open(options: Options, database: &Database, hub: Hub) -> Result<Option<Self>> {
        if options.is_pooler {
            return Ok(None);
        }
        let (env, connector) = (Env::system(), Connector::new(options));
        let inbox = Inbox::from(format!("tenure_{:032x}", env.bits()));
        let Some(mut session) = session_of_its_own(&connector, database).await? else { return Ok(None) };
        subscribe(&connector, &session, &inbox).await?;
        send(database, &inbox, "test").await?;
        if env.timeout(HEARING, session.notifications.recv()).await.flatten().is_none() {
            let _ = session.client.batch_execute(&format!("UNLISTEN {inbox}")).await;
            return Ok(None);
        }
        let task = Executor::Thread.spawn(listen(connector.clone(), inbox.clone(), hub, Some(session)));
        Ok(Some(Self { inbox, connector, task: Mutex::new(task) }))
    }

    pub(super) fn stop(&self) {
        self.task().take().inspect(JoinHandle::abort);
    }

    pub(super) fn resume(&self, hub: &Hub) {
        let mut task = self.task();
        if task.is_none() {
            *task = Executor::Thread.spawn(listen(self.connector.clone(), self.inbox.clone(), hub.clone(), None));
        }
    }

    fn task(&self) -> MutexGuard<'_, Option<JoinHandle<()>>> {
        self.task.lock()
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Connects, unless that leads to a pooler in transaction mode, where a `LISTEN` would stay on a connection that others use.
///
/// Such a pooler moves a client between the server's processes, or gives one process to two clients.
async fn session_of_its_own(connector: &Arc<Connector>, database: &Database) -> Result<Option<Session>> {
    let [theirs, _, before] = backend(database.query(Class::QUICK, BACKEND, &[]).await?)?;
    let mut session = connector.connect().await?;
    let [ours, began, _] = backend_of(&mut session, connector).await?;
    if ours == theirs {
        return Ok(None);
    }
    // An older process is a pooler's, in session mode or not. A busy one may pass a round by chance.
    for round in 0..if began > before { 1 } else { 12 } {
        for _ in 0..2 - round % 2 {
            if backend(database.query(Class::QUICK, BACKEND, &[]).await?)?[0] == ours {
                return Ok(None);
            }
        }
        if backend_of(&mut session, connector).await?[0] != ours {
            return Ok(None);
        }
    }
    Ok(Some(session))
}

async fn backend_of(session: &mut Session, connector: &Connector) -> Result<[f64; 3]> {
    let rows = PostgresClient::query(&mut session.client, BACKEND, &[]).await;
    backend(rows.map_err(|error| error.explain(connector.location()))?)
}

fn backend(rows: Vec<String>) -> Result<[f64; 3]> {
    let row = rows.concat();
    row.split(' ').flat_map(str::parse).collect::<Vec<f64>>().try_into().map_err(|_| unexpected(&row))
}

async fn subscribe(connector: &Connector, session: &Session, inbox: &str) -> Result<()> {
    let (location, statement) = (connector.location(), format!("LISTEN {inbox}"));
    let reply = Env::system().timeout(connector.limit(), session.client.batch_execute(&statement)).await;
    let reply = reply.ok_or_else(|| {
        Error::new(ErrorKind::Unavailable, format!("{location} did not answer LISTEN")).because(Cause::Silent)
    })?;
    reply.map_err(|error| explain(location, error))
}

async fn listen(connector: Arc<Connector>, inbox: Inbox, hub: Hub, mut first: Option<Session>) {
    let (connector, inbox, hub) = (&connector, &*inbox, &hub);
    keep_listening(Env::system(), hub.clone(), |listener| {
        let first = first.take();
        async move {
            let mut session = match first {
                Some(session) => session,
                None => {
                    let session = connector.connect().await?;
                    subscribe(connector, &session, inbox).await?;
                    session
                }
            };
            listener.began();
            while let Some(text) = session.notifications.recv().await {
                // Earlier versions send a grant of the fence 1 for a wake-up.
                let woken = text.strip_prefix("wake ").or_else(|| text.strip_prefix("granted ")?.strip_suffix(" 1"));
                match woken.and_then(RequestId::parse) {
                    Some(id) => hub.wake(id),
                    None => listener.deliver(&text),
                }
            }
            Ok(())
        }
    })
    .await;
}

pub(super) async fn send(database: &Database, inbox: &str, text: &str) -> Result<()> {
    database.query(Class::QUICK, "SELECT pg_notify($1, $2)::text", &[inbox, text]).await.map(drop)
}
