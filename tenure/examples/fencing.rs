//! A fencing token lets the resource refuse a holder whose lock has expired. It runs in memory, on a simulated clock.
//!
//! `cargo run -p tenure --example fencing` prints:
//!
//! ```text
//! Alice reads 100, and stalls
//! Bob gets the expired lock, and writes 120
//! the late write of Alice is refused
//! the balance is 120
//! ```

use tenure_fence::FenceGate;

#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn main() -> Result<(), tenure::WorkError> {
    let machine = tenure::testing::builder();
    // These two are the resource. The gate remembers the highest fence that it has seen.
    let gate = FenceGate::new(100);
    let mut balance = 100;

    // A paused process renews nothing, which `watchdog(false)` imitates.
    let alice = machine.clone().build()?.lock("account").watchdog(false).await?;
    let read_by_alice = gate.admit("account", alice.fence(), |_| balance)?;
    println!("Alice reads {read_by_alice}, and stalls");

    let bob = machine.build()?.lock("account").await?;
    gate.admit("account", bob.fence(), |_| balance += 20)?;
    println!("Bob gets the expired lock, and writes {balance}");
    bob.release().await?;

    if gate.admit("account", alice.fence(), |_| balance = read_by_alice + 10).is_err() {
        println!("the late write of Alice is refused");
    }
    println!("the balance is {balance}");
    Ok(())
}
