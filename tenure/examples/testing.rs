//! How to test your own code: `cargo test -p tenure --example testing`.

#![allow(clippy::disallowed_methods, reason = "an example uses tokio's time and tasks")]

use std::time::Duration;

use tenure::{Client, Result};
use tokio::time::sleep;

#[tokio::main]
async fn main() -> Result<()> {
    pay(&tenure::open("memory:").await?).await
}

async fn pay(client: &Client) -> Result<()> {
    let guard = client.lock("invoice-42").timeout(Duration::from_secs(600)).await?;
    guard.protect(sleep(Duration::from_secs(2))).await?;
    guard.release().await
}

#[tokio::test(start_paused = true)]
async fn paying_gives_up_if_another_machine_has_the_lock() -> Result<()> {
    let machine = tenure::testing::builder();
    let (ours, theirs) = (machine.clone().build()?, machine.build()?);
    let _guard = theirs.lock("invoice-42").await?;
    assert!(pay(&ours).await.is_err_and(|error| error.is_timeout()));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn paying_stops_if_the_lock_is_lost() -> Result<()> {
    let client = tenure::testing::builder().build()?;
    let (paid, _) = tokio::join!(pay(&client), async {
        sleep(Duration::from_secs(1)).await;
        client.break_lock("invoice-42").await
    });
    assert!(paid.is_err_and(|error| error.is_lost()));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn paying_fails_during_an_outage_and_works_after_it() -> Result<()> {
    let store = tenure::testing::TestStore::new();
    let client = store.builder().build()?;
    store.set_down(true);
    assert!(pay(&client).await.is_err_and(|error| error.is_transient()));
    store.set_down(false);
    pay(&client).await
}

#[tokio::test(start_paused = true)]
async fn the_job_runs_four_times_an_hour() -> Result<()> {
    let job = tenure::testing::builder().build()?.job("cleanup").every(Duration::from_secs(900));
    let (sender, mut slots) = tokio::sync::mpsc::unbounded_channel();
    let cleaning = job.start(async move |run| sender.send(run.slot_id()))?;
    sleep(Duration::from_secs(3_601)).await;
    assert_eq!(slots.len(), 4);
    assert_eq!(slots.recv().await.unwrap(), "2025-01-01T00:15:00Z");
    cleaning.stop().await
}
