//! Connects to a server and authenticates.
//!
//! The *greeting* is the first few commands on a connection, which pick the protocol, authenticate and select the
//! database. Only RESP3 has *pushes*, the messages that deliver notifications.

use std::io;

use futures_util::future::BoxFuture;
use redis::{Cmd, ConnectionAddr, Value};

use super::role::Identity;
use super::socket::{OnEvent, Socket, ignore_events};
use super::stream::{self, Stream};
use crate::base::env::{Env, Executor};
use crate::base::error::{Cause, Error, ErrorKind, Result};
use crate::base::system;
use crate::store::builtin::redis::errors;
use crate::store::builtin::redis::url::{Address, Config, Login};
use crate::store::shared::net;
use crate::store::shared::net::server::KnownServer;
use crate::store::shared::net::tls::Connector;

/// Fails if the server is unreachable, isn't Redis, or rejects the credentials.
pub(crate) fn connect(config: &Config, env: &Env, on_event: OnEvent) -> BoxFuture<'static, Result<(Socket, Identity)>> {
    let config = config.clone();
    let env = env.clone();
    // A socket only works while its runtime is running, so open it on tenure's thread, not the caller's runtime.
    let connecting = async move {
        let limit = config.connect_timeout;
        let password = read_password(&config, &env).await?;
        let timeout_error = errors::unreachable(&config, io::Error::from(io::ErrorKind::TimedOut));
        // The process tracks each server's latency, and extends the timeout for slow ones.
        let server = KnownServer::find_or_create(&config.server);
        let attempt = Box::pin(open_and_log_in(config, env, password, on_event));
        server.connect(limit, attempt).await.unwrap_or(Err(timeout_error))
    };
    Box::pin(Executor::OwnThread.run(Box::pin(connecting)))
}

/// Fetches the password, if any. It may come from a file or an application callback.
async fn read_password(config: &Config, env: &Env) -> Result<Option<String>> {
    let Some(source) = &config.login.password else { return Ok(None) };
    let limit = config.connect_timeout;
    let Some(password) = env.timeout(limit, source.get()).await else {
        let message = format!("the password provider did not answer within {limit:?}. Raise connect_timeout");
        return Err(Error::new(ErrorKind::Unavailable, message).with_cause(Cause::Silent));
    };
    Ok(Some(password?))
}

#[derive(Clone, Copy)]
struct Credentials<'a> {
    user: Option<&'a str>,
    password: Option<&'a str>,
}

impl<'a> Credentials<'a> {
    /// `password` is the current value of the login's password.
    fn new(login: &'a Login, password: Option<&'a str>) -> Self {
        match (login.user.as_deref(), password) {
            // Never try this word as a user name, because the server writes a rejected name to its `ACL LOG`.
            (Some(word), None) if login.is_user_ambiguous => Self { user: None, password: Some(word) },
            // The server expects a password with every user name, even if the user has none.
            (Some(user), None) => Self { user: Some(user), password: Some("") },
            (user, password) => Self { user, password },
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Protocol {
    Resp2,
    Resp3,
}

async fn open_and_log_in(
    config: Config,
    env: Env,
    password: Option<String>,
    on_event: OnEvent,
) -> Result<(Socket, Identity)> {
    let stream = open_stream(&config, &env).await?;
    let mut socket = Socket::new(env.clone(), &config.server, stream, config.response_timeout, on_event);
    let wanted_protocol = if config.is_resp2 { Protocol::Resp2 } else { Protocol::Resp3 };

    let credentials = Credentials::new(&config.login, password.as_deref());
    let greeted = greet(&mut socket, &config, wanted_protocol, credentials).await;
    let identity = greeted.map_err(|error| with_advice_on_lone_word(error, &config.login))?;
    Ok((socket, identity))
}

fn with_advice_on_lone_word(error: Error, login: &Login) -> Error {
    if error.cause() != Cause::WrongLogin || !login.is_user_ambiguous || login.password.is_some() {
        return error;
    }
    let advice = "A single word before the @ is the password. For a user who has none, write redis://user:@host";
    Error::new(error.kind(), format!("{error}. {advice}")).with_cause(Cause::WrongLogin)
}

/// Improves a [`connect`] error if the server is a proxy that hangs up on the greeting.
///
/// A server that expects TLS or is shutting down also hangs up, but only the proxy replies to `PING`. Checking takes
/// another connection, so don't call this on every reconnect.
pub(crate) async fn explain(config: &Config, env: &Env, error: Error) -> Error {
    let io_error = std::error::Error::source(&error).and_then(|source| source.downcast_ref::<io::Error>());
    if !io_error.is_some_and(is_hang_up) {
        return error;
    }

    // One command is enough: every greeting includes `INFO` in RESP2, and `HELLO` in RESP3.
    let greeting: &[&str] = if config.is_resp2 { &["INFO"] } else { &["HELLO", "3"] };
    let test_for_proxy = answers_ping_but_hangs_up_on(greeting, config, env);
    let is_proxy = env.timeout(config.response_timeout, test_for_proxy).await.unwrap_or(false);
    if !is_proxy {
        return error;
    }

    let message = format!(
        "the server at {} answers PING, but hangs up on {}. It is a proxy such as twemproxy, which lacks commands that locks need. \
         Connect to Redis without the proxy",
        config.server, greeting[0]
    );
    Error::new(ErrorKind::Unsupported, message)
}

async fn answers_ping_but_hangs_up_on(greeting: &[&str], config: &Config, env: &Env) -> bool {
    let Ok(stream) = open_stream(config, env).await else { return false };
    let socket = Socket::new(env.clone(), &config.server, stream, config.response_timeout, ignore_events());

    let Ok(mut replies) = socket.send(&[redis::cmd("PING")]).await else { return false };
    let Some(pong) = replies.pop() else { return false };
    // `NOAUTH` counts as a reply, since a proxy may want a password first. Any other error means that the server is
    // turning all clients away, and would hang up on any command.
    let turns_clients_away = matches!(pong, Value::ServerError(_)) && !errors::has_code(&pong, "NOAUTH");
    if turns_clients_away {
        return false;
    }

    let greeted = socket.send(&[Cmd::new().arg(greeting).take()]).await;
    greeted.is_err_and(|error| is_hang_up(&error))
}

fn is_hang_up(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset)
}

/// Sends the greeting, falling back to RESP2 if the server lacks RESP3. Records the result in `socket.has_pushes`.
async fn greet(
    socket: &mut Socket,
    config: &Config,
    wanted: Protocol,
    credentials: Credentials<'_>,
) -> Result<Identity> {
    let Credentials { user, password } = credentials;
    if wanted == Protocol::Resp2 {
        return greet_with_resp2(socket, config, credentials).await;
    }

    let mut hello = redis::cmd("HELLO").arg(3).take();
    if let Some(password) = password {
        hello.arg("AUTH").arg(user.unwrap_or("default")).arg(password);
    }
    let mut commands = vec![hello];
    commands.extend(select_database(config));
    commands.push(redis::cmd("CLIENT").arg("SETINFO").arg("LIB-NAME").arg("tenure").take());
    let mut replies = send_greeting(socket, config, password, &commands).await?;
    // Ignore the reply to `CLIENT SETINFO`, which old servers lack and the user may not be allowed to call.
    replies.pop();

    let reply_to_hello = &replies[0];
    if errors::lacks_resp3(reply_to_hello, password) {
        socket.has_pushes = false;
        return greet_with_resp2(socket, config, credentials).await;
    }

    // `HELLO` only returns a map if the server has switched to RESP3.
    socket.has_pushes = matches!(reply_to_hello, Value::Map(_));
    for reply in &replies {
        errors::check_greeting(config, password, reply)?;
    }
    Ok(Identity::of(reply_to_hello))
}

async fn greet_with_resp2(socket: &Socket, config: &Config, credentials: Credentials<'_>) -> Result<Identity> {
    let Credentials { user, password } = credentials;
    let mut commands = Vec::new();
    if let Some(password) = password {
        // Many proxies have no concept of users, so omit the default user's name.
        let user = user.filter(|user| *user != "default");
        commands.push(redis::cmd("AUTH").arg(user).arg(password).take());
    }
    commands.extend(select_database(config));
    commands.push(redis::cmd("INFO"));
    let mut replies = send_greeting(socket, config, password, &commands).await?;

    let info = replies.pop().unwrap_or_default();
    for reply in &replies {
        errors::check_greeting(config, password, reply)?;
    }
    // The store works without `INFO`, so only fail if its reply rejects the whole connection.
    if errors::refuses_connection(&info) {
        errors::check_greeting(config, password, &info)?;
    }
    Ok(Identity::of(&info))
}

fn select_database(config: &Config) -> Option<Cmd> {
    let database = config.login.database;
    (database != 0).then(|| redis::cmd("SELECT").arg(database).take())
}

/// If the server hangs up, the error gives the best known reason.
async fn send_greeting(
    socket: &Socket,
    config: &Config,
    password: Option<&str>,
    commands: &[Cmd],
) -> Result<Vec<Value>> {
    let socket_error = match socket.send(commands).await {
        Ok(replies) => return Ok(replies),
        Err(error) => error,
    };

    // A server that turns a client away says why in a final reply, which the socket keeps.
    let last_reply = socket.unclaimed_reply();
    if let Some(last_reply) = last_reply
        && let Err(refusal) = errors::check_greeting(config, password, &last_reply)
    {
        // An unrecognized rejection is `Unsupported`, which the caller would never retry.
        let is_recognised = refusal.kind() != ErrorKind::Unsupported;
        if is_recognised {
            return Err(refusal);
        }
    }

    // A TLS error is more informative than the disconnect that follows it.
    Err(errors::unreachable(config, socket.tls_error().unwrap_or(socket_error)))
}

fn open_stream<'a>(config: &'a Config, env: &'a Env) -> BoxFuture<'a, Result<Box<dyn Stream>>> {
    Box::pin(async move {
        let to_error = |error| errors::unreachable(config, error);
        let (host, port) = match config.address()? {
            #[cfg(unix)]
            ConnectionAddr::Unix(path) => {
                let stream = tokio::net::UnixStream::connect(path).await.and_then(stream::from_unix);
                return Ok(Box::new(stream.map_err(to_error)?) as Box<dyn Stream>);
            }
            ConnectionAddr::Tcp(host, port) | ConnectionAddr::TcpTls { host, port, .. } => (host, *port),
            // A Unix socket address, on a platform without them.
            _ => return Err(net::no_unix_sockets("redis://host:port")),
        };

        // The map only changes where we connect. TLS still checks the name `host`.
        let reached = config.mapped_address().unwrap_or_else(|| Address { host: host.clone(), port });
        let stream = net::dial::tcp(env, &reached.host, reached.port).await.map_err(to_error)?;
        // Lets the OS detect that the server's host is gone.
        system::keep_alive(&stream, config.response_timeout);
        let stream = stream::from_tcp(stream).map_err(to_error)?;

        let Some(tls) = &config.tls else { return Ok(Box::new(stream) as Box<dyn Stream>) };
        let connector = Connector::load(tls).await?;
        Ok(Box::new(connector.handshake(host, stream).await.map_err(to_error)?))
    })
}
