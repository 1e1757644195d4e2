//! Blocking and non-blocking acquisition, with a timeout and with retries. It runs in memory, on a simulated clock.
//!
//! `cargo run -p tenure --example acquire` prints:
//!
//! ```text
//! try_lock: busy
//! timeout of 5 s: Timeout
//! 3 retries: Timeout
//! Alice releases the lock
//! Bob has waited, and holds invoice-42
//! ```

use std::time::Duration;

#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn main() -> tenure::Result<()> {
    let machine = tenure::testing::builder();
    let alice = machine.clone().build()?;
    let bob = machine.build()?;
    let guard = alice.lock("invoice-42").await?;

    if bob.lock("invoice-42").try_lock().await?.is_none() {
        println!("try_lock: busy");
    }
    if let Err(error) = bob.lock("invoice-42").timeout(Duration::from_secs(5)).await {
        println!("timeout of 5 s: {:?}", error.kind());
    }
    if let Err(error) = bob.lock("invoice-42").retry_every(3, Duration::from_millis(200)).await {
        println!("3 retries: {:?}", error.kind());
    }

    let wait = bob.lock("invoice-42").into_future();
    let release = async {
        println!("Alice releases the lock");
        guard.release().await
    };
    let (guard, ()) = tokio::try_join!(wait, release)?;
    println!("Bob has waited, and holds {}", guard.name());
    guard.release().await
}
