//! Opens one connection as libpq would: to the first host that suits, with the TLS and the password that apply to it.

use std::collections::HashMap;
use std::error::Error as _;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::{BoxFuture, join, poll_fn};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_postgres::config::SslMode;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{AsyncMessage, Client, Config, Error as Failure, Row, Statement};
use tokio_postgres_rustls::MakeRustlsConnect;
use tracing::Level;

use super::standby::is_cancelled_wait;
use super::user_connection::{first_column, typed};
use crate::base::env::{self, Env, Executor};
use crate::base::error::{Cause, Error, ErrorKind, Result, invalid};
use crate::base::sync::Mutex;
use crate::base::system::{self, libpq};
use crate::store::builtin::postgres::errors::{cause, explain};
use crate::store::builtin::postgres::schema;
use crate::store::builtin::postgres::url::{self, Host, Options, SILENCE, Target, parameters};
use crate::store::shared::net::dial;
use crate::store::shared::net::server::KnownServer;
use crate::store::shared::net::tls::{Tls, Verify};

/// How long an attempt runs alone. It includes TLS and the login.
const HEAD_START: Duration = Duration::from_millis(500);
/// How long a connection may take to say goodbye to the server.
const GOODBYE: Duration = Duration::from_millis(500);

/// A connection, and the statements that it has prepared.
pub(crate) struct Session {
    pub(crate) client: Client,
    pub(crate) task: SessionTask,
    pub(crate) notifications: mpsc::UnboundedReceiver<String>,
    /// For the request that cancels a statement.
    pub(crate) tls: MakeRustlsConnect,
    prepared: Mutex<HashMap<String, Statement>>,
    has_lock_timeout: AtomicBool,
    cancelled_waits: Arc<AtomicU64>,
}

/// The task of a connection. It ends by itself once the client is gone and the server has replied. A silent server never replies, so
/// dropping this ends the task a moment later.
pub(crate) struct SessionTask(Option<JoinHandle<()>>);

impl SessionTask {
    /// The caller then has to end the task.
    pub(crate) fn take(&mut self) -> Option<JoinHandle<()>> {
        self.0.take()
    }
}

impl Drop for SessionTask {
    fn drop(&mut self) {
        if let Some(mut task) = self.0.take() {
            Executor::Thread.spawn(async move {
                Env::system().timeout(GOODBYE, &mut task).await;
                task.abort();
            });
        }
    }
}

impl Session {
    async fn open(config: &Config, tls: MakeRustlsConnect) -> Result<Self, Failure> {
        let (client, mut connection) = config.connect(tls.clone()).await?;
        let (heard, notifications) = mpsc::unbounded_channel();
        let cancelled_waits = Arc::new(AtomicU64::new(0));
        let warnings = cancelled_waits.clone();
        let task = Executor::Thread.spawn(async move {
            while let Some(message) = poll_fn(|context| connection.poll_message(context)).await {
                match message {
                    Ok(AsyncMessage::Notification(message)) => _ = heard.send(message.payload().to_owned()),
                    Ok(AsyncMessage::Notice(notice)) if is_cancelled_wait(&notice) => {
                        _ = warnings.fetch_add(1, Relaxed)
                    }
                    Ok(_) => {}
                    Err(error) => {
                        return env::log(
                            Level::DEBUG,
                            move || tracing::debug!(%error, "a connection to Postgres ended"),
                        );
                    }
                }
            }
        });
        Ok(Self {
            client,
            task: SessionTask(task),
            notifications,
            tls,
            prepared: Mutex::default(),
            has_lock_timeout: false.into(),
            cancelled_waits,
        })
    }

    /// How many commits have stopped waiting for a synchronous standby. The warning comes before the commit's reply.
    pub(crate) fn cancelled_waits(&self) -> u64 {
        self.cancelled_waits.load(Relaxed)
    }

    /// Runs a statement whose parameters are text, and keeps it prepared.
    pub(super) async fn query_prepared(&self, statement: &str, parameters: &[&str]) -> Result<Vec<Row>, Failure> {
        let cache = || self.prepared.lock();
        let cached = cache().get(statement).cloned();
        if let Some(prepared) = &cached {
            let parameters = parameters.iter().map(|parameter| parameter as &(dyn ToSql + Sync));
            return self.client.query(prepared, &parameters.collect::<Vec<_>>()).await;
        }
        // The first run does not wait for the preparation.
        let (values, types) = (typed(parameters), vec![Type::TEXT; parameters.len()]);
        let (rows, prepared) =
            join(self.client.query_typed(statement, &values), self.client.prepare_typed(statement, &types)).await;
        cache().extend(prepared.map(|prepared| (statement.to_owned(), prepared)));
        rows
    }

    /// Runs a statement that names a table, and so waits for it before any function can limit that time.
    pub(super) async fn query_with_lock_timeout(
        &self,
        statement: &str,
        parameters: &[&str],
    ) -> Result<Vec<Row>, Failure> {
        let limit = async {
            if !self.has_lock_timeout.swap(true, Relaxed) {
                let _ = self.client.batch_execute("SET lock_timeout = '3s'").await;
            }
        };
        join(limit, self.client.query_typed(statement, &typed(parameters))).await.1
    }

    async fn is(&self, target: Target) -> Result<bool, Failure> {
        let (question, expected) = match target {
            Target::Any => return Ok(true),
            Target::ReadOnly(expected) => ("SELECT current_setting('transaction_read_only')::boolean", expected),
            Target::Standby(expected) => ("SELECT pg_is_in_recovery()", expected),
        };
        Ok(self.client.query_typed(question, &[]).await?.iter().any(|row| row.try_get(0).ok() == Some(expected)))
    }
}

/// Opens connections to one database.
pub(crate) struct Connector {
    pub(crate) options: Options,
    /// The host that is tried first: the last one that suited.
    first: AtomicUsize,
    /// The schema of the store's table, if statements find it by the search path.
    schema: OnceLock<String>,
    /// The name of this process's user, if the options have no user. Looking it up needs a thread.
    user: OnceLock<String>,
}

impl Connector {
    pub(crate) fn new(options: Options) -> Arc<Self> {
        let first = if options.starts_at_random { Env::system().bits() as usize % options.hosts.len() } else { 0 };
        Arc::new(Self { options, first: first.into(), schema: OnceLock::new(), user: OnceLock::new() })
    }

    /// From now on, refuses a connection whose search path leads to another table for locks. It would grant the same locks.
    pub(crate) fn expect_table_in(&self, schema: &str) {
        self.schema.get_or_init(|| schema.to_owned());
    }

    async fn check_table(&self, session: &Session, location: &str) -> Result<()> {
        let Some(ours) = self.schema.get() else { return Ok(()) };
        let rows = session.client.query_typed(schema::TABLES, &[]).await.map_err(|error| explain(location, error))?;
        let rows = first_column(Ok(rows)).map_err(|error| error.explain(location))?;
        schema::find_again(location, &rows, &[], ours).map(drop)
    }

    /// The server that has last suited, as messages name it.
    pub(crate) fn location(&self) -> &str {
        &self.options.hosts[self.first.load(Relaxed)].location
    }

    /// The time limit for a host: `connect_timeout` to reach it, and the same to log in.
    pub(crate) fn limit(&self) -> Duration {
        2 * *self.options.config.get_connect_timeout().unwrap_or(&SILENCE)
    }

    pub(crate) fn connect(self: &Arc<Self>) -> BoxFuture<'_, Result<Session>> {
        Box::pin(async move {
            let (count, has_other_kind, mut errors) =
                (self.options.hosts.len(), Arc::new(AtomicBool::new(false)), Vec::new());
            for target in self.options.targets {
                let first = self.first.load(Relaxed);
                let attempts =
                    (first..first + count).map(|n| self.try_host(n % count, *target, &has_other_kind)).collect();
                match dial::first(&Env::system(), HEAD_START, attempts).await {
                    Ok(session) => return Ok(session),
                    Err(failed) => errors = failed,
                }
                // A refusal by the right server says more than a connection to another one.
                if !has_other_kind.load(Relaxed) || !errors.iter().all(Error::is_transient) {
                    break;
                }
            }
            Err(self.clearest(errors))
        })
    }

    async fn try_host(
        self: &Arc<Self>,
        number: usize,
        target: Target,
        has_other_kind: &Arc<AtomicBool>,
    ) -> Result<Session> {
        let (host, limit) = (&self.options.hosts[number], self.limit());
        let location = &host.location;
        let (ours, has_other_kind) = (self.clone(), has_other_kind.clone());
        let attempt = async move { ours.reach(&ours.options.hosts[number], target, &has_other_kind).await };
        let session = KnownServer::named(location).connect(limit, Box::pin(attempt)).await.ok_or_else(|| {
            let advice = "Check the host and port, or raise connect_timeout";
            Error::new(
                ErrorKind::Unavailable,
                format!("{location} did not accept a connection within {limit:?}. {advice}"),
            )
            .because(Cause::Silent)
        })??;
        self.first.store(number, Relaxed);
        Ok(session)
    }

    async fn reach(&self, host: &Host, target: Target, has_other_kind: &AtomicBool) -> Result<Session> {
        let location = &host.location;
        let unavailable = |why: String| Error::new(ErrorKind::Unavailable, format!("{location} {why}"));
        let addresses: Vec<_> = match host.address {
            None if !host.name.starts_with('/') => dial::addresses(&host.name, host.port)
                .await
                .map_err(|error| {
                    let advice = if system::is_unknown_host(&error) { ". Correct the host" } else { "" };
                    unavailable(format!("cannot be reached: {error}{advice}"))
                })?
                .into_iter()
                .map(|address| Some(address.ip()))
                .collect(),
            address => vec![address],
        };
        let attempts = addresses.into_iter().map(|address| async move {
            let session = self.log_in(host, address, location).await?;
            if session.is(target).await.map_err(|error| explain(location, error))? {
                return self.check_table(&session, location).await.map(|()| session);
            }
            has_other_kind.store(true, Relaxed);
            Err(unavailable(
                "is not the kind of server that target_session_attrs asks for. Locks need the primary".into(),
            ))
        });
        dial::first(&Env::system(), HEAD_START, attempts.collect()).await.map_err(|errors| self.clearest(errors))
    }

    fn clearest(&self, errors: Vec<Error>) -> Error {
        let none = || {
            Error::new(ErrorKind::Unavailable, format!("{} has no address. Correct the host", self.options.location))
        };
        errors.into_iter().min_by_key(Error::is_transient).unwrap_or_else(none)
    }

    /// Without an address, the host is the folder of a socket, where libpq uses no TLS.
    async fn log_in(&self, host: &Host, address: Option<IpAddr>, location: &str) -> Result<Session> {
        let mut config = self.options.config.clone();
        config.host(&host.name).port(host.port);
        if let Some(address) = address {
            config.hostaddr(address);
        }
        if config.get_user().is_none() {
            config.user(self.own_user(location).await?);
        }
        match self.add_password(&mut config, host).await {
            Ok(advice) => self.open(config, address, location, &advice).await,
            // No thread could look for a saved password, but the server may need none.
            Err(unread) if self.options.password.is_none() => {
                let opened = self.open(config, address, location, "").await;
                opened.map_err(|error| if error.kind() == ErrorKind::Denied { unread } else { error })
            }
            Err(error) => Err(error),
        }
    }

    async fn own_user(&self, location: &str) -> Result<&str> {
        if let Some(user) = self.user.get() {
            return Ok(user);
        }
        // The error is transient, because the lookup also fails while a directory service is down.
        let why = "has no user, and this process's user name cannot be found. Give one in the URL, or by PGUSER";
        let nameless = || Error::new(ErrorKind::Unavailable, format!("{location} {why}"));
        let user = env::unblock(|| Ok(system::user_name())).await?.ok_or_else(nameless)?;
        Ok(self.user.get_or_init(|| user))
    }

    /// Tries each mode of TLS. `advice` says what to do if the server refuses the password.
    async fn open(&self, mut config: Config, address: Option<IpAddr>, location: &str, advice: &str) -> Result<Session> {
        let modes = if address.is_some() { self.options.ssl_modes } else { &[SslMode::Disable] };
        let mut errors = Vec::new();
        for mode in modes {
            let (config, tls) = (config.ssl_mode(*mode).clone(), self.tls(*mode).await?);
            // A socket belongs to the runtime that has opened it.
            let failure = match Executor::Thread.run(async move { Ok(Session::open(&config, tls).await) }).await? {
                Ok(session) => return Ok(session),
                Err(failure) => failure,
            };
            let of_tls = self.options.tls.explain(location, &failure);
            let is_refused = failure.code() == Some(&SqlState::INVALID_AUTHORIZATION_SPECIFICATION)
                || failure
                    .as_db_error()
                    .is_some_and(|answer| matches!(answer.message(), "SSL required" | "login rejected"));
            let is_final = !(is_refused || of_tls.is_some() || failure.to_string().contains("TLS handshake"));
            let error = of_tls.unwrap_or_else(|| self.explain_login(location, failure, *mode, advice));
            if is_final {
                return Err(error);
            }
            // The attempt with TLS says more.
            errors.insert(if *mode == SslMode::Disable { errors.len() } else { 0 }, error);
        }
        Err(errors.swap_remove(0))
    }

    /// Returns what to do if the server is not content with it.
    async fn add_password(&self, config: &mut Config, host: &Host) -> Result<String> {
        let give = || {
            let file = [libpq::HOME, libpq::PASSWORDS].concat();
            format!("Give it as postgres://user:password@host/database, or by password_file, PGPASSWORD or {file}")
        };
        if let Some(password) = &self.options.password {
            config.password(password.get().await?);
            return Ok(format!("Correct the user, or the password in {}", self.options.password_source));
        }
        let Some(path) = &self.options.passfile else { return Ok(give()) };
        let user = config.get_user().unwrap_or_default();
        let name = if host.name == libpq::default_host() { "localhost" } else { &host.name };
        let wanted = [name, &host.port.to_string(), config.get_dbname().unwrap_or(user), user].map(str::to_owned);
        let file = path.clone();
        let find = move || Ok(parameters::saved_password(&file, wanted.each_ref().map(String::as_str)));
        match env::unblock(find).await? {
            Ok(password) => {
                config.password(password);
                Ok(format!("Correct the user, or the password in {}", path.display()))
            }
            Err(why) => Ok(format!("{} ({why})", give())),
        }
    }

    async fn tls(&self, mode: SslMode) -> Result<MakeRustlsConnect> {
        let unused = Tls { verify: Verify::Nothing, ..Tls::new(url::TLS) };
        let tls = if mode == SslMode::Disable { &unused } else { &self.options.tls };
        let mut config = tls.config().await?;
        config.enable_sni = self.options.sends_name;
        if let Some(key) = tls.key.as_ref().or(tls.cert.as_ref())
            && let path = key.clone()
            && env::unblock(move || Ok(path.metadata())).await?.is_ok_and(|file| !system::is_private_key(&file))
        {
            let how = "Its owner has to run chmod 600 on it, or chmod 640 if that is root";
            return Err(invalid(format!(
                "option sslkey={}: other users can use this private key. {how}",
                key.display()
            ))
            .because(Cause::BadFile));
        }
        Ok(MakeRustlsConnect::new(config))
    }

    fn explain_login(&self, location: &str, failure: Failure, mode: SslMode, password_advice: &str) -> Error {
        use ErrorKind::{Denied, Invalid, Missing, Unavailable, Unsupported};
        // The crate and PgBouncer tell their reasons apart only by text.
        let (code, text) = match failure.as_db_error() {
            Some(answer) => (answer.code().code(), answer.message().to_owned()),
            None => ("", failure.source().map(ToString::to_string).unwrap_or_default()),
        };
        let has = |words| text.contains(words);
        let (kind, what, advice) = match code {
            "" if has("password missing") => (Denied, "wants a password", password_advice),
            "" if has("does not support TLS") => {
                (Unsupported, "has no TLS, but sslmode or PGSSLMODE requires it", "Set ssl = on there")
            }
            "" if has("channel binding") => {
                (Unsupported, "does not meet channel_binding=require", "It needs TLS and a SCRAM password")
            }
            "" if has("unsupported") => {
                (Unsupported, "wants a kind of login that tenure lacks", "Allow a password or a certificate")
            }
            "28P01" => (Denied, "refuses this user and password", password_advice),
            "28000" if has("certificate") && self.options.tls.cert.is_none() => {
                (Denied, "wants a client certificate", "Add sslcert=FILE&sslkey=FILE")
            }
            "28000" if has("certificate") => {
                (Denied, "refuses the client certificate", "Give sslcert one for this user")
            }
            "28000" if has("pg_hba") && mode == SslMode::Disable => {
                (Denied, "does not accept this user from here, or not without TLS", "See sslmode, and its pg_hba.conf")
            }
            "28000" if has("not permitted to log in") => {
                (Denied, "does not let this role log in", "Use another one, or run ALTER ROLE … LOGIN")
            }
            "28000" if has("PAM") || has("LDAP") => (Denied, "refuses this user and password", password_advice),
            "55000" => (
                Unavailable,
                "accepts no connections to this database now",
                "Wait, or see ALLOW_CONNECTIONS of ALTER DATABASE",
            ),
            // PgBouncer, and Supavisor.
            "08P01" | "XX000" if has("_client_conn") || text.to_lowercase().contains("max client") => {
                (Unavailable, "is a pooler that accepts no further connection", "Lower pool_size, or raise its limit")
            }
            // The rest of this text is the server's answer to the pooler, and not about our login.
            "08P01" if has("server_login_retry") => {
                (Unavailable, "is a pooler that cannot log in to its server", "See its log")
            }
            "08P01" if has("authentication failed") || has("no such user") || has("empty password") => {
                (Denied, "refuses this user and password", password_advice)
            }
            "08P01" if has("login rejected") || has("no authentication method") => {
                (Denied, "does not accept this user from here", "See sslmode, and the pooler's auth_hba_file")
            }
            "08P01" if has("SSL required") => (Denied, "accepts no connection without TLS", "Set sslmode=require"),
            "08P01" if has("no such database") => {
                (Missing, "has no such database", "Correct the URL, or the pooler's settings")
            }
            "08P01" if has("startup parameter") => (
                Invalid,
                "is a pooler that refuses an option",
                "Remove options and PGOPTIONS; schema=NAME names a schema",
            ),
            _ => return explain(location, failure),
        };
        let message = format!("{location} {what} ({}). {advice}", format!("{code} {text}").trim());
        let cause = cause(code, &text);
        Error::with_source(kind, message, failure).because(cause)
    }
}
