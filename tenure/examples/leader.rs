//! A candidate that also observes its election. Start it in several terminals, and end the leader with Ctrl-C:
//!
//! ```sh
//! cargo run -p tenure --example leader -- redis://127.0.0.1
//! ```
//!
//! Without the URL, it runs alone and needs no server.

#![allow(clippy::disallowed_methods, reason = "an example uses tokio's time and tasks")]

use std::time::Duration;

use tenure::leader::Leadership;
use tenure::{Client, Result, WorkError};
use tokio::time::sleep;

#[tokio::main]
async fn main() -> Result<()> {
    let client = tenure::open(std::env::args().nth(1).as_deref().unwrap_or("memory:")).await?;
    let observer = client.clone();
    tokio::spawn(async move { observe(&observer).await });
    lead(&client, tokio::signal::ctrl_c()).await
}

pub(crate) async fn lead(client: &Client, shutdown: impl Future) -> Result<()> {
    let election = client.leader("scheduler").address("10.0.0.7:8080");
    let leading = election.start(async move |term| {
        loop {
            tokio::select! {
                () = term.ending() => return Ok::<_, WorkError>(()),
                () = sleep(Duration::from_secs(1)) => println!("working with fence {}", term.fence()),
            }
        }
    })?;
    tokio::select! {
        _ = shutdown => leading.stop().await?,
        ended = leading.wait() => ended?,
    }
    client.close().await;
    Ok(())
}

pub(crate) async fn observe(client: &Client) {
    let mut changes = client.leader("scheduler").changes();
    loop {
        match changes.recv().await {
            Leadership::Leader(leader) => println!("process {} leads at {:?}", leader.pid, leader.address),
            Leadership::Unknown(error) => println!("cannot tell: {error}"),
            _ => println!("nobody leads"),
        }
    }
}
