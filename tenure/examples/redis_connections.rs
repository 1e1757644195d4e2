//! Locks over the Redis connection that a program already has: the `redis` crate, `deadpool-redis`, `bb8-redis` or `fred`.
//!
//! Run it with `cargo run -p tenure --example redis_connections redis://localhost`. `tests/stores` checks every promise of a store over
//! each of them.

use async_trait::async_trait;
use bb8_redis::RedisConnectionManager;
use fred::error::ErrorKind as FredError;
use fred::interfaces::ClientLike as _;
use fred::types::config::{ConnectionConfig, ReconnectPolicy};
use fred::types::{ClusterHash, CustomCommand};
use redis::aio::{ConnectionLike, ConnectionManager};
use redis::{Arg, Cmd, ErrorKind, RedisError, RedisResult, Value};
use tenure::Client;
use tenure::store::{Redis, RedisBuilder, RedisConnection};

/// A pool of `deadpool-redis`.
pub(crate) struct Deadpool(pub(crate) deadpool_redis::Pool);

#[async_trait]
impl RedisConnection for Deadpool {
    async fn send(&self, command: &Cmd) -> RedisResult<Value> {
        self.0.get().await.map_err(no_connection)?.req_packed_command(command).await
    }
}

/// A pool of `bb8-redis`.
pub(crate) struct Bb8(pub(crate) bb8_redis::bb8::Pool<RedisConnectionManager>);

#[async_trait]
impl RedisConnection for Bb8 {
    async fn send(&self, command: &Cmd) -> RedisResult<Value> {
        self.0.get().await.map_err(no_connection)?.req_packed_command(command).await
    }
}

/// This kind of error says that the command was not sent.
fn no_connection(error: impl std::error::Error) -> RedisError {
    (ErrorKind::Client, "the pool has no connection", error.to_string()).into()
}

/// A client of `fred`, as an example of one that does not use the `redis` crate. It must not send commands twice:
/// `max_command_attempts` has to be 1.
pub(crate) struct Fred(pub(crate) fred::clients::Client);

#[async_trait]
impl RedisConnection for Fred {
    async fn send(&self, command: &Cmd) -> RedisResult<Value> {
        let mut words: Vec<&[u8]> = Vec::new();
        words.extend(command.args_iter().filter_map(|arg| if let Arg::Simple(word) = arg { Some(word) } else { None }));
        let name = String::from_utf8_lossy(words.remove(0)).into_owned();
        let command = CustomCommand::new(name, ClusterHash::FirstKey, false);
        match self.0.custom(command, words).await {
            Ok(value) => Ok(from_fred(value)),
            Err(error) if matches!(error.kind(), FredError::IO | FredError::Timeout | FredError::Canceled) => {
                Err(std::io::Error::other(error).into())
            }
            // An error of the server.
            Err(error) => redis::parse_redis_value(format!("-{}\r\n", error.details()).as_bytes()),
        }
    }
}

fn from_fred(value: fred::types::Value) -> Value {
    match value {
        fred::types::Value::Integer(number) => Value::Int(number),
        fred::types::Value::Array(values) => Value::Array(values.into_iter().map(from_fred).collect()),
        fred::types::Value::String(text) => Value::BulkString(text.as_bytes().to_vec()),
        fred::types::Value::Bytes(bytes) => Value::BulkString(bytes.to_vec()),
        _ => Value::Nil,
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let url = std::env::args().nth(1).unwrap_or("redis://localhost".to_owned());

    // The connection of the program, and the client that made it, for notifications.
    let redis = redis::Client::open(url.as_str())?;
    let manager = ConnectionManager::new(redis.clone()).await?;
    try_it("redis", Redis::over(manager).notifications(&redis)).await?;

    let pool = deadpool_redis::Config::from_url(&url).create_pool(Some(deadpool_redis::Runtime::Tokio1))?;
    try_it("deadpool-redis", Redis::over(Deadpool(pool))).await?;

    let pool = bb8_redis::bb8::Pool::builder().build(RedisConnectionManager::new(url.as_str())?).await?;
    try_it("bb8-redis", Redis::over(Bb8(pool))).await?;

    let config = fred::types::config::Config::from_url(&url)?;
    let options = ConnectionConfig { max_command_attempts: 1, ..ConnectionConfig::default() };
    let client = fred::clients::Client::new(config, None, Some(options), Some(ReconnectPolicy::default()));
    client.init().await?;
    try_it("fred", Redis::over(Fred(client))).await?;
    Ok(())
}

async fn try_it(name: &str, store: RedisBuilder) -> tenure::Result<()> {
    let client = Client::new(store.open().await?);
    let guard = client.lock("invoice-42").await?;
    println!("{name}: held under fence {}", guard.fence());
    guard.release().await
}
