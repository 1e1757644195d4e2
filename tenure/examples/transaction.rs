//! A client with a TTL, watchdog, retries and metrics, and a transaction that commits or rolls back. It needs Redis 7.0
//! or later: start `redis-server`, or pass another URL after `--`. It overwrites the keys `demo:balance` and
//! `demo:ledger`.
//!
//! `cargo run -p tenure --example transaction` prints:
//!
//! ```text
//! withdrawing 70 from a new account: rolled back
//! withdrawing 70 of 100: committed
//! the balance is 30
//! 2 locks, 1 commit
//! ```

use std::time::Duration;

use redis::AsyncCommands;
use tenure::{Client, WorkError};

async fn withdraw(client: &Client, redis: &mut impl AsyncCommands) -> Result<bool, WorkError> {
    let guard = client.lock("account-42").await?;
    let mut tx = guard.begin_transaction()?;

    let balance: Option<i64> = redis.get("demo:balance").await?;
    if balance.unwrap_or(0) < 70 {
        tx.rollback();
        return Ok(false);
    }
    tx.incr("demo:balance", -70).rpush("demo:ledger", "70 withdrawn");
    tx.commit().await?; // both writes or neither
    Ok(true)
}

async fn connect(url: &str) -> tenure::Result<Client> {
    Client::builder(tenure::store::open(url).await?)
        .ttl(Duration::from_secs(10))
        .watchdog(true) // the default
        .retry_every(20, Duration::from_millis(100)) // give up after 20 retries
        .metrics("shop") // the prefix, as in shop_acquired_total
        .build()
}

#[tokio::main]
async fn main() -> Result<(), WorkError> {
    let url = std::env::args().nth(1).unwrap_or_else(|| "redis://127.0.0.1".to_owned());
    let connected = connect(&url).await;
    let client = connected.map_err(|error| format!("cannot connect to Redis: {error}. Start `redis-server`"))?;
    let mut redis = redis::Client::open(url.as_str())?.get_multiplexed_async_connection().await?;
    let () = redis.del(&["demo:balance", "demo:ledger"]).await?;

    let outcome = |is_committed| if is_committed { "committed" } else { "rolled back" };
    println!("withdrawing 70 from a new account: {}", outcome(withdraw(&client, &mut redis).await?));

    let () = redis.set("demo:balance", 100).await?;
    println!("withdrawing 70 of 100: {}", outcome(withdraw(&client, &mut redis).await?));

    let balance: i64 = redis.get("demo:balance").await?;
    println!("the balance is {balance}");
    let metrics = client.metrics();
    println!("{} locks, {} commit", metrics.acquired, metrics.committed);
    client.close().await;
    Ok(())
}
