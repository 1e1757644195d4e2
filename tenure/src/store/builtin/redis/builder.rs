//! Opens a store with settings that a URL cannot give.

use std::fmt;
use std::sync::Arc;

use super::url::Config;
use super::{Redis, RedisConnection, url};
use crate::base::env::Executor;
use crate::base::error::Result;
use crate::store::shared::Password;
use crate::store::wrappers::Lazy;

/// Opens a Redis store. [`Redis::builder`] and [`Redis::over`] create it.
pub struct RedisBuilder {
    source: Source,
    /// The client whose server and login are used for the connection that receives notifications.
    notification_client: Option<redis::Client>,
    prefix: Option<String>,
    has_plain_names: bool,
    password: Option<Password>,
}

pub(super) enum Source {
    Url(String),
    Connection(Arc<dyn RedisConnection>),
}

impl RedisBuilder {
    pub(super) fn new(source: Source) -> Self {
        Self { source, notification_client: None, prefix: None, has_plain_names: false, password: None }
    }

    /// The start of all keys: 1 to 64 of `A-Z a-z 0-9 - _ . : /`. Default: `tenure`.
    #[must_use]
    pub fn prefix(mut self, prefix: &str) -> Self {
        self.prefix = Some(prefix.to_owned());
        self
    }

    /// The key of a lock is its name, as in other libraries; see [`Redis`].
    #[must_use]
    pub fn plain_names(mut self) -> Self {
        self.has_plain_names = true;
        self
    }

    /// Receives notifications over one more connection to the server of this client. Without them, tasks that wait for
    /// a lock ask again every 5 to 100 ms. A store with a URL does not need this.
    #[must_use]
    pub fn notifications(mut self, client: &redis::Client) -> Self {
        self.notification_client = Some(client.clone());
        self
    }

    /// The password for the connections that the store makes itself, in place of the URL's. It is read for each of
    /// them. Sentinels have their own: the option `sentinel_password_file`.
    #[must_use]
    pub fn password(mut self, password: Password) -> Self {
        self.password = Some(password);
        self
    }

    /// Checks the server's version and the user's permissions.
    ///
    /// # Errors
    ///
    /// As [`Redis::connect`].
    ///
    /// # Cancel safety
    ///
    /// Nothing is left behind.
    pub async fn open(self) -> Result<Redis> {
        Redis::open(self.config()?, self.connection()).await
    }

    /// A store that opens when it is first needed, so that the program can start while the server is down.
    ///
    /// # Errors
    ///
    /// If the URL or a setting is invalid.
    pub fn lazy(self) -> Result<Lazy> {
        let config = self.config()?;
        let connection = self.connection();
        let executor = if connection.is_some() { Executor::Caller } else { Executor::OwnThread };
        Ok(Lazy::on(executor, "redis", move || Redis::open(config.clone(), connection.clone())))
    }

    fn connection(&self) -> Option<Arc<dyn RedisConnection>> {
        if let Source::Connection(connection) = &self.source { Some(connection.clone()) } else { None }
    }

    /// The configuration of the URL or the program's client, with the settings of this builder.
    fn config(&self) -> Result<Config> {
        let mut config = match (&self.source, &self.notification_client) {
            (Source::Url(url), _) => Config::parse(url)?,
            (Source::Connection(_), Some(client)) => Config::of(client)?,
            (Source::Connection(_), None) => {
                let server_name_in_messages = "the program's connection";
                // Notifications need a connection of our own, and without a client we cannot open one. The store uses
                // no notifications with the protocol RESP2, so we choose RESP2 to turn them off.
                Config { is_resp2: true, ..Config::new(server_name_in_messages) }
            }
        };

        if let Some(prefix) = &self.prefix {
            config.prefix = url::check_prefix(prefix.clone())?;
        }
        if self.has_plain_names {
            config.has_plain_names = true;
        }
        if let Some(password) = &self.password {
            config.login.password = Some(password.clone());
        }
        Ok(config)
    }
}

impl fmt::Debug for RedisBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RedisBuilder").field("prefix", &self.prefix).finish_non_exhaustive()
    }
}
