//! Opens a store with settings that can't be expressed in a URL.

use std::fmt;
use std::sync::Arc;

use super::url::{ACTIVE_ACTIVE_VARIABLE, AcceptedRisks, Config, EVICTION_VARIABLE};
use super::{Redis, RedisConnection, url};
use crate::base::env::Executor;
use crate::base::error::Result;
use crate::store::shared::Password;
use crate::store::wrappers::Lazy;

/// A builder for a [`Redis`] store, created by [`Redis::builder`] or [`Redis::over`].
pub struct RedisBuilder {
    source: Source,
    /// Supplies the server and credentials for the notification connection.
    notification_client: Option<redis::Client>,
    prefix: Option<String>,
    has_plain_names: bool,
    accepted_risks: AcceptedRisks,
    password: Option<Password>,
}

pub(super) enum Source {
    Url(String),
    Connection(Arc<dyn RedisConnection>),
}

impl RedisBuilder {
    pub(super) fn new(source: Source) -> Self {
        Self {
            source,
            notification_client: None,
            prefix: None,
            has_plain_names: false,
            accepted_risks: AcceptedRisks::default(),
            password: None,
        }
    }

    /// Sets the key prefix, which must be 1 to 64 characters from `A-Z a-z 0-9 - _ . : /`.
    ///
    /// Defaults to `tenure`.
    #[must_use]
    pub fn prefix(mut self, prefix: &str) -> Self {
        self.prefix = Some(prefix.to_owned());
        self
    }

    /// Uses each lock's name as its key, as other lock libraries do.
    ///
    /// See [`Redis`] for details.
    #[must_use]
    pub fn plain_names(mut self) -> Self {
        self.has_plain_names = true;
        self
    }

    /// Accepts a server that evicts keys when its memory is full, like `eviction=allow` in a URL.
    ///
    /// Such a server can evict a held lock and grant it again, so the lock then has two holders.
    #[must_use]
    pub fn allow_eviction(mut self) -> Self {
        self.accepted_risks.eviction = true;
        self
    }

    /// Accepts a server that is one of several masters, like `active_active=allow` in a URL.
    ///
    /// Each master grants locks independently, so a lock has two holders whenever clients reach different masters.
    #[must_use]
    pub fn allow_active_active(mut self) -> Self {
        self.accepted_risks.active_active = true;
        self
    }

    /// Receives notifications over an extra connection to `client`'s server.
    ///
    /// Without notifications, tasks that are waiting for a lock poll every 5 to 100 ms. A store that connects by URL
    /// doesn't need this.
    #[must_use]
    pub fn notifications(mut self, client: &redis::Client) -> Self {
        self.notification_client = Some(client.clone());
        self
    }

    /// Sets the password for the connections that the store opens itself, overriding the one in the URL.
    ///
    /// The password is fetched again for each connection. It isn't used for Sentinels, which have their own
    /// `sentinel_password_file` option.
    #[must_use]
    pub fn password(mut self, password: Password) -> Self {
        self.password = Some(password);
        self
    }

    /// Opens the store, and checks the server's version and the user's permissions.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Redis::connect`].
    ///
    /// # Cancel safety
    ///
    /// Dropping the future leaves nothing behind.
    pub async fn open(self) -> Result<Redis> {
        Redis::open(self.config()?, self.connection()).await
    }

    /// Returns a store that connects on first use, so that your application can start while the server is down.
    ///
    /// # Errors
    ///
    /// Returns an error if the URL or a setting is invalid.
    pub fn lazy(self) -> Result<Lazy> {
        let config = self.config()?;
        let connection = self.connection();
        let executor = if connection.is_some() { Executor::Caller } else { Executor::OwnThread };
        Ok(Lazy::on(executor, "redis", move || Redis::open(config.clone(), connection.clone())))
    }

    fn connection(&self) -> Option<Arc<dyn RedisConnection>> {
        if let Source::Connection(connection) = &self.source { Some(connection.clone()) } else { None }
    }

    fn config(&self) -> Result<Config> {
        let mut config = match (&self.source, &self.notification_client) {
            (Source::Url(url), _) => Config::parse(url)?,
            (Source::Connection(_), Some(client)) => Config::of(client)?,
            (Source::Connection(_), None) => {
                let server_name_in_messages = "the program's connection";
                // Notifications need our own connection, which we can't open without a client. Choosing RESP2 turns
                // them off.
                Config { is_resp2: true, ..Config::new(server_name_in_messages) }
            }
        };

        if let Some(prefix) = &self.prefix {
            config.prefix = url::check_prefix(prefix.clone())?;
        }
        if self.has_plain_names {
            config.has_plain_names = true;
        }
        // Parsing a URL has already read the environment.
        let has_url = matches!(self.source, Source::Url(_));
        let by_default = |variable| if has_url { Ok(false) } else { url::environment_allows(variable) };
        let AcceptedRisks { eviction, active_active } = self.accepted_risks;
        config.accepted_risks.eviction |= eviction || by_default(EVICTION_VARIABLE)?;
        config.accepted_risks.active_active |= active_active || by_default(ACTIVE_ACTIVE_VARIABLE)?;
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
