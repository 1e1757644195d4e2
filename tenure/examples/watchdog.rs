//! The watchdog renews a lock beyond its ttl, and through a short outage. It runs in memory, on a simulated clock.
//!
//! `cargo run -p tenure --example watchdog` prints:
//!
//! ```text
//! after 65 s with the watchdog: Held
//! after 65 s without it: Lost
//! the store has been down for 15 s: Suspect
//! the store is back: Held
//! a long outage stops the work: Lost
//! ```

#![allow(clippy::disallowed_methods, reason = "an example uses tokio's time")]

use std::time::Duration;

use tenure::testing::TestStore;
use tokio::time::sleep;

#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn main() -> tenure::Result<()> {
    let store = TestStore::new();
    let client = store.builder().ttl(Duration::from_secs(30)).build()?;

    let guard = client.lock("report").await?;
    let unwatched = client.lock("export").watchdog(false).await?;
    sleep(Duration::from_secs(65)).await;
    println!("after 65 s with the watchdog: {:?}", guard.state());
    println!("after 65 s without it: {:?}", unwatched.state());

    store.set_down(true);
    sleep(Duration::from_secs(15)).await;
    println!("the store has been down for 15 s: {:?}", guard.state());

    store.set_down(false);
    sleep(Duration::from_secs(15)).await;
    println!("the store is back: {:?}", guard.state());

    store.set_down(true);
    let work = sleep(Duration::from_secs(3600));
    if let Err(error) = guard.protect(work).await {
        println!("a long outage stops the work: {:?}", error.kind());
    }
    Ok(())
}
