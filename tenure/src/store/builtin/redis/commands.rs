//! Plain commands and scripts on one Redis server, for `tenure-transactions`, which stores its journals and shares
//! there.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use redis::{Cmd, ConnectionAddr, Value};
use tracing::Level;

use super::connection::transport::Transport;
pub use super::scripts::Script as RedisScript;
use super::scripts::ScriptCalls;
use super::topologies::server::ServerConnection;
use super::topologies::sessions::Id as SessionId;
use super::topologies::target::Target;
use super::url::{Config, DEFAULT_PREFIX, Topology};
use super::{errors, scripts};
use crate::base::env::{self, Env};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::sync::Mutex;

/// A connection to one Redis or Valkey server, which reconnects. Clones share it.
#[derive(Clone)]
pub struct RedisCommands {
    connection: ServerConnection,
    server: String,
    prefix: String,
    url: String,
    /// `None` unless the user of this connection requires a durable server.
    durability_check: Arc<Mutex<Option<DurabilityCheck>>>,
}

/// The latest check that the server has passed.
#[derive(Clone, Copy)]
struct DurabilityCheck {
    session: SessionId,
    /// Names the data in the error message.
    kept: &'static str,
}

impl RedisCommands {
    /// Connects to the server. `what` names its user in error messages, such as "a journal".
    ///
    /// # Errors
    ///
    /// Same as [`Redis::connect`](super::Redis::connect), plus [`ErrorKind::Unsupported`] for Sentinel and Cluster.
    ///
    /// # Cancel safety
    ///
    /// Nothing is left behind.
    pub async fn connect(url: &str, what: &str) -> Result<Self> {
        let config = Config::parse(url)?;
        if !matches!(config.topology, Topology::Server(_)) {
            let message = format!("{what} needs a single Redis server: use redis://host, not Sentinel or Cluster");
            return Err(Error::new(ErrorKind::Unsupported, message));
        }
        if config.replicas > 0 {
            let warning = format!(
                "{what} on Redis at {} ignores replicas= and does not wait for replicas, so a failover may lose \
                 transactions. Use an address that never moves to a replica, or Postgres with a synchronous standby",
                config.server
            );
            env::log(Level::WARN, move || tracing::warn!("{warning}"));
        }

        let server = config.server.clone();
        let prefix = config.prefix.clone();
        let url = url_without_login(&config, url);
        let connection = ServerConnection::new(config, Target::Server, Env::system());
        connection.open().await?;
        Ok(Self { connection, server, prefix, url, durability_check: Arc::default() })
    }

    /// The server's address, for messages.
    pub fn server(&self) -> &str {
        &self.server
    }

    /// The URL without user and password.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// The prefix of all keys.
    pub fn prefix(&self) -> &str {
        &self.prefix
    }

    /// Sends one command that only reads. Messages call it `what`.
    ///
    /// # Errors
    ///
    /// Those of the server or the connection.
    ///
    /// # Cancel safety
    ///
    /// It only reads.
    pub async fn ask(&self, what: &str, command: &Cmd) -> Result<Value> {
        self.connection.ask(what, command).await
    }

    /// Sends commands that only read, in one round trip.
    ///
    /// # Errors
    ///
    /// As [`ask`](Self::ask).
    ///
    /// # Cancel safety
    ///
    /// It only reads.
    pub async fn ask_all(&self, what: &str, commands: &[Cmd]) -> Result<Vec<Value>> {
        let answers = self.connection.send(commands).await.map_err(errors::no_reply_as_unavailable)?;
        answers
            .into_iter()
            .map(|answer| errors::fail_on_error_reply(&self.server, || what.to_owned(), answer))
            .collect()
    }

    /// The keys that match a pattern, sorted.
    ///
    /// # Errors
    ///
    /// As [`ask`](Self::ask).
    ///
    /// # Cancel safety
    ///
    /// It only reads.
    pub async fn scan(&self, what: &str, pattern: &str) -> Result<BTreeSet<String>> {
        let keys = self.connection.scan(what, pattern).await?;
        Ok(keys.into_iter().filter_map(|key| String::from_utf8(key).ok()).collect())
    }

    /// Runs a script on keys of one slot. The script is loaded if the server does not have it.
    ///
    /// # Errors
    ///
    /// Those of the server or the connection.
    ///
    /// # Cancel safety
    ///
    /// The script may have run.
    pub async fn run(&self, what: &str, script: &RedisScript, keys: &[&[u8]], args: &[&[u8]]) -> Result<Value> {
        self.require_durable_on_new_connection().await?;

        let mut call = redis::cmd("EVALSHA");
        call.arg(&script.sha).arg(keys.len());
        for word in keys.iter().chain(args) {
            call.arg(word);
        }

        let mut replies = scripts::run(&self.connection, ScriptCalls::new(script, &[call])).await?;
        errors::check_reply(&self.server, || what.to_owned(), replies.pop().unwrap_or_default())
    }

    /// Checks that the server keeps everything that it acknowledges. `kept` names the data in the error message, such
    /// as "a decision". Once the check has passed, it's repeated before the first script on each new connection.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Unsupported`] if it may not, with the settings to change.
    ///
    /// # Cancel safety
    ///
    /// It only reads.
    pub async fn require_durable(&self, kept: &'static str) -> Result<()> {
        let session = self.connection.session_id().await?;
        let settings = self.settings_for_durability().await?;
        let is_set = |name: &str, value: &str| settings.get(name).is_some_and(|set_to| set_to == value);

        let mut settings_to_change = Vec::new();
        // With these settings, the server syncs each write to its disk before it replies.
        for (name, value) in [("appendonly", "yes"), ("appendfsync", "always"), ("no-appendfsync-on-rewrite", "no")] {
            if !is_set(name, value) {
                settings_to_change.push(format!("{name} {value}"));
            }
        }

        let has_memory_limit = !is_set("maxmemory", "0");
        // `allkeys-*` policies also evict keys with no expiry. Assume the worst if the server doesn't report its
        // policy.
        let may_evict_any_key = settings.get("maxmemory-policy").is_none_or(|policy| policy.starts_with("allkeys"));
        let mut danger = "";
        if has_memory_limit && may_evict_any_key {
            settings_to_change.push("maxmemory-policy noeviction".to_owned());
            danger = "it evicts keys. A full cache without eviction refuses all writes, so finish all \
                      transactions, stop the clients, and move to a separate Redis. Then ";
        }

        if settings_to_change.is_empty() {
            *self.durability_check.lock() = Some(DurabilityCheck { session, kept });
            return Ok(());
        }
        let mut message = format!(
            "Redis at {} may lose {kept} in a crash: {danger}set {} there, or use Postgres or SQLite",
            self.server,
            settings_to_change.join(", ")
        );
        if !is_set("appendonly", "yes") {
            message.push_str(
                ". Turn appendonly on with CONFIG SET first, let its rewrite finish, and then edit the file. If you \
                 only edit the file and restart, Redis starts empty",
            );
        }
        Err(Error::new(ErrorKind::Unsupported, message))
    }

    /// A restart undoes `CONFIG SET`, and the address may lead to another server by now.
    async fn require_durable_on_new_connection(&self) -> Result<()> {
        let Some(check) = *self.durability_check.lock() else { return Ok(()) };
        if self.connection.session_id().await? == check.session {
            return Ok(());
        }
        Box::pin(self.require_durable(check.kept)).await
    }

    async fn settings_for_durability(&self) -> Result<BTreeMap<String, String>> {
        const NAMES: [&str; 5] =
            ["appendonly", "appendfsync", "no-appendfsync-on-rewrite", "maxmemory", "maxmemory-policy"];
        let what = "asking whether the server is durable";
        // Before Redis 7.0, `CONFIG GET` takes only one name.
        let questions = NAMES.map(|name| redis::cmd("CONFIG").arg("GET").arg(name).take());
        let answers = self.connection.send(&questions).await.map_err(errors::no_reply_as_unavailable)?;

        let mut settings = BTreeMap::new();
        for answer in answers {
            let answer = errors::fail_on_error_reply(&self.server, || what.to_owned(), answer)?;
            let found: BTreeMap<String, String> = redis::from_redis_value(answer).map_err(|_| self.unreadable(what))?;
            settings.extend(found);
        }
        Ok(settings)
    }

    /// The error for an answer of an unexpected type.
    pub fn unreadable(&self, what: &str) -> Error {
        Error::new(ErrorKind::Corrupt, format!("{what}: unexpected answer from Redis at {}", self.server))
    }
}

/// The URL without credentials, keeping only the options that determine the keys.
fn url_without_login(config: &Config, url: &str) -> String {
    let scheme = url.split(':').next().unwrap_or("redis");
    let mut base_url = format!("{scheme}://{}", config.server);
    let mut options = Vec::new();
    let database = config.login.database;
    if database != 0 {
        // The database normally goes in the path, but a Unix socket URL uses that for the socket.
        if let Topology::Server(ConnectionAddr::Unix(_)) = config.topology {
            options.push(format!("db={database}"));
        } else {
            base_url += &format!("/{database}");
        }
    }
    if config.prefix != DEFAULT_PREFIX {
        options.push(format!("prefix={}", config.prefix));
    }

    if options.is_empty() { base_url } else { format!("{base_url}?{}", options.join("&")) }
}

impl fmt::Debug for RedisCommands {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RedisCommands").field("server", &self.server).finish_non_exhaustive()
    }
}
