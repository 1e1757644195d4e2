//! A job that runs once a second, however many processes have it. Start it in several terminals, and end it with Ctrl-C:
//!
//! ```sh
//! cargo run -p tenure --example job -- redis://127.0.0.1
//! ```
//!
//! Without the URL, it runs alone and needs no server.

use std::time::Duration;

use tenure::{Client, Result, WorkError};

#[tokio::main]
async fn main() -> Result<()> {
    let client = tenure::open(std::env::args().nth(1).as_deref().unwrap_or("memory:")).await?;
    clean_up(&client, tokio::signal::ctrl_c()).await?;
    client.close().await;
    Ok(())
}

pub(crate) async fn clean_up(client: &Client, shutdown: impl Future) -> Result<()> {
    let job = client.job("cleanup").every(Duration::from_secs(1)).attempts(3);
    let cleaning = job.start(async move |run| {
        println!("slot {}, attempt {}, fence {}", run.slot_id(), run.attempt(), run.fence());
        Ok::<_, WorkError>(())
    })?;
    tokio::select! {
        _ = shutdown => cleaning.stop().await?,
        ended = cleaning.wait() => ended?,
    }
    println!("{:#?}", job.info().await?);
    Ok(())
}
