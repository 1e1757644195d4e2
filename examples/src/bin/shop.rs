use std::time::Duration;

use sqlx::PgPool;
use tenure::Client;
use tenure::job::Run;
use tenure::store::Postgres;
use tokio::signal::unix::{SignalKind, signal};

type Error = Box<dyn std::error::Error + Send + Sync>;

/// Pays an order unless it's already paid, and returns whether this call paid it.
async fn pay(locks: &Client, pool: &PgPool, order: i64) -> Result<bool, Error> {
    let guard = locks.lock(format!("order-{order}")).timeout(Duration::from_secs(10)).await?;
    let mut tx = pool.begin().await?;
    guard.verify(&mut tx).await?; // nobody else can get the lock until `tx` ends
    let read = sqlx::query_scalar("SELECT paid FROM orders WHERE id = $1");
    let is_paid: bool = read.bind(order).fetch_one(&mut *tx).await?;
    if !is_paid {
        sqlx::query("UPDATE orders SET paid = true WHERE id = $1").bind(order).execute(&mut *tx).await?;
    }
    tx.commit().await?;
    Ok(!is_paid) // dropping the guard releases the lock
}

async fn clean_up(pool: &PgPool, run: &Run) -> Result<(), Error> {
    let mut tx = pool.begin().await?;
    run.verify(&mut tx).await?; // the next run can't start until `tx` ends
    sqlx::query("DELETE FROM orders WHERE cancelled").execute(&mut *tx).await?;
    Ok(tx.commit().await?)
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    let url = std::env::var("DATABASE_URL")?;
    Postgres::migrate(&url).await?; // creates or updates tenure's tables
    let pool = PgPool::connect(&url).await?;
    let locks = tenure::open(&url).await?; // uses its own connections, so a busy pool can't delay renewals

    println!("paid by this process: {}", pay(&locks, &pool, 7).await?);

    let mut terminate = signal(SignalKind::terminate())?;
    let job = locks.job("cleanup").every(Duration::from_secs(60));
    let cleaning = job.start(async move |run| clean_up(&pool, &run).await)?;
    let leading = locks.leader("mailer").start(async move |term| {
        println!("elected leader");
        term.ending().await;
        Ok::<_, Error>(())
    })?;
    let ended = tokio::select! {
        _ = terminate.recv() => Ok(()),
        _ = tokio::signal::ctrl_c() => Ok(()),
        ended = cleaning.wait() => ended,
        ended = leading.wait() => ended,
    };
    locks.close().await; // stops the job and the leader
    Ok(ended?)
}
