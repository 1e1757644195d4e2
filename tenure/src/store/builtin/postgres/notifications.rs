//! Notifications: one connection listens on this client's channel.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinHandle;

use super::connection::database::Database;
use super::connection::dial::Connector;
use super::connection::pool::Class;
use super::connection::session::Session;
use super::connection::user_connection::PostgresClient;
use super::errors::{explain, unexpected};
use super::url::Options;
use crate::base::env::{Env, Executor};
use crate::base::error::{Cause, Error, ErrorKind, Result};
use crate::base::sync::Mutex;
use crate::record::{Inbox, RequestId};
use crate::store::shared::Hub;
use crate::store::shared::net::listener::keep_listening;

/// How long the notification that tests the connection may take.
const TEST_TIMEOUT: Duration = Duration::from_secs(2);
/// How often [`session_of_its_own`] compares processes if a pooler may be in between. A busy pooler may pass a round by chance.
const ROUNDS_FOR_POOLER: u32 = 12;
/// Returns a [`Backend`].
const BACKEND: &str = "SELECT concat_ws(' ', pid, coalesce(extract(epoch FROM backend_start), 0), extract(epoch FROM clock_timestamp())) \
                       FROM pg_stat_get_activity(pg_backend_pid())";

pub(super) struct Listener {
    pub(super) inbox: Inbox,
    connector: Arc<Connector>,
    task: Mutex<Option<JoinHandle<()>>>,
}

/// The server's process that has run a statement. The times are seconds on the server's clock.
struct Backend {
    pid: f64,
    started_at: f64,
    /// When it ran the statement.
    answered_at: f64,
}

impl Listener {
    /// Listens on a connection with these options. Returns `None` if the notifications that `database` sends do not arrive there.
    pub(super) async fn open(options: Options, database: &Database, hub: Hub) -> Result<Option<Self>> {
        if options.is_pooler {
            return Ok(None);
        }
        let env = Env::system();
        let connector = Connector::new(options);
        let inbox = Inbox::from(format!("tenure_{:032x}", env.bits()));
        let Some(mut session) = session_of_its_own(&connector, database).await? else { return Ok(None) };
        subscribe(&connector, &session, &inbox).await?;
        send(database, &inbox, "test").await?;
        let has_arrived = env.timeout(TEST_TIMEOUT, session.notifications.recv()).await.flatten().is_some();
        if !has_arrived {
            let _ = session.client.batch_execute(&format!("UNLISTEN {inbox}")).await;
            return Ok(None);
        }
        let task = Executor::Thread.spawn(listen(connector.clone(), inbox.clone(), hub, Some(session)));
        Ok(Some(Self { inbox, connector, task: Mutex::new(task) }))
    }

    pub(super) fn stop(&self) {
        if let Some(task) = self.task.lock().take() {
            task.abort();
        }
    }

    pub(super) fn resume(&self, hub: &Hub) {
        let mut task = self.task.lock();
        if task.is_none() {
            let first_session = None;
            let listening = listen(self.connector.clone(), self.inbox.clone(), hub.clone(), first_session);
            *task = Executor::Thread.spawn(listening);
        }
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
    let before_connecting = Backend::of_database(database).await?;
    let mut session = connector.connect().await?;
    let ours = Backend::of_session(&mut session, connector).await?;
    if ours.pid == before_connecting.pid {
        return Ok(None);
    }
    // A process that is older than our connection belongs to a pooler. Only several rounds show whether that is in transaction mode.
    let is_new_process = ours.started_at > before_connecting.answered_at;
    let rounds = if is_new_process { 1 } else { ROUNDS_FOR_POOLER };
    for round in 0..rounds {
        let statements_of_database = if round % 2 == 0 { 2 } else { 1 };
        for _ in 0..statements_of_database {
            let is_shared = Backend::of_database(database).await?.pid == ours.pid;
            if is_shared {
                return Ok(None);
            }
        }
        let has_moved = Backend::of_session(&mut session, connector).await?.pid != ours.pid;
        if has_moved {
            return Ok(None);
        }
    }
    Ok(Some(session))
}

impl Backend {
    async fn of_database(database: &Database) -> Result<Self> {
        Self::parse(&database.query(Class::QUICK, BACKEND, &[]).await?)
    }

    async fn of_session(session: &mut Session, connector: &Connector) -> Result<Self> {
        let rows = PostgresClient::query(&mut session.client, BACKEND, &[]).await;
        Self::parse(&rows.map_err(|error| error.explain(connector.location()))?)
    }

    fn parse(rows: &[String]) -> Result<Self> {
        let row = rows.concat();
        let numbers: Vec<f64> = row.split(' ').filter_map(|word| word.parse().ok()).collect();
        let [pid, started_at, answered_at] = numbers[..] else { return Err(unexpected(&row)) };
        Ok(Self { pid, started_at, answered_at })
    }
}

async fn subscribe(connector: &Connector, session: &Session, inbox: &str) -> Result<()> {
    let location = connector.location();
    let statement = format!("LISTEN {inbox}");
    match Env::system().timeout(connector.limit(), session.client.batch_execute(&statement)).await {
        Some(reply) => reply.map_err(|error| explain(location, error)),
        None => {
            Err(Error::new(ErrorKind::Unavailable, format!("{location} did not answer LISTEN")).because(Cause::Silent))
        }
    }
}

/// Passes notifications on to the hub, and connects again whenever the connection ends. If `first_session` is given, it has
/// subscribed already, and serves as the first connection.
async fn listen(connector: Arc<Connector>, inbox: Inbox, hub: Hub, mut first_session: Option<Session>) {
    // Each connection has a future of its own, and those futures borrow these values.
    let connector = &connector;
    let inbox: &str = &inbox;
    let hub = &hub;
    keep_listening(Env::system(), hub.clone(), |listener| {
        let subscribed = first_session.take();
        async move {
            let mut session = match subscribed {
                Some(session) => session,
                None => {
                    let session = connector.connect().await?;
                    subscribe(connector, &session, inbox).await?;
                    session
                }
            };
            listener.began();
            while let Some(text) = session.notifications.recv().await {
                match request_to_wake(&text) {
                    Some(id) => hub.wake(id),
                    None => listener.deliver(&text),
                }
            }
            Ok(())
        }
    })
    .await;
}

/// The waiter that has to ask again, if the notification is only a wake-up.
fn request_to_wake(text: &str) -> Option<RequestId> {
    if let Some(id) = text.strip_prefix("wake ") {
        return RequestId::parse(id);
    }
    // Earlier versions send a grant of the fence 1 for a wake-up.
    let id = text.strip_prefix("granted ")?.strip_suffix(" 1")?;
    RequestId::parse(id)
}

pub(super) async fn send(database: &Database, inbox: &str, text: &str) -> Result<()> {
    database.query(Class::QUICK, "SELECT pg_notify($1, $2)::text", &[inbox, text]).await.map(drop)
}
