//! Connects to a server and logs in.

use std::io;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use redis::{Cmd, ConnectionAddr, Value};
use tokio_rustls::TlsConnector;

use super::role::Identity;
use super::socket::{OnEvent, Socket, Stream, ignore_events};
use crate::base::env::{Env, Executor};
use crate::base::error::{Cause, Error, ErrorKind, Result};
use crate::base::system;
use crate::store::builtin::redis::errors;
use crate::store::builtin::redis::url::Config;
use crate::store::shared::net;
use crate::store::shared::net::server::KnownServer;

/// Connects to the server of the configuration.
///
/// # Errors
///
/// If the server cannot be reached, is no Redis, or refuses the login.
pub(crate) fn connect(config: &Config, env: &Env, on_event: OnEvent) -> BoxFuture<'static, Result<(Socket, Identity)>> {
    let config = config.clone();
    let env = env.clone();
    // A socket belongs to the runtime that has opened it, so tenure's thread has to open it.
    Box::pin(Executor::Thread.run(async move {
        let limit = config.connect_timeout;
        let password = read_password(&config, &env).await?;
        let timed_out = errors::unreachable(&config, io::Error::from(io::ErrorKind::TimedOut));
        let server = KnownServer::named(&config.server);
        let attempt = Box::pin(open_and_log_in(config, env, password, on_event));
        server.connect(limit, attempt).await.unwrap_or(Err(timed_out))
    }))
}

/// The password, if there is one. It may come from a file, or from a function of the program.
async fn read_password(config: &Config, env: &Env) -> Result<Option<String>> {
    let Some(source) = &config.login.password else { return Ok(None) };
    let limit = config.connect_timeout;
    let Some(password) = env.timeout(limit, source.get()).await else {
        let message = format!("the password provider did not answer within {limit:?}. Raise connect_timeout");
        return Err(Error::new(ErrorKind::Unavailable, message).because(Cause::Silent));
    };
    Ok(Some(password?))
}

/// What one greeting logs in with.
#[derive(Clone, Copy)]
struct Credentials<'a> {
    user: Option<&'a str>,
    password: Option<&'a str>,
}

async fn open_and_log_in(
    config: Config,
    env: Env,
    password: Option<String>,
    on_event: OnEvent,
) -> Result<(Socket, Identity)> {
    let stream = open_stream(&config, &env).await?;
    let mut socket = Socket::new(env.clone(), &config.server, stream, config.response_timeout, on_event);
    socket.has_pushes = !config.is_resp2;

    let user = config.login.user.as_deref();
    let is_user_without_password = user.is_some() && password.is_none();
    // The server expects a password with each user name, even if the user has none.
    let password = if is_user_without_password { Some("") } else { password.as_deref() };
    let mut greeted = greet(&mut socket, &config, Credentials { user, password }).await;
    let is_login_refused = greeted.as_ref().is_err_and(|error| error.cause() == Cause::WrongLogin);
    if is_user_without_password && is_login_refused {
        // To redis-cli, the word in `redis://word@host` is the password. So we try that too.
        greeted = greet(&mut socket, &config, Credentials { user: None, password: user }).await;
    }
    Ok((socket, greeted?))
}

/// Replaces an error of [`connect`] by its cause, if a proxy has hung up on the greeting. Other errors stay as they are.
///
/// A server with TLS hangs up too, and so does one that shuts down. Only such a proxy first answers `PING`. This takes another
/// connection, so it is not for attempts that are repeated.
pub(crate) async fn explain(config: &Config, env: &Env, error: Error) -> Error {
    let cause = std::error::Error::source(&error).and_then(|cause| cause.downcast_ref::<io::Error>());
    if !cause.is_some_and(is_hang_up) {
        return error;
    }
    let greeting: &[&str] = if config.is_resp2 { &["INFO"] } else { &["HELLO", "3"] };
    let test = answers_ping_but_hangs_up_on(greeting, config, env);
    let is_such_a_proxy = env.timeout(config.response_timeout, test).await.unwrap_or(false);
    if !is_such_a_proxy {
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
    // A proxy may want a password first. A server that turns all clients away also answers, but with another error.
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

/// Chooses the protocol, logs in, and selects the database. It tries RESP3 if `socket.has_pushes` is set, and clears that field if
/// the server only speaks RESP2.
async fn greet(socket: &mut Socket, config: &Config, credentials: Credentials<'_>) -> Result<Identity> {
    let Credentials { user, password } = credentials;
    if !socket.has_pushes {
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
    // The last reply is ignored: an old server does not know `CLIENT SETINFO`, and this user may not be allowed to use it.
    replies.pop();

    let reply_to_hello = &replies[0];
    if errors::lacks_resp3(reply_to_hello, password) {
        socket.has_pushes = false;
        return greet_with_resp2(socket, config, credentials).await;
    }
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
        // Many proxies know no users, so the name of the default user is left out.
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
    // The store works without `INFO`, so its reply only counts as an error if it refuses the whole connection.
    if errors::refuses_connection(&info) {
        errors::check_greeting(config, password, &info)?;
    }
    Ok(Identity::of(&info))
}

/// The command that selects the database, unless that is the default one.
fn select_database(config: &Config) -> Option<Cmd> {
    let database = config.login.database;
    (database != 0).then(|| redis::cmd("SELECT").arg(database).take())
}

/// Sends the commands of a greeting. If the server hangs up, the error has the best reason that is known.
async fn send_greeting(
    socket: &Socket,
    config: &Config,
    password: Option<&str>,
    commands: &[Cmd],
) -> Result<Vec<Value>> {
    let error = match socket.send(commands).await {
        Ok(replies) => return Ok(replies),
        Err(error) => error,
    };
    // A server that turns a client away says why. But words that we do not know give `Unsupported`, which would make the caller
    // give up. So such words are ignored.
    if let Some(last_words) = socket.last_words()
        && let Err(refusal) = errors::check_greeting(config, password, &last_words)
        && refusal.kind() != ErrorKind::Unsupported
    {
        return Err(refusal);
    }
    // An error of TLS says more than the end of the connection that follows it.
    Err(errors::unreachable(config, socket.alert().unwrap_or(error)))
}

/// Opens a Unix or TCP connection, with TLS if the configuration asks for it.
async fn open_stream(config: &Config, env: &Env) -> Result<Box<dyn Stream>> {
    let unreachable = |error| errors::unreachable(config, error);
    let (host, port) = match config.address()? {
        #[cfg(unix)]
        ConnectionAddr::Unix(path) => {
            return Ok(Box::new(tokio::net::UnixStream::connect(path).await.map_err(unreachable)?));
        }
        ConnectionAddr::Tcp(host, port) | ConnectionAddr::TcpTls { host, port, .. } => (host, *port),
        _ => return Err(net::no_unix_sockets("redis://host:port")),
    };
    let stream = net::dial::tcp(env, host, port).await.map_err(unreachable)?;
    system::keep_alive(&stream, config.response_timeout);
    let Some(tls) = &config.tls else { return Ok(Box::new(stream)) };
    let connector = TlsConnector::from(Arc::new(tls.config().await?));
    Ok(Box::new(connector.connect(tls.name(host)?, stream).await.map_err(unreachable)?))
}
