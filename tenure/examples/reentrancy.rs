//! Reentrancy belongs to an owner, and not to a task or a thread. It runs in memory.
//!
//! `cargo run -p tenure --example reentrancy` prints:
//!
//! ```text
//! the owner has entered twice, with one fence: true
//! a third time: ReentryLimit
//! another owner gets in: false
//! pitfall 1: a clone of a reentrant lock gets in: true
//! pitfall 2: a second `lock(..).reentrant(3)` gets in: false
//! ```

#[tokio::main(flavor = "current_thread")]
async fn main() -> tenure::Result<()> {
    let client = tenure::open("memory:").await?;

    let request = client.owner("request-1");
    let outer = request.lock("account").reentrant(2).await?;
    let inner = request.lock("account").reentrant(2).await?;
    println!("the owner has entered twice, with one fence: {}", outer.fence() == inner.fence());
    if let Err(error) = request.lock("account").reentrant(2).await {
        println!("a third time: {:?}", error.kind());
    }
    let other = client.owner("request-2").lock("account").try_lock().await?;
    println!("another owner gets in: {}", other.is_some());

    // Without `owner`, a built lock is the owner. Tasks that share it would all work at once.
    let shared = client.lock("stock").reentrant(3).build()?;
    let _first = shared.lock().await?;
    let second = shared.clone().try_lock().await?;
    println!("pitfall 1: a clone of a reentrant lock gets in: {}", second.is_some());

    // Each builder makes a new owner. With `.await` in place of `try_lock`, this task would wait for itself.
    let _first = client.lock("prices").reentrant(3).await?;
    let second = client.lock("prices").reentrant(3).try_lock().await?;
    println!("pitfall 2: a second `lock(..).reentrant(3)` gets in: {}", second.is_some());
    Ok(())
}
