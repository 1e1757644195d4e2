//! Plain commands and scripts on one Redis server, for `tenure-transactions`, which stores its journals and shares there.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use redis::{Cmd, ConnectionAddr, Value};

use super::connection::transport::Transport;
pub use super::scripts::Script as RedisScript;
use super::topologies::server::ServerConnection;
use super::topologies::target::Target;
use super::url::{Config, Place};
use super::{errors, scripts};
use crate::base::env::Env;
use crate::base::error::{Error, ErrorKind, Result};

/// A connection to one Redis or Valkey server, which reconnects. Clones share it.
#[derive(Clone)]
pub struct RedisCommands {
    connection: ServerConnection,
    server: String,
    prefix: String,
    url: String,
}

impl RedisCommands {
    /// Connects to the server. Messages call its user `what`, such as "a journal".
    ///
    /// # Errors
    ///
    /// Those of [`Redis::connect`](super::Redis::connect); [`ErrorKind::Unsupported`] for Sentinel and Cluster.
    ///
    /// # Cancel safety
    ///
    /// Nothing is left behind.
    pub async fn connect(url: &str, what: &str) -> Result<Self> {
        let config = Config::parse(url)?;
        if !matches!(config.place, Place::Server(_)) {
            let message = format!("{what} needs a single Redis server: use redis://host, not Sentinel or Cluster");
            return Err(Error::new(ErrorKind::Unsupported, message));
        }
        let (server, prefix, url) = (config.server.clone(), config.prefix.clone(), public_url(&config, url));
        let connection = ServerConnection::new(config, Target::Server, Env::system());
        connection.open().await?;
        Ok(Self { connection, server, prefix, url })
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
        let mut call = redis::cmd("EVALSHA");
        call.arg(&script.sha).arg(keys.len());
        keys.iter().chain(args).for_each(|arg| _ = call.arg(arg));
        let value = scripts::run(&self.connection, script, &[call], None).await?.pop().unwrap_or_default();
        errors::check(&self.server, || what.to_owned(), value)
    }

    /// Checks that the server keeps everything that it acknowledges. Messages call the data `kept`, such as "a decision".
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Unsupported`] if it may not, with the settings to change.
    ///
    /// # Cancel safety
    ///
    /// It only reads.
    pub async fn require_durable(&self, kept: &str) -> Result<()> {
        const SETTINGS: [&str; 5] =
            ["appendonly", "appendfsync", "no-appendfsync-on-rewrite", "maxmemory", "maxmemory-policy"];
        let what = "asking whether the server is durable";
        let mut settings = BTreeMap::new();
        // Before Redis 7.0, `CONFIG GET` takes only one name.
        for answer in self
            .connection
            .send(&SETTINGS.map(|name| redis::cmd("CONFIG").arg("GET").arg(name).take()))
            .await
            .map_err(errors::of_reading)?
        {
            let answer = errors::check(&self.server, || what.to_owned(), answer)?;
            let found: BTreeMap<String, String> = redis::from_redis_value(answer).map_err(|_| self.unreadable(what))?;
            settings.extend(found);
        }
        let is = |name: &str, value: &str| settings.get(name).is_some_and(|set| set == value);
        let evicts = !is("maxmemory", "0") && settings.get("maxmemory-policy").is_none_or(|p| p.starts_with("allkeys"));
        let missing: Vec<&str> = [
            (!is("appendonly", "yes"), "appendonly yes"),
            (!is("appendfsync", "always"), "appendfsync always"),
            (!is("no-appendfsync-on-rewrite", "no"), "no-appendfsync-on-rewrite no"),
            (evicts, "maxmemory-policy noeviction"),
        ]
        .into_iter()
        .filter_map(|(lacks, setting)| lacks.then_some(setting))
        .collect();
        if missing.is_empty() {
            return Ok(());
        }
        let (server, missing) = (&self.server, missing.join(", "));
        let message =
            format!("Redis at {server} may lose {kept} in a crash: set {missing} there, or use Postgres or SQLite");
        Err(Error::new(ErrorKind::Unsupported, message))
    }

    /// The error for an answer of an unexpected type.
    pub fn unreadable(&self, what: &str) -> Error {
        Error::new(ErrorKind::Corrupt, format!("{what}: unexpected answer from Redis at {}", self.server))
    }
}

/// The URL with the options that select the keys, without user and password.
fn public_url(config: &Config, url: &str) -> String {
    let scheme = url.split(':').next().unwrap_or("redis");
    let (Config { server, prefix, .. }, db) = (config, config.login.database);
    let (place, mut options) = match config.place {
        Place::Server(ConnectionAddr::Unix(_)) if db != 0 => (server.clone(), vec![format!("db={db}")]),
        _ if db != 0 => (format!("{server}/{db}"), Vec::new()),
        _ => (server.clone(), Vec::new()),
    };
    if prefix != "tenure" {
        options.push(format!("prefix={prefix}"));
    }
    let mark = if options.is_empty() { "" } else { "?" };
    format!("{scheme}://{place}{mark}{}", options.join("&"))
}

impl fmt::Debug for RedisCommands {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RedisCommands").field("server", &self.server).finish_non_exhaustive()
    }
}
