//! Sends arbitrary commands to the servers in a URL, for `tenure doctor`.

use std::fmt;
use std::sync::Arc;

use redis::{Cmd, ConnectionAddr, Value};

use super::connection::dial;
use super::connection::socket::{Socket, ignore_events};
use super::errors;
use super::url::{Address, Config, Login, Topology};
use crate::base::env::Env;
use crate::base::error::Result;
use crate::store::shared::net::tls::Verify;

/// A Redis server from a URL, with its credentials. It isn't connected yet.
#[derive(Clone)]
pub struct Server {
    config: Config,
    /// The configuration of the store that this server belongs to.
    store: Arc<Config>,
}

pub(crate) enum Found {
    Server(Server),
    Sentinels { sentinels: Vec<Server>, master: String, data: Server },
    Cluster(Vec<Server>),
}

/// Parses the URL of one server, of Sentinels or of a cluster.
pub(crate) fn find(url: &str) -> Result<Found> {
    let config = Config::parse(url)?;
    let store = Arc::new(config.clone());
    let server_at = |address: &Address, login: &Login| Server {
        config: Config { login: login.clone(), ..config.at(address) },
        store: store.clone(),
    };

    Ok(match &config.topology {
        Topology::Server(_) => Found::Server(Server { config, store }),
        Topology::Sentinel { sentinels, login, master } => Found::Sentinels {
            sentinels: sentinels.iter().map(|address| server_at(address, login)).collect(),
            master: master.clone(),
            // `data` carries the credentials for the master and its replicas. Their addresses aren't known yet, so the
            // first Sentinel's is a placeholder until the caller uses `Server::at`.
            data: server_at(&sentinels[0], &config.login),
        },
        Topology::Cluster { seeds } => {
            Found::Cluster(seeds.iter().map(|address| server_at(address, &config.login)).collect())
        }
    })
}

/// The optional permissions that a user lacks. Locks work without them.
#[derive(Debug)]
pub struct LackingRights {
    /// The user may not call `GETRANGE` and `SETRANGE`, which make long queues cheaper.
    pub lacks_ranges: bool,
    /// The store has `names=plain`, and the user can't access `tenure:clock`, from which clients of every prefix draw
    /// their fencing tokens.
    pub lacks_common_clock: bool,
}

impl Server {
    /// The address, for messages.
    pub fn name(&self) -> &str {
        &self.config.server
    }

    /// The prefix of all keys.
    pub fn prefix(&self) -> &str {
        &self.config.prefix
    }

    /// The user in the URL; `None` for the default one, and for a word that may be a password.
    pub fn user(&self) -> Option<&str> {
        let login = &self.config.login;
        if login.password.is_some() { login.user.as_deref() } else { None }
    }

    /// The number of replicas that must acknowledge a grant.
    pub fn replicas(&self) -> u32 {
        self.config.replicas
    }

    /// Another server with the same credentials.
    #[must_use]
    pub fn at(&self, host: &str, port: u16) -> Self {
        let address = Address { host: host.to_owned(), port };
        Self { config: Config { login: self.config.login.clone(), ..self.store.at(&address) }, ..self.clone() }
    }

    /// The host; empty for a Unix socket.
    pub fn host(&self) -> &str {
        if let Ok(ConnectionAddr::Tcp(host, _)) = self.config.address() { host } else { "" }
    }

    /// Where the server is reached, if the URL's `address_map` has an entry for it.
    pub fn mapped_address(&self) -> Option<String> {
        self.config.mapped_address().map(|address| address.to_string())
    }

    /// Whether the record of a lock may have this key.
    pub fn is_lock(&self, key: &[u8]) -> bool {
        super::keys::Keys::new(&self.config.prefix).decode(key).is_some()
    }

    /// Whether a value that starts with `head` is a tenure lock. 64 bytes are enough to tell.
    pub fn is_record(head: &[u8]) -> bool {
        super::locks::lock_script::is_ours(head) || super::locks::legacy::is_record(head)
    }

    /// Whether the key of a lock is its name.
    pub fn has_plain_names(&self) -> bool {
        self.config.has_plain_names
    }

    /// Whether clients accept a server that evicts keys.
    pub fn allows_eviction(&self) -> bool {
        self.config.accepted_risks.eviction
    }

    /// Whether clients accept a server that is one of several masters.
    pub fn allows_active_active(&self) -> bool {
        self.config.accepted_risks.active_active
    }

    /// Whether the URL disables certificate verification.
    pub fn is_insecure(&self) -> bool {
        self.config.tls.as_ref().is_some_and(|tls| tls.verify == Verify::Nothing)
    }

    /// The extra `ACL SETUSER` rules that the URL's options require.
    pub fn further_rights(&self) -> Vec<&'static str> {
        let store = &self.store;
        let mut rights = Vec::new();
        if let Topology::Cluster { .. } = store.topology {
            rights.push("+asking +cluster|slots +cluster|info");
            if store.read_replica {
                // A cluster replica only serves reads after `READONLY`.
                rights.push("+readonly");
            }
        }
        if store.replicas > 0 {
            rights.push("+wait");
        }
        if store.login.database != 0 {
            rights.push("+select");
        }
        if store.has_plain_names {
            // These keys don't start with the prefix. `LOCK-NAMES` is a placeholder for the operator.
            rights.push("~tenure:clock* ~LOCK-NAMES*");
        }
        rights
    }

    /// Opens the store of the URL, and reports which optional rights the user lacks.
    ///
    /// # Errors
    ///
    /// As [`Redis::connect`](super::Redis::connect), and also if the user may only read.
    ///
    /// # Cancel safety
    ///
    /// Nothing is left behind.
    pub async fn lacking_rights(&self) -> Result<LackingRights> {
        let user_connection = None;
        let store = super::Redis::open(Config::clone(&self.store), user_connection).await?;
        let probed = &store.0.probed;
        // A read-only user can open the store, in which case the probe kept the first permission error.
        if let Some(error) = &probed.read_only_reason {
            return Err(error.clone());
        }
        let lacks_ranges = probed.ranges == super::probe::Ranges::Denied;
        Ok(LackingRights { lacks_ranges, lacks_common_clock: probed.lacks_common_clock })
    }

    /// Connects and logs in.
    ///
    /// # Errors
    ///
    /// As [`Redis::connect`](super::Redis::connect), but it does not check the version and the rights.
    ///
    /// # Cancel safety
    ///
    /// Nothing is left behind.
    pub async fn connect(&self) -> Result<Session> {
        let env = Env::system();
        match dial::connect(&self.config, &env, ignore_events()).await {
            Ok((socket, _)) => Ok(Session { server: self.config.server.clone(), socket: Arc::new(socket) }),
            Err(error) => Err(dial::explain(&self.config, &env, error).await),
        }
    }
}

impl fmt::Debug for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Server").field("name", &self.config.server).finish_non_exhaustive()
    }
}

/// A connection to a [`Server`], which does not reconnect.
#[derive(Clone)]
pub struct Session {
    server: String,
    socket: Arc<Socket>,
}

impl Session {
    /// Whether the server speaks RESP3, which notifications need.
    pub fn has_pushes(&self) -> bool {
        self.socket.has_pushes
    }

    /// Sends one command, and waits for the answer as long as the URL's `response_timeout`.
    ///
    /// # Errors
    ///
    /// If no answer comes. A refusal is an answer.
    ///
    /// # Cancel safety
    ///
    /// The command may be carried out.
    pub async fn ask(&self, words: &[&str]) -> Result<RedisValue> {
        Ok(self.ask_many(&[words]).await?.into_iter().next().unwrap_or(RedisValue::Nil))
    }

    /// Sends several commands in one write. The answers have the order of the commands.
    ///
    /// # Errors
    ///
    /// As [`ask`](Self::ask).
    ///
    /// # Cancel safety
    ///
    /// As [`ask`](Self::ask).
    pub async fn ask_many<W: AsRef<[u8]>>(&self, commands: &[&[W]]) -> Result<Vec<RedisValue>> {
        let commands: Vec<Cmd> = commands.iter().map(|words| command_of(words)).collect();
        let values = self.socket.send(&commands).await;
        let values = values.map_err(|error| errors::no_reply_as_unavailable(errors::no_reply(&self.server, &error)))?;
        Ok(values.into_iter().map(RedisValue::of).collect())
    }
}

fn command_of(words: &[impl AsRef<[u8]>]) -> Cmd {
    let mut command = Cmd::new();
    for word in words {
        command.arg(word.as_ref());
    }
    command
}

impl fmt::Debug for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Session").field("server", &self.server).finish_non_exhaustive()
    }
}

/// A server's answer.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RedisValue {
    /// Nothing.
    Nil,
    /// A number.
    Number(i64),
    /// A string, which may be binary.
    Text(Vec<u8>),
    /// A list. Maps are flattened into alternating keys and values.
    List(Vec<RedisValue>),
    /// An error, beginning with its code.
    Refused(String),
}

impl RedisValue {
    fn of(value: Value) -> Self {
        match value {
            Value::Nil => Self::Nil,
            Value::Int(number) => Self::Number(number),
            Value::BulkString(bytes) => Self::Text(bytes),
            Value::Array(items) | Value::Set(items) => Self::List(items.into_iter().map(Self::of).collect()),
            Value::Map(pairs) => {
                Self::List(pairs.into_iter().flat_map(|(name, value)| [Self::of(name), Self::of(value)]).collect())
            }
            Value::ServerError(error) => {
                Self::Refused(format!("{} {}", error.code(), error.details().unwrap_or_default()))
            }
            other => Self::Text(redis::from_redis_value::<String>(other).unwrap_or_default().into_bytes()),
        }
    }

    /// The reply as text if it's a string or a number, and otherwise empty.
    pub fn text(&self) -> String {
        match self {
            Self::Text(bytes) => String::from_utf8_lossy(bytes).into_owned(),
            Self::Number(number) => number.to_string(),
            Self::Nil | Self::List(_) | Self::Refused(_) => String::new(),
        }
    }

    /// The items of a list, or nothing for any other value.
    pub fn items(&self) -> &[Self] {
        if let Self::List(items) = self { items } else { &[] }
    }
}
