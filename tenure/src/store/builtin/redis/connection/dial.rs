//! Connects to a server and logs in.

use std::io;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use redis::{Cmd, ConnectionAddr, Value};
use tokio_rustls::TlsConnector;

use super::role::Identity;
use super::socket::{OnPush, Socket, Stream};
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
pub(crate) fn connect(config: &Config, env: &Env, on_push: OnPush) -> BoxFuture<'static, Result<(Socket, Identity)>> {
    let (config, env) = (config.clone(), env.clone());
    // A socket belongs to the runtime that has opened it.
    Box::pin(Executor::Thread.run(async move {
        let (limit, server) = (config.connect_timeout, config.server.clone());
        let password = match &config.login.password {
            Some(password) => Some(env.timeout(limit, password.get()).await.ok_or_else(|| {
                let message = format!("the password provider did not answer within {limit:?}. Raise connect_timeout");
                Error::new(ErrorKind::Unavailable, message).because(Cause::Silent)
            })??),
            None => None,
        };
        let silent = errors::unreachable(&config, io::ErrorKind::TimedOut.into());
        let connected = async move {
            let (config, env, user) = (&config, &env, config.login.user.as_deref());
            let mut socket =
                Socket::new(env.clone(), &config.server, stream(config, env).await?, config.response_timeout, on_push);
            socket.has_pushes = !config.is_resp2;
            // The server expects a password with each user name, even if the user has none.
            let mut greeted = greet(&mut socket, config, user, password.as_deref().or(user.map(|_| ""))).await;
            // To redis-cli, the word in `redis://word@host` is the password.
            if user.is_some()
                && password.is_none()
                && greeted.as_ref().is_err_and(|error| error.cause() == Cause::WrongLogin)
            {
                greeted = greet(&mut socket, config, None, user).await;
            }
            Ok((socket, greeted?))
        };
        KnownServer::named(&server).connect(limit, Box::pin(connected)).await.unwrap_or(Err(silent))
    }))
}

/// The cause of an error of [`connect`], if a proxy has hung up on the greeting. Otherwise that error.
///
/// A server with TLS hangs up too, and so does one that shuts down. Only such a proxy first answers `PING`. This takes another
/// connection, so it is not for attempts that are repeated.
pub(crate) async fn explain(config: &Config, env: &Env, error: Error) -> Error {
    let greeting = if config.is_resp2 { &["INFO"][..] } else { &["HELLO", "3"] };
    let hangs_up = async {
        let socket = Socket::new(
            env.clone(),
            &config.server,
            stream(config, env).await.ok()?,
            config.response_timeout,
            Box::new(|_| {}),
        );
        // A server that turns all clients away also answers, but with another error.
        let pong = socket.send(&[redis::cmd("PING")]).await.ok()?.pop();
        pong.filter(|pong| !matches!(pong, Value::ServerError(_)) || errors::has_code(pong, "NOAUTH"))?;
        socket.send(&[Cmd::new().arg(greeting).take()]).await.err().filter(is_hang_up)
    };
    let cause = std::error::Error::source(&error).and_then(|cause| cause.downcast_ref());
    if !cause.is_some_and(is_hang_up) || env.timeout(config.response_timeout, hangs_up).await.flatten().is_none() {
        return error;
    }
    let message = format!(
        "the server at {} answers PING, but hangs up on {}. It is a proxy such as twemproxy, which lacks commands that locks need. \
         Connect to Redis without the proxy",
        config.server, greeting[0]
    );
    Error::new(ErrorKind::Unsupported, message)
}

fn is_hang_up(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset)
}

/// Chooses the protocol, logs in, and selects the database.
async fn greet(socket: &mut Socket, config: &Config, user: Option<&str>, password: Option<&str>) -> Result<Identity> {
    let database = config.login.database;
    let select = (database != 0).then(|| redis::cmd("SELECT").arg(database).take());
    let check = |replies: &[Value]| replies.iter().try_for_each(|reply| errors::greeted(config, password, reply));
    if socket.has_pushes {
        let mut hello = redis::cmd("HELLO").arg(3).take();
        if let Some(password) = password {
            hello.arg("AUTH").arg(user.unwrap_or("default")).arg(password);
        }
        let name = redis::cmd("CLIENT").arg("SETINFO").arg("LIB-NAME").arg("tenure").take();
        let mut replies = send(socket, config, password, [Some(hello), select.clone(), Some(name)]).await?;
        // An old server does not know `CLIENT SETINFO`, and this user may not be allowed to use it.
        replies.pop();
        if !errors::lacks_resp3(&replies[0], password.is_some()) {
            socket.has_pushes = matches!(replies[0], Value::Map(_));
            return check(&replies).map(|()| Identity::of(&replies[0]));
        }
        socket.has_pushes = false;
    }
    // Many proxies know no users.
    let auth =
        password.map(|password| redis::cmd("AUTH").arg(user.filter(|user| *user != "default")).arg(password).take());
    let mut replies = send(socket, config, password, [auth, select, Some(redis::cmd("INFO"))]).await?;
    // The store works without `INFO`, so only a refusal of the whole connection counts.
    let info = replies.pop_if(|info| !errors::refuses_connection(info)).unwrap_or_default();
    check(&replies).map(|()| Identity::of(&info))
}

async fn send(
    socket: &Socket,
    config: &Config,
    password: Option<&str>,
    commands: [Option<Cmd>; 3],
) -> Result<Vec<Value>> {
    let commands: Vec<Cmd> = commands.into_iter().flatten().collect();
    socket.send(&commands).await.map_err(|error| {
        let refusal = socket.last_words().and_then(|words| errors::greeted(config, password, &words).err());
        // Unknown words are no reason to give up.
        let refusal = refusal.filter(|refusal| refusal.kind() != ErrorKind::Unsupported);
        refusal.unwrap_or_else(|| errors::unreachable(config, socket.alert().unwrap_or(error)))
    })
}

async fn stream(config: &Config, env: &Env) -> Result<Box<dyn Stream>> {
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
