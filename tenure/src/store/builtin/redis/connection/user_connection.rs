//! A store on a connection that the program already has, such as one of its pool.

use async_trait::async_trait;
use futures_util::future::join_all;
use redis::aio::ConnectionLike;
use redis::{Cmd, RedisError, RedisResult, Value};

use crate::base::error::{Error, ErrorKind, Result};
use crate::store::builtin::redis::errors;

/// A connection to one Redis server that the program already has: a way to send a command and get its reply.
///
/// The connections of the `redis` crate are such connections: `MultiplexedConnection` and `ConnectionManager`. For a pool or
/// another client, write a type with this one method. `examples/redis_connections.rs` has `deadpool-redis`, `bb8-redis` and
/// `fred`.
///
/// ```
/// use redis::aio::ConnectionLike;
/// use redis::{Cmd, ErrorKind, RedisResult, Value};
///
/// # struct Pool;
/// # impl Pool { async fn get(&self) -> Result<redis::aio::MultiplexedConnection, std::io::Error> { unimplemented!() } }
/// struct MyPool(Pool);
///
/// #[async_trait::async_trait]
/// impl tenure::store::RedisConnection for MyPool {
///     async fn send(&self, command: &Cmd) -> RedisResult<Value> {
///         let connection = self.0.get().await;
///         let unsent = |error| (ErrorKind::Client, "the pool has no connection", format!("{error}"));
///         connection.map_err(unsent)?.req_packed_command(command).await
///     }
/// }
/// ```
#[async_trait]
pub trait RedisConnection: Send + Sync + 'static {
    /// Sends a command, and returns the server's reply.
    ///
    /// Never send a command again by yourself. If the future is dropped, the command may be carried out or not.
    ///
    /// # Errors
    ///
    /// Those of the server, also as a [`Value::ServerError`], and those of the connection. If the command was not sent for certain,
    /// use `redis::ErrorKind::Client`. After other errors the store assumes that it may have been carried out.
    async fn send(&self, command: &Cmd) -> RedisResult<Value>;
}

#[async_trait]
impl<C: ConnectionLike + Clone + Send + Sync + 'static> RedisConnection for C {
    async fn send(&self, command: &Cmd) -> RedisResult<Value> {
        self.clone().req_packed_command(command).await
    }
}

/// Sends commands at the same time. The server may carry them out in any order.
///
/// # Errors
///
/// As [`Transport::send`](super::transport::Transport::send).
pub(crate) async fn send(connection: &dyn RedisConnection, server: &str, commands: &[Cmd]) -> Result<Vec<Value>> {
    let replies = join_all(commands.iter().map(|command| connection.send(command))).await;
    let replies: Vec<RedisResult<Value>> = replies.into_iter().map(with_server_errors).collect();
    let is_unsent = |reply: &RedisResult<Value>| reply.as_ref().is_err_and(is_unsent);
    // The server may have carried out the others.
    let is_any_sent = !replies.iter().all(is_unsent);
    let mut replies: Vec<Value> =
        replies.into_iter().collect::<RedisResult<_>>().map_err(|error| match is_any_sent {
            true => errors::no_reply_to_user(server, error),
            false => {
                let message = format!("Redis at {server} cannot be reached: {error}");
                Error::with_source(ErrorKind::Unavailable, message, error)
            }
        })?;
    replies.iter_mut().for_each(errors::reveal);
    Ok(replies)
}

/// The `redis` crate reports an error of the server in several ways.
fn with_server_errors(reply: RedisResult<Value>) -> RedisResult<Value> {
    let error = match reply {
        Ok(value) => return Ok(value),
        Err(error) => error,
    };
    match error.clone().into_server_errors().as_deref() {
        Some([(_, error), ..]) => Ok(Value::ServerError(error.clone())),
        _ => Err(error),
    }
}

fn is_unsent(error: &RedisError) -> bool {
    error.is_connection_refusal() || error.kind() == redis::ErrorKind::Client
}
